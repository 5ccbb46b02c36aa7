//! Memory and disk limits of a node's storage.

use std::time::Duration;

use crate::encryption::Encryption;

/// Memory and disk bounds of one node's storage. The defaults let three nodes run on one small machine:
/// together about 200 MiB each under full load.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Cache of RocksDB's table blocks. Default 32 MiB.
    pub block_cache_bytes: usize,
    /// Memtables of all tables together. Default 24 MiB, which takes about 16 MiB of the write-ahead log. A
    /// larger value means fewer and larger flushes, and calls for a larger `prepared_log_bytes`.
    pub write_buffer_bytes: usize,
    /// The newest log entries of all groups, kept in memory for followers and for readers that restart.
    /// Default 32 MiB; any more is only for entries that are not applied yet. Up to half as much is kept in idle buffers for the
    /// next blocks.
    pub tail_bytes: usize,
    /// Cache of parsed message blocks for consumers: those read recently, and those stored on their stream's
    /// leader. Default 64 MiB.
    pub read_cache_bytes: usize,
    /// Cache of the summaries of recently stored or scanned blocks. Default 16 MiB, which covers ten
    /// gigabytes of 1 KiB messages on a few subjects. These can then be removed from their streams without a
    /// disk read. The cache of block index rows has the same size.
    pub summary_cache_bytes: usize,
    /// Cache of record offsets in large blocks, for single-message reads: 4 bytes per message. Default
    /// 16 MiB.
    pub offset_cache_bytes: usize,
    /// Capacity of the writer's queue. Default 32 MiB. When it is full, an append blocks its thread.
    pub queue_bytes: usize,
    /// Maximum size of one write, to RocksDB or to the value log. Default 8 MiB; larger delays the first callback, smaller syncs more often.
    pub batch_bytes: usize,
    /// The longest write that counts as quick. Only a series of quick writes lets a caller
    /// [write itself](crate::Storage::claim_write), and a disk whose syncs usually take longer counts as slow, so that they
    /// may overlap. Default 0.5 ms; beyond that, a wake-up hardly matters.
    pub quick_write: Duration,
    /// A synced write with fewer bytes of blocks commits them in RocksDB, with one fsync instead of two. They move to the
    /// value log later. Default 128 KiB; beyond that, writing them twice costs more than the second fsync. On a slow disk,
    /// one block of under four times this size does not count.
    pub inline_write_bytes: usize,
    /// Where message blocks are stored. Default [`Payloads::ValueLog`].
    pub payloads: Payloads,
    /// Maximum size of a value log segment. A segment is full at an eighth of the log's size or a 64th of the
    /// disk's, but at no less than an eighth of this. Default 128 MiB; smaller reclaims space sooner, larger
    /// needs fewer open files.
    pub value_segment_bytes: u64,
    /// The size up to which a write-ahead log file is preallocated ahead of the writes, so that they overwrite the
    /// file instead of growing it. Default 16 MiB; 0 disables this.
    pub prepared_log_bytes: usize,
    /// Free disk space below which messages are refused. Default 256 MiB, never less than 64 MiB: queued and
    /// buffered writes and running compactions must still fit, or the storage fails until it is restarted.
    /// Large value log segments raise it by the room to copy one.
    pub reserve_bytes: u64,
    /// The cores that the server may use, which the numbers of threads follow. Default 1.
    pub cores: usize,
    /// Whether other servers can refill this store. If so, a store that cannot be opened or has lost synced
    /// writes is set aside and replaced. Default false, which refuses such a store.
    pub has_peers: bool,
    /// The key of an encrypted store. A store that is not encrypted yet is converted when it is opened. Default:
    /// none, which refuses an encrypted store. In-memory disks ignore it.
    pub encryption: Option<Encryption>,
}

/// Where message blocks are stored. A store can be opened with any variant, whichever it was written with.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Payloads {
    /// In RocksDB like everything else.
    Tables,
    /// In RocksDB, with large values in its blob files. Exists for comparison in benchmarks.
    BlobFiles,
    /// Large writes in the value log, small ones in RocksDB.
    #[default]
    ValueLog,
}

/// The minimum disk reserve, regardless of the configuration.
pub(crate) const RESERVE_BYTES_MIN: u64 = 64 << 20;

/// Smaller memtables would be flushed as soon as each table has allocated its first arena block.
const WRITE_BUFFER_BYTES_MIN: usize = 4 << 20;

/// Larger memtables make a restart slower, and gain only on a server that writes gigabytes a second.
const WRITE_BUFFER_GROWTH_MAX: usize = 4;
/// Memtables grow only as far as this fraction of the caches' sum.
const WRITE_BUFFER_SHARE: usize = 24;

/// Several times the entries that a cluster has in flight.
const TAIL_BYTES_MAX: usize = 128 << 20;

/// One thread writes about a gigabyte of blocks a second, which is what this many cores can publish.
const CORES_PER_BULK_THREAD: usize = 4;
pub(crate) const BULK_THREADS_MAX: usize = 8;
/// With fewer cores, one thread writes all that they can publish.
const DIVIDING_CORES_MIN: usize = 8;
const PARTS_MAX: usize = 16;
/// Each step of the [scale](Options::scale) needs this much of memtables, which hold a dozen batches of small blocks.
const WRITE_BUFFER_BYTES_PER_SCALE: usize = 12 << 20;

impl Options {
    /// The factor by which batches, buffers and windows exceed those of a small server. Both its cores and its memory must allow it.
    pub(crate) fn scale(&self) -> usize {
        (self.write_buffer_bytes / WRITE_BUFFER_BYTES_PER_SCALE).clamp(1, self.parts_max())
    }

    /// The most parts of a round, and the threads that write them.
    pub(crate) fn parts_max(&self) -> usize {
        if self.cores < DIVIDING_CORES_MIN { 1 } else { (self.cores / 2).min(PARTS_MAX) }
    }

    /// The threads that append large blocks to the value log.
    pub(crate) fn bulk_threads(&self) -> usize {
        (self.cores / CORES_PER_BULK_THREAD).clamp(1, BULK_THREADS_MAX)
    }

    /// The sum of the caches and memtables.
    #[must_use]
    pub(crate) fn cache_bytes(&self) -> usize {
        self.clone().caches().into_iter().map(|bytes| *bytes).sum::<usize>() + self.write_buffer_bytes
    }

    /// Scales the caches and memtables to this sum. The memtables shrink in proportion, but grow only on a large server.
    /// Of what the tail would take beyond its limit, the read cache makes better use.
    #[must_use]
    pub fn with_cache_bytes(mut self, total: usize) -> Self {
        let scaled = |bytes: usize, to: usize, from: usize| {
            usize::try_from(bytes as u128 * to as u128 / from.max(1) as u128).unwrap_or(usize::MAX)
        };
        let (old_total, old_memtables) = (self.cache_bytes(), self.write_buffer_bytes);
        let largest = (total / WRITE_BUFFER_SHARE)
            .clamp(old_memtables, old_memtables.saturating_mul(WRITE_BUFFER_GROWTH_MAX));
        let memtables = scaled(old_memtables, total, old_total).max(WRITE_BUFFER_BYTES_MIN).min(largest);
        self.write_buffer_bytes = memtables;
        self.prepared_log_bytes = scaled(self.prepared_log_bytes, memtables, old_memtables);
        for bytes in self.caches() {
            *bytes = scaled(*bytes, total.saturating_sub(memtables), old_total - old_memtables);
        }
        self.read_cache_bytes += self.tail_bytes.saturating_sub(TAIL_BYTES_MAX);
        self.tail_bytes = self.tail_bytes.min(TAIL_BYTES_MAX);
        self
    }

    fn caches(&mut self) -> [&mut usize; 5] {
        [
            &mut self.block_cache_bytes,
            &mut self.tail_bytes,
            &mut self.read_cache_bytes,
            &mut self.summary_cache_bytes,
            &mut self.offset_cache_bytes,
        ]
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            block_cache_bytes: 32 << 20,
            write_buffer_bytes: 24 << 20,
            tail_bytes: 32 << 20,
            read_cache_bytes: 64 << 20,
            summary_cache_bytes: 16 << 20,
            offset_cache_bytes: 16 << 20,
            queue_bytes: 32 << 20,
            batch_bytes: 8 << 20,
            quick_write: Duration::from_micros(500),
            inline_write_bytes: 128 << 10,
            payloads: Payloads::default(),
            value_segment_bytes: 128 << 20,
            prepared_log_bytes: 16 << 20,
            reserve_bytes: 256 << 20,
            cores: 1,
            has_peers: false,
            encryption: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_follow_the_cores_and_sizes_also_need_the_memory() {
        let sizes = |cores, cache_mib: usize| {
            let options = Options { cores, ..Options::default().with_cache_bytes(cache_mib << 20) };
            [options.bulk_threads(), options.parts_max(), options.scale()]
        };

        assert_eq!(sizes(2, 8192), [1, 1, 1]);
        assert_eq!(sizes(8, 8192), [2, 4, 4]);
        assert_eq!(sizes(32, 64), [8, 16, 1]);
        assert_eq!(sizes(192, 8192), [8, 16, 8]);
    }

    #[test]
    fn caches_scale_to_their_sum_and_memtables_stay_within_bounds() {
        assert_eq!(Options::default().with_cache_bytes(184 << 20), Options::default());
        for (total, memtables) in [(16, 4), (92, 12), (512, 24), (1152, 48), (1 << 20, 96)] {
            let (total, memtables) = (total << 20, memtables << 20);
            let options = Options::default().with_cache_bytes(total);

            assert!((total - 5..=total).contains(&options.cache_bytes()), "{options:?}");
            assert_eq!(options.write_buffer_bytes, memtables);
        }
    }
}
