//! Removes deleted messages from every file of the store: value segments, write-ahead logs and table files
//! (broker/design/value-log.md). Each step can be repeated after a crash.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rocksdb::{BottommostLevelCompaction, CompactOptions, properties};

use super::database::Database;
use super::{FILLER_BYTES, FILLER_KEY, RocksEngine, redundant, value_log};
use crate::engine::Pause;
use crate::engine::keys::{KeyRange, Table};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::values::{LiveRanges, Usage};

/// The interval between checks for an export or for the backlog of inline blocks to end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A write-ahead log file is synced after this many writes, so that appends queue behind about a MiB at most.
const WRITES_PER_SYNC: u64 = 256;

/// The files that were overwritten since the store was opened, which later passes skip.
#[derive(Default)]
pub(super) struct Wiped {
    segments: BTreeMap<u64, Usage>,
    /// Covers all write-ahead log files with lower numbers. A recycled file gets a new number.
    logs_below: u64,
    /// The database of those files. A salvage replaces it by one with its own file numbers.
    database: Weak<Database>,
}

impl RocksEngine {
    pub(super) fn wipe_deleted(&self, relocated: &[KeyRange], pause: &mut Pause<'_>) -> Result<(), Error> {
        // Compacting `blocks` rewrites all of it, which is cheap only without a backlog.
        while self.inline.has_backlog() {
            pause(POLL_INTERVAL)?;
        }
        let mut wiped = self.wiped.lock();
        self.wipe_segments(&mut wiped.segments, pause)?;
        // Only now, because cleaning may have made spares of segments that were not overwritten yet.
        self.values.drop_stale_bytes().map_err(value_log)?;
        failpoints::reached(Failpoint::SegmentsWiped);
        // RocksDB recycles no log file while file deletions are disabled.
        let db = self.db();
        if wiped.database.as_ptr() != Arc::as_ptr(&db) {
            (wiped.database, wiped.logs_below) = (Arc::downgrade(&db), 0);
        }
        db.disable_file_deletions()?;
        let logs_below = Self::wipe_logs(&db, wiped.logs_below);
        db.enable_file_deletions()?;
        wiped.logs_below = logs_below?;
        failpoints::reached(Failpoint::LogsWiped);
        Self::compact_deleted(&db, relocated)?;
        failpoints::reached(Failpoint::TablesWiped);
        Ok(())
    }

    /// Also waits until no reader has a view from before the call, which the compactions rely on.
    fn wipe_segments(&self, wiped: &mut BTreeMap<u64, Usage>, pause: &mut Pause<'_>) -> Result<(), Error> {
        let mut lengths: BTreeMap<u64, u64> = {
            let _no_append_in_flight = self.pointer_lock.lock();
            self.values.segments().iter().map(|(number, segment)| (*number, segment.bytes())).collect()
        };
        wiped.retain(|number, _| lengths.contains_key(number));
        loop {
            let mut live = LiveRanges::new(&lengths);
            self.each_pointer(&mut |_, pointer| {
                live.add(pointer);
                Ok(())
            })?;
            if self.db().held_segments() > 0 {
                let reason = "the value log may hold the only copy of messages of a group that has lost rows";
                return Err(Error::Engine(reason.into()));
            }
            // A reader may still hold a pointer that the scan did not see, and so may recovery.
            self.values.pins().advance();
            while self.values.pins().has_old() {
                pause(POLL_INTERVAL)?;
            }
            self.db().flush_wal(true)?;
            for (number, map) in live.finish() {
                lengths.remove(&number);
                let usage = map.usage();
                if wiped.get(&number) != Some(&usage) {
                    self.values.wipe(number, map).map_err(value_log)?;
                    wiped.insert(number, usage);
                    pause(Duration::ZERO)?;
                }
            }
            if lengths.is_empty() {
                return Ok(());
            }
        }
    }

    /// Makes all existing write-ahead log files obsolete, and overwrites those numbered `from` or higher. The
    /// current file counts too: it was recycled, so its end holds older writes. Returns the next `from`.
    fn wipe_logs(db: &Database, from: u64) -> Result<u64, Error> {
        let failed = |error: io::Error| Error::Engine(format!("overwriting the write-ahead log: {error}"));
        // This write waits for a switch to a recycled file that has already begun. It also makes the flush
        // start a new file.
        db.put(FILLER_KEY, redundant::COMPLETE)?;
        let logs = log_files(db.path()).map_err(failed)?;
        db.flush_all()?;
        let first_live = db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP)?.unwrap_or(0);
        let next = logs.last_key_value().map_or(from, |(newest, _)| newest + 1);
        if first_live < next {
            return Err(Error::Engine(format!("write-ahead log file {first_live} is in use after a flush")));
        }
        for (_, path) in logs.range(from..) {
            match overwrite(path) {
                // RocksDB had already scheduled its deletion.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.map_err(failed)?,
            }
        }
        Ok(next)
    }

    fn compact_deleted(db: &Database, relocated: &[KeyRange]) -> Result<(), Error> {
        let mut options = CompactOptions::default();
        // A file with both a row and its tombstone may otherwise move to the last level unchanged.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        db.compact_range_cf_opt(db.family(Table::Blocks), None::<&[u8]>, None::<&[u8]>, &options);
        for KeyRange { from, to } in relocated {
            db.compact_range_cf_opt(db.family(Table::Kept), Some(from), Some(to), &options);
        }
        if db.is_stopped() {
            return Err(Error::Engine("a salvage interrupted the compaction".into()));
        }
        // The bindings do not report a failed compaction, but RocksDB then refuses writes.
        Ok(db.put(FILLER_KEY, redundant::COMPLETE)?)
    }
}

/// The write-ahead log files by number, including those that wait to be recycled.
fn log_files(database: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut logs = BTreeMap::new();
    for entry in std::fs::read_dir(database)? {
        let path = entry?.path();
        let number = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".log")?.parse().ok());
        logs.extend(number.map(|number: u64| (number, path)));
    }
    Ok(logs)
}

/// Keeps the file's length and uses small writes, so that it stays as good for recycling as any other.
fn overwrite(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let length = file.metadata()?.len();
    let zeros = [0; FILLER_BYTES];
    for (writes, at) in (1_u64..).zip((0..length).step_by(FILLER_BYTES)) {
        file.write_all_at(&zeros[..(length - at).min(FILLER_BYTES as u64) as usize], at)?;
        if writes.is_multiple_of(WRITES_PER_SYNC) {
            file.sync_data()?;
        }
    }
    file.sync_data()
}
