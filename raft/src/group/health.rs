//! Whether a replica is caught up with its leader, for health reporting. The group's own behavior does not
//! depend on it.

use std::sync::atomic::Ordering;

use levee_protocol::ids::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver as _;

use crate::election::state::LeaderContact;
use crate::group::{Group, GroupCore};
use crate::types::{AppendRequest, TypeConfig};

/// Committed entries that a replica may lack and still count as keeping up. A busy group always has some in
/// flight.
const IN_FLIGHT_ENTRIES_MAX: u64 = 1024;

impl Group {
    /// The leader, if there is recent evidence of it: this node with its quorum, or a node that recently sent
    /// a request in the group. [`Leadership::leader`](crate::Leadership::leader) may still name the leader
    /// from before this node's restart.
    #[must_use]
    pub fn leader_seen(&self) -> Option<NodeId> {
        let core = &self.0;
        let seen = *core.leadership.borrow();
        seen.leader.filter(|leader| {
            if *leader == core.node {
                return seen.leading;
            }
            core.has_leader_contact()
                && core.peers.since_contact(*leader) <= core.config.quorum_lost_after
                && !core.election().is_leader_lost(seen.raft_term)
        })
    }

    /// Whether this replica has applied everything that was committed at its first contact with the leader,
    /// after it was opened or after a long gap. Always true on a serving leader.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let core = &self.0;
        let election = core.election();
        core.leadership.borrow().leading || election.is_current(core.applied.next.load(Ordering::Acquire))
    }

    /// Whether this replica's log has reached the leader's reported commit index, apart from entries in
    /// flight. Apply lag does not count: a checkpoint may delay applying for a while, and no ack waits for
    /// it.
    #[must_use]
    pub fn keeps_up(&self) -> bool {
        // A quiesced replica has all entries.
        self.0
            .instance
            .running()
            .is_none_or(|raft| commit_lag(&raft.metrics().borrow_watched()) <= IN_FLIGHT_ENTRIES_MAX)
    }
}

/// Entries that are committed and not in this replica's log.
fn commit_lag(metrics: &RaftMetrics<TypeConfig>) -> u64 {
    let committed = metrics.cluster_committed.as_ref().map_or(0, |id| id.index + 1);
    committed.saturating_sub(metrics.last_log_index.map_or(0, |last| last + 1))
}

impl GroupCore {
    /// Records a request from the leader, which had applied all entries before `applied_next` when it sent
    /// it.
    pub(crate) fn record_leader_contact(&self, request: &AppendRequest, applied_next: u64) -> LeaderContact {
        let (raft_term, now) = (request.vote.leader_id().term, self.peers.millis());
        let contact = self.election.lock().on_leader_request(raft_term, now, &self.config);
        if contact.needs_position {
            self.record_leader_position(request, applied_next);
        }
        contact
    }

    fn record_leader_position(&self, request: &AppendRequest, applied_next: u64) {
        // A leader that has committed nothing in its own term may not know the commit index yet, and a
        // replaced leader does not know of later commits.
        let committed = request.leader_commit.as_ref();
        if let Some(id) = committed.filter(|id| id.leader_id == *request.vote.leader_id())
            && self.is_newest(&request.vote)
        {
            self.election.lock().on_leader_position(applied_next.max(id.index + 1));
            // Wakes tasks that wait for this replica to become current.
            self.leadership.send_modify(|_| ());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, LogId};

    #[test]
    fn lag_counts_committed_entries_that_are_not_in_the_log() {
        let mut metrics = RaftMetrics::<TypeConfig>::new_initial(NodeId(1));
        assert_eq!(commit_lag(&metrics), 0);

        let leader = LeaderId { term: 1, node_id: NodeId(2) };
        metrics.cluster_committed = Some(LogId::new(leader, 5000));
        assert_eq!(commit_lag(&metrics), 5001);
        metrics.last_log_index = Some(4000);
        assert_eq!(commit_lag(&metrics), 1000);
        metrics.last_log_index = Some(5003);
        assert_eq!(commit_lag(&metrics), 0);
    }
}
