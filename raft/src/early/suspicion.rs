//! Finds out whether a group may have lost early entries (broker/design/early-acks.md).
//!
//! A replica that has lost its power with unsynced early entries is *suspect*. Every voter had received each early entry that was
//! committed, so the group has lost nothing if a voter that is not suspect leads, or if its vote shows that the leader has all its
//! entries. Otherwise the leader stays suspect until its machine has recorded the loss. Its followers become suspect with it,
//! before they discard anything, so that the duty passes to any successor.

use levee_storage::EntryLog;
use parking_lot::Mutex;

use crate::group::{Group, GroupCore};
use crate::replication::codec::LeaderView;
use crate::types::{AppendRequest, LeaderId, LogId, Vote, VoteRequest, VoteResponse};

/// Changes whether a log is suspect.
pub(crate) struct Suspicion {
    log: EntryLog,
    /// The latest suspect leader that this replica has followed. Evidence from before that leader is void.
    followed: Mutex<Option<LeaderId>>,
}

impl Suspicion {
    pub(crate) fn new(log: EntryLog) -> Self {
        Self { log, followed: Mutex::new(None) }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.log.is_suspect()
    }

    fn follow(&self, leader: LeaderId) {
        let mut followed = self.followed.lock();
        *followed = followed.max(Some(leader));
        self.log.set_suspect(true);
    }

    /// Ends the suspicion, on evidence from this leader or candidate.
    pub(crate) fn end(&self, evidence_of: LeaderId) {
        let followed = self.followed.lock();
        if *followed <= Some(evidence_of) {
            self.log.set_suspect(false);
        }
    }
}

/// Whether a response shows that the candidate has all of the voter's entries. A granted vote alone does not: the candidate's log
/// may end in the later term of a suspect leader, which lacked some.
pub(crate) fn is_cleared_by(request: &VoteRequest, response: &VoteResponse) -> bool {
    let term = |last: Option<LogId>| last.map(|id| id.leader_id);
    response.vote_granted && term(request.last_log_id) == term(response.last_log_id)
}

impl GroupCore {
    /// Takes on the suspicion of a leader, unless that is replaced.
    pub(crate) fn follow_suspect(&self, vote: &Vote) {
        if self.is_newest(vote) {
            self.instance.network.suspicion.follow(*vote.leader_id());
        }
    }

    /// Handles the leader's suspicion before its request changes the log. Returns whether the request ends this replica's, if it
    /// succeeds.
    pub(crate) fn judge_suspicion(&self, request: &AppendRequest, view: &LeaderView) -> bool {
        let (suspicion, leader) = (&self.instance.network.suspicion, *request.vote.leader_id());
        if view.is_suspect {
            self.follow_suspect(&request.vote);
        }
        if view.is_suspect || !suspicion.is_suspect() {
            return false;
        }
        // A leader that has committed nothing in its own term may not know the commit position yet.
        let committed = request.leader_commit.filter(|id| id.leader_id == leader);
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        committed
            .zip(last)
            .is_some_and(|(committed, last)| last.index + 1 >= view.applied_next.max(committed.index + 1))
    }

    /// Whether this replica has every entry that it has received, so that its vote clears a suspect candidate.
    pub(crate) fn can_vouch(&self) -> bool {
        !self.log.is_suspect() && self.election().vote_floor().is_none()
    }

    /// Whether a quorum can lose committed entries, which leaves the other replicas diverged.
    pub(crate) fn may_diverge(&self) -> bool {
        self.is_volatile || self.log.has_had_early()
    }
}

impl Group {
    /// On a leader: whether the group may have lost early entries that were committed. The leader must then commit a record of
    /// that before it serves, and call [`loss_recorded`](Self::loss_recorded).
    #[must_use]
    pub fn may_have_lost_entries(&self) -> bool {
        self.0.log.is_suspect()
    }

    /// Reports that this node has committed the record of a possible loss while it led in this term.
    pub fn loss_recorded(&self, raft_term: u64) {
        self.0.instance.network.suspicion.end(LeaderId { term: raft_term, node_id: self.0.node });
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::NodeId;

    use super::*;

    #[test]
    fn only_a_vote_for_a_log_that_ends_in_the_same_term_clears_the_candidate() {
        let id = |(term, index)| Some(LogId::new(LeaderId { term, node_id: NodeId(1) }, index));
        let clears = |candidate, voter, is_granted| {
            let vote = Vote::new(9, NodeId(1));
            let response = VoteResponse::new(vote, id(voter), is_granted);
            is_cleared_by(&VoteRequest::new(vote, id(candidate)), &response)
        };

        assert!(clears((2, 66), (2, 66), true) && clears((2, 70), (2, 66), true));
        assert!(!clears((2, 61), (2, 66), false));
        // The candidate has lost 62 to 66, and has the first entry of a leader that had lost them too.
        assert!(!clears((3, 62), (2, 66), true));
    }
}
