//! Hot path: the messages that exist for a reader.
//!
//! A stream still [stores](super::Stored) a message for a while after a purge, an abort or its expiry has taken it. The tests
//! for those states are private to the stream, so a reader can only ask this view.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::{Record, RecordRef};
use levee_protocol::subject::Filters;
use levee_protocol::time::Timestamp;

use super::{MessageView, ReadFailed, StreamMachine};

/// A scan starts anew behind a longer run of removed messages, which the store may still have.
const SCANNED_GAP_MAX: u64 = 256;

/// The messages up to the last stable sequence that are not removed, purged, aborted or expired.
#[derive(Clone, Copy)]
pub struct Visible<'a> {
    machine: &'a StreamMachine,
    /// `None` shows expired messages.
    now: Option<Timestamp>,
    last: Seq,
}

/// Why a stored message is not visible any more.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Withdrawn {
    /// A purge or a rollup has taken it.
    Purged,
    /// It has passed the stream's `max_age` or its own `Nats-TTL`.
    Expired,
}

/// A message that a scan has read. Hidden ones count too when the reader bounds its work.
#[derive(Clone, Copy)]
pub struct Scanned<'a> {
    /// Its sequence.
    pub seq: Seq,
    /// When it was stored.
    pub timestamp: Timestamp,
    /// Its size with its frame.
    pub bytes: usize,
    /// `None` if it is hidden.
    pub record: Option<RecordRef<'a>>,
}

/// All messages that a stream has kept in a range of sequences, when a view showed each of them.
#[derive(Clone, Copy, Debug)]
pub struct Shown {
    /// The start of the range.
    pub from: Seq,
    /// Its inclusive end.
    pub through: Seq,
    /// The number of messages.
    pub count: u64,
    /// The earliest time at which one of them was stored.
    pub oldest: Timestamp,
}

impl StreamMachine {
    /// What readers see at `now`.
    #[inline]
    #[must_use]
    pub fn visible(&self, now: Timestamp) -> Visible<'_> {
        Visible { now: Some(now), ..self.visible_with_expired() }
    }

    /// Also shows the expired messages that no tick has removed yet. It is for a reader that settles them or steps over them
    /// itself, and for one that only completes what a publish or a delivery began.
    #[inline]
    #[must_use]
    pub fn visible_with_expired(&self) -> Visible<'_> {
        Visible { machine: self, now: None, last: self.stable_seq() }
    }
}

impl Visible<'_> {
    /// Also shows the records of open transactions, and the messages behind them.
    #[inline]
    #[must_use]
    pub fn with_uncommitted(self) -> Self {
        Self { last: self.machine.last_seq(), ..self }
    }

    /// The sequence at which the view ends.
    #[inline]
    #[must_use]
    pub fn last_seq(self) -> Seq {
        self.last
    }

    /// No message is visible below this sequence.
    pub(crate) fn first_seq(self) -> Seq {
        self.machine.first_seq().max(Seq(self.machine.messages.purged_below()))
    }

    /// Whether a record that was read from the store is visible.
    #[inline]
    #[must_use]
    pub fn shows(self, seq: Seq, record: &RecordRef<'_>) -> bool {
        self.may_show(seq) && self.withdrawn(seq, record).is_none()
    }

    /// False if the sequence alone tells that the message is not visible.
    #[inline]
    #[must_use]
    pub fn may_show(self, seq: Seq) -> bool {
        seq <= self.last && self.machine.is_kept(seq)
    }

    /// The first sequence from `from` on that the view [may show](Self::may_show).
    #[inline]
    #[must_use]
    pub fn next_candidate(self, from: Seq) -> Option<Seq> {
        self.machine.next_kept(from).filter(|seq| *seq <= self.last)
    }

    /// What has become of a message that a view has shown, and that the stream still stores. `None` if it is visible.
    #[inline]
    #[must_use]
    pub fn withdrawn(self, seq: Seq, record: &RecordRef<'_>) -> Option<Withdrawn> {
        if self.machine.is_purged(seq, record.subject) {
            return Some(Withdrawn::Purged);
        }
        self.now.is_some_and(|now| self.machine.is_expired(seq, record, now)).then_some(Withdrawn::Expired)
    }

    /// True only if the view still shows exactly these messages. It reads none: a range never gains a message, so it has the same
    /// ones as long as it has as many.
    #[must_use]
    pub fn still_shows(self, Shown { from, through, count, oldest }: Shown) -> bool {
        let kept = std::iter::successors(self.next_candidate(from), |seq| self.next_candidate(seq.next()));
        through <= self.last
            && !self.machine.counts_purged()
            && self.now.is_none_or(|now| !self.machine.may_have_expired(oldest, now))
            && kept.take_while(|seq| *seq <= through).count() as u64 == count
    }

    /// The message with this sequence.
    #[inline]
    pub fn get(self, seq: Seq, view: &dyn MessageView) -> Result<Option<Record>, ReadFailed> {
        let record = if self.may_show(seq) { view.record(seq)? } else { None };
        Ok(record.filter(|record| self.withdrawn(seq, &record.borrowed()).is_none()))
    }

    /// The first message at or after `from` that matches one of `filters`; no filters match everything.
    pub fn next_match(
        self,
        filters: &Filters,
        from: Seq,
        view: &dyn MessageView,
    ) -> Result<Option<Record>, ReadFailed> {
        let mut next = from;
        while let Some(from) = self.next_candidate(next) {
            let found = self.machine.next_live_match(filters, from.0, view)?;
            let Some(record) = found.filter(|record| record.seq <= self.last) else { break };
            let shows_all = self.now.is_none() && !self.machine.counts_hidden();
            if shows_all || self.shows(record.seq, &record.borrowed()) {
                return Ok(Some(record));
            }
            next = record.seq.next();
        }
        Ok(None)
    }

    /// Reads the [candidates](Self::next_candidate) of an inclusive range, until the visitor breaks. Fails if the store lacks one.
    pub fn scan(
        self,
        from: Seq,
        last: Seq,
        view: &dyn MessageView,
        mut visit: impl FnMut(Scanned<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let candidate = |from| self.next_candidate(from).filter(|seq| *seq <= last);
        let mut wanted = candidate(from);
        while let Some(start) = wanted {
            view.scan(start, &mut |seq, record| {
                if wanted == Some(seq) {
                    let (timestamp, bytes) = (record.timestamp, record.framed_bytes());
                    let record = self.withdrawn(seq, &record).is_none().then_some(record);
                    let flow = visit(Scanned { seq, timestamp, bytes, record });
                    wanted = flow.continue_value().and_then(|()| candidate(seq.next()));
                }
                let is_near = wanted.is_some_and(|next| next > seq && next.0 - seq.0 <= SCANNED_GAP_MAX);
                if is_near { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            if wanted == Some(start) {
                return Err(ReadFailed::missing(start));
            }
        }
        Ok(())
    }
}
