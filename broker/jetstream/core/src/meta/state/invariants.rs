//! What holds after every meta command.

use std::collections::BTreeSet;

use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, NodeId};

use super::MetaMachine;
use crate::invariants::{Checked, may_scan, require};
use crate::meta::moves::holders;
use crate::meta::recovery::REVISION_JUMP;
use crate::old_rules::partition_of;

impl MetaMachine {
    /// Checks the nodes, the assignments, and everything that is derived from those.
    pub(in crate::meta) fn check_invariants(&self) -> Checked {
        require(self.removed.iter().all(|node| self.node(*node).is_none()), "a removed node is no member")?;
        require(are_distinct(self.nodes().map(|node| &node.name)), "no two nodes share a name")?;
        require(are_distinct(self.node_numbers.values()), "no two nodes share a number")?;
        let items = self.all_streams().map(|stream| 1 + stream.config.subjects.len());
        if !may_scan(self.groups.len()) || !may_scan(items.sum()) {
            return Ok(());
        }
        let mut rebuilt = Self { removed: self.removed.clone(), ..Self::new() };
        for (account, streams) in &self.streams {
            for (name, stream) in streams {
                let has_key = stream.account == *account && stream.config.name == name.as_str();
                require(has_key, "a stream is kept under its account and name")?;
                let is_own = self.was_allocated(stream.group) && !rebuilt.groups.contains_key(&stream.group);
                require(is_own, "a stream has a group of its own, which is never allocated again")?;
                let overlap = self.overlapping_stream(account, &stream.config);
                require(overlap.is_none(), "only the partitions of one stream capture the same subject")?;
                self.check_placement(stream)?;
                rebuilt.index(&(account.clone(), name.clone()), stream);
            }
        }
        self.check_derived(&rebuilt)?;
        self.check_partitioned()
    }

    fn check_placement(&self, stream: &StreamAssignment) -> Checked {
        // A copy on which commands are tried has no nodes, and may have unplaced streams.
        if self.nodes.is_empty() && self.removed.is_empty() {
            return Ok(());
        }
        require(stream.level == self.level, "an assignment carries the cluster's feature level")?;
        // A recovery may find a replica on a node whose registration was lost.
        let is_known = |node: &NodeId| {
            self.node(*node).is_some() || self.was_removed(*node) || stream.revision >= REVISION_JUMP
        };
        for nodes in [&stream.replicas[..], holders(stream)] {
            require(!nodes.is_empty(), "a stream never loses its last replica")?;
            require(are_distinct(nodes.iter()), "a node holds at most one replica of a stream")?;
            require(nodes.iter().all(is_known), "replicas are on nodes that have registered")?;
        }
        Ok(())
    }

    /// A replica that restarts derives all this again, and must then decide as the others do.
    fn check_derived(&self, rebuilt: &Self) -> Checked {
        require(self.groups == rebuilt.groups, "the groups are those of the streams")?;
        require(self.mirrors == rebuilt.mirrors, "the mirrors are those of the streams")?;
        let sourcing = self.sourcing.iter().filter(|(_, names)| !names.is_empty());
        require(sourcing.eq(&rebuilt.sourcing), "the streams with sources are listed")?;
        require(
            self.under_replicated == rebuilt.under_replicated,
            "the under-replicated streams are listed",
        )?;
        require(self.load.entries().eq(rebuilt.load.entries()), "the load is that of the streams")?;
        require(self.usage.agrees_with(&rebuilt.usage), "the usage is that of the streams")?;
        require(self.captured() == rebuilt.captured(), "the captured subjects are those of the streams")
    }

    fn captured(&self) -> BTreeSet<(&AccountName, Vec<u8>, &str)> {
        let mut all = BTreeSet::new();
        for (account, captures) in &self.captures {
            captures.for_each(|subject, name| {
                all.insert((account, subject.to_vec(), name.as_str()));
            });
        }
        all
    }

    fn check_partitioned(&self) -> Checked {
        let listed = self.all_partitioned().flat_map(|whole| {
            (0..).zip(&whole.groups).filter_map(|(index, group)| Some(((*group)?, whole.name(), index)))
        });
        let existing = self
            .all_streams()
            .filter_map(|one| partition_of(one).map(|own| (one.group, own.stream, own.index)));
        require(
            BTreeSet::from_iter(listed) == BTreeSet::from_iter(existing),
            "the record of a partitioned stream lists exactly its partitions",
        )
    }
}

fn are_distinct<T: Ord>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    items.all(|item| seen.insert(item))
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamSource;
    use levee_protocol::command::MetaCommand;
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::invariants::assert_noticed;
    use crate::meta::partitions::Records;
    use crate::meta::tests::{cluster, config, create};

    /// Three nodes, the stream `A` on two of them, and `B` with two partitions.
    fn valid() -> MetaMachine {
        let (mut meta, mut partitioned) = (cluster(3), config("B", &["b"], 1));
        meta.apply(4, &MetaCommand::RaiseLevel { level: FeatureLevel(4) });
        partitioned.set_partition_count(2);
        create(&mut meta, &config("A", &["a"], 2), &[1, 2]);
        create(&mut meta, &partitioned, &[1, 2]);
        meta
    }

    fn first(meta: &mut MetaMachine) -> &mut StreamAssignment {
        meta.streams.values_mut().flat_map(|streams| streams.values_mut()).next().unwrap()
    }

    fn origin() -> StreamSource {
        StreamSource { name: "O".into(), ..StreamSource::default() }
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        assert_noticed(
            valid,
            MetaMachine::check_invariants,
            &[
                ("no member", |it| it.removed.extend([NodeId(3)])),
                ("share a name", |it| it.nodes.values_mut().for_each(|node| node.name.clear())),
                ("share a number", |it| it.node_numbers.extend([(NodeId(3), 1)])),
                ("account and name", |it| first(it).config.name = "Z".into()),
                ("group of its own", |it| it.next_group = GroupId::FIRST_STREAM),
                ("group of its own", |it| first(it).group.0 += 1),
                ("same subject", |it| first(it).config.subjects = vec!["*".into()]),
                ("feature level", |it| first(it).level = FeatureLevel(3)),
                ("last replica", |it| first(it).replicas.clear()),
                ("at most one", |it| first(it).replicas.fill(NodeId(1))),
                ("have registered", |it| first(it).replicas[1] = NodeId(9)),
                ("the groups", |it| it.groups.clear()),
                ("the mirrors", |it| first(it).config.mirror = Some(origin())),
                ("with sources", |it| first(it).config.sources.push(origin())),
                ("under-replicated", |it| first(it).config.num_replicas = 3),
                ("the load", |it| first(it).replicas.reverse()),
                ("the usage", |it| first(it).config.max_bytes = 1),
                ("captured subjects", |it| first(it).config.subjects.clear()),
                ("its partitions", |it| it.partitioned = Records::default()),
            ],
        );
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "the groups")]
    fn apply_checks_the_invariants() {
        let mut meta = valid();
        meta.groups.clear();

        meta.apply(9, &MetaCommand::RaiseLevel { level: FeatureLevel(4) });
    }
}
