//! A stream's leader reconciles it with its meta assignment: feature level and configuration through its own
//! log, voters through membership changes. It reports a completed move to the meta leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::meta::MetaReply;
use levee_broker_core::stream::Reply;
use levee_cluster::kinds::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_protocol::api::RetentionPolicy;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::{MetaCommand, StreamCommand};
use levee_protocol::ids::{GroupId, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::JetStream;
use crate::mirror::origin;
use crate::stream::Replica;

/// Delay before a failed change is retried.
const RETRY: Duration = Duration::from_secs(1);
/// How long new replicas may take to catch up before a warning is logged.
const CATCH_UP_WARN_AFTER: Duration = Duration::from_secs(30);
const MOVE_COMPLETE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports a completed move to the meta leader. The response is true, or `None` if the peer can't record it.
struct MoveCompleteRpc;

impl Rpc for MoveCompleteRpc {
    const KIND: Call = Call::MoveComplete;
    type Request = Json<MoveCompleteRequest>;
    type Response = Option<bool>;
}

#[derive(Serialize, Deserialize)]
struct MoveCompleteRequest {
    group: GroupId,
    replicas: Vec<NodeId>,
}

/// Runs for as long as this node leads the stream.
pub(super) async fn run(jetstream: Arc<JetStream>, replica: Arc<Replica>, changed: Arc<Notify>) {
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
        // Rare paths are boxed, because every led stream has one of these futures, mostly idle.
        let follows = (adopted && noted) || Box::pin(configure(&jetstream, &replica, &assignment)).await;
        // On an almost full disk, a stream may move away even though its log cannot record the revision.
        if !follows && !adopted {
            // Leadership is ending or the disk is full: retry while still the leader.
            tokio::time::sleep(RETRY).await;
            continue;
        }
        let wanted: BTreeSet<NodeId> = assignment.replicas.iter().copied().collect();
        let name = &assignment.config.name;
        // A leader that removed itself still leads briefly. Its successor reports the completed move.
        let has_arrived = assignment.moving.is_some() && wanted.contains(&jetstream.node());
        if !replica.group().consists_of(&wanted) {
            tokio::select! {
                change = Box::pin(replica.set_members(&jetstream, wanted)) => if let Err(error) = change {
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
        if has_arrived && !Box::pin(report_move_complete(&jetstream, &assignment)).await {
            tokio::select! {
                () = tokio::time::sleep(RETRY) => {}
                () = changed.notified() => {}
            }
            continue;
        }
        changed.notified().await;
    }
}

/// Proposes the assigned level and configuration. False if it must be retried.
async fn configure(jetstream: &JetStream, replica: &Replica, assignment: &StreamAssignment) -> bool {
    let (level, retention) =
        replica.read(|machine, _| (machine.level(), machine.config().map(|config| config.retention)));
    // First, because the configuration may use features of that level.
    let raise = StreamCommand::RaiseLevel { level: assignment.level };
    if level < assignment.level && replica.propose(&raise).await.is_err() {
        return false;
    }
    let begins = retention == Some(RetentionPolicy::Limits)
        && assignment.config.retention == RetentionPolicy::Interest;
    // Interest retention at once removes what no consumer needs, including messages that mirrors and sourcing
    // streams have not copied yet.
    if begins && !origin::preregister_readers(jetstream, replica).await {
        return false;
    }
    let command = StreamCommand::Configure {
        now: replica.now(jetstream.clock()),
        created: assignment.created,
        revision: assignment.revision,
        config: Box::new(assignment.config.clone()),
    };
    let reply = replica.propose(&command).await;
    if let Ok(Reply::Rejected(error)) = &reply {
        tracing::error!(
            "stream '{}' rejected its assigned configuration: {}",
            assignment.config.name,
            error.description
        );
    }
    reply.is_ok()
}

/// Reports a completed move to the meta leader. False if it was not recorded.
async fn report_move_complete(jetstream: &Arc<JetStream>, assignment: &StreamAssignment) -> bool {
    let arrival = MoveCompleteRequest { group: assignment.group, replicas: assignment.replicas.clone() };
    let leader = jetstream.meta().group().and_then(|meta| meta.leadership().borrow().leader);
    match leader {
        Some(leader) if leader == jetstream.node() => propose_end_move(jetstream, arrival).await,
        Some(leader) => {
            let answer =
                jetstream.peers().call(leader, MoveCompleteRpc, Json(arrival), MOVE_COMPLETE_TIMEOUT).await;
            answer == Ok(Some(true))
        }
        None => false,
    }
}

pub(crate) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.peers().serve(MoveCompleteRpc, jetstream, answer_move_complete);
}

async fn answer_move_complete(
    jetstream: Arc<JetStream>,
    Json(arrival): Json<MoveCompleteRequest>,
) -> Option<bool> {
    propose_end_move(&jetstream, arrival).await.then_some(true)
}

async fn propose_end_move(
    jetstream: &JetStream,
    MoveCompleteRequest { group, replicas }: MoveCompleteRequest,
) -> bool {
    let command = MetaCommand::EndMove { now: jetstream.clock().now(), group, replicas };
    matches!(jetstream.meta().propose(&command).await, Ok(MetaReply::MoveEnded))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text is what the first release sends and must not change.
    #[test]
    fn sent_names_are_pinned() {
        let arrival = r#"{"group":16,"replicas":[1,2]}"#;

        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<MoveCompleteRequest>(arrival).unwrap()).unwrap(),
            arrival
        );
    }
}
