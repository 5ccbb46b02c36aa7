//! When a voter campaigns in a group that has no leader.
//!
//! Pure: the time comes in as an argument, and the jitter is a hash of the node, the group and the attempt.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use tokio::time::Instant;

use crate::config::Config;
use crate::election::state::LeaderLoss;

/// The terms that an election may take before the wait after each further one doubles, and how often it does.
const QUICK_TERMS: u32 = 2;
const DOUBLINGS_MAX: u32 = 3;
/// The syncs that another voter may need for its next step in an election: its own vote, and then a rival's.
const SYNCS_PER_STEP: u32 = 2;

/// A pending election in a group that has no leader, as far as this node knows.
#[derive(Debug)]
pub(super) struct PendingElection {
    raft_term: u64,
    tries: u32,
    /// The terms that have begun without a leader since.
    terms: u32,
    pub(super) since: Instant,
    /// When this voter campaigns next, if all disks are fast.
    due: Instant,
    /// Whether this voter has released the last leader's lease and no longer rejects other candidates.
    pub(super) lease_released: bool,
}

impl PendingElection {
    /// Whether it is this voter's turn. `disk_delay` is that of the other voters that a quorum needs. Once a campaign has
    /// begun, they may be storing their votes, and a new one would void those.
    pub(super) fn is_due(
        &self,
        loss: LeaderLoss,
        disk_delay: impl FnOnce() -> Duration,
        now: Instant,
    ) -> bool {
        now >= self.due && (loss != LeaderLoss::Unknown || now >= self.due + SYNCS_PER_STEP * disk_delay())
    }

    pub(super) fn is_first_try(&self) -> bool {
        self.tries == 0
    }
}

/// One voter in one term of a group.
pub(super) struct Candidate<'a> {
    pub(super) config: &'a Config,
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    pub(super) raft_term: u64,
}

impl Candidate<'_> {
    /// The group has just lost its leader.
    pub(super) fn on_leader_lost(
        &self,
        loss: LeaderLoss,
        voters: BTreeSet<NodeId>,
        now: Instant,
    ) -> PendingElection {
        let due = now + self.delay(loss, voters);
        PendingElection {
            raft_term: self.raft_term,
            tries: 0,
            terms: 0,
            since: now,
            due,
            lease_released: false,
        }
    }

    /// The group still has no leader.
    pub(super) fn on_still_leaderless(&self, pending: PendingElection, now: Instant) -> PendingElection {
        if pending.raft_term == self.raft_term {
            return pending;
        }
        // The term has changed, so another node is campaigning or just did. Give it time, and more if that has not been
        // enough. Failed pre-votes begin no term, so a long partition does not delay the election after it.
        let terms = pending.terms.saturating_add(1);
        let due = now
            + self.backoff(pending.tries) * 2_u32.pow(terms.saturating_sub(QUICK_TERMS).min(DOUBLINGS_MAX));
        PendingElection { raft_term: self.raft_term, terms, due, lease_released: false, ..pending }
    }

    /// This voter's vote is waiting for its disk. openraft would start a campaign only afterwards, and so depose the winner.
    pub(super) fn on_saving_vote(&self, pending: &mut PendingElection, now: Instant) {
        pending.due = pending.due.max(now + self.config.candidate_stagger);
    }

    /// This voter has started a campaign.
    pub(super) fn on_campaign(&self, pending: &mut PendingElection, now: Instant) {
        pending.tries = pending.tries.wrapping_add(1);
        pending.due = now + self.backoff(pending.tries);
    }

    /// How long this node waits for other voters to campaign first.
    fn delay(&self, loss: LeaderLoss, mut voters: BTreeSet<NodeId>) -> Duration {
        let (dead, wait) = match loss {
            LeaderLoss::Known(leader) => (Some(leader), Duration::ZERO),
            // This node's streams wait for contact with the meta leader, which a vote request prompts to send
            // a heartbeat.
            LeaderLoss::NoContact(leader) if self.group == GroupId::META => (Some(leader), Duration::ZERO),
            // It most likely still leads, and sends a heartbeat once it notices that this node is back.
            LeaderLoss::NoContact(leader) => (Some(leader), self.config.election_max),
            // A leader may be about to announce itself.
            LeaderLoss::Unknown => (None, self.stagger()),
        };
        if let Some(dead) = dead {
            voters.remove(&dead);
        }
        if voters.len() <= 1 {
            return wait;
        }
        wait + self.stagger() * campaign_rank(&voters, self.group, self.node)
    }

    fn stagger(&self) -> Duration {
        let stagger = self.config.candidate_stagger;
        if self.is_group_new() { stagger / 4 } else { stagger }
    }

    /// Time between two campaigns, different for each voter and attempt.
    fn backoff(&self, tries: u32) -> Duration {
        let mut hasher = DefaultHasher::new();
        (self.node.0, self.group.0, tries).hash(&mut hasher);
        // A new group has no leader to wait for, only members that have not opened it yet.
        let (shortest, longest) = if self.is_group_new() {
            (self.config.candidate_stagger, self.config.election_min)
        } else {
            (self.config.election_min, self.config.election_max)
        };
        let share = u32::try_from(hasher.finish() % 1000).unwrap_or(0);
        shortest + longest.saturating_sub(shortest) * share / 1000
    }

    /// Whether the group has never had a leader, as far as this node knows.
    fn is_group_new(&self) -> bool {
        self.raft_term <= 1
    }
}

/// The number of voters that campaign before this one. Each voter is first in some groups.
pub(crate) fn campaign_rank(voters: &BTreeSet<NodeId>, group: GroupId, node: NodeId) -> u32 {
    let count = voters.len().max(1);
    let position = voters.iter().position(|voter| *voter == node).unwrap_or(0);
    let first = usize::try_from(group.0 % count as u64).unwrap_or(0);
    u32::try_from((position + count - first) % count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(18);
    const LEADER: NodeId = NodeId(3);

    fn voters() -> BTreeSet<NodeId> {
        (1..=3).map(NodeId).collect()
    }

    #[test]
    fn voters_campaign_in_turn_after_a_wait_that_depends_on_the_evidence() {
        let (config, now) = (Config::default(), Instant::now());
        let stagger = config.candidate_stagger;
        let delay = |group, node, raft_term, loss| {
            let candidate = Candidate { config: &config, group, node: NodeId(node), raft_term };
            candidate.on_leader_lost(loss, voters(), now).due - now
        };

        assert_eq!(delay(GROUP, 1, 5, LeaderLoss::Known(LEADER)), Duration::ZERO);
        assert_eq!(delay(GROUP, 2, 5, LeaderLoss::Known(LEADER)), stagger);
        assert_eq!(delay(GroupId(19), 2, 5, LeaderLoss::Known(LEADER)), Duration::ZERO);
        assert_eq!(delay(GROUP, 1, 5, LeaderLoss::NoContact(LEADER)), config.election_max);
        assert!(delay(GroupId::META, 1, 5, LeaderLoss::NoContact(LEADER)) <= stagger);
        assert_eq!(delay(GROUP, 3, 5, LeaderLoss::Unknown), stagger * 3);
        assert_eq!(delay(GROUP, 1, 1, LeaderLoss::Unknown), stagger / 4);
    }

    #[test]
    fn a_campaign_or_a_new_term_postpones_the_next_campaign() {
        let (config, began) = (Config::default(), Instant::now());
        let timeouts = config.election_min..config.election_max;
        let candidate = Candidate { config: &config, group: GROUP, node: NodeId(1), raft_term: 5 };
        let mut pending = candidate.on_leader_lost(LeaderLoss::Known(LEADER), voters(), began);
        pending.lease_released = true;

        candidate.on_campaign(&mut pending, began);
        let now = began + Duration::from_secs(10);
        let pending = candidate.on_still_leaderless(pending, now);
        assert!(timeouts.contains(&(pending.due - began)) && pending.lease_released);

        let pending = Candidate { raft_term: 6, ..candidate }.on_still_leaderless(pending, now);
        assert!(timeouts.contains(&(pending.due - now)) && !pending.lease_released);
        assert_eq!((pending.tries, pending.since), (1, began));
    }

    #[test]
    fn the_wait_grows_with_the_terms_of_one_election_up_to_a_limit() {
        let (config, now) = (Config::default(), Instant::now());
        let candidate = |raft_term| Candidate { config: &config, group: GROUP, node: NodeId(1), raft_term };
        let mut pending = candidate(5).on_leader_lost(LeaderLoss::Known(LEADER), voters(), now);

        for (raft_term, factor) in (6..).zip([1, 1, 2, 4, 8, 8]) {
            pending = candidate(raft_term).on_still_leaderless(pending, now);
            assert_eq!(pending.due - now, candidate(raft_term).backoff(0) * factor);
        }
    }

    #[test]
    fn slow_disks_delay_only_a_campaign_that_could_void_votes() {
        let (config, now, delay) = (Config::default(), Instant::now(), || Duration::from_secs(3));
        let candidate = Candidate { config: &config, group: GROUP, node: NodeId(1), raft_term: 5 };
        let mut pending = candidate.on_leader_lost(LeaderLoss::Known(LEADER), voters(), now);

        assert!(pending.is_due(LeaderLoss::Known(LEADER), delay, now));
        assert!(!pending.is_due(LeaderLoss::Unknown, delay, now + delay()));
        assert!(pending.is_due(LeaderLoss::Unknown, delay, now + 2 * delay()));
        candidate.on_saving_vote(&mut pending, now);
        assert!(!pending.is_due(LeaderLoss::Known(LEADER), delay, now));
    }

    #[test]
    fn a_new_term_postpones_the_campaign_only_once() {
        let (config, began) = (Config::default(), Instant::now());
        let candidate = |raft_term| Candidate { config: &config, group: GROUP, node: NodeId(1), raft_term };
        let pending = candidate(5).on_leader_lost(LeaderLoss::Known(LEADER), voters(), began);
        let pending = candidate(6).on_still_leaderless(pending, began);
        let due = pending.due;

        assert_eq!(candidate(6).on_still_leaderless(pending, due).due, due);
    }

    #[test]
    fn the_backoffs_of_voters_spread_over_the_election_timeouts() {
        let config = Config::default();
        let backoff =
            |node| Candidate { config: &config, group: GROUP, node: NodeId(node), raft_term: 5 }.backoff(1);
        let middle = (config.election_min + config.election_max) / 2;

        let early = (1..=100).filter(|node| backoff(*node) < middle).count();

        assert!((25..75).contains(&early), "{early} of 100");
    }

    #[test]
    fn the_group_selects_the_voter_that_campaigns_first() {
        let ranks = |group| [1, 2, 3].map(|node| campaign_rank(&voters(), GroupId(group), NodeId(node)));

        assert_eq!([18, 19, 20].map(ranks), [[0, 1, 2], [2, 0, 1], [1, 2, 0]]);
    }
}
