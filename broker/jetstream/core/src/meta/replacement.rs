//! Replaces a node that has lost its store with a new node of the same name (broker/design/membership.md).
//!
//! The new node has another id, so it inherits no vote and no log. It only takes the lost node's place in the assignments, and
//! each stream's leader then adds it like any new replica.

use levee_protocol::api::StorageType;
use levee_protocol::command::meta::{NodeRegistration, StreamAssignment};
use levee_protocol::ids::NodeId;
use levee_protocol::time::Timestamp;

use super::moves::holders;
use super::streams::parse_name;
use super::{MetaMachine, MetaReply};

/// What the replacement of a node means for one of its streams.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fate {
    /// Its other replicas are a quorum, and copy it to the new node.
    Copied,
    /// A memory stream that only the lost node had. It starts again, empty.
    Emptied,
    /// A restore that can no longer complete. It is deleted.
    Abandoned,
    /// It has no quorum without the lost node, which may have the only copy of its messages. It prevents the replacement.
    Blocks,
}

impl MetaMachine {
    /// The streams that `lost` holds or is handing over, each with its fate if only the `alive` nodes remain.
    pub fn fates(&self, lost: NodeId, alive: &[NodeId]) -> impl Iterator<Item = (&StreamAssignment, Fate)> {
        let is_affected = move |stream: &&StreamAssignment| {
            stream.replicas.contains(&lost) || holders(stream).contains(&lost)
        };
        self.all_streams().filter(is_affected).map(move |stream| (stream, fate(stream, lost, alive)))
    }

    /// Removes `lost` and registers `node` in its place, or changes nothing.
    pub(super) fn replace_node(
        &mut self,
        now: Timestamp,
        lost: NodeId,
        node: &NodeRegistration,
        alive: &[NodeId],
    ) -> MetaReply {
        let is_new = self.node(node.id).is_none() && !self.was_removed(node.id);
        if !is_new || self.node(lost).is_none_or(|lost| lost.name != node.name) {
            return self.register(node);
        }
        let streams: Vec<_> = self.fates(lost, alive).map(|(stream, fate)| (stream.clone(), fate)).collect();
        if streams.iter().any(|(_, fate)| *fate == Fate::Blocks) {
            return MetaReply::NameTaken { by: lost };
        }
        self.take_node(lost);
        self.put_node(node.clone());
        for (stream, fate) in streams {
            match fate {
                Fate::Copied if stream.replicas.contains(&lost) => {
                    // The new node is last, so that the preferred leader is one that has the data.
                    let others = stream.replicas.iter().copied().filter(|other| *other != lost);
                    let replicas = others.chain([node.id]).collect();
                    self.place(now, stream, replicas);
                }
                Fate::Copied | Fate::Blocks => {}
                Fate::Emptied => self.found_again(stream, node.id),
                Fate::Abandoned => drop(self.end_restore(stream.group, false)),
            }
        }
        MetaReply::Registered
    }

    /// Gives the stream a new group and creation time, by which mirrors and clients can tell that its sequences start again.
    fn found_again(&mut self, stream: StreamAssignment, node: NodeId) {
        let name = parse_name(&stream.config).expect("the name was checked when the stream was created");
        let (group, created) = (self.allocate_group(), self.stamp(self.clock));
        let founded = StreamAssignment::founded(stream.account, group, stream.config, created, vec![node]);
        let has_default_replicas = stream.has_default_replicas;
        self.put_stream(StreamAssignment { level: self.level, has_default_replicas, ..founded }, &name);
    }
}

/// During a move, either the previous or the assigned nodes may be the voters, so both need a quorum.
fn fate(stream: &StreamAssignment, lost: NodeId, alive: &[NodeId]) -> Fate {
    let remains = |node: &&NodeId| **node != lost && alive.contains(node);
    let sets = [&stream.replicas[..], holders(stream)];
    if sets.iter().all(|nodes| 2 * nodes.iter().filter(remains).count() > nodes.len()) {
        Fate::Copied
    } else if stream.restoring {
        Fate::Abandoned
    } else if stream.config.storage == StorageType::Memory && sets.iter().all(|nodes| *nodes == [lost]) {
        Fate::Emptied
    } else {
        Fate::Blocks
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::command::MetaCommand;
    use levee_protocol::command::meta::Move;
    use levee_protocol::ids::{AccountName, StreamName};

    use super::*;

    const LOST: NodeId = NodeId(3);
    const NEW: NodeId = NodeId(9);

    fn ids(numbers: &[u64]) -> Vec<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn node(id: NodeId, name: &str) -> NodeRegistration {
        let (name, cluster_address) = (name.to_owned(), "host:1".to_owned());
        NodeRegistration { id, name, cluster_address, tags: Vec::new(), unique_tag: String::new() }
    }

    /// Five nodes, and the stream `S` on `replicas`.
    fn cluster(
        storage: StorageType,
        replicas: &[u64],
        change: impl FnOnce(&mut StreamAssignment),
    ) -> MetaMachine {
        let mut meta = MetaMachine::new();
        (1..=5).for_each(|id| meta.put_node(node(NodeId(id), &format!("n{id}"))));
        let num_replicas = i32::try_from(replicas.len()).unwrap();
        let config = StreamConfig { name: "S".to_owned(), storage, num_replicas, ..StreamConfig::default() };
        let (group, created) = (meta.allocate_group(), meta.stamp(Timestamp(1)));
        let mut stream =
            StreamAssignment::founded(AccountName::global(), group, config, created, ids(replicas));
        change(&mut stream);
        meta.put_stream(stream, &StreamName::parse("S").unwrap());
        meta
    }

    fn replace(meta: &mut MetaMachine, name: &str, alive: &[u64]) -> MetaReply {
        let (now, node) = (Timestamp(1), node(NEW, name));
        meta.apply(1, &MetaCommand::ReplaceNode { now, lost: LOST, node, alive: ids(alive) })
    }

    fn stream(meta: &MetaMachine) -> StreamAssignment {
        meta.all_streams().next().unwrap().clone()
    }

    fn moving_from(held_by: &[u64]) -> impl FnOnce(&mut StreamAssignment) {
        let held_by = ids(held_by);
        |stream| stream.moving = Some(Move { since: Timestamp(1), origin: None, held_by })
    }

    #[test]
    fn the_new_node_gets_the_replicas_as_an_added_member_although_others_are_free() {
        let mut meta = cluster(StorageType::File, &[3, 1, 2], |_| {});

        assert_eq!(replace(&mut meta, "n3", &[1, 2, 4, 5]), MetaReply::Registered);

        let stream = stream(&meta);
        assert_eq!(stream.replicas, ids(&[1, 2, 9]));
        assert!(stream.added.contains(&NEW) && !stream.founders.contains(&NEW));
        assert_eq!(stream.moving.unwrap().held_by, ids(&[3, 1, 2]));
        assert_eq!(meta.register(&node(LOST, "n3")), MetaReply::WasRemoved);
        assert_eq!(replace(&mut meta, "n3", &[1, 2]), MetaReply::Registered, "a repetition is harmless");
    }

    #[test]
    fn a_stream_without_a_quorum_of_other_nodes_prevents_the_replacement() {
        for (mut meta, alive) in [
            (cluster(StorageType::File, &[3], |_| {}), &[1, 2, 3, 4, 5][..]),
            (cluster(StorageType::File, &[3, 1], |_| {}), &[1, 2, 4, 5]),
            (cluster(StorageType::Memory, &[3, 1], |_| {}), &[1, 2, 4, 5]),
            (cluster(StorageType::File, &[3, 1, 2], |_| {}), &[1, 4, 5]),
            (cluster(StorageType::File, &[1], moving_from(&[3])), &[1, 2, 4, 5]),
            (cluster(StorageType::Memory, &[3], moving_from(&[1])), &[1, 2, 4, 5]),
        ] {
            let before = stream(&meta);

            assert_eq!(replace(&mut meta, "n3", alive), MetaReply::NameTaken { by: LOST }, "{before:?}");

            assert_eq!(stream(&meta), before);
            assert!(meta.node(LOST).is_some() && meta.node(NEW).is_none());
        }
    }

    #[test]
    fn a_memory_stream_that_only_the_lost_node_had_starts_again_as_another_group() {
        let mut meta = cluster(StorageType::Memory, &[3], |_| {});
        let before = stream(&meta);

        assert_eq!(replace(&mut meta, "n3", &[1, 2]), MetaReply::Registered);

        let after = stream(&meta);
        assert!(after.group > before.group && after.created > before.created);
        assert_eq!((after.config, after.founders), (before.config, vec![NEW]));
        assert!(meta.stream_of_group(before.group).is_none());
    }

    #[test]
    fn an_unfinished_restore_on_the_lost_node_is_deleted() {
        let mut meta = cluster(StorageType::File, &[3], |stream| stream.restoring = true);

        assert_eq!(replace(&mut meta, "n3", &[1, 2]), MetaReply::Registered);

        assert_eq!(meta.all_streams().count(), 0);
    }

    #[test]
    fn a_node_of_another_name_replaces_nothing() {
        let mut meta = cluster(StorageType::File, &[3, 1, 2], |_| {});

        assert_eq!(replace(&mut meta, "n2", &[1, 2]), MetaReply::NameTaken { by: NodeId(2) });

        assert!(meta.node(LOST).is_some());
    }
}
