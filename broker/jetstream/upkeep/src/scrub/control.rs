//! The requests of `levee scrub`. The server that receives one sends it to every server, so it needs no meta leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use levee_broker_core::meta::MetaMachine;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::scrub::{LISTED_MAX, PassState, ScrubRequest, ScrubStatus, ServerScrub};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::progress::Progress;
use crate::scrub::Scrubber;

/// Short enough for the response to reach a client that waits five seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Carries out a command on one server, and returns its status afterwards.
struct ScrubRpc;

impl Rpc for ScrubRpc {
    const CALL: Call = Call::Scrub;
    type Request = Json<Command>;
    type Response = Json<ServerScrub>;
}

/// Sent between servers as JSON: never rename a variant or field.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Begins a pass.
    Start {
        /// The only group to scrub, or `None` for all. If the scope names a partitioned stream, any of its groups.
        group: Option<u64>,
        /// What the pass checks.
        scope: ScrubRequest,
    },
    /// Ends the running pass.
    Stop,
    /// Only reports.
    Status,
}

/// Starts a pass on all servers, or on those that hold the requested stream.
pub async fn start(server: &Server, request: &ScrubRequest) -> Result<ScrubStatus, ApiError> {
    if request.stream.is_empty() {
        if !request.account.is_empty() {
            return Err(ApiError::scrub_refused("an account was given without a stream"));
        }
        return Ok(send_to_all(server, &Command::Start { group: None, scope: request.clone() }).await);
    }
    let streams = server.nodes.meta().read(|machine| find_streams(machine, request));
    let first = streams.first().ok_or_else(ApiError::stream_not_found)?;
    if streams.iter().any(|stream| stream.account != first.account) {
        return Err(ApiError::scrub_refused("several accounts have a stream of that name; name the account"));
    }
    let holders: BTreeSet<NodeId> =
        streams.iter().flat_map(|stream| stream.replicas.iter().copied()).collect();
    let scope = ScrubRequest { account: first.account.to_string(), ..request.clone() };
    Ok(send(server, holders, &Command::Start { group: Some(first.group.0), scope }).await)
}

/// The streams with the requested name, or their partitions.
fn find_streams(machine: &MetaMachine, request: &ScrubRequest) -> Vec<StreamAssignment> {
    machine.all_streams().filter(|stream| is_in_scope(stream, request)).cloned().collect()
}

/// Whether a request names this stream, or the stream of which it is a partition.
pub(super) fn is_in_scope(stream: &StreamAssignment, scope: &ScrubRequest) -> bool {
    stream.config.is_named(&scope.stream)
        && (scope.account.is_empty() || stream.account.as_str() == scope.account)
}

/// Sends a command to the members of the cluster, including those that this server's meta state does not have yet.
pub fn send_to_all<'a>(server: &'a Server, command: &'a Command) -> BoxFuture<'a, ScrubStatus> {
    Box::pin(async move {
        let nodes: BTreeSet<NodeId> = server.nodes.meta().read(|machine| {
            let unregistered =
                server.nodes.reachable().into_iter().filter(|node| !machine.was_removed(*node));
            machine.nodes().map(|node| node.id).chain(unregistered).collect()
        });
        send(server, nodes, command).await
    })
}

async fn send(server: &Server, nodes: impl IntoIterator<Item = NodeId>, command: &Command) -> ScrubStatus {
    let call = |node| async move {
        let failed = |error: &str| ServerScrub {
            name: server.nodes.name(node),
            error: error.to_owned(),
            ..ServerScrub::default()
        };
        if !server.nodes.is_connected(node) {
            return failed("it is offline");
        }
        let response = server.nodes.peers().call(node, ScrubRpc, Json(command.clone()), CALL_TIMEOUT).await;
        response.map_or_else(|_| failed("it does not respond"), |Json(status)| status)
    };
    let mut servers = join_all(nodes.into_iter().map(call)).await;
    servers.sort_by(|one, other| one.name.cmp(&other.name));
    ScrubStatus { servers }
}

pub(super) fn register_rpcs(scrubber: &Arc<Scrubber>) {
    scrubber.host.nodes.peers().serve(ScrubRpc, scrubber, respond);
}

async fn respond(scrubber: Arc<Scrubber>, Json(command): Json<Command>) -> Json<ServerScrub> {
    let error = match command {
        Command::Start { group, scope } => start_here(&scrubber, group.map(GroupId), scope).err(),
        Command::Stop => {
            stop_here(&scrubber);
            None
        }
        Command::Status => None,
    };
    Json(ServerScrub { error: error.unwrap_or_default().to_owned(), ..status_here(&scrubber) })
}

/// Joins a requested pass with the same scope, so that a request can be repeated. A scheduled pass gives way and resumes
/// later.
fn start_here(scrubber: &Scrubber, only: Option<GroupId>, scope: ScrubRequest) -> Result<(), &'static str> {
    if scrubber.host.nodes.cluster_uid().is_none() {
        return Err("it has not joined the cluster");
    }
    let now = scrubber.host.server.clock().now();
    let mut passes = scrubber.passes.lock();
    if let Some(running) = passes.requested.as_ref().filter(|pass| pass.is_running()) {
        let known = running.report().scope;
        let is_same = running.only == only && known.stream == scope.stream && known.tier == scope.tier;
        return if is_same { Ok(()) } else { Err("it is running another requested pass") };
    }
    if let Some(scheduled) = &passes.scheduled {
        scheduled.end(PassState::Stopped, now);
    }
    passes.requested = Some(Arc::new(Progress::new(only, scope, now)));
    scrubber.changed.notify_one();
    Ok(())
}

fn stop_here(scrubber: &Scrubber) {
    let now = scrubber.host.server.clock().now();
    let running = {
        let passes = scrubber.passes.lock();
        passes.requested.iter().chain(&passes.scheduled).find(|pass| pass.is_running()).cloned()
    };
    let Some(running) = running else { return };
    running.end(PassState::Stopped, now);
    // Otherwise the schedule would resume it within a minute.
    if running.only.is_none() {
        scrubber.schedule.postpone(scrubber.host.server.storage(), now);
    }
}

fn status_here(scrubber: &Scrubber) -> ServerScrub {
    // The passes are read first, so that the rest is complete for a pass that has ended.
    let (requested, scheduled) = {
        let passes = scrubber.passes.lock();
        (passes.requested.as_deref().map(Progress::report), passes.scheduled.as_deref().map(Progress::report))
    };
    let mut problems = scrubber.problems.list();
    let problems_omitted = problems.len().saturating_sub(LISTED_MAX) as u64;
    problems.truncate(LISTED_MAX);
    let (saved, interval) = (scrubber.schedule.get(), scrubber.settings.lock().interval);
    ServerScrub {
        name: scrubber.host.nodes.identity().name.clone(),
        error: String::new(),
        requested,
        scheduled,
        last_completed: saved.last_completed,
        next_due: interval.map(|interval| saved.due(interval)),
        problems,
        problems_omitted,
    }
}
