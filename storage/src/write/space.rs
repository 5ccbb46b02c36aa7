//! Admission control by free disk space: refuses new messages before the disk is full.
//!
//! A write that hits a full disk leaves a file in an unknown state and stops the storage until a restart. So
//! free space is checked before anything is proposed, against two thresholds. Below the reserve, message
//! blocks are refused, while small entries (acks, purges, deletes, configuration) still pass, because they
//! free space. Below three eighths of the reserve, those are refused too. Checkpoints and deletions are never
//! refused.
//!
//! A Raft log must store what was proposed, and its group stalls until it can. So an append may use more of
//! the reserve than the check before proposing allows, and a follower accepts message blocks down to five
//! eighths of it. If disks fill at the same rate, the leader thus refuses first. Otherwise a log could end in
//! a block that no follower accepts, and a purge after it would never commit. If they fill at different
//! rates, followers have time to signal their leader to stop proposing messages.
//!
//! Cleaning copies the live values of a segment before it frees any space, and may use all but a quarter of the reserve.
//! Large segments raise the thresholds for messages, so that one always fits.
//!
//! A store of format 2 keeps the messages from small writes in RocksDB, which occasionally rewrites them all
//! before it deletes their old files. If that fills the disk, it stalls all writes until there is space. So
//! until they have moved to the value log, messages are also refused while such a compaction would not fit.
//!
//! A snapshot import is written next to the data that it replaces, so it starts only if all that it will write fits.
//!
//! A refusal changes nothing, and the next call checks again, so publishing resumes once space is freed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use levee_protocol::ids::GroupId;
use parking_lot::{Mutex, MutexGuard};

use crate::engine::Engine;
use crate::error::Error;

/// The maximum age of a free space sample. A `statvfs` costs about a microsecond, and every append checks.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Imports up to this size are admitted like small entries, because they may carry removals that free space.
pub(crate) const SMALL_IMPORT_BYTES: u64 = 4 << 20;
/// The minimum interval between warnings about imports that do not fit.
const IMPORT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The admission class of a write, which determines how much of the disk reserve it may use.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SpaceClass {
    /// A batch of messages that is to be proposed.
    Messages,
    /// A batch of messages that another node, which had enough space, has proposed.
    ProposedMessages,
    /// A small entry without which a group does not serve.
    Essential,
    /// Any other log entry.
    SmallEntries,
}

impl SpaceClass {
    /// The admission class of an import of about this size.
    pub(crate) fn of_import(bytes: u64) -> Self {
        if bytes <= SMALL_IMPORT_BYTES { Self::SmallEntries } else { Self::Messages }
    }
}

pub(crate) struct SpaceGate {
    reserve: u64,
    sample: Mutex<SpaceSample>,
    refusing: AtomicBool,
    imports: Mutex<Imports>,
}

#[derive(Default)]
struct Imports {
    /// The bytes that running imports have yet to write.
    expected: u64,
    /// The time of the last warning about an import that does not fit.
    warned_at: Option<Instant>,
}

#[derive(Default)]
struct SpaceSample {
    at: Option<Instant>,
    free: u64,
    /// The temporary space that a full compaction of the messages from small writes may need.
    compaction_bytes: u64,
    /// See [`cleaning_reserve`].
    cleaning_reserve: u64,
    /// Bytes appended since the sample, which `free` does not reflect.
    appended: u64,
}

impl SpaceSample {
    fn left(&self) -> u64 {
        self.free.saturating_sub(self.appended)
    }

    fn take(&mut self, bytes: u64, reserve: u64) -> Result<(), Error> {
        let free = self.left();
        if free < reserve.saturating_add(bytes) {
            return Err(Error::DiskFull { free, reserve });
        }
        self.appended += bytes;
        Ok(())
    }
}

impl SpaceGate {
    pub(crate) fn new(reserve: u64) -> Self {
        Self {
            reserve,
            sample: Mutex::default(),
            refusing: AtomicBool::new(false),
            imports: Mutex::default(),
        }
    }

    /// Logs when refusing begins and ends, not every refusal.
    fn log_transition(&self, admitted: bool, free: u64, reserve: u64, merge: u64) {
        if self.refusing.swap(!admitted, Ordering::Relaxed) != admitted {
            return;
        }
        if admitted {
            tracing::info!("disk has enough space again: {free} bytes free; accepting publishes");
        } else if merge == 0 {
            tracing::error!(
                "disk is nearly full: {free} bytes free, {reserve} bytes are kept in reserve; publishes are refused until space is freed"
            );
        } else {
            tracing::error!(
                "disk is nearly full: {free} bytes free, {reserve} bytes are kept in reserve, and {merge} bytes for compacting \
                 files of small messages; publishes are refused until space is freed"
            );
        }
    }

    /// Checks whether there is space to propose an entry, or to accept it from the leader.
    pub(crate) fn check(&self, engine: &dyn Engine, room: SpaceClass) -> Result<(), Error> {
        let look = self.sample(engine)?;
        let (free, merge) =
            (look.left(), if room == SpaceClass::Messages { look.compaction_bytes } else { 0 });
        let kept = self.reserve_for(room, &look);
        drop(look);
        let reserve = kept.saturating_add(merge);
        let admitted = free >= reserve;
        if room == SpaceClass::Messages {
            self.log_transition(admitted, free, kept, merge);
        }
        if admitted { Ok(()) } else { Err(Error::DiskFull { free, reserve }) }
    }

    /// Checks whether `bytes` more may be appended. They were proposed when there was space.
    pub(crate) fn admit(&self, engine: &dyn Engine, room: SpaceClass, bytes: u64) -> Result<(), Error> {
        let reserve = match room {
            SpaceClass::Messages | SpaceClass::ProposedMessages => self.reserve / 2,
            SpaceClass::SmallEntries | SpaceClass::Essential => self.reserve / 4,
        };
        self.sample(engine)?.take(bytes, reserve)
    }

    /// Like `admit`, for relocated records. Their blocks are freed only by cleaning, so they must leave it its space.
    pub(crate) fn admit_relocation(&self, engine: &dyn Engine, bytes: u64) -> Result<(), Error> {
        let mut look = self.sample(engine)?;
        let reserve = self.reserve / 2 + look.cleaning_reserve;
        look.take(bytes, reserve)
    }

    /// Checks whether an import of about `bytes` fits in addition to the running ones. If so, the bytes are
    /// reserved until they have [arrived](Self::arrived).
    pub(crate) fn admit_import(&self, engine: &dyn Engine, group: GroupId, bytes: u64) -> Result<(), Error> {
        let mut imports = self.imports.lock();
        let room = SpaceClass::of_import(bytes);
        let others = if room == SpaceClass::Messages { imports.expected } else { 0 };
        let look = self.sample(engine)?;
        let needed = self.reserve_for(room, &look).saturating_add(others).saturating_add(bytes);
        let free = look.left();
        drop(look);
        if free >= needed {
            imports.expected += bytes;
            return Ok(());
        }
        if imports.warned_at.is_none_or(|said| said.elapsed() >= IMPORT_WARNING_INTERVAL) {
            imports.warned_at = Some(now());
            tracing::warn!(
                group = group.0,
                "not enough disk space to install a snapshot: {needed} bytes needed, {free} free; free space or \
                 move streams to other servers, and the replica catches up automatically"
            );
        }
        Err(Error::DiskFull { free, reserve: needed })
    }

    /// Releases reserved bytes that were written or will no longer arrive.
    pub(crate) fn arrived(&self, bytes: u64) {
        self.imports.lock().expected -= bytes;
    }

    /// The free space above the reserve; none if it cannot be measured.
    pub(crate) fn headroom(&self, engine: &dyn Engine) -> u64 {
        let cleaning = cleaning_reserve(self.reserve, engine.cleaning_bytes());
        engine.disk_free().unwrap_or(0).saturating_sub(self.reserve).saturating_sub(cleaning)
    }

    /// The free space that the check before an append requires.
    fn reserve_for(&self, room: SpaceClass, look: &SpaceSample) -> u64 {
        match room {
            SpaceClass::Messages => self.reserve + look.cleaning_reserve,
            SpaceClass::ProposedMessages => self.reserve / 8 * 5 + look.cleaning_reserve,
            SpaceClass::SmallEntries => self.reserve / 8 * 3,
            SpaceClass::Essential => self.reserve / 4,
        }
    }

    /// Returns the last free space sample, refreshing it if it is stale.
    fn sample(&self, engine: &dyn Engine) -> Result<MutexGuard<'_, SpaceSample>, Error> {
        let mut look = self.sample.lock();
        let is_recent = look.at.is_some_and(|at| at.elapsed() < SAMPLE_INTERVAL);
        if !is_recent || look.appended >= self.reserve / 4 {
            let (free, merge) = (engine.disk_free()?, engine.compaction_bytes());
            let cleaning_reserve = cleaning_reserve(self.reserve, engine.cleaning_bytes());
            *look =
                SpaceSample { at: Some(now()), free, compaction_bytes: merge, cleaning_reserve, appended: 0 };
        }
        Ok(look)
    }
}

/// The space that messages leave free in addition to `reserve`, so that a segment of this size can be copied. Three eighths
/// of the reserve lie between a follower's last message and the limit for copies. Half of that is left to other writes.
pub(crate) fn cleaning_reserve(reserve: u64, segment_bytes: u64) -> u64 {
    segment_bytes.saturating_sub(reserve / 16 * 3)
}

/// The clock for intervals and timeouts. Nothing that is stored or replicated depends on it.
#[allow(clippy::disallowed_methods)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::{MemEngine, MemoryDisk};

    fn gate() -> SpaceGate {
        SpaceGate::new(1000)
    }

    #[test]
    fn messages_are_refused_before_small_entries_and_both_again_accepted_when_space_returns() {
        let disk = MemoryDisk::new();
        let engine = MemEngine::open(&disk);
        let asked = |free, room| {
            disk.set_free(Some(free));
            gate().check(&engine, room).is_ok()
        };

        assert!(asked(1000, SpaceClass::Messages));
        assert!(!asked(999, SpaceClass::Messages));
        assert!(asked(625, SpaceClass::ProposedMessages), "the leader refuses first");
        assert!(!asked(624, SpaceClass::ProposedMessages));
        assert!(asked(375, SpaceClass::SmallEntries));
        assert!(!asked(374, SpaceClass::SmallEntries));
        assert!(asked(1_000_000, SpaceClass::Messages));
    }

    #[test]
    fn an_entry_proposed_when_there_was_space_is_stored() {
        let disk = MemoryDisk::new();
        let engine = MemEngine::open(&disk);
        for (room, least) in [
            (SpaceClass::Messages, 1000),
            (SpaceClass::ProposedMessages, 625),
            (SpaceClass::SmallEntries, 375),
        ] {
            disk.set_free(Some(least));
            let gate = gate();
            assert!(gate.check(&engine, room).is_ok());
            assert!(gate.admit(&engine, room, 100).is_ok());
            assert!(gate.check(&engine, room).is_err());
            assert!(gate.admit(&engine, room, least).is_err());
        }
    }

    #[test]
    fn an_import_begins_only_where_it_fits_beside_the_others() {
        let disk = MemoryDisk::new();
        let engine = MemEngine::open(&disk);
        let gate = gate();
        let large = 10 * SMALL_IMPORT_BYTES;
        disk.set_free(Some(1000 + 2 * large));
        let begins = |bytes| gate.admit_import(&engine, GroupId(16), bytes).is_ok();

        assert!(!begins(2 * large + 1));
        assert!(begins(large + 1));
        assert!(!begins(large));
        assert!(begins(SMALL_IMPORT_BYTES), "it may be what frees space");

        gate.arrived(SMALL_IMPORT_BYTES);
        gate.arrived(large + 1);
        assert!(begins(2 * large));
    }

    #[test]
    fn messages_leave_room_to_copy_a_segment_of_any_size_and_purges_need_no_more_space() {
        for segment_bytes in [10, 500, 5000] {
            let look = SpaceSample {
                cleaning_reserve: cleaning_reserve(1000, segment_bytes),
                ..SpaceSample::default()
            };
            let [leader, follower, purge] =
                [SpaceClass::Messages, SpaceClass::ProposedMessages, SpaceClass::SmallEntries]
                    .map(|class| gate().reserve_for(class, &look));

            assert!(leader > follower && follower - segment_bytes > purge);
            assert_eq!(purge, 375);
        }
    }

    #[test]
    fn appends_between_two_samples_count_as_used() {
        let disk = MemoryDisk::new();
        disk.set_free(Some(750));
        let engine = MemEngine::open(&disk);
        let gate = gate();

        assert!(gate.admit(&engine, SpaceClass::Messages, 200).is_ok());
        assert!(gate.admit(&engine, SpaceClass::Messages, 200).is_err());
    }
}
