//! `$JS.API`: parses the endpoint, routes the request to the node that its scope names, and responds once.
//!
//! The client's node owns the request: it handles it or relays it to the leader by peer RPC, and sends the
//! response. So every request gets one response, even while nodes disagree about leaders. Pull requests and
//! direct gets are one-way messages instead: they are forwarded to the stream's leader, which sends the
//! results straight to the reply subject. A pull waits for a leader until it expires; a direct get waits
//! for one as long as an API request does.

mod account_info;
mod account_purge;
pub(crate) mod audit;
mod backup;
mod catch_up;
mod consumer_create;
mod consumer_delete;
pub(crate) mod consumer_info;
mod consumer_lanes;
mod consumer_list;
mod consumer_pause;
mod consumer_reset;
mod consumer_return;
pub(crate) mod consumer_tiers;
mod consumer_unpin;
pub mod default_replicas;
pub(crate) mod denied_dead_letter;
mod direct_get;
mod dry_run;
mod erase;
mod forwarded_get;
pub mod frontends;
mod fsync;
mod get_pacing;
pub(crate) mod internal;
mod message;
mod moves;
mod option_change;
mod own_writes;
mod partitioned;
mod peer_call;
mod peers;
mod read_queue;
mod rebalance;
mod recover;
mod request_limiter;
mod scrub;
mod site;
mod skip;
mod sourcing;
pub(crate) mod spanning;
mod step_down;
mod stream_create;
mod stream_delete;
mod stream_info;
mod stream_list;
mod stream_purge;
mod stream_restore;
mod stream_snapshot;
mod stream_update;
mod tier_owner;
mod tiered_get;
mod tiers;
mod unavailable;
mod unchanged;
mod upgrade;
mod waiting_get;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_broker_core::meta::MetaMachine;
use levee_cluster::CallError;
use levee_cluster::kinds::Forward;
use levee_meta::advisory;
use levee_meta::leader_wait::LeaderWait;
use levee_meta::unavailable::outcome_unknown;
use levee_protocol::api::advisory::ClientInfo;
use levee_protocol::api::endpoints::{self, Endpoint, Request, Scope};
use levee_protocol::api::{ApiError, envelope, level};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::wire::headers::HeaderBlock;
use levee_replica::stream::read_queue::Load;
use levee_replica::stream::{Leader, no_responders};
use levee_router::{Arrival, Inbound, InboundItem, MessageRef, Router};
use levee_runtime::{clock, tasks};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

pub(crate) use self::peer_call::register_rpcs;
pub(crate) use self::request_limiter::RequestLimiter;
use crate::JetStream;
use crate::api::context::{ApiResult, Context};
use crate::api::peer_call::call;
use crate::api::sourcing::IdentityCheck;
use crate::api::unavailable::{handler_outcome, is_non_idempotent, is_unavailable, peer_outcome};
pub use crate::subsystem::context;

/// How long a request waits for a leader before it fails. Clients wait five seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest pause between two attempts.
const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a pending RPC checks whether its peer is unresponsive.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A peer that is silent this long has missed a heartbeat, and requests to it release their permits.
const HEARTBEAT_MISSED_AFTER: Duration = Duration::from_millis(1500);
/// The longest route is the client's node, the meta leader, the stream's leader.
const HOPS_MAX: u8 = 2;

/// Whether this subject has a responder. Clients see "no responders", as on nats-server, for an unknown
/// endpoint, a direct get on a stream that does not allow it, and a pull or direct get in an account without
/// JetStream.
pub(crate) fn has_responder(jetstream: &Arc<JetStream>, account: &AccountName, subject: &[u8]) -> bool {
    let Some(request) = parse(jetstream, subject) else { return false };
    let may_have_streams = jetstream.server.accounts().may_have_streams(account);
    match request.endpoint {
        Endpoint::ConsumerNext => may_have_streams,
        Endpoint::DirectGet => {
            may_have_streams
                && (direct_get::is_readable(jetstream, account, request.stream)
                    || jetstream.server.directory().partitions(account, request.stream).is_some())
        }
        _ => true,
    }
}

/// Parses an API subject.
pub(crate) fn parse<'a>(jetstream: &JetStream, subject: &'a [u8]) -> Option<Request<'a>> {
    let domain = jetstream.nodes.domain();
    Endpoint::parse(std::str::from_utf8(subject).ok()?, (!domain.is_empty()).then_some(domain))
}

/// Accepts the API messages of one chunk read from a client. Requests run as they get permits. The future
/// resolves when the client may continue; `None` means at once.
pub(crate) fn accept(
    jetstream: &Arc<JetStream>,
    calls: &RequestLimiter,
    from: &Arc<levee_router::ClientInfo>,
    batch: Inbound,
) -> Option<BoxFuture<'static, ()>> {
    let (mut has_calls, mut dropped) = (false, 0);
    let mut messages = Inbound { chunk: batch.chunk.clone(), items: Vec::new() };
    let (mut delayed_gets, mut waits) = (Vec::new(), Vec::new());
    for item in &batch.items {
        let Some(request) = parse(jetstream, batch.subject(item)) else { continue };
        let writes = own_writes::wait(jetstream, from, &request);
        match request.endpoint {
            Endpoint::ConsumerNext | Endpoint::DirectGet => match writes {
                Some(wait) => {
                    delayed_gets.push(*item);
                    waits.push(wait);
                }
                None => messages.items.push(*item),
            },
            endpoint => {
                // It may be an operator's response, to a request whose sender chose this as the reply subject.
                if batch.reply(item).is_empty() && endpoint.caller() == endpoints::Caller::System {
                    continue;
                }
                let may_call =
                    jetstream.server.accounts().may_request(&from.account, from.is_unrestricted, &request);
                if !may_call && ignores_wrong_account(jetstream, &from.account, endpoint, batch.subject(item))
                {
                    continue;
                }
                has_calls = true;
                let Some(place) = calls.try_acquire_slot() else {
                    dropped += 1;
                    continue;
                };
                let (jetstream, from, turns) = (Arc::clone(jetstream), Arc::clone(from), calls.permits());
                let call = batch.only(item);
                let begun = clock::monotonic();
                tasks::spawn("api call", async move {
                    let _place = place;
                    if let Some(writes) = writes {
                        writes.await;
                    }
                    let item = &call.items[0];
                    let subject = call.subject(item);
                    let client = advisory::client(&jetstream.nodes, &from);
                    let identity =
                        IdentityCheck::of(&jetstream, &from.account, subject, call.header(item)).await;
                    let refusal = match may_call {
                        true => refusal(&jetstream, &from.account, endpoint, call.header(item)),
                        false => Some(endpoint.failure(&ApiError::system_account_required())),
                    };
                    let caller = Caller { account: &from.account, client: &client };
                    let refusal = match refusal.or(identity.refusal) {
                        None => denied_dead_letter::refusal(&jetstream, &from, caller, &call, item).await,
                        refusal => refusal,
                    };
                    let answer = match refusal {
                        None if audit::list::serves(endpoint) => {
                            let Some(request) = parse(&jetstream, subject) else { return };
                            Some(
                                Box::pin(audit::list::respond(
                                    &jetstream,
                                    &from,
                                    request,
                                    call.payload(item),
                                ))
                                .await,
                            )
                        }
                        None => answer(&jetstream, &turns, caller, begun, subject, call.payload(item)).await,
                        refusal => refusal,
                    };
                    if let Some(answer) = answer {
                        send(
                            jetstream.server.router(),
                            &from.account,
                            call.reply(item),
                            &identity.header,
                            &answer,
                        );
                        advise(&jetstream, &from.account, &client, &call, item, &answer);
                    }
                });
            }
        }
    }
    if dropped > 0 {
        advisory::api_limit_reached(&jetstream.server, dropped);
    }
    let (mut passed_on, mut congested) = (BTreeSet::new(), None);
    for item in &messages.items {
        match stream_request(jetstream, &from.account, &messages, item, None, Some(&**from)) {
            Routed::Done => {}
            Routed::Forwarded(node) => drop(passed_on.insert(node)),
            Routed::Congested(leader) => congested = Some(leader),
        }
    }
    let routed = if waits.is_empty() {
        None
    } else {
        own_writes::route_gets(jetstream, calls, from, Inbound { items: delayed_gets, ..batch }, waits)
    };
    let relieved = if has_calls { calls.backpressure() } else { None };
    routed
        .or(relieved)
        .or_else(|| congested.map(read_queue::backpressure))
        .or_else(|| jetstream.nodes.peers().wait_for_drain(passed_on))
}

/// nats-server ignores a request that is for the system account. Levee's own endpoints name the mistake instead, unless an
/// import takes the request to an account that responds. So do all endpoints if only the user's permissions are in the way.
fn ignores_wrong_account(
    jetstream: &JetStream,
    account: &AccountName,
    endpoint: Endpoint,
    subject: &[u8],
) -> bool {
    let responds =
        endpoint.words().starts_with("LEVEE.") || *account == jetstream.server.accounts().operator();
    !responds || jetstream.server.router().account(account).imports_service(subject)
}

/// Publishes the API advisory, except for the server's own work and for successful message gets, which are as frequent as messages.
fn advise(
    jetstream: &JetStream,
    account: &AccountName,
    client: &ClientInfo,
    call: &Inbound,
    item: &InboundItem,
    answer: &[u8],
) {
    let subject = call.subject(item);
    let Some(request) = parse(jetstream, subject) else { return };
    if !client.is_user() || backup::carries_data(&request) || audit::list::serves(request.endpoint) {
        return;
    }
    if request.endpoint != Endpoint::MessageGet || envelope::is_failure(answer) {
        advisory::api_audit(&jetstream.server, account, client, subject, call.payload(item), answer);
    }
}

/// Sends a response, unless the request has no reply subject.
fn send(router: &Arc<Router>, account: &AccountName, to: &[u8], header: &[u8], payload: &[u8]) {
    if !to.is_empty() {
        router.send_one(account, to, MessageRef { subject: to, header, payload, reply: &[] });
    }
}

/// The error response if the account may not make the request, or this server lacks the required API level.
fn refusal(
    jetstream: &JetStream,
    account: &AccountName,
    endpoint: Endpoint,
    header: &[u8],
) -> Option<Vec<u8>> {
    if let Err(error) = required_level(header) {
        return Some(endpoint.failure(&error));
    }
    let accounts = jetstream.server.accounts();
    if endpoint.caller() != endpoints::Caller::Anyone || accounts.limits(account).is_some() {
        return None;
    }
    let error = ApiError::not_enabled_for_account();
    // nats-server rejects the system account before it examines the request.
    let is_system = account == accounts.system() && endpoint != Endpoint::AccountInfo;
    Some(if is_system { envelope::failure("system_response", &error, "") } else { endpoint.failure(&error) })
}

/// The client that made a request.
#[derive(Clone, Copy)]
struct Caller<'a> {
    account: &'a AccountName,
    client: &'a ClientInfo,
}

/// The execution permit of an attempt, if it needs one.
type ExecutionPermit = Option<OwnedSemaphorePermit>;

/// Routes a client's request, which arrived at `begun`, and returns the response.
async fn answer(
    jetstream: &Arc<JetStream>,
    turns: &Arc<Semaphore>,
    caller: Caller<'_>,
    begun: Instant,
    subject: &[u8],
    body: &[u8],
) -> Option<Vec<u8>> {
    let attempt = |turn| try_for_client(jetstream, caller, begun, subject, body, turn);
    let begin_wait = || leader_wait(jetstream, caller.account, subject, begun);
    Some(
        match try_until_answered(turns, &jetstream.server.permits().leader_waits, begun, begin_wait, attempt)
            .await?
        {
            Ok(answer) => answer,
            Err(error) => {
                jetstream.api_stats.record(caller.account, true);
                let request = parse(jetstream, subject)?;
                let cause = unavailable::cause(jetstream, caller.account, &request).await;
                let error = cause
                    .unwrap_or_else(|| spanning::name_offline(jetstream, caller.account, &request, error));
                request.endpoint.failure(&error)
            }
        },
    )
}

/// One attempt. Info of a stream that has been leaderless for long comes from its remaining replicas.
async fn try_for_client(
    jetstream: &Arc<JetStream>,
    caller: Caller<'_>,
    begun: Instant,
    subject: &[u8],
    body: &[u8],
    turn: ExecutionPermit,
) -> Option<ApiResult> {
    let answer = try_once(jetstream, caller, subject, body, HOPS_MAX, turn).await?;
    if !is_unavailable(&answer) || begun.elapsed() < stream_info::LIST_TIMEOUT {
        return Some(answer);
    }
    let (request, Caller { account, client }) = (parse(jetstream, subject)?, caller);
    let held = stream_info::without_quorum(&Context { jetstream, account, client, request, body }).await;
    Some(held.map_or(answer, Ok))
}

/// Retries while no node can respond, for as long as a client waits. The permit is released between attempts,
/// so requests for leaderless streams do not block the others.
async fn try_until_answered<'a, F: Future<Output = Option<ApiResult>>>(
    turns: &Arc<Semaphore>,
    leader_waits: &Semaphore,
    begun: Instant,
    begin_wait: impl Fn() -> LeaderWait<'a>,
    attempt: impl Fn(ExecutionPermit) -> F,
) -> Option<ApiResult> {
    let mut place = None;
    // An attempt with an unknown outcome decides the error, whatever later attempts find.
    let mut is_outcome_unknown = false;
    loop {
        // The semaphore is never closed.
        let turn = Arc::clone(turns).acquire_owned().await.ok();
        // No attempt starts after the client may have timed out and acted on that.
        if begun.elapsed() >= LEADER_TIMEOUT {
            break;
        }
        // Most requests need no wait, so the first attempt has none, and the second follows it without a pause.
        let wait = place.is_some().then(&begin_wait);
        let answer = attempt(turn).await?;
        if !is_unavailable(&answer) {
            return Some(answer);
        }
        is_outcome_unknown |= answer == Err(outcome_unknown());
        // Held until there is a response.
        place = place.or_else(|| leader_waits.try_acquire().ok());
        if place.is_none() {
            break;
        }
        if let Some(mut wait) = wait {
            wait.next_attempt(LEADER_RETRY_INTERVAL).await;
        }
    }
    Some(Err(if is_outcome_unknown { outcome_unknown() } else { ApiError::not_available() }))
}

/// Begins a wait for the leader that handles a request, which arrived at `begun`. It follows [`handler_node`].
fn leader_wait<'a>(
    jetstream: &'a JetStream,
    account: &AccountName,
    subject: &[u8],
    begun: Instant,
) -> LeaderWait<'a> {
    let (directory, deadline) = (jetstream.server.directory(), begun + LEADER_TIMEOUT);
    let request =
        parse(jetstream, subject).filter(|request| !matches!(request.endpoint.scope(), Scope::Meta));
    match request.and_then(|request| directory.group(account, request.stream)) {
        Some(group) => directory.leader_wait(group, deadline),
        None => jetstream.nodes.meta().leader_wait(deadline),
    }
}

/// Handles a request here or forwards it, at most `hops` more times. The only error is that no node can
/// handle it now. `None` if the subject is not an API request.
async fn try_once(
    jetstream: &Arc<JetStream>,
    caller: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
    turn: ExecutionPermit,
) -> Option<Result<Vec<u8>, ApiError>> {
    let request = parse(jetstream, subject)?;
    let Caller { account, client } = caller;
    let endpoint = request.endpoint;
    let answer = match handler_node(jetstream, account, &request) {
        HandlerNode::Here => {
            let cx = Context { jetstream, account, client, request, body };
            let intent = audit::Intent::of(&cx).await;
            let answer = handle(&cx).await;
            if let Some(intent) = intent {
                Box::pin(intent.conclude(&cx, &answer)).await;
            }
            handler_outcome(&request, answer)
        }
        HandlerNode::At(node) if hops > 0 => {
            let answer = relay_to_peer(jetstream, node, caller, subject, body, hops - 1, turn).await;
            match peer_outcome(account, &request, answer) {
                // It was counted there.
                Ok(answer) => return Some(Ok(answer)),
                unanswered => unanswered,
            }
        }
        HandlerNode::At(_) | HandlerNode::Unknown => Err(ApiError::not_available()),
    };
    Some(encode_outcome(jetstream, account, endpoint, answer))
}

/// Counts an attempt and turns its error into a response, unless it is to be retried.
fn encode_outcome(
    jetstream: &JetStream,
    account: &AccountName,
    endpoint: Endpoint,
    answer: ApiResult,
) -> ApiResult {
    if is_unavailable(&answer) {
        return answer;
    }
    jetstream.api_stats.record(account, answer.is_err());
    Ok(answer.unwrap_or_else(|error| endpoint.failure(&error)))
}

/// Sends a request to a peer. If the peer becomes unresponsive, releases the permit, and stops waiting once
/// another node can handle the request. A request that waits for a sweep may take long, provided that the peer responds and still leads.
async fn relay_to_peer(
    jetstream: &JetStream,
    node: NodeId,
    caller: Caller<'_>,
    subject: &[u8],
    body: &[u8],
    hops: u8,
    mut turn: ExecutionPermit,
) -> Result<Bytes, CallError> {
    let is_answered_elsewhere = || {
        let request = parse(jetstream, subject).filter(|request| !is_non_idempotent(request));
        request.is_some_and(|request| match handler_node(jetstream, caller.account, &request) {
            HandlerNode::Here => true,
            HandlerNode::At(leader) => leader != node,
            HandlerNode::Unknown => false,
        })
    };
    let timeout = parse(jetstream, subject)
        .map_or(peer_call::CALL_TIMEOUT, |request| peer_call::timeout(request.endpoint));
    let begun = clock::monotonic();
    let mut answer = pin!(call(jetstream, node, caller, subject, body, hops, timeout));
    loop {
        if let Ok(answer) = tokio::time::timeout(LIVENESS_POLL_INTERVAL, answer.as_mut()).await {
            return answer;
        }
        let is_responsive = jetstream.nodes.peers().silent_for(node) < HEARTBEAT_MISSED_AFTER;
        if begun.elapsed() >= peer_call::CALL_TIMEOUT {
            drop(turn.take());
            let handler =
                parse(jetstream, subject).map(|request| handler_node(jetstream, caller.account, &request));
            if !(is_responsive && matches!(handler, Some(HandlerNode::At(leader)) if leader == node)) {
                return Err(CallError::Timeout);
            }
        }
        if is_responsive {
            continue;
        }
        drop(turn.take());
        if is_answered_elsewhere() {
            return Err(CallError::Lost);
        }
    }
}

enum HandlerNode {
    Here,
    At(NodeId),
    Unknown,
}

fn handler_node(jetstream: &JetStream, account: &AccountName, request: &Request<'_>) -> HandlerNode {
    let at = |leader: Option<NodeId>| match leader {
        Some(node) if node == jetstream.nodes.node() => HandlerNode::Here,
        Some(node) => HandlerNode::At(node),
        None => HandlerNode::Unknown,
    };
    match request.endpoint.scope() {
        Scope::Local => HandlerNode::Here,
        Scope::Meta => meta_handler_node(jetstream),
        Scope::Stream | Scope::Consumer | Scope::Replica => {
            match jetstream.server.directory().group(account, request.stream) {
                Some(group) => at(jetstream.server.directory().leader(group)),
                // The local meta state may lag behind the response to a create; the meta leader's is
                // authoritative.
                None => match spanning::handler_node(jetstream, account, request) {
                    Some(node) => at(Some(node)),
                    None => meta_handler_node(jetstream),
                },
            }
        }
    }
}

fn meta_handler_node(jetstream: &JetStream) -> HandlerNode {
    let Some(group) = jetstream.nodes.meta().group() else { return HandlerNode::Unknown };
    let leadership = *group.leadership().borrow();
    match leadership.leader {
        // The leader of a new or an old cluster raises the feature level before it serves requests.
        Some(_) if leadership.leading && !jetstream.nodes.meta().read(MetaMachine::is_level_pending) => {
            HandlerNode::Here
        }
        Some(node) if node != jetstream.nodes.node() => HandlerNode::At(node),
        Some(_) | None => HandlerNode::Unknown,
    }
}

async fn handle(cx: &Context<'_>) -> ApiResult {
    if cx.request.endpoint.needs_cluster() && !cx.jetstream.nodes.identity().has_cluster_name() {
        return Err(ApiError::cluster_required());
    }
    backup::check_whole(cx)?;
    if let Some(stream) = spanning::addressed(cx.jetstream, cx.account, &cx.request) {
        return Box::pin(spanning::handle(cx, &stream)).await;
    }
    let partitions = partitioned::addressed(cx);
    if !partitions.is_empty() {
        return Box::pin(partitioned::handle(cx, partitions)).await;
    }
    catch_up::before(cx).await;
    // Up to here, an endpoint that shares a subject is treated like its carrier.
    let cx = &Context { request: cx.request.identify(cx.body), ..*cx };
    match cx.request.endpoint {
        Endpoint::AccountInfo => account_info::handle(cx).await,
        Endpoint::AccountPurge => account_purge::handle(cx).await,
        Endpoint::StreamCreate => stream_create::handle(cx).await,
        Endpoint::StreamUpdate => stream_update::handle(cx).await,
        Endpoint::StreamDelete => stream_delete::handle(cx).await,
        Endpoint::SitePrune => Box::pin(stream_delete::prune(cx, cx.decode()?)).await,
        Endpoint::DryRun => Box::pin(dry_run::handle(cx)).await,
        Endpoint::StreamInfo => stream_info::handle(cx),
        Endpoint::StreamNames => stream_list::names(cx),
        Endpoint::StreamList => stream_list::infos(cx).await,
        Endpoint::StreamPurge => stream_purge::handle(cx).await,
        Endpoint::StreamSnapshot => Box::pin(stream_snapshot::handle(cx)).await,
        Endpoint::StreamRestore => stream_restore::handle(cx).await,
        Endpoint::MessageGet => message::get(cx).await,
        Endpoint::MessageDelete => message::delete(cx).await,
        Endpoint::StreamStepDown => step_down::stream(cx).await,
        Endpoint::ConsumerStepDown => step_down::consumer(cx).await,
        Endpoint::MetaStepDown => step_down::meta(cx).await,
        Endpoint::ConsumerCreate | Endpoint::ConsumerDurableCreate => consumer_create::handle(cx).await,
        Endpoint::ConsumerInfo => consumer_info::handle(cx).await,
        Endpoint::ConsumerLanes => consumer_lanes::handle(cx).await,
        Endpoint::ConsumerNames => consumer_list::names(cx),
        Endpoint::ConsumerList => consumer_list::infos(cx),
        Endpoint::ConsumerDelete => consumer_delete::handle(cx).await,
        Endpoint::ConsumerPause => consumer_pause::handle(cx).await,
        Endpoint::ConsumerReset => consumer_reset::handle(cx).await,
        Endpoint::ConsumerTerms => consumer_reset::earlier_terms(cx, cx.decode()?),
        Endpoint::ConsumerReturn => consumer_return::handle(cx, cx.decode()?).await,
        Endpoint::ConsumerReturnCheck => consumer_return::check(cx, cx.decode()?).await,
        Endpoint::ConsumerUnpin => consumer_unpin::handle(cx),
        Endpoint::ConsumerNext | Endpoint::DirectGet => {
            unreachable!("taken by stream_requests")
        }
        // `accept` answers these, with the user's permissions.
        Endpoint::AccountAudit | Endpoint::StreamAudit | Endpoint::ClusterAudit => {
            Err(ApiError::bad_request())
        }
        Endpoint::StreamPeerRemove | Endpoint::StreamPeerEvacuate => peers::stream(cx).await,
        Endpoint::ConsumerPeerRemove | Endpoint::ConsumerPeerEvacuate => peers::consumer(cx),
        Endpoint::ServerRemove => peers::remove_server(cx).await,
        Endpoint::ServerEvacuate => peers::evacuate_server(cx).await,
        Endpoint::AccountStreamMove => moves::begin(cx).await,
        Endpoint::StreamCancelMove | Endpoint::AccountStreamCancelMove => moves::cancel(cx).await,
        Endpoint::UpgradeStatus => upgrade::status(cx).await,
        Endpoint::UpgradeFinalize => upgrade::finalize(cx).await,
        Endpoint::SkipLost => skip::handle(cx).await,
        Endpoint::ErasePlan => Box::pin(erase::plan(cx)).await,
        Endpoint::EraseStart => Box::pin(erase::start(cx)).await,
        Endpoint::EraseStatus => Box::pin(erase::status(cx)).await,
        Endpoint::Erasures => erase::list(cx).await,
        Endpoint::RebalancePlan => rebalance::plan(cx).await,
        Endpoint::RebalanceMove => rebalance::start_move(cx).await,
        Endpoint::RebalanceStatus => rebalance::status(cx),
        Endpoint::TierStatus => Box::pin(tier_owner::status(cx)).await,
        Endpoint::TierAdopt => Box::pin(tier_owner::adopt(cx)).await,
        Endpoint::ScrubStart => scrub::start(cx).await,
        Endpoint::ScrubStop => scrub::stop(cx).await,
        Endpoint::ScrubStatus => scrub::status(cx).await,
        Endpoint::SiteStatus
        | Endpoint::SiteProtect
        | Endpoint::SiteCheck
        | Endpoint::SiteAccounts
        | Endpoint::SiteAccount
        | Endpoint::SiteResources
        | Endpoint::SiteMqtt
        | Endpoint::SiteInfo
        | Endpoint::SiteFence
        | Endpoint::SiteReclaim
        | Endpoint::SiteLeader
        | Endpoint::SitePromote
        | Endpoint::SiteRejoin
        | Endpoint::SiteSync
        | Endpoint::SiteRefresh
        | Endpoint::SiteImport
        | Endpoint::SiteGap
        | Endpoint::SiteDeletion
        | Endpoint::SiteInventory
        | Endpoint::SiteTerms
        | Endpoint::SiteWitnesses
        | Endpoint::SiteLease
        | Endpoint::SitePolicy
        | Endpoint::SiteNotice
        | Endpoint::SiteLaterAccounts
        | Endpoint::SiteNameRecord
        | Endpoint::SiteOriginLoss
        | Endpoint::ClientsStatus
        | Endpoint::ClientsMove => Box::pin(site::handle(cx)).await,
        Endpoint::BackupContents
        | Endpoint::BackupRead
        | Endpoint::BackupReplace
        | Endpoint::BackupMerge
        | Endpoint::BackupAccounts
        | Endpoint::BackupAccount
        | Endpoint::BackupResources
        | Endpoint::BackupPut
        | Endpoint::BackupReport => Box::pin(backup::handle(cx)).await,
        Endpoint::MetaRescue => Box::pin(recover::rescue(cx)).await,
        Endpoint::RecoverPlan => Box::pin(recover::plan(cx)).await,
        Endpoint::RecoverStart => Box::pin(recover::start(cx)).await,
        Endpoint::RecoverStatus => recover::status(cx),
    }
}

/// Routes pull requests and direct gets to their stream's leader. `asked` is the group for which a peer
/// forwarded them here, or `None` if they come from this node's clients.
pub(crate) fn stream_requests(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    batch: &Inbound,
    asked: Option<GroupId>,
) {
    for item in &batch.items {
        stream_request(jetstream, account, batch, item, asked, None);
    }
}

/// Where a pull request or a direct get went, as far as backpressure on its client is concerned.
enum Routed {
    Done,
    Forwarded(NodeId),
    /// Into a congested read queue.
    Congested(Arc<Leader>),
}

/// Routes one pull request or direct get.
fn stream_request(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    batch: &Inbound,
    item: &InboundItem,
    asked: Option<GroupId>,
    client: Option<&levee_router::ClientInfo>,
) -> Routed {
    let is_from_client = asked.is_none();
    let Some(request) = parse(jetstream, batch.subject(item)) else { return Routed::Done };
    if required_level(batch.header(item)).is_err() {
        let to = batch.reply(item);
        let header = b"NATS/1.0 412 Required Api Level\r\n\r\n";
        let message = MessageRef { subject: to, header, ..MessageRef::default() };
        jetstream.server.router().batch().send(account, to, message);
        return Routed::Done;
    }
    if request.endpoint == Endpoint::ConsumerNext {
        let arrival = if is_from_client { Arrival::Client } else { Arrival::Forwarded };
        let leader = jetstream.host.pulls().accept_from(client, account, &request, batch, item, arrival);
        return leader.map_or(Routed::Done, Routed::Forwarded);
    }
    // A peer names the group: a mirror that is led here may lack what the client has just written.
    let Some(group) = asked.or_else(|| direct_get::read_from(jetstream, account, request.stream)) else {
        if !spanning::refuse_direct_get(jetstream, account, request.stream, batch.reply(item)) {
            no_responders(jetstream.server.router(), account, batch.reply(item), batch.subject(item));
        }
        return Routed::Done;
    };
    if let Some(led) = jetstream.host.local_leader(group) {
        let confirmation = asked.and_then(|_| forwarded_get::of_frame(batch));
        let is_congested = direct_get::take(jetstream, &led, batch, item, confirmation) == Load::High;
        return if is_congested { Routed::Congested(led.leader) } else { Routed::Done };
    }
    if is_from_client && let Some(leader) = forward_to_leader(jetstream, account, group, batch, item) {
        return Routed::Forwarded(leader);
    }
    waiting_get::wait(jetstream, account, batch, item, clock::monotonic());
    Routed::Done
}

/// Sends a direct get to the node that leads its stream. `None` if there is none that can be reached.
fn forward_to_leader(
    jetstream: &JetStream,
    account: &AccountName,
    group: GroupId,
    batch: &Inbound,
    item: &InboundItem,
) -> Option<NodeId> {
    let leader = jetstream.server.directory().leader(group)?;
    let frame = forwarded_get::encode(jetstream, account, group, batch, item);
    jetstream.nodes.peers().forward(leader, Forward::Request, frame).is_ok().then_some(leader)
}

/// Rejects a message that requires a higher API level than this server's.
fn required_level(header: &[u8]) -> Result<(), ApiError> {
    HeaderBlock(header).get_str(level::REQUIRED_HEADER).map_or(Ok(()), level::check_required)
}

fn no_responders(router: &Arc<Router>, account: &AccountName, to: &[u8], subject: &[u8]) {
    if !to.is_empty() {
        no_responders::no_responders(&mut router.batch(), account, to, subject);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use levee_raft::LocalNetwork;
    use levee_router::local_client::LocalClient;
    use levee_runtime::testing::wait_until;
    use levee_storage::MemoryDisk;
    use levee_upkeep::reconcile;

    use super::*;
    use crate::testing::{create, leads, lonely, open_meta};

    /// A meta leader with one assigned stream, and that stream's group, which is not open.
    pub(crate) async fn founded(stream: &str) -> (Arc<JetStream>, GroupId) {
        let jetstream = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
        open_meta(&jetstream.host, &[NodeId(1)]).await;
        let group = create(&jetstream.host, stream, NodeId(1)).group;
        wait_until("the meta group is led", || leads(&jetstream.host)).await;
        (jetstream, group)
    }

    /// A node that leads stream S.
    pub(crate) async fn leading() -> Arc<JetStream> {
        let (jetstream, group) = founded("S").await;
        tasks::spawn(
            "reconcile streams",
            reconcile::run(Arc::clone(&jetstream.host), Arc::clone(&jetstream.rebuilds)),
        );
        let is_ready = || {
            jetstream.host.replica(group).is_some_and(|replica| {
                replica.leader().is_some() && replica.read(|machine, _| machine.config().is_some())
            })
        };
        wait_until("the stream is led", is_ready).await;
        jetstream
    }

    /// Makes one attempt at a request for stream S or its consumer C.
    pub(crate) async fn ask(jetstream: &Arc<JetStream>, endpoint: Endpoint, body: &str) -> ApiResult {
        let request = Request { endpoint, stream: "S", consumer: "C", rest: "", account: "" };
        let (account, client) = (AccountName::global(), ClientInfo::default());
        let body = body.as_bytes();
        handle(&Context { jetstream, account: &account, client: &client, request, body }).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_waits_for_a_leader_blocks_no_other() {
        let (turns, leader_waits) = (Arc::new(Semaphore::new(1)), Semaphore::new(2));
        let begun = clock::monotonic();
        let no_leader: ApiResult = Err(ApiError::not_available());
        let info: ApiResult = Ok(b"info".to_vec());
        let wait = || LeaderWait::of_replica(None, begun + LEADER_TIMEOUT);

        let waits =
            try_until_answered(&turns, &leader_waits, begun, wait, |_| ready(Some(no_leader.clone())));
        let comes_later = async {
            tokio::time::sleep(LEADER_RETRY_INTERVAL / 2).await;
            let answer =
                try_until_answered(&turns, &leader_waits, begun, wait, |_| ready(Some(info.clone()))).await;
            (answer, begun.elapsed())
        };
        let (refused, (answer, after)) = tokio::join!(waits, comes_later);

        assert_eq!(answer, Some(info));
        assert!(after < LEADER_RETRY_INTERVAL, "it waited {after:?}");
        assert_eq!(refused, Some(no_leader));
        assert!(begun.elapsed() >= LEADER_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_with_an_unknown_outcome_is_retried() {
        let (turns, leader_waits, begun) =
            (Arc::new(Semaphore::new(1)), Semaphore::new(1), clock::monotonic());
        let wait = || LeaderWait::of_replica(None, begun + LEADER_TIMEOUT);
        let next = std::cell::RefCell::new(Err(outcome_unknown()));
        let attempt = |_| ready(Some(next.replace(Ok(Vec::new()))));

        assert_eq!(
            try_until_answered(&turns, &leader_waits, begun, wait, attempt).await,
            Some(Ok(Vec::new()))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_change_that_reached_a_leader_fails_with_an_unknown_outcome() {
        let (silent, absent) = (NodeId(2), NodeId(3));
        for (endpoint, first_leader, expected) in [
            (Endpoint::ConsumerPause, silent, outcome_unknown()),
            (Endpoint::ConsumerPause, absent, ApiError::not_available()),
            (Endpoint::ConsumerInfo, silent, ApiError::not_available()),
        ] {
            let jetstream = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
            let stream = create(&jetstream.host, "S", first_leader);
            jetstream.server.directory().adopt(stream.group, Some(&stream));
            jetstream.server.directory().leads(stream.group, 1, first_leader);
            jetstream.nodes.peers().meet_silent(silent, "n2", Bytes::new());
            let (account, client) = (AccountName::global(), ClientInfo::default());
            let subject = endpoint.target(&["S", "C"]).subject();

            let (response, ()) =
                tokio::join!(internal::exchange(&jetstream, &account, &client, &subject, b""), async {
                    tokio::time::sleep(LIVENESS_POLL_INTERVAL).await;
                    jetstream.server.directory().leads(stream.group, 2, absent);
                });

            assert_eq!(String::from_utf8(response.unwrap()), String::from_utf8(endpoint.failure(&expected)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_node_blocks_no_other_requests_and_is_abandoned_for_the_next_leader() {
        let jetstream = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
        let (silent, next) = (NodeId(2), NodeId(3));
        let stream = create(&jetstream.host, "S", silent);
        jetstream.server.directory().adopt(stream.group, Some(&stream));
        jetstream.server.directory().leads(stream.group, 1, silent);
        jetstream.nodes.peers().meet_silent(silent, "n2", Bytes::new());
        let (turns, begun) = (Arc::new(Semaphore::new(1)), clock::monotonic());
        let (account, client) = (AccountName::global(), ClientInfo::default());
        let caller = Caller { account: &account, client: &client };

        let waits = answer(&jetstream, &turns, caller, begun, b"$JS.API.STREAM.INFO.S", b"");
        let others = async {
            tokio::time::sleep(LIVENESS_POLL_INTERVAL / 2).await;
            let turn = turns.acquire().await.unwrap();
            let after = begun.elapsed();
            drop(turn);
            jetstream.server.directory().leads(stream.group, 2, next);
            after
        };
        let (refused, after) = tokio::join!(waits, others);

        assert!(after < peer_call::CALL_TIMEOUT / 2, "they waited {after:?}");
        assert!(refused.is_some_and(|answer| envelope::is_failure(&answer)), "the next one is not there");
        assert!(begun.elapsed() < peer_call::CALL_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_relayed_request_that_waits_for_a_sweep_is_awaited_until_its_leader_falls_silent() {
        for request in ["STREAM.PURGE.S", "STREAM.SNAPSHOT.S", "CONSUMER.DELETE.S.C", "CONSUMER.CREATE.S.C"] {
            outlasts_the_usual_timeout(&format!("$JS.API.{request}")).await;
        }
    }

    async fn outlasts_the_usual_timeout(subject: &str) {
        let (jetstream, leader) = (lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7)), NodeId(2));
        let stream = create(&jetstream.host, "S", leader);
        jetstream.server.directory().adopt(stream.group, Some(&stream));
        jetstream.server.directory().leads(stream.group, 1, leader);
        jetstream.nodes.peers().meet_silent(leader, "n2", Bytes::new());
        let (account, client) = (AccountName::global(), ClientInfo::default());
        let mut request = internal::exchange(&jetstream, &account, &client, subject, b"");

        for _ in 0..10 {
            jetstream.nodes.peers().link(leader).unwrap().mark_received();
            assert!(tokio::time::timeout(Duration::from_secs(1), &mut request).await.is_err(), "{subject}");
        }

        let response = tokio::time::timeout(peer_call::CALL_TIMEOUT, request).await.unwrap();
        assert!(envelope::is_failure(&response.unwrap()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_direct_get_of_another_node_is_for_the_group_that_it_names() {
        let (jetstream, account) = (leading().await, AccountName::global());
        let group = jetstream.server.directory().group(&account, "S").unwrap();
        let mut client = LocalClient::subscribe(jetstream.server.router(), &account, b"client", 1 << 20);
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
    fn a_non_idempotent_request_is_not_retried_when_its_response_was_lost() {
        let check = |endpoint, error: CallError, is_tried_again| {
            let request = Request { endpoint, stream: "S", consumer: "C", rest: "", account: "" };
            assert_eq!(
                is_unavailable(&peer_outcome(&AccountName::global(), &request, Err(error.clone()))),
                is_tried_again,
                "{endpoint:?}: {error}"
            );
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
    fn a_create_whose_response_was_lost_is_retried_only_for_a_named_consumer() {
        let check = |consumer, is_tried_again| {
            let endpoint = Endpoint::ConsumerCreate;
            let request = Request { endpoint, stream: "S", consumer, rest: "", account: "" };
            assert_eq!(
                is_unavailable(&peer_outcome(&AccountName::global(), &request, Err(CallError::Lost))),
                is_tried_again,
                "{consumer}"
            );
        };

        check("C", true);
        check("", false);
    }
}
