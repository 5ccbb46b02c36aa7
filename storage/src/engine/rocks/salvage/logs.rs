//! Verifies the MANIFEST and the write-ahead log of an open database.
//!
//! RocksDB only appends to these files, so it notices damage at the next start, when it is too late. The check
//! reads them as a start would, and compares the outcome with the open database.

use std::time::Duration;

use rocksdb::properties;

use super::super::database::Database;
use super::super::wal::{self, Manifest};
use super::{DamagedFile, io_error, is_corruption, manifest};
use crate::error::Error;
use crate::options::Options;

/// The MANIFEST is briefly ahead of the database while an edit is synced, so a difference must last.
const COMPARISONS: usize = 3;
const COMPARISON_PAUSE: Duration = Duration::from_millis(50);

/// The damaged file, if there is one. Writes may continue meanwhile.
pub(super) fn find_damaged(db: &Database, options: &Options) -> Result<Option<DamagedFile>, Error> {
    // Keeps obsolete log files from being recycled while they are read.
    db.disable_file_deletions()?;
    let found = check(db, options);
    db.enable_file_deletions()?;
    found
}

fn check(db: &Database, options: &Options) -> Result<Option<DamagedFile>, Error> {
    let written = db.latest_sequence_number();
    let Some(manifest) = matching_manifest(db, options)? else {
        return Ok(Some(damaged_manifest(db.path())));
    };
    let logs = wal::live_logs(db.path(), manifest.first_log).map_err(io_error)?;
    let prefix = wal::ordered_prefix(db.path(), manifest).map_err(io_error)?;
    Ok((logs.is_empty() || prefix.last_sequence < written).then(|| damaged_log(db.path())))
}

pub(super) fn damaged_manifest(database: &std::path::Path) -> DamagedFile {
    DamagedFile { path: database.join("MANIFEST"), reason: "is corrupt, truncated or missing".into() }
}

pub(super) fn damaged_log(database: &std::path::Path) -> DamagedFile {
    DamagedFile { path: database.join("*.log"), reason: "(the write-ahead log) has lost writes".into() }
}

/// Reads the MANIFEST. `None` if it is unreadable or lists other table files than the database uses.
fn matching_manifest(db: &Database, options: &Options) -> Result<Option<Manifest>, Error> {
    for _ in 0..COMPARISONS {
        let before = manifest::table_names(db)?;
        match manifest::read(db.path(), options) {
            Ok((manifest, listed)) => {
                if listed == before || is_busy(db)? || manifest::table_names(db)? != before {
                    return Ok(Some(manifest));
                }
            }
            Err(error) if is_corruption(&error) => {}
            Err(error) => return Err(error),
        }
        std::thread::sleep(COMPARISON_PAUSE);
    }
    Ok(None)
}

fn is_busy(db: &Database) -> Result<bool, Error> {
    let compactions = db.property_int_value(properties::NUM_RUNNING_COMPACTIONS)?;
    let flushes = db.property_int_value(properties::NUM_RUNNING_FLUSHES)?;
    Ok(compactions > Some(0) || flushes > Some(0))
}

/// The bytes that a check reads.
pub(super) fn bytes(db: &Database) -> Result<u64, Error> {
    let first_log = db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP)?.unwrap_or(0);
    let logs = wal::live_logs(db.path(), first_log).map_err(io_error)?.into_iter().map(|(_, path)| path);
    let files = logs.chain(manifest::path(db.path()));
    Ok(files.map(|path| path.metadata().map_or(0, |file| file.len())).sum())
}
