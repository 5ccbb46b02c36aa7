//! What one replica knows about elections beyond openraft's state, and the rules that change it.
//!
//! Pure: the time and all facts about other nodes come in as arguments, and decisions go out as results.
//! `GroupCore` gathers the arguments and acts on the results. Times of type `u64` are milliseconds of the
//! [`Peers`](crate::election::peers::Peers) clock.

use std::time::Duration;

use levee_protocol::ids::NodeId;
use tokio::time::Instant;

use crate::config::Config;
use crate::election::leadership::Leadership;
use crate::types::{LeaderId, LogId, Vote};

/// Missed group heartbeats after which a leader counts as failed.
const HEARTBEATS_MISSED: u32 = 3;

/// The election state of one replica. Terms and times are 0 until their event has happened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Election {
    node: NodeId,
    /// When this node learned of the current leader.
    leader_known_since: u64,
    /// When the leader's last request arrived.
    leader_contact_at: u64,
    /// The next index to apply at which this replica counts as caught up with its leader; 0 while unknown.
    current_from: u64,
    /// The term whose leader is known to no longer lead.
    leader_lost_term: u64,
    /// Whether the only evidence of that is a vote request of the leader, which may predate its leadership.
    is_leader_loss_tentative: bool,
    /// When that leader's first request after the latest such evidence arrived.
    leader_loss_doubted_since: Option<u64>,
    /// The candidate that this voter last voted for.
    granted_vote: Option<GrantedVote>,
    /// The term in which this node gave up leadership.
    abandoned_term: u64,
    /// The term in which this node stopped leading, regardless of openraft's state.
    resigned_term: u64,
    /// When this leader detected the current loss of its quorum.
    quorum_lost_since: Option<Instant>,
    /// The vote of the leader from whose log this replica has diverged.
    diverged_from: Option<Vote>,
    /// A replica that was reset or added does not vote for logs that end before this.
    vote_floor: Option<LogId>,
}

#[derive(Clone, Copy, Debug)]
struct GrantedVote {
    candidate: NodeId,
    at: u64,
}

/// Why a group has no leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum LeaderLoss {
    /// The last leader has failed or stepped down.
    Known(NodeId),
    /// Nothing was received from the leader since this node opened the group.
    NoContact(NodeId),
    /// No leader is known, or this node was the leader before it restarted.
    Unknown,
}

/// What a request of the leader leaves for the caller to do.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct LeaderContact {
    /// The replica does not know at which index it is caught up: see [`Election::on_leader_position`].
    pub(crate) needs_position: bool,
    /// The request may take the log to its vote floor: see [`Election::on_log_end`].
    pub(crate) has_vote_floor: bool,
}

impl Election {
    pub(crate) fn new(node: NodeId, vote_floor: Option<LogId>) -> Self {
        Self {
            node,
            leader_known_since: 0,
            leader_contact_at: 0,
            current_from: 0,
            leader_lost_term: 0,
            is_leader_loss_tentative: false,
            leader_loss_doubted_since: None,
            granted_vote: None,
            abandoned_term: 0,
            resigned_term: 0,
            quorum_lost_since: None,
            diverged_from: None,
            vote_floor,
        }
    }
}

/// Following a leader.
impl Election {
    /// The known leader or its term has changed.
    pub(crate) fn on_new_leader(&mut self, now: u64) {
        self.leader_known_since = now;
    }

    /// The leader of `raft_term` sent a request.
    pub(crate) fn on_leader_request(&mut self, raft_term: u64, now: u64, config: &Config) -> LeaderContact {
        if !self.has_leader_contact(now, config) {
            self.current_from = 0;
        }
        self.leader_contact_at = now;
        // A request of another term proves nothing.
        if self.leader_lost_term == raft_term {
            // Evidence names no term, so it may be about an earlier leadership. A leader that has really given up repeats
            // it with each node heartbeat.
            let doubted_for = elapsed(*self.leader_loss_doubted_since.get_or_insert(now), now);
            if self.is_leader_loss_tentative || doubted_for > config.quorum_lost_after {
                self.leader_lost_term = 0;
            }
        }
        LeaderContact { needs_position: self.current_from == 0, has_vote_floor: self.vote_floor.is_some() }
    }

    /// The leader has applied or committed all entries before `next`.
    pub(crate) fn on_leader_position(&mut self, next: u64) {
        self.current_from = next;
    }

    /// `node` does not lead the group. Returns whether the group lost its known leader by that.
    pub(crate) fn on_not_leading(&mut self, node: NodeId, seen: &Leadership) -> bool {
        let did_lead = seen.leader == Some(node) && node != self.node;
        if did_lead {
            self.leader_lost_term = seen.raft_term;
            self.is_leader_loss_tentative = false;
            self.leader_loss_doubted_since = None;
        }
        did_lead
    }

    /// `node` has restarted, and its old process sent its last heartbeat at `last_heartbeat_at`. Returns whether
    /// the group lost its known leader by that. A leadership that the new process has already won remains valid.
    pub(crate) fn on_restart(&mut self, node: NodeId, last_heartbeat_at: u64, seen: &Leadership) -> bool {
        self.leader_known_since <= last_heartbeat_at && self.on_not_leading(node, seen)
    }

    /// A candidate requests a vote or a pre-vote. Returns true if it is the known leader, which then no longer
    /// leads, unless the request predates its leadership.
    pub(crate) fn on_vote_request(&mut self, candidate: &LeaderId, seen: &Leadership) -> bool {
        let is_lost = candidate.term > seen.raft_term && self.on_not_leading(candidate.node_id, seen);
        self.is_leader_loss_tentative |= is_lost;
        is_lost
    }

    /// Whether the leader has recently sent a request in this group. This is stronger than its node being
    /// alive.
    pub(crate) fn has_leader_contact(&self, now: u64, config: &Config) -> bool {
        let limit = config.group_heartbeat * HEARTBEATS_MISSED;
        self.has_heard_leader() && elapsed(self.leader_contact_at, now) <= limit
    }

    /// Whether any leader has sent a request since this node opened the group. Until then the leader is known only from
    /// the stored vote, and the lease that openraft gives it does not count: no read here relies on a lease.
    pub(crate) fn has_heard_leader(&self) -> bool {
        self.leader_contact_at > 0
    }

    /// Whether the leader of `raft_term` is known to no longer lead.
    pub(crate) fn is_leader_lost(&self, raft_term: u64) -> bool {
        self.leader_lost_term == raft_term
    }

    /// Whether a replica that has all entries before `next` has caught up with its leader.
    pub(crate) fn is_current(&self, next: u64) -> bool {
        self.current_from > 0 && next >= self.current_from
    }

    /// Why a group that this node does not lead has no leader; `None` if it has one. `is_leader_down` says
    /// whether the known leader's node is unresponsive or its process was seen to end.
    pub(crate) fn leader_loss(
        &self,
        seen: &Leadership,
        is_leader_down: bool,
        now: u64,
        config: &Config,
    ) -> Option<LeaderLoss> {
        let Some(leader) = seen.leader.filter(|leader| *leader != self.node) else {
            return Some(LeaderLoss::Unknown);
        };
        if is_leader_down || self.is_leader_lost(seen.raft_term) {
            Some(LeaderLoss::Known(leader))
        } else if !self.has_heard_leader() {
            Some(LeaderLoss::NoContact(leader))
        } else {
            (!self.has_leader_contact(now, config)).then_some(LeaderLoss::Known(leader))
        }
    }
}

/// Voting.
impl Election {
    /// This voter voted for `candidate`, which then has a grace period to announce its leadership.
    pub(crate) fn on_vote_granted(&mut self, candidate: NodeId, now: u64) {
        self.granted_vote = Some(GrantedVote { candidate, at: now });
    }

    /// The leader of `vote` lacks entries that are committed here. Returns true the first time, when the replica
    /// must be queued for its reset.
    pub(crate) fn on_diverged(&mut self, vote: Vote) -> bool {
        self.diverged_from.replace(vote).is_none()
    }

    /// A leader has begun to fill this replica's empty log.
    pub(crate) fn on_joined(&mut self, vote_floor: LogId) {
        self.vote_floor = Some(vote_floor);
    }

    /// The log ends at `last`. Returns true if that removes the vote floor, which the caller then stores.
    pub(crate) fn on_log_end(&mut self, last: Option<LogId>) -> bool {
        self.vote_floor.take_if(|floor| last >= Some(*floor)).is_some()
    }

    /// The candidate whose grace period is running. openraft also orders candidates within a term, so without
    /// it a late candidate would replace a newly elected leader whose first entries are already acknowledged.
    pub(crate) fn candidate_in_grace(&self, now: u64, config: &Config) -> Option<NodeId> {
        let GrantedVote { candidate, at } = self.granted_vote?;
        (elapsed(at, now) < config.election_min / 2).then_some(candidate)
    }

    /// Whether this replica may vote for a candidate whose log ends at `last`.
    pub(crate) fn may_vote_for(&self, last: Option<&LogId>) -> bool {
        self.diverged_from.is_none() && last >= self.vote_floor.as_ref()
    }

    pub(crate) fn diverged_from(&self) -> Option<Vote> {
        self.diverged_from
    }

    pub(crate) fn vote_floor(&self) -> Option<LogId> {
        self.vote_floor
    }
}

/// Leading.
impl Election {
    /// This leader checked its quorum. Returns true if the loss is new.
    pub(crate) fn on_quorum_checked(&mut self, is_lost: bool, now: Instant) -> bool {
        let is_new = is_lost && self.quorum_lost_since.is_none();
        self.quorum_lost_since = is_lost.then_some(self.quorum_lost_since.unwrap_or(now));
        is_new
    }

    /// Gives up leadership for the current term, so that this node votes for other candidates.
    pub(crate) fn abandon(&mut self, seen: &Leadership) {
        self.abandoned_term = seen.raft_term;
    }

    /// Like [`abandon`](Self::abandon), and also stops serving at once. Returns false, and does nothing, if
    /// `raft_term` is not the current term.
    pub(crate) fn resign(&mut self, raft_term: u64, seen: &Leadership) -> bool {
        let is_current_term = seen.raft_term == raft_term;
        if is_current_term {
            self.resigned_term = raft_term;
            self.abandon(seen);
        }
        is_current_term
    }

    pub(crate) fn quorum_lost_since(&self) -> Option<Instant> {
        self.quorum_lost_since
    }

    /// Whether this node is the known leader, but has given that up.
    pub(crate) fn has_abandoned(&self, seen: &Leadership) -> bool {
        // The heartbeats of a leader without a quorum may still reach its followers, which would wait for it.
        (seen.leader == Some(self.node) && self.abandoned_term == seen.raft_term)
            || (seen.quorum_lost && self.has_resigned(seen.raft_term))
    }

    pub(crate) fn has_resigned(&self, raft_term: u64) -> bool {
        self.resigned_term == raft_term
    }

    /// Whether nothing here calls for an election or a catch-up, so that the replica may quiesce.
    pub(crate) fn is_settled(&self, seen: &Leadership) -> bool {
        self.diverged_from.is_none()
            && self.vote_floor.is_none()
            && !self.has_abandoned(seen)
            && !self.is_leader_lost(seen.raft_term)
    }
}

fn elapsed(since: u64, now: u64) -> Duration {
    Duration::from_millis(now.saturating_sub(since))
}

#[cfg(test)]
mod tests;
