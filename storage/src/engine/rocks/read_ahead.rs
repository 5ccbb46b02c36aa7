//! Reads ahead along a stream's pointers, because the next bytes of a segment may belong to other streams
//! (broker/design/value-log.md).
//!
//! As in the kernel, a single miss of the page cache reads nothing ahead, and each miss that continues it doubles a window. A read
//! that is known to hit the cache does not get here.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::RocksEngine;
use crate::engine::keys::{self, KeyRange, Keyspace};
use crate::engine::{Cursor, Scan};
use crate::values::{Segment, ValuePointer};

const WINDOW_BYTES_MIN: u64 = 64 << 10;
const WINDOW_BYTES_MAX: u64 = 1 << 20;
/// A window has at most one block for this many of its bytes, which bounds the pointers that one miss reads.
const BYTES_PER_BLOCK: u64 = 256;
/// A miss continues a window within this many log indexes. Those in between are other entries, removed, or cached.
const DISTANCE_MAX: u64 = 4096;
/// Beyond this many windows, the oldest is forgotten.
const WINDOWS_MAX: usize = 256;

type Prefix = [u8; Keyspace::PREFIX_BYTES];

/// What was last read ahead for each reader, newest first.
#[derive(Default)]
pub(super) struct Windows(VecDeque<Window>);

struct Window {
    space: Prefix,
    indexes: RangeInclusive<u64>,
    bytes: u64,
}

impl Windows {
    /// Returns the size of the next window, if the miss calls for one.
    fn on_miss(&mut self, space: Prefix, index: u64) -> Option<u64> {
        let is_near = |window: &Window| {
            window.space == space
                && (*window.indexes.start()..=window.indexes.end().saturating_add(DISTANCE_MAX))
                    .contains(&index)
        };
        let Some(at) = self.0.iter().position(is_near) else {
            self.add(Window { space, indexes: index..=index, bytes: 0 });
            return None;
        };
        if self.0[at].indexes.contains(&index) {
            return None;
        }
        self.0.remove(at).map(|window| (2 * window.bytes).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX))
    }

    fn add(&mut self, window: Window) {
        self.0.truncate(WINDOWS_MAX - 1);
        self.0.push_front(window);
    }
}

impl RocksEngine {
    /// Reads the value of the block with this key.
    pub(super) fn read_value(&self, key: &[u8], segment: &Segment, place: ValuePointer) -> io::Result<Bytes> {
        segment.read_with(place, &|| self.read_ahead(key))
    }

    /// Like [`Self::read_value`], but always through the page cache.
    pub(super) fn read_shared_value(
        &self,
        key: &[u8],
        segment: &Segment,
        place: ValuePointer,
    ) -> io::Result<Bytes> {
        segment.read_buffered(place, &|| {
            // The scan itself reads ahead of a large block.
            if !segment.is_read_directly(place) {
                self.read_ahead(key);
            }
        })
    }

    /// Handles a block that missed the page cache. Errors are left to the reads that follow.
    pub(super) fn read_ahead(&self, key: &[u8]) {
        let Some((&space, index)) =
            key.first_chunk::<{ Keyspace::PREFIX_BYTES }>().zip(keys::trailing_number(key))
        else {
            return;
        };
        let Some(bytes) = self.windows.lock().on_miss(space, index) else { return };
        let range = KeyRange { from: key.to_vec(), to: [&space[..], &[u8::MAX; 8]].concat() };
        let db = self.db();
        let (mut rows, mut last) = (db.rows(db.pointers(), &range, Scan::Forward), index);
        let places = std::iter::from_fn(|| {
            let (key, row) = rows.next().ok()??;
            last = keys::trailing_number(key)?;
            ValuePointer::decode(row)
        });
        self.values.prefetch(places.take((bytes / BYTES_PER_BLOCK) as usize), bytes);
        self.windows.lock().add(Window { space, indexes: index..=last, bytes });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::Table;
    use crate::engine::{Durability, Engine, View, WriteSet};
    use crate::options::Options;

    const SPACE: Keyspace = Keyspace { group: GroupId(16), generation: 0 };

    /// An engine in which 100 streams take turns with 100 blocks each.
    fn interleaved(dir: &std::path::Path) -> RocksEngine {
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir, &options, &Arc::default()).unwrap();
        engine.move_small_blocks(&mut |_| Ok(())).unwrap();
        let mut set = WriteSet::default();
        for at in 0..10_000 {
            let space = Keyspace { group: GroupId(at % 100), generation: 0 };
            set.put(Table::Blocks, space.numbered(at / 100), vec![7; 1024].into());
        }
        engine.write(set, Durability::Ordered).unwrap();
        engine
    }

    #[test]
    fn the_window_doubles_while_misses_continue_it_and_ends_with_its_stream() {
        let dir = tempfile::tempdir().unwrap();
        let engine = interleaved(dir.path());

        let windows = [0, 1, 2, 17, 49].map(|index| {
            engine.read_ahead(&SPACE.numbered(index));
            engine.windows.lock().0[0].indexes.clone()
        });

        assert_eq!(windows, [0..=0, 1..=16, 1..=16, 17..=48, 49..=99]);
    }

    #[test]
    fn a_cold_replay_does_not_read_the_blocks_of_other_streams() {
        let dir = tempfile::tempdir().unwrap();
        let engine = interleaved(dir.path());
        let read_bytes = || -> u64 {
            let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
        };
        let replay = || {
            engine.values.segments().values().for_each(|segment| segment.evict());
            let before = read_bytes();
            let mut blocks = engine.scan(Table::Blocks, &SPACE.range(), Scan::Bulk);
            assert_eq!(std::iter::from_fn(|| blocks.next().unwrap().map(drop)).count(), 100);
            read_bytes() - before
        };

        // The first one may also load pages of this program.
        let bytes = replay().min(replay());

        assert!(bytes < 2 << 20, "{bytes} bytes for 100 pages");
    }
}
