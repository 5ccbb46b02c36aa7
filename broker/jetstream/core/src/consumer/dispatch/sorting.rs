//! Hot path: reads ahead of the deliveries, defers each message and puts it into its lane. Then delivers from the lane whose turn it is.
//!
//! The work comes in portions, between which the stream applies entries. Deliveries wait until it is done, because the message
//! that has to go first may be the last one.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use levee_protocol::command::progress::Settlement;
use levee_protocol::ids::Seq;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;

use super::Dispatch;
use super::deliver::Next;
use crate::consumer::backlog::ReadContext;
use crate::consumer::lanes::{Lanes, Outlines, Rule};
use crate::old_rules::DEFERRED_MAX;
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// The work between two yields. A message that is sorted counts once, and once more for each KiB that is read.
pub(crate) const PORTION: Threshold<u64> = Threshold::new("lanes.portion", 8192, 1);
/// The work of reading a message by itself.
const LOOKUP: u64 = 64;
/// Deliveries wait for this many portions. From then on, each is followed by [`CREDIT`] deliveries.
const PATIENCE: Threshold<u64> = Threshold::new("lanes.patience", if cfg!(test) { 32 } else { 512 }, 1);
const CREDIT: Threshold<u64> = Threshold::new("lanes.credit", 512, 1);
/// A scan starts anew behind a longer run of messages that it does not need.
const SCANNED_GAP_MAX: u64 = 256;
/// The lanes whose next messages are loaded together from the disk.
const PREFETCHED_MAX: usize = 64;

/// The lanes of a consumer, and what they still lack.
#[derive(Debug, Default)]
pub(super) struct Sorter {
    pub(super) lanes: Lanes,
    /// Single messages that are in no lane yet: those in flight at a takeover, and returned ones.
    unread: BTreeSet<Seq>,
    /// The deferred messages from here on are in no lane yet.
    unsorted_from: Option<Seq>,
    /// From this slot on, removed messages are to be dropped from the fronts of the lanes.
    untrimmed_from: Option<u32>,
    /// Whether a client or a report has asked for the lanes, and they are not complete yet.
    pub(super) is_due: bool,
    /// The work since the last yield.
    spent: u64,
    /// The portions since the lanes were last complete.
    portions: u64,
    /// The deliveries that may precede the next portion.
    credit: u64,
}

/// Where sorting has stopped.
#[derive(Clone, Copy)]
pub(super) enum Sorted {
    /// The next delivery can be chosen.
    Enough,
    /// At the end of a portion.
    Partly,
    /// At a message that waits for its time of replay, or for the count of pending messages.
    Until(Option<Timestamp>),
}

impl Sorter {
    /// Notes a message that was returned to the consumer.
    pub(super) fn reopen(&mut self, seq: Seq) {
        if self.unsorted_from.is_none_or(|from| seq < from) {
            self.unread.insert(seq);
        }
    }

    /// Notes a message that needs no further delivery.
    pub(super) fn close(&mut self, seq: Seq) {
        self.unread.remove(&seq);
        self.lanes.close(seq);
    }

    /// Has the lanes completed, and their lengths corrected, even if no client waits.
    pub(super) fn prepare_report(&mut self) {
        self.is_due = true;
        self.untrimmed_from.get_or_insert(0);
    }

    fn left(&self) -> u64 {
        PORTION.get().saturating_sub(self.spent)
    }

    fn stop(&self) -> Option<Sorted> {
        if self.lanes.has_enough() {
            Some(Sorted::Enough)
        } else {
            (self.left() == 0).then_some(Sorted::Partly)
        }
    }
}

impl Dispatch {
    /// Starts the lanes anew if the options or the filters have changed.
    pub(super) fn configure_lanes(&mut self, filters_changed: bool) {
        let rule = Rule::of(&self.extensions, &self.config, self.policy.has_lanes);
        if !filters_changed && self.sorter.as_ref().is_some_and(|sorter| sorter.lanes.rule == rule) {
            return;
        }
        let marks = &self.ack_state;
        // After the removal of its options, a consumer has one lane until it has delivered what they had deferred.
        let has_lanes = !rule.is_plain() || marks.has_passed();
        if has_lanes || self.sorter.is_some() {
            // Sorting may leave outlines there.
            self.backlog.release_read_ahead();
        }
        self.sorter = has_lanes.then(|| {
            Box::new(Sorter {
                lanes: Lanes::new(rule),
                unread: marks.unacked.keys().filter(|seq| !marks.dead.contains_key(seq)).copied().collect(),
                unsorted_from: Some(Seq::NONE),
                // Messages that no longer match must leave the pending count.
                is_due: filters_changed && !marks.deferred.is_empty(),
                ..Sorter::default()
            })
        });
    }

    /// Completes the lanes, if there are any and the next delivery or a report needs them.
    #[inline]
    pub(super) fn sort(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Sorted, ReadFailed> {
        // Until the sorter is back, nothing may end a message that is in flight.
        let Some(mut sorter) = self.sorter.take() else { return Ok(Sorted::Enough) };
        let sorted = self.sort_if_due(&mut sorter, stream, view, now);
        self.sorter = Some(sorter);
        sorted
    }

    /// Delivers the first message of the lane whose turn it is.
    pub(super) fn deliver_from_lanes(
        &mut self,
        sorted: Sorted,
        stream: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Next, ReadFailed> {
        let (Some(sorter), deferred) = (&mut self.sorter, &self.ack_state.deferred) else {
            return Ok(Next::Held);
        };
        let Some(seq) = sorter.lanes.head() else {
            if sorter.lanes.rule.is_plain() {
                self.sorter = None;
                return Ok(Next::Held);
            }
            if let Sorted::Until(retry_at) = sorted {
                return Ok(Next::Nothing { retry_at });
            }
            self.end_one_shots();
            return Ok(Next::Nothing { retry_at: None });
        };
        if sorter.left() == 0 {
            sorter.spent = 0;
            return Ok(self.yield_now(now));
        }
        if !deferred.contains(seq) {
            sorter.spent += sorter.lanes.trim_next(sorter.left(), |seq| deferred.contains(seq));
            return Ok(Next::Held);
        }
        if self.has_lane_its_share() {
            return Ok(self.wait_for_slot());
        }
        let next = self.deliver_open(seq, stream, view, interest, now);
        match (&next, &mut self.sorter) {
            (Ok(None), Some(sorter)) => sorter.spent += LOOKUP,
            (Err(error), Some(sorter)) => view.load_also(error, sorter.lanes.heads().take(PREFETCHED_MAX)),
            _ => {}
        }
        Ok(next?.unwrap_or(Next::Held))
    }

    fn sort_if_due(
        &mut self,
        sorter: &mut Sorter,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Sorted, ReadFailed> {
        let is_awaited = self.has_taker() && self.withheld_until(now).is_none();
        sorter.is_due |= is_awaited;
        if !sorter.is_due || self.is_throttled || self.is_suspended {
            return Ok(Sorted::Enough);
        }
        let outlines = Outlines(view);
        let view: &dyn MessageView = if sorter.lanes.rule.needs_contents() { view } else { &outlines };
        if !self.read_unread(sorter, stream, view)? {
            sorter.spent = 0;
            return Ok(Sorted::Partly);
        }
        if is_awaited && sorter.credit > 0 && sorter.lanes.head().is_some() {
            sorter.credit -= 1;
            return Ok(Sorted::Enough);
        }
        let sorted = match self.sort_portion(sorter, stream, view, now) {
            Err(_) if self.backlog.was_interrupted() => Sorted::Partly,
            // The messages before a corrupt one are delivered.
            Err(ReadFailed::Repairing(..) | ReadFailed::Lost(..)) if sorter.lanes.head().is_some() => {
                Sorted::Enough
            }
            sorted => sorted?,
        };
        if matches!(sorted, Sorted::Partly) {
            (sorter.spent, sorter.portions) = (0, sorter.portions + 1);
            sorter.credit = if sorter.portions >= PATIENCE.get() { CREDIT.get() } else { 0 };
        } else {
            (sorter.is_due, sorter.portions, sorter.credit) = (false, 0, 0);
        }
        Ok(sorted)
    }

    /// Returns whether all single messages are in their lanes.
    fn read_unread(
        &self,
        sorter: &mut Sorter,
        stream: &StreamMachine,
        view: &dyn MessageView,
    ) -> Result<bool, ReadFailed> {
        while let Some(&seq) = sorter.unread.first() {
            if sorter.left() == 0 {
                return Ok(false);
            }
            if stream.stored().contains(seq) {
                let record = view.record(seq)?.ok_or_else(|| ReadFailed::missing(seq))?;
                let id = sorter.lanes.rule.lane(record.borrowed());
                if self.ack_state.deferred.contains(seq) {
                    sorter.lanes.add(seq, id, &self.ack_state.deferred);
                } else {
                    sorter.lanes.add_in_flight(seq, id);
                }
            }
            sorter.unread.pop_first();
            sorter.spent += LOOKUP;
        }
        Ok(true)
    }

    fn sort_portion(
        &mut self,
        sorter: &mut Sorter,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Sorted, ReadFailed> {
        while let Some(slot) = sorter.untrimmed_from {
            let (max, waits) = (sorter.left(), |seq| stream.stored().contains(seq));
            if max == 0 {
                return Ok(Sorted::Partly);
            }
            let dropped = sorter.lanes.trim(slot, max, waits);
            sorter.untrimmed_from = dropped.map(|dropped| slot + u32::from(dropped == 0));
            sorter.spent += dropped.map_or(0, |dropped| dropped.max(1));
        }
        let mut unwanted = Vec::new();
        let stop = self.sort_deferred(sorter, stream, view, &mut unwanted);
        for seq in unwanted {
            self.ack_state.settle(seq);
            self.progress.settled(seq, Settlement::Unwanted);
        }
        match stop? {
            Some(stop) => Ok(stop),
            None if sorter.lanes.rule.is_plain() => Ok(Sorted::Enough),
            None => self.sort_new(sorter, stream, view, now),
        }
    }

    /// Sorts what was deferred before these lanes existed, and collects what no longer matches the filters. `None` at the end.
    fn sort_deferred(
        &self,
        sorter: &mut Sorter,
        stream: &StreamMachine,
        view: &dyn MessageView,
        unwanted: &mut Vec<Seq>,
    ) -> Result<Option<Sorted>, ReadFailed> {
        let Some(from) = sorter.unsorted_from else { return Ok(None) };
        let deferred = &self.ack_state.deferred;
        let takes_all = self.filters.is_empty() || !self.policy.has_lanes;
        let mut wanted = stream.stored().among(deferred, from);
        sorter.unsorted_from = wanted.next();
        while let Some(start) = sorter.unsorted_from {
            if let Some(stop) = sorter.stop() {
                return Ok(Some(stop));
            }
            view.scan(start, &mut |seq, record| {
                sorter.spent += work_of(record);
                if sorter.unsorted_from == Some(seq) {
                    if takes_all || self.filters.matches(record.subject) {
                        sorter.lanes.add(seq, sorter.lanes.rule.lane(record), deferred);
                    } else {
                        unwanted.push(seq);
                    }
                    sorter.unsorted_from = wanted.next();
                }
                let is_near =
                    sorter.unsorted_from.is_some_and(|next| next > seq && next.0 - seq.0 <= SCANNED_GAP_MAX);
                if is_near && sorter.stop().is_none() {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            if sorter.unsorted_from == Some(start) {
                return Err(ReadFailed::missing(start));
            }
            sorter.spent += LOOKUP;
        }
        Ok(None)
    }

    /// Defers the messages behind the delivered position. Expired ones are dropped at their turn, since an outline has no TTL.
    fn sort_new(
        &mut self,
        sorter: &mut Sorter,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Sorted, ReadFailed> {
        loop {
            if !self.policy.has_lanes && self.ack_state.deferred.len() >= DEFERRED_MAX {
                return Ok(Sorted::Enough);
            }
            if let Some(stop) = sorter.stop() {
                return Ok(stop);
            }
            let reading = ReadContext { stream, view, filters: &self.filters };
            let Some(record) = self.backlog.peek(u64::MAX, reading, &self.ack_state)? else {
                if let Some(last) = self.backlog.take_rest() {
                    self.pass(last);
                }
                return Ok(Sorted::Enough);
            };
            let (seq, timestamp) = (record.seq, record.timestamp);
            let (id, work) = (sorter.lanes.rule.lane(record.borrowed()), work_of(record.borrowed()));
            if self.backlog.needs_exact_count(seq, stream) {
                return Ok(Sorted::Until(None));
            }
            if let Some(at) = self.replay_pause(seq, timestamp, now) {
                return Ok(Sorted::Until(Some(at)));
            }
            self.backlog.take();
            self.note_replayed(seq, timestamp, now);
            self.ack_state.defer(seq);
            self.ack_state.advance(seq);
            self.progress.deferred(seq);
            sorter.lanes.add(seq, id, &self.ack_state.deferred);
            sorter.spent += work;
        }
    }
}

fn work_of(record: RecordRef<'_>) -> u64 {
    1 + ((record.header.len() + record.payload.len()) >> 10) as u64
}
