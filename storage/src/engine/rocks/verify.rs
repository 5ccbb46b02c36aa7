//! Checks a store without writing to it.
//!
//! A normal RocksDB open flushes what it could replay and deletes the write-ahead log, including intact
//! records after a corrupt one. So every reason to refuse a store is checked here first, on a read-only
//! instance.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{ColumnFamilyDescriptor, DB, DEFAULT_COLUMN_FAMILY_NAME, properties};

use super::setup::{families, read_only_options};
use super::wal::{self, Gap, Manifest};
use super::{DATABASE_DIR, MARK_FILE, RocksEngine, VALUES_DIR, refused};
use crate::engine::keys::{KeyRange, Table};
use crate::engine::sync_mark::SyncMark;
use crate::engine::{Cursor, DiskUsage, Durability, Engine, Scan, View, WriteSet};
use crate::error::Error;
use crate::options::Options;
use crate::values::ValueLog;

/// The state of a store that can be opened.
pub(crate) enum Verdict {
    /// It holds nothing: it is new, or its creation was interrupted.
    Empty,
    /// It has everything that was synced.
    Intact(Box<DryRun>),
    /// It has everything that was synced, and a gap in the unsynced end of its write-ahead log.
    Torn(Gap),
}

/// Refuses a store that is corrupt or has lost synced writes.
pub(crate) fn verify(dir: &Path, options: &Options) -> Result<Verdict, Error> {
    let database = dir.join(DATABASE_DIR);
    let synced = SyncMark::read(&dir.join(MARK_FILE)).map_err(|error| refused(dir, error))?;
    if synced == 0 && !holds_data(&database) && !holds_data(&dir.join(VALUES_DIR)) {
        return Ok(Verdict::Empty);
    }
    if !database.exists() {
        // The bindings create it even for a read-only instance.
        return Err(refused(dir, format!("its directory `{DATABASE_DIR}` is missing")));
    }
    let manifest = manifest(dir).map_err(|error| refused(dir, error))?;
    let prefix = wal::ordered_prefix(&database, manifest)
        .map_err(|error| refused(dir, format!("cannot read the write-ahead log: {error}")))?;
    let db = DB::open_cf_descriptors_read_only(&read_only_options(), &database, families(options), false)
        .map_err(|error| refused(dir, error))?;
    let recovered = prefix.last_sequence.min(db.latest_sequence_number());
    if recovered < synced {
        let reason = format!(
            "it was synced up to write {synced} and now ends at {recovered}: the write-ahead log is truncated or corrupt"
        );
        return Err(refused(dir, reason));
    }
    let values = ValueLog::open_read_only(&dir.join(VALUES_DIR), options.value_segment_bytes, Arc::default())
        .map_err(|error| refused(dir, error))?;
    let engine = RocksEngine::new(dir, options, db, values, None);
    crate::version::check_row(&engine)?;
    Ok(match prefix.gap {
        Some(gap) => Verdict::Torn(gap),
        None => Verdict::Intact(Box::new(DryRun(engine))),
    })
}

/// Removes the unsynced writes that follow a gap, which RocksDB would replay out of order.
pub(crate) fn close_gap(dir: &Path, gap: &Gap) -> Result<(), Error> {
    tracing::warn!("the unsynced end of the write-ahead log has a gap; discarding the writes after it");
    gap.truncate().map_err(|error| refused(dir, format!("cannot truncate the write-ahead log: {error}")))
}

fn holds_data(dir: &Path) -> bool {
    std::fs::read_dir(dir).into_iter().flatten().flatten().any(|file| {
        let path = file.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("log" | "sst" | "blob" | "values" | "volatile"))
            && file.metadata().is_ok_and(|metadata| metadata.len() > 0)
    })
}

/// Reads only the manifest, by opening no table and pointing RocksDB at a log directory without logs.
fn manifest(dir: &Path) -> Result<Manifest, rocksdb::Error> {
    let mut options = read_only_options();
    options.set_wal_dir(dir);
    let family = ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, rocksdb::Options::default());
    let db = DB::open_cf_descriptors_read_only(&options, dir.join(DATABASE_DIR), [family], false)?;
    let first_log = db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP)?;
    Ok(Manifest {
        first_log: first_log.expect("every RocksDB instance has this property"),
        last_sequence: db.latest_sequence_number(),
    })
}

/// A read-only store that accepts writes and discards them, so that start-up code can be tried on it.
pub(crate) struct DryRun(RocksEngine);

impl View for DryRun {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.0.read(table, key)
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        self.0.scan(table, range, how)
    }
}

impl Engine for DryRun {
    fn write(&self, _: WriteSet, _: Durability) -> Result<(), Error> {
        Ok(())
    }

    fn with_snapshot(&self, read: &mut dyn FnMut(&dyn View)) {
        read(self);
    }

    fn compact(&self, _: Table) {}

    fn file_bytes(&self, table: Table, ranges: &[KeyRange]) -> (u64, u64) {
        self.0.file_bytes(table, ranges)
    }

    fn drop_files(
        &self,
        _: Table,
        _: &KeyRange,
        _: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<(), Error> {
        Ok(())
    }

    fn sync_values(&self) -> Result<(), Error> {
        Ok(())
    }

    fn disk_free(&self) -> Result<u64, Error> {
        self.0.disk_free()
    }

    fn disk_usage(&self) -> Result<DiskUsage, Error> {
        self.0.disk_usage()
    }
}
