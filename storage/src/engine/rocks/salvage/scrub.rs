//! The steps of a pass over RocksDB's files.

use std::sync::Arc;

use rocksdb::LiveFile;

use super::super::RocksEngine;
use super::super::database::Database;
use super::tables::{self, Checked, TableCheck};
use super::{DamagedFile, log_progress, logs};
use crate::error::Error;
use crate::file_scrub::FileProgress;

/// How far a pass has come.
#[derive(Default)]
pub(crate) struct ScrubPosition {
    /// The table files that are left. `None` before the first step.
    files: Option<Vec<LiveFile>>,
    /// The file that is being read, and those of its bytes that no step has reported yet.
    current: Option<(TableCheck, u64)>,
    bytes_total: u64,
}

impl RocksEngine {
    pub(crate) fn scrub(&self, position: &mut ScrubPosition, bytes_max: u64) -> Result<FileProgress, Error> {
        let db = self.db();
        let mut progress = FileProgress::default();
        let found = match &position.files {
            _ if self.is_read_only() => None,
            None => {
                let files = tables::checkable(&db)?;
                progress.bytes = logs::bytes(&db)?;
                position.bytes_total =
                    progress.bytes + files.iter().map(|file| file.size as u64).sum::<u64>();
                position.files = Some(files);
                logs::find_damaged(&db, &self.options)?
            }
            Some(_) => self.scrub_table(&db, position, bytes_max, &mut progress.bytes)?,
        };
        if let Some(found) = found {
            progress.repaired = self.repair(&db, &found)?.iter().map(DamagedFile::to_string).collect();
            // The repair has checked every table file.
            progress.bytes += position.files.iter().flatten().map(|file| file.size as u64).sum::<u64>();
            position.files = Some(Vec::new());
        }
        progress.bytes_total = position.bytes_total;
        progress.is_done = position.current.is_none() && position.files.as_ref().is_none_or(Vec::is_empty);
        Ok(progress)
    }

    fn scrub_table(
        &self,
        db: &Database,
        position: &mut ScrubPosition,
        bytes_max: u64,
        bytes: &mut u64,
    ) -> Result<Option<DamagedFile>, Error> {
        let next = position.current.take().or_else(|| {
            let check = TableCheck::new(db, position.files.as_mut()?.pop()?);
            let unreported = check.file_bytes();
            Some((check, unreported))
        });
        let Some((mut check, unreported)) = next else { return Ok(None) };
        *bytes = unreported;
        match check.step(&self.dir, bytes_max)? {
            Checked::Partly(read) => {
                // Rows are larger than their compressed file.
                *bytes = read.min(unreported);
                position.current = Some((check, unreported - *bytes));
                Ok(None)
            }
            Checked::Intact => Ok(None),
            Checked::Damaged(table) => {
                Ok(tables::still_live(db, vec![*table])?.pop().map(|table| table.file))
            }
        }
    }

    /// Salvages the database in which a step has found damage. Returns all files that were damaged.
    fn repair(&self, db: &Arc<Database>, found: &DamagedFile) -> Result<Vec<DamagedFile>, Error> {
        // Checked before writes pause, because it takes most of the time.
        let tables = tables::find_damaged(db, &self.dir, &mut log_progress())?;
        let _writes_wait = self.writes.write();
        if db.is_stopped() {
            // A read has started a salvage meanwhile.
            return Ok(Vec::new());
        }
        let mut damaged: Vec<DamagedFile> = tables.iter().map(|table| table.file.clone()).collect();
        damaged.extend(logs::find_damaged(db, &self.options)?);
        if !damaged.is_empty() {
            tracing::error!("a scrub found that the store's file {found}; salvaging the store");
            self.salvage(db, tables)?;
        }
        Ok(damaged)
    }
}
