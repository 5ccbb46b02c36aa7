//! Moves small blocks from the `blocks` table to the value log, from store format 3 on (broker/design/value-log.md).
//!
//! A small write commits its blocks inline, with one fsync. Some seconds later they are appended to the value
//! log together, and one atomic write replaces each row by a pointer. A crash before that write leaves the
//! rows, and unreferenced bytes in the value log. Most blocks are moved or deleted while they are in the
//! memtable, so only their tombstones reach a table file.
//!
//! Inline blocks are tracked in memory, most with a copy, so that a move reads nothing back. Rows from before the tracking
//! began are the *backlog*, which is found by scanning the table. Cursors use both to start past the tombstones.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{ColumnFamily, WriteBatch, properties};

use super::{RocksEngine, value_log};
use crate::engine::keys::{KeyRange, Table};
use crate::engine::{Engine, MoveProgress, Operation, SINGLE_DELETES_MAX, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::write::space::now;

/// Blocks are moved once the oldest has this age.
const AGE_MAX: Duration = Duration::from_secs(5);
/// Younger blocks stay, because those of a work queue are usually deleted by then.
const AGE_MIN: Duration = Duration::from_secs(3);
/// Fewer bytes stay inline at any age, because an append to the value log is padded to 4 KiB.
const BATCH_BYTES_MIN: usize = 32 << 10;
/// The size at which blocks are moved at any age. The smallest memtables hold only a few batches.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCH_BLOCKS_MAX: usize = 16 << 10;
/// The size of one synced write of a batch. A concurrent fsync waits for all of it.
const STEP_BYTES: usize = 256 << 10;
/// On a slow disk, batches and their steps may be this many times larger, or the number of syncs would bound the rate.
const SLOW_DISK_FACTOR: usize = 4;
/// Beyond this many tracked blocks, all become backlog. That bounds memory while nothing can be moved.
const TRACKED_BLOCKS_MAX: usize = 16 * BATCH_BLOCKS_MAX;
/// A block gets no copy if more bytes than this wait with it.
const COPIED_BYTES_MAX: usize = SLOW_DISK_FACTOR * BATCH_BYTES_MAX;
/// Appends wait while rows are replaced, so a batch takes several writes. It takes no more than this many,
/// because each also waits for a group commit.
const WRITES_PER_BATCH_MAX: usize = 8;
const BLOCKS_PER_WRITE_MIN: usize = 256;
/// The size from which the table is compacted after its backlog was moved.
const COMPACTED_BYTES_MIN: u64 = 1 << 20;

/// The effect of one operation on the set of inline blocks.
pub(super) enum InlineChange<'a> {
    Added { key: Bytes, value: &'a [u8] },
    Removed(&'a [u8]),
    RemovedRange(KeyRange),
}

/// The blocks that are in the `blocks` table.
#[derive(Default)]
pub(super) struct InlineBlocks {
    /// Set once, while no write runs, so that every write is either tracked or in the backlog.
    is_tracking: AtomicBool,
    needs_compaction: AtomicBool,
    state: Mutex<Tracked>,
}

#[derive(Default)]
struct Tracked {
    blocks: BTreeMap<Bytes, InlineBlock>,
    bytes: usize,
    backlog: Option<Backlog>,
    /// Counts the backlogs.
    generation: u64,
    /// No block is older, which spares most polls a pass over all of them.
    oldest: Option<Instant>,
}

struct InlineBlock {
    bytes: usize,
    /// The row's value. Sharing the buffer of its write instead could keep a much larger one alive.
    copy: Option<Bytes>,
    written_at: Instant,
}

/// Untracked rows, which are all at or above `from`.
#[derive(Clone, Eq, PartialEq)]
struct Backlog {
    from: Vec<u8>,
    generation: u64,
}

impl InlineBlocks {
    pub(super) fn is_tracking(&self) -> bool {
        self.is_tracking.load(Ordering::Acquire)
    }

    /// Records the changes of a write that has just completed.
    pub(super) fn record(&self, changes: Vec<InlineChange<'_>>) {
        if !changes.is_empty() && self.is_tracking() {
            self.state.lock().record(changes, now());
        }
    }

    /// Whether the row is known to have this value, without a read.
    pub(super) fn has_copy(&self, key: &[u8], value: &[u8]) -> bool {
        let state = self.state.lock();
        let copy = state.blocks.get(key).and_then(|block| block.copy.as_deref());
        copy.is_some_and(|copy| std::ptr::eq(copy, value))
    }

    /// Makes moves read the rows, because a salvage may have dropped some.
    pub(super) fn drop_copies(&self) {
        self.state.lock().blocks.values_mut().for_each(|block| block.copy = None);
    }

    /// The part of `range` that may hold an inline block, if any.
    pub(super) fn narrow(&self, range: &KeyRange) -> Option<KeyRange> {
        if self.is_tracking() { self.state.lock().narrow(range) } else { Some(range.clone()) }
    }

    /// Whether blocks are being moved, and fewer than `bytes` of them wait.
    pub(super) fn has_less_than(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        self.is_tracking() && state.backlog.is_none() && state.bytes < bytes
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.state.lock().backlog.is_some()
    }
}

impl Tracked {
    fn record(&mut self, changes: Vec<InlineChange<'_>>, written_at: Instant) {
        for change in changes {
            match change {
                InlineChange::Added { key, value } => {
                    let bytes = value.len();
                    let copy =
                        (self.bytes + bytes <= COPIED_BYTES_MAX).then(|| Bytes::copy_from_slice(value));
                    self.oldest.get_or_insert(written_at);
                    let replaced = self.blocks.insert(key, InlineBlock { bytes, copy, written_at });
                    self.bytes = self.bytes + bytes - replaced.map_or(0, |block| block.bytes);
                }
                InlineChange::Removed(key) => self.remove(key),
                InlineChange::RemovedRange(range) => {
                    let keys: Vec<Bytes> = self.keys_in(&range).cloned().collect();
                    keys.iter().for_each(|key| self.remove(key));
                }
            }
        }
        if self.blocks.len() > TRACKED_BLOCKS_MAX {
            self.begin_backlog();
        }
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.blocks.remove(key).map_or(0, |block| block.bytes);
    }

    fn keys_in<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Bytes> {
        let from = (Bound::Included(&range.from[..]), Bound::Unbounded);
        self.blocks.range::<[u8], _>(from).map(|(key, _)| key).take_while(|key| key[..] < range.to[..])
    }

    fn begin_backlog(&mut self) {
        let generation = self.generation + 1;
        *self =
            Self { backlog: Some(Backlog { from: Vec::new(), generation }), generation, ..Self::default() };
    }

    fn narrow(&self, range: &KeyRange) -> Option<KeyRange> {
        let tracked = self.keys_in(range).next().map(|key| &key[..]);
        let backlog = self.backlog.as_ref().map(|backlog| (&backlog.from[..]).max(&range.from[..]));
        let from = tracked.into_iter().chain(backlog).min().filter(|from| *from < &range.to[..])?;
        Some(KeyRange { from: from.to_vec(), to: range.to.clone() })
    }

    fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES_MAX || self.blocks.len() >= BATCH_BLOCKS_MAX
    }

    fn has_old_block(&mut self, now: Instant) -> bool {
        let is_old = |written_at| now.saturating_duration_since(written_at) >= AGE_MAX;
        if self.oldest.is_some_and(is_old) {
            self.oldest = self.blocks.values().map(|block| block.written_at).min();
        }
        self.oldest.is_some_and(is_old)
    }

    /// The keys and copies of the next batch, in order, so that the blocks of a stream become adjacent.
    fn due(&mut self, now: Instant, bytes_max: usize) -> Vec<(Bytes, Option<Bytes>)> {
        let age = |block: &InlineBlock| now.saturating_duration_since(block.written_at);
        let is_full = self.is_full();
        if self.bytes < BATCH_BYTES_MIN || !(is_full || self.has_old_block(now)) {
            return Vec::new();
        }
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for (key, block) in self.blocks.iter().filter(|(_, block)| is_full || age(block) >= AGE_MIN) {
            if bytes >= bytes_max || keys.len() >= BATCH_BLOCKS_MAX {
                break;
            }
            bytes += block.bytes;
            keys.push((key.clone(), block.copy.clone()));
        }
        if bytes < BATCH_BYTES_MIN { Vec::new() } else { keys }
    }
}

impl RocksEngine {
    /// Moves one batch of the tracked blocks that are due, and one of the backlog.
    pub(super) fn move_inline_blocks(
        &self,
        write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<MoveProgress, Error> {
        if !self.inline.is_tracking() {
            let _no_write_in_between = self.writes.write();
            self.inline.state.lock().begin_backlog();
            self.inline.is_tracking.store(true, Ordering::Release);
        }
        // Moving takes space before it frees any, like rewriting mostly dead blocks.
        if self.disk_free()? < self.reserve_bytes / 2 {
            return Ok(MoveProgress::Idle);
        }
        let moved = self.move_due(write);
        self.move_backlog(write).and(moved)?;
        let state = self.inline.state.lock();
        Ok(if state.is_full() || state.backlog.is_some() {
            MoveProgress::Behind(self.values.write_delay())
        } else {
            MoveProgress::Idle
        })
    }

    /// The bytes of live blocks in table files, which a compaction rewrites before it frees anything.
    pub(super) fn inline_file_bytes(&self) -> u64 {
        if !self.inline.is_tracking() {
            return self.file_bytes(Table::Blocks, &[]).1;
        }
        let Some(Backlog { from, .. }) = self.inline.state.lock().backlog.clone() else { return 0 };
        self.file_bytes(Table::Blocks, &[KeyRange { from, ..KeyRange::all() }]).0
    }

    /// Reclaims the space of a backlog that was moved. May be slow.
    pub(super) fn compact_moved_backlog(&self) {
        // A snapshot would keep the moved rows alive.
        if self.db().property_int_value(properties::NUM_SNAPSHOTS).is_ok_and(|count| count == Some(0))
            && self.inline.needs_compaction.swap(false, Ordering::Relaxed)
        {
            self.compact(Table::Blocks);
        }
    }

    fn for_disk(&self, bytes: usize) -> usize {
        if self.has_slow_syncs() { SLOW_DISK_FACTOR * bytes } else { bytes }
    }

    fn move_due(&self, write: &mut dyn FnMut(WriteSet) -> Result<(), Error>) -> Result<(), Error> {
        let due = self.inline.state.lock().due(now(), self.for_disk(BATCH_BYTES_MAX));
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
        let Some(backlog) = self.inline.state.lock().backlog.clone() else { return Ok(()) };
        let range = KeyRange { from: backlog.from.clone(), ..KeyRange::all() };
        let mut rows = self.scan_family(Table::Blocks.name(), &range);
        let (mut blocks, mut bytes, mut rest) = (Vec::new(), 0, None);
        while let Some((key, value)) = rows.next()? {
            if bytes >= BATCH_BYTES_MAX || blocks.len() >= BATCH_BLOCKS_MAX {
                rest = Some(Backlog { from: key.to_vec(), generation: backlog.generation });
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
            self.inline.needs_compaction.store(true, Ordering::Relaxed);
        }
        let mut state = self.inline.state.lock();
        // A new backlog may have begun meanwhile, with rows below this position.
        if state.backlog == Some(backlog) {
            state.backlog = rest;
        }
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
        let pointers = self.values.append_paced(&values, self.for_disk(STEP_BYTES)).map_err(value_log)?;
        failpoints::reached(Failpoint::InlineCopied);
        let per_write = blocks.len().div_ceil(WRITES_PER_BATCH_MAX).max(BLOCKS_PER_WRITE_MIN);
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

    fn added(indexes: std::ops::Range<u64>, bytes: usize) -> Vec<InlineChange<'static>> {
        static VALUE: [u8; 1 << 10] = [7; 1 << 10];
        indexes
            .map(|index| InlineChange::Added { key: SPACE.numbered(index).into(), value: &VALUE[..bytes] })
            .collect()
    }

    #[test]
    fn blocks_are_due_when_enough_of_them_are_old_or_when_there_are_many() {
        let (mut tracked, start) = (Tracked::default(), now());
        tracked.record(added(0..31, 1 << 10), start);
        assert_eq!(
            tracked.due(start + 100 * AGE_MAX, BATCH_BYTES_MAX).len(),
            0,
            "too few to pay for the padding"
        );

        tracked.record(added(31..32, 1 << 10), start);
        tracked.record(added(32..40, 1 << 10), start + AGE_MIN);
        assert_eq!(tracked.due(start + AGE_MIN, BATCH_BYTES_MAX).len(), 0);
        assert_eq!(tracked.due(start + AGE_MAX, BATCH_BYTES_MAX).len(), 32);

        tracked.record(added(40..5000, 1 << 10), start + AGE_MIN);
        assert_eq!(tracked.due(start + AGE_MIN, BATCH_BYTES_MAX).len(), 1024);
        assert_eq!(tracked.due(start + AGE_MIN, SLOW_DISK_FACTOR * BATCH_BYTES_MAX).len(), 4096);

        tracked.record(vec![InlineChange::RemovedRange(SPACE.range())], start);
        assert_eq!((tracked.blocks.len(), tracked.bytes), (0, 0));
    }

    #[test]
    fn the_copies_of_blocks_that_cannot_be_moved_are_bounded() {
        let mut tracked = Tracked::default();

        tracked.record(added(0..5000, 1 << 10), now());

        let copies = tracked.blocks.values().filter_map(|block| block.copy.as_ref());
        assert_eq!(copies.map(Bytes::len).sum::<usize>(), COPIED_BYTES_MAX);
    }

    #[test]
    fn a_cursor_starts_at_the_first_block_that_may_be_inline() {
        let mut tracked = Tracked::default();
        let first = |tracked: &Tracked| tracked.narrow(&SPACE.range()).map(|range| range.from);
        assert_eq!(first(&tracked), None);

        tracked.record(added(7..9, 100), now());
        assert_eq!(first(&tracked), Some(SPACE.numbered(7)));

        tracked.record(added(9..9 + TRACKED_BLOCKS_MAX as u64, 100), now());
        assert_eq!((first(&tracked), tracked.blocks.len()), (Some(SPACE.range().from), 0));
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
