//! Chooses the nodes that hold a stream, and its preferred leader.
//!
//! Pure scoring over the existing assignments: the nodes with the fewest replicas are chosen, and among them
//! the one that the fewest streams prefer as leader leads. Ties go to the smaller id, so that the result is
//! deterministic. Nodes that are a last resort come after all others.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::NodeId;

/// The number of replicas and preferred leaderships assigned to each node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    replicas: BTreeMap<NodeId, u64>,
    leads: BTreeMap<NodeId, u64>,
    /// The nodes that count as fuller than any other.
    last_resorts: BTreeSet<NodeId>,
}

impl Load {
    /// Counts the replica set of one more stream. The first of the set is its preferred leader.
    pub(crate) fn add(&mut self, set: &[NodeId]) {
        for node in set {
            *self.replicas.entry(*node).or_default() += 1;
        }
        if let Some(leader) = set.first() {
            *self.leads.entry(*leader).or_default() += 1;
        }
    }

    /// Undoes [`add`](Self::add).
    pub(crate) fn remove(&mut self, set: &[NodeId]) {
        let mut less = |counts: fn(&mut Self) -> &mut BTreeMap<NodeId, u64>, node| {
            if let Some(count) = counts(self).get_mut(node) {
                *count = count.saturating_sub(1);
            }
        };
        set.iter().for_each(|node| less(|load| &mut load.replicas, node));
        set.first().into_iter().for_each(|leader| less(|load| &mut load.leads, leader));
    }

    /// This load, with nodes that get a replica only if no other node can take it.
    pub(super) fn sparing(&self, last_resorts: BTreeSet<NodeId>) -> Self {
        Self { last_resorts, ..self.clone() }
    }

    /// The nodes that have any load, with their replicas and preferred leaderships.
    pub(super) fn entries(&self) -> impl Iterator<Item = (NodeId, u64, u64)> {
        let all = self.replicas.iter().map(|(node, replicas)| (*node, *replicas, self.leads(*node)));
        all.filter(|(_, replicas, leads)| replicas + leads > 0)
    }

    fn replicas(&self, node: NodeId) -> u64 {
        self.replicas.get(&node).copied().unwrap_or(0)
    }

    fn leads(&self, node: NodeId) -> u64 {
        self.leads.get(&node).copied().unwrap_or(0)
    }
}

/// Nodes that a stream may be placed on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Candidates {
    /// The eligible nodes.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// Each node's zone, which no two replicas may share. Includes nodes that are not candidates. Empty if
    /// replicas may be placed anywhere.
    pub(crate) zones: BTreeMap<NodeId, String>,
    /// Requested tags that ruled out otherwise eligible nodes.
    pub(crate) unmatched: BTreeSet<String>,
    /// Whether some nodes are excluded from all placement.
    pub(crate) excluded: bool,
    /// Whether some nodes are drained.
    pub(crate) drained: bool,
}

/// Chooses `count` of the candidates, the preferred leader first; `None` when there are not enough.
#[must_use]
pub(crate) fn choose(count: usize, candidates: &Candidates, load: &Load) -> Option<Vec<NodeId>> {
    let mut chosen = enough(extend(Vec::new(), count, candidates, load), count)?;
    chosen.sort_by_key(|node| (load.leads(*node), *node));
    Some(chosen)
}

/// Resizes a replica set, keeping as much of it as possible, in order. When it shrinks, nodes that are not
/// alive are dropped first, then last resorts, and the leader last. `None` when there are not enough nodes.
#[must_use]
pub(crate) fn resize(
    current: &[NodeId],
    leader: Option<NodeId>,
    count: usize,
    candidates: &Candidates,
    load: &Load,
) -> Option<Vec<NodeId>> {
    let mut kept = current.to_vec();
    while kept.len() > count {
        let is_gone = |node: &NodeId| !candidates.nodes.contains(node);
        let rank = |at: &usize| (load.last_resorts.contains(&kept[*at]), leader != Some(kept[*at]), *at);
        let goes = kept.iter().rposition(is_gone).or_else(|| (0..kept.len()).max_by_key(rank));
        kept.remove(goes?);
    }
    enough(extend(kept, count, candidates, load), count)
}

/// Replaces `goes` with another node. The new node is listed last, so that the preferred leader is one that
/// has the data. `None` when there is no other node.
#[must_use]
pub(crate) fn replace(
    current: &[NodeId],
    goes: NodeId,
    mut candidates: Candidates,
    load: &Load,
) -> Option<Vec<NodeId>> {
    let stay = current.iter().copied().filter(|node| *node != goes).collect();
    candidates.nodes.remove(&goes);
    enough(extend(stay, current.len(), &candidates, load), current.len())
}

/// Adds nodes until there are `count`, or until there are no more.
#[must_use]
pub(crate) fn extend(
    mut chosen: Vec<NodeId>,
    count: usize,
    candidates: &Candidates,
    load: &Load,
) -> Vec<NodeId> {
    let is_free = |node: &NodeId| !chosen.contains(node);
    let mut free: Vec<NodeId> = candidates.nodes.iter().copied().filter(is_free).collect();
    free.sort_by_key(|node| {
        (load.last_resorts.contains(node), load.replicas(*node), load.leads(*node), *node)
    });
    for node in free {
        if chosen.len() >= count {
            break;
        }
        let zone = candidates.zones.get(&node);
        let is_taken = zone.is_some() && chosen.iter().any(|other| candidates.zones.get(other) == zone);
        if !is_taken {
            chosen.push(node);
        }
    }
    chosen
}

fn enough(chosen: Vec<NodeId>, count: usize) -> Option<Vec<NodeId>> {
    (chosen.len() >= count).then_some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> Vec<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn candidates(numbers: &[u64]) -> Candidates {
        Candidates { nodes: ids(numbers).into_iter().collect(), ..Candidates::default() }
    }

    fn load(sets: &[Vec<NodeId>]) -> Load {
        let mut load = Load::default();
        sets.iter().for_each(|set| load.add(set));
        load
    }

    #[test]
    fn a_removed_replica_set_does_not_count_as_load() {
        let mut load = load(&[ids(&[1, 2]), ids(&[2, 3])]);

        load.remove(&ids(&[2, 3]));

        assert_eq!(choose(2, &candidates(&[1, 2, 3]), &load), Some(ids(&[2, 3])));
    }

    #[test]
    fn replicas_go_to_the_nodes_with_fewest_and_ties_to_the_smaller_id() {
        let sets = [ids(&[1, 2]), ids(&[1])];
        let load = load(&sets);

        assert_eq!(choose(1, &candidates(&[1, 2, 3, 4]), &load), Some(ids(&[3])));
        assert_eq!(choose(3, &candidates(&[1, 2, 3, 4]), &load), Some(ids(&[2, 3, 4])));
        assert_eq!(choose(5, &candidates(&[1, 2, 3, 4]), &load), None);
    }

    #[test]
    fn preferred_leaders_spread() {
        let mut sets: Vec<Vec<NodeId>> = Vec::new();

        for _ in 0..6 {
            let load = load(&sets);
            sets.push(choose(3, &candidates(&[1, 2, 3]), &load).expect("three nodes"));
        }

        let leaders: Vec<u64> = sets.iter().map(|set| set[0].0).collect();
        assert_eq!(leaders, [1, 2, 3, 1, 2, 3]);
    }

    #[test]
    fn another_node_takes_the_place_of_one_that_goes() {
        let load = load(&[ids(&[4, 1, 2])]);

        assert_eq!(
            replace(&ids(&[1, 2, 3]), NodeId(1), candidates(&[1, 2, 3, 4, 5]), &load),
            Some(ids(&[2, 3, 5]))
        );
        assert_eq!(replace(&ids(&[1]), NodeId(1), candidates(&[1, 4]), &load), Some(ids(&[4])));
        assert_eq!(replace(&ids(&[1, 2, 3]), NodeId(3), candidates(&[1, 2, 3]), &load), None);
    }

    #[test]
    fn extending_goes_as_far_as_there_are_nodes() {
        let load = Load::default();

        assert_eq!(extend(ids(&[1]), 3, &candidates(&[1, 2]), &load), ids(&[1, 2]));
        assert_eq!(extend(ids(&[2]), 3, &candidates(&[1, 2, 3, 4]), &load), ids(&[2, 1, 3]));
        assert_eq!(extend(ids(&[9]), 1, &candidates(&[1]), &load), ids(&[9]));
        assert_eq!(extend(Vec::new(), 1, &candidates(&[]), &load), []);
    }

    #[test]
    fn no_two_replicas_are_in_one_zone() {
        let zones = [(1, "az:a"), (2, "az:a"), (3, "az:b"), (4, "az:b"), (5, "az:c")];
        let zones = zones.into_iter().map(|(node, zone)| (NodeId(node), zone.to_owned())).collect();
        let all = Candidates { zones, ..candidates(&[1, 2, 3, 4, 5]) };
        let load = load(&[ids(&[1])]);

        assert_eq!(choose(3, &all, &load), Some(ids(&[2, 3, 5])));
        assert_eq!(choose(4, &all, &load), None);
        assert_eq!(resize(&ids(&[1]), None, 3, &all, &load), Some(ids(&[1, 3, 5])));
        assert_eq!(replace(&ids(&[2, 3, 5]), NodeId(2), all.clone(), &load), Some(ids(&[3, 5, 1])));
        assert_eq!(replace(&ids(&[2, 3, 5]), NodeId(5), all, &load), None);
    }

    #[test]
    fn resizing_keeps_what_is_there() {
        let load = Load::default();
        let all = candidates(&[1, 2, 3, 4]);

        assert_eq!(resize(&ids(&[3]), None, 3, &all, &load), Some(ids(&[3, 1, 2])));
        assert_eq!(resize(&ids(&[3, 1, 2]), None, 1, &all, &load), Some(ids(&[3])));
        assert_eq!(resize(&ids(&[3, 1, 2])[..], Some(NodeId(1)), 1, &all, &load), Some(ids(&[1])));
        assert_eq!(resize(&ids(&[3, 1, 2])[..], Some(NodeId(1)), 2, &all, &load), Some(ids(&[3, 1])));
        assert_eq!(resize(&ids(&[9, 1, 2]), None, 2, &all, &load), Some(ids(&[1, 2])), "9 is not alive");
        assert_eq!(resize(&ids(&[1]), None, 5, &all, &load), None);
    }
}
