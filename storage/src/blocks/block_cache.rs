//! Cache of recently stored and recently read blocks, already parsed, and of their summaries. All streams of
//! a node share it.
//!
//! Stored blocks and those that were read have separate queues. Either may fill the cache, but a read evicts stored blocks only
//! while its queue is below its share. So a replay of a large stream leaves the newest blocks, which many consumers read, and which
//! the page cache does not have. Each queue uses the second-chance (CLOCK) policy: a block that was accessed since the last pass
//! survives one more.
//!
//! Hot path: one short lock per block, none per message.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};

use levee_protocol::ids::GroupId;
use levee_protocol::record::Block;
use levee_protocol::record::summary::BlockSummary;
use parking_lot::Mutex;

use crate::Storage;
use crate::engine::keys::Keyspace;

const SHARDS: usize = 8;
/// The memory overhead of a cache entry.
const OVERHEAD_BYTES: usize = 128;
/// The share of the blocks that were read is half of the cache, up to this size, which holds the read-ahead of dozens of replays.
const READ_SHARE_BYTES_MAX: usize = 128 << 20;

/// A value that is cached per block. Clones share the data.
pub(crate) trait CacheValue: Clone {
    fn bytes(&self) -> usize;
}

impl CacheValue for Block {
    fn bytes(&self) -> usize {
        self.as_bytes().len() + self.decompressed_bytes()
    }
}

impl CacheValue for BlockSummary {
    fn bytes(&self) -> usize {
        self.as_bytes().len()
    }
}

pub(crate) struct BlockCache<T> {
    shards: [Mutex<Shard<T>>; SHARDS],
    /// The configured size of a shard, and its present limit.
    full_bytes: usize,
    bytes_max: AtomicUsize,
}

struct Shard<T> {
    blocks: HashMap<(Keyspace, u64), Cached<T>>,
    /// By [`Origin`].
    queues: [Queue; 2],
}

impl<T> Default for Shard<T> {
    fn default() -> Self {
        Self { blocks: HashMap::new(), queues: Default::default() }
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Origin {
    Stored,
    Read,
}

#[derive(Default)]
struct Queue {
    order: VecDeque<(Keyspace, u64)>,
    bytes: usize,
}

struct Cached<T> {
    block: T,
    origin: Origin,
    referenced: bool,
}

impl<T: CacheValue> BlockCache<T> {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let full_bytes = bytes_max / SHARDS;
        Self { shards: Default::default(), full_bytes, bytes_max: AtomicUsize::new(full_bytes) }
    }

    fn set_percent(&self, percent: usize) {
        let bytes_max = self.full_bytes * percent / 100;
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
        self.shards.iter().for_each(|shard| shard.lock().make_room(bytes_max, Origin::Stored, 0));
    }

    pub(crate) fn find(&self, space: Keyspace, index: u64) -> Option<T> {
        let mut shard = self.shard(space, index).lock();
        let cached = shard.blocks.get_mut(&(space, index))?;
        cached.referenced = true;
        Some(cached.block.clone())
    }

    pub(crate) fn contains(&self, space: Keyspace, index: u64) -> bool {
        self.shard(space, index).lock().blocks.contains_key(&(space, index))
    }

    /// Whether a block of this size is small enough to be cached.
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        bytes + OVERHEAD_BYTES <= self.full_bytes
    }

    pub(crate) fn insert(&self, space: Keyspace, index: u64, block: &T) {
        self.insert_from(Origin::Read, space, index, block);
    }

    /// Inserts a block that was just stored, which reads of older ones must not evict.
    pub(crate) fn insert_stored(&self, space: Keyspace, index: u64, block: &T) {
        self.insert_from(Origin::Stored, space, index, block);
    }

    fn insert_from(&self, origin: Origin, space: Keyspace, index: u64, block: &T) {
        let bytes = cost(block);
        if bytes > self.full_bytes {
            return;
        }
        let mut shard = self.shard(space, index).lock();
        if shard.blocks.contains_key(&(space, index)) {
            return;
        }
        // A shrunken shard still takes one large block, which each of its messages would otherwise read again.
        shard.make_room(self.bytes_max.load(Ordering::Relaxed), origin, bytes);
        shard.blocks.insert((space, index), Cached { block: block.clone(), origin, referenced: false });
        let queue = &mut shard.queues[origin as usize];
        queue.order.push_back((space, index));
        queue.bytes += bytes;
    }

    /// Removes a stale entry.
    pub(crate) fn remove(&self, space: Keyspace, index: u64) {
        let mut shard = self.shard(space, index).lock();
        if let Some(cached) = shard.blocks.remove(&(space, index)) {
            let queue = &mut shard.queues[cached.origin as usize];
            queue.bytes -= cost(&cached.block);
            queue.order.retain(|key| *key != (space, index));
        }
    }

    /// Evicts all entries of a removed group.
    pub(crate) fn evict_group(&self, group: GroupId) {
        for shard in &self.shards {
            let Shard { blocks, queues } = &mut *shard.lock();
            for (_, cached) in blocks.extract_if(|(space, _), _| space.group == group) {
                queues[cached.origin as usize].bytes -= cost(&cached.block);
            }
            queues.iter_mut().for_each(|queue| queue.order.retain(|(space, _)| space.group != group));
        }
    }

    fn shard(&self, space: Keyspace, index: u64) -> &Mutex<Shard<T>> {
        // Groups and indexes are dense numbers: neighbors go to different shards.
        let mixed = index.wrapping_add(space.group.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32);
        &self.shards[usize::try_from(mixed % SHARDS as u64).unwrap_or(0)]
    }
}

impl<T: CacheValue> Shard<T> {
    /// Evicts until a block of `bytes` fits, or the shard is empty.
    fn make_room(&mut self, bytes_max: usize, origin: Origin, bytes: usize) {
        let read_share = (bytes_max / 2).min(READ_SHARE_BYTES_MAX / SHARDS);
        let newly_read = if origin == Origin::Read { bytes } else { 0 };
        loop {
            let [stored, read] = &mut self.queues;
            if stored.bytes + read.bytes + bytes <= bytes_max {
                return;
            }
            let is_over_share = read.bytes > 0 && read.bytes + newly_read > read_share;
            let queue = if is_over_share || stored.bytes == 0 { read } else { stored };
            let Some(key) = queue.order.pop_front() else { return };
            match self.blocks.get_mut(&key) {
                Some(cached) if cached.referenced => {
                    cached.referenced = false;
                    queue.order.push_back(key);
                }
                Some(cached) => {
                    queue.bytes -= cost(&cached.block);
                    self.blocks.remove(&key);
                }
                None => {}
            }
        }
    }
}

impl Storage {
    /// Limits the caches of blocks, summaries and offsets to a percentage of their configured sizes.
    pub fn set_cache_percent(&self, percent: usize) {
        self.cache().set_percent(percent);
        self.summaries().set_percent(percent);
        self.locations().set_percent(percent);
    }
}

fn cost(block: &impl CacheValue) -> usize {
    block.bytes() + OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn the_cache_stays_within_its_capacity_and_keeps_accessed_blocks() {
        let mut builder = BlockBuilder::default();
        builder.push(b"subject", b"", &[7; 1000]);
        let block = builder.finish(Timestamp(1));
        let space = Keyspace { group: GroupId(16), generation: 0 };
        let cache = BlockCache::new(SHARDS * 10 * cost(&block));

        for index in 0..400 {
            cache.insert(space, index, &block);
            assert!(cache.find(space, 0).is_some(), "block 0 is accessed constantly");
        }

        let held = (0..400).filter(|index| cache.find(space, *index).is_some()).count();
        assert!(held <= SHARDS * 10, "{held} blocks are held");
        assert!(cache.find(space, 399).is_some());
        for percent in [20, 100] {
            cache.set_percent(percent);
            (0..400).for_each(|index| cache.insert(space, index, &block));
            assert_eq!((0..400).filter(|index| cache.contains(space, *index)).count(), SHARDS * percent / 10);
        }
        cache.evict_group(space.group);
        assert!(cache.find(space, 399).is_none());
    }
}
