//! Removes deleted messages from every file of the store: value segments, write-ahead logs and table files
//! (broker/design/value-log.md). Each step can be repeated after a crash.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::database::Database;
use super::wal_wipe::wipe_logs;
use super::{FILLER_KEY, RocksEngine, redundant, value_log};
use crate::engine::Pause;
use crate::engine::keys::{KeyRange, Table};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::group_filter::GroupFilter;
use crate::values::{LiveRanges, Usage};

/// The interval between checks for a write, an export or the backlog of inline blocks to end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The file systems that write a changed block to another place, by their number in `statfs(2)`.
const COPY_ON_WRITE: [(u32, &str); 5] = [
    (0x9123_683e, "btrfs"),
    (0x2fc1_2fc1, "ZFS"),
    (0xca45_1a4e, "bcachefs"),
    (0xf2f5_2010, "F2FS"),
    (0x3434, "NILFS"),
];

/// What one wipe leaves for the next.
#[derive(Default)]
pub(super) struct Wipes {
    /// For each segment, the groups that have no garbage in it while its usage stays the same.
    segments: Mutex<BTreeMap<u64, (Usage, GroupFilter)>>,
    /// The groups that the next wipe covers without a request.
    included: Mutex<GroupFilter>,
}

impl RocksEngine {
    pub(crate) fn copy_on_write(&self) -> Result<Option<&'static str>, Error> {
        let disk = rustix::fs::statfs(&self.dir).map_err(|error| Error::Engine(error.to_string()))?;
        Ok(COPY_ON_WRITE.iter().find(|(number, _)| *number == disk.f_type as u32).map(|(_, name)| *name))
    }

    /// This need not survive a restart, after which a wipe spares nothing that the earlier process wrote.
    pub(crate) fn include_in_next_wipe(&self, groups: GroupFilter) {
        let mut included = self.wipes.included.lock();
        *included = *included | groups;
    }

    pub(super) fn wipe_deleted(
        &self,
        requested: GroupFilter,
        relocated: &[KeyRange],
        pause: &mut Pause<'_>,
    ) -> Result<(), Error> {
        let included = std::mem::take(&mut *self.wipes.included.lock());
        self.wipe_files(requested | included, relocated, pause)
            .inspect_err(|_| self.include_in_next_wipe(included))
    }

    fn wipe_files(
        &self,
        groups: GroupFilter,
        relocated: &[KeyRange],
        pause: &mut Pause<'_>,
    ) -> Result<(), Error> {
        // Compacting `blocks` rewrites all of it, which is cheap only without a backlog.
        while self.inline.has_backlog() {
            pause(POLL_INTERVAL)?;
        }
        self.wipe_segments(groups, pause)?;
        // Only now, because cleaning may have made spares of segments that were not overwritten yet.
        self.values.drop_stale_bytes().map_err(value_log)?;
        failpoints::reached(Failpoint::SegmentsWiped);
        let db = self.db();
        wipe_logs(&db, groups, || Self::compact_deleted(&db, Table::Blocks, [None]))?;
        failpoints::reached(Failpoint::LogsWiped);
        Self::compact_deleted(&db, Table::Kept, relocated.iter().map(Some))?;
        failpoints::reached(Failpoint::TablesWiped);
        Ok(())
    }

    /// Also waits until no reader has a view from before the call, which the compactions rely on.
    fn wipe_segments(&self, groups: GroupFilter, pause: &mut Pause<'_>) -> Result<(), Error> {
        let mut wiped = self.wipes.segments.lock();
        let mut lengths: BTreeMap<u64, u64> =
            self.values.segments().iter().map(|(number, segment)| (*number, segment.bytes())).collect();
        // Garbage may lie behind a value whose pointer is still to be written.
        while !self.values.is_settled_through(&lengths) {
            pause(POLL_INTERVAL)?;
        }
        wiped.retain(|number, _| lengths.contains_key(number));
        loop {
            let mut live = LiveRanges::new(&lengths);
            self.each_pointer(&mut |key, pointer| {
                live.add(GroupFilter::of_key(key), pointer);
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
                let known = wiped.get(&number).filter(|(then, _)| *then == usage);
                let done = known.map_or_else(GroupFilter::default, |(_, done)| *done);
                if !done.contains(groups) {
                    self.values.wipe(number, &map, groups).map_err(value_log)?;
                    wiped.insert(number, (usage, done | groups));
                    pause(Duration::ZERO)?;
                }
            }
            if lengths.is_empty() {
                return Ok(());
            }
        }
    }

    /// `None` is the whole table. RocksDB first flushes all tables if a memtable overlaps the range.
    fn compact_deleted<'a>(
        db: &Database,
        table: Table,
        ranges: impl IntoIterator<Item = Option<&'a KeyRange>>,
    ) -> Result<(), Error> {
        let mut options = CompactOptions::default();
        // A file with both a row and its tombstone may otherwise move to the last level unchanged.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for range in ranges {
            let (from, to) = range.map(|range| (&range.from, &range.to)).unzip();
            db.compact_range_cf_opt(db.family(table), from, to, &options);
        }
        if db.is_stopped() {
            return Err(Error::Engine("a salvage interrupted the compaction".into()));
        }
        // The bindings do not report a failed compaction, but RocksDB then refuses writes.
        Ok(db.put(FILLER_KEY, redundant::COMPLETE)?)
    }
}
