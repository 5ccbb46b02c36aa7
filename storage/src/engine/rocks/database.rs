//! One open RocksDB instance. A salvage replaces it while readers may still use it, so they hold it by `Arc`.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use parking_lot::{Mutex, RwLock};
use rocksdb::perf::{PerfStatsLevel, set_perf_stats};
use rocksdb::{ColumnFamily, DB, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions, WriteBatch, WriteOptions};

use super::cursor::{RocksCursor, read_options};
use super::salvage::manifest;
use super::setup::{database_options, families};
use super::wal_space::WalSpace;
use super::wal_sync::WalEnd;
use super::{POINTERS, redundant};
use crate::engine::keys::{self, HardItem, KeyRange, Table};
use crate::engine::{Cursor, Durability, Operation, Scan, WriteSet};
use crate::error::Error;
use crate::loss::LostRow;
use crate::options::Options;

pub(super) struct Database {
    db: DB,
    /// The lost groups, each with the number below which it holds value log segments.
    lost: RwLock<BTreeMap<GroupId, u64>>,
    /// Whether `lost` has any, so that reads of an intact store take no lock.
    has_lost: AtomicBool,
    /// Set when a salvage begins. The instance then serves reads only.
    is_stopped: AtomicBool,
    pub(super) wal_space: WalSpace,
    /// The log file that the last detached sync was for.
    pub(super) wal_end: Mutex<Option<WalEnd>>,
    // Declared after `db`, so that it runs once the files are closed.
    after_close: AfterClose,
}

impl Database {
    /// Opens or creates the database at `path` for writing.
    pub(super) fn open(path: &Path, options: &Options) -> Result<Self, Error> {
        let db = DB::open_cf_descriptors(&database_options(path, options), path, families(options))?;
        let db = Self::new(db);
        redundant::restore(&db)?;
        db.load_lost()?;
        Ok(db)
    }

    /// Opens the database at `path` without writing to it. Lost groups stay readable until `load_lost`.
    pub(super) fn open_read_only(
        path: &Path,
        how: &rocksdb::Options,
        options: &Options,
    ) -> Result<Self, Error> {
        manifest::check_record_types(path)?;
        Ok(Self::new(DB::open_cf_descriptors_read_only(how, path, families(options), false)?))
    }

    pub(super) fn new(db: DB) -> Self {
        Self {
            db,
            lost: RwLock::default(),
            has_lost: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            wal_space: WalSpace::default(),
            wal_end: Mutex::default(),
            after_close: AfterClose(OnceLock::new()),
        }
    }

    pub(super) fn load_lost(&self) -> Result<(), Error> {
        let mut lost = self.lost.write();
        for (key, row) in self.all_rows(self.family(Table::HardState))? {
            if let (Some(group), Some(&item)) = (keys::leading_number(&key), key.get(8))
                && item == HardItem::Lost as u8
            {
                lost.insert(GroupId(group), LostRow::decode(&row).held_segments);
            }
        }
        self.has_lost.store(!lost.is_empty(), Ordering::Release);
        Ok(())
    }

    pub(super) fn family(&self, table: Table) -> &ColumnFamily {
        self.named(table.name())
    }

    pub(super) fn pointers(&self) -> &ColumnFamily {
        self.named(POINTERS)
    }

    pub(super) fn named(&self, family: &str) -> &ColumnFamily {
        self.db.cf_handle(family).expect("every column family was opened")
    }

    /// A cursor over a range of one column family.
    pub(super) fn rows(&self, family: &ColumnFamily, range: &KeyRange, how: Scan) -> RocksCursor<'_> {
        RocksCursor::new(self.db.raw_iterator_cf_opt(family, read_options(range, how)), how)
    }

    /// Reads a small column family into memory.
    pub(super) fn all_rows(&self, family: &ColumnFamily) -> Result<BTreeMap<Vec<u8>, Bytes>, Error> {
        let (mut cursor, mut rows) = (self.rows(family, &KeyRange::all(), Scan::Forward), BTreeMap::new());
        while let Some((key, value)) = cursor.next()? {
            rows.insert(key.to_vec(), Bytes::copy_from_slice(value));
        }
        Ok(rows)
    }

    /// Writes `batch`, which was made from `set`, together with the redundant copies of its rows. Returns a sequence
    /// number that its sync covers. That includes its last row, unless it is synced beside another write.
    pub(super) fn commit(
        &self,
        mut batch: WriteBatch,
        set: &WriteSet,
        how: Durability,
    ) -> Result<u64, Error> {
        if self.is_stopped() {
            return Err(Error::Engine("the database is corrupt and could not be salvaged".into()));
        }
        redundant::add(&mut batch, set);
        disable_perf_counters();
        self.wal_space.count(&batch);
        let mut options = WriteOptions::default();
        options.set_sync(how == Durability::Synced);
        // A later number could be that of another thread's row, which the sync has missed.
        let synced =
            (how == Durability::Synced).then(|| self.db.latest_sequence_number() + batch.len() as u64);
        self.db.write_opt(batch, &options)?;
        if self.has_lost() {
            self.forget_removed_groups(set);
        }
        Ok(synced.unwrap_or_else(|| self.db.latest_sequence_number()))
    }

    fn forget_removed_groups(&self, set: &WriteSet) {
        for operation in &set.operations {
            if let Operation::DeleteRange { table: Table::HardState, range } = operation {
                let mut lost = self.lost.write();
                lost.retain(|group, _| keys::group_range(*group) != *range);
                self.has_lost.store(!lost.is_empty(), Ordering::Release);
            }
        }
    }

    pub(super) fn has_lost(&self) -> bool {
        self.has_lost.load(Ordering::Acquire)
    }

    pub(super) fn check_group(&self, group: GroupId) -> Result<(), Error> {
        if self.has_lost() && self.lost.read().contains_key(&group) {
            return Err(Error::Lost(group));
        }
        Ok(())
    }

    /// Refuses to read a row of a lost group. Its `hard_state` is never lost.
    pub(super) fn check_key(&self, table: Table, key: &[u8]) -> Result<(), Error> {
        match keys::leading_number(key) {
            Some(group) if !matches!(table, Table::HardState | Table::Node) => {
                self.check_group(GroupId(group))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_range(&self, table: Table, range: &KeyRange) -> Result<(), Error> {
        group_of(table, range).map_or(Ok(()), |group| self.check_group(group))
    }

    /// The number below which value log segments may hold the only copy of a value that has lost its pointer.
    pub(super) fn held_segments(&self) -> u64 {
        self.lost.read().values().copied().max().unwrap_or(0)
    }

    /// Writes all memtables to table files, which makes the write-ahead log obsolete.
    pub(super) fn flush_all(&self) -> Result<(), Error> {
        self.flush_with(&FlushOptions::default())
    }

    /// Continues the write-ahead log in another file, and flushes the memtables in the background.
    pub(super) fn switch_log(&self) -> Result<(), Error> {
        let mut options = FlushOptions::default();
        options.set_wait(false);
        self.flush_with(&options)
    }

    fn flush_with(&self, options: &FlushOptions) -> Result<(), Error> {
        let families: Vec<_> = family_names().map(|name| self.named(name)).collect();
        Ok(self.db.flush_cfs_opt(&families, options)?)
    }

    /// Ends writes, flushes and compactions for good, so that the files no longer change.
    pub(super) fn stop(&self) -> Result<(), Error> {
        self.is_stopped.store(true, Ordering::Release);
        self.db.cancel_all_background_work(true);
        Ok(self.db.disable_file_deletions()?)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    /// Calls `remove` with `path` once the last reader has let go of this instance.
    pub(super) fn after_close(&self, remove: fn(&Path), path: PathBuf) {
        let _ = self.after_close.0.set((remove, path));
    }
}

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.db
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // Waits, so that a directory that was just closed can be opened, copied or removed.
        self.db.cancel_all_background_work(true);
    }
}

type Removal = (fn(&Path), PathBuf);

struct AfterClose(OnceLock<Removal>);

impl Drop for AfterClose {
    fn drop(&mut self) {
        if let Some((remove, path)) = self.0.get() {
            remove(path);
        }
    }
}

/// Stops RocksDB from counting this thread's key comparisons, which nothing reads. Each count is a lookup of thread-local storage.
pub(super) fn disable_perf_counters() {
    set_perf_stats(PerfStatsLevel::Disable);
}

/// The group whose loss forbids a scan. Scans across groups are maintenance, and have none.
pub(super) fn group_of(table: Table, range: &KeyRange) -> Option<GroupId> {
    keys::group_of(range).filter(|_| !matches!(table, Table::HardState | Table::Node))
}

pub(super) fn family_names() -> impl Iterator<Item = &'static str> {
    Table::ALL.into_iter().map(Table::name).chain([POINTERS, DEFAULT_COLUMN_FAMILY_NAME])
}
