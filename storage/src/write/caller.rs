//! Hot path: a caller writes its own small appends, instead of waking the writer thread and being woken by it
//! (broker/design/performance.md).
//!
//! That blocks the caller and forgoes group commit, so it is allowed only while one group appends alone, in quick
//! succession, and the disk is fast. The writer thread polls meanwhile, and reports a write that turns out slow.

use std::time::{Duration, Instant};

use levee_protocol::ids::GroupId;

use crate::metrics;
use crate::storage::Storage;
use crate::write::job::Job;
use crate::write::writer::SyncMode;

/// How often the writer thread checks on callers.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest pause between appends, in quick writes. With longer ones, polling costs more wake-ups than it saves.
const PAUSE_MAX: u32 = 4;
/// The number of consecutive quick rounds of one group after which its caller may write.
const STREAK_MIN: u32 = 8;
/// The most that a caller writes in one round.
const BYTES_MAX: usize = 64 << 10;

/// Called on the writer thread when a caller's write is slow.
pub(crate) type StallHook = Box<dyn Fn() + Send + Sync>;

/// The right to write a group's next appends. While it is held, new jobs do not wake the writer thread.
pub struct WriteClaim<'a> {
    storage: &'a Storage,
    group: GroupId,
    has_round: bool,
}

impl Storage {
    /// Enables [`claim_write`](Self::claim_write). `on_stall` is called from another thread, within a few
    /// milliseconds, if a caller's write blocks for long.
    pub fn allow_caller_writes(&self, on_stall: Box<dyn Fn() + Send + Sync>) {
        if self.threaded_writer().is_some() {
            self.queue().on_stall.get_or_init(|| on_stall);
        }
    }

    /// Whether [`claim_write`](Self::claim_write) would succeed now.
    #[must_use]
    pub fn may_claim_write(&self, group: GroupId) -> bool {
        self.queue().may_claim(group)
    }

    /// Claims the group's next appends for the calling thread, if that is likely to be faster and to delay nothing else.
    #[must_use]
    pub fn claim_write(&self, group: GroupId) -> Option<WriteClaim<'_>> {
        self.queue().claim(group).then(|| WriteClaim { storage: self, group, has_round: false })
    }
}

impl WriteClaim<'_> {
    /// Writes the queued appends and runs their callbacks. If other work is queued too, or is being written, the writer
    /// thread does that instead.
    pub fn write(mut self) {
        let queue = self.storage.queue();
        if let Some(writer) = self.storage.threaded_writer()
            && let Some(jobs) = queue.take_claimed(self.group)
        {
            self.has_round = true;
            let detached = queue.writing.during(|| writer.lock().write(jobs, SyncMode::InPlace));
            debug_assert!(detached.is_none(), "a caller syncs in place");
            metrics::written_by_caller();
        }
    }
}

impl Drop for WriteClaim<'_> {
    fn drop(&mut self) {
        self.storage.queue().end_claim(self.has_round);
    }
}

/// The group of these jobs, if they are all its appends and are small.
pub(crate) fn sole_appender<'a>(jobs: impl IntoIterator<Item = &'a Job>) -> Option<GroupId> {
    let (mut sole, mut bytes) = (None, 0);
    for job in jobs {
        let group = job.group.as_ref().filter(|_| job.is_append())?.id;
        bytes += job.bytes;
        if *sole.get_or_insert(group) != group || bytes > BYTES_MAX {
            return None;
        }
    }
    sole
}

/// Whose turn it is to write, and the recent rounds. At most one round is in progress.
#[derive(Default)]
pub(crate) struct Turns {
    /// See [`Options::quick_write`](crate::Options::quick_write).
    quick_write: Duration,
    round: Option<Round>,
    streak: Option<Streak>,
    is_claimed: bool,
    /// Whether there was a claim since the writer thread last began to wait.
    was_claimed: bool,
    is_polling: bool,
}

struct Round {
    kind: RoundKind,
    began: Instant,
    is_stall_reported: bool,
}

#[derive(Clone, Copy)]
enum RoundKind {
    SmallAppends(GroupId),
    OtherAppends,
    /// Checkpoints, purges and the like, which accompany any load.
    Upkeep,
}

/// Consecutive quick rounds of one group's small appends.
#[derive(Clone, Copy)]
struct Streak {
    group: GroupId,
    rounds: u32,
    last_ended: Instant,
}

impl Turns {
    pub(crate) fn new(quick_write: Duration) -> Self {
        Self { quick_write, ..Self::default() }
    }

    /// The length of the streak that a round of this group would continue.
    fn streak_of(&self, group: GroupId, at: Instant) -> u32 {
        let is_continued = |streak: &Streak| {
            streak.group == group && at.duration_since(streak.last_ended) <= PAUSE_MAX * self.quick_write
        };
        self.streak.filter(is_continued).map_or(0, |streak| streak.rounds)
    }

    pub(crate) fn begin_round(&mut self, jobs: &[Job], now: Instant) {
        let kind = match sole_appender(jobs) {
            Some(group) => RoundKind::SmallAppends(group),
            None if jobs.iter().any(Job::is_append) => RoundKind::OtherAppends,
            None => RoundKind::Upkeep,
        };
        self.begin(kind, now);
    }

    fn begin(&mut self, kind: RoundKind, now: Instant) {
        debug_assert!(self.round.is_none(), "rounds do not overlap");
        self.round = Some(Round { kind, began: now, is_stall_reported: false });
    }

    pub(crate) fn end_round(&mut self, now: Instant) {
        let Some(Round { kind, began, .. }) = self.round.take() else { return };
        self.streak = match kind {
            _ if now.duration_since(began) > self.quick_write => None,
            RoundKind::SmallAppends(group) => {
                let rounds = self.streak_of(group, began).saturating_add(1);
                Some(Streak { group, rounds, last_ended: now })
            }
            RoundKind::OtherAppends => None,
            RoundKind::Upkeep => self.streak,
        };
    }

    /// Ends a round whose sync is still to come, and is expected to be slow.
    pub(crate) fn end_detached_round(&mut self) {
        (self.round, self.streak) = (None, None);
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.round.is_some()
    }

    pub(crate) fn may_claim(&self, group: GroupId, now: Instant) -> bool {
        !self.is_claimed && self.streak_of(group, now) >= STREAK_MIN
    }

    /// Returns whether the writer thread is polling already. Otherwise the caller must wake it.
    pub(crate) fn claim(&mut self) -> bool {
        debug_assert!(!self.is_claimed, "one caller at a time holds the claim");
        (self.is_claimed, self.was_claimed) = (true, true);
        std::mem::replace(&mut self.is_polling, true)
    }

    pub(crate) fn end_claim(&mut self) {
        self.is_claimed = false;
    }

    pub(crate) fn is_claimed(&self) -> bool {
        self.is_claimed
    }

    /// Whether the writer thread's next wait needs a timeout.
    pub(crate) fn keeps_polling(&mut self) -> bool {
        self.is_polling = std::mem::take(&mut self.was_claimed) || self.is_claimed;
        self.is_polling
    }

    /// Whether the round in progress has become slow. True once per round.
    pub(crate) fn take_stall(&mut self, now: Instant) -> bool {
        let slow = self.round.as_mut().filter(|round| now.duration_since(round.began) > self.quick_write);
        slow.is_some_and(|round| !std::mem::replace(&mut round.is_stall_reported, true))
    }
}

#[cfg(test)]
mod tests;
