//! Cache of recently stored and recently read blocks, already parsed, and of their summaries. All streams of
//! a node share it.
//!
//! Eviction uses the second-chance (CLOCK) policy: a block that was accessed since the last pass survives
//! one more, so replaying a large stream does not evict the newest blocks, which many consumers read.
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
    order: VecDeque<(Keyspace, u64)>,
    bytes: usize,
}

impl<T> Default for Shard<T> {
    fn default() -> Self {
        Self { blocks: HashMap::new(), order: VecDeque::new(), bytes: 0 }
    }
}

struct Cached<T> {
    block: T,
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
        self.shards.iter().for_each(|shard| shard.lock().evict_to(bytes_max));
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
        let bytes = cost(block);
        if bytes > self.full_bytes {
            return;
        }
        let mut shard = self.shard(space, index).lock();
        if shard.blocks.contains_key(&(space, index)) {
            return;
        }
        shard.blocks.insert((space, index), Cached { block: block.clone(), referenced: false });
        shard.order.push_back((space, index));
        shard.bytes += bytes;
        // A shrunken shard still has room for one large block, which each of its messages would otherwise read again.
        shard.evict_to(self.bytes_max.load(Ordering::Relaxed).max(bytes));
    }

    /// Removes a stale entry.
    pub(crate) fn remove(&self, space: Keyspace, index: u64) {
        let mut shard = self.shard(space, index).lock();
        if let Some(cached) = shard.blocks.remove(&(space, index)) {
            shard.bytes -= cost(&cached.block);
            shard.order.retain(|key| *key != (space, index));
        }
    }

    /// Evicts all entries of a removed group.
    pub(crate) fn evict_group(&self, group: GroupId) {
        for shard in &self.shards {
            let shard = &mut *shard.lock();
            shard.blocks.retain(|(space, _), _| space.group != group);
            shard.order.retain(|(space, _)| space.group != group);
            shard.bytes = shard.blocks.values().map(|cached| cost(&cached.block)).sum();
        }
    }

    fn shard(&self, space: Keyspace, index: u64) -> &Mutex<Shard<T>> {
        // Groups and indexes are dense numbers: neighbors go to different shards.
        let mixed = index.wrapping_add(space.group.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32);
        &self.shards[usize::try_from(mixed % SHARDS as u64).unwrap_or(0)]
    }
}

impl<T: CacheValue> Shard<T> {
    fn evict_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some(key) = self.order.pop_front()
        {
            match self.blocks.get_mut(&key) {
                Some(cached) if cached.referenced => {
                    cached.referenced = false;
                    self.order.push_back(key);
                }
                Some(cached) => {
                    self.bytes -= cost(&cached.block);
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
