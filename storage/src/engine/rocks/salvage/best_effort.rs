//! Opens whatever is readable of a damaged store, without writing to its directory.
//!
//! Repairs happen in a temporary directory that has links to the table files and copies of the other files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use rocksdb::{DB, WriteBatch};

use super::super::database::{Database, family_names};
use super::super::setup::{lenient_options, read_only_options};
use super::super::verify::DryRun;
use super::super::wal::{self, Manifest};
use super::super::{MARK_FILE, RocksEngine, VALUES_DIR};
use super::directories::{self, Scratch};
use super::readable::write_unlogged;
use super::replacement::{self, Base, Links, copy_into};
use super::{DamagedFile, io_error, is_corruption, logs, manifest, tables};
use crate::engine::sync_mark::SyncMark;
use crate::error::Error;
use crate::options::Options;
use crate::values::ValueLog;

/// Opens the store in `dir` and returns its damaged files, the value log's apart. Groups that may lack rows
/// because of a table file are marked as lost, but stay readable. With a damaged write-ahead log or MANIFEST,
/// any group may lack its newest rows. `progress` gets the bytes of table files checked, and their total.
/// Without it, they are not checked.
pub(crate) fn open_best_effort(
    dir: &Path,
    options: &Options,
    progress: Option<&mut dyn FnMut(u64, u64)>,
) -> Result<(DryRun, Vec<DamagedFile>), Error> {
    let database = directories::current(dir).map_err(io_error)?;
    let scratch = Scratch::create(&std::env::temp_dir()).map_err(io_error)?;
    let view = scratch.path().join("view");
    stage(&database, &view).map_err(io_error)?;
    let mut found = Vec::new();
    let synced = match SyncMark::read(&dir.join(MARK_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            found.push(DamagedFile { path: dir.join(MARK_FILE), reason: "is corrupt".into() });
            0
        }
        synced => synced.map_err(io_error)?,
    };
    if !replay_by_manifest(&view, synced, options)? {
        found.push(logs::damaged_manifest(&database));
        for name in rebuild_manifest(&view, options)? {
            found.push(DamagedFile { path: database.join(name), reason: "is corrupt".into() });
        }
    }
    let mut db = Database::open_read_only(&view, &lenient_options(), options)?;
    if db.latest_sequence_number() < synced {
        found.push(logs::damaged_log(&database));
    }
    let damaged = match progress {
        Some(progress) => tables::find_damaged(&db, scratch.path(), progress)?,
        None => Vec::new(),
    };
    if !damaged.is_empty() {
        let path = scratch.path().join("salvaged");
        match replacement::build(&db, dir, &damaged, Base::Files, &path, Links::Symbolic, options) {
            Ok(_) => db = Database::open_read_only(&path, &read_only_options(), options)?,
            // Reads that touch the damage will fail.
            Err(error) if is_corruption(&error) => {}
            Err(error) => return Err(error),
        }
    }
    found.extend(damaged.into_iter().map(|table| DamagedFile {
        path: database.join(manifest::table_name(&table.table)),
        reason: table.file.reason,
    }));
    db.after_close(|path| drop(directories::remove(path)), scratch.keep());
    let values = ValueLog::open_read_only(&dir.join(VALUES_DIR), options.value_segment_bytes, Arc::default())
        .map_err(super::super::value_log)?;
    Ok((DryRun(RocksEngine::new(dir, options, db, values, None)), found))
}

fn stage(database: &Path, view: &Path) -> io::Result<()> {
    fs::create_dir(view)?;
    if !database.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(database)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".sst") || name.ends_with(".blob") {
            Links::Symbolic.create(&entry.path(), view)?;
        } else if name.ends_with(".log") || name.starts_with("MANIFEST-") || name == manifest::CURRENT {
            copy_into(&entry.path(), view)?;
        }
    }
    Ok(())
}

fn table_files(database: &Path) -> Result<Vec<(u64, PathBuf)>, Error> {
    directories::numbered(database, |name| name.strip_suffix(".sst")).map_err(io_error)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Cuts the write-ahead log at its first tear. Returns false instead if the MANIFEST is unusable.
fn replay_by_manifest(view: &Path, synced: u64, options: &Options) -> Result<bool, Error> {
    let (manifest, listed) = match manifest::read(view, options) {
        Err(error) if is_corruption(&error) => return Ok(false),
        read => read?,
    };
    let prefix = wal::ordered_prefix(view, manifest).map_err(io_error)?;
    let present: BTreeSet<String> = table_files(view)?.iter().map(|(_, path)| file_name(path)).collect();
    // A truncated MANIFEST describes an earlier state, which lacks something and does not know the newest file.
    let lacks_something = prefix.last_sequence < synced || !listed.is_subset(&present);
    if lacks_something && present.last().is_some_and(|newest| !listed.contains(newest)) {
        return Ok(false);
    }
    prefix.tear.map_or(Ok(()), |tear| tear.truncate()).map_err(io_error)?;
    Ok(true)
}

/// Lets RocksDB make a MANIFEST from the files that exist. Returns the names of table files that it left out.
fn rebuild_manifest(view: &Path, options: &Options) -> Result<Vec<String>, Error> {
    let before = table_files(view)?;
    remove_obsolete_logs(view).map_err(io_error)?;
    // The repair learns of column families from table files only, and drops logged rows of the others. So add a
    // file to each, which deletes a key that is never used.
    let seeds = replacement::open_empty(&view.with_file_name("seeds"), 0, options)?;
    let mut batch = WriteBatch::default();
    family_names().for_each(|name| batch.delete_cf(seeds.named(name), b""));
    write_unlogged(&seeds, batch)?;
    seeds.flush_all()?;
    let newest = directories::numbered(view, |name| Some(name.split_once('.')?.0)).map_err(io_error)?.pop();
    for ((_, seed), number) in
        table_files(seeds.path())?.iter().zip(newest.map_or(1, |(number, _)| number + 1)..)
    {
        fs::copy(seed, view.join(format!("{number:06}.sst"))).map_err(io_error)?;
    }
    DB::repair(&read_only_options(), view)?;
    Ok(before.iter().filter(|(_, path)| !path.exists()).map(|(_, path)| file_name(path)).collect())
}

/// Removes the log files from before a tear. They wait to be recycled, and would bring back outdated rows.
fn remove_obsolete_logs(view: &Path) -> io::Result<()> {
    let logs = wal::live_logs(view, 0)?;
    for (number, path) in logs.iter().rev().skip(1).rev() {
        if wal::ordered_prefix(view, Manifest { first_log: *number, last_sequence: u64::MAX - 1 })?
            .tear
            .is_none()
        {
            break;
        }
        fs::remove_file(path)?;
    }
    Ok(())
}
