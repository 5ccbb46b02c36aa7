//! RocksDB configuration: one function per kind of table, each option with its reason.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompactionStyle, DBCompressionType, DBRecoveryMode,
    DEFAULT_COLUMN_FAMILY_NAME, LogLevel, Options as RocksOptions, UniversalCompactOptions,
};
use rustix::fs::OFlags;

use super::{POINTERS, refused};
use crate::engine::keys::Table;
use crate::error::Error;
use crate::options::{Options, Payloads};
use crate::values::AlignedBuffer;
use crate::write::space::now;

const MEBIBYTE: usize = 1 << 20;
/// The number of write-ahead log files kept for recycling. Eight did not lower publish latency, and made up
/// most of a small store.
const REUSED_LOGS: usize = 5;
/// One job flushes and one compacts. The others compact files that pile up during a compaction of many
/// gigabytes, which takes minutes. Otherwise RocksDB would reach its file limit and stall every write until
/// that one ends. A large server has several times as many.
const BACKGROUND_JOBS: i32 = 4;
/// Bounds for the rate limit of background writes. A disk that measures slow may just have been busy, and
/// none needs more than the maximum.
const RATE_MIN: u64 = 640 << 20;
const RATE_MAX: u64 = 16 << 30;
/// The refill period of the rate limiter.
const RATE_PERIOD_US: i64 = 10_000;
/// Compactions get priority over flushes once in this many refills. RocksDB's default.
const RATE_FAIRNESS: i32 = 10;
/// The number of 1 MiB writes that measure the disk's throughput, which takes some milliseconds.
const PROBE_WRITES: usize = 2;
/// The first nine bytes of a key identify its group, also in the redundant rows, which start with a table's number.
/// The Rust binding has no setter for this option.
const INSERT_HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.9";
/// Drops the cached blocks of a table file that a compaction deletes. Otherwise they fill the cache, however small the
/// store is. RocksDB's documentation suggests this value, and the Rust binding has no setter for it.
const UNCACHE_DELETED_FILES: &str = "uncache_aggressiveness=300";
/// The oldest RocksDB that is safe with these options, and an option that it introduced, because the C API does not tell
/// the version. Before 9.2, insert hints with range deletes corrupt data. Before 9.6, a failed write can delete the manifest
/// or duplicate log records. Before 9.10, a compaction can drop a key while a snapshot is open. `deploy/lib/environment` has
/// the version too.
const OLDEST_LIBRARY: (&str, &str) = ("9.11", "track_and_verify_wals=false");
/// The newest major and minor version that the wipe was reviewed for (broker/design/value-log.md). `Cargo.toml` pins the
/// bundled one, and `deploy/lib/environment` has the version too.
const NEWEST_LIBRARY: (u32, u32) = (11, 8);

/// Refuses to touch the store in `dir` with a RocksDB from `ROCKSDB_LIB_DIR` that is too old or too new.
pub(crate) fn check_library(dir: &Path) -> Result<(), Error> {
    require_library(dir, OLDEST_LIBRARY)?;
    refuse_newer_library(dir, &String::from_utf8_lossy(&std::fs::read("/proc/self/maps").unwrap_or_default()))
}

/// The process's memory `mappings` have the full name of a shared library, which may have been replaced since the build.
fn refuse_newer_library(dir: &Path, mappings: &str) -> Result<(), Error> {
    let Some((_, version)) = mappings.split_once("/librocksdb.so.") else { return Ok(()) };
    let mut numbers = version.split(['.', ' ', '\n']).map(|number| number.parse::<u32>().unwrap_or(0));
    let (major, minor) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if (major, minor) <= NEWEST_LIBRARY {
        return Ok(());
    }
    let reason = format!(
        "this program is linked to RocksDB {major}.{minor}, with which a secure delete may corrupt it; build with {}.{} in \
         ROCKSDB_LIB_DIR, or without that variable",
        NEWEST_LIBRARY.0, NEWEST_LIBRARY.1
    );
    Err(refused(dir, reason))
}

fn require_library(dir: &Path, (version, option): (&str, &str)) -> Result<(), Error> {
    RocksOptions::default().get_options_from_string(option).map(drop).map_err(|_| {
        let reason = format!(
            "this program is linked to a RocksDB before {version}, which can corrupt it; build with a newer one in \
             ROCKSDB_LIB_DIR, or without that variable"
        );
        refused(dir, reason)
    })
}

/// The options that decide what recovery finds. Verification and the real open must agree on them.
pub(super) fn read_only_options() -> RocksOptions {
    let mut db = RocksOptions::default();
    // Replay up to the first invalid record: after a power failure the unsynced tail may have holes, and
    // refusing to start would lose a healthy node. This mode cannot detect the loss of *synced* writes, so
    // the sync mark (mark.rs) checks that. `track_and_verify_wals` stays off because it misjudges recycled
    // files; wal.rs finds the tears instead.
    db.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    db.set_paranoid_checks(true);
    // Replays read files in order: let the kernel read ahead.
    db.set_advise_random_on_open(false);
    db.set_max_open_files(512);
    // With that limit, an open loads only a few files. The default starts 15 threads for each column family.
    db.set_max_file_opening_threads(1);
    db
}

/// For a read-only instance that opens although table files are unreadable. It also skips corrupt records of the
/// write-ahead log, so the log must not have a tear.
pub(super) fn lenient_options() -> RocksOptions {
    let mut db = read_only_options();
    db.set_paranoid_checks(false);
    db
}

pub(super) fn database_options(dir: &Path, options: &Options) -> RocksOptions {
    // RocksDB inserts concurrently only within a group of writes, which by default ends an eighth of a MiB after a small one.
    // Its writers would also spin while they wait for their group.
    let group = format!(
        "max_write_batch_group_size_bytes={};enable_write_thread_adaptive_yield=false",
        options.batch_bytes
    );
    let mut db = read_only_options().get_options_from_string(group).expect("RocksDB has this option");
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    db.set_max_background_jobs(BACKGROUND_JOBS * options.scale().div_ceil(2) as i32);
    // Overwriting an existing file changes neither its extents nor its size, so an fsync writes only data.
    // That takes about half the time and CPU of one that also commits the file system's journal.
    db.set_recycle_log_file_num(REUSED_LOGS);
    // The tables share the log and are flushed together when their memtables reach this size. So a log file
    // is free after one flush, and is about as long as the next one that recycles it. With separate flushes,
    // an idle table pinned many files, and tables that filled at the same rate produced files of a few
    // kilobytes, which had to grow again.
    db.set_atomic_flush(true);
    db.set_db_write_buffer_size(options.write_buffer_bytes);
    // The default of 4 MiB would be most of an empty store.
    db.set_manifest_preallocation_size(MEBIBYTE);
    let probe = dir.join("disk-probe");
    let disk = open_direct(&probe);
    if disk.is_ok() {
        // Flushes and compactions write bulk data that is not read soon. Leave the page cache to consumers.
        db.set_use_direct_io_for_flush_and_compaction(true);
    }
    db.set_compaction_readahead_size(2 * MEBIBYTE);
    // Spreads the write-back of table files, so that the log's fsync does not queue behind it.
    db.set_bytes_per_sync(MEBIBYTE as u64);
    // A memtable flushed at full disk speed delays every concurrent fsync, by 100 ms or more on a disk of
    // about 300 MB/s. So background writes are rate limited, in steps of 10 ms. They start at a twentieth of
    // the limit, which is a tenth of the disk's throughput, and get 5 % more for every second in which they
    // used their whole budget. Flushes have priority over compactions.
    let takes = disk.and_then(|disk| bytes_per_second(&disk)).unwrap_or(0);
    let limit = takes.saturating_mul(2).clamp(RATE_MIN, RATE_MAX);
    let _ = std::fs::remove_file(&probe);
    db.set_auto_tuned_ratelimiter(i64::try_from(limit).unwrap_or(i64::MAX), RATE_PERIOD_US, RATE_FAIRNESS);
    // RocksDB's own log is for its developers; ours has what operators need.
    db.set_log_level(LogLevel::Warn);
    db.set_max_log_file_size(MEBIBYTE);
    db.set_keep_log_file_num(2);
    db.set_stats_dump_period_sec(0);
    db
}

/// Tests for direct I/O. In-memory file systems reject it, and RocksDB would fail its first flush.
fn open_direct(path: &Path) -> io::Result<File> {
    let flags = i32::try_from((OFlags::DIRECT | OFlags::DSYNC).bits()).unwrap_or(0);
    OpenOptions::new().write(true).create(true).truncate(true).custom_flags(flags).open(path)
}

/// Measures the disk's throughput with synchronous writes.
fn bytes_per_second(file: &File) -> io::Result<u64> {
    let mut buffer = AlignedBuffer::default();
    let piece = buffer.fill(&[&vec![0; MEBIBYTE]]);
    let begun = now();
    for at in 0..PROBE_WRITES {
        file.write_all_at(piece, (at * MEBIBYTE) as u64)?;
    }
    let nanos = begun.elapsed().as_nanos().max(1);
    let bytes = (PROBE_WRITES * MEBIBYTE) as u128;
    Ok(u64::try_from(bytes * 1_000_000_000 / nanos).unwrap_or(u64::MAX))
}

/// All column families, with one block cache.
pub(super) fn families(options: &Options) -> Vec<ColumnFamilyDescriptor> {
    let cache = Cache::new_lru_cache(options.block_cache_bytes);
    let table =
        |table: Table| ColumnFamilyDescriptor::new(table.name(), family_options(table, options, &cache));
    let mut families = Vec::from(Table::ALL.map(table));
    families.push(ColumnFamilyDescriptor::new(POINTERS, places_options(options, &cache)));
    families.push(ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, append_options(options)));
    families
}

/// Options common to all column families.
fn default_options(options: &Options) -> RocksOptions {
    let mut family = RocksOptions::default();
    // One memtable of this size also triggers a flush of all. RocksDB preallocates a tenth more for a new log
    // file.
    family.set_write_buffer_size(options.write_buffer_bytes / 3 * 2);
    // Writes continue while the other memtables are being flushed.
    family.set_max_write_buffer_number(5);
    family.get_options_from_string(UNCACHE_DELETED_FILES).expect("RocksDB has this option")
}

/// Options common to the column families that appends write to. They suffice for RocksDB's mandatory default
/// family, which holds only the redundant rows.
///
/// A group's next row belongs beside its last one. By default a memtable remembers only the position of the very last
/// insert, so it searches its skip list from the top whenever groups alternate. These remember a position for each
/// group, in about 250 bytes.
fn append_options(options: &Options) -> RocksOptions {
    default_options(options).get_options_from_string(INSERT_HINTS).expect("RocksDB has this option")
}

fn family_options(table: Table, options: &Options, cache: &Cache) -> RocksOptions {
    let mut family = match table {
        Table::Entries | Table::Blocks | Table::HardState => append_options(options),
        Table::BlockIndex | Table::Kept | Table::State | Table::Node => default_options(options),
    };
    let mut blocks = table_options(cache);
    match table {
        Table::Blocks => bulk_table(&mut family, &mut blocks, options),
        Table::Entries => log_table(&mut family, &mut blocks),
        Table::Kept | Table::State | Table::BlockIndex => row_table(&mut family, &mut blocks),
        // A handful of rows per group at most.
        Table::HardState | Table::Node => {}
    }
    family.set_block_based_table_factory(&blocks);
    family
}

/// Options for value pointers, which are small and sequential like log entries.
fn places_options(options: &Options, cache: &Cache) -> RocksOptions {
    let mut family = append_options(options);
    let mut blocks = table_options(cache);
    log_table(&mut family, &mut blocks);
    blocks.set_bloom_filter(10.0, false);
    family.set_block_based_table_factory(&blocks);
    family
}

fn table_options(cache: &Cache) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_format_version(6);
    // Index and filter blocks of large tables are counted against the cache, so that memory stays bounded.
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks
}

/// Large values, written in order per group and deleted by range. Tuned for low write amplification.
fn bulk_table(family: &mut RocksOptions, blocks: &mut BlockBasedOptions, options: &Options) {
    // Few large allocations for values of up to a MiB.
    family.set_arena_block_size((options.write_buffer_bytes / 16).clamp(MEBIBYTE, 8 * MEBIBYTE));
    universal(family, 100);
    if options.payloads == Payloads::BlobFiles {
        family.set_enable_blob_files(true);
        family.set_min_blob_size(512);
        family.set_blob_file_size(128 * MEBIBYTE as u64);
        family.set_enable_blob_gc(true);
    }
    // Payloads are often compressed already; compressing is a stream's choice.
    family.set_compression_type(DBCompressionType::None);
    // A value is usually larger than this, so that a table block is one value.
    blocks.set_block_size(16 * 1024);
    // A point read checks every sorted run whose range covers the group; the filter narrows that to one.
    blocks.set_bloom_filter(10.0, false);
}

/// Small values, appended, purged by range soon after.
fn log_table(family: &mut RocksOptions, blocks: &mut BlockBasedOptions) {
    universal(family, 100);
    family.set_compression_type(DBCompressionType::Lz4);
    blocks.set_block_size(16 * 1024);
}

/// Small rows that are replaced and deleted at random.
fn row_table(family: &mut RocksOptions, blocks: &mut BlockBasedOptions) {
    // Each flush produces a file of a few MiB. Compacting twelve of them costs no more than four larger ones.
    family.set_level_zero_file_num_compaction_trigger(12);
    family.set_level_compaction_dynamic_level_bytes(true);
    family.set_compression_type(DBCompressionType::Lz4);
    // Acked and expired rows leave runs of tombstones that every seek would step over.
    family.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
    blocks.set_block_size(8 * 1024);
    blocks.set_bloom_filter(10.0, false);
}

/// Universal compaction writes each byte a few times, where leveled compaction writes it ten to thirty times.
/// The price is temporary space, bounded by `amplification_percent`.
fn universal(family: &mut RocksOptions, amplification_percent: i32) {
    family.set_compaction_style(DBCompactionStyle::Universal);
    let mut universal = UniversalCompactOptions::default();
    universal.set_max_size_amplification_percent(amplification_percent);
    // Merging two runs at a time rewrites the older one too often when flushes are alike in size.
    universal.set_min_merge_width(4);
    family.set_universal_compaction_options(&universal);
    // Files small enough that a purged stream's files can be dropped whole.
    family.set_target_file_size_base(64 * MEBIBYTE as u64);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::rocks::database::{Database, family_names};

    #[test]
    fn a_library_that_lacks_an_option_of_the_required_version_is_refused() {
        let dir = Path::new("store");

        let refusal = require_library(dir, ("99.1", "option_of_the_future=false")).unwrap_err();

        assert!(refusal.to_string().contains("a RocksDB before 99.1"), "{refusal}");
        check_library(dir).unwrap();
    }

    #[test]
    fn a_shared_library_of_a_later_minor_version_is_refused() {
        let (major, minor) = NEWEST_LIBRARY;
        let is_accepted = |version: String| {
            let mappings = format!("7f00-7f10 r-xp 00000000 08:01 42 /lib/librocksdb.so.{version}\n");
            refuse_newer_library(Path::new("store"), &mappings).is_ok()
        };

        assert!(is_accepted(format!("{major}.{minor}.9")));
        assert!(is_accepted(format!("{}.99.0", major - 1)));
        assert!(!is_accepted(format!("{major}.{}.0", minor + 1)));
        assert!(!is_accepted(format!("{}", major + 1)));
    }

    #[test]
    fn the_families_of_an_append_have_insert_hints_and_keep_the_common_options() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::default();

        drop(Database::open(dir.path(), &options).unwrap());

        let names = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name());
        let newest = names.filter(|name| name.to_string_lossy().starts_with("OPTIONS-")).max().unwrap();
        let in_effect = std::fs::read_to_string(dir.path().join(newest)).unwrap();
        let count = |option: &str| in_effect.lines().filter(|line| line.trim() == option).count();
        assert_eq!(count(INSERT_HINTS), 5);
        let memtable_size = format!("write_buffer_size={}", options.write_buffer_bytes / 3 * 2);
        assert_eq!(count(UNCACHE_DELETED_FILES), family_names().count());
        assert_eq!(count(&memtable_size), family_names().count());
    }
}
