//! Chooses the blocks of a write that go straight to the value log (broker/design/value-log.md). They are written once,
//! but the commit then waits for two fsyncs in a row. All other blocks are committed in RocksDB, and moved later.

use std::sync::atomic::Ordering;

use super::{RocksEngine, value_log};
use crate::engine::keys::{self, Table};
use crate::engine::{Durability, Operation, ValueDurability, WriteSet};
use crate::error::Error;
use crate::options::Payloads;
use crate::values::ValuePointer;
use crate::write::space::now;

/// A write with fewer bytes of durable values always stays in RocksDB.
const BULK_BYTES_MIN: usize = 16 << 10;
/// What a large synced write adds to the load's score, from which each smaller one takes 1. Above this score the load counts
/// as pipelined, and its throughput matters more than an fsync. That takes two large writes, because any stall causes one.
const LARGE_WRITE_SCORE: u32 = 4;
/// With blocks of this many groups, a write is *crowded*. Inserting, tracking and deleting their rows would then cost more CPU time
/// than a second fsync.
const CROWDED_GROUPS_MIN: usize = 24;

impl RocksEngine {
    /// Appends the large values of a set to the value log, and the small ones if that costs no extra fsync or the set is crowded.
    pub(super) fn append_bulk(&self, set: &WriteSet, durability: Durability) -> Result<BulkPointers, Error> {
        let durable_bytes = bulk_bytes(set, durability);
        let bytes_min = self.next_threshold(durable_bytes, durability);
        let takes_small = self.inline.is_tracking()
            && (durable_bytes >= bytes_min
                || (self.has_quick_disk.load(Ordering::Relaxed) && is_crowded(set)));
        let append = |wanted: ValueDurability| {
            let large = set.operations.iter().filter_map(|operation| large_value(operation, takes_small));
            let bulk: Vec<&[u8]> =
                large.filter(|(keep, _)| *keep == wanted).map(|(_, value)| value).collect();
            let bytes: usize = bulk.iter().map(|value| value.len()).sum();
            match wanted {
                _ if self.options.payloads != Payloads::ValueLog || bulk.is_empty() => Ok(Vec::new()),
                ValueDurability::Durable if bytes < bytes_min && !takes_small => Ok(Vec::new()),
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

    /// Runs a commit, and learns from it whether the disk is quick. The best time counts, because the others include the load.
    pub(super) fn time_commit(
        &self,
        durability: Durability,
        commit: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let is_timed = durability == Durability::Synced && !self.has_quick_disk.load(Ordering::Relaxed);
        let started = is_timed.then(now);
        commit()?;
        if started.is_some_and(|started| started.elapsed() < self.options.quick_write) {
            self.has_quick_disk.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The threshold for the next write, which has this many bytes of durable values. Needs the pointer lock.
    fn next_threshold(&self, bytes: usize, durability: Durability) -> usize {
        if durability == Durability::Ordered {
            return BULK_BYTES_MIN;
        }
        let inline_bytes = self.options.inline_write_bytes.max(BULK_BYTES_MIN);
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
fn large_value(operation: &Operation, takes_small: bool) -> Option<(ValueDurability, &[u8])> {
    let Operation::Put { table: Table::Blocks, value, keep, .. } = operation else { return None };
    let is_taken =
        value.len() >= value_bytes_min(*keep) || (takes_small && *keep == ValueDurability::Durable);
    is_taken.then_some((*keep, value))
}

/// The bytes of durable blocks that count towards a synced append. Small ones count only if no publisher waits
/// for the write, as in a snapshot import.
fn bulk_bytes(set: &WriteSet, durability: Durability) -> usize {
    let values = set.operations.iter().filter_map(|put| large_value(put, durability == Durability::Ordered));
    let durable = values.filter(|(keep, _)| *keep == ValueDurability::Durable);
    durable.map(|(_, value)| value.len()).sum()
}

/// Whether the set has durable blocks of many groups, and enough bytes to pay for their padding. A group counts again after
/// another's block.
fn is_crowded(set: &WriteSet) -> bool {
    let (mut groups, mut bytes, mut last_group) = (0, 0, None);
    for operation in &set.operations {
        if let Operation::Put { table: Table::Blocks, key, value, keep: ValueDurability::Durable, .. } =
            operation
        {
            let group = keys::leading_number(key);
            groups += usize::from(group != last_group);
            bytes += value.len();
            last_group = group;
        }
    }
    groups >= CROWDED_GROUPS_MIN && bytes >= BULK_BYTES_MIN
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::Keyspace;
    use crate::engine::{Engine, View};
    use crate::options::Options;

    #[test]
    fn the_small_blocks_of_a_crowded_write_go_to_the_value_log_of_a_quick_disk() {
        for (quick_write, expected) in [(Duration::MAX, 24), (Duration::ZERO, 0)] {
            let dir = tempfile::tempdir().unwrap();
            let options = Options { prepared_log_bytes: 0, quick_write, ..Options::default() };
            let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
            let pointers_after_write = |index: u64, groups: u8, bytes: usize| {
                let key =
                    |group: u8| Keyspace { group: GroupId(u64::from(group)), generation: 0 }.numbered(index);
                let mut set = WriteSet::default();
                (0..groups).for_each(|group| set.put(Table::Blocks, key(group), vec![group; bytes].into()));
                engine.write(set, Durability::Synced).unwrap();
                for group in 0..groups {
                    assert_eq!(engine.read(Table::Blocks, &key(group)).unwrap().unwrap(), vec![group; bytes]);
                }
                (0..groups)
                    .filter_map(|group| RocksEngine::pointer(&engine.db(), &key(group)).unwrap())
                    .count()
            };
            assert_eq!(pointers_after_write(1, 1, 1000), 0);
            assert_eq!(pointers_after_write(2, 24, 1000), 0, "a store of format 2 keeps them");
            engine.move_small_blocks(&mut |set| engine.write(set, Durability::Ordered)).unwrap();

            assert_eq!(pointers_after_write(3, 23, 1000), 0, "too few groups");
            assert_eq!(pointers_after_write(4, 24, 100), 0, "too few bytes");
            assert_eq!(pointers_after_write(5, 24, 1000), expected);
        }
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
}
