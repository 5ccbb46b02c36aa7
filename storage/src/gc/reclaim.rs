//! Returns the space of dropped blocks to the file system, in the background.
//!
//! Deleting rows only writes tombstones. Files that hold nothing but deleted rows are dropped immediately,
//! which needs no free space and so works on a full disk. The rest is reclaimed by RocksDB's compactions,
//! which run as long as it is written to. A table is compacted manually once half of it is dead, if there is
//! space to rewrite the other half. The tables of small rows can be compacted by range.
//!
//! Work that would cost a busy store more than it reclaims is done when the store is idle: the threshold for
//! compaction is lower then, and values are moved out of half-empty segments.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use crate::background::Background;
use crate::blocks::index_records::DeadBlocks;
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::engine::{Engine, WriteSet};
use crate::error::Error;
use crate::gc::freeing::Freer;
use crate::gc::value_upkeep::ValueUpkeep;
use crate::write::job::Work;
use crate::write::queue::Queue;
use crate::write::space::now;

/// The garbage that is left to RocksDB's automatic compaction.
const GARBAGE_THRESHOLD: GarbageThreshold = GarbageThreshold { bytes: 64 << 20, part: 2 };
const GARBAGE_THRESHOLD_IDLE: GarbageThreshold = GarbageThreshold { bytes: 16 << 20, part: 4 };
/// The maximum number of tracked dead ranges. Beyond it, the smaller half is replaced by a byte count.
const RANGES_MAX: usize = 1024;
/// The maximum number of queued requests. Further ones are dropped; RocksDB reclaims their space later.
const REQUESTS_MAX: usize = 1024;

/// The minimum interval between checks for work.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// Cleaning values, and cleaning small rows, may each take one part in this many of the time, while there is space.
pub(super) const CLEANING_SHARE: u32 = 20;
/// A store is idle if less than this was written since the last check.
const IDLE_BYTES_MAX: u64 = 1 << 20;
/// The size of a table file. Smaller ranges are not searched for whole files to drop.
const DROPPED_BYTES_MIN: u64 = 64 << 20;

/// Uses two threads, because compacting a large table takes minutes and the value log grows meanwhile.
pub(crate) struct Reclaimer {
    blocks: Background<Vec<DeadRange>>,
    values: Background<()>,
}

impl Reclaimer {
    pub(crate) fn start(
        engine: Arc<dyn Engine>,
        queue: Arc<Queue>,
        exports: Arc<AtomicUsize>,
        written_bytes: Arc<AtomicU64>,
        reserve_bytes: u64,
    ) -> Result<Self, Error> {
        let mut pace = WriteRate { written_bytes: Arc::clone(&written_bytes), last_written_bytes: 0 };
        let values = {
            let (engine, queue) = (Arc::clone(&engine), Arc::clone(&queue));
            let freer = Freer::start(Arc::clone(&engine), Arc::clone(&written_bytes))?;
            let pace = WriteRate { written_bytes, last_written_bytes: 0 };
            Background::start("storage-values", 1, move |ends| {
                ValueUpkeep::new(engine.as_ref(), &queue, pace, freer, &ends).run();
            })?
        };
        let blocks = Background::start("storage-reclaim", REQUESTS_MAX, move |requests| {
            let mut dead = DeadRanges::new(queue, exports, reserve_bytes);
            let mut next_look = now() + INTERVAL;
            let mut next_rows = next_look;
            loop {
                match requests.recv_timeout(next_look.saturating_duration_since(now())) {
                    Ok(ranges) => {
                        // Batch the requests, so that deleting thousands of streams does not check for
                        // compaction each time.
                        let waiting = std::iter::once(ranges).chain(requests.try_iter());
                        dead.reclaim(engine.as_ref(), waiting.flatten().collect());
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                if now() >= next_look {
                    dead.drop_deferred_files(engine.as_ref());
                    let is_quiet = pace.is_idle();
                    if is_quiet {
                        dead.compact_when_idle(engine.as_ref());
                    }
                    let started = now();
                    // An export pins dead data.
                    if started >= next_rows && !dead.is_exporting() {
                        engine.clean_rows(is_quiet);
                        next_rows = now() + started.elapsed() * CLEANING_SHARE;
                    }
                    next_look = now() + INTERVAL;
                }
            }
        })?;
        Ok(Self { blocks, values })
    }

    /// Reports ranges of `blocks` that were deleted.
    pub(crate) fn request(&self, ranges: Vec<DeadRange>) {
        if !ranges.is_empty() {
            self.blocks.try_send(ranges);
        }
    }

    /// Stops the threads without joining them.
    pub(crate) fn detach(self) {
        self.blocks.detach();
        self.values.detach();
    }
}

/// A deleted key range of `blocks`.
#[derive(Debug)]
pub(crate) struct DeadRange {
    space: Keyspace,
    /// The sequences that the range held.
    seqs: Range<u64>,
    /// The number of log entries that it spans.
    entries: u64,
    keys: KeyRange,
}

impl DeadRange {
    pub(crate) fn of_blocks(space: Keyspace, dead: &DeadBlocks) -> Self {
        let keys = KeyRange { from: space.numbered(dead.from_index), to: space.numbered(dead.to_index) };
        let entries = dead.to_index - dead.from_index + 1;
        Self { space, seqs: dead.first_seq..dead.next_seq, entries, keys }
    }

    /// A range that covers the whole keyspace.
    pub(crate) fn all_of(space: Keyspace, keys: KeyRange) -> Self {
        Self { space, seqs: 0..u64::MAX, entries: u64::MAX, keys }
    }

    /// Whether the keys are dead in the other tables, too.
    fn is_all(&self) -> bool {
        self.entries == u64::MAX
    }

    /// Whether `other` continues this range's sequences, so that no live block is between them.
    fn is_continued_by(&self, other: &Self) -> bool {
        self.space == other.space && self.seqs.end == other.seqs.start
    }

    fn contains(&self, other: &Self) -> bool {
        self.keys.from <= other.keys.from && other.keys.to <= self.keys.to
    }

    /// Estimates the range's bytes in the `blocks` table.
    fn bytes(&self, engine: &dyn Engine) -> u64 {
        engine.file_bytes(Table::Blocks, std::slice::from_ref(&self.keys)).0
    }
}

/// The threshold below which garbage is not worth a compaction: less than `bytes`, or than `1 / part` of the
/// table.
#[derive(Clone, Copy)]
struct GarbageThreshold {
    bytes: u64,
    part: u64,
}

/// Deleted ranges that may still take disk space.
struct DeadRanges {
    queue: Arc<Queue>,
    /// How many exports are running.
    exports: Arc<AtomicUsize>,
    /// The disk reserve. A compaction may use all but a quarter of it.
    reserve_bytes: u64,
    ranges: Vec<DeadRange>,
    /// The bytes of ranges evicted since the last compaction. RocksDB may have reclaimed some of them.
    evicted_bytes: u64,
    /// Whether ranges were added since the last idle pass.
    is_new: bool,
    /// Whether ranges were added during an export, so that their files still exist.
    has_deferred_files: bool,
}

impl DeadRanges {
    fn new(queue: Arc<Queue>, exports: Arc<AtomicUsize>, reserve_bytes: u64) -> Self {
        Self {
            queue,
            exports,
            reserve_bytes,
            ranges: Vec::new(),
            evicted_bytes: 0,
            is_new: false,
            has_deferred_files: false,
        }
    }

    fn reclaim(&mut self, engine: &dyn Engine, ranges: Vec<DeadRange>) {
        self.add(engine, ranges);
        self.compact(engine, GARBAGE_THRESHOLD);
    }

    /// Drops the files that hold only keys of the range.
    fn drop_files(&self, engine: &dyn Engine, range: &DeadRange) {
        // Dropping files ignores snapshots, so an export would miss data that it has yet to send.
        if self.is_exporting() {
            return;
        }
        let mut write = |set: WriteSet| self.queue.push_watched(None, Work::Moves(set), 0)();
        let is_large = |table: &Table| {
            engine.file_bytes(*table, std::slice::from_ref(&range.keys)).0 >= DROPPED_BYTES_MIN
        };
        let others = [Table::BlockIndex, Table::Kept, Table::State].into_iter();
        let others = others.filter(|table| range.is_all() && is_large(table));
        for table in std::iter::once(Table::Blocks).chain(others) {
            if let Err(error) = engine.drop_files(table, &range.keys, &mut write) {
                tracing::warn!(%error, "dropping files of removed messages failed");
            }
        }
    }

    fn is_exporting(&self) -> bool {
        self.exports.load(Ordering::SeqCst) > 0
    }

    /// Drops the files that an export needed, once none is running.
    fn drop_deferred_files(&mut self, engine: &dyn Engine) {
        if self.has_deferred_files && !self.is_exporting() {
            self.has_deferred_files = false;
            self.drop_large(engine);
        }
    }

    fn drop_large(&self, engine: &dyn Engine) {
        let large = self.ranges.iter().filter(|range| range.bytes(engine) >= DROPPED_BYTES_MIN);
        large.for_each(|range| self.drop_files(engine, range));
    }

    fn add(&mut self, engine: &dyn Engine, ranges: Vec<DeadRange>) {
        self.is_new = true;
        self.has_deferred_files |= self.is_exporting();
        for range in ranges {
            // Remove earlier ranges that the new one contains, so that they are not counted twice.
            self.ranges.retain(|known| !range.contains(known));
            let at = self.ranges.iter().rposition(|before| before.is_continued_by(&range));
            match at.map(|at| &mut self.ranges[at]) {
                Some(before) => {
                    before.seqs.end = range.seqs.end;
                    before.entries += range.entries;
                    before.keys.to = range.keys.to;
                }
                None => self.ranges.push(range),
            }
            // Ranges that died incrementally cover whole files only once merged.
            self.drop_files(engine, &self.ranges[at.unwrap_or(self.ranges.len() - 1)]);
            if self.ranges.len() > RANGES_MAX {
                self.evict_smaller_half(engine);
            }
        }
    }

    fn evict_smaller_half(&mut self, engine: &dyn Engine) {
        let ranges = std::mem::take(&mut self.ranges).into_iter();
        let mut ranges: Vec<(u64, DeadRange)> = ranges.map(|range| (range.bytes(engine), range)).collect();
        ranges.sort_by_key(|(bytes, _)| Reverse(*bytes));
        let smaller = ranges.split_off(RANGES_MAX / 2);
        self.evicted_bytes += smaller.iter().map(|(bytes, _)| bytes).sum::<u64>();
        self.ranges = ranges.into_iter().map(|(_, range)| range).collect();
    }

    /// Runs the idle pass, once until more ranges arrive. Blocks that died in a memtable may have been
    /// flushed to a file since.
    fn compact_when_idle(&mut self, engine: &dyn Engine) {
        if self.is_new && !self.is_exporting() {
            self.drop_large(engine);
            self.is_new = !self.compact(engine, GARBAGE_THRESHOLD_IDLE);
        }
    }

    /// Compacts the table if it holds enough garbage. Returns whether there is nothing left to do.
    fn compact(&mut self, engine: &dyn Engine, kept: GarbageThreshold) -> bool {
        let keys: Vec<KeyRange> = self.ranges.iter().map(|range| range.keys.clone()).collect();
        let (known, all) = engine.file_bytes(Table::Blocks, &keys);
        let garbage = all.min(known + self.evicted_bytes);
        if garbage < kept.bytes || garbage * kept.part < all {
            return true;
        }
        // An export pins dead data. A compaction also rewrites the live data before it frees anything. It may
        // use the reserve, because it may be what lets the store accept messages again. Evicted ranges do not
        // count as dead here: they may already be reclaimed and replaced by live data.
        let needed = all.saturating_sub(known) + self.reserve_bytes / 4;
        if self.is_exporting() || engine.disk_free().unwrap_or(0) < needed {
            return false;
        }
        engine.compact(Table::Blocks);
        self.evicted_bytes = 0;
        let is_done = engine.file_bytes(Table::Blocks, &keys).0 <= known / 2;
        if is_done {
            self.ranges.clear();
        }
        is_done
    }
}

/// Tracks the write rate.
pub(super) struct WriteRate {
    written_bytes: Arc<AtomicU64>,
    /// The written bytes at the last check.
    last_written_bytes: u64,
}

impl WriteRate {
    pub(super) fn is_idle(&mut self) -> bool {
        let written = self.written_bytes.load(Ordering::Relaxed);
        written - std::mem::replace(&mut self.last_written_bytes, written) < IDLE_BYTES_MAX
    }
}

/// Counts a running export.
pub(crate) struct ExportGuard(Arc<AtomicUsize>);

impl ExportGuard {
    pub(crate) fn new(exports: &Arc<AtomicUsize>) -> Self {
        exports.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(exports))
    }
}

impl Drop for ExportGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_protocol::ids::GroupId;
    use parking_lot::Mutex;

    use super::*;
    use crate::engine::memory::{MemEngine, MemoryDisk};
    use crate::engine::{Cursor, DiskUsage, Durability, Scan, View, keys};

    const SPACE: Keyspace = Keyspace { group: GroupId(16), generation: 0 };
    const MIB: u64 = 1 << 20;
    const BLOCKS: u64 = 1000;

    /// A fake table of 1 MiB blocks, all in `SPACE`. Dead blocks take space until it is compacted.
    struct Files {
        memory: MemEngine,
        free: AtomicU64,
        blocks: u64,
        compactions: AtomicU64,
        /// The tables whose files were dropped.
        dropped: Mutex<Vec<Table>>,
    }

    impl Files {
        fn new(free: u64) -> Self {
            let memory = MemEngine::open(&MemoryDisk::new());
            let free = AtomicU64::new(free);
            Self { memory, free, blocks: BLOCKS, compactions: AtomicU64::new(0), dropped: Mutex::default() }
        }

        fn compactions(&self) -> u64 {
            self.compactions.load(Ordering::Relaxed)
        }
    }

    impl View for Files {
        fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
            self.memory.read(table, key)
        }

        fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
            self.memory.scan(table, range, how)
        }
    }

    impl Engine for Files {
        fn write(&self, set: WriteSet, durability: Durability) -> Result<(), Error> {
            self.memory.write(set, durability)
        }

        fn with_snapshot(&self, read: &mut dyn FnMut(&dyn View)) {
            self.memory.with_snapshot(read);
        }

        fn compact(&self, _table: Table) {
            self.compactions.fetch_add(1, Ordering::Relaxed);
        }

        fn file_bytes(&self, table: Table, ranges: &[KeyRange]) -> (u64, u64) {
            let all = self.blocks * MIB;
            if table != Table::Blocks {
                return (all, all);
            }
            if self.compactions() > 0 {
                return (0, all);
            }
            let number = |key: &[u8]| keys::trailing_number(key).unwrap();
            let there = ranges.iter().filter(|range| range.from.starts_with(&SPACE.prefix()));
            let dead: u64 = there.map(|range| number(&range.to) - number(&range.from) + 1).sum();
            (dead * MIB, all)
        }

        fn drop_files(
            &self,
            table: Table,
            _range: &KeyRange,
            _write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
        ) -> Result<(), Error> {
            self.dropped.lock().push(table);
            Ok(())
        }

        fn sync_values(&self) -> Result<(), Error> {
            self.memory.sync_values()
        }

        fn disk_free(&self) -> Result<u64, Error> {
            Ok(self.free.load(Ordering::Relaxed))
        }

        fn disk_usage(&self) -> Result<DiskUsage, Error> {
            self.memory.disk_usage()
        }
    }

    fn nothing_dead() -> DeadRanges {
        DeadRanges::new(Arc::new(Queue::new(0, Duration::ZERO)), Arc::default(), 40 * MIB)
    }

    /// Blocks of one message each.
    fn dead(from_index: u64, to_index: u64) -> Vec<DeadRange> {
        let dead = DeadBlocks { from_index, to_index, first_seq: from_index + 1, next_seq: to_index + 2 };
        vec![DeadRange::of_blocks(SPACE, &dead)]
    }

    #[test]
    fn live_blocks_between_dead_ones_do_not_count_as_garbage() {
        let files = Files::new(u64::MAX);
        let mut known = nothing_dead();

        for at in 0..100 {
            known.reclaim(&files, dead(at * 10, at * 10 + 1));
        }
        assert_eq!(files.compactions(), 0, "a fifth is dead");
        known.reclaim(&files, dead(0, 349));
        assert_eq!(files.compactions(), 0, "some of it was dead before");

        known.reclaim(&files, dead(350, 499));
        assert_eq!((files.compactions(), known.ranges.len()), (1, 0));
    }

    #[test]
    fn a_compaction_waits_for_exports_and_for_space_to_rewrite_live_data() {
        let files = Files::new(409 * MIB);
        let mut known = nothing_dead();
        known.reclaim(&files, dead(0, 599));
        assert_eq!(files.compactions(), 0);

        files.free.store(410 * MIB, Ordering::Relaxed);
        let export = ExportGuard::new(&known.exports);
        known.compact_when_idle(&files);
        assert_eq!(files.compactions(), 0);

        drop(export);
        known.compact_when_idle(&files);
        assert_eq!((files.compactions(), known.ranges.len()), (1, 0));
    }

    #[test]
    fn files_that_died_during_an_export_are_dropped_after_it() {
        let files = Files::new(0);
        let mut known = nothing_dead();
        let export = ExportGuard::new(&known.exports);
        known.add(&files, dead(0, 99));
        known.drop_deferred_files(&files);
        assert!(files.dropped.lock().is_empty());

        drop(export);
        known.drop_deferred_files(&files);
        known.drop_deferred_files(&files);

        assert_eq!(*files.dropped.lock(), [Table::Blocks]);
    }

    #[test]
    fn a_compaction_may_use_the_disk_reserve() {
        let files = Files::new(30 * MIB);
        let mut known = nothing_dead();
        assert!(files.free.load(Ordering::Relaxed) < known.reserve_bytes);

        known.reclaim(&files, dead(0, 979));

        assert_eq!(files.compactions(), 1);
    }

    #[test]
    fn removing_a_group_drops_files_of_all_tables_and_removing_messages_only_those_of_blocks() {
        let files = Files::new(0);
        let mut known = nothing_dead();

        known.add(&files, dead(0, 99));
        assert_eq!(*files.dropped.lock(), [Table::Blocks]);

        known.add(&files, vec![DeadRange::all_of(SPACE, SPACE.range())]);
        let all = [Table::Blocks, Table::BlockIndex, Table::Kept, Table::State];
        assert_eq!(files.dropped.lock()[1..], all);
    }

    #[test]
    fn ranges_without_files_are_evicted_before_small_ones() {
        let files = Files::new(0);
        let mut known = nothing_dead();
        known.add(&files, dead(0, 99));

        for group in 0..2 * RANGES_MAX as u64 {
            let removed = Keyspace { group: GroupId(100 + group), generation: 0 };
            known.add(&files, vec![DeadRange::all_of(removed, removed.range())]);
        }

        assert_eq!(known.ranges[0].entries, 100);
    }

    #[test]
    fn the_smallest_ranges_are_evicted_when_there_are_too_many() {
        let files = Files::new(0);
        let mut known = nothing_dead();
        known.add(&files, dead(0, 99));

        for at in 0..2 * RANGES_MAX as u64 {
            known.add(&files, dead(200 + at * 10, 201 + at * 10));
        }

        assert!(known.ranges.len() <= RANGES_MAX);
        assert_eq!(known.ranges[0].entries, 100);
    }

    #[test]
    fn evicted_ranges_count_as_garbage_until_a_compaction() {
        let files = Files { blocks: 2 * RANGES_MAX as u64, ..Files::new(u64::MAX) };
        let mut known = nothing_dead();
        let small: Vec<DeadRange> = (0..=RANGES_MAX as u64).flat_map(|at| dead(at * 10, at * 10)).collect();

        // Half of the table is dead, and only half of that is tracked as ranges.
        known.reclaim(&files, small);

        assert_eq!((files.compactions(), known.ranges.len(), known.evicted_bytes), (1, 0, 0));
    }
}
