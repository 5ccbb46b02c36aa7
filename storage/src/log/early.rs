//! Appends that are reported before their sync, in a log that is otherwise synced (broker/design/early-acks.md).
//!
//! Such an *early* append is written like any other, so a power cut takes only a suffix of the log, and every block that
//! remains must be intact. The writer bounds that suffix, and syncs an append that would exceed the bound. It also syncs a
//! *marker* with the [boot token](crate::boot) before the first one. A log that is opened with a marker that is not trusted is
//! *suspect*: it may lack entries that it has reported. Only messages set a marker, so an early append without any is synced
//! unless there is one. A *disposable* append needs neither a marker nor a bound.
//!
//! Hot path: one lock per early append.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::boot::Boot;

/// The unsynced early appends of a log were all written within this time.
pub const UNSYNCED_SPAN_MAX: Duration = levee_protocol::api::fsync::UNSYNCED_SPAN_MAX;
/// They have at most this many messages together. Streams skip as many sequences after a loss, so a later release must never
/// lower it.
pub const UNSYNCED_MESSAGES_MAX: u32 = 10_000;

/// Persisted: the row of a log that has had early appends is one byte of these flags, followed by the token of a marker.
const SUSPECT: u8 = 1;
const MARKED: u8 = 2;

/// When an append to a synced log is reported.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AppendMode {
    /// After its sync.
    Synced,
    /// Before its sync, if so many messages keep the log within [`UNSYNCED_SPAN_MAX`] and [`UNSYNCED_MESSAGES_MAX`].
    Early(u32),
    /// Once it is written. A power cut before the store's next sync takes it, and nothing shows that afterwards.
    Disposable,
}

/// The syncs of a store's write-ahead log, which complete in order.
#[derive(Default)]
pub(crate) struct SyncCounts {
    pub(crate) begun: AtomicU64,
    pub(crate) completed: AtomicU64,
}

/// What a log keeps because of early appends.
#[derive(Default)]
pub(crate) struct Early {
    /// Whether the log has its row.
    is_used: AtomicBool,
    is_suspect: AtomicBool,
    /// The number of the first sync that covers the last disposable append.
    disposable_until: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_marked: bool,
    /// Oldest first.
    unsynced: VecDeque<Span>,
}

/// The early appends between the beginnings of two syncs.
struct Span {
    /// The number of syncs that had begun before them.
    syncs_before: u64,
    since: Instant,
    first_index: u64,
    messages: u32,
}

/// How the writer treats an early append.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Admission {
    Unsynced,
    Synced,
    /// It is synced together with this row.
    Marked(Vec<u8>),
}

impl Early {
    /// Takes the stored row. If the marker is this boot's, the kernel still has the writes, and may not have synced them.
    pub(crate) fn load(&self, row: &[u8], boot: &Boot, syncs: &SyncCounts, now: Instant) {
        if self.is_used.swap(true, Ordering::AcqRel) {
            return;
        }
        let (flags, token) = row.split_first().unwrap_or((&SUSPECT, &[]));
        let is_marked = flags & MARKED != 0;
        let is_same_boot = is_marked && boot.trusts(token);
        self.is_suspect.store(flags & SUSPECT != 0 || (is_marked && !is_same_boot), Ordering::Release);
        if is_same_boot {
            let syncs_before = syncs.begun.load(Ordering::Acquire);
            let span = Span { syncs_before, since: now, first_index: 0, messages: UNSYNCED_MESSAGES_MAX };
            *self.state.lock() = State { is_marked, unsynced: [span].into() };
        }
    }

    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Acquire)
    }

    pub(crate) fn is_marked(&self) -> bool {
        self.state.lock().is_marked
    }

    /// Returns whether that is a change, which the caller must store.
    pub(crate) fn set_suspect(&self, is_suspect: bool) -> bool {
        self.is_used.fetch_or(is_suspect, Ordering::AcqRel);
        self.is_suspect.swap(is_suspect, Ordering::AcqRel) != is_suspect
    }

    /// Called by the writer for an early append of `messages` that begins at `first_index`.
    pub(crate) fn admit(
        &self,
        (first_index, messages): (u64, u32),
        boot: &Boot,
        syncs: &SyncCounts,
        now: Instant,
    ) -> Admission {
        let mut state = self.state.lock();
        if !state.is_marked {
            // The log needs its row even without a marker, because other replicas may lose an entry that this one syncs.
            let has_row = self.is_used.swap(true, Ordering::AcqRel);
            if messages == 0 && has_row {
                return Admission::Synced;
            }
            state.is_marked = messages > 0;
            return Admission::Marked(self.encode(state.is_marked, boot));
        }
        state.forget_synced(syncs);
        let total = state.unsynced.iter().fold(messages, |total, span| total.saturating_add(span.messages));
        let is_overdue = state.unsynced.front().is_some_and(|oldest| now - oldest.since > UNSYNCED_SPAN_MAX);
        if is_overdue || total > UNSYNCED_MESSAGES_MAX {
            return Admission::Synced;
        }
        let syncs_before = syncs.begun.load(Ordering::Acquire);
        match state.unsynced.back_mut().filter(|span| span.syncs_before == syncs_before) {
            Some(span) => {
                span.messages += messages;
                // The log may have been truncated since.
                span.first_index = span.first_index.min(first_index);
            }
            None => state.unsynced.push_back(Span { syncs_before, since: now, first_index, messages }),
        }
        Admission::Unsynced
    }

    /// Called by the writer for a disposable append.
    pub(crate) fn admit_disposable(&self, syncs: &SyncCounts) {
        self.disposable_until.store(syncs.begun.load(Ordering::Acquire) + 1, Ordering::Release);
    }

    /// Whether a power cut could take a disposable append.
    pub(crate) fn has_unsynced_disposable(&self, syncs: &SyncCounts) -> bool {
        self.disposable_until.load(Ordering::Acquire) > syncs.completed.load(Ordering::Acquire)
    }

    /// Whether there are early or disposable appends that no sync covers, not even a running one.
    pub(crate) fn needs_sync(&self, syncs: &SyncCounts) -> bool {
        let begun = syncs.begun.load(Ordering::Acquire);
        self.disposable_until.load(Ordering::Acquire) > begun
            || self.state.lock().unsynced.back().is_some_and(|span| span.syncs_before == begun)
    }

    /// Whether a power cut could take an early append of an entry up to `index`.
    pub(crate) fn is_unsynced_through(&self, index: u64, syncs: &SyncCounts) -> bool {
        let mut state = self.state.lock();
        state.forget_synced(syncs);
        state.unsynced.iter().any(|span| span.first_index <= index)
    }

    /// The row as it is now. Only the writer calls this, so the latest row in the store is the latest state.
    pub(crate) fn row(&self, boot: &Boot) -> Vec<u8> {
        self.encode(self.is_marked(), boot)
    }

    /// Removes the marker, and returns the row without it if there was one. That row survives only a power cut that spares all
    /// earlier writes.
    pub(crate) fn unmark(&self, boot: &Boot) -> Option<Vec<u8>> {
        std::mem::take(&mut self.state.lock().is_marked).then(|| self.encode(false, boot))
    }

    fn encode(&self, is_marked: bool, boot: &Boot) -> Vec<u8> {
        let flags = if self.is_suspect() { SUSPECT } else { 0 };
        if is_marked { [&[flags | MARKED][..], &boot.next_token()].concat() } else { vec![flags] }
    }
}

impl State {
    fn forget_synced(&mut self, syncs: &SyncCounts) {
        let completed = syncs.completed.load(Ordering::Acquire);
        while self.unsynced.front().is_some_and(|span| span.syncs_before < completed) {
            self.unsynced.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::MemoryDisk;
    use crate::write::space::now;

    /// A log that has synced its marker.
    fn marked(boot: &Boot, syncs: &SyncCounts) -> (Early, Vec<u8>) {
        let early = Early::default();
        let Admission::Marked(row) = early.admit((0, 1), boot, syncs, now()) else { panic!("no marker") };
        (early, row)
    }

    #[test]
    fn unsynced_appends_are_bounded_in_time_until_their_sync_has_completed() {
        let (boot, syncs, start) = (Boot::of_memory(MemoryDisk::new()), SyncCounts::default(), now());
        let (early, _) = marked(&boot, &syncs);
        let admit =
            |index, millis| early.admit((index, 1), &boot, &syncs, start + Duration::from_millis(millis));

        assert_eq!(admit(1, 0), Admission::Unsynced);
        syncs.begun.store(1, Ordering::Release);
        assert!(!early.needs_sync(&syncs) && early.is_unsynced_through(1, &syncs));
        assert_eq!([admit(2, 100), admit(3, 101)], [Admission::Unsynced, Admission::Synced]);
        syncs.completed.store(1, Ordering::Release);

        assert!(!early.is_unsynced_through(1, &syncs) && early.is_unsynced_through(2, &syncs));
        assert_eq!([admit(4, 200), admit(5, 201)], [Admission::Unsynced, Admission::Synced]);
    }

    #[test]
    fn unsynced_appends_are_bounded_in_messages() {
        let (boot, syncs, start) = (Boot::of_memory(MemoryDisk::new()), SyncCounts::default(), now());
        let (early, _) = marked(&boot, &syncs);

        let admitted =
            [UNSYNCED_MESSAGES_MAX - 1, 2, 1, 1].map(|count| early.admit((1, count), &boot, &syncs, start));

        assert_eq!(
            admitted,
            [Admission::Unsynced, Admission::Synced, Admission::Unsynced, Admission::Synced]
        );
    }

    #[test]
    fn an_append_without_messages_is_unsynced_only_under_the_marker_of_others() {
        let (boot, syncs) = (Boot::of_memory(MemoryDisk::new()), SyncCounts::default());
        let (early, _) = marked(&boot, &syncs);
        assert_eq!(early.admit((1, 0), &boot, &syncs, now()), Admission::Unsynced);

        early.unmark(&boot).unwrap();

        assert_eq!(early.admit((2, 0), &boot, &syncs, now()), Admission::Synced);
        assert!(!early.is_marked());
    }

    #[test]
    fn a_first_append_without_messages_stores_a_row_without_a_marker() {
        let (boot, syncs) = (Boot::of_memory(MemoryDisk::new()), SyncCounts::default());
        let early = Early::default();

        let admitted = [1, 2].map(|index| early.admit((index, 0), &boot, &syncs, now()));

        assert_eq!(admitted, [Admission::Marked(vec![0]), Admission::Synced]);
        assert!(early.is_used() && !early.is_marked());
    }

    #[test]
    fn a_disposable_append_sets_no_marker_and_is_unsynced_until_the_next_sync_has_completed() {
        let (early, syncs) = (Early::default(), SyncCounts::default());
        let state = || (early.needs_sync(&syncs), early.has_unsynced_disposable(&syncs));
        syncs.begun.store(1, Ordering::Release);

        early.admit_disposable(&syncs);
        syncs.completed.store(1, Ordering::Release);
        assert_eq!(state(), (true, true));
        syncs.begun.store(2, Ordering::Release);
        assert_eq!(state(), (false, true));
        syncs.completed.store(2, Ordering::Release);

        assert_eq!(state(), (false, false));
        assert!(!early.is_used() && !early.is_marked());
    }

    #[test]
    fn a_log_is_suspect_after_a_power_cut_with_a_marker_and_stays_so() {
        let (disk, syncs) = (MemoryDisk::new(), SyncCounts::default());
        let boot = Boot::of_memory(disk.clone());
        let (early, marker) = marked(&boot, &syncs);
        let idle = early.unmark(&boot).unwrap();
        let load = |row: &[u8], boot| {
            let early = Early::default();
            early.load(row, boot, &syncs, now());
            early
        };
        disk.crash();
        let next_boot = Boot::of_memory(disk);

        assert_eq!((marker[0], marker.len(), &idle[..]), (2, 17, &[0][..]));
        assert!(!load(&marker, &boot).is_suspect() && load(&marker, &boot).needs_sync(&syncs));
        assert!(!load(&idle, &next_boot).is_suspect());
        let suspect = load(&marker, &next_boot);
        assert!(suspect.is_suspect() && load(&suspect.row(&next_boot), &next_boot).is_suspect());
    }
}
