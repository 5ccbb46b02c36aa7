//! Serves the fetch requests of mirrors and sources on the origin's leader.

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::mirror::{readers, server, terms, witness};
use levee_broker_core::stream::{ReadFailed, Reply};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::resources;
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_replica::stream::{LeaderHandle, Replica, StreamHost};
use levee_runtime::clock;

/// The maximum time that a fetch waits for messages.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Fetches messages from the origin's leader. The response is `None` if the peer can't handle the request.
pub(super) struct OriginRpc;

impl Rpc for OriginRpc {
    const CALL: Call = Call::Origin;
    type Request = Proto<FetchRequest>;
    type Response = Option<Proto<FetchAnswer>>;
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(OriginRpc, host, respond_to_peer);
}

async fn respond_to_peer(
    host: Arc<StreamHost>,
    Proto(request): Proto<FetchRequest>,
) -> Option<Proto<FetchAnswer>> {
    Some(Proto(respond(&host, request).await))
}

/// Responds as soon as the stream has a matching message, or when the wait time expires.
pub(super) async fn respond(host: &StreamHost, mut request: FetchRequest) -> FetchAnswer {
    let elsewhere = || FetchAnswer { elsewhere: true, ..FetchAnswer::default() };
    let Ok(account) = AccountName::parse(&request.account) else { return elsewhere() };
    if !request.consumer.is_empty() {
        return attach(host, &account, &request).await.unwrap_or_else(elsewhere);
    }
    let until = clock::monotonic() + Duration::from_millis(request.wait_ms).min(WAIT_MAX);
    let mut began = None;
    let reader = request.reader.clone().map(Box::new);
    // Keeps a fetched message cached until it is read.
    let mut _fetch;
    loop {
        let Some(group) = host.server.directory().group(&account, &request.stream) else {
            return FetchAnswer::refused(&ApiError::stream_not_found());
        };
        let Some(led) = host.local_leader(group) else { return elsewhere() };
        if let Some(answer) = respond_with_terms(&host.server, &led, &request).await {
            return answer;
        }
        let LeaderHandle { replica, leader } = led;
        let was_frozen = replica.read(|machine, _| machine.site().is_frozen());
        if let Err(error) = accept_reader(&host.server, &replica, &mut request).await {
            return FetchAnswer::refused(&error);
        }
        if request.reader.as_ref().is_some_and(|reader| reader.leaves) {
            return FetchAnswer::default();
        }
        let moved = leader.moved();
        tokio::pin!(moved);
        // Registered before the read, so that a change in between is not missed.
        moved.as_mut().enable();
        let now = replica.now(host.server.clock());
        let read = replica.read_messages(|machine, view| {
            server::respond_at(machine, view, &request, now).inspect(|answer| {
                if let Some(reader) = &reader {
                    machine.note_fetch(reader, &request, answer, now);
                }
            })
        });
        let mut answer = match read {
            Ok(answer) => answer,
            Err(ReadFailed::Tiered(seq)) => match replica.fetch_tiered(seq).await {
                Ok(fetch) => {
                    _fetch = fetch;
                    continue;
                }
                Err(error) => return FetchAnswer::refused(&ApiError::stream_general(error)),
            },
            Err(error) => {
                tracing::error!("stream '{}' can't be read: {error}", request.stream);
                return FetchAnswer::refused(&ApiError::stream_general(error));
            }
        };
        let (identity, from) = began.get_or_insert_with(|| (answer.identity.clone(), answer.from));
        if *identity != answer.identity {
            // The stream was recreated meanwhile, so the saved start sequence does not apply.
            return answer;
        }
        answer.from = *from;
        if !answer.seqs.is_empty() || clock::monotonic() >= until {
            return answer;
        }
        let is_all = answer.through >= answer.last_seq;
        // Do not scan the same range again.
        request.from = (answer.through + 1).max(answer.from);
        request.identity.clone_from(&answer.identity);
        // The reader's position is already recorded, unless the stream is a standby that may be promoted during the wait.
        request.reader = request.reader.filter(|_| was_frozen);
        if is_all {
            let _ = tokio::time::timeout_at(until, moved).await;
        } else {
            // There is more to scan. Yield to publishers first.
            tokio::task::yield_now().await;
        }
    }
}

/// Resets a user-created consumer to its ack floor for an attaching reader. Returns `None` if this node does
/// not lead the stream.
async fn attach(host: &StreamHost, account: &AccountName, request: &FetchRequest) -> Option<FetchAnswer> {
    let Some(group) = host.server.directory().group(account, &request.stream) else {
        return Some(FetchAnswer::refused(&ApiError::stream_not_found()));
    };
    let LeaderHandle { replica, .. } = host.local_leader(group)?;
    let name = match replica.read(|machine, _| server::attachable(machine, request)) {
        Ok(name) => name,
        Err(error) => return Some(FetchAnswer::refused(&error)),
    };
    let now = replica.now(host.server.clock());
    let command = StreamCommand::ResetConsumer { now, name: name.clone(), seq: Seq::NONE };
    let from = match replica.commit(&command).await.ok()? {
        Reply::Reset { seq } => seq,
        Reply::Rejected(error) => return Some(FetchAnswer::refused(&error)),
        _ => return None,
    };
    let attached = replica.read_messages(|machine, view| {
        let lineage = request.follows_epochs.then(|| machine.site().lineage());
        server::attached(machine, view, &name, from).map(|answer| FetchAnswer { lineage, ..answer })
    });
    Some(attached.unwrap_or_else(|error| FetchAnswer::refused(&ApiError::stream_general(error))))
}

/// The response to a request for the stream's terms. It settles nothing, because they may show that the reader's position is void.
pub(crate) async fn respond_with_terms(
    server: &Server,
    led: &LeaderHandle,
    request: &FetchRequest,
) -> Option<FetchAnswer> {
    if request.until != terms::REQUEST {
        return None;
    }
    let raft_term = led.replica.group().leadership().borrow().raft_term;
    let answer = led.replica.read(|machine, _| terms::respond(machine, request, raft_term))?;
    if request.from == 0 {
        // An interest stream must keep a new reader's messages at once. The next request reports a failure.
        let _ = Box::pin(track_reader(server, &led.replica, request)).await;
    }
    Some(answer)
}

/// Checks a request's position against this stream, and tracks its reader.
pub(crate) async fn accept_reader(
    server: &Server,
    replica: &Replica,
    request: &mut FetchRequest,
) -> Result<(), ApiError> {
    let known = &request.identity;
    if !known.is_empty() && replica.read(|machine, _| server::identity(machine) != *known) {
        // The reader will start over. It must not do so for a deleted stream, which a server that lags behind meta still leads.
        Box::pin(resources::catch_up(&server.nodes)).await?;
        if !server.nodes.meta().may_serve(replica.group_id()) {
            return Err(ApiError::not_available());
        }
    }
    if request.witness != 0 {
        let applied = replica.read_messages(|machine, view| {
            let mut request = request.clone();
            witness::apply(machine, view, &mut request).map(|()| request)
        });
        *request = applied.map_err(ApiError::stream_general)?;
    }
    track_reader(server, replica, request).await
}

/// Records any change in a reader's state through the stream's log.
pub(crate) async fn track_reader(
    server: &Server,
    replica: &Replica,
    request: &FetchRequest,
) -> Result<(), ApiError> {
    // At most four commands: delete a previous stream's consumer, create, settle and reset.
    for _ in 0..4 {
        let now = replica.now(server.clock());
        let noted =
            replica.read_messages(|machine, view| readers::tracking_command(machine, view, request, now));
        let Some(command) = noted.map_err(ApiError::stream_general)? else { return Ok(()) };
        match replica.commit(&command).await {
            Ok(Reply::Rejected(error)) => return Err(error),
            Ok(_) => {}
            Err(error) => return Err(replica.failed("recording a reader's position", &error)),
        }
    }
    Ok(())
}
