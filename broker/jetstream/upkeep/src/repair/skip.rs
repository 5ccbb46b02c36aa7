//! Removes the messages of which no replica has a good copy, on the operator's request.
//!
//! The meta leader collects the replicas' findings. If the stream has a leader, that proposes the removal. A
//! stream that has stopped, because an entry must read a lost message, cannot apply a later one. If all its
//! replicas have stopped at the same entry, each [records](SkipsBeforeEntries) the removal in front of it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use levee_broker_core::stream::Reply;
use levee_cluster::Peers;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::skip::{SeqRange, SkipResponse, name_sequences};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_replica::stream::skips::SkipsBeforeEntries;
use levee_replica::stream::{Replica, StreamHost};
use levee_replica::tier_ownership::Ownership;
use levee_runtime::blocking::run_blocking;
use levee_storage::{Finding, RepairState};

/// Leaves the leader time to ask the object store.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const SKIP_TIMEOUT: Duration = Duration::from_secs(3);

/// Lists the lost messages of a stream, and removes them if `confirmed` covers them all.
pub fn skip<'a>(
    nodes: &'a Nodes,
    stream: &'a StreamAssignment,
    confirmed: &'a [SeqRange],
) -> BoxFuture<'a, Result<SkipResponse, ApiError>> {
    Box::pin(async move {
        let plan = plan(nodes.peers(), stream).await?;
        let stopped = plan.stopped_at.is_some();
        let mut response = SkipResponse { lost: ranges(&plan.lost), stopped, skipped: false };
        if confirmed.is_empty() || response.lost.is_empty() {
            return Ok(response);
        }
        let mut confirmed = confirmed.to_vec();
        confirmed.sort_unstable();
        let is_confirmed = |lost: &SeqRange| {
            let at = confirmed.partition_point(|range| range.first <= lost.first);
            confirmed[..at].last().is_some_and(|range| lost.last <= range.last)
        };
        if !response.lost.iter().all(is_confirmed) {
            let lost = name_sequences(&response.lost);
            return Err(ApiError::skip_refused(format!("more is lost than was confirmed: {lost}")));
        }
        debug_assert!(
            plan.nodes.len() == if stopped { stream.replicas.len() } else { 1 },
            "the leader proposes a removal, or else every replica records it"
        );
        let order = Order { group: stream.group.0, lost: plan.lost, before: plan.stopped_at };
        let calls = plan
            .nodes
            .iter()
            .map(|node| nodes.peers().call(*node, SkipRpc, Proto(order.clone()), SKIP_TIMEOUT));
        for (node, result) in plan.nodes.iter().zip(join_all(calls).await) {
            if !matches!(result, Ok(true)) {
                let name = nodes.name(*node);
                return Err(ApiError::skip_refused(format!(
                    "server {name} has not confirmed the removal; check again"
                )));
            }
        }
        response.skipped = true;
        Ok(response)
    })
}

/// The lost ranges, and the nodes that remove them.
struct Plan {
    lost: Vec<Range>,
    stopped_at: Option<u64>,
    nodes: Vec<NodeId>,
}

async fn plan(peers: &Peers, stream: &StreamAssignment) -> Result<Plan, ApiError> {
    let query = |node: &NodeId| peers.call(*node, StatusRpc, Proto(stream.group.0), STATUS_TIMEOUT);
    let responses = stream.replicas.iter().copied().zip(join_all(stream.replicas.iter().map(query)).await);
    let mut statuses: Vec<(NodeId, Status)> =
        responses.filter_map(|(node, response)| Some((node, response.ok()?.0))).collect();
    let has_leader = statuses.iter().any(|(_, status)| status.is_leader);
    if has_leader {
        statuses.retain(|(_, status)| status.is_leader);
        statuses.truncate(1);
    }
    if statuses.iter().any(|(_, status)| status.is_repairing) {
        return Err(ApiError::skip_refused(
            "a good copy may still exist: a repair is in progress, or waits for a server that is down",
        ));
    }
    if statuses.iter().any(|(_, status)| status.has_lost_state) {
        return Err(ApiError::skip_refused(
            "the stream has lost log entries or state, and not only messages; restore it from a backup or an export",
        ));
    }
    if let Some((_, status)) =
        statuses.iter().find(|(_, status)| !status.tier_doubt.is_empty() && status.lost.is_empty())
    {
        return Err(ApiError::skip_refused(format!(
            "the tiered messages may still exist: {}",
            status.tier_doubt
        )));
    }
    let stopped_at = statuses.first().and_then(|(_, status)| status.stopped_at);
    let have_all_stopped = stopped_at.is_some()
        && statuses.len() == stream.replicas.len()
        && statuses.iter().all(|(_, status)| status.stopped_at == stopped_at);
    if !has_leader && !have_all_stopped {
        return Err(ApiError::not_available());
    }
    let lost = statuses.iter().flat_map(|(_, status)| &status.lost);
    let lost = Finding::merge_sequences(lost.map(|range| (Seq(range.first), Seq(range.last))).collect());
    let nodes = statuses.into_iter().map(|(node, _)| node).collect();
    Ok(Plan { lost: lost.into_iter().map(Range::from).collect(), stopped_at, nodes })
}

/// Queries what a replica has lost. The request is the group.
struct StatusRpc;

impl Rpc for StatusRpc {
    const CALL: Call = Call::LostMessages;
    type Request = Proto<u64>;
    type Response = Proto<Status>;
}

/// Orders the removal. The response is whether it was applied or recorded.
struct SkipRpc;

impl Rpc for SkipRpc {
    const CALL: Call = Call::SkipLost;
    type Request = Proto<Order>;
    type Response = bool;
}

#[derive(Clone, PartialEq, prost::Message)]
struct Status {
    #[prost(message, repeated, tag = "1")]
    lost: Vec<Range>,
    /// Some findings may still be repaired.
    #[prost(bool, tag = "2")]
    is_repairing: bool,
    /// Rows or unapplied entries have no good copy.
    #[prost(bool, tag = "3")]
    has_lost_state: bool,
    #[prost(bool, tag = "4")]
    is_leader: bool,
    /// The log entry that the replica cannot apply.
    #[prost(uint64, optional, tag = "5")]
    stopped_at: Option<u64>,
    /// Why the leader cannot confirm that its unreadable tiered messages are lost.
    #[prost(string, tag = "6")]
    tier_doubt: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Order {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(message, repeated, tag = "2")]
    lost: Vec<Range>,
    /// The log entry at which all replicas have stopped. Without it, the leader proposes the removal.
    #[prost(uint64, optional, tag = "3")]
    before: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Range {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    last: u64,
}

impl From<(Seq, Seq)> for Range {
    fn from((first, last): (Seq, Seq)) -> Self {
        Self { first: first.0, last: last.0 }
    }
}

fn ranges<R: From<(Seq, Seq)>>(ranges: &[Range]) -> Vec<R> {
    ranges.iter().map(|range| R::from((Seq(range.first), Seq(range.last)))).collect()
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(StatusRpc, host, handle_status);
    host.nodes.peers().serve(SkipRpc, host, handle_skip);
}

async fn handle_status(host: Arc<StreamHost>, Proto(group): Proto<u64>) -> Proto<Status> {
    let group = GroupId(group);
    let mut findings = host.server.storage().findings(group);
    let led = host.local_leader(group);
    if let Some(led) = &led {
        // The store drops the findings of removed messages only after the next checkpoint.
        led.replica.read(|machine, _| {
            findings.retain_mut(|finding| {
                let Some(sequences) = finding.sequences else { return true };
                finding.sequences = machine.live_within(sequences);
                finding.sequences.is_some()
            });
        });
    }
    let (lost, others): (Vec<Finding>, Vec<Finding>) =
        findings.into_iter().partition(|finding| finding.state == RepairState::NoGoodCopy);
    // A block that only the log needs waits for a purge, and no command reads it.
    let is_open = |finding: &Finding| finding.sequences.is_some() || finding.state != RepairState::Waiting;
    let (tiered, tier_doubt) = match &led {
        Some(led) => lost_in_tier(&led.replica, host.tier_ownership()).await,
        None => Default::default(),
    };
    Proto(Status {
        tier_doubt,
        lost: Finding::sequences_of(&lost).into_iter().chain(tiered).map(Range::from).collect(),
        is_repairing: others.iter().any(is_open),
        has_lost_state: lost.iter().any(|finding| finding.sequences.is_none()),
        is_leader: led.is_some(),
        stopped_at: host.server.storage().stopped_at(group).filter(|_| led.is_none()),
    })
}

/// The tiered messages that the object store confirms to be lost, or else why they may not be.
async fn lost_in_tier(replica: &Replica, ownership: &Ownership) -> (Vec<(Seq, Seq)>, String) {
    if ownership.doubts_store() && !replica.tier_damage().is_empty() {
        return (
            Vec::new(),
            "the servers may not use the right object store; see `levee tier status`".to_owned(),
        );
    }
    match replica.confirm_tier_damage().await {
        Ok(lost) => (lost, String::new()),
        Err(error) => (Vec::new(), error.to_string()),
    }
}

async fn handle_skip(host: Arc<StreamHost>, Proto(order): Proto<Order>) -> bool {
    let (group, lost): (_, Vec<(Seq, Seq)>) = (GroupId(order.group), ranges(&order.lost));
    let Some(name) = host.nodes.meta().read(|meta| Some(meta.stream_of_group(group)?.config.name.clone()))
    else {
        return false;
    };
    let what = name_sequences(&lost);
    let done = match order.before {
        None => propose(&host, group, lost).await,
        Some(index) => record(&host.server, group, index, &lost),
    };
    match &done {
        Ok(()) => tracing::warn!("stream '{name}': skipped {what} on the operator's request"),
        Err(error) => tracing::warn!("stream '{name}': failed to skip {what}: {error}"),
    }
    done.is_ok()
}

/// Why lost messages were not skipped.
#[derive(Debug, thiserror::Error)]
enum SkipFailed {
    #[error("this server no longer leads it")]
    NotLeader,
    #[error("its replica here is being opened again")]
    Reopening,
    #[error(transparent)]
    Propose(#[from] levee_raft::ProposeError),
    #[error(transparent)]
    Rejected(#[from] ApiError),
    #[error(transparent)]
    Storage(#[from] levee_storage::Error),
}

async fn propose(host: &StreamHost, group: GroupId, ranges: Vec<(Seq, Seq)>) -> Result<(), SkipFailed> {
    let led = host.local_leader(group).ok_or(SkipFailed::NotLeader)?;
    let command = StreamCommand::SkipLost { now: led.replica.now(host.server.clock()), ranges };
    match led.replica.commit(&command).await? {
        Reply::Rejected(error) => Err(error.into()),
        _ => Ok(()),
    }
}

fn record(server: &Server, group: GroupId, index: u64, lost: &[(Seq, Seq)]) -> Result<(), SkipFailed> {
    let storage = server.storage();
    if storage.stopped_at(group) != Some(index) {
        return Err(SkipFailed::Reopening);
    }
    run_blocking(|| SkipsBeforeEntries::record(storage, group, index, lost))?;
    server.groups().request_reopening(group);
    Ok(())
}
