//! Checks a store without writing to it.
//!
//! A normal RocksDB open flushes what it could replay and deletes the write-ahead log, including intact
//! records after a corrupt one. So every reason to refuse a store is checked here first, on a read-only
//! instance.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::database::Database;
use super::salvage::start::{Damage, cannot_open, check_replaceable};
use super::salvage::{directories, is_corruption, manifest, set_aside};
use super::setup::{lenient_options, read_only_options};
use super::wal::{self, Tear};
use super::{DATABASE_DIR, MARK_FILE, RocksEngine, VALUES_DIR, refused};
use crate::engine::keys::{KeyRange, Table};
use crate::engine::sync_mark::SyncMark;
use crate::engine::{Cursor, DiskUsage, Durability, Engine, Scan, Value, View, WriteSet};
use crate::error::Error;
use crate::options::Options;
use crate::values::ValueLog;

/// The state of a store that can be opened.
pub(crate) enum Verdict {
    /// It holds nothing: it is new, or its creation was interrupted.
    Empty,
    /// It has everything that was synced.
    Intact(Box<DryRun>),
    /// It has everything that was synced, and a tear in the unsynced end of its write-ahead log.
    Torn(Tear),
    /// It must be [mended](super::mend) first, after truncating at the tear if there is one.
    Damaged(Damage, Option<Tear>),
}

/// Refuses a store that can neither be opened nor mended.
pub(crate) fn verify(dir: &Path, options: &Options) -> Result<Verdict, Error> {
    let verdict = match examine(dir, options) {
        Err(Error::Engine(cause)) if is_corruption(&Error::Engine(cause.clone())) => {
            unusable(format!("RocksDB cannot open it: {cause}"))
        }
        verdict => verdict.map_err(|error| cannot_open(dir, error))?,
    };
    if let Verdict::Damaged(Damage::Store(cause), _) = &verdict {
        check_replaceable(dir, cause, options)?;
    }
    Ok(verdict)
}

fn unusable(cause: String) -> Verdict {
    Verdict::Damaged(Damage::Store(cause), None)
}

fn examine(dir: &Path, options: &Options) -> Result<Verdict, Error> {
    if let Some(cause) = set_aside::interrupted(dir) {
        return Ok(unusable(cause));
    }
    let database = directories::current(dir).map_err(|error| refused(dir, error))?;
    let synced = match SyncMark::read(&dir.join(MARK_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!("{error}, so this start cannot check that no synced write is missing");
            0
        }
        synced => synced.map_err(|error| refused(dir, error))?,
    };
    if synced == 0 && !holds_data(&database) && !holds_data(&dir.join(VALUES_DIR)) {
        return Ok(Verdict::Empty);
    }
    if !database.try_exists().map_err(|error| refused(dir, error))? {
        // The bindings create it even for a read-only instance.
        return Ok(unusable(format!("its directory `{DATABASE_DIR}` is missing")));
    }
    // RocksDB reports some files that it may not read as missing.
    check_readable(&database).map_err(|error| refused(dir, error))?;
    let (manifest, tables) = manifest::read(&database, options)?;
    let prefix = wal::ordered_prefix(&database, manifest)
        .map_err(|error| refused(dir, format!("cannot read the write-ahead log: {error}")))?;
    let (db, are_tables_damaged) = match Database::open_read_only(&database, &read_only_options(), options) {
        Err(error) if is_corruption(&error) => {
            (Database::open_read_only(&database, &lenient_options(), options)?, true)
        }
        db => (db?, tables.iter().any(|name| !database.join(name).exists())),
    };
    let recovered = prefix.last_sequence.min(db.latest_sequence_number());
    if recovered < synced {
        return Ok(unusable(format!(
            "it was synced up to write {synced} and now ends at {recovered}: the write-ahead log or the MANIFEST is \
             truncated or corrupt"
        )));
    }
    let values = ValueLog::open_read_only(&dir.join(VALUES_DIR), options.value_segment_bytes, Arc::default())
        .map_err(|error| refused(dir, error))?;
    let engine = RocksEngine::new(dir, options, db, values, None);
    let checked = crate::version::check_row(&engine).and_then(|_| engine.db().load_lost());
    match checked {
        Err(error) if !is_corruption(&error) => Err(error),
        _ if are_tables_damaged || checked.is_err() => Ok(Verdict::Damaged(Damage::Tables, prefix.tear)),
        _ => Ok(prefix.tear.map_or_else(|| Verdict::Intact(Box::new(DryRun(engine))), Verdict::Torn)),
    }
}

fn check_readable(database: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(database)? {
        let path = entry?.path();
        match std::fs::File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Removes the unsynced writes that follow a tear, which RocksDB would replay out of order.
pub(crate) fn truncate_at_tear(dir: &Path, tear: &Tear) -> Result<(), Error> {
    tracing::warn!("the unsynced end of the write-ahead log has a gap; discarding the writes after it");
    tear.truncate().map_err(|error| refused(dir, format!("cannot truncate the write-ahead log: {error}")))
}

fn holds_data(dir: &Path) -> bool {
    std::fs::read_dir(dir).into_iter().flatten().flatten().any(|file| {
        let path = file.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("log" | "sst" | "blob" | "values" | "volatile"))
            && file.metadata().is_ok_and(|metadata| metadata.len() > 0)
    })
}

/// A read-only store that accepts writes and discards them, so that start-up code can be tried on it.
pub(crate) struct DryRun(pub(super) RocksEngine);

impl View for DryRun {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.0.read(table, key)
    }

    fn open_value(&self, table: Table, key: &[u8]) -> Result<Option<Value>, Error> {
        self.0.open_value(table, key)
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        self.0.scan(table, range, how)
    }
}

impl Engine for DryRun {
    fn write(&self, _: WriteSet, _: Durability) -> Result<(), Error> {
        Ok(())
    }

    fn rocks(&self) -> Option<&RocksEngine> {
        Some(&self.0)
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
