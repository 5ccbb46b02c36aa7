//! Output that waits for a commit to the ledger: deliveries of keyed consumers, last deliveries, and dead letters.
//!
//! Other deliveries are sent before they are committed. Those of a keyed consumer are not: after a failover,
//! the new leader would not know that the message is in flight, and could deliver the next message of the key
//! while a client is still processing it. Nor is the last one that `max_deliver` permits, which the new leader
//! would repeat.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use levee_protocol::api::AckPolicy;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::{Delivery, Dispatch, Step};
use crate::consumer::dead_letter::{self, DeadLetter};
use crate::consumer::ledger::Ledger;
use crate::consumer::notice::{Notice, Unfilled};
use crate::consumer::settle::{Run, Unacked};
use crate::consumer::tracking::{PullScope, Ticket};
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// Bounds of the commit polling interval, which is a quarter of the time that a delivery has waited.
const COMMIT_POLL_MIN: Nanos = Nanos::from_millis(1);
const COMMIT_POLL_MAX: Nanos = Nanos::from_millis(100);

/// A delivery that is held until it is committed, and the statuses to send after it.
#[derive(Debug)]
pub(super) struct HeldDelivery {
    pub(super) delivery: Delivery,
    pub(super) ticket: Option<Ticket>,
    /// The message size as counted against a request's `max_bytes`.
    pub(super) size: u64,
    pub(super) follows: Vec<Notice>,
    /// When the delivery was first held.
    pub(super) since: Timestamp,
    /// False if it only waits for the deliveries before it.
    pub(super) needs_commit: bool,
}

/// Queues a status that ends a request behind the last held delivery to its inbox. Returns the status if it
/// can be sent now.
pub(super) fn queue_after_held(held: &mut VecDeque<HeldDelivery>, notice: Notice) -> Option<Notice> {
    match held.iter_mut().rfind(|held| held.delivery.to == notice.to) {
        Some(last) if notice.ends_request() => {
            last.follows.push(notice);
            None
        }
        _ => Some(notice),
    }
}

/// The result of publishing a dead letter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DeadLetterResult {
    /// A stream has stored it.
    Stored,
    /// No stream is known to have stored it.
    Failed,
}

impl Dispatch {
    /// Whether a delivery is held until it is committed.
    #[must_use]
    pub fn waits_for_commit(&self) -> bool {
        !self.held.is_empty()
    }

    /// See [`ConsumerConfig::is_disposable`](levee_protocol::api::ConsumerConfig::is_disposable).
    #[must_use]
    pub fn is_disposable(&self) -> bool {
        self.config.is_disposable()
    }

    /// The number of events in the next progress report, if nothing waits for its commit. A publisher may wait for the space
    /// of the messages that a report removes. A disposable consumer's report counts as one event, since losing it harms no client.
    #[must_use]
    pub fn deferrable_events(&self, stream: &StreamMachine) -> Option<u64> {
        let settles = self.progress.has_settlements() || self.config.ack_policy == AckPolicy::None;
        let is_awaited = self.waits_for_commit() || (settles && stream.acks_remove());
        let events = if self.is_disposable() { 1 } else { self.progress.events() };
        (!is_awaited && self.progress.is_routine()).then_some(events)
    }

    /// Whether held deliveries or due dead letters require checking the ledger.
    #[must_use]
    pub fn waits_for_ledger(&self, now: Timestamp) -> bool {
        self.waits_for_commit() || self.dead_letters.next().is_some_and(|at| at <= now)
    }

    /// Takes the next held delivery that this ledger has committed. A delivery whose message was settled or
    /// became dead in the meantime is dropped, because the next message of its key may be in flight.
    pub fn committed(&mut self, ledger: &Ledger) -> Option<Delivery> {
        loop {
            let first = self.held.front()?;
            if ledger.incarnation != self.incarnation
                || (first.needs_commit && first.delivery.consumer_seq > ledger.ack_state.delivered.consumer)
            {
                return None;
            }
            let HeldDelivery { delivery, ticket, size, follows, .. } = self.held.pop_front()?;
            self.held_bytes -= size;
            let seq = delivery.record.seq;
            let is_open =
                self.ack_state.unacked.contains_key(&seq) && !self.ack_state.dead.contains_key(&seq);
            if !is_open && !follows.iter().any(Notice::has_status) && self.push.is_none() {
                self.refund_delivery(delivery.to.clone(), ticket, size);
            }
            self.outbox.extend(follows.into_iter().map(Step::Notify));
            if is_open {
                self.reports.delivered(ticket, size);
                return Some(delivery);
            }
        }
    }

    /// Refunds a dropped delivery to its request, which waits for another message. If the request is already
    /// filled, it ends with one message pending, after its other held deliveries.
    fn refund_delivery(&mut self, to: Bytes, ticket: Option<Ticket>, size: u64) {
        if self.refund(&to, ticket, size) {
            return;
        }
        let last = self.held.iter().rfind(|held| held.delivery.to == to);
        if last.is_none_or(|last| !last.follows.iter().any(Notice::has_status)) {
            self.notify(Notice::request_timeout(to, Unfilled { messages: 1, bytes: 0 }).of(ticket));
        }
    }

    /// Returns whether the request can get another message in place of a dropped one. A slice's owner sees to that.
    fn refund(&mut self, to: &[u8], ticket: Option<Ticket>, size: u64) -> bool {
        self.waiting.refund(to, ticket, size) || ticket.is_some_and(|ticket| ticket.scope == PullScope::Slice)
    }

    /// Drops all held deliveries. Requests that still wait are refunded; the others get a final status.
    pub(super) fn drop_all_held(&mut self) {
        let mut unserved: BTreeMap<(Bytes, Option<Ticket>), u64> = BTreeMap::new();
        self.held_bytes = 0;
        for HeldDelivery { delivery, ticket, size, follows, .. } in std::mem::take(&mut self.held) {
            if follows.iter().any(Notice::has_status) {
                // The queued status ends the request.
                unserved.remove(&(delivery.to, ticket));
            } else if self.push.is_none() && !self.refund(&delivery.to, ticket, size) {
                *unserved.entry((delivery.to, ticket)).or_default() += 1;
            }
            self.outbox.extend(follows.into_iter().map(Step::Notify));
        }
        for ((inbox, ticket), messages) in unserved {
            let left = Unfilled { messages, bytes: 0 };
            self.outbox.push_back(Step::Notify(Notice::request_timeout(inbox, left).of(ticket)));
        }
    }

    /// Whether a delivery of this message is held until it is committed.
    pub(super) fn is_held(&self, seq: Seq) -> bool {
        self.held.iter().any(|held| held.delivery.record.seq == seq)
    }

    /// Whether the first delivery of this message is still held, so that no client has it. Held deliveries
    /// always have the highest consumer sequences.
    pub(super) fn is_held_first(&self, seq: Seq) -> bool {
        let Some(held) = self.held.front() else { return false };
        let unacked = self.ack_state.unacked.get(&seq);
        unacked.is_some_and(|it| it.attempt == 1 && it.consumer_seq >= held.delivery.consumer_seq)
    }

    /// Returns the dead letters that are due and committed in this ledger. Report the result of each publish
    /// to [`Dispatch::on_dead_letter`].
    pub fn dead_letters(
        &mut self,
        ledger: &Ledger,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Vec<DeadLetter>, ReadFailed> {
        let mut letters = Vec::new();
        if ledger.incarnation != self.incarnation || self.dead_letters.next().is_none_or(|at| at > now) {
            return Ok(letters);
        }
        while let Some(seq) = self.next_dead_letter(ledger, now) {
            let (Some(death), Some(Unacked { attempt, .. })) =
                (ledger.ack_state.dead.get(&seq), self.ack_state.unacked.get(&seq))
            else {
                continue;
            };
            let Some(subject) = &self.extensions.dead_letter else {
                // It waits for a subject, and is reported like a letter whose stream is gone.
                self.dead_letters.failed(seq, now);
                continue;
            };
            // A removed message is settled when the stream reports the removal.
            match stream.visible_with_expired().with_uncommitted().get(seq, view) {
                Err(error) => {
                    if error.is_uncached() {
                        self.dead_letters.put_back(seq);
                    } else {
                        self.dead_letters.failed(seq, now);
                    }
                    // The dead letters collected so far already count as in flight.
                    return if letters.is_empty() { Err(error) } else { Ok(letters) };
                }
                Ok(None) => self.dead_letters.stored(seq),
                Ok(Some(record)) => {
                    letters.push(dead_letter::compose(
                        self.stream_name.as_str(),
                        ledger,
                        subject,
                        record,
                        death,
                        *attempt,
                    ));
                }
            }
        }
        Ok(letters)
    }

    /// Handles the result of a dead-letter publish. Success settles the message; a failure is retried if the
    /// message is still dead.
    pub fn on_dead_letter(&mut self, seq: Seq, incarnation: u64, posted: DeadLetterResult, now: Timestamp) {
        if incarnation != self.incarnation {
            return;
        }
        match posted {
            DeadLetterResult::Stored => {
                self.dead_letters.stored(seq);
                self.settle_dead_letter(seq, now);
            }
            DeadLetterResult::Failed if self.ack_state.dead.contains_key(&seq) => {
                self.dead_letters.failed(seq, now)
            }
            DeadLetterResult::Failed => {
                self.dead_letters.stored(seq);
                self.dead_letters.note_removed(seq);
            }
        }
    }

    /// Takes the messages that the stream has removed while their dead letters waited.
    pub fn take_lost_dead_letters(&mut self) -> Vec<Seq> {
        self.dead_letters.take_lost()
    }

    /// Whether a dead letter could not be stored, and is being retried.
    #[must_use]
    pub fn retries_dead_letters(&self) -> bool {
        self.dead_letters.has_failures()
    }

    /// Opens the messages that were returned to the ledger since the last call.
    pub(super) fn take_returned(&mut self, ledger: &Ledger) {
        let known = self.ack_state.last_return;
        for (seq, mark) in ledger.ack_state.returned.iter().filter(|(_, mark)| **mark > known) {
            self.ack_state.reopen(*seq, *mark);
            // Its removal may have been reported already.
            self.unchecked.add(Run { first: *seq, last: *seq });
            if let Some(sorter) = &mut self.sorter {
                sorter.reopen(*seq);
            }
        }
    }

    /// When to poll for commits again. The interval grows with the age of the oldest held delivery.
    pub(super) fn next_commit_poll(&self, now: Timestamp) -> Option<Timestamp> {
        let waited = now.since(self.held.front()?.since);
        Some(now.plus(Nanos(waited.0 / 4).clamp(COMMIT_POLL_MIN, COMMIT_POLL_MAX)))
    }

    fn next_dead_letter(&mut self, ledger: &Ledger, now: Timestamp) -> Option<Seq> {
        let marks = &self.ack_state;
        self.dead_letters.take_due(ledger, |seq| marks.unacked.contains_key(&seq), now)
    }
}
