//! Survives corruption of RocksDB's own files (broker/design/corruption.md).
//!
//! RocksDB cannot drop a corrupt table file, and refuses all writes once a compaction has met one. So the
//! thread that meets corruption pauses writes, builds a database without the damaged files next to the old one
//! (`replacement.rs`), and switches to it. The same happens at the start, where a store that cannot be salvaged
//! is set aside instead.

mod best_effort;
pub(crate) mod directories;
mod logs;
pub(super) mod manifest;
mod readable;
mod replacement;
mod scrub;
pub(super) mod set_aside;
pub(super) mod start;
mod tables;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use levee_protocol::ids::GroupId;
use parking_lot::Mutex;

pub(crate) use self::best_effort::open_best_effort;
use self::replacement::{Base, Links};
pub(crate) use self::scrub::ScrubPosition;
use self::tables::DamagedTable;
use super::database::Database;
use super::{FILLER_KEY, RocksEngine, redundant};
use crate::disk_waits;
use crate::error::Error;
use crate::log::group::LogId;
use crate::metrics;
use crate::write::space::now;

/// How often one call is repeated on a new database.
const RETRIES_MAX: usize = 2;
/// After a search that found no damaged file, errors start no other for this long.
const SEARCH_PAUSE: Duration = Duration::from_secs(10);

/// A file that is corrupt, truncated or missing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct DamagedFile {
    pub(crate) path: PathBuf,
    /// What is wrong, as the end of a sentence about the file.
    pub(crate) reason: String,
}

impl fmt::Display for DamagedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.path.file_name().unwrap_or_default().display(), self.reason)
    }
}

type Watcher = Box<dyn Fn(GroupId) + Send>;

/// An engine's state between salvages.
#[derive(Default)]
pub(super) struct Salvages {
    watchers: Mutex<Vec<Watcher>>,
    /// When a search last found nothing: while writes worked, and while they did not.
    fruitless: Mutex<[Option<Instant>; 2]>,
    /// Whether any read has met corruption.
    has_met_corruption: AtomicBool,
}

impl RocksEngine {
    /// Calls `access`, and again on the new database if it fails because of corruption that can be salvaged.
    pub(super) fn with_database<T>(
        &self,
        mut access: impl FnMut(&Arc<Database>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        for _ in 0..RETRIES_MAX {
            let db = self.db();
            match disk_waits::possible(|| access(&db)) {
                Err(error) if self.recover(&db, &error) => {}
                result => return result,
            }
        }
        access(&self.db())
    }

    /// Salvages `db` if `error` shows that it is corrupt. Returns whether another database has replaced it.
    pub(super) fn recover(&self, db: &Arc<Database>, error: &Error) -> bool {
        if !is_corruption(error) && !db.is_stopped() {
            return false;
        }
        self.salvages.has_met_corruption.store(true, Ordering::Relaxed);
        if self.is_read_only() {
            return false;
        }
        let _writes_wait = self.writes.write();
        if db.is_stopped() {
            return !Arc::ptr_eq(db, &self.db());
        }
        // A flush or compaction that failed makes every later write fail with its error.
        let is_stuck =
            db.put(FILLER_KEY, redundant::COMPLETE).is_err_and(|error| is_corruption(&error.into()));
        let fruitless = self.salvages.fruitless.lock()[usize::from(is_stuck)];
        if fruitless.is_some_and(|at| at.elapsed() < SEARCH_PAUSE) {
            return false;
        }
        tracing::error!(%error, "RocksDB reports corruption; checking its files");
        let salvaged = tables::find_damaged(db, &self.dir, &mut log_progress()).and_then(|damaged| {
            if damaged.is_empty() {
                self.salvages.fruitless.lock()[usize::from(is_stuck)] = Some(now());
                if !is_stuck {
                    return Ok(false);
                }
            }
            self.salvage(db, damaged).map(|()| true)
        });
        salvaged.inspect_err(|error| tracing::error!(%error, "the store cannot be salvaged")).unwrap_or(false)
    }

    /// Replaces `old`, the current database, with one that lacks the damaged files. The caller holds
    /// `writes` alone. After an error, the store may refuse all writes.
    fn salvage(&self, old: &Database, damaged: Vec<DamagedTable>) -> Result<(), Error> {
        let started = now();
        // This heals a damaged write-ahead log. If it fails, the check below decides what the log is worth.
        let _ = old.flush_all();
        self.inline.drop_copies();
        old.stop()?;
        let damaged = tables::still_live(old, damaged)?;
        let base = if logs::find_damaged(old, &self.options)?.is_none() { Base::Files } else { Base::Empty };
        let partial = directories::partial(&self.dir);
        let built = replacement::build(old, &self.dir, &damaged, base, &partial, Links::Hard, &self.options)?;
        let path = built.commit(old, &self.dir, &damaged)?;
        *self.db.write() = Arc::new(Database::open(&path, &self.options)?);
        old.after_close(directories::remove_replaced, old.path().to_path_buf());
        report(&damaged, &built.lost, started);
        for watcher in &*self.salvages.watchers.lock() {
            built.lost.iter().copied().for_each(watcher);
        }
        Ok(())
    }

    pub(crate) fn on_loss(&self, watcher: Watcher) {
        self.salvages.watchers.lock().push(watcher);
    }

    pub(crate) fn check_not_lost(&self, group: GroupId) -> Result<(), Error> {
        self.db().check_group(group)
    }

    pub(crate) fn has_lost_groups(&self) -> bool {
        self.db().has_lost()
    }

    pub(crate) fn last_appended(&self, group: GroupId) -> Result<Option<LogId>, Error> {
        self.with_database(|db| redundant::last_appended(db, group))
    }

    pub(crate) fn has_met_corruption(&self) -> bool {
        self.salvages.has_met_corruption.load(Ordering::Relaxed)
    }
}

/// Whether RocksDB failed because of what is in its files, or because one is gone. Errors that an operator can
/// undo, such as wrong permissions, a full disk or too many open files, do not count. The bindings give only
/// the text of RocksDB's status.
pub(super) fn is_corruption(error: &Error) -> bool {
    let Error::Engine(text) = error else { return false };
    // RocksDB reports some files that it could not open as corruption, with the real cause in the text.
    if text.contains("IO error") {
        let is_missing = text.contains("No such file or directory");
        return is_missing || (text.contains("Input/output error") && text.contains(".sst"));
    }
    ["Corruption", "NotFound", "Invalid argument: Column family not found"]
        .iter()
        .any(|kind| text.starts_with(kind))
}

fn io_error(error: io::Error) -> Error {
    Error::Engine(format!("salvage: {error}"))
}

/// Logs the progress of a long check every few seconds.
fn log_progress() -> impl FnMut(u64, u64) {
    let mut logged = now();
    move |bytes, bytes_total| {
        if logged.elapsed() >= replacement::PROGRESS_INTERVAL {
            logged = now();
            tracing::info!(bytes, bytes_total, "checking table files");
        }
    }
}

fn report(damaged: &[DamagedTable], lost: &BTreeSet<GroupId>, started: Instant) {
    metrics::salvaged();
    let (files, elapsed) = (damaged.len(), started.elapsed());
    if lost.is_empty() {
        tracing::warn!(files, ?elapsed, "salvaged the store; no rows were lost");
    } else {
        let groups: Vec<u64> = lost.iter().map(|group| group.0).collect();
        tracing::error!(
            files,
            ?elapsed,
            ?groups,
            "salvaged the store, but these groups may have lost rows. Those with other replicas are rebuilt from \
             them. The others keep what is readable: stop the server and run `levee store export` to get it"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_an_operator_can_undo_are_not_corruption() {
        let check = |text: &str| is_corruption(&Error::Engine(text.into()));
        let open = |cause| format!("IO error: While open a file for random read: db/000012.sst: {cause}");

        assert!(check("Corruption: block checksum mismatch"));
        assert!(check(&open("No such file or directory")) && check(&open("Input/output error")));
        for cause in
            ["Permission denied", "Too many open files", "No space left on device", "Read-only file system"]
        {
            assert!(!check(&open(cause)), "{cause}");
            assert!(
                !check(&format!("Corruption: {} The file MANIFEST-5 may be corrupted.", open(cause))),
                "{cause}"
            );
        }
        assert!(!check("IO error: While fdatasync: db/000008.log: Input/output error"));
    }
}
