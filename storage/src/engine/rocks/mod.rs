//! The production engine: one RocksDB per node with one write-ahead log and a column family per table, plus
//! the value log for blocks.
//!
//! A block is either in its table or in the value log, with a pointer in the column family `places`, but
//! never in both. Small writes go to the table, where they cost one fsync instead of two, and
//! `inline.rs` moves their blocks later.

mod bulk;
mod cleaning;
mod counting;
mod cursor;
mod database;
mod inline;
mod inline_blocks;
mod lost_values;
mod read_ahead;
mod redundant;
mod salvage;
mod scan;
mod setup;
mod state_file;
mod verify;
mod wal;
mod wal_space;
mod wal_sync;
mod wal_wipe;
mod wipe;
mod write;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use parking_lot::{Mutex, RwLock};
use rocksdb::{LiveFile, Snapshot};

use self::cursor::{BlocksCursor, RocksCursor, ValueReader, read_options};
use self::database::Database;
use self::inline_blocks::InlineBlocks;
pub(crate) use self::salvage::directories;
pub(crate) use self::salvage::set_aside::{DIR as SET_ASIDE_DIR, bytes_below};
pub(crate) use self::salvage::start::{Damage, mend, only_copy};
use self::salvage::{Salvages, start};
pub(crate) use self::salvage::{ScrubPosition, open_best_effort};
use self::scan::{Failed, Watched};
pub(crate) use self::setup::check_library;
pub(crate) use self::verify::{Verdict, truncate_at_tear, verify};
pub(crate) use self::wal::Tear;
use self::wipe::Wipes;
use crate::blocks::buffer_pool::BufferPool;
use crate::disk_waits;
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::sync_mark::SyncMark;
use crate::engine::{
    Cursor, DiskUsage, Durability, Engine, MoveProgress, NewBlock, Pause, Position, PreparedSync, Scan,
    Value, View, WriteSet,
};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::log::entry_row::has_valid_checksum;
use crate::options::{Options, Payloads, RESERVE_BYTES_MIN};
use crate::values::tallies::PointerChanges;
use crate::values::{Segment, ValueLog, ValuePin, ValuePointer};

const DATABASE_DIR: &str = "db";
const VALUES_DIR: &str = "values";
const MARK_FILE: &str = "synced";
/// The directories that hold a store's data.
pub(crate) const STORE_DIRS: [&str; 2] = [DATABASE_DIR, VALUES_DIR];
/// The files beside them that describe the database.
pub(crate) const STORE_FILES: [&str; 3] = [MARK_FILE, state_file::FILE, crate::version::FILE];
/// The column family of pointers into the value log, with the keys of `blocks`.
const POINTERS: &str = "places";
/// The size of one write of zeros to a write-ahead log file. With large writes, the kernel caches the file in large
/// folios and counts a whole folio as written for every small overwrite.
const FILLER_BYTES: usize = 4000;
/// The only row outside of any table.
const FILLER_KEY: &[u8] = b"filler";
/// The deleted bytes that make a range worth compacting, which may write several times as much. Smaller
/// ranges are left to RocksDB, which compacts only while it is written to.
const DEAD_ROW_BYTES_MIN: u64 = 64 << 20;
const DEAD_ROW_BYTES_MIN_IDLE: u64 = 4 << 20;
/// The number of attempts a reader makes when cleaning moves a value concurrently.
const MOVES_MAX: usize = 8;

/// Visitor that receives a key of `blocks` and its value pointer.
type PointerVisitor<'a> = dyn FnMut(&[u8], ValuePointer) -> Result<(), Error> + 'a;

pub(crate) struct RocksEngine {
    /// Replaced by a salvage.
    db: RwLock<Arc<Database>>,
    values: ValueLog,
    options: Options,
    reserve_bytes: u64,
    /// Whether a block was removed since the last cleaning pass.
    removed: AtomicBool,
    /// The garbage in the value log that is worth cleaning, as of the last pass.
    garbage_bytes: AtomicU64,
    /// Ranges of small rows that were deleted, and may still take space.
    dead_rows: Mutex<Vec<(Table, KeyRange)>>,
    /// Shared by writes until they have recorded their changes. A salvage holds it alone, and so does whatever needs the database
    /// and those records to agree.
    writes: RwLock<()>,
    /// Every write of a pointer must be recorded here, or cleaning could free its segment.
    pointer_changes: Mutex<PointerChanges>,
    /// Locked before `writes`.
    counts: Mutex<counting::Counts>,
    salvages: Salvages,
    saved: Mutex<state_file::Saved>,
    inline: InlineBlocks,
    /// Whether the table `blocks` is to be compacted, because its backlog has moved.
    has_moved_backlog: AtomicBool,
    /// Rises with large synced writes, and falls with others.
    pipelining_score: AtomicU32,
    /// Whether a sync takes long, as on a cloud volume.
    has_slow_syncs: AtomicBool,
    /// RocksDB's sequence number after the last write of a set, as far as a sync of that set covers it.
    position: AtomicU64,
    windows: Mutex<read_ahead::Windows>,
    wipes: Wipes,
    /// The segments whose values are to be verified.
    segments_to_recheck: Mutex<BTreeSet<u64>>,
    dir: PathBuf,
    /// `None` while the store is only verified.
    mark: Option<SyncMark>,
}

impl RocksEngine {
    /// Opens or creates the database in `dir`, which the caller has locked and [verified](verify()).
    pub(crate) fn open(dir: &Path, options: &Options, memory: &Arc<BufferPool>) -> Result<Self, Error> {
        let broken = |reason: String| Error::Open { dir: dir.to_path_buf(), reason };
        let db = start::open(dir, options)?;
        let mark = SyncMark::open(&dir.join(MARK_FILE)).map_err(|error| broken(error.to_string()))?;
        let values = ValueLog::open(&dir.join(VALUES_DIR), options.value_segment_bytes, Arc::clone(memory))
            .map_err(|error| refused(dir, error))?
            .with_appenders(options.bulk_threads());
        let engine = Self::new(dir, options, db, values, Some(mark));
        engine.avoid_lost_segments().map_err(|error| refused(dir, error))?;
        engine.fit_segments()?;
        engine.save_state_file();
        if let Err(error) = engine.release_unused_wal() {
            tracing::debug!(%error, "failed to release the unused space of the write-ahead log");
        }
        Ok(engine)
    }

    fn new(dir: &Path, options: &Options, db: Database, values: ValueLog, mark: Option<SyncMark>) -> Self {
        Self {
            db: RwLock::new(Arc::new(db)),
            values,
            options: options.clone(),
            reserve_bytes: options.reserve_bytes.max(RESERVE_BYTES_MIN),
            removed: AtomicBool::new(true),
            garbage_bytes: AtomicU64::new(0),
            dead_rows: Mutex::default(),
            writes: RwLock::default(),
            pointer_changes: Mutex::default(),
            counts: Mutex::default(),
            salvages: Salvages::default(),
            saved: Mutex::default(),
            inline: InlineBlocks::new(options),
            has_moved_backlog: AtomicBool::new(false),
            pipelining_score: AtomicU32::new(0),
            has_slow_syncs: AtomicBool::new(false),
            position: AtomicU64::new(0),
            windows: Mutex::default(),
            wipes: Wipes::default(),
            segments_to_recheck: Mutex::default(),
            dir: dir.to_path_buf(),
            mark,
        }
    }

    /// The current database. Reads and writes go through `with_database`, which survives corruption.
    fn db(&self) -> Arc<Database> {
        Arc::clone(&self.db.read())
    }

    fn is_read_only(&self) -> bool {
        self.mark.is_none()
    }

    pub(crate) fn has_unsynced_values(&self) -> bool {
        self.values.segments().values().any(|segment| !segment.is_synced())
    }

    /// Selects larger writes, which save syncs.
    pub(crate) fn set_slow_syncs(&self, is_slow: bool) {
        self.has_slow_syncs.store(is_slow, Ordering::Relaxed);
    }

    fn has_slow_syncs(&self) -> bool {
        self.has_slow_syncs.load(Ordering::Relaxed)
    }

    fn each_pointer(&self, visit: &mut PointerVisitor<'_>) -> Result<(), Error> {
        visit_pointers(&mut *self.scan_family(POINTERS, &KeyRange::all()), visit)
    }

    /// Whether some file holds only keys of the range and can be dropped. RocksDB does not drop files of
    /// level 0.
    fn has_file_within(&self, table: Table, range: &KeyRange) -> Result<bool, Error> {
        let is_within = |file: &LiveFile| {
            file.level > 0
                && file.column_family_name == table.name()
                && file.start_key.as_ref().is_some_and(|start| *start >= range.from)
                && file.end_key.as_ref().is_some_and(|end| *end <= range.to)
        };
        Ok(self.db().live_files()?.iter().any(is_within))
    }

    fn pointer(db: &Database, key: &[u8]) -> Result<Option<ValuePointer>, Error> {
        let row = db.get_pinned_cf(db.pointers(), key)?;
        row.map(|row| decode_pointer(key, &row)).transpose()
    }

    fn find_value(&self, table: Table, key: &[u8]) -> Result<Option<Value>, Error> {
        self.with_database(|db| {
            db.check_key(table, key)?;
            if table == Table::Blocks {
                return self.open_block(db, key);
            }
            let value = db.get_pinned_cf(db.family(table), key)?;
            Ok(value.map(|value| Value::Whole(Bytes::copy_from_slice(&value))))
        })
    }

    fn read_whole(
        &self,
        table: Table,
        key: &[u8],
        read_value: fn(&Self, &[u8], &Segment, ValuePointer) -> io::Result<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        let _pin = (table == Table::Blocks).then(|| self.values.pins().pin());
        match self.find_value(table, key)? {
            Some(Value::InSegment(segment, place)) => {
                map_read_error(key, place, read_value(self, key, &segment, place).map(Some))
            }
            Some(Value::Whole(value)) => Ok(Some(value)),
            Some(Value::Encrypted(..)) => unreachable!("only the wrapper of this engine decrypts"),
            None => Ok(None),
        }
    }

    fn open_block(&self, db: &Database, key: &[u8]) -> Result<Option<Value>, Error> {
        for _ in 0..MOVES_MAX {
            let Some(place) = Self::pointer(db, key)? else {
                let value = db.get_pinned_cf(db.family(Table::Blocks), key)?;
                if value.is_none() && Self::pointer(db, key)?.is_some() {
                    // The block moved to the value log between the two reads.
                    continue;
                }
                return Ok(value.map(|value| Value::Whole(Bytes::copy_from_slice(&value))));
            };
            if let Some(segment) = self.values.segment(place) {
                return Ok(Some(Value::InSegment(segment, place)));
            }
        }
        match Self::pointer(db, key)? {
            Some(place) => Err(lost_value_error(key, place, "the file is missing")),
            None => Ok(None),
        }
    }
}

impl View for RocksEngine {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read_whole(table, key, Self::read_value)
    }

    fn read_shared_block(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read_whole(Table::Blocks, key, Self::read_shared_value)
    }

    fn open_value(&self, table: Table, key: &[u8]) -> Result<Option<Value>, Error> {
        let value = self.find_value(table, key)?;
        // The reads of its parts do not know the key.
        if let Some(Value::InSegment(segment, place)) = &value
            && place.is_small()
            && !segment.is_cached(*place)
        {
            disk_waits::possible(|| self.read_ahead(key));
        }
        Ok(value)
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        self.scan_table(table, range, how)
    }
}

impl Engine for RocksEngine {
    fn write(&self, set: WriteSet, durability: Durability) -> Result<(), Error> {
        self.write_set(set, durability, durability)
    }

    fn write_before_sync(&self, set: WriteSet) -> Result<(), Error> {
        self.write_set(set, Durability::Synced, Durability::Ordered)
    }

    fn position(&self) -> Position {
        Position(self.position.load(Ordering::Relaxed))
    }

    fn prepare_sync(&self) -> Result<PreparedSync, Error> {
        self.prepare_wal_sync()
    }

    fn bulk_bytes_min(&self) -> usize {
        self.threshold_ahead()
    }

    fn store_blocks(&self, blocks: Vec<NewBlock<'_>>) -> Result<(), Error> {
        self.append_blocks(blocks, self.threshold_ahead(), Durability::Synced)
    }

    fn rocks(&self) -> Option<&Self> {
        Some(self)
    }

    fn advance_sync_mark(&self, synced: Position) -> Result<(), Error> {
        let Some(mark) = &self.mark else { return Ok(()) };
        mark.advance(synced.0).map_err(|error| Error::Engine(format!("sync mark: {error}")))
    }

    fn with_snapshot(&self, read: &mut dyn FnMut(&dyn View)) {
        let reader = RwLock::new(ValueReader::new(self));
        let db = self.db();
        read(&RocksSnapshot { engine: self, db: &db, reader, snapshot: db.snapshot() });
    }

    fn compact(&self, table: Table) {
        let db = self.db();
        db.compact_range_cf(db.family(table), None::<&[u8]>, None::<&[u8]>);
    }

    fn file_bytes(&self, table: Table, ranges: &[KeyRange]) -> (u64, u64) {
        let db = self.db();
        let family = db.family(table);
        let ranges: Vec<_> = ranges.iter().map(|range| rocksdb::Range::new(&range.from, &range.to)).collect();
        let all = db.property_int_value_cf(family, rocksdb::properties::LIVE_SST_FILES_SIZE);
        (db.get_approximate_sizes_cf(family, &ranges).iter().sum(), all.ok().flatten().unwrap_or(0))
    }

    fn drop_files(
        &self,
        table: Table,
        range: &KeyRange,
        write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.has_file_within(table, range)? {
            return Ok(());
        }
        // The range tombstone may be in a dropped file, while an older file that also holds other keys
        // survives with rows of the range. So write the tombstone again: it goes to the log and level 0,
        // whose files are never dropped.
        let mut dead = WriteSet::default();
        dead.delete_range(table, range.clone());
        write(dead)?;
        // The files are deleted immediately, but the writes that made them obsolete may not be durable yet.
        // Recovery with an older checkpoint or purge floor would need the files.
        self.db().flush_wal(true)?;
        failpoints::reached(Failpoint::FilesDead);
        let db = self.db();
        db.delete_file_in_range_cf(db.family(table), &range.from, &range.to)?;
        failpoints::reached(Failpoint::FilesDropped);
        Ok(())
    }

    fn clean_rows(&self, is_quiet: bool) {
        self.compact_moved_backlog();
        let worth = if is_quiet { DEAD_ROW_BYTES_MIN_IDLE } else { DEAD_ROW_BYTES_MIN };
        let ranges = std::mem::take(&mut *self.dead_rows.lock());
        if !ranges.is_empty() {
            // A file with only the tombstones of short-lived rows overlaps no other, so RocksDB moves it to the last level
            // unchanged, and keeps it open. It looks for such files only when a snapshot is released.
            drop(self.db().snapshot());
        }
        let mut later = Vec::new();
        for (table, range) in ranges {
            // Skip ranges that hold rows again: an import clears its keyspace before filling it.
            if !matches!(self.scan(table, &range, Scan::Forward).next(), Ok(None)) {
                continue;
            }
            let (dead, all) = self.file_bytes(table, std::slice::from_ref(&range));
            if dead < DEAD_ROW_BYTES_MIN_IDLE {
                continue;
            }
            // At worst, all live data of the table is rewritten.
            let needed = all.saturating_sub(dead) + self.reserve_bytes / 4;
            if dead < worth || self.disk_free().unwrap_or(0) < needed {
                later.push((table, range));
            } else {
                let db = self.db();
                db.compact_range_cf(db.family(table), Some(&range.from), Some(&range.to));
            }
        }
        self.dead_rows.lock().extend(later);
    }

    fn move_small_blocks(
        &self,
        write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<MoveProgress, Error> {
        match self.options.payloads {
            Payloads::ValueLog => self.move_inline_blocks(write),
            Payloads::Tables | Payloads::BlobFiles => Ok(MoveProgress::Idle),
        }
    }

    fn compaction_bytes(&self) -> u64 {
        self.inline_file_bytes()
    }

    fn wipe(&self, groups: GroupFilter, relocated: &[KeyRange], pause: &mut Pause<'_>) -> Result<(), Error> {
        self.wipe_deleted(groups, relocated, pause)
    }

    fn pin_values(&self) -> Option<ValuePin> {
        Some(self.values.pins().pin())
    }

    fn cleaning_bytes(&self) -> u64 {
        self.values.largest_segment_bytes()
    }

    fn recheck_neighbors(&self, key: &[u8]) {
        self.recheck_segment_of(key);
    }

    fn find_lost_values(&self, visit: &mut dyn FnMut(&[u8])) -> Result<(), Error> {
        self.visit_lost_values(&|_, value| has_valid_checksum(value), visit)
    }

    fn sync_values(&self) -> Result<(), Error> {
        self.values.sync().map_err(value_log)?;
        failpoints::reached(Failpoint::ValuesSynced);
        Ok(())
    }

    fn disk_free(&self) -> Result<u64, Error> {
        let stat = rustix::fs::statvfs(&self.dir).map_err(|error| Error::Engine(error.to_string()))?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    fn disk_usage(&self) -> Result<DiskUsage, Error> {
        let failed = |error: io::Error| Error::Engine(error.to_string());
        let stat = rustix::fs::statvfs(&self.dir).map_err(|error| failed(error.into()))?;
        let mut used = self.values.bytes();
        for file in std::fs::read_dir(self.db().path()).map_err(failed)? {
            // A file that compaction removed meanwhile counts as nothing.
            used += file.map_err(failed)?.metadata().map_or(0, |metadata| metadata.len());
        }
        Ok(DiskUsage { used, free: stat.f_bavail * stat.f_frsize, total: stat.f_blocks * stat.f_frsize })
    }
}

impl Drop for RocksEngine {
    fn drop(&mut self) {
        self.save_state_file();
    }
}

struct RocksSnapshot<'db> {
    engine: &'db RocksEngine,
    db: &'db Arc<Database>,
    /// Pins the segments of all groups until `narrow_to` selects one.
    reader: RwLock<ValueReader<'db>>,
    snapshot: Snapshot<'db>,
}

impl RocksSnapshot<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.db.check_key(table, key)?;
        if table == Table::Blocks
            && let Some(row) = self.snapshot.get_pinned_cf(self.db.pointers(), key)?
        {
            return self.reader.read().read(key, &row).map(Some);
        }
        let value = self.snapshot.get_pinned_cf(self.db.family(table), key)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn watched<'a>(&'a self, rows: impl Cursor + 'a) -> Box<dyn Cursor + 'a> {
        Box::new(Watched { rows: Box::new(rows), engine: self.engine, db: self.db })
    }
}

/// A snapshot cannot move to a salvaged database. It starts the salvage and fails, and its caller starts over.
impl View for RocksSnapshot<'_> {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        disk_waits::possible(|| self.get(table, key))
            .inspect_err(|error| _ = self.engine.recover(self.db, error))
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        if let Err(error) = self.db.check_range(table, range) {
            return Box::new(Failed(error));
        }
        let cursor = |family| {
            RocksCursor::new(self.snapshot.raw_iterator_cf_opt(family, read_options(range, how)), how)
        };
        if table == Table::Blocks {
            let inline = cursor(self.db.family(table));
            let reader = self.reader.read().clone();
            return self.watched(BlocksCursor::new(inline, cursor(self.db.pointers()), reader));
        }
        self.watched(cursor(self.db.family(table)))
    }

    fn narrow_to(&self, space: Keyspace) -> Result<(), Error> {
        let options = read_options(&space.range(), Scan::Bulk);
        let places = self.snapshot.raw_iterator_cf_opt(self.db.pointers(), options);
        let mut needed = BTreeSet::new();
        visit_pointers(&mut *self.watched(RocksCursor::new(places, Scan::Bulk)), &mut |_, place| {
            needed.insert(place.segment);
            Ok(())
        })?;
        self.reader.write().keep_only(&needed);
        Ok(())
    }
}

fn visit_pointers(places: &mut dyn Cursor, visit: &mut PointerVisitor<'_>) -> Result<(), Error> {
    while let Some((key, row)) = places.next()? {
        visit(key, decode_pointer(key, row)?)?;
    }
    Ok(())
}

fn decode_pointer(key: &[u8], row: &[u8]) -> Result<ValuePointer, Error> {
    ValuePointer::decode(row).ok_or_else(|| block_error(key, "its value pointer does not decode".into()))
}

/// Converts the error of a value read into one that names the block or segment.
fn map_read_error(
    key: &[u8],
    place: ValuePointer,
    read: io::Result<Option<Bytes>>,
) -> Result<Option<Bytes>, Error> {
    match read {
        Ok(value) => Ok(value),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(lost_value_error(key, place, "the file is truncated"))
        }
        Err(error) => Err(Error::Engine(format!("value segment {}: {error}", place.segment))),
    }
}

fn refused(dir: &Path, reason: impl std::fmt::Display) -> Error {
    Error::Open { dir: dir.to_path_buf(), reason: reason.to_string() }
}

fn value_log(error: io::Error) -> Error {
    Error::Engine(format!("value log: {error}"))
}

fn lost_value_error(key: &[u8], place: ValuePointer, reason: &str) -> Error {
    block_error(key, format!("it is stored in value segment {}: {reason}", place.segment))
}

pub(crate) fn block_error(key: &[u8], reason: String) -> Error {
    let group = GroupId(keys::leading_number(key).unwrap_or(0));
    let index = keys::trailing_number(key).unwrap_or(0);
    Error::corruption(group, Table::Blocks, format!("block {index}"), reason)
}

/// How long opening waits for the lock of a process that is exiting.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::engine::Operation;

    #[test]
    fn an_export_does_not_pin_segments_of_other_groups() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, value_segment_bytes: 1 << 20, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        let [exported, other] = [16, 17].map(|group| Keyspace { group: GroupId(group), generation: 0 });
        // Each fills a segment.
        let value = Bytes::from(vec![7; 200 << 10]);
        for space in [exported, other] {
            let mut set = WriteSet::default();
            set.put(Table::Blocks, space.numbered(1), value.clone());
            engine.write(set, Durability::Synced).unwrap();
        }
        let segment = |space: Keyspace| {
            let place = RocksEngine::pointer(&engine.db(), &space.numbered(1)).unwrap().unwrap();
            File::open(dir.path().join(format!("values/{:020}.values", place.segment))).unwrap()
        };
        let segments = [exported, other].map(segment);

        engine.with_snapshot(&mut |view| {
            view.narrow_to(exported).unwrap();
            let mut set = WriteSet::default();
            for space in [exported, other] {
                set.delete(Table::Blocks, space.numbered(1));
            }
            engine.write(set, Durability::Ordered).unwrap();
            engine.clean_values(true, &mut |_| panic!("no value is live"), &mut || ()).unwrap();
            while engine.free_some() {}

            let [held, freed] = segments.each_ref().map(|file| file.metadata().unwrap().len());
            assert!(held > 200 << 10 && freed == 0, "{held} {freed}");
            assert_eq!(view.read(Table::Blocks, &exported.numbered(1)).unwrap(), Some(value.clone()));
        });
    }

    #[test]
    fn files_with_only_the_tombstones_of_removed_groups_do_not_pile_up() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        let db = engine.db();
        for group in (16..64).step_by(2) {
            let mut set = WriteSet::default();
            set.delete_range(Table::Kept, keys::group_range(GroupId(group)));
            engine.write(set, Durability::Ordered).unwrap();
            db.flush_cf(db.family(Table::Kept)).unwrap();
        }

        engine.clean_rows(true);

        // The newest file is not older than the snapshot.
        let are_compacted = (0..1000).any(|_| {
            std::thread::sleep(Duration::from_millis(30));
            let files = db.live_files().unwrap();
            files.iter().filter(|file| file.column_family_name == Table::Kept.name()).count() <= 1
        });
        assert!(are_compacted, "{:?}", db.live_files());
    }

    #[test]
    fn a_range_is_deleted_again_before_its_files_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { prepared_log_bytes: 0, ..Options::default() };
        let engine = RocksEngine::open(dir.path(), &options, &Arc::default()).unwrap();
        let range = Keyspace { group: GroupId(16), generation: 0 }.range();
        let mut set = WriteSet::default();
        set.put(Table::Blocks, range.from.clone(), Bytes::from_static(b"dead"));
        engine.write(set, Durability::Ordered).unwrap();
        engine.compact(Table::Blocks);
        assert!(engine.has_file_within(Table::Blocks, &range).unwrap());
        let mut deleted = Vec::new();

        let dropped = engine.drop_files(Table::Blocks, &range, &mut |set| {
            assert!(engine.has_file_within(Table::Blocks, &range).unwrap());
            deleted.extend(set.operations.clone());
            engine.write(set, Durability::Ordered)
        });

        dropped.unwrap();
        assert!(!engine.has_file_within(Table::Blocks, &range).unwrap());
        let [Operation::DeleteRange { table: Table::Blocks, range: again }] = &deleted[..] else {
            panic!("{deleted:?}")
        };
        assert_eq!(*again, range);
    }
}
