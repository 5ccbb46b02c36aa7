//! Moves small blocks from the `blocks` table to the value log, from store format 3 on (broker/design/value-log.md).
//!
//! A small write commits its blocks inline, with one fsync. Some seconds later they are appended to the value
//! log together, and one atomic write replaces each row by a pointer. A crash before that write leaves the
//! rows, and unreferenced bytes in the value log. Most blocks are moved or deleted while they are in the
//! memtable, so only their tombstones reach a table file.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use rocksdb::{ColumnFamily, WriteBatch, properties};

use super::inline_blocks::{BATCH_BLOCKS, BATCH_BYTES};
use super::{RocksEngine, value_log};
use crate::engine::keys::{KeyRange, Table};
use crate::engine::{Engine, MoveProgress, Operation, SINGLE_DELETES_MAX, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::write::space::now;

/// The size of one synced write of a small server's batch. A concurrent fsync waits for all of it.
const STEP_BYTES: usize = 256 << 10;
/// On a slow disk, batches and their steps may be this many times larger, or the number of syncs would bound the rate.
const SLOW_DISK_FACTOR: usize = 4;
/// Appends wait while rows are replaced, so a batch takes several writes. It takes no more than this many,
/// because each also waits for a group commit.
const WRITES_PER_BATCH_MAX: usize = 8;
/// For each thread that shares the write.
const BLOCKS_PER_PART_MIN: usize = 256;
/// The size from which the table is compacted after its backlog was moved.
const COMPACTED_BYTES_MIN: u64 = 1 << 20;

impl RocksEngine {
    /// Moves one batch of the tracked blocks that are due, and one of the backlog.
    pub(super) fn move_inline_blocks(
        &self,
        write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<MoveProgress, Error> {
        if !self.inline.is_tracking() {
            self.restart_tracking();
        }
        // Moving takes space before it frees any, like rewriting mostly dead blocks.
        if self.disk_free()? < self.reserve_bytes / 2 {
            return Ok(MoveProgress::Idle);
        }
        let moved = self.move_due(write);
        self.move_backlog(write).and(moved)?;
        Ok(if self.inline.has_full_batch() || self.inline.has_backlog() {
            MoveProgress::Behind(self.values.write_delay())
        } else {
            MoveProgress::Idle
        })
    }

    pub(super) fn restart_tracking(&self) {
        let _no_write_in_between = self.writes.write();
        self.inline.restart();
    }

    /// The bytes of live blocks in table files, which a compaction rewrites before it frees anything.
    pub(super) fn inline_file_bytes(&self) -> u64 {
        if !self.inline.is_tracking() {
            return self.file_bytes(Table::Blocks, &[]).1;
        }
        let Some(backlog) = self.inline.backlog() else { return 0 };
        self.file_bytes(Table::Blocks, &[KeyRange { from: backlog.from, ..KeyRange::all() }]).0
    }

    /// Reclaims the space of a backlog that was moved. May be slow.
    pub(super) fn compact_moved_backlog(&self) {
        // A snapshot would keep the moved rows alive.
        if self.db().property_int_value(properties::NUM_SNAPSHOTS).is_ok_and(|count| count == Some(0))
            && self.has_moved_backlog.swap(false, Ordering::Relaxed)
        {
            self.compact(Table::Blocks);
        }
    }

    fn for_machine(&self, bytes: usize) -> usize {
        bytes * self.inline.scale.max(if self.has_slow_syncs() { SLOW_DISK_FACTOR } else { 1 })
    }

    fn move_due(&self, write: &mut dyn FnMut(WriteSet) -> Result<(), Error>) -> Result<(), Error> {
        let due = self.inline.due(now(), self.for_machine(BATCH_BYTES));
        let mut blocks = Vec::with_capacity(due.len());
        // An unreadable block must not keep the others in the table.
        let mut unreadable = Ok(());
        for (key, copy) in due {
            if let Some(copy) = copy {
                blocks.push((key, copy));
                continue;
            }
            match self.with_database(|db| Ok(db.get_cf(db.family(Table::Blocks), &key)?)) {
                Ok(value) => blocks.extend(value.map(|value| (key, Bytes::from(value)))),
                Err(error) => unreadable = Err(error),
            }
        }
        self.move_blocks(blocks, write).and(unreadable)
    }

    fn move_backlog(&self, write: &mut dyn FnMut(WriteSet) -> Result<(), Error>) -> Result<(), Error> {
        let Some(backlog) = self.inline.backlog() else { return Ok(()) };
        let range = KeyRange { from: backlog.from.clone(), ..KeyRange::all() };
        let mut rows = self.scan_family(Table::Blocks.name(), &range);
        let (mut blocks, mut bytes, mut rest) = (Vec::new(), 0, None);
        while let Some((key, value)) = rows.next()? {
            if bytes >= BATCH_BYTES || blocks.len() >= BATCH_BLOCKS {
                rest = Some(key.to_vec());
                break;
            }
            bytes += value.len();
            blocks.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        }
        drop(rows);
        self.move_blocks(blocks, write)?;
        let is_long = !backlog.from.is_empty();
        match &rest {
            Some(_) if !is_long => tracing::info!("moving small messages from the database to the value log"),
            None if is_long => tracing::info!("moved all small messages to the value log"),
            Some(_) | None => {}
        }
        if rest.is_none() && self.file_bytes(Table::Blocks, &[]).1 >= COMPACTED_BYTES_MIN {
            self.has_moved_backlog.store(true, Ordering::Relaxed);
        }
        self.inline.advance(&backlog, rest);
        Ok(())
    }

    fn move_blocks(
        &self,
        blocks: Vec<(Bytes, Bytes)>,
        write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if blocks.is_empty() {
            return Ok(());
        }
        let values: Vec<_> =
            blocks.iter().map(|(key, value)| (GroupFilter::of_key(key), &value[..])).collect();
        let pointers = self.values.append_paced(&values, self.for_machine(STEP_BYTES)).map_err(value_log)?;
        failpoints::reached(Failpoint::InlineCopied);
        let per_write =
            blocks.len().div_ceil(WRITES_PER_BATCH_MAX).max(BLOCKS_PER_PART_MIN * self.options.parts_max());
        let moves = blocks.into_iter().zip(pointers);
        let mut moves = moves.map(|((key, value), to)| Operation::MoveInline { key, value, to }).peekable();
        while moves.peek().is_some() {
            write(WriteSet { operations: moves.by_ref().take(per_write).collect(), bytes: 0 })?;
            failpoints::reached(Failpoint::InlineMoved);
        }
        Ok(())
    }
}

/// Deletes the rows of moved blocks. A long run of consecutive log indexes takes a range tombstone, which can cover no other block.
pub(super) fn delete_moved(batch: &mut WriteBatch, blocks: &ColumnFamily, keys: &[&[u8]]) {
    for run in keys.chunk_by(|key, next| are_consecutive(key, next)) {
        match *run {
            [first, .., last] if run.len() as u64 > SINGLE_DELETES_MAX => {
                // A range excludes its end.
                batch.delete_range_cf(blocks, first, last);
                batch.delete_cf(blocks, last);
            }
            _ => run.iter().for_each(|key| batch.delete_cf(blocks, key)),
        }
    }
}

fn are_consecutive(key: &[u8], next: &[u8]) -> bool {
    let parts = key.split_last_chunk::<8>().zip(next.split_last_chunk::<8>());
    parts.is_some_and(|((space, index), (next_space, next_index))| {
        space == next_space
            && u64::from_be_bytes(*index).checked_add(1) == Some(u64::from_be_bytes(*next_index))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::Keyspace;
    use crate::engine::{Durability, Scan, View};
    use crate::options::Options;

    const SPACE: Keyspace = Keyspace { group: GroupId(16), generation: 0 };

    #[test]
    fn blocks_that_are_too_many_to_track_are_still_read_and_moved() {
        const BLOCKS: u64 = 270_000;
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        engine.move_inline_blocks(&mut |_| panic!("the store is empty")).unwrap();
        let mut set = WriteSet::default();
        (0..BLOCKS).for_each(|index| set.put(Table::Blocks, SPACE.numbered(index), "block".into()));

        engine.write(set, Durability::Synced).unwrap();

        assert!(engine.inline.has_backlog() && !engine.inline.has_full_batch());
        let first_key =
            || engine.scan(Table::Blocks, &SPACE.range(), Scan::Forward).next().unwrap().unwrap().0.to_vec();
        assert_eq!(first_key(), SPACE.numbered(0));
        engine.move_inline_blocks(&mut |moves| engine.write(moves, Durability::Ordered)).unwrap();
        assert!(RocksEngine::pointer(&engine.db(), &first_key()).unwrap().is_some());
    }

    #[test]
    fn a_run_that_is_moved_from_memory_spares_the_blocks_that_changed_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        engine.move_inline_blocks(&mut |_| panic!("the store is empty")).unwrap();
        let (old, new) = (Bytes::from(vec![1; 1 << 10]), Bytes::from(vec![2; 1 << 10]));
        let mut set = WriteSet::default();
        (0..1025).for_each(|index| set.put(Table::Blocks, SPACE.numbered(index), old.clone()));
        engine.write(set, Durability::Synced).unwrap();
        let mut changes = WriteSet::default();
        changes.delete(Table::Blocks, SPACE.numbered(50));
        changes.put(Table::Blocks, SPACE.numbered(100), new.clone());
        let before = engine.db().latest_sequence_number();

        let moved = engine.move_inline_blocks(&mut |moves| {
            engine.write(std::mem::take(&mut changes), Durability::Synced)?;
            engine.write(moves, Durability::Ordered)
        });

        moved.unwrap();
        let db = engine.db();
        let inserts = db.latest_sequence_number() - before;
        assert!(inserts < 1100, "{inserts}");
        let rows = db.all_rows(db.family(Table::Blocks)).unwrap();
        assert_eq!(Vec::from_iter(rows.into_keys()), [SPACE.numbered(100), SPACE.numbered(1024)]);
        for index in 0..1025 {
            let expected = (index != 50).then_some(if index == 100 { &new } else { &old });
            assert_eq!(engine.read(Table::Blocks, &SPACE.numbered(index)).unwrap().as_ref(), expected);
        }
    }

    #[test]
    fn a_block_that_is_deleted_or_replaced_during_its_move_does_not_return() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        let mut set = WriteSet::default();
        (1..=3).for_each(|index| set.put(Table::Blocks, SPACE.numbered(index), "old".into()));
        engine.write(set, Durability::Synced).unwrap();

        let moved = engine.move_inline_blocks(&mut |moves| {
            let mut set = WriteSet::default();
            set.delete_numbered(Table::Blocks, 2, 4, |index| SPACE.numbered(index));
            set.put(Table::Blocks, SPACE.numbered(2), "new".into());
            engine.write(set, Durability::Synced)?;
            engine.write(moves, Durability::Ordered)
        });

        moved.unwrap();
        let mut cursor = engine.scan(Table::Blocks, &SPACE.range(), Scan::Forward);
        let rows = std::iter::from_fn(|| cursor.next().unwrap().map(|(_, value)| value.to_vec()));
        assert_eq!(rows.collect::<Vec<_>>(), [b"old", b"new"]);
        let has_pointer = [1, 2, 3]
            .map(|index| RocksEngine::pointer(&engine.db(), &SPACE.numbered(index)).unwrap().is_some());
        assert_eq!(has_pointer, [true, false, false]);
    }
}
