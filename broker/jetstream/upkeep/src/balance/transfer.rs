//! The source's side of an automatic leader transfer. Nothing forces one, so it is skipped when clients could notice it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use levee_broker_core::balance::leaders::{Reason, Transfer};
use levee_meta::nodes::Nodes;
use levee_protocol::api::leader_tags::LeaderTags;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::GroupStatus;
use levee_replica::stream::{LeaderHandle, Replica};
use levee_runtime::metric_names::{LEADER_TRANSFERS, REASON_BALANCE, REASON_TAGS};
use levee_runtime::names;

use crate::balance::Balancer;

/// Log entries that a replica may lack and still take over at once: the leader of a busy stream is always a little ahead.
pub(super) const LAG_MAX: u64 = 128;
/// A stream whose proposals take longer to commit keeps its leader for now. Shorter than the pause's own limit, after which
/// a handover would go on with proposals in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether `node` votes and has nearly all of the log, by the status of the group's leader.
pub fn is_current(status: &GroupStatus, node: NodeId) -> bool {
    let mut followers = status.replicas.iter();
    status.voters.contains(&node)
        && followers
            .any(|follower| follower.node == node && follower.matched.is_some() && follower.lag <= LAG_MAX)
}

/// The current follower that the stream's leader tags prefer, for a leader that has to go. `None` without leader tags.
pub fn successor_by_tags(nodes: &Nodes, replica: &Replica) -> Option<NodeId> {
    let tags = LeaderTags::of(&replica.assignment().config);
    if tags == LeaderTags::default() {
        return None;
    }
    let (group, status) = (replica.group(), replica.group().status());
    let rank = |node| {
        let can_lead = group.can_take_over(node) && nodes.peers().is_connected(node);
        nodes.meta().read(|machine| machine.node(node).filter(|_| can_lead).map(|node| tags.rank(&node.tags)))
    };
    let best = status.voters.iter().filter_map(|node| rank(*node)).min()?;
    group.successor(|node| rank(node) == Some(best))
}

/// Whether a change of leader would abort a backup, or an atomic or fast batch. Batches are counted for the whole server.
pub(super) fn is_busy(balancer: &Balancer, replica: &Replica) -> bool {
    let config = &replica.assignment().config;
    (config.allow_atomic && balancer.host.server.permits().open_batches.load(Ordering::Acquire) > 0)
        || (config.allow_batched
            && balancer.host.server.permits().open_fast_batches.load(Ordering::Acquire) > 0)
        || balancer.backups.transfers.has(replica.group_id())
}

/// Hands over the leaderships that `to` has accepted, and logs one line for each reason.
pub(super) async fn hand_over_all(balancer: &Balancer, to: NodeId, transfers: Vec<Transfer>) {
    let done = join_all(transfers.into_iter().map(|transfer| hand_over(balancer, transfer))).await;
    let mut by_reason = BTreeMap::<&str, Vec<GroupId>>::new();
    for (reason, group) in done.into_iter().flatten() {
        by_reason.entry(reason).or_default().push(group);
    }
    for (reason, groups) in by_reason {
        let (groups, server) = (names::groups(&groups), names::server(to));
        tracing::info!("leadership of {groups} transferred to server {server} ({reason})");
    }
}

/// Returns the reason and the group, if it was transferred.
async fn hand_over(
    balancer: &Balancer,
    Transfer { group, to, reason }: Transfer,
) -> Option<(&'static str, GroupId)> {
    let LeaderHandle { replica, leader } = balancer.host.local_leader(group)?;
    // The attempt is repeated for as long as the imbalance lasts, so a target that is not ready must cost no pause.
    replica.group().prepare_transfer(to).await.ok()?;
    let _paused = tokio::time::timeout(DRAIN_TIMEOUT, leader.ingest.pause()).await.ok()?;
    // Checked again, because no batch can open during the pause.
    if is_busy(balancer, &replica) || !balancer.host.nodes.peers().is_connected(to) {
        return None;
    }
    let reason = match reason {
        Reason::Tags => REASON_TAGS,
        Reason::Balance { .. } => REASON_BALANCE,
    };
    balancer.drain.release(group);
    if let Err(error) = replica.transfer_leadership(to).await {
        let (stream, server) = (names::groups(&[group]), names::server(to));
        tracing::warn!("leadership of {stream} not transferred to server {server}: {error}");
        return None;
    }
    metrics::counter!(LEADER_TRANSFERS, "reason" => reason).increment(1);
    Some((reason, group))
}
