//! Leader placement, as each server decides it for the streams that it leads.
//!
//! A transfer either improves the stream's rank by `levee.leader_tags`, or keeps the rank and goes to a server that leads at
//! least two streams fewer. The first kind lowers the sum of ranks, the second the sum of squared leader counts, so transfers
//! come to an end. Servers plan concurrently from counts that may be stale, so the target repeats the comparison with its own
//! count ([`improves_balance`]).

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::{GroupId, NodeId};

/// A stream that the planning server leads.
#[derive(Clone, Debug)]
pub struct LedStream {
    /// Its group.
    pub group: GroupId,
    /// The planning server's rank by the stream's leader tags; lower is better.
    pub rank: usize,
    /// The replicas that could take over, with their ranks.
    pub candidates: Vec<(NodeId, usize)>,
    /// Whether it may move for balance alone.
    pub may_balance: bool,
}

/// A planned change of leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Transfer {
    /// The stream's group.
    pub group: GroupId,
    /// The next leader.
    pub to: NodeId,
    /// Why.
    pub reason: Reason,
}

/// Why a leadership is transferred.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reason {
    /// The target ranks better by the stream's leader tags.
    Tags,
    /// The target leads fewer streams.
    Balance {
        /// The streams that the source leads before this transfer.
        source_leaders: u64,
    },
}

/// Whether a transfer between servers that lead so many streams brings their counts closer together.
#[must_use]
pub fn improves_balance(source_leaders: u64, target_leaders: u64) -> bool {
    source_leaders > target_leaders.saturating_add(1)
}

/// The next transfers of server `own`, at most `limit`. `leaders` is how many streams each server leads.
#[must_use]
pub fn plan(
    own: NodeId,
    streams: &[LedStream],
    leaders: &BTreeMap<NodeId, u64>,
    limit: usize,
) -> Vec<Transfer> {
    let candidates = streams.iter().flat_map(|stream| &stream.candidates).map(|(node, _)| *node);
    let servers: BTreeSet<NodeId> = candidates.chain([own]).collect();
    let counts = servers.into_iter().map(|node| (node, leaders.get(&node).copied().unwrap_or(0))).collect();
    let mut planner = Planner { own, counts, limit, transfers: Vec::new() };
    planner.follow_tags(streams);
    // Counts are compared in a later step, when these transfers have succeeded or been refused.
    if planner.transfers.is_empty() {
        planner.balance(streams);
    }
    planner.transfers
}

struct Planner {
    own: NodeId,
    /// Leaders of this server and all candidates, after the transfers so far.
    counts: BTreeMap<NodeId, u64>,
    limit: usize,
    transfers: Vec<Transfer>,
}

impl Planner {
    fn follow_tags(&mut self, streams: &[LedStream]) {
        for stream in streams {
            let better = stream.candidates.iter().filter(|(_, rank)| *rank < stream.rank);
            let best = better.min_by_key(|(node, rank)| (*rank, self.counts[node], *node));
            if let Some((to, _)) = best.filter(|_| self.transfers.len() < self.limit) {
                self.push(Transfer { group: stream.group, to: *to, reason: Reason::Tags });
            }
        }
    }

    /// Transfers in bulk only from above the fair share to below it. Other servers are planning too, and what goes beyond
    /// the share would have to move a second time. Where replica sets allow nothing else, one transfer at a time evens out
    /// the rest.
    fn balance(&mut self, streams: &[LedStream]) {
        let share = self.counts.values().sum::<u64>().div_ceil(self.counts.len() as u64);
        let mut movable: Vec<&LedStream> = streams.iter().filter(|stream| stream.may_balance).collect();
        while self.transfers.len() < self.limit {
            let options = movable.iter().enumerate().flat_map(|(at, stream)| {
                let equal = stream.candidates.iter().filter(|(_, rank)| *rank == stream.rank);
                equal.map(move |(node, _)| (at, *node))
            });
            let Some((at, to)) = options.min_by_key(|(_, node)| self.counts[node]) else { return };
            let (source_leaders, target_leaders) = (self.counts[&self.own], self.counts[&to]);
            let is_towards_share = source_leaders > share && target_leaders < share;
            if !improves_balance(source_leaders, target_leaders)
                || !(is_towards_share || self.transfers.is_empty())
            {
                return;
            }
            let group = movable.swap_remove(at).group;
            self.push(Transfer { group, to, reason: Reason::Balance { source_leaders } });
        }
    }

    fn push(&mut self, transfer: Transfer) {
        self.counts.entry(self.own).and_modify(|count| *count = count.saturating_sub(1));
        self.counts.entry(transfer.to).and_modify(|count| *count += 1);
        self.transfers.push(transfer);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 8;

    #[derive(Clone, Debug)]
    struct Stream {
        /// With their ranks.
        replicas: BTreeMap<NodeId, usize>,
        leader: NodeId,
        is_pinned: bool,
    }

    fn stream(ranks: &[usize], leader: u64) -> Stream {
        let replicas = (1..).map(NodeId).zip(ranks.iter().copied()).collect();
        Stream { replicas, leader: NodeId(leader), is_pinned: false }
    }

    fn counts(streams: &[Stream]) -> BTreeMap<NodeId, u64> {
        let mut counts: BTreeMap<NodeId, u64> = (1..=5).map(|node| (NodeId(node), 0)).collect();
        streams.iter().for_each(|stream| *counts.entry(stream.leader).or_default() += 1);
        counts
    }

    fn plan_of(own: NodeId, streams: &[Stream]) -> Vec<Transfer> {
        let led = (0..).zip(streams).filter(|(_, stream)| stream.leader == own);
        let led = led.map(|(group, stream)| LedStream {
            group: GroupId(group),
            rank: stream.replicas[&own],
            candidates: stream.replicas.clone().into_iter().filter(|(node, _)| *node != own).collect(),
            may_balance: !stream.is_pinned,
        });
        plan(own, &led.collect::<Vec<_>>(), &counts(streams), LIMIT)
    }

    /// All servers plan from the same counts, then the targets decide. Returns how many transfers it took to come to rest.
    fn converge(streams: &mut [Stream]) -> usize {
        let mut transfers = 0;
        for _ in 0..1000 {
            let plans: Vec<Vec<Transfer>> = (1..=5).map(|node| plan_of(NodeId(node), streams)).collect();
            assert!(plans.iter().all(|plan| plan.len() <= LIMIT));
            if plans.iter().all(Vec::is_empty) {
                return transfers;
            }
            for Transfer { group, to, reason } in plans.concat() {
                let is_accepted = match reason {
                    Reason::Tags => true,
                    Reason::Balance { source_leaders } => {
                        improves_balance(source_leaders, counts(streams)[&to])
                    }
                };
                if is_accepted {
                    streams[group.0 as usize].leader = to;
                    transfers += 1;
                }
            }
        }
        panic!("leaders keep moving");
    }

    #[test]
    fn a_restarted_server_gets_its_share_and_nothing_moves_twice() {
        let mut streams: Vec<Stream> = (0..90).map(|number| stream(&[0, 0, 0], 1 + number % 2)).collect();

        assert_eq!(converge(&mut streams), 30);
        assert_eq!(counts(&streams).into_values().collect::<Vec<_>>(), [30, 30, 30, 0, 0]);
    }

    #[test]
    fn a_difference_of_one_moves_nothing() {
        assert_eq!(converge(&mut [stream(&[0, 0, 0], 1)]), 0);
    }

    #[test]
    fn tags_outweigh_balance_and_pins_and_equal_ranks_share_the_leaders() {
        let mut streams = vec![Stream { is_pinned: true, ..stream(&[0, 0, 1, 2], 4) }; 6];

        assert_eq!(converge(&mut streams), 6);
        assert_eq!(counts(&streams).into_values().collect::<Vec<_>>(), [3, 3, 0, 0, 0]);
    }

    fn any_stream() -> impl Strategy<Value = Stream> {
        let replicas = prop::collection::btree_map((1..=5_u64).prop_map(NodeId), 0..3_usize, 1..=3);
        (replicas, any::<prop::sample::Index>(), any::<bool>(), prop::bool::weighted(0.2)).prop_map(
            |(mut replicas, leader, has_tags, is_pinned)| {
                replicas.values_mut().for_each(|rank| *rank *= usize::from(has_tags));
                let leader = *replicas.keys().nth(leader.index(replicas.len())).unwrap();
                Stream { replicas, leader, is_pinned }
            },
        )
    }

    proptest! {
        #[test]
        fn leaders_come_to_rest_where_no_transfer_helps(before in prop::collection::vec(any_stream(), 0..60)) {
            let mut streams = before.clone();

            converge(&mut streams);

            let counts = counts(&streams);
            for (stream, before) in streams.iter().zip(&before) {
                let best = *stream.replicas.values().min().unwrap();
                prop_assert_eq!(stream.replicas[&stream.leader], best);
                if !stream.is_pinned {
                    let mut equal = stream.replicas.iter().filter(|(_, rank)| **rank == best);
                    prop_assert!(equal.all(|(node, _)| counts[&stream.leader] <= counts[node] + 1));
                } else if before.replicas[&before.leader] == best {
                    prop_assert_eq!(stream.leader, before.leader);
                }
            }
        }
    }
}
