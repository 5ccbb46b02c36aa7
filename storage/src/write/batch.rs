//! A write batch keyed by group: the rows that a checkpoint collects and writes atomically.

use std::ops::Range;

use bytes::Bytes;
use levee_protocol::ids::GroupId;

use crate::checksummed::checksum;
use crate::engine::WriteSet;
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::write::job::Reach;

/// Rows to be written together. Order within the batch is kept.
#[derive(Default)]
pub struct Batch {
    /// The keys and values of all changes, concatenated, so that the thousands in a checkpoint need no
    /// allocation each. Every key starts with a placeholder for its keyspace prefix.
    buffer: Vec<u8>,
    changes: Vec<Change>,
    callbacks: Vec<Box<dyn FnOnce() + Send>>,
    source_spaces: Vec<Keyspace>,
}

/// One change, with its key and value as ranges of `text`.
struct Change {
    group: GroupId,
    table: Table,
    kind: ChangeKind,
    key: Range<usize>,
    /// A value, the end of a range, or nothing.
    other: Range<usize>,
}

#[derive(Clone, Copy)]
enum ChangeKind {
    Put,
    Delete,
    DeleteRange,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Stores a row of the group's state machine.
    pub fn put_state(&mut self, group: GroupId, kind: u8, key: &[u8], value: &[u8]) {
        self.push(group, Table::State, ChangeKind::Put, &[&[kind], key], &[value, &checksum(value)]);
    }

    /// Deletes a row of the group's state machine.
    pub fn delete_state(&mut self, group: GroupId, kind: u8, key: &[u8]) {
        self.push(group, Table::State, ChangeKind::Delete, &[&[kind], key], &[]);
    }

    /// Deletes all rows of a kind that were put before, in this batch or an earlier one. Not for the highest
    /// kind.
    pub fn delete_state_rows(&mut self, group: GroupId, kind: u8) {
        self.delete_range(group, Table::State, &[kind], &[kind.saturating_add(1)]);
    }

    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The approximate number of bytes this will write.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.buffer.len() + 16 * self.changes.len()
    }

    pub(crate) fn put(&mut self, group: GroupId, table: Table, suffix: &[u8], value: &[u8]) {
        self.push(group, table, ChangeKind::Put, &[suffix], &[value]);
    }

    pub(crate) fn delete(&mut self, group: GroupId, table: Table, suffix: &[u8]) {
        self.push(group, table, ChangeKind::Delete, &[suffix], &[]);
    }

    pub(crate) fn delete_range(&mut self, group: GroupId, table: Table, from: &[u8], to: &[u8]) {
        self.push(group, table, ChangeKind::DeleteRange, &[from], &[to]);
    }

    /// Registers a callback that runs after the batch is written, before the callbacks of its groups'
    /// later jobs. It does not run if the write fails.
    pub(crate) fn on_written(&mut self, call: impl FnOnce() + Send + 'static) {
        self.callbacks.push(Box::new(call));
    }

    /// Records that the batch was derived from this keyspace and must not be written to another one. A
    /// snapshot may replace the group's data between building the batch and writing it.
    pub(crate) fn require_space(&mut self, space: Keyspace) {
        if self.source_spaces.last() != Some(&space) {
            self.source_spaces.push(space);
        }
    }

    /// Returns a group whose data was replaced since the batch was built, if there is one.
    pub(crate) fn stale_group(&self, now: impl Fn(GroupId) -> Option<Keyspace>) -> Option<GroupId> {
        let replaced = |space: &&Keyspace| now(space.group).is_some_and(|now| now != **space);
        self.source_spaces.iter().find(replaced).map(|space| space.group)
    }

    pub(crate) fn rows(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn reach(&self) -> Reach {
        match self.changes.split_first() {
            None if self.callbacks.is_empty() => Reach::Nothing,
            Some((first, others)) if others.iter().all(|change| change.group == first.group) => {
                Reach::Group(first.group)
            }
            None | Some(_) => Reach::Store,
        }
    }

    /// The groups this touches, each once.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        let runs = self.changes.chunk_by(|one, next| one.group == next.group);
        let mut groups: Vec<_> = runs.map(|run| run[0].group).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Adds the rows to `set`, each in its group's current keyspace, and returns the callbacks to run after
    /// the write. Rows of removed groups, which have no keyspace, are skipped.
    pub(crate) fn resolve(
        mut self,
        set: &mut WriteSet,
        space: impl Fn(GroupId) -> Option<Keyspace>,
    ) -> Vec<Box<dyn FnOnce() + Send>> {
        let spaces: Vec<Keyspace> = self.groups().into_iter().filter_map(space).collect();
        let text = &mut self.buffer;
        self.changes.retain(|change| {
            let Some(space) = spaces.iter().find(|space| space.group == change.group) else { return false };
            text[change.key.start..][..Keyspace::PREFIX_BYTES].copy_from_slice(&space.prefix());
            if let ChangeKind::DeleteRange = change.kind {
                text[change.other.start..][..Keyspace::PREFIX_BYTES].copy_from_slice(&space.prefix());
            }
            true
        });
        let text = Bytes::from(self.buffer);
        set.operations.reserve(self.changes.len());
        for Change { table, kind, key, other, .. } in self.changes {
            match kind {
                ChangeKind::Put => set.put(table, text.slice(key), text.slice(other)),
                ChangeKind::Delete => set.delete(table, text.slice(key)),
                ChangeKind::DeleteRange => {
                    set.delete_range(table, KeyRange { from: text[key].to_vec(), to: text[other].to_vec() });
                }
            }
        }
        self.callbacks
    }

    fn push(&mut self, group: GroupId, table: Table, kind: ChangeKind, key: &[&[u8]], other: &[&[u8]]) {
        let key = self.add_key(key);
        let other = match kind {
            ChangeKind::Put | ChangeKind::Delete => self.add(other),
            ChangeKind::DeleteRange => self.add_key(other),
        };
        self.changes.push(Change { group, table, kind, key, other });
    }

    fn add_key(&mut self, suffix: &[&[u8]]) -> Range<usize> {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; Keyspace::PREFIX_BYTES]);
        start..self.add(suffix).end
    }

    fn add(&mut self, parts: &[&[u8]]) -> Range<usize> {
        let start = self.buffer.len();
        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        start..self.buffer.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Durability;
    use crate::engine::memory::MemoryDisk;
    use crate::error::Error;
    use crate::log::group::LogId;
    use crate::options::Options;
    use crate::storage::Storage;
    use levee_protocol::ids::NodeId;

    const GROUP: GroupId = GroupId(16);

    #[test]
    fn all_rows_of_a_kind_are_deleted_and_none_that_is_put_after_that() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        for storage in [Storage::in_memory(MemoryDisk::new()), Storage::open(dir.path(), options).unwrap()] {
            let mut batch = Batch::new();
            for (kind, key) in [(1, b"a"), (2, b"a"), (2, b"b"), (3, b"a")] {
                batch.put_state(GROUP, kind, key, b"");
            }
            storage.write(batch, Durability::Ordered).unwrap();

            let mut batch = Batch::new();
            batch.delete_state_rows(GROUP, 2);
            batch.put_state(GROUP, 2, b"b", b"");
            storage.write(batch, Durability::Ordered).unwrap();

            let mut rows = Vec::new();
            storage.state_rows(GROUP, &mut |kind, key, _| rows.push((kind, key.to_vec()))).unwrap();
            assert_eq!(rows, [(1, b"a".to_vec()), (2, b"b".to_vec()), (3, b"a".to_vec())]);
        }
    }

    #[test]
    fn a_batch_derived_from_data_that_a_snapshot_replaced_is_not_written() {
        let source = Storage::in_memory(MemoryDisk::new());
        let storage = Storage::in_memory(MemoryDisk::new());
        let old = Keyspace { group: GROUP, generation: 0 };
        let mut stale = Batch::new();
        stale.require_space(old);
        stale.put_state(GROUP, 1, b"stale", b"");
        stale.on_written(|| panic!("it was not written"));
        let mut import = storage.import(GROUP, 0).unwrap();
        for chunk in source.export(GROUP).unwrap() {
            import.push(&chunk.unwrap(), Box::new(|written| written.unwrap()));
        }
        import.finish(
            LogId { raft_term: 1, node: NodeId(1), index: 5 },
            Box::new(|installed| installed.unwrap()),
        );

        let refused = storage.write(stale, Durability::Ordered);

        assert!(matches!(refused, Err(Error::OutOfOrder { group: GROUP, .. })), "{refused:?}");
        let mut rows = 0;
        storage.state_rows(GROUP, &mut |_, _, _| rows += 1).unwrap();
        assert_eq!(rows, 0);
        assert_eq!(storage.failed(), None);
    }
}
