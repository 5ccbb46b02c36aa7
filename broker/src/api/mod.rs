//! `$JS.API`: find the endpoint, bring the call to the node its scope names, answer it once.
//!
//! The node where the client is connected owns the call: it answers itself, or asks the leader over a peer call and
//! passes the answer on. So every request is answered once, whatever the nodes believe about leaders meanwhile.
//! Pull requests and direct gets are not calls but messages: they go to the stream's leader one way, and the
//! leader sends what they ask for straight to the reply subject. A pull that no leader takes is not answered before
//! there is one; a direct get waits for one as long as a call does.

mod account_info;
mod account_purge;
mod calls;
mod catch_up;
mod consumer_create;
mod consumer_delete;
pub(crate) mod consumer_info;
mod consumer_list;
mod consumer_next;
mod consumer_pause;
mod consumer_reset;
mod consumer_unpin;
pub mod context;
mod direct_get;
pub(crate) mod internal;
mod message;
mod moves;
mod peer_call;
mod peers;
mod read_queue;
mod rebalance;
mod site;
mod step_down;
mod stream_create;
mod stream_delete;
mod stream_info;
mod stream_list;
mod stream_purge;
mod stream_restore;
mod stream_snapshot;
mod stream_update;
mod upgrade;
mod waiting_get;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::endpoint::{Endpoint, Request, Scope};
use levee_protocol::api::{ApiError, endpoint, envelope, level};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::wire::headers::HeaderBlock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

pub use calls::Calls;
pub use peer_call::answer_peer;
pub(crate) use read_queue::ReadQueue;

use crate::advisory;
use crate::api::context::{Answer, Context, not_again};
use crate::api::peer_call::call;
use crate::api::read_queue::Load;
use crate::jetstream::JetStream;
use crate::router::peers::CallError;
use crate::router::peers::kinds::Forward;
use crate::router::{self, Inbound, InboundItem, MessageRef};
use crate::runtime::{clock, tasks};
use crate::stream::{Leader, forward, unanswered};

/// How long a call waits for a leader before it says that there is none. Clients wait five seconds.
const LEADER_PATIENCE: Duration = Duration::from_secs(4);
const LEADER_LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Places for calls that wait for a leader. What comes beyond is told at once that there is none.
static WAITING: Semaphore = Semaphore::const_new(2048);
/// How often it is looked whether a node that does not answer is silent.
const SILENCE_LOOK: Duration = Duration::from_millis(250);
/// A node that is silent for so long has missed a sign of life: others get the turns of calls to it.
const SIGN_OF_LIFE_MISSED: Duration = Duration::from_millis(1500);
/// A call travels client's node, meta leader, stream leader at most.
const HOPS_MAX: u8 = 2;

/// Whether anybody answers this subject. Nobody does for an endpoint that does not exist, for a direct get on a stream that
/// does not allow it, and for what is no call where the account may have no streams: clients see "no responders", as on
/// nats-server.
pub fn is_answered(jetstream: &Arc<JetStream>, account: &AccountName, subject: &[u8]) -> bool {
    let Some(request) = parse(jetstream, subject) else { return false };
    let may_have_streams = jetstream.accounts().may_have_streams(account);
    match request.endpoint {
        Endpoint::ConsumerNext => may_have_streams,
        Endpoint::DirectGet => {
            may_have_streams && direct_get::is_readable(jetstream, account, request.stream)
        }
        _ => true,
    }
}

/// The call or request that a subject stands for, if any.
pub(crate) fn parse<'a>(jetstream: &JetStream, subject: &'a [u8]) -> Option<Request<'a>> {
    let domain = jetstream.domain();
    Endpoint::parse(std::str::from_utf8(subject).ok()?, (!domain.is_empty()).then_some(domain))
}

/// Takes the API messages of one read chunk of a client. Calls are answered as they get a turn. The future comes when the client
/// may go on; `None` is at once.
pub fn accept(
    jetstream: &Arc<JetStream>,
    calls: &Calls,
    from: &Arc<router::ClientInfo>,
    batch: Inbound,
) -> Option<BoxFuture<'static, ()>> {
    let (mut has_calls, mut dropped) = (false, 0);
    let mut messages = Inbound { chunk: batch.chunk.clone(), items: Vec::new() };
    for item in &batch.items {
        let Some(request) = parse(jetstream, batch.subject(item)) else { continue };
        match request.endpoint {
            Endpoint::ConsumerNext | Endpoint::DirectGet => messages.items.push(*item),
            _ if !jetstream.accounts().may_call(&from.account, &request) => {}
            endpoint => {
                has_calls = true;
                let Some(place) = calls.place() else {
                    dropped += 1;
                    continue;
                };
                let (jetstream, from, turns) = (Arc::clone(jetstream), Arc::clone(from), calls.turns());
                let call = batch.only(item);
                let begun = clock::monotonic();
                tasks::spawn("api call", async move {
                    let _place = place;
                    let item = &call.items[0];
                    let subject = call.subject(item);
                    let client = advisory::client(&jetstream, &from);
                    let answer = match refusal(&jetstream, &from.account, endpoint, call.header(item)) {
                        None => {
                            let caller = Caller { account: &from.account, client: &client };
                            answer(&jetstream, &turns, caller, begun, subject, call.payload(item)).await
                        }
                        refusal => refusal,
                    };
                    if let Some(answer) = answer {
                        send(&jetstream, &from.account, call.reply(item), &answer);
                        audit(&jetstream, &from.account, &client, (&call, item), &answer);
                    }
                });
            }
        }
    }
    if dropped > 0 {
        advisory::api_limit_reached(jetstream, dropped);
    }
    let (mut passed_on, mut congested) = (BTreeSet::new(), None);
    for item in &messages.items {
        match stream_request(jetstream, &from.account, &messages, item, None) {
            Routed::Done => {}
            Routed::PassedOn(node) => drop(passed_on.insert(node)),
            Routed::Congested(leader) => congested = Some(leader),
        }
    }
    let relieved = if has_calls { calls.relieved() } else { None };
    relieved.or_else(|| congested.map(read_queue::relieved)).or_else(|| jetstream.peers().relieved(passed_on))
}

/// Tells of a call, unless it has read a single message: those are as many as messages.
fn audit(
    jetstream: &JetStream,
    account: &AccountName,
    client: &ClientInfo,
    (call, item): (&Inbound, &InboundItem),
    answer: &[u8],
) {
    let subject = call.subject(item);
    let Some(request) = parse(jetstream, subject) else { return };
    if request.endpoint == Endpoint::SiteImport {
        // Its body is a batch of messages, and not text.
        return;
    }
    if request.endpoint != Endpoint::MessageGet || envelope::is_failure(answer) {
        advisory::api_audit(jetstream, account, client, subject, (call.payload(item), answer));
    }
}

/// Sends an answer, unless the call named no subject for one.
fn send(jetstream: &JetStream, account: &AccountName, to: &[u8], payload: &[u8]) {
    if !to.is_empty() {
        jetstream.router().batch().answer(account, to, payload);
    }
}

/// What a call is answered with that the account can't make, or this server can't understand.
fn refusal(
    jetstream: &JetStream,
    account: &AccountName,
    endpoint: Endpoint,
    header: &[u8],
) -> Option<Vec<u8>> {
    if let Err(error) = required_level(header) {
        return Some(endpoint.failure(&error));
    }
    let accounts = jetstream.accounts();
    if endpoint.caller() != endpoint::Caller::Anyone || accounts.limits(account).is_some() {
        return None;
    }
    let error = ApiError::not_enabled_for_account();
    // nats-server tells the system account before it looks what it is asked.
    let is_system = account == accounts.system() && endpoint != Endpoint::AccountInfo;
    Some(if is_system { envelope::failure("system_response", &error, "") } else { endpoint.failure(&error) })
}

/// Who calls.
#[derive(Clone, Copy)]
struct Caller<'a> {
    account: &'a AccountName,
    client: &'a ClientInfo,
}

/// What an attempt holds while it keeps others from theirs. `None` if it keeps nobody.
type Turn = Option<OwnedSemaphorePermit>;

/// Answers a client's call, which came when it had `begun`, wherever it has to be answered.
async fn answer(
    jetstream: &Arc<JetStream>,
    turns: &Arc<Semaphore>,
    caller: Caller<'_>,
    begun: Instant,
    subject: &[u8],
    body: &[u8],
) -> Option<Vec<u8>> {
    let attempt = |turn| try_for_client(jetstream, caller, begun, subject, body, turn);
    Some(match try_until_answered(turns, begun, attempt).await? {
        Ok(answer) => answer,
        Err(error) => {
            jetstream.count_api(caller.account, true);
            parse(jetstream, subject)?.endpoint.failure(&error)
        }
    })
}

/// One attempt. What a stream holds that has had no leader for long is told without one.
async fn try_for_client(
    jetstream: &Arc<JetStream>,
    caller: Caller<'_>,
    begun: Instant,
    subject: &[u8],
    body: &[u8],
    turn: Turn,
) -> Option<Answer> {
    let answer = try_once(jetstream, caller, subject, body, HOPS_MAX, turn).await?;
    if !nobody_can(&answer) || begun.elapsed() < stream_info::LIST_PATIENCE {
        return Some(answer);
    }
    let (request, Caller { account, client }) = (parse(jetstream, subject)?, caller);
    let held = stream_info::without_majority(&Context { jetstream, account, client, request, body }).await;
    Some(held.map_or(answer, Ok))
}

/// Tries again while nobody can answer, for as long as a client waits. Each attempt takes a turn, and between them others
/// have theirs: calls for streams without a leader hold up no calls for those that have one.
async fn try_until_answered<F: Future<Output = Option<Answer>>>(
    turns: &Arc<Semaphore>,
    begun: Instant,
    attempt: impl Fn(Turn) -> F,
) -> Option<Answer> {
    let mut place = None;
    loop {
        // It is never closed.
        let turn = Arc::clone(turns).acquire_owned().await.ok();
        // Never begun after the client may have given up: by then it may have decided otherwise.
        if begun.elapsed() >= LEADER_PATIENCE {
            return Some(Err(ApiError::not_available()));
        }
        let answer = attempt(turn).await?;
        if !nobody_can(&answer) {
            return Some(answer);
        }
        // Kept until there is an answer.
        place = place.or_else(|| WAITING.try_acquire().ok());
        if place.is_none() {
            return Some(answer);
        }
        tokio::time::sleep(LEADER_LOOK_INTERVAL).await;
    }
}

/// Answers a call here or has it answered where it belongs. `hops` is how often it may still travel. The error is only
/// ever that nobody can answer it now; `None` if it is no call.
async fn try_once(
    jetstream: &Arc<JetStream>,
    caller: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
    turn: Turn,
) -> Option<Result<Vec<u8>, ApiError>> {
    let request = parse(jetstream, subject)?;
    let Caller { account, client } = caller;
    let endpoint = request.endpoint;
    let answer = match home(jetstream, account, &request) {
        Home::Here => handle(&Context { jetstream, account, client, request, body }).await,
        Home::At(node) if hops > 0 => {
            let answer = ask(jetstream, node, caller, subject, body, hops - 1, turn).await;
            match answered(&request, answer) {
                // It was counted there.
                Ok(answer) => return Some(Ok(answer)),
                unanswered => unanswered,
            }
        }
        Home::At(_) | Home::Unknown => Err(ApiError::not_available()),
    };
    if nobody_can(&answer) {
        return Some(answer);
    }
    jetstream.count_api(account, answer.is_err());
    Some(Ok(answer.unwrap_or_else(|error| endpoint.failure(&error))))
}

/// Has a peer answer a call. One that falls silent holds up no calls for others, and is not waited for when another node can
/// answer by now.
async fn ask(
    jetstream: &JetStream,
    node: NodeId,
    caller: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
    mut turn: Turn,
) -> Result<Bytes, CallError> {
    let is_answered_elsewhere = || {
        let request = parse(jetstream, subject).filter(|request| !is_done_once(request));
        request.is_some_and(|request| match home(jetstream, caller.account, &request) {
            Home::Here => true,
            Home::At(leader) => leader != node,
            Home::Unknown => false,
        })
    };
    let mut answer = pin!(call(jetstream, node, caller, subject, body, hops));
    loop {
        if let Ok(answer) = tokio::time::timeout(SILENCE_LOOK, answer.as_mut()).await {
            return answer;
        }
        if jetstream.peers().silent_for(node) < SIGN_OF_LIFE_MISSED {
            continue;
        }
        drop(turn.take());
        if is_answered_elsewhere() {
            return Err(CallError::Lost);
        }
    }
}

/// What a peer has made of a call, or why it has not.
fn answered(request: &Request<'_>, answer: Result<Bytes, CallError>) -> Answer {
    match answer {
        // A peer answers with nothing when it can't answer now.
        Ok(answer) if !answer.is_empty() => Ok(answer.into()),
        Err(CallError::Lost | CallError::Timeout) if is_done_once(request) => {
            Err(not_again("it may have been done"))
        }
        Ok(_) | Err(_) => Err(ApiError::not_available()),
    }
}

/// Whether a call that was carried out must not be tried again: removals and moves would find nothing left to do and say
/// so, a consumer whose name is drawn would be another one, one that is reset would deliver once more what it has delivered
/// since, and of a snapshot two would arrive, mixed.
fn is_done_once(request: &Request<'_>) -> bool {
    if request.endpoint == Endpoint::ConsumerCreate {
        return request.consumer.is_empty();
    }
    matches!(
        request.endpoint,
        Endpoint::MessageDelete
            | Endpoint::ConsumerDelete
            | Endpoint::ConsumerReset
            | Endpoint::StreamDelete
            | Endpoint::StreamPurge
            | Endpoint::StreamSnapshot
            | Endpoint::StreamPeerRemove
            | Endpoint::StreamPeerEvacuate
            | Endpoint::StreamCancelMove
            | Endpoint::ServerRemove
            | Endpoint::AccountStreamMove
            | Endpoint::AccountStreamCancelMove
    )
}

/// Whether it was not answered, because there is no leader now.
fn nobody_can(answer: &Answer) -> bool {
    matches!(answer, Err(error) if *error == ApiError::not_available())
}

enum Home {
    Here,
    At(NodeId),
    Unknown,
}

fn home(jetstream: &JetStream, account: &AccountName, request: &Request<'_>) -> Home {
    let at = |leader: Option<NodeId>| match leader {
        Some(node) if node == jetstream.node() => Home::Here,
        Some(node) => Home::At(node),
        None => Home::Unknown,
    };
    match request.endpoint.scope() {
        Scope::Local => Home::Here,
        Scope::Meta => meta_home(jetstream),
        Scope::Stream | Scope::Consumer | Scope::Replica => {
            match jetstream.directory().group(account, request.stream) {
                Some(group) => at(jetstream.directory().leader(group)),
                // Our copy of the meta state may lag behind the answer to a create: its leader knows for certain.
                None => meta_home(jetstream),
            }
        }
    }
}

fn meta_home(jetstream: &JetStream) -> Home {
    let Some(group) = jetstream.meta().group() else { return Home::Unknown };
    let leadership = *group.leadership().borrow();
    match leadership.leader {
        Some(_) if leadership.leading => Home::Here,
        Some(node) if node != jetstream.node() => Home::At(node),
        Some(_) | None => Home::Unknown,
    }
}

async fn handle(cx: &Context<'_>) -> Answer {
    if cx.request.endpoint.needs_cluster() && !cx.jetstream.identity().has_cluster_name() {
        return Err(ApiError::cluster_required());
    }
    catch_up::before(cx).await;
    match cx.request.endpoint {
        Endpoint::AccountInfo => account_info::handle(cx).await,
        Endpoint::AccountPurge => account_purge::handle(cx).await,
        Endpoint::StreamCreate => stream_create::handle(cx).await,
        Endpoint::StreamUpdate => stream_update::handle(cx).await,
        Endpoint::StreamDelete => stream_delete::handle(cx).await,
        Endpoint::StreamInfo => stream_info::handle(cx),
        Endpoint::StreamNames => stream_list::names(cx),
        Endpoint::StreamList => stream_list::infos(cx).await,
        Endpoint::StreamPurge => stream_purge::handle(cx).await,
        Endpoint::StreamSnapshot => stream_snapshot::handle(cx),
        Endpoint::StreamRestore => stream_restore::handle(cx).await,
        Endpoint::MessageGet => message::get(cx).await,
        Endpoint::MessageDelete => message::delete(cx).await,
        Endpoint::StreamStepDown => step_down::stream(cx).await,
        Endpoint::ConsumerStepDown => step_down::consumer(cx).await,
        Endpoint::MetaStepDown => step_down::meta(cx).await,
        Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate => consumer_create::handle(cx).await,
        Endpoint::ConsumerInfo => consumer_info::handle(cx).await,
        Endpoint::ConsumerNames => consumer_list::names(cx),
        Endpoint::ConsumerList => consumer_list::infos(cx),
        Endpoint::ConsumerDelete => consumer_delete::handle(cx).await,
        Endpoint::ConsumerPause => consumer_pause::handle(cx).await,
        Endpoint::ConsumerReset => consumer_reset::handle(cx).await,
        Endpoint::ConsumerUnpin => consumer_unpin::handle(cx),
        Endpoint::ConsumerNext | Endpoint::DirectGet => {
            unreachable!("taken by stream_requests")
        }
        Endpoint::StreamPeerRemove | Endpoint::StreamPeerEvacuate => peers::stream(cx).await,
        Endpoint::ConsumerPeerRemove | Endpoint::ConsumerPeerEvacuate => peers::consumer(cx),
        Endpoint::ServerRemove => peers::remove_server(cx).await,
        Endpoint::ServerEvacuate => peers::evacuate_server(cx).await,
        Endpoint::AccountStreamMove => moves::begin(cx).await,
        Endpoint::StreamCancelMove | Endpoint::AccountStreamCancelMove => moves::cancel(cx).await,
        Endpoint::UpgradeStatus => upgrade::status(cx).await,
        Endpoint::UpgradeFinalize => upgrade::finalize(cx).await,
        Endpoint::RebalancePlan => rebalance::plan(cx).await,
        Endpoint::RebalanceMove => rebalance::start_move(cx).await,
        Endpoint::RebalanceStatus => rebalance::status(cx),
        Endpoint::SiteStatus
        | Endpoint::SiteProtect
        | Endpoint::SiteInfo
        | Endpoint::SiteFence
        | Endpoint::SiteReclaim
        | Endpoint::SiteLeader
        | Endpoint::SitePromote
        | Endpoint::SiteRejoin
        | Endpoint::SiteRefresh
        | Endpoint::SiteImport => Box::pin(site::handle(cx)).await,
        Endpoint::MetaRescue => Err(not_supported_yet(cx.request.endpoint)),
    }
}

fn not_supported_yet(endpoint: Endpoint) -> ApiError {
    let mut error = ApiError::bad_request();
    error.description = format!("{} is not supported by Levee yet", endpoint.words());
    error
}

/// Takes pull requests and direct gets to the leader of their stream. `asked` is the group that another node took this one
/// for the leader of, and `None` for what clients of this node send.
pub fn stream_requests(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    batch: &Inbound,
    asked: Option<GroupId>,
) {
    for item in &batch.items {
        stream_request(jetstream, account, batch, item, asked);
    }
}

/// Where a pull request or a direct get went, as far as backpressure on its client is concerned.
enum Routed {
    Done,
    PassedOn(NodeId),
    /// Into a read queue that is long.
    Congested(Arc<Leader>),
}

/// One of them.
fn stream_request(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    batch: &Inbound,
    item: &InboundItem,
    asked: Option<GroupId>,
) -> Routed {
    let is_from_client = asked.is_none();
    let Some(request) = parse(jetstream, batch.subject(item)) else { return Routed::Done };
    if required_level(batch.header(item)).is_err() {
        let to = batch.reply(item);
        let header = b"NATS/1.0 412 Required Api Level\r\n\r\n";
        let message = MessageRef { subject: to, header, ..MessageRef::default() };
        jetstream.router().batch().send(account, to, message);
        return Routed::Done;
    }
    let found = match (request.endpoint, asked) {
        // A mirror that is led here may lack what the client has just written.
        (Endpoint::DirectGet, Some(group)) => Some(group),
        (Endpoint::DirectGet, None) => direct_get::read_from(jetstream, account, request.stream),
        _ => jetstream.directory().group(account, request.stream),
    };
    let Some(group) = found else {
        no_responders(jetstream, account, batch.reply(item), batch.subject(item));
        return Routed::Done;
    };
    let is_pull = request.endpoint == Endpoint::ConsumerNext;
    if is_pull && is_from_client {
        jetstream.pulls().remember(account, group, batch.reply(item));
    }
    let take = || take_here(jetstream, account, group, &request, batch, item);
    if let Some(routed) = take() {
        return routed;
    }
    if is_from_client && let Some(leader) = pass_on(jetstream, account, group, batch, item) {
        return Routed::PassedOn(leader);
    }
    if is_pull {
        // Whoever leads next has its client ask again. This node may have begun to meanwhile.
        jetstream.pulls().remember(account, group, batch.reply(item));
        take();
    } else {
        waiting_get::wait(jetstream, account, batch, item, clock::monotonic());
    }
    Routed::Done
}

/// Takes a pull request or a direct get if this node leads its stream.
fn take_here(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    group: GroupId,
    request: &Request<'_>,
    batch: &Inbound,
    item: &InboundItem,
) -> Option<Routed> {
    let led = jetstream.led(group)?;
    if request.endpoint == Endpoint::ConsumerNext {
        consumer_next::take(jetstream, account, &led.leader, request, batch, item);
    } else if direct_get::take(jetstream, &led, batch, item) == Load::High {
        return Some(Routed::Congested(led.leader));
    }
    Some(Routed::Done)
}

/// Sends a pull request or a direct get to the node that leads its stream. `None` if there is none that can be reached.
fn pass_on(
    jetstream: &JetStream,
    account: &AccountName,
    group: GroupId,
    batch: &Inbound,
    item: &InboundItem,
) -> Option<NodeId> {
    let leader = jetstream.directory().leader(group)?;
    let frame = forward::encode(account, group, &batch.only(item));
    jetstream.peers().forward(leader, Forward::Request, frame).is_ok().then_some(leader)
}

/// What a text takes in a JSON document, at most.
pub(crate) fn json_bytes(text: &[u8]) -> usize {
    let bytes = |byte: &u8| match byte {
        0..=0x1f => 6,
        b'"' | b'\\' => 2,
        // What is no UTF-8 is shown as a character of three bytes.
        0x80.. => 3,
        _ => 1,
    };
    text.iter().map(bytes).sum()
}

/// Refuses a message that requires more of the API than this server has.
fn required_level(header: &[u8]) -> Result<(), ApiError> {
    HeaderBlock(header).get_str("Nats-Required-Api-Level").map_or(Ok(()), level::check_required)
}

fn no_responders(jetstream: &JetStream, account: &AccountName, to: &[u8], subject: &[u8]) {
    if !to.is_empty() {
        unanswered::no_responders(&mut jetstream.router().batch(), account, to, subject);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use levee_raft::LocalNetwork;
    use levee_storage::MemoryDisk;

    use super::*;
    use crate::meta::reconcile;
    use crate::meta::testing::{create, leads, lonely, open_meta};
    use crate::router::inbox::Inbox;
    use crate::session::testing::wait_until;

    /// A node that leads the meta group, which has a stream for it, and the group of that. It is not open.
    pub(super) async fn founded(stream: &str) -> (Arc<JetStream>, GroupId) {
        let jetstream = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
        open_meta(&jetstream, &[NodeId(1)]).await;
        let group = create(&jetstream, stream, NodeId(1)).group;
        wait_until("the meta group is led", || leads(&jetstream)).await;
        (jetstream, group)
    }

    /// A node that leads stream S.
    pub(super) async fn leading() -> Arc<JetStream> {
        let (jetstream, group) = founded("S").await;
        tasks::spawn("reconcile streams", reconcile::run(Arc::clone(&jetstream)));
        let is_ready = || {
            jetstream.replica(group).is_some_and(|replica| {
                replica.leader().is_some() && replica.read(|machine, _| machine.config().is_some())
            })
        };
        wait_until("the stream is led", is_ready).await;
        jetstream
    }

    /// Makes a call about stream S, or its consumer C, once.
    pub(super) async fn ask(jetstream: &Arc<JetStream>, endpoint: Endpoint, body: &str) -> Answer {
        let request = Request { endpoint, stream: "S", consumer: "C", rest: "", account: "" };
        let (account, client) = (AccountName::global(), ClientInfo::default());
        let body = body.as_bytes();
        handle(&Context { jetstream, account: &account, client: &client, request, body }).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_waits_for_a_leader_holds_no_other_up() {
        let turns = Arc::new(Semaphore::new(1));
        let begun = clock::monotonic();
        let nobody: Answer = Err(ApiError::not_available());
        let somebody: Answer = Ok(b"info".to_vec());

        let waits = try_until_answered(&turns, begun, |_| ready(Some(nobody.clone())));
        let comes_later = async {
            tokio::time::sleep(LEADER_LOOK_INTERVAL / 2).await;
            let answer = try_until_answered(&turns, begun, |_| ready(Some(somebody.clone()))).await;
            (answer, begun.elapsed())
        };
        let (refused, (answer, after)) = tokio::join!(waits, comes_later);

        assert_eq!(answer, Some(somebody));
        assert!(after < LEADER_LOOK_INTERVAL, "it waited {after:?}");
        assert_eq!(refused, Some(nobody));
        assert!(begun.elapsed() >= LEADER_PATIENCE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_falls_silent_holds_up_no_calls_for_others_and_is_left_for_the_next_leader() {
        let jetstream = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
        let (silent, next) = (NodeId(2), NodeId(3));
        let stream = create(&jetstream, "S", silent);
        jetstream.directory().adopt(stream.group, Some(&stream));
        jetstream.directory().leads(stream.group, 1, silent);
        jetstream.peers().meet_silent(silent, "n2", Bytes::new());
        let (turns, begun) = (Arc::new(Semaphore::new(1)), clock::monotonic());
        let (account, client) = (AccountName::global(), ClientInfo::default());
        let caller = Caller { account: &account, client: &client };

        let waits = answer(&jetstream, &turns, caller, begun, b"$JS.API.STREAM.INFO.S", b"");
        let others = async {
            tokio::time::sleep(SILENCE_LOOK / 2).await;
            let turn = turns.acquire().await.unwrap();
            let after = begun.elapsed();
            drop(turn);
            jetstream.directory().leads(stream.group, 2, next);
            after
        };
        let (refused, after) = tokio::join!(waits, others);

        assert!(after < peer_call::CALL_TIMEOUT / 2, "they waited {after:?}");
        assert!(refused.is_some_and(|answer| envelope::is_failure(&answer)), "the next one is not there");
        assert!(begun.elapsed() < peer_call::CALL_TIMEOUT);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_direct_get_of_another_node_is_for_the_group_that_it_names() {
        let (jetstream, account) = (leading().await, AccountName::global());
        let group = jetstream.directory().group(&account, "S").unwrap();
        let mut client = Inbox::subscribe(jetstream.router(), &account, b"client", 1 << 20);
        let subject = b"$JS.API.DIRECT.GET.S";
        let get = MessageRef { subject, reply: b"client", payload: b"{\"seq\":1}", ..MessageRef::default() };
        let get = Inbound::one(get);

        stream_requests(&jetstream, &account, &get, Some(GroupId(group.0 + 1)));
        assert_eq!(client.next(), None, "it waits for the leader of that");
        stream_requests(&jetstream, &account, &get, Some(group));

        let answer = client.next().expect("it is led here");
        assert!(answer.header.starts_with(b"NATS/1.0 404"), "{answer:?}");
    }

    #[test]
    fn what_is_done_once_is_not_tried_again_when_its_answer_was_lost() {
        let check = |endpoint, error, is_tried_again| {
            let request = Request { endpoint, stream: "S", consumer: "C", rest: "", account: "" };
            assert_eq!(nobody_can(&answered(&request, Err(error))), is_tried_again, "{endpoint:?}: {error}");
        };

        check(Endpoint::ConsumerDelete, CallError::Lost, false);
        check(Endpoint::StreamDelete, CallError::Timeout, false);
        check(Endpoint::AccountStreamMove, CallError::Lost, false);
        check(Endpoint::ConsumerReset, CallError::Lost, false);
        check(Endpoint::StreamSnapshot, CallError::Timeout, false);
        check(Endpoint::ConsumerDelete, CallError::Gone, true);
        check(Endpoint::ConsumerDelete, CallError::Busy, true);
        check(Endpoint::ConsumerInfo, CallError::Lost, true);
    }

    #[test]
    fn a_create_whose_answer_was_lost_is_tried_again_only_for_a_consumer_with_a_name() {
        let check = |consumer, is_tried_again| {
            let endpoint = Endpoint::ConsumerCreate;
            let request = Request { endpoint, stream: "S", consumer, rest: "", account: "" };
            assert_eq!(nobody_can(&answered(&request, Err(CallError::Lost))), is_tried_again, "{consumer}");
        };

        check("C", true);
        check("", false);
    }
}
