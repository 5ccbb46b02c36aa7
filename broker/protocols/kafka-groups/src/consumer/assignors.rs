//! Computes the target assignment. Racks are not considered.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;

use crate::limits::MEMBERS_MAX;
use crate::records::{Assignor, ConsumerRecord, Slot, UNASSIGNED};

impl ConsumerRecord {
    /// Starts a new epoch with a new target.
    pub(super) fn assign(&mut self) {
        self.epoch = self.epoch.wrapping_add(1).max(1);
        let assignor = self.elect_assignor();
        let mut topics = Vec::new();
        for topic in &mut self.topics {
            let subscribers: BTreeSet<_> =
                self.subscriptions.get(&topic.name).iter().flat_map(|all| all.slots()).collect();
            if subscribers.is_empty() {
                topic.targets.clear();
            } else {
                topics.push(Demand { subscribers, targets: &mut topic.targets });
            }
        }
        if assignor == Assignor::Range {
            // Ordering by instance id keeps a static member's range when its member id changes.
            let names = self
                .members
                .iter()
                .map(|(id, member)| (member.slot, member.instance_id.as_ref().unwrap_or(id)));
            range(&mut topics, &names.collect());
        } else {
            uniform(&mut topics);
        }
    }

    /// The assignor that most members name; `uniform` in a tie.
    pub(crate) fn elect_assignor(&self) -> Assignor {
        let votes = |assignor| self.members.values().filter(|member| member.assignor() == assignor).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }
}

impl Assignor {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Any | Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }
}

/// A topic with at least one subscriber.
struct Demand<'a> {
    subscribers: BTreeSet<Slot>,
    targets: &'a mut Vec<Slot>,
}

/// Gives each subscriber consecutive partitions, the same ones in topics with equal counts and subscribers.
fn range(topics: &mut [Demand], names: &BTreeMap<Slot, &String>) {
    for topic in topics {
        let mut slots = Vec::from_iter(topic.subscribers.iter().copied());
        slots.sort_by_cached_key(|slot| names.get(slot));
        let (share, extra) = (topic.targets.len() / slots.len(), topic.targets.len() % slots.len());
        let ranges = slots
            .into_iter()
            .enumerate()
            .flat_map(|(at, slot)| repeat_n(slot, share + usize::from(at < extra)));
        *topic.targets = ranges.collect();
    }
}

/// Evens out the members' partition counts. With equal subscriptions they differ by at most one, and no more
/// partitions move than that requires.
fn uniform(topics: &mut [Demand]) {
    let mut loads = vec![0; MEMBERS_MAX + 1];
    let mut members = BTreeSet::<Slot>::new();
    for topic in &mut *topics {
        members.extend(&topic.subscribers);
        for target in &mut *topic.targets {
            if !topic.subscribers.contains(target) {
                *target = UNASSIGNED;
            }
            loads[*target as usize] += 1;
        }
    }
    let share = loads.iter().sum::<usize>() / members.len().max(1);
    topics.sort_by_key(|topic| topic.subscribers.len());

    // Place free partitions first, then take from the fullest members, so that none gives up too many.
    for keep in [usize::MAX, share + 1, share] {
        level(topics, &mut loads, keep);
    }
    for _ in 0..UNEQUAL_PASSES_MAX {
        if !level(topics, &mut loads, 0) {
            break;
        }
    }
}

/// Moves free partitions, and those of members with more than `keep`, to the least loaded subscriber where that
/// improves the balance. Returns whether any moved.
fn level(topics: &mut [Demand], loads: &mut [usize], keep: usize) -> bool {
    let mut has_moved = false;
    for topic in topics {
        let mut by_load: BTreeSet<_> =
            topic.subscribers.iter().map(|slot| (loads[*slot as usize], *slot)).collect();
        for target in topic.targets.iter_mut() {
            let &(least, receiver) = by_load.first().expect("the topic has a subscriber");
            let load = loads[*target as usize];
            if *target != UNASSIGNED && load <= keep.max(least + 1) {
                continue;
            }
            for (slot, old, new) in [(*target, load, load - 1), (receiver, least, least + 1)] {
                loads[slot as usize] = new;
                if by_load.remove(&(old, slot)) {
                    by_load.insert((new, slot));
                }
            }
            *target = receiver;
            has_moved = true;
        }
    }
    has_moved
}

/// Bounds the time spent on unequal subscriptions. The assignment is valid after any pass.
const UNEQUAL_PASSES_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(targets: &mut [Vec<Slot>], members: Slot) -> Vec<Slot> {
        let topics =
            targets.iter_mut().map(|targets| Demand { subscribers: (1..=members).collect(), targets });
        uniform(&mut topics.collect::<Vec<_>>());
        targets.concat()
    }

    #[test]
    fn uniform_balances_and_moves_only_the_partitions_of_the_member_that_joins_or_leaves() {
        for count in 1..30 {
            let mut targets = [vec![UNASSIGNED; count], vec![UNASSIGNED; 7], vec![UNASSIGNED]];
            let (mut before, mut members_before) = (assign(&mut targets, 1), 1);
            for members in (2..10).chain((1..9).rev()) {
                let after = assign(&mut targets, members);

                let changed = members.max(members_before);
                assert!(before.iter().zip(&after).all(|(a, b)| a == b || *a == changed || *b == changed));
                for slot in 1..=members {
                    let load = after.iter().filter(|target| **target == slot).count();
                    assert!(load - after.len() / members as usize <= 1, "{after:?}");
                }
                (before, members_before) = (after, members);
            }
        }
    }

    #[test]
    fn uniform_balances_unequal_subscriptions() {
        let (mut shared, mut private) = (vec![1; 3], vec![2; 3]);

        uniform(&mut [
            Demand { subscribers: [1, 2].into(), targets: &mut shared },
            Demand { subscribers: [1].into(), targets: &mut private },
        ]);

        assert_eq!([shared, private], [[2; 3], [1; 3]]);
    }

    #[test]
    fn range_assigns_consecutive_partitions_in_the_order_of_names() {
        let mut targets = vec![UNASSIGNED; 5];
        let (a, b) = ("a".to_owned(), "b".to_owned());

        range(
            &mut [Demand { subscribers: [1, 2].into(), targets: &mut targets }],
            &[(1, &b), (2, &a)].into(),
        );

        assert_eq!(targets, [2, 2, 2, 1, 1]);
    }
}
