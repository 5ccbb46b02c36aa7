//! Chooses the blocks of a write that go straight to the value log (broker/design/value-log.md). They are written once,
//! but the commit then waits for two fsyncs in a row. All other blocks are committed in RocksDB, and moved later.

use std::sync::atomic::Ordering;

use super::{RocksEngine, value_log};
use crate::engine::keys::Table;
use crate::engine::{Durability, Operation, ValueDurability, WriteSet};
use crate::error::Error;
use crate::gc::group_filter::GroupFilter;
use crate::options::Payloads;
use crate::values::{GroupValue, ValuePointer};

/// A write with fewer bytes of durable values always stays in RocksDB.
const BULK_BYTES_MIN: usize = 16 << 10;
/// What a large synced write adds to the load's score, from which each smaller one takes 1. Above this score the load counts
/// as pipelined, and its throughput matters more than an fsync. That takes two large writes, because any stall causes one.
const LARGE_WRITE_SCORE: u32 = 4;
/// On a slow disk, a write's largest block does not count if it is below this many times the threshold. A cloud volume takes
/// longer to write a larger one again than to sync.
const LONE_BLOCK_FACTOR: usize = 4;

impl RocksEngine {
    /// Appends the large values of a set to the value log, and the small ones if that costs no extra fsync.
    pub(super) fn append_bulk(&self, set: &WriteSet, durability: Durability) -> Result<BulkPointers, Error> {
        let durable_bytes = bulk_bytes(set, durability);
        let bytes_min = self.next_threshold(durable_bytes, self.lone_block_bytes(set), durability);
        let takes_small = self.inline.is_tracking() && durable_bytes >= bytes_min;
        let append = |wanted: ValueDurability| {
            let large = set.operations.iter().filter_map(|operation| large_value(operation, takes_small));
            let bulk: Vec<GroupValue<'_>> =
                large.filter(|(keep, _)| *keep == wanted).map(|(_, value)| value).collect();
            let bytes: usize = bulk.iter().map(|(_, value)| value.len()).sum();
            match wanted {
                _ if self.options.payloads != Payloads::ValueLog || bulk.is_empty() => Ok(Vec::new()),
                ValueDurability::Durable if bytes < bytes_min => Ok(Vec::new()),
                ValueDurability::Durable => self.values.append(&bulk),
                ValueDurability::Volatile => self.values.append_volatile(&bulk),
            }
        };
        let places = |wanted| append(wanted).map(Vec::into_iter).map_err(value_log);
        Ok(BulkPointers {
            durable: places(ValueDurability::Durable)?,
            volatile: places(ValueDurability::Volatile)?,
            takes_small,
        })
    }

    /// The size of the one block that is cheaper to write twice than to wait for a second slow sync. Several large blocks in one
    /// write are the sign of a pipelined load, which needs the disk's bandwidth.
    fn lone_block_bytes(&self, set: &WriteSet) -> usize {
        if !self.has_slow_syncs() {
            return 0;
        }
        let largest = durable_sizes(set, false).max();
        largest.filter(|bytes| bytes / LONE_BLOCK_FACTOR < self.options.inline_write_bytes).unwrap_or(0)
    }

    /// The threshold for the next write, which has this many bytes of durable values. Needs the pointer lock.
    fn next_threshold(&self, bytes: usize, uncounted: usize, durability: Durability) -> usize {
        if durability == Durability::Ordered {
            return BULK_BYTES_MIN;
        }
        let inline_bytes = self.options.inline_write_bytes.max(BULK_BYTES_MIN).saturating_add(uncounted);
        let score = self.pipelining_score.load(Ordering::Relaxed);
        let next = if bytes >= inline_bytes { score + LARGE_WRITE_SCORE } else { score.saturating_sub(1) };
        self.pipelining_score.store(next.min(2 * LARGE_WRITE_SCORE), Ordering::Relaxed);
        // If the move falls behind, a flush writes the blocks a third time.
        let is_move_current = self.inline.has_less_than(self.options.write_buffer_bytes / 3);
        if score <= LARGE_WRITE_SCORE && is_move_current { inline_bytes } else { BULK_BYTES_MIN }
    }
}

/// The pointers to the large values of a set, per kind and in set order. Empty for a kind that stays in
/// RocksDB.
#[derive(Clone)]
pub(super) struct BulkPointers {
    durable: std::vec::IntoIter<ValuePointer>,
    volatile: std::vec::IntoIter<ValuePointer>,
    /// Whether durable values of any size are included.
    takes_small: bool,
}

impl BulkPointers {
    pub(super) fn is_empty(&self) -> bool {
        self.durable.len() + self.volatile.len() == 0
    }

    /// The size of the values that were appended.
    pub(super) fn value_bytes(&self) -> usize {
        self.durable.as_slice().iter().chain(self.volatile.as_slice()).map(|place| place.len as usize).sum()
    }

    /// The pointer for the set's next operation, if its value was appended.
    pub(super) fn next(&mut self, operation: &Operation) -> Option<ValuePointer> {
        match large_value(operation, self.takes_small)?.0 {
            ValueDurability::Durable => self.durable.next(),
            ValueDurability::Volatile => self.volatile.next(),
        }
    }
}

/// Smaller values are committed in RocksDB.
const fn value_bytes_min(keep: ValueDurability) -> usize {
    match keep {
        ValueDurability::Durable => 4 << 10,
        // These need no fsync, so anything larger than a few pointers is cheaper in the value log.
        ValueDurability::Volatile => 512,
    }
}

/// The value of a put that may go to the value log.
fn large_value(operation: &Operation, takes_small: bool) -> Option<(ValueDurability, GroupValue<'_>)> {
    let Operation::Put { table: Table::Blocks, key, value, keep, .. } = operation else { return None };
    let is_taken =
        value.len() >= value_bytes_min(*keep) || (takes_small && *keep == ValueDurability::Durable);
    is_taken.then(|| (*keep, (GroupFilter::of_key(key), &value[..])))
}

/// The bytes of durable blocks that count towards a synced append. Small ones count only if no publisher waits
/// for the write, as in a snapshot import.
fn bulk_bytes(set: &WriteSet, durability: Durability) -> usize {
    durable_sizes(set, durability == Durability::Ordered).sum()
}

fn durable_sizes(set: &WriteSet, takes_small: bool) -> impl Iterator<Item = usize> {
    let values = set.operations.iter().filter_map(move |put| large_value(put, takes_small));
    values.filter(|(keep, _)| *keep == ValueDurability::Durable).map(|(_, (_, value))| value.len())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::Engine;
    use crate::engine::keys::Keyspace;
    use crate::options::Options;

    #[test]
    fn the_small_blocks_of_many_streams_reach_the_value_log_stream_by_stream() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        let key = |group, index| Keyspace { group: GroupId(group), generation: 0 }.numbered(index);
        let move_blocks =
            || engine.move_small_blocks(&mut |set| engine.write(set, Durability::Ordered)).unwrap();
        move_blocks();

        for index in 0..11 {
            let mut set = WriteSet::default();
            (0..100).for_each(|group| set.put(Table::Blocks, key(group, index), vec![7; 1000].into()));
            engine.write(set, Durability::Synced).unwrap();
        }
        move_blocks();

        let offset = |index| RocksEngine::pointer(&engine.db(), &key(3, index)).unwrap().unwrap().offset;
        assert_eq!(offset(10) - offset(0), 10_000);
    }

    #[test]
    fn a_medium_write_skips_the_value_log_unless_the_load_is_pipelined_or_the_move_is_behind() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, write_buffer_bytes: 6 << 20, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        let mut index = 0;
        let mut is_inline = |kib: usize| {
            index += 1;
            let key = Keyspace { group: GroupId(16), generation: 0 }.numbered(index);
            let mut set = WriteSet::default();
            set.put(Table::Blocks, key.clone(), vec![7; kib << 10].into());
            engine.write(set, Durability::Synced).unwrap();
            RocksEngine::pointer(&engine.db(), &key).unwrap().is_none()
        };
        let move_blocks =
            || engine.move_small_blocks(&mut |set| engine.write(set, Durability::Ordered)).unwrap();
        assert!(!is_inline(64), "nothing would move it in a store of format 2");
        move_blocks();

        assert_eq!([64, 128, 64, 64, 64, 64].map(&mut is_inline), [true, false, true, true, true, true]);
        assert_eq!(
            [128, 128, 64, 64, 64, 64, 64].map(&mut is_inline),
            [false, false, false, false, false, false, true]
        );
        assert_eq!((0..40).filter(|_| is_inline(64)).count(), 26);
        move_blocks();
        assert!(is_inline(64));
    }

    #[test]
    fn on_a_slow_disk_a_lone_large_block_takes_one_sync_unless_the_load_is_pipelined() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        engine.move_small_blocks(&mut |_| panic!("the store is empty")).unwrap();
        engine.set_slow_syncs(true);
        let mut keys = (0..).map(|index| Keyspace { group: GroupId(16), generation: 0 }.numbered(index));
        let mut is_inline = |sizes_kib: &[usize]| {
            let (mut set, mut last) = (WriteSet::default(), Vec::new());
            for (kib, key) in sizes_kib.iter().zip(&mut keys) {
                set.put(Table::Blocks, key.clone(), vec![7; kib << 10].into());
                last = key;
            }
            engine.write_before_sync(set).unwrap();
            RocksEngine::pointer(&engine.db(), &last).unwrap().is_none()
        };

        assert_eq!([&[200][..], &[200], &[500, 8, 8], &[200]].map(&mut is_inline), [true; 4]);
        assert_eq!([&[512][..], &[200, 200], &[200]].map(&mut is_inline), [false; 3]);
    }
}
