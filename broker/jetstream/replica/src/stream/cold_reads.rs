//! Reads of messages that wait for the disk without the stream's lock (broker/design/reads.md).
//!
//! Under the lock, a reader sees only what is in memory, and fails with [`ReadFailed::Uncached`] at anything else. The lock is
//! then released, the missed messages are loaded, and the reader runs again on the stream's current state. A missing tally of
//! subjects is built in the same way.
//!
//! Hot path: a read of cached messages takes the lock once, and allocates nothing.

mod loaded;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::stream::{
    MessageView, ReadFailed, StreamMachine, SubjectSpan, SubjectSpans, WantedTally,
};
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};
use levee_runtime::clock;
use levee_storage::Uncached;

use self::loaded::{Detail, Loaded, Miss, Window};
use crate::stream::read_failures::MonitoredMessages;
use crate::stream::{Replica, tallies};

/// The most single messages that one attempt can ask for.
const MISSED_RECORDS_MAX: usize = 1024;
/// RocksDB does not tell what it has cached. A part of a subject span that takes this long has come from the disk.
const SLOW_PART: Duration = Duration::from_millis(2);

type Look<'a> = dyn FnMut(&StreamMachine, &dyn MessageView) -> bool + 'a;

impl Replica {
    /// Like [`Self::read`], but releases the lock to read from the disk. `look` is called again if it fails after it has missed a
    /// message, and entries may be applied in between.
    #[track_caller]
    pub fn try_read_messages<T, E>(
        &self,
        mut look: impl FnMut(&StreamMachine, &dyn MessageView) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut result = None;
        self.repeat(&mut |machine, view| result.insert(look(machine, view)).is_ok());
        result.expect("there is at least one attempt")
    }

    /// Like [`Self::try_read_messages`], for a `look` that may hide failed reads. It is called until it misses nothing.
    #[track_caller]
    pub fn read_messages<T>(&self, look: impl Fn(&StreamMachine, &dyn MessageView) -> T) -> T {
        let mut result = None;
        self.repeat(&mut |machine, view| {
            result = Some(look(machine, view));
            false
        });
        result.expect("there is at least one attempt")
    }

    /// Calls `look` until it misses nothing, or returns true to say that it is done regardless.
    #[track_caller]
    fn repeat(&self, look: &mut Look<'_>) {
        let mut loaded: Option<Loaded> = None;
        let (mut tally_rounds, mut completed_tallies) = (0, 0);
        loop {
            let machine = self.read_lock();
            let layout = || (self.messages.generation(), machine.tier().last());
            if loaded.as_ref().is_some_and(|loaded| loaded.layout != layout()) {
                loaded = None;
            }
            let view = CachedMessages {
                replica: self,
                loaded: loaded.as_ref(),
                miss: RefCell::new(None),
                may_tally: tally_rounds < tallies::ROUNDS_MAX && completed_tallies < tallies::COMPLETED_MAX,
                wanted_tally: Cell::new(None),
                parts: RefCell::default(),
                has_waited: Cell::new(false),
            };
            if self.with_tiered(&machine, &view, &mut *look) {
                return;
            }
            let (miss, parts, tally) =
                (view.miss.into_inner(), view.parts.into_inner(), view.wanted_tally.into_inner());
            if miss.is_none() && tally.is_none() {
                return;
            }
            let bounds = (machine.first_seq(), machine.last_seq());
            let loaded = loaded.get_or_insert_with(|| Loaded::new(layout(), bounds));
            drop(machine);
            if miss.is_some() && !loaded.end_attempt(parts) {
                self.read(look);
                return;
            }
            if let Some(miss) = miss {
                loaded.load(miss, &MonitoredMessages(self));
            }
            if let Some(wanted) = tally {
                completed_tallies += usize::from(self.tally_round(&wanted));
                tally_rounds += 1;
            }
        }
    }
}

/// The messages that one attempt sees.
struct CachedMessages<'a> {
    replica: &'a Replica,
    /// `None` in the first attempt.
    loaded: Option<&'a Loaded>,
    /// The first read that has failed. Later scans fail too, so that the attempt ends soon.
    miss: RefCell<Option<Miss>>,
    may_tally: bool,
    wanted_tally: Cell<Option<WantedTally>>,
    /// The parts of subject spans that this attempt has read.
    parts: RefCell<Vec<(SubjectSpan, u8, Bytes)>>,
    /// Whether one of them was slow.
    has_waited: Cell<bool>,
}

impl CachedMessages<'_> {
    /// Scans what was loaded and what is cached, in turns. `visited` counts the calls of `visit`.
    fn scan_with<V>(
        &self,
        from: Seq,
        detail: Detail,
        visit: &mut V,
        visited: &Cell<usize>,
        scan_loaded: impl Fn(&Window, Seq, &mut V) -> ControlFlow<()>,
        scan_cached: impl Fn(Seq, &mut V) -> Result<(), Uncached>,
    ) -> Result<(), ReadFailed> {
        if self.miss.borrow().is_some() {
            return Err(ReadFailed::Uncached);
        }
        let window_at = |seq| self.loaded.and_then(|loaded| loaded.window(seq, detail));
        let mut at = from;
        loop {
            while let Some(window) = window_at(at) {
                if scan_loaded(window, at, visit).is_break() {
                    return Ok(());
                }
                at = window.next()?;
            }
            let Err(uncached) = scan_cached(at, visit) else { return Ok(()) };
            at = Seq(uncached.seqs.start);
            if window_at(at).is_none() {
                self.miss.replace(Some(Miss::Scan { from, detail, visited: visited.get(), uncached }));
                return Err(ReadFailed::Uncached);
            }
        }
    }
}

impl MessageView for CachedMessages<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        if let Some(found) = self.loaded.and_then(|loaded| loaded.record(seq)) {
            return found;
        }
        let mut miss = self.miss.borrow_mut();
        if let Some(Miss::Records(seqs)) = &mut *miss {
            if seqs.len() < MISSED_RECORDS_MAX {
                seqs.push(seq);
            }
        } else if let Some(record) = self.replica.messages.cached_record(seq) {
            return Ok(Some(record));
        } else if miss.is_none() {
            *miss = Some(Miss::Records(vec![seq]));
        }
        Err(ReadFailed::Uncached)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let visited = Cell::new(0);
        let mut counting = |seq: Seq, record: RecordRef<'_>| {
            visited.update(|visited| visited + 1);
            visit(seq, record)
        };
        self.scan_with(
            from,
            Detail::Contents,
            &mut counting,
            &visited,
            |window, at, visit| window.scan(at, visit),
            |at, visit| self.replica.messages.scan_cached(at, visit),
        )
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let visited = Cell::new(0);
        let mut counting = |seq: Seq, outline: RecordSummary<'_>| {
            visited.update(|visited| visited + 1);
            visit(seq, outline)
        };
        self.scan_with(
            from,
            Detail::Outlines,
            &mut counting,
            &visited,
            |window, at, visit| window.outlines(at, visit),
            |at, visit| self.replica.messages.cached_summaries(at, visit),
        )
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        Some(self)
    }

    fn miss_tally(&self, wanted: WantedTally) -> Result<(), ReadFailed> {
        if !self.may_tally {
            return Ok(());
        }
        self.wanted_tally.set(Some(wanted));
        Err(ReadFailed::Uncached)
    }

    fn first_bounds(&self) -> Option<(Seq, Seq)> {
        self.loaded.map(|loaded| loaded.first_bounds)
    }
}

impl SubjectSpans for CachedMessages<'_> {
    fn span_from(&self, seq: u64) -> Option<SubjectSpan> {
        self.replica.span_from(seq)
    }

    /// Without the part, the search scans instead, which fails and so ends the attempt.
    fn part(&self, span: SubjectSpan, part: u8) -> Option<Bytes> {
        if let Some(bytes) = self.loaded.and_then(|loaded| loaded.part(span, part)) {
            return Some(bytes);
        }
        if self.has_waited.get() {
            self.miss.borrow_mut().get_or_insert(Miss::Part(span, part));
            return None;
        }
        let begun = clock::ticks();
        let bytes = self.replica.part(span, part)?;
        self.has_waited.set(clock::since(begun) >= SLOW_PART);
        self.parts.borrow_mut().push((span, part, bytes.clone()));
        Some(bytes)
    }
}
