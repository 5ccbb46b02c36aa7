//! Verifies one table file from the disk.
//!
//! The bindings have no reader for a single file, and a read through the live database may come from its cache
//! or from a file that is open but deleted. So the file is opened as a database of its own.

use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use rocksdb::{DB, LiveFile};
use rustix::fs::OFlags;

use super::super::cursor::{RocksCursor, read_options};
use super::super::database::Database;
use super::directories::{self, Scratch};
use super::{DamagedFile, io_error, is_corruption, manifest};
use crate::engine::keys::{KeyRange, Table};
use crate::engine::{Cursor, Scan};
use crate::error::Error;

/// The bytes between two reports of progress.
const STEP_BYTES: u64 = 16 << 20;

#[derive(Clone)]
pub(super) struct DamagedTable {
    pub(super) table: LiveFile,
    pub(super) file: DamagedFile,
}

impl DamagedTable {
    /// The keys that the file may hold or delete.
    pub(super) fn range(&self) -> KeyRange {
        let last = self.table.end_key.as_deref().unwrap_or_default();
        KeyRange { from: self.table.start_key.clone().unwrap_or_default(), to: [last, &[0]].concat() }
    }
}

/// The check of one file.
pub(super) struct TableCheck {
    table: LiveFile,
    path: PathBuf,
    /// The keys that are still to be read.
    rest: KeyRange,
    // The database closes before its directory is removed.
    opened: Option<(DB, Scratch)>,
}

pub(super) enum Checked {
    /// This many bytes of rows were intact, and more follow.
    Partly(u64),
    Intact,
    Damaged(Box<DamagedTable>),
}

impl TableCheck {
    pub(super) fn new(db: &Database, table: LiveFile) -> Self {
        let path = db.path().join(manifest::table_name(&table));
        Self { table, path, rest: KeyRange::all(), opened: None }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.table.size as u64
    }

    /// Reads about `bytes_max` of rows, using a directory in `scratch`. A file that a compaction has deleted
    /// counts as damaged; see [`still_live`].
    pub(super) fn step(&mut self, scratch: &Path, bytes_max: u64) -> Result<Checked, Error> {
        let reason = match self.path.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
            Err(error) => return Err(io_error(error)),
            Ok(file) if file.len() != self.file_bytes() => {
                format!("has {} bytes instead of {}", file.len(), self.table.size)
            }
            Ok(_) => match self.read(scratch, bytes_max) {
                Err(error) if is_corruption(&error) => "is corrupt".to_owned(),
                checked => return checked,
            },
        };
        let file = DamagedFile { path: self.path.clone(), reason };
        Ok(Checked::Damaged(Box::new(DamagedTable { table: self.table.clone(), file })))
    }

    fn read(&mut self, scratch: &Path, bytes_max: u64) -> Result<Checked, Error> {
        let (db, _) = match &mut self.opened {
            Some(opened) => opened,
            unopened => unopened.insert(open(&self.path, &self.table, scratch)?),
        };
        let mut rows =
            RocksCursor::new(db.raw_iterator_opt(read_options(&self.rest, Scan::Bulk)), Scan::Bulk);
        let mut bytes = 0;
        while let Some((key, value)) = rows.next()? {
            if bytes > 0 && bytes >= bytes_max {
                self.rest.from = key.to_vec();
                return Ok(Checked::Partly(bytes));
            }
            bytes += (key.len() + value.len()) as u64;
        }
        Ok(Checked::Intact)
    }
}

fn open(path: &Path, table: &LiveFile, scratch: &Path) -> Result<(DB, Scratch), Error> {
    let prepare = || {
        let scratch = Scratch::create(scratch)?;
        symlink(std::path::absolute(path)?, scratch.path().join(manifest::ONLY_TABLE))?;
        manifest::create_for_table(scratch.path(), table)?;
        Ok(scratch)
    };
    let scratch = prepare().map_err(io_error)?;
    let mut options = rocksdb::Options::default();
    options.set_max_file_opening_threads(1);
    // A seek over old versions of a row could skip a block.
    options.set_max_sequential_skip_in_iterations(u64::MAX);
    // The page cache may hold a good copy of what is bad on the disk.
    let direct = i32::try_from(OFlags::DIRECT.bits()).unwrap_or(0);
    options.set_use_direct_reads(File::options().read(true).custom_flags(direct).open(path).is_ok());
    Ok((DB::open_for_read_only(&options, scratch.path(), false)?, scratch))
}

/// The table files that can be checked alone: all but those that may refer to blob files.
pub(super) fn checkable(db: &Database) -> Result<Vec<LiveFile>, Error> {
    let blobs = directories::numbered(db.path(), |name| name.strip_suffix(".blob")).map_err(io_error)?;
    let mut files = db.live_files()?;
    files.retain(|file| blobs.is_empty() || file.column_family_name != Table::Blocks.name());
    Ok(files)
}

/// Checks every table file. `progress` gets the bytes that are done, and their total.
pub(super) fn find_damaged(
    db: &Database,
    scratch: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Vec<DamagedTable>, Error> {
    let files = checkable(db)?;
    let (mut done, total) = (0, files.iter().map(|file| file.size as u64).sum());
    let mut damaged = Vec::new();
    for file in files {
        let mut check = TableCheck::new(db, file);
        loop {
            progress(done, total);
            match check.step(scratch, STEP_BYTES)? {
                Checked::Partly(_) => continue,
                Checked::Intact => {}
                Checked::Damaged(table) => damaged.push(*table),
            }
            break;
        }
        done += check.file_bytes();
    }
    progress(done, total);
    still_live(db, damaged)
}

/// Keeps the files that the database still uses, each with its present level.
pub(super) fn still_live(db: &Database, damaged: Vec<DamagedTable>) -> Result<Vec<DamagedTable>, Error> {
    let live = db.live_files()?;
    let refresh = |damaged: DamagedTable| {
        let table = live.iter().find(|file| file.name == damaged.table.name)?.clone();
        Some(DamagedTable { table, ..damaged })
    };
    Ok(damaged.into_iter().filter_map(refresh).collect())
}
