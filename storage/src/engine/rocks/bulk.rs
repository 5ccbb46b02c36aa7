//! Chooses the blocks of a write that go straight to the value log (broker/design/value-log.md). They are written once,
//! but the commit then waits for two fsyncs in a row. All other blocks are committed in RocksDB, and moved later.

use std::sync::atomic::Ordering;

use super::{RocksEngine, value_log};
use crate::engine::keys::Table;
use crate::engine::{
    Durability, LARGE_BLOCK_BYTES, LargeBlocks, NewBlock, Operation, ValueDurability, WriteSet,
};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::options::Payloads;

/// A write with fewer bytes of durable values always stays in RocksDB.
const BULK_BYTES_MIN: usize = 16 << 10;
/// What a large synced write adds to the load's score, from which each smaller one takes 1. Above this score the load counts
/// as pipelined, and its throughput matters more than an fsync. That takes two large writes, because any stall causes one.
const LARGE_WRITE_SCORE: u32 = 4;
/// On a slow disk, a write's largest block does not count if it is below this many times the threshold. A cloud volume takes
/// longer to write a larger one again than to sync.
const LONE_BLOCK_FACTOR: usize = 4;

impl RocksEngine {
    /// Appends those blocks of a set to the value log that belong there, and are not there yet.
    pub(super) fn append_bulk(&self, set: &mut WriteSet, awaited: Durability) -> Result<(), Error> {
        let bytes_min = match awaited {
            Durability::Ordered => BULK_BYTES_MIN,
            Durability::Synced => self.threshold(self.uncounted_bytes(set.large_blocks())),
        };
        let blocks = set.operations.iter_mut().filter_map(|operation| match operation {
            Operation::Put {
                table: Table::Blocks,
                key,
                value,
                keep,
                is_encrypted,
                stored: stored @ None,
            } => {
                let (group, keep, is_encrypted) = (GroupFilter::of_key(key), *keep, *is_encrypted);
                Some(NewBlock { group, bytes: value, keep, is_encrypted, stored })
            }
            _ => None,
        });
        self.append_blocks(blocks.collect(), bytes_min, awaited)
    }

    /// Appends the large blocks, the durable ones only if they have `bytes_min` together. Small ones join those, because that
    /// costs no extra fsync. They count only if no publisher waits for the write, as in a snapshot import.
    pub(super) fn append_blocks(
        &self,
        mut blocks: Vec<NewBlock<'_>>,
        bytes_min: usize,
        awaited: Durability,
    ) -> Result<(), Error> {
        if self.options.payloads != Payloads::ValueLog {
            return Ok(());
        }
        let takes_small = self.inline.is_tracking();
        let counts_small = takes_small && awaited == Durability::Ordered;
        let is_large = |block: &NewBlock<'_>| block.bytes.len() >= value_bytes_min(block.keep);
        let counted = blocks
            .iter()
            .filter(|block| block.keep == ValueDurability::Durable && (counts_small || is_large(block)));
        let is_bulk = counted.map(|block| block.bytes.len()).sum::<usize>() >= bytes_min;
        blocks.retain(|block| match block.keep {
            ValueDurability::Durable => is_bulk && (takes_small || is_large(block)),
            ValueDurability::Volatile => is_large(block),
        });
        if blocks.is_empty() {
            return Ok(());
        }
        blocks.sort_by_key(|block| block.keep == ValueDurability::Volatile);
        for blocks in blocks.chunk_by_mut(|block, next| block.keep == next.keep) {
            let values = Vec::from_iter(blocks.iter().map(|block| (block.group, block.bytes)));
            let appended = match blocks[0].keep {
                ValueDurability::Durable => self.values.append(&values),
                ValueDurability::Volatile => self.values.append_volatile(&values),
            };
            for (block, value) in blocks.iter_mut().zip(appended.map_err(value_log)?) {
                *block.stored = Some(value);
            }
        }
        failpoints::reached(Failpoint::ValuesAppended);
        Ok(())
    }

    /// The size of the one block that is cheaper to write twice than to wait for a second slow sync. Several large blocks in one
    /// write are the sign of a pipelined load, which needs the disk's bandwidth.
    fn lone_block_bytes_max(&self) -> usize {
        if self.has_slow_syncs() {
            LONE_BLOCK_FACTOR.saturating_mul(self.options.inline_write_bytes)
        } else {
            0
        }
    }

    fn uncounted_bytes(&self, blocks: LargeBlocks) -> usize {
        if blocks.largest < self.lone_block_bytes_max() { blocks.largest } else { 0 }
    }

    /// Counts a write that publishers have waited for towards the load's score, once for all its parts.
    pub(crate) fn score_write(&self, blocks: LargeBlocks) {
        let score = self.pipelining_score.load(Ordering::Relaxed);
        let is_large = blocks.bytes >= self.inline_bytes(self.uncounted_bytes(blocks));
        let next = if is_large { score + LARGE_WRITE_SCORE } else { score.saturating_sub(1) };
        self.pipelining_score.store(next.min(2 * LARGE_WRITE_SCORE), Ordering::Relaxed);
    }

    /// The threshold for blocks that are appended ahead of their write, however their sizes are distributed.
    pub(super) fn threshold_ahead(&self) -> usize {
        self.threshold(self.lone_block_bytes_max())
    }

    fn threshold(&self, uncounted: usize) -> usize {
        let is_pipelined = self.pipelining_score.load(Ordering::Relaxed) > LARGE_WRITE_SCORE;
        // If the move falls behind, a flush writes the blocks a third time.
        let is_move_current = self.inline.has_less_than(self.options.write_buffer_bytes / 3);
        if !is_pipelined && is_move_current { self.inline_bytes(uncounted) } else { BULK_BYTES_MIN }
    }

    fn inline_bytes(&self, uncounted: usize) -> usize {
        self.options.inline_write_bytes.max(BULK_BYTES_MIN).saturating_add(uncounted)
    }
}

/// Smaller values are committed in RocksDB.
const fn value_bytes_min(keep: ValueDurability) -> usize {
    match keep {
        ValueDurability::Durable => LARGE_BLOCK_BYTES,
        // These need no fsync, so anything larger than a few pointers is cheaper in the value log.
        ValueDurability::Volatile => 512,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::Engine;
    use crate::engine::keys::Keyspace;
    use crate::options::Options;

    fn publish(engine: &RocksEngine, set: WriteSet) {
        let blocks = set.large_blocks();
        engine.write_before_sync(set).unwrap();
        engine.score_write(blocks);
    }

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
            publish(&engine, set);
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
            publish(&engine, set);
            RocksEngine::pointer(&engine.db(), &last).unwrap().is_none()
        };

        assert_eq!([&[200][..], &[200], &[500, 8, 8], &[200]].map(&mut is_inline), [true; 4]);
        assert_eq!([&[512][..], &[200, 200], &[200]].map(&mut is_inline), [false; 3]);
    }
}
