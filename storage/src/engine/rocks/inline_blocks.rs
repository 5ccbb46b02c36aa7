//! Hot path: tracks the blocks that are in the `blocks` table, until [they move](super::inline). Most have a copy in memory, so that
//! a move reads nothing back. Rows from before the tracking began are the *backlog*, which is found by scanning the table. Cursors
//! use both to start past the tombstones.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::engine::keys::{self, KeyRange};
use crate::options::Options;

/// Blocks are moved once the oldest has this age.
const AGE_MAX: Duration = Duration::from_secs(5);
/// Younger blocks stay, because those of a work queue are usually deleted by then.
const AGE_MIN: Duration = Duration::from_secs(3);
/// Fewer bytes stay inline at any age, because an append to the value log is padded to 4 KiB.
const BATCH_BYTES_MIN: usize = 32 << 10;
/// The size at which a small server moves blocks at any age. The smallest memtables hold only a few batches.
pub(super) const BATCH_BYTES: usize = 1 << 20;
pub(super) const BATCH_BLOCKS: usize = 16 << 10;
/// A block gets no copy if more than this many batches wait with it.
const COPIED_BATCHES_MAX: usize = 4;
/// Beyond this many batches, all blocks become backlog. That bounds memory while nothing can be moved.
const TRACKED_BATCHES_MAX: usize = 16;
/// Enough that the parts of a round rarely meet.
const SHARDS: usize = 64;

/// The effect of one operation on the set of inline blocks.
pub(super) enum InlineChange<'a> {
    Added { key: Bytes, value: &'a [u8] },
    Removed(&'a [u8]),
    RemovedRange(&'a KeyRange),
}

pub(super) struct InlineBlocks {
    /// Set once, while no write runs, so that every write is either tracked or in the backlog.
    is_tracking: AtomicBool,
    /// The size of a batch, as a multiple of a small server's.
    pub(super) scale: usize,
    /// A group's blocks are in one shard.
    shards: Box<[Mutex<Shard>]>,
    /// The sums over all shards, once the running writes have ended.
    bytes: AtomicUsize,
    blocks: AtomicUsize,
    backlog: Mutex<Option<Backlog>>,
    /// Counts the backlogs.
    generation: AtomicUsize,
}

#[derive(Default)]
struct Shard {
    blocks: BTreeMap<Bytes, InlineBlock>,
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
pub(super) struct Backlog {
    pub(super) from: Vec<u8>,
    generation: usize,
}

/// The blocks that a write adds or removes.
#[derive(Default)]
struct Sum {
    bytes: usize,
    blocks: usize,
}

impl Sum {
    fn add(&mut self, block: &InlineBlock) {
        self.bytes += block.bytes;
        self.blocks += 1;
    }
}

impl InlineBlocks {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            is_tracking: AtomicBool::new(false),
            scale: options.scale(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            bytes: AtomicUsize::new(0),
            blocks: AtomicUsize::new(0),
            backlog: Mutex::default(),
            generation: AtomicUsize::new(0),
        }
    }

    pub(super) fn is_tracking(&self) -> bool {
        self.is_tracking.load(Ordering::Acquire)
    }

    /// Tracks the blocks that are written from now on, and leaves all others to the backlog. No write may run meanwhile.
    pub(super) fn restart(&self) {
        let generation = self.generation.fetch_add(1, Ordering::Relaxed);
        // First, because cursors look at the backlog last.
        *self.backlog.lock() = Some(Backlog { from: Vec::new(), generation });
        self.shards.iter().for_each(|shard| *shard.lock() = Shard::default());
        self.bytes.store(0, Ordering::Relaxed);
        self.blocks.store(0, Ordering::Relaxed);
        self.is_tracking.store(true, Ordering::Release);
    }

    /// Whether it tracks so many blocks that it must [restart](Self::restart).
    pub(super) fn is_overfull(&self) -> bool {
        self.blocks.load(Ordering::Relaxed) > TRACKED_BATCHES_MAX * BATCH_BLOCKS
    }

    /// Records the changes of a write that has just completed.
    pub(super) fn record(&self, changes: Vec<InlineChange<'_>>, written_at: Instant) {
        if changes.is_empty() || !self.is_tracking() {
            return;
        }
        let room = (COPIED_BATCHES_MAX * self.scale * BATCH_BYTES).saturating_sub(self.bytes());
        let (mut added, mut removed) = (Sum::default(), Sum::default());
        for change in changes {
            match change {
                InlineChange::Added { key, value } => {
                    let copy = (added.bytes + value.len() <= room).then(|| Bytes::copy_from_slice(value));
                    let block = InlineBlock { bytes: value.len(), copy, written_at };
                    added.add(&block);
                    let mut shard = self.shard(&key).lock();
                    shard.oldest.get_or_insert(written_at);
                    shard.blocks.insert(key, block).inspect(|replaced| removed.add(replaced));
                }
                InlineChange::Removed(key) => {
                    let block = self.shard(key).lock().blocks.remove(key);
                    block.inspect(|block| removed.add(block));
                }
                InlineChange::RemovedRange(range) => {
                    for shard in self.shards_of(range) {
                        let mut shard = shard.lock();
                        let keys = Vec::from_iter(shard.keys_in(range).cloned());
                        keys.iter()
                            .filter_map(|key| shard.blocks.remove(key))
                            .for_each(|block| removed.add(&block));
                    }
                }
            }
        }
        self.bytes.fetch_add(added.bytes.wrapping_sub(removed.bytes), Ordering::Relaxed);
        self.blocks.fetch_add(added.blocks.wrapping_sub(removed.blocks), Ordering::Relaxed);
    }

    /// Whether the row is known to have this value, without a read.
    pub(super) fn has_copy(&self, key: &[u8], value: &[u8]) -> bool {
        let shard = self.shard(key).lock();
        let copy = shard.blocks.get(key).and_then(|block| block.copy.as_deref());
        copy.is_some_and(|copy| std::ptr::eq(copy, value))
    }

    /// Makes moves read the rows, because a salvage may have dropped some.
    pub(super) fn drop_copies(&self) {
        for shard in &self.shards {
            shard.lock().blocks.values_mut().for_each(|block| block.copy = None);
        }
    }

    /// The part of `range` that may hold an inline block, if any.
    pub(super) fn narrow(&self, range: &KeyRange) -> Option<KeyRange> {
        if !self.is_tracking() {
            return Some(range.clone());
        }
        let first = |shard: &Mutex<Shard>| shard.lock().keys_in(range).next().map(|key| key.to_vec());
        let tracked = self.shards_of(range).iter().filter_map(first).min();
        let backlog = self.backlog().map(|backlog| backlog.from.max(range.from.clone()));
        let from = tracked.into_iter().chain(backlog).min().filter(|from| *from < range.to)?;
        Some(KeyRange { from, to: range.to.clone() })
    }

    /// Whether blocks are being moved, and fewer than `bytes` of them wait.
    pub(super) fn has_less_than(&self, bytes: usize) -> bool {
        self.is_tracking() && !self.has_backlog() && self.bytes() < bytes
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.backlog.lock().is_some()
    }

    pub(super) fn backlog(&self) -> Option<Backlog> {
        self.backlog.lock().clone()
    }

    /// Records that a backlog has moved up to `rest`, or whole. A new one may have begun meanwhile, with rows below that.
    pub(super) fn advance(&self, moved: &Backlog, rest: Option<Vec<u8>>) {
        let mut backlog = self.backlog.lock();
        if backlog.as_ref() == Some(moved) {
            *backlog = rest.map(|from| Backlog { from, generation: moved.generation });
        }
    }

    pub(super) fn has_full_batch(&self) -> bool {
        self.bytes() >= self.scale * BATCH_BYTES
            || self.blocks.load(Ordering::Relaxed) >= self.scale * BATCH_BLOCKS
    }

    /// The keys and copies of the next batch. The blocks of a stream are adjacent and in order.
    pub(super) fn due(&self, now: Instant, bytes_max: usize) -> Vec<(Bytes, Option<Bytes>)> {
        let is_full = self.has_full_batch();
        let has_old_block = || self.shards.iter().any(|shard| shard.lock().has_old_block(now));
        if self.bytes() < BATCH_BYTES_MIN || !(is_full || has_old_block()) {
            return Vec::new();
        }
        let is_due =
            |block: &InlineBlock| is_full || now.saturating_duration_since(block.written_at) >= AGE_MIN;
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for shard in &self.shards {
            for (key, block) in shard.lock().blocks.iter().filter(|(_, block)| is_due(block)) {
                if bytes >= bytes_max || keys.len() >= self.scale * BATCH_BLOCKS {
                    break;
                }
                bytes += block.bytes;
                keys.push((key.clone(), block.copy.clone()));
            }
        }
        if bytes < BATCH_BYTES_MIN { Vec::new() } else { keys }
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn shard(&self, key: &[u8]) -> &Mutex<Shard> {
        &self.shards[keys::leading_number(key).unwrap_or(0) as usize % SHARDS]
    }

    /// The shards that may have keys of the range.
    fn shards_of(&self, range: &KeyRange) -> &[Mutex<Shard>] {
        if keys::group_of(range).is_some() {
            std::slice::from_ref(self.shard(&range.from))
        } else {
            &self.shards
        }
    }
}

impl Shard {
    fn keys_in<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Bytes> {
        let from = (Bound::Included(&range.from[..]), Bound::Unbounded);
        self.blocks.range::<[u8], _>(from).map(|(key, _)| key).take_while(|key| key[..] < range.to[..])
    }

    fn has_old_block(&mut self, now: Instant) -> bool {
        let is_old = |written_at| now.saturating_duration_since(written_at) >= AGE_MAX;
        if self.oldest.is_some_and(is_old) {
            self.oldest = self.blocks.values().map(|block| block.written_at).min();
        }
        self.oldest.is_some_and(is_old)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::Keyspace;
    use crate::write::space::now;

    const SPACE: Keyspace = Keyspace { group: GroupId(16), generation: 0 };

    /// Without a backlog.
    fn tracking(options: &Options) -> InlineBlocks {
        let tracked = InlineBlocks::new(options);
        tracked.restart();
        tracked.advance(&tracked.backlog().unwrap(), None);
        tracked
    }

    fn added(space: Keyspace, indexes: std::ops::Range<u64>, bytes: usize) -> Vec<InlineChange<'static>> {
        static VALUE: [u8; 1 << 10] = [7; 1 << 10];
        indexes
            .map(|index| InlineChange::Added { key: space.numbered(index).into(), value: &VALUE[..bytes] })
            .collect()
    }

    #[test]
    fn blocks_are_due_when_enough_of_them_are_old_or_when_there_are_many() {
        let (tracked, start) = (tracking(&Options::default()), now());
        tracked.record(added(SPACE, 0..31, 1 << 10), start);
        assert_eq!(
            tracked.due(start + 100 * AGE_MAX, BATCH_BYTES).len(),
            0,
            "too few to pay for the padding"
        );

        tracked.record(added(SPACE, 31..32, 1 << 10), start);
        tracked.record(added(SPACE, 32..40, 1 << 10), start + AGE_MIN);
        assert_eq!(tracked.due(start + AGE_MIN, BATCH_BYTES).len(), 0);
        assert_eq!(tracked.due(start + AGE_MAX, BATCH_BYTES).len(), 32);

        tracked.record(added(SPACE, 40..5000, 1 << 10), start + AGE_MIN);
        assert_eq!(tracked.due(start + AGE_MIN, BATCH_BYTES).len(), 1024);
        assert_eq!(tracked.due(start + AGE_MIN, 4 * BATCH_BYTES).len(), 4096);

        tracked.record(vec![InlineChange::RemovedRange(&SPACE.range())], start);
        assert_eq!((tracked.blocks.load(Ordering::Relaxed), tracked.bytes()), (0, 0));
    }

    #[test]
    fn the_copies_of_blocks_that_cannot_be_moved_are_bounded() {
        let tracked = tracking(&Options::default());

        tracked.record(added(SPACE, 0..3000, 1 << 10), now());
        tracked.record(added(SPACE, 3000..5000, 1 << 10), now());

        let copies = tracked.due(now(), usize::MAX).into_iter().filter_map(|(_, copy)| copy);
        assert_eq!(copies.map(|copy| copy.len()).sum::<usize>(), COPIED_BATCHES_MAX * BATCH_BYTES);
    }

    #[test]
    fn a_cursor_starts_at_the_first_block_that_may_be_inline() {
        let (tracked, later) =
            (tracking(&Options::default()), Keyspace { group: GroupId(65), generation: 0 });
        let first = |range: KeyRange| tracked.narrow(&range).map(|range| range.from);
        tracked.record(added(later, 3..4, 100), now());
        assert_eq!(first(SPACE.range()), None);

        tracked.record(added(SPACE, 7..9, 100), now());
        for range in [SPACE.range(), keys::group_range(SPACE.group), KeyRange::all()] {
            assert_eq!(first(range), Some(SPACE.numbered(7)));
        }
        assert_eq!(first(KeyRange { from: SPACE.numbered(9), ..KeyRange::all() }), Some(later.numbered(3)));

        tracked.restart();
        assert_eq!(first(SPACE.range()), Some(SPACE.range().from));
    }
}
