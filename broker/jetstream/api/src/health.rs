//! Health checks of this node, or of a requested account, stream or consumer, and JetStream's part of the [`list()`] of
//! problems.

mod accounts;
mod buckets;
mod clients;
mod fsync;
mod in_sync;
mod list;
mod machines;
mod memory;
mod partitions;
mod sites;
mod tier;
mod writable;

use std::collections::BTreeSet;

use levee_broker_core::meta::MetaMachine;
use levee_meta::nodes::Nodes;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, NodeId, StreamName};
use levee_raft::Group;
use levee_storage::SpaceClass;
use serde::Serialize;

pub use self::accounts::{check_accounts, missing_accounts};
pub(crate) use self::buckets::check_new_bucket;
pub use self::in_sync::replicas_out_of_sync;
pub use self::list::{is_quorum_at_risk, list};
pub use self::writable::write_failure;
use crate::JetStream;

const DISK_FULL: &str = "the disk is nearly full: this server stores no new messages";
const NO_LEADER: &str = "it has no leader";

/// The scope of a health check.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HealthQuery {
    /// Listeners are ready and JetStream, if it is on, runs. For liveness probes.
    pub only_enabled: bool,
    /// Listeners are ready: clients are served, if not their streams. For readiness probes.
    pub only_server: bool,
    /// As with `only_enabled`, and the meta group has a leader and is current.
    pub only_meta: bool,
    /// Only the streams of this account.
    pub account: Option<String>,
    /// Only this stream of the account.
    pub stream: Option<String>,
    /// Also checks that the stream has this consumer.
    pub consumer: Option<String>,
}

/// A failed health check.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct HealthProblem {
    /// The category: `BAD_REQUEST`, `CONNECTION`, `JETSTREAM`, `ACCOUNT`, `STREAM` or `CONSUMER`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// The account, for streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// The consumer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<String>,
    /// The error message.
    pub error: String,
    /// Whether the requested asset is absent from this node rather than unhealthy.
    #[serde(skip)]
    pub is_missing: bool,
}

impl HealthProblem {
    /// Creates a problem that names no stream.
    #[must_use]
    pub fn new(kind: &'static str, error: String) -> Self {
        Self { kind, account: None, stream: None, consumer: None, error, is_missing: false }
    }

    /// Creates a problem for a requested asset that is not on this node.
    #[must_use]
    pub fn missing(kind: &'static str, error: String) -> Self {
        Self { is_missing: true, ..Self::new(kind, error) }
    }
}

/// A stream to check.
struct CheckedStream {
    group: GroupId,
    account: AccountName,
    name: String,
}

impl CheckedStream {
    fn of(stream: &StreamAssignment) -> Self {
        Self { group: stream.group, account: stream.account.clone(), name: stream.config.name.clone() }
    }
}

/// The problems of a node's streams and of the components they depend on.
pub fn problems(jetstream: &JetStream, question: &HealthQuery) -> Vec<HealthProblem> {
    if question.only_server {
        return Vec::new();
    }
    if let Some(error) = server_failure(jetstream, question) {
        return vec![HealthProblem::new("JETSTREAM", error)];
    }
    if question.only_enabled || question.only_meta {
        return Vec::new();
    }
    match jetstream.nodes.meta().read(|machine| selected_streams(machine, &jetstream.nodes, question)) {
        Ok(asked) => asked.iter().filter_map(|stream| of_stream(jetstream, stream, question)).collect(),
        Err(missing) => vec![missing],
    }
}

/// The first failure of a component that the streams depend on.
fn server_failure(jetstream: &JetStream, question: &HealthQuery) -> Option<String> {
    if let Some(reason) = jetstream.server.storage().failed() {
        return Some(reason);
    }
    if question.only_enabled {
        return None;
    }
    // First, because a full disk also keeps replicas from catching up.
    if !question.only_meta && !jetstream.server.storage().has_space(SpaceClass::Messages) {
        return Some(DISK_FULL.to_owned());
    }
    if let Some(reason) = jetstream.nodes.join_refusal() {
        return Some(format!("this server can't join the cluster: {reason}"));
    }
    if let Some(reason) = jetstream.rebuilds.problem(GroupId::META) {
        return Some(format!("JetStream is not current with the meta leader: {reason}"));
    }
    if let Some(problem) = jetstream.scrubber.unresolved_problem(GroupId::META) {
        return Some(format!("JetStream's meta group is not intact: {problem}"));
    }
    let meta = jetstream.nodes.meta().group().and_then(|group| Some((group, group.leader_seen()?)));
    let Some((meta, leader)) = meta else {
        return Some("JetStream has not established contact with a meta leader".to_owned());
    };
    if let Some(reason) = replica_problem(&jetstream.nodes, meta, leader) {
        return Some(format!("JetStream is not current with the meta leader: {reason}"));
    }
    if jetstream.nodes.meta().read(|machine| machine.is_level_pending()) {
        return Some(
            "JetStream waits for the cluster's feature level to be raised; see `levee upgrade status`"
                .to_owned(),
        );
    }
    if question.only_meta || question.account.is_some() {
        return None;
    }
    let reachable = jetstream.nodes.reachable();
    let lacks_replicas = jetstream.nodes.meta().read(|machine| machine.can_add_missing_replicas(&reachable));
    lacks_replicas.then(|| "streams that lack replicas are about to get them".to_owned())
}

/// The reason why this node's replica of a group is not healthy yet, if any.
fn replica_problem(nodes: &Nodes, group: &Group, leader: NodeId) -> Option<&'static str> {
    if group.is_unreadable() {
        return Some("this replica cannot read its messages");
    }
    if !group.is_current() || !group.keeps_up() {
        return Some("this replica is catching up");
    }
    let voters = group.stable_voters();
    if !voters.contains(&nodes.node()) && (group.id() != GroupId::META || has_vacant_seat(nodes, &voters)) {
        return Some("this replica does not vote yet");
    }
    // Without a link, publishes from this node's clients can't reach the leader.
    (!nodes.is_connected(leader)).then_some("its leader is not connected to this server")
}

/// Whether a learner of the meta group is about to get a vote. Others may never vote. Until it has, the group tolerates one
/// failure less, so a rolling restart must not go on.
fn has_vacant_seat(nodes: &Nodes, voters: &BTreeSet<NodeId>) -> bool {
    voters.len().is_multiple_of(2)
        || nodes.meta().read(|machine| voters.iter().any(|voter| machine.was_removed(*voter)))
}

/// The local streams that the query selects, except those being restored.
fn selected_streams(
    machine: &MetaMachine,
    nodes: &Nodes,
    question: &HealthQuery,
) -> Result<Vec<CheckedStream>, HealthProblem> {
    let is_here = |stream: &&StreamAssignment| stream.replicas.contains(&nodes.node());
    let Some(account) = &question.account else {
        let served = machine.all_streams().filter(is_here).filter(|stream| !stream.restoring);
        return Ok(served.map(CheckedStream::of).collect());
    };
    // An account is found by its streams, as on nats-server.
    let known = AccountName::parse(account).ok().filter(|name| machine.streams(name).next().is_some());
    let Some(known) = known else {
        let missing = HealthProblem::missing("ACCOUNT", format!("JetStream account {account:?} not found"));
        return Err(HealthProblem { account: Some(account.clone()), ..missing });
    };
    let Some(stream) = &question.stream else {
        let served = machine.streams(&known).filter(is_here).filter(|stream| !stream.restoring);
        return Ok(served.map(CheckedStream::of).collect());
    };
    let found = StreamName::parse(stream).ok().and_then(|name| machine.stream(&known, &name)).filter(is_here);
    found.map(|found| vec![CheckedStream::of(found)]).ok_or_else(|| {
        let error = format!("JetStream stream {stream:?} not found on account {account:?}");
        let missing = HealthProblem::missing("STREAM", error);
        HealthProblem { account: Some(account.clone()), stream: Some(stream.clone()), ..missing }
    })
}

/// What is wrong with the local replica of a stream. Cheap for a healthy one, because a node can have thousands.
fn replica_failure(jetstream: &JetStream, group: GroupId) -> Option<String> {
    let replica = jetstream.host.replica(group);
    let leader = replica.as_ref().and_then(|replica| replica.group().leader_seen());
    let reason = match (&replica, leader) {
        (None, _) => Some("it is not open on this server yet".to_owned()),
        (Some(replica), None) => {
            Some(replica.group().status().stopped.unwrap_or_else(|| NO_LEADER.to_owned()))
        }
        (Some(replica), Some(leader)) => {
            replica_problem(&jetstream.nodes, replica.group(), leader).map(str::to_owned)
        }
    };
    // A rebuild or corruption is usually the cause of the other reason.
    let not_current = |reason: String| format!("is not current: {reason}");
    (jetstream.rebuilds.problem(group).map(not_current))
        .or_else(|| Some(format!("is not intact: {}", jetstream.scrubber.unresolved_problem(group)?)))
        .or_else(|| reason.map(not_current))
}

/// The problem of a local stream, if any.
fn of_stream(jetstream: &JetStream, stream: &CheckedStream, question: &HealthQuery) -> Option<HealthProblem> {
    let CheckedStream { group, account, name } = stream;
    if let Some(reason) = replica_failure(jetstream, *group) {
        let error = format!("JetStream stream '{account} > {name}' {reason}");
        return Some(HealthProblem {
            account: Some(account.to_string()),
            stream: Some(name.clone()),
            ..HealthProblem::new("STREAM", error)
        });
    }
    let (consumer, replica) = (question.consumer.as_ref()?, jetstream.host.replica(*group)?);
    let is_there = |name: &ConsumerName| replica.read(|machine, _| machine.consumer(name).is_some());
    if ConsumerName::parse(consumer).is_ok_and(|name| is_there(&name)) {
        return None;
    }
    let error = format!(
        "JetStream consumer {consumer:?} not found for stream {name:?} on account {:?}",
        account.as_str()
    );
    Some(HealthProblem {
        account: Some(account.to_string()),
        stream: Some(name.clone()),
        consumer: Some(consumer.clone()),
        ..HealthProblem::missing("CONSUMER", error)
    })
}

#[cfg(test)]
mod tests {
    use levee_raft::LocalNetwork;
    use levee_runtime::testing::wait_until;

    use super::*;
    use crate::testing;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_only_replication_connects_with_its_leader_is_not_healthy() {
        let network = LocalNetwork::new(7);
        let nodes = testing::three(&network).await;
        let reported = |node: &JetStream| {
            let problems = problems(node, &HealthQuery::default());
            problems.first().map(|problem| problem.error.clone()).unwrap_or_default()
        };

        for (node, _) in &nodes {
            wait_until("only the leader is healthy", || {
                let error = reported(node);
                if testing::leads(&node.host) { error.is_empty() } else { error.contains("is not connected") }
            })
            .await;
        }
    }
}
