//! A stream's leader reconciles it with its meta assignment: feature level and configuration through its own
//! log, voters through membership changes. It reports a completed move to the meta leader.

pub(super) mod role;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use levee_broker_core::meta::MetaReply;
use levee_broker_core::mirror::readers;
use levee_broker_core::stream::Reply;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_meta::server::Server;
use levee_protocol::api::{RetentionPolicy, code};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::mirror::FetchRequest;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::stream::{Replica, StreamHost};

/// Delay before a failed change is retried.
const RETRY: Duration = Duration::from_secs(1);
/// How long new replicas may take to catch up before a warning is logged.
const CATCH_UP_WARN_AFTER: Duration = Duration::from_secs(30);
const MOVE_COMPLETE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports a completed move to the meta leader. The response is true, or `None` if the peer can't record it.
struct MoveCompleteRpc;

impl Rpc for MoveCompleteRpc {
    const CALL: Call = Call::MoveComplete;
    type Request = Json<MoveCompleteRequest>;
    type Response = Option<bool>;
}

#[derive(Serialize, Deserialize)]
struct MoveCompleteRequest {
    group: GroupId,
    replicas: Vec<NodeId>,
}

/// Runs for as long as this node leads the stream.
pub(super) async fn run(host: Arc<StreamHost>, replica: Arc<Replica>, changed: Arc<Notify>) {
    let server = Arc::clone(&host.server);
    loop {
        let assignment = replica.assignment();
        let (revision, level, adopted) = replica.read(|machine, _| {
            (machine.revision(), machine.level(), machine.config() == Some(&assignment.config))
        });
        if revision > assignment.revision {
            // This node's meta state is stale, and must not undo a newer decision.
            changed.notified().await;
            continue;
        }
        let noted = revision == assignment.revision && level >= assignment.level;
        // Only the configuration waits for open transactions and sweeps. A fence or a change of replicas must not.
        let is_postponed =
            replica.read(|machine, _| machine.postpones(&assignment.config, assignment.revision));
        // Rare paths are boxed, because every led stream has one of these futures, mostly idle.
        let follows =
            (adopted && noted) || is_postponed || Box::pin(configure(&server, &replica, &assignment)).await;
        // On an almost full disk, a stream may move away even though its log cannot record the revision.
        if !(follows || (adopted && replica.read(|machine, _| role::is_adopted(machine, &assignment)))) {
            // Leadership is ending, the disk is full or it was just postponed: retry while still the leader.
            tokio::time::sleep(RETRY).await;
            continue;
        }
        if replica.read(|machine, _| role::lacks_fence(machine, &assignment)) {
            if !Box::pin(role::fence(&host, &replica, &assignment)).await {
                tokio::time::sleep(RETRY).await;
            }
            continue;
        }
        let wanted: BTreeSet<NodeId> = assignment.replicas.iter().copied().collect();
        let name = &assignment.config.name;
        // A leader that removed itself still leads briefly. Its successor reports the completed move.
        let has_arrived = assignment.moving.is_some() && wanted.contains(&server.nodes.node());
        if !replica.group().consists_of(&wanted) {
            tokio::select! {
                change = Box::pin(replica.set_members(&server.nodes, wanted)) => if let Err(error) = change {
                    tracing::warn!("replicas of stream '{name}' can't be changed yet: {error}");
                    tokio::time::sleep(RETRY).await;
                },
                () = tokio::time::sleep(CATCH_UP_WARN_AFTER) => {
                    tracing::warn!("new replicas of stream '{name}' take long to catch up");
                }
                // The assignment may have changed.
                () = changed.notified() => {}
            }
            continue;
        }
        if is_postponed || (has_arrived && !Box::pin(report_move_complete(&server, &assignment)).await) {
            tokio::select! {
                () = tokio::time::sleep(RETRY) => {}
                () = changed.notified() => {}
            }
            continue;
        }
        changed.notified().await;
    }
}

/// One attempt to raise a new or an old log to the cluster's level. `None` if its level is served. Each replica replays its own
/// tail by the old rules, and then applies the same raise.
pub(super) fn reach_floor(server: &Server, replica: &Arc<Replica>) -> Option<BoxFuture<'static, ()>> {
    if replica.read(|machine, _| machine.level()) >= FeatureLevel::FLOOR {
        return None;
    }
    let (level, replica) = (server.nodes.meta().read(|meta| meta.level()), Arc::clone(replica));
    Some(Box::pin(async move {
        if replica.commit(&StreamCommand::RaiseLevel { level }).await.is_err() {
            tokio::time::sleep(RETRY).await;
        }
    }))
}

/// One attempt to record a `levee recover` in the stream's log, which begins a history. `None` if the log has them all.
pub(super) fn record_recovery(
    server: &Arc<Server>,
    replica: &Arc<Replica>,
) -> Option<BoxFuture<'static, ()>> {
    // A recovery waits for meta on each survivor, but the reconciler may not have passed the assignment on yet.
    let assignment = server.nodes.meta().read(|meta| meta.stream_of_group(replica.group_id()).cloned())?;
    if !replica.read(|machine, _| machine.missed_recovery(assignment.revision)) {
        return None;
    }
    let (server, replica) = (Arc::clone(server), Arc::clone(replica));
    Some(Box::pin(async move {
        if !configure(&server, &replica, &assignment).await {
            tokio::time::sleep(RETRY).await;
        }
    }))
}

/// Proposes the assigned level and configuration. False if it must be retried.
async fn configure(server: &Server, replica: &Replica, assignment: &StreamAssignment) -> bool {
    let (level, retention, is_frozen) = replica.read(|machine, _| {
        (machine.level(), machine.config().map(|config| config.retention), machine.site().is_frozen())
    });
    // First, because the configuration may use features of that level.
    let raise = StreamCommand::RaiseLevel { level: assignment.level };
    if level < assignment.level && replica.commit(&raise).await.is_err() {
        return false;
    }
    if !role::reclaim(server, replica, assignment).await {
        return false;
    }
    let has_interest = assignment.config.retention == RetentionPolicy::Interest;
    let begins = has_interest && retention == Some(RetentionPolicy::Limits);
    // Interest retention at once removes what no consumer needs, including messages that mirrors and sourcing
    // streams have not copied yet.
    if begins && !preregister_readers(server, replica).await {
        return false;
    }
    let command = StreamCommand::Configure {
        now: replica.now(server.clock()),
        created: assignment.created,
        revision: assignment.revision,
        config: Box::new(assignment.config.clone()),
    };
    let is_promoted = is_frozen && assignment.config.standby_of().is_none();
    // The task that has changed the assignment may not have notified the duties yet. A partition that lacks consumers must be
    // held before it can accept a publish.
    if is_promoted && let Some(leader) = replica.leader() {
        leader.configure_duties();
    }
    // A standby tracks no readers, and accepts their consumers only once it is promoted. They follow the configuration in the
    // log at once, because a publish before them would be acked and dropped.
    let registrations =
        if is_promoted && has_interest { registrations(server, replica) } else { Some(Vec::new()) };
    let Some(registrations) = registrations else { return false };
    let registered = join_all(registrations.iter().map(|command| replica.commit(command)));
    // A reader whose registration fails repeats it with its next request, and gets the error then.
    let (reply, _) = join(replica.commit(&command), registered).await;
    if let Ok(Reply::Rejected(error)) = &reply {
        if error.err_code == code::TRANSACTIONS_OPEN {
            return false;
        }
        tracing::error!(
            "stream '{}' rejected its assigned configuration: {}",
            assignment.config.name,
            error.description
        );
    }
    reply.is_ok()
}

/// Reports a completed move to the meta leader. False if it was not recorded.
async fn report_move_complete(server: &Server, assignment: &StreamAssignment) -> bool {
    let arrival = MoveCompleteRequest { group: assignment.group, replicas: assignment.replicas.clone() };
    let leader = server.nodes.meta().group().and_then(|meta| meta.leadership().borrow().leader);
    match leader {
        Some(leader) if leader == server.nodes.node() => propose_end_move(server, arrival).await,
        Some(leader) => {
            let answer = server
                .nodes
                .peers()
                .call(leader, MoveCompleteRpc, Json(arrival), MOVE_COMPLETE_TIMEOUT)
                .await;
            answer == Ok(Some(true))
        }
        None => false,
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(server: &Arc<Server>) {
    server.nodes.peers().serve(MoveCompleteRpc, server, answer_move_complete);
}

async fn answer_move_complete(server: Arc<Server>, Json(arrival): Json<MoveCompleteRequest>) -> Option<bool> {
    propose_end_move(&server, arrival).await.then_some(true)
}

async fn propose_end_move(
    server: &Server,
    MoveCompleteRequest { group, replicas }: MoveCompleteRequest,
) -> bool {
    let command = MetaCommand::EndMove { now: server.clock().now(), group, replicas };
    matches!(server.nodes.meta().propose(&command).await, Ok(MetaReply::MoveEnded))
}

/// Registers the stream's readers through its log, before it switches to consumer-based retention. Returns
/// false if the call must be retried.
pub async fn preregister_readers(server: &Server, replica: &Replica) -> bool {
    let Some(registrations) = registrations(server, replica) else { return false };
    for command in &registrations {
        // If the consumer is rejected, its reader gets the error on its next request.
        if replica.commit(command).await.is_err() {
            return false;
        }
    }
    true
}

/// The commands that create the missing consumers of the readers in the stream's account. `None` if it cannot be read.
fn registrations(server: &Server, replica: &Replica) -> Option<Vec<StreamCommand>> {
    let assignment = replica.assignment();
    let requests: Vec<FetchRequest> = server.nodes.meta().read(|meta| {
        let streams = meta.streams(&assignment.account);
        streams
            .flat_map(|stream| {
                readers::initial_requests(stream, &assignment.config.name, server.nodes.domain())
            })
            .collect()
    });
    let now = replica.now(server.clock());
    let commands = requests.iter().filter_map(|request| {
        replica
            .read_messages(|machine, view| readers::preregister_command(machine, view, request, now))
            .transpose()
    });
    commands
        .collect::<Result<_, _>>()
        .inspect_err(|error| tracing::error!("stream '{}' can't be read: {error}", assignment.config.name))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Peers of the previous release send this text.
    #[test]
    fn sent_names_are_pinned() {
        let arrival = r#"{"group":16,"replicas":[1,2]}"#;

        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<MoveCompleteRequest>(arrival).unwrap()).unwrap(),
            arrival
        );
    }
}
