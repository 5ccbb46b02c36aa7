//! The rule for whether a replica should lead, and whether it can take over (broker/design/raft.md).
//!
//! Pure. Each voter gets a rank for the service that it could give as the leader, and leadership moves only to a better
//! rank. So a group in which every replica is equally impaired keeps its leader.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::NodeId;

use crate::group::CAUGHT_UP_LAG_MAX;
use crate::health::{ACCEPTS_NONE, PROPOSES_NONE};
use crate::types::is_quorum_of;

/// The committed bytes that a successor may lack. Entries can be large, so their number does not bound a transfer's time.
const LAG_BYTES_MAX: u64 = 16 << 20;

/// The health of one voter. The default is a voter without impairments.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Voter {
    pub(super) writes: Writes,
    /// Whether its disk is much slower than those of its peers.
    pub(super) is_slow: bool,
    pub(super) is_unreadable: bool,
    /// The running nodes that it does not reach, also outside the group: their clients could not use it as the leader.
    pub(super) broken_links: BTreeSet<NodeId>,
    pub(super) saturated_links: BTreeSet<NodeId>,
    pub(super) has_slow_reads: bool,
}

impl Voter {
    /// One saturated link does not count, because the fault may be at its other end.
    pub(super) fn is_impaired(&self) -> bool {
        self.saturated_links.len() > 1
            || Self { saturated_links: BTreeSet::new(), ..self.clone() } != Self::default()
    }
}

/// The entries that a node has the disk space to propose, best first.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Writes {
    #[default]
    Everything,
    /// Acks, purges and deletes, but no messages.
    SmallEntries,
    Nothing,
}

impl Writes {
    pub(super) fn of(shortage: u8) -> Self {
        match shortage {
            0 => Self::Everything,
            PROPOSES_NONE | ACCEPTS_NONE => Self::SmallEntries,
            _ => Self::Nothing,
        }
    }
}

/// The committed entries that a follower lacks. Later ones do not count: no follower can get past a corrupt entry that only
/// the leader has, or one that waits for the leader's disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag {
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

/// Why other voters would lead better.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Impairment {
    FullDisk,
    SlowDisk,
    Unreadable,
    BrokenLink,
    SaturatedLinks,
    SlowReads,
}

impl Impairment {
    /// Whether it only delays clients, and may be [remembered](super::distrust) long after its end.
    pub(super) fn is_mild(self) -> bool {
        matches!(self, Self::SaturatedLinks | Self::SlowReads)
    }
}

/// The result for one voter.
#[derive(Debug)]
pub(super) struct Verdict {
    /// `None` if it should lead as much as any other.
    pub(super) impairment: Option<Impairment>,
    /// The voters that would lead better.
    pub(super) fitter: BTreeSet<NodeId>,
    /// Whether its log is nearly complete.
    pub(super) is_caught_up: bool,
}

impl Verdict {
    pub(super) fn can_take_over(&self) -> bool {
        self.impairment.is_none() && self.is_caught_up
    }

    /// Whether it would fail all clients as the leader, and not only those behind a broken link.
    pub(super) fn must_not_lead(&self) -> bool {
        self.impairment
            .is_some_and(|impairment| impairment != Impairment::BrokenLink && !impairment.is_mild())
    }
}

/// Judges `node`, whose `lag` only the leader knows. `voters` has that node and the other voters that are alive.
///
/// A leader knows all the voters that it reaches, so its own rank is exact, and the rank of another voter can only be too
/// bad. Each move thus improves the true rank, and leadership cannot cycle although nodes have different views.
pub(super) fn judge(
    node: NodeId,
    lag: Option<Lag>,
    voters: &BTreeMap<NodeId, Voter>,
    configs: &[BTreeSet<NodeId>],
) -> Verdict {
    let own = voters.get(&node).map(|voter| Rank::of(voter, voters, configs)).unwrap_or_default();
    let ranks = voters.iter().map(|(id, voter)| (*id, Rank::of(voter, voters, configs)));
    // A new leader serves nothing until it has committed the first entry of its term.
    let fitter: BTreeMap<_, _> =
        ranks.filter(|(_, rank)| *rank < own && rank.writes != Writes::Nothing).collect();
    Verdict {
        impairment: fitter.values().min().map(|best| own.behind(best)),
        fitter: fitter.into_keys().collect(),
        is_caught_up: lag.is_some_and(|lag| lag.entries <= CAUGHT_UP_LAG_MAX && lag.bytes <= LAG_BYTES_MAX),
    }
}

/// The service that a voter would give as the leader. Less is better, and the fields are in order of importance.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
struct Rank {
    writes: Writes,
    is_slow: bool,
    is_unreadable: bool,
    broken_links: usize,
    /// Whether each of its quorums needs a saturated link.
    is_saturated: bool,
    has_slow_reads: bool,
}

impl Rank {
    /// A leader's good disk helps only if it reaches a quorum of such disks.
    fn of(leader: &Voter, voters: &BTreeMap<NodeId, Voter>, configs: &[BTreeSet<NodeId>]) -> Self {
        let has_quorum = |is_good: &dyn Fn(&Voter) -> bool| {
            let counts = |id| !leader.broken_links.contains(&id) && voters.get(&id).is_some_and(is_good);
            is_good(leader) && configs.iter().all(|config| is_quorum_of(config, counts))
        };
        let writes = [Writes::Everything, Writes::SmallEntries]
            .into_iter()
            .find(|writes| has_quorum(&|voter| voter.writes <= *writes))
            .unwrap_or(Writes::Nothing);
        let is_near = |id| {
            voters.contains_key(&id)
                && !leader.broken_links.contains(&id)
                && !leader.saturated_links.contains(&id)
        };
        Self {
            writes,
            is_slow: !has_quorum(&|voter| voter.writes <= writes && !voter.is_slow),
            is_unreadable: leader.is_unreadable,
            broken_links: leader.broken_links.len(),
            is_saturated: !configs.iter().all(|config| is_quorum_of(config, is_near)),
            has_slow_reads: leader.has_slow_reads,
        }
    }

    fn behind(&self, better: &Self) -> Impairment {
        if self.writes != better.writes {
            Impairment::FullDisk
        } else if self.is_slow != better.is_slow {
            Impairment::SlowDisk
        } else if self.is_unreadable != better.is_unreadable {
            Impairment::Unreadable
        } else if self.broken_links != better.broken_links {
            Impairment::BrokenLink
        } else if self.is_saturated != better.is_saturated {
            Impairment::SaturatedLinks
        } else {
            Impairment::SlowReads
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a node in its own view. Voters are numbered from 1, and each is described by words.
    fn verdict(node: u64, voters: &[&str], broken: &[[u64; 2]]) -> Verdict {
        let links_of = |id: u64| -> BTreeSet<NodeId> {
            broken
                .iter()
                .filter(|ends| ends.contains(&id))
                .map(|[one, other]| NodeId(one + other - id))
                .collect()
        };
        let voter = |id, words: &str| Voter {
            writes: Writes::of(u8::from(words.contains("short")) + 3 * u8::from(words.contains("full"))),
            is_slow: words.contains("slow"),
            is_unreadable: words.contains("corrupt"),
            broken_links: links_of(id),
            saturated_links: BTreeSet::new(),
            has_slow_reads: words.contains("reads"),
        };
        let alive = (1..)
            .zip(voters)
            .filter(|(id, words)| **words != "down" && !links_of(node).contains(&NodeId(*id)));
        let alive = alive.map(|(id, words)| (NodeId(id), voter(id, words))).collect();
        judge(NodeId(node), None, &alive, &[(1..=voters.len() as u64).map(NodeId).collect()])
    }

    fn fitter(voters: &[&str], broken: &[[u64; 2]]) -> Vec<u64> {
        verdict(1, voters, broken).fitter.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_full_replica_yields_only_to_a_quorum_with_more_space() {
        assert_eq!(fitter(&["short", "fit", "fit"], &[]), [2, 3]);
        assert_eq!(fitter(&["full", "short", "fit"], &[]), [2, 3], "they can purge");

        assert!(fitter(&["full"], &[]).is_empty());
        assert!(fitter(&["full", "fit"], &[]).is_empty(), "every quorum of two includes it");
        assert!(fitter(&["full", "fit", "down"], &[]).is_empty());
        assert!(fitter(&["short", "short", "fit"], &[]).is_empty());
        assert!(fitter(&["full", "full", "full"], &[]).is_empty());
    }

    #[test]
    fn an_unreadable_replica_yields_to_any_voter_that_reads_and_has_as_much_space() {
        assert_eq!(fitter(&["corrupt", "fit", "down"], &[]), [2]);
        assert_eq!(fitter(&["corrupt", "corrupt", "fit"], &[]), [3]);

        assert!(fitter(&["corrupt", "corrupt", "short"], &[]).is_empty());
        assert!(fitter(&["corrupt full", "full", "full"], &[]).is_empty());
    }

    #[test]
    fn a_slow_replica_yields_only_to_a_quorum_that_does_not_need_it() {
        assert_eq!(verdict(1, &["slow", "fit", "fit"], &[]).impairment, Some(Impairment::SlowDisk));

        for third in ["slow", "down", "short"] {
            assert!(fitter(&["slow", "fit", third], &[]).is_empty(), "{third}");
        }
        assert!(fitter(&["slow", "fit", "fit"], &[[2, 3]]).is_empty());
    }

    #[test]
    fn a_replica_with_slow_reads_yields_only_to_one_that_is_well() {
        assert_eq!(fitter(&["reads", "reads", "fit"], &[]), [3]);
        assert!(!verdict(1, &["reads", "fit", "fit"], &[]).must_not_lead());

        assert!(fitter(&["reads", "reads", "corrupt"], &[]).is_empty());
    }

    #[test]
    fn the_end_of_a_broken_link_yields_to_a_voter_that_reaches_both_ends() {
        assert_eq!(fitter(&["fit"; 3], &[[1, 2]]), [3]);
        assert_eq!(fitter(&["fit"; 3], &[[1, 9]]), [2, 3], "node 9 has clients too");
        assert!(!verdict(1, &["fit"; 3], &[[1, 2]]).must_not_lead());

        assert!(fitter(&["fit"; 3], &[[2, 3]]).is_empty());
        assert!(fitter(&["fit"; 2], &[[1, 2]]).is_empty());
    }

    #[test]
    fn leadership_cycles_under_no_combination_of_faults() {
        const STATES: [&str; 7] = ["fit", "short", "full", "slow", "corrupt", "slow corrupt", "short slow"];
        const LINKS: [[u64; 2]; 4] = [[1, 2], [1, 3], [2, 3], [1, 9]];
        for case in 0..7 * 7 * 7 * 16_usize {
            let voters = [1, 7, 49].map(|digit| STATES[case / 16 / digit % 7]);
            let broken: Vec<_> = (0..4).filter(|bit| (case >> bit) & 1 == 1).map(|bit| LINKS[bit]).collect();

            let mut leaders: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
            for _ in 0..3 {
                leaders = leaders.iter().flat_map(|node| verdict(node.0, &voters, &broken).fitter).collect();
            }

            assert!(leaders.is_empty(), "{voters:?} with {broken:?}");
        }
    }

    #[test]
    fn a_successor_lacks_neither_many_entries_nor_many_bytes() {
        let (voters, configs) = ([(NodeId(1), Voter::default())].into(), [[NodeId(1)].into()]);
        let can_take_over = |lag| judge(NodeId(1), lag, &voters, &configs).can_take_over();

        assert!(can_take_over(Some(Lag { entries: CAUGHT_UP_LAG_MAX, bytes: LAG_BYTES_MAX })));
        assert!(!can_take_over(Some(Lag { entries: CAUGHT_UP_LAG_MAX + 1, bytes: 0 })));
        assert!(!can_take_over(Some(Lag { entries: 17, bytes: LAG_BYTES_MAX + 1 })));
        assert!(!can_take_over(None));
    }
}
