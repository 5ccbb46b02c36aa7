//! The source's side of an automatic leader transfer. Nothing forces one, so it is skipped when clients could notice it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_broker_core::balance::leaders::{Reason, Transfer};
use levee_meta::nodes::Nodes;
use levee_protocol::api::leader_tags::LeaderTags;
use levee_protocol::ids::NodeId;
use levee_raft::GroupStatus;
use levee_replica::stream::{LeaderHandle, Replica};
use levee_runtime::metric_names::{LEADER_TRANSFERS, REASON_BALANCE, REASON_TAGS};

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
        let can_lead =
            is_current(&status, node) && group.is_fit_to_lead(node) && nodes.peers().is_connected(node);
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

/// Hands over a leadership that its target has accepted.
pub(super) async fn hand_over(balancer: &Balancer, Transfer { group, to, reason }: Transfer) {
    let Some(LeaderHandle { replica, leader }) = balancer.host.local_leader(group) else { return };
    let Ok(_paused) = tokio::time::timeout(DRAIN_TIMEOUT, leader.ingest.pause()).await else { return };
    // Checked again, because no batch can open during the pause.
    if is_busy(balancer, &replica) || !balancer.host.nodes.peers().is_connected(to) {
        return;
    }
    let assignment = replica.assignment();
    let (account, name, server) =
        (&assignment.account, &assignment.config.name, balancer.host.nodes.name(to));
    let reason = match reason {
        Reason::Tags => REASON_TAGS,
        Reason::Balance { .. } => REASON_BALANCE,
    };
    match replica.transfer_leadership(to).await {
        Ok(()) => {
            metrics::counter!(LEADER_TRANSFERS, "reason" => reason).increment(1);
            tracing::info!(
                "leadership of stream '{account} > {name}' transferred to server {server} ({reason})"
            );
        }
        Err(error) => {
            tracing::warn!(
                "leadership of stream '{account} > {name}' not transferred to server {server}: {error}"
            );
        }
    }
}
