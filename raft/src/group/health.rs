//! Whether a replica is caught up with its leader, for health reporting. The group's own behavior does not
//! depend on it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_protocol::ids::NodeId;

use crate::election::state::LeaderContact;
use crate::group::{Group, GroupCore};
use crate::types::AppendRequest;

/// How long ago a replica that keeps up may last have had all that was committed. A busy group always has entries in flight,
/// and their number says nothing about the time that they take.
const BEHIND_MAX: Duration = Duration::from_secs(3);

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

    /// Whether this replica's log has all that its leader had committed a moment ago. Apply lag does not count: a
    /// checkpoint may delay applying for a while, and no ack waits for it.
    #[must_use]
    pub fn keeps_up(&self) -> bool {
        let core = &self.0;
        let (is_leading, log_end) = (core.leadership.borrow().leading, core.log_end());
        // The log includes the entries that wait for the disk.
        let excess = core.health.disk_delay(core.node).checked_sub(BEHIND_MAX);
        let is_synced = excess.is_none_or(|excess| excess <= core.quorum_disk_delay());
        // The disk's delay shows a backlog only after seconds, and a replica that returns begins with one.
        let has_stored_missed = core.election().is_current(core.log.unreported_from());
        is_leading
            || (is_synced
                && has_stored_missed
                && core.follower_lag.lock().keeps_up(log_end, core.peers.millis()))
    }
}

/// How far a follower's log is behind its leader's, in time. Positions are exclusive, and times are milliseconds of the
/// [`Peers`](crate::election::peers::Peers) clock.
#[derive(Debug, Default)]
pub(crate) struct FollowerLag {
    /// The leader's latest position.
    leader_next: u64,
    /// An earlier position that the log has not reached yet, and when the leader reported it.
    pursued: Option<(u64, u64)>,
    /// When the leader reported the newest position that the log has reached.
    level_at: Option<u64>,
}

impl FollowerLag {
    fn on_leader_position(&mut self, leader_next: u64, log_end: u64, now: u64) {
        self.leader_next = leader_next;
        if log_end >= leader_next {
            (self.pursued, self.level_at) = (None, Some(now));
            return;
        }
        if let Some((_, at)) = self.pursued.take_if(|(next, _)| log_end >= *next) {
            self.level_at = Some(at);
        }
        self.pursued.get_or_insert((leader_next, now));
    }

    fn keeps_up(&self, log_end: u64, now: u64) -> bool {
        let is_recent = |at| Duration::from_millis(now.saturating_sub(at)) <= BEHIND_MAX;
        log_end >= self.leader_next || self.level_at.is_some_and(is_recent)
    }
}

impl GroupCore {
    /// The index after the last entry of the log.
    pub(crate) fn log_end(&self) -> u64 {
        self.log.last().map_or(0, |last| last.index + 1)
    }

    /// Records how far the leader has got when a snapshot ends. Its last append may be many seconds old.
    pub(crate) fn record_position_after_snapshot(&self, applied_next: u64) {
        let log_end = self.log_end();
        self.follower_lag.lock().on_leader_position(applied_next, log_end, self.peers.millis());
    }

    /// Records a request from the leader, which had applied all entries before `applied_next` when it sent
    /// it.
    pub(crate) fn record_leader_contact(&self, request: &AppendRequest, applied_next: u64) -> LeaderContact {
        let (raft_term, now) = (request.vote.leader_id().term, self.peers.millis());
        let contact = self.election.lock().on_leader_request(raft_term, now, &self.config);
        if contact.needs_position {
            self.record_leader_position(request, applied_next);
        }
        self.record_lag(request, applied_next, now);
        contact
    }

    fn record_lag(&self, request: &AppendRequest, applied_next: u64, now: u64) {
        // The probe of a read has no position.
        let Some(committed) = request.leader_commit else { return };
        let mut log_end = self.log_end();
        // Entries that continue the log count at once, or a follower would seem behind whenever another one is faster.
        if let Some(last) = request.entries.last()
            && request.prev_log_id.is_none_or(|previous| previous.index < log_end)
        {
            log_end = log_end.max(last.log_id.index + 1);
        }
        self.follower_lag.lock().on_leader_position(applied_next.max(committed.index + 1), log_end, now);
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

    #[test]
    fn a_follower_keeps_up_by_the_time_that_it_lags_and_not_by_the_entries() {
        let keeps_up = |entries_per_second: u64, seconds_behind: u64| {
            let mut lag = FollowerLag::default();
            let verdicts = (100..130).map(|second| {
                let log_end = (second - seconds_behind) * entries_per_second;
                lag.on_leader_position(second * entries_per_second, log_end, second * 1000);
                lag.keeps_up(log_end, second * 1000)
            });
            verdicts.filter(|keeps_up| *keeps_up).count()
        };

        assert_eq!(keeps_up(1, 0), 30);
        assert_eq!(keeps_up(100_000, 1), 29, "from the first position that it has reached");
        assert_eq!(keeps_up(1, 4), 0);
    }

    #[test]
    fn a_follower_that_stalls_falls_behind_without_further_requests() {
        let mut lag = FollowerLag::default();
        lag.on_leader_position(10, 10, 0);
        assert!(lag.keeps_up(10, 60_000), "the group is idle");

        lag.on_leader_position(11, 10, 1000);

        assert!(lag.keeps_up(10, 2000) && !lag.keeps_up(10, 4000) && lag.keeps_up(11, 4000));
    }
}
