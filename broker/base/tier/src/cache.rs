//! Hot path: decrypted frames in memory, shared by all streams of a node. One short lock per block.
//!
//! A frame has a slot from the start of its fetch, so concurrent readers share one request. The least recently used frames
//! are evicted, except those that a reader holds through a [`Fetch`]. Otherwise, readers under memory pressure could evict
//! each other's frames before any of them got to read.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use levee_protocol::record::Block;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

use crate::format::Blocks;
use crate::{Error, Object, metrics};

/// The approximate memory of an entry besides its frame.
const ENTRY_BYTES: u64 = 512;

/// An object's name and a frame's index.
type Key = (Arc<str>, usize);

pub(crate) struct Cache {
    state: Mutex<State>,
    pub(crate) bytes_max: u64,
}

#[derive(Default)]
struct State {
    entries: HashMap<Key, Entry>,
    /// The keys by the time of their last use.
    order: BTreeMap<u64, Key>,
    time: u64,
    /// Includes the frames that are being fetched.
    bytes: u64,
}

struct Entry {
    slot: Arc<Slot>,
    bytes: u64,
    used_at: u64,
}

/// One frame, or the error of its fetch. Empty while the request is in flight.
#[derive(Default)]
pub(crate) struct Slot {
    pub(crate) fetched: SetOnce<Result<Blocks, Error>>,
    /// Whether a reader got a block of it.
    pub(crate) is_used: AtomicBool,
    /// How many frames in a row were read before it.
    pub(crate) run: AtomicU32,
}

/// A block from the cache.
pub struct Hit {
    /// The block's id.
    pub id: u64,
    /// The block.
    pub block: Block,
    /// Whether this was the first read of its frame, which is when to call [`crate::Tier::read_ahead`].
    pub is_first_use: bool,
}

/// A fetch that runs in the background, or has ended. Its frame stays cached while this is held.
#[derive(Clone)]
pub struct Fetch(pub(crate) Arc<Slot>);

impl Fetch {
    /// Waits until the frame is cached. Cancel safe.
    pub async fn wait(&self) -> Result<(), Error> {
        self.0.fetched.wait().await.as_ref().map(drop).map_err(Clone::clone)
    }

    pub(crate) fn failed(error: Error) -> Self {
        Self(Arc::new(Slot { fetched: SetOnce::new_with(Some(Err(error))), ..Slot::default() }))
    }
}

impl Slot {
    /// The memory that the fetched frame takes besides its stored bytes.
    pub(crate) fn decompressed_bytes(&self) -> u64 {
        let blocks = self.fetched.get().into_iter().flatten().flatten();
        blocks.map(|(_, block)| block.decompressed_bytes() as u64).sum()
    }

    /// The first block of the fetched frame with at least this id.
    pub(crate) fn hit(&self, id: u64) -> Option<Hit> {
        let blocks = self.fetched.get()?.as_ref().ok()?;
        let (id, block) = blocks.get(blocks.partition_point(|(found, _)| *found < id))?.clone();
        Some(Hit { id, block, is_first_use: !self.is_used.swap(true, Ordering::Relaxed) })
    }
}

impl Cache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { state: Mutex::default(), bytes_max }
    }

    /// A frame's slot, without counting as a use.
    pub(crate) fn peek(&self, object: &Object, frame: usize) -> Option<Arc<Slot>> {
        self.state.lock().entries.get(&key(object, frame)).map(|entry| Arc::clone(&entry.slot))
    }

    /// A frame's slot, and whether it is new. The caller must fill a new one.
    pub(crate) fn slot(&self, object: &Object, frame: usize) -> (Arc<Slot>, bool) {
        let key = key(object, frame);
        let state = &mut *self.state.lock();
        state.time += 1;
        if let Some(entry) = state.entries.get_mut(&key) {
            state.order.remove(&std::mem::replace(&mut entry.used_at, state.time));
            state.order.insert(state.time, key);
            return (Arc::clone(&entry.slot), false);
        }
        let (slot, range) = (Arc::<Slot>::default(), object.range(frame));
        let bytes = ENTRY_BYTES + range.end - range.start;
        let entry = Entry { slot: Arc::clone(&slot), bytes, used_at: state.time };
        state.bytes += entry.bytes;
        state.order.insert(state.time, key.clone());
        state.entries.insert(key, entry);
        state.evict_to(self.bytes_max);
        (slot, true)
    }

    /// Counts the decompressed blocks of a frame that was just fetched.
    pub(crate) fn count_decompressed(&self, object: &Object, frame: usize) {
        let state = &mut *self.state.lock();
        let Some(entry) = state.entries.get_mut(&key(object, frame)) else { return };
        let bytes = entry.slot.decompressed_bytes();
        entry.bytes += bytes;
        state.bytes += bytes;
        state.evict_to(self.bytes_max);
    }

    /// Removes a frame whose fetch failed, so that the next reader tries again.
    pub(crate) fn remove(&self, object: &Object, frame: usize) {
        self.state.lock().remove(&key(object, frame));
    }

    /// Removes the frames of a deleted object.
    pub(crate) fn remove_object(&self, name: &str) {
        let mut state = self.state.lock();
        let keys: Vec<Key> = state.entries.keys().filter(|key| *key.0 == *name).cloned().collect();
        keys.iter().for_each(|key| state.remove(key));
    }
}

impl State {
    fn evict_to(&mut self, bytes_max: u64) {
        let mut from = 0;
        while self.bytes > bytes_max {
            let is_free = |key: &Key| Arc::strong_count(&self.entries[key].slot) == 1;
            let Some((used_at, key)) = self.order.range(from..).find(|(_, key)| is_free(key)) else { break };
            from = *used_at;
            self.remove(&key.clone());
        }
        metrics::cache_size(self.bytes);
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.entries.remove(key) {
            self.order.remove(&entry.used_at);
            self.bytes -= entry.bytes;
            metrics::cache_size(self.bytes);
        }
    }
}

fn key(object: &Object, frame: usize) -> Key {
    (Arc::clone(&object.name), frame)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Frame, ObjectLayout};

    #[test]
    fn the_least_recently_used_frame_that_no_reader_holds_is_evicted() {
        let frames = (1..=5).map(|n| Frame { last_id: n, end: n * 100 }).collect();
        let object = Object::new("o", ObjectLayout { key: [0; 32], frames });
        let cache = Cache::new(3 * (ENTRY_BYTES + 100));

        let _held = cache.slot(&object, 0);
        for frame in [1, 2, 1, 3] {
            cache.slot(&object, frame);
        }

        assert_eq!([0, 1, 2, 3].map(|frame| cache.peek(&object, frame).is_some()), [true, true, false, true]);
        cache.remove_object("o");
        assert_eq!(cache.state.lock().bytes, 0);
    }
}
