//! When the next scheduled pass is due, and where an interrupted one resumes. Both are kept in a node row, so that a server
//! that restarts often neither verifies everything each time nor never finishes.

use std::time::Duration;

use levee_protocol::ids::GroupId;
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::blocking::run_blocking;
use levee_runtime::rng::Rng;
use levee_storage::Storage;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const ROW: &str = "scrub";

#[derive(Default)]
pub(super) struct Schedule(Mutex<Saved>);

/// Persisted as JSON: never rename a field.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct Saved {
    /// The start of the current interval.
    since: Timestamp,
    /// Shortens the first interval by this many percent, so that servers that were started together do not scrub together.
    early_percent: u8,
    /// When a pass over all data was last completed.
    pub(super) last_completed: Option<Timestamp>,
    /// The group at which an interrupted pass resumes.
    pub(super) resume_at: Option<u64>,
}

impl Saved {
    /// When the next scheduled pass is due.
    pub(super) fn due(&self, interval: Duration) -> Timestamp {
        if self.resume_at.is_some() {
            return self.since;
        }
        let interval = interval / 100 * u32::from(100_u8.saturating_sub(self.early_percent));
        self.since.plus(Nanos(i64::try_from(interval.as_nanos()).unwrap_or(i64::MAX)))
    }
}

impl Schedule {
    /// Reads the row. A store without a readable one begins its first interval now.
    pub(super) fn load(&self, storage: &Storage, now: Timestamp) {
        let row = run_blocking(|| storage.node_row(ROW)).ok().flatten();
        match row.and_then(|row| serde_json::from_slice::<Saved>(&row).ok()) {
            // A clock that was far ahead must not postpone the next pass by as much.
            Some(saved) => *self.0.lock() = Saved { since: saved.since.min(now), ..saved },
            None => {
                let early_percent = u8::try_from(Rng::new().below(50)).unwrap_or_default();
                self.save(storage, Saved { since: now, early_percent, ..Saved::default() });
            }
        }
    }

    pub(super) fn get(&self) -> Saved {
        *self.0.lock()
    }

    /// Records that a pass over all data has verified everything before `group`.
    pub(super) fn reached(&self, storage: &Storage, group: GroupId) {
        self.save(storage, Saved { resume_at: Some(group.0), ..self.get() });
    }

    /// Records the end of a pass over all data.
    pub(super) fn completed(&self, storage: &Storage, now: Timestamp) {
        self.save(storage, Saved { since: now, last_completed: Some(now), ..Saved::default() });
    }

    /// Abandons an interrupted pass and begins a new interval.
    pub(super) fn postpone(&self, storage: &Storage, now: Timestamp) {
        self.save(
            storage,
            Saved { since: now, last_completed: self.get().last_completed, ..Saved::default() },
        );
    }

    fn save(&self, storage: &Storage, saved: Saved) {
        *self.0.lock() = saved;
        let row = serde_json::to_vec(&saved).expect("plain data encodes");
        if let Err(error) = run_blocking(|| storage.put_node_row(ROW, &row)) {
            tracing::warn!("scrub: cannot save the schedule, so a restart may repeat work: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_storage::MemoryDisk;

    use super::*;

    const INTERVAL: Duration = Duration::from_micros(1);

    fn restarted(storage: &Storage, now: i64) -> Schedule {
        let schedule = Schedule::default();
        schedule.load(storage, Timestamp(now));
        schedule
    }

    #[test]
    fn restarts_keep_the_due_time_and_the_position() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let first = restarted(&storage, 5000).get().due(INTERVAL);
        assert!((5500..=6000).contains(&first.0), "{first:?}");
        assert_eq!(restarted(&storage, 5400).get().due(INTERVAL), first);

        restarted(&storage, 6000).reached(&storage, GroupId(7));
        let interrupted = restarted(&storage, 6100).get();
        assert_eq!(interrupted.resume_at, Some(7));
        assert!(interrupted.due(INTERVAL) <= Timestamp(6100));

        restarted(&storage, 6100).completed(&storage, Timestamp(6200));
        let completed = restarted(&storage, 6300).get();
        assert_eq!((completed.resume_at, completed.due(INTERVAL)), (None, Timestamp(7200)));
    }

    #[test]
    fn a_pass_that_ended_in_the_future_does_not_postpone_the_next() {
        let storage = Storage::in_memory(MemoryDisk::new());
        restarted(&storage, 0).completed(&storage, Timestamp(1_000_000));

        assert_eq!(restarted(&storage, 100).get().due(INTERVAL), Timestamp(1100));
    }
}
