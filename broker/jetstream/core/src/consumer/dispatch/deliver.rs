//! Hot path: selects the next delivery, or determines why there is none.
//!
//! Redeliveries go first, in sequence order, and are not limited by `max_ack_pending`. Next are delayed
//! messages that released their slot and need a new one, then the lanes if there are any, or else returned
//! and then new messages. With `levee.fair` or `levee.priority`, redeliveries go round, and alternate with the other lanes.
//! Expired messages are skipped, whether or not a tick has removed them yet.

use bytes::Bytes;
use levee_protocol::api::AckPolicy;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBuilder;

use super::acks::is_last;
use super::backpressure::CAPACITY_POLL_INTERVAL;
use super::committed::{HeldDelivery, queue_after_held};
use super::sorting::Sorted;
use super::{Delivery, Dispatch, Step};
use crate::consumer::backlog::ReadContext;
use crate::consumer::lanes::Lanes;
use crate::consumer::notice::Notice;
use crate::consumer::priority::Load;
use crate::consumer::settle::Sent;
use crate::consumer::tracking::Ticket;
use crate::stream::{MessageView, ReadFailed, StreamMachine};
use crate::threshold::Threshold;

/// Pauses between messages shorter than this are not replayed.
const REPLAY_PAUSE_MIN: Nanos = Nanos::from_millis(1);
/// Maximum number of deliveries held in memory until they are committed.
const HELD_MAX: Threshold<usize> = Threshold::new("dispatch.held", 2048, 2);
/// Maximum total size of held deliveries; one message may exceed it.
const HELD_BYTES_MAX: u64 = 4 << 20;
/// Expired or purged messages that are skipped before the stream is released, so that ticks can remove the rest.
const EXPIRED_MAX: Threshold<usize> = Threshold::new("dispatch.expired", 512, 1);

impl Dispatch {
    pub(super) fn next_delivery(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Next, ReadFailed> {
        let sorted = self.sort(stream, view, now)?;
        if matches!(sorted, Sorted::Partly) {
            return Ok(self.yield_now(now));
        }
        if let Some(until) = self.withheld_until(now) {
            self.end_one_shots();
            return Ok(Next::Nothing { retry_at: Some(until) });
        }
        if self.is_throttled {
            // Even `no_wait` requests wait, because "no messages" would not be true.
            return Ok(Next::Nothing { retry_at: None });
        }
        if self.held.len() >= HELD_MAX.get() || self.held_bytes >= HELD_BYTES_MAX {
            return Ok(Next::Nothing { retry_at: None });
        }
        let appetite = match &mut self.push {
            None if self.waiting.is_empty() => return Ok(Next::Nothing { retry_at: None }),
            None => self.waiting.wanted(),
            Some(push) if !push.open() => return Ok(Next::Nothing { retry_at: None }),
            Some(push) => match push.held_until(now) {
                Some(at) => return Ok(Next::Nothing { retry_at: Some(at) }),
                None => u64::MAX,
            },
        };
        if self.is_suspended {
            // The transfer may fail.
            return Ok(Next::Nothing { retry_at: Some(now.plus(CAPACITY_POLL_INTERVAL)) });
        }
        if self.is_turn_of_lanes() {
            return self.deliver_from_lanes(sorted, stream, view, interest, now);
        }
        while let Some(seq) = self.next_ready() {
            if let Some(next) = self.deliver_open(seq, stream, view, interest, now)? {
                return Ok(next);
            }
        }
        let room = self.room();
        if room == 0 {
            return Ok(self.wait_for_slot());
        }
        while let Some(seq) = self.next_waiting() {
            if let Some(next) = self.deliver_open(seq, stream, view, interest, now)? {
                return Ok(next);
            }
        }
        if self.sorter.is_some() {
            return self.deliver_from_lanes(sorted, stream, view, interest, now);
        }
        self.deliver_new(appetite.min(room), stream, view, interest, now)
    }

    /// The end of the pause, unless the waiting requests are exempt from it.
    pub(super) fn withheld_until(&self, now: Timestamp) -> Option<Timestamp> {
        let is_exempt =
            || self.waiting.ignores_pause() && self.config.durable_name.starts_with(TRIGGER_PREFIX);
        self.paused_until(now).filter(|_| !is_exempt())
    }

    /// Moves past messages that it will not deliver. A trigger reports that, because the stream's limits wait for its ledger.
    pub(super) fn pass(&mut self, last: Seq) {
        if last > self.ack_state.delivered.stream && self.config.durable_name.starts_with(TRIGGER_PREFIX) {
            self.progress.through(last);
        }
        self.ack_state.advance(last);
    }

    /// Ends the poll, so that the stream can apply entries before the next one.
    pub(super) fn yield_now(&mut self, now: Timestamp) -> Next {
        self.has_yielded = true;
        Next::Nothing { retry_at: Some(now) }
    }

    /// Whether a pull request waits, or the deliver subject takes a message.
    pub(super) fn has_taker(&self) -> bool {
        self.push.as_ref().map_or(!self.waiting.is_empty(), |push| push.open())
    }

    /// The number of free `max_ack_pending` slots.
    pub(super) fn room(&self) -> u64 {
        if self.config.ack_policy == AckPolicy::None {
            return u64::MAX;
        }
        self.slots.available(
            self.config.max_ack_pending,
            self.ack_state.num_unacked(),
            self.ack_state.dead.len(),
        )
    }

    /// Ends the poll, because the next message gets no slot.
    pub(super) fn wait_for_slot(&mut self) -> Next {
        let Self { waiting, held, outbox, .. } = self;
        waiting.no_room(|notice| outbox.extend(queue_after_held(held, notice).map(Step::Notify)));
        Next::Nothing { retry_at: None }
    }

    /// The lanes of `levee.fair` or `levee.priority`.
    fn lanes_in_turns(&self) -> Option<&Lanes> {
        self.sorter.as_ref().map(|sorter| &sorter.lanes).filter(|lanes| lanes.rule.compares_all())
    }

    /// Whether the lane whose turn it is must leave the free slots to the others.
    pub(super) fn has_lane_its_share(&self) -> bool {
        self.lanes_in_turns().is_some_and(|lanes| {
            let (max, free) = (self.config.max_ack_pending.unsigned_abs(), self.room());
            !lanes.may_take_slot(max.saturating_sub(free), free)
        })
    }

    /// Whether a first delivery goes before the redeliveries that are due.
    fn is_turn_of_lanes(&self) -> bool {
        self.lanes_in_turns().is_some_and(|lanes| {
            self.next_in_rotation(lanes).is_some_and(|seq| lanes.overtakes(seq)) && !self.has_lane_its_share()
        })
    }

    /// Whether the delay of a nak frees the message's slot. One lane's retries must not take the slots of all others.
    pub(super) fn delays_free_slots(&self) -> bool {
        self.extensions.nak_delay_frees_slot || self.lanes_in_turns().is_some()
    }

    /// After a takeover, frees the slots of the delays that the ledger shows. Any other one ends within an ack wait.
    pub(super) fn free_delayed_slots(&mut self, now: Timestamp) {
        if self.lanes_in_turns().is_some() {
            for seq in self.ack_state.delayed(now) {
                if !self.ack_state.dead.contains_key(&seq) {
                    self.slots.delay(seq);
                }
            }
        }
    }

    /// The redelivery that follows the last one. If the oldest went first, one key's repeated naks would keep all others waiting.
    fn next_in_rotation(&self, lanes: &Lanes) -> Option<Seq> {
        let due = Some(self.slots.due()).filter(|due| !due.is_empty() && self.room() > 0);
        let first_from = |from: Seq| {
            std::iter::once(&self.ready)
                .chain(due)
                .filter_map(|seqs| seqs.range(from..).next())
                .min()
                .copied()
        };
        first_from(lanes.round.start)
            .filter(|seq| lanes.round.contains(seq))
            .or_else(|| first_from(Seq::NONE))
    }

    /// The next redelivery. It needs no `max_ack_pending` slot, unless the lanes take turns and one is free.
    fn next_ready(&self) -> Option<Seq> {
        match &self.sorter {
            None => self.ready.first().copied(),
            Some(sorter) if sorter.lanes.rule.compares_all() => self.next_in_rotation(&sorter.lanes),
            Some(sorter) => self.ready.iter().copied().find(|seq| sorter.lanes.may_redeliver(*seq)),
        }
    }

    /// The next open message that needs a `max_ack_pending` slot, and is not waiting in a lane.
    fn next_waiting(&self) -> Option<Seq> {
        let due = self.slots.due();
        match &self.sorter {
            None => due.first().copied().or_else(|| self.ack_state.deferred.first()),
            Some(sorter) => due.iter().copied().find(|seq| sorter.lanes.may_redeliver(*seq)),
        }
    }

    /// Delivers an unacked or deferred message, which with lanes is their head. Returns `None` if it no longer exists.
    pub(super) fn deliver_open(
        &mut self,
        seq: Seq,
        stream: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Option<Next>, ReadFailed> {
        let is_passed = self.ack_state.deferred.contains(seq);
        let attempt = match self.ack_state.unacked.get(&seq) {
            Some(unacked) => unacked.attempt.saturating_add(1),
            None if is_passed => 1,
            None => {
                self.untrack(seq);
                return Ok(None);
            }
        };
        if !stream.stored().contains(seq) {
            self.drop_lost(seq, stream, now);
            return Ok(None);
        }
        let record = view.record(seq)?.ok_or_else(|| ReadFailed::missing(seq))?;
        if let Some(why) = stream.visible(now).withdrawn(seq, &record.borrowed()) {
            self.drop_withdrawn(seq, why, now);
            return Ok(None);
        }
        let pending = self.undelivered().saturating_sub(u64::from(is_passed));
        let record = self.client_record(record);
        let Some(to) = self.recipient(&record, attempt, pending, interest, now) else {
            return Ok(Some(Next::Nothing { retry_at: None }));
        };
        self.ready.remove(&seq);
        self.slots.remove(seq);
        if let Some(sorter) = &mut self.sorter {
            sorter.lanes.has_redelivered = !is_passed;
            if is_passed {
                sorter.lanes.deliver_head();
            } else if sorter.lanes.round.contains(&seq) {
                sorter.lanes.round.start = seq.next();
            } else {
                let last = self.ready.last().max(self.slots.due().last()).map_or(seq, |last| seq.max(*last));
                sorter.lanes.round = seq.next()..last.next();
            }
        }
        Ok(Some(self.sent(stream, to, record, attempt, pending, now)))
    }

    fn deliver_new(
        &mut self,
        appetite: u64,
        stream: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Next, ReadFailed> {
        let mut skipped = 0;
        let record = loop {
            let reading = ReadContext { stream, view, filters: &self.filters };
            let Some(record) = self.backlog.peek(appetite, reading, &self.ack_state)?.cloned() else {
                if let Some(last) = self.backlog.take_rest() {
                    self.pass(last);
                }
                self.end_one_shots();
                return Ok(Next::Nothing { retry_at: None });
            };
            if stream.visible(now).withdrawn(record.seq, &record.borrowed()).is_none() {
                break record;
            }
            self.backlog.take();
            self.pass(record.seq);
            skipped += 1;
            if skipped == EXPIRED_MAX.get() {
                return Ok(self.yield_now(now));
            }
        };
        if self.backlog.needs_exact_count(record.seq, stream) {
            return Ok(Next::Nothing { retry_at: None });
        }
        let (seq, timestamp) = (record.seq, record.timestamp);
        if let Some(at) = self.replay_pause(seq, timestamp, now) {
            return Ok(Next::Nothing { retry_at: Some(at) });
        }
        let pending = self.undelivered().saturating_sub(1);
        let record = self.client_record(record);
        let Some(to) = self.recipient(&record, 1, pending, interest, now) else {
            return Ok(Next::Nothing { retry_at: None });
        };
        self.backlog.take();
        self.note_replayed(seq, timestamp, now);
        Ok(self.sent(stream, to, record, 1, pending, now))
    }

    /// The record as this consumer's clients receive it.
    fn client_record(&self, mut record: Record) -> Record {
        if self.config.headers_only {
            let mut header = HeaderBuilder::from_block(&record.header);
            header.push_number("Nats-Msg-Size", record.payload.len() as u64);
            record.header = header.finish().into();
            record.payload = Bytes::new();
        }
        record
    }

    /// Selects the recipient: a waiting request that can take the message, or the deliver subject.
    fn recipient(
        &mut self,
        record: &Record,
        attempt: u32,
        pending: u64,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Option<Recipient> {
        let numbers = [
            u64::from(attempt),
            record.seq.0,
            self.ack_state.delivered.consumer + 1,
            record.timestamp.0.unsigned_abs(),
            pending,
        ];
        let digits: usize = numbers.into_iter().map(digits).sum();
        let size = record.subject.len()
            + self.ack_subject_base
            + digits
            + record.header.len()
            + record.payload.len();
        let size = size as u64;
        let room = self.ack_capacity_after_next();
        if let Some(push) = &mut self.push {
            let follows = push.sent(size, room, now);
            return Some(Recipient { to: push.subject.clone(), ticket: None, size, follows });
        }
        let load = Load { pending, ack_pending: self.ack_state.num_unacked() };
        let (held, outbox, used_at) = (&mut self.held, &mut self.outbox, &mut self.used_at);
        let notify = |notice: Notice| {
            if notice.has_status() {
                *used_at = now;
            }
            outbox.extend(queue_after_held(held, notice).map(Step::Notify));
        };
        let Some(grant) = self.waiting.offer(size, &mut self.priority, load, interest, now, notify) else {
            // The priority policy rules out the remaining requests, so there is no message for them now.
            self.end_one_shots();
            return None;
        };
        if let Some(pinned) = grant.pinned {
            self.priority.set_pinned_inbox(&grant.inbox);
            self.outbox.push_back(Step::Advisory(pinned));
        }
        Some(Recipient { to: grant.inbox, ticket: grant.ticket, size, follows: grant.completed })
    }

    fn sent(
        &mut self,
        stream: &StreamMachine,
        to: Recipient,
        mut record: Record,
        attempt: u32,
        pending: u64,
        now: Timestamp,
    ) -> Next {
        if let Some(pin_id) = self.priority.pin_header() {
            let mut header = HeaderBuilder::from_block(&record.header);
            header.push("Nats-Pin-Id", pin_id);
            record.header = header.finish().into();
        }
        let consumer_seq = self.ack_state.delivered.consumer + 1;
        let sent = Sent { seq: record.seq, consumer_seq, attempt, at: now };
        self.used_at = now;
        self.ack_state.deliver(self.config.ack_policy, sent);
        if self.config.ack_policy == AckPolicy::None && !stream.acks_remove() {
            self.progress.delivered_last(sent);
        } else {
            self.progress.delivered(sent);
        }
        if self.config.ack_policy.is_of_messages() {
            self.wait_for_ack(record.seq, now, attempt);
            self.record_worker(record.seq, to.ticket, &to.to, now);
            if stream.site().was_promoted() {
                self.recent.record(record.seq, record.timestamp, self.ack_state.num_unacked());
            }
        }
        let Recipient { to, ticket, size, follows } = to;
        let is_numbered = self.push.as_ref().is_none_or(|push| push.is_numbered);
        let delivery = Delivery { to, record, attempt: attempt.into(), consumer_seq, is_numbered, pending };
        let needs_commit = self.extensions.key.is_some()
            || (self.config.ack_policy.is_of_messages() && is_last(&self.config, attempt));
        // No delivery overtakes a held one.
        if needs_commit || !self.held.is_empty() {
            let follows = follows.into_iter().collect();
            self.held_bytes += size;
            self.held.push_back(HeldDelivery { delivery, ticket, size, follows, since: now, needs_commit });
            return Next::Held;
        }
        self.reports.delivered(ticket, size);
        self.outbox.extend(follows.map(Step::Notify));
        Next::Deliver(delivery)
    }

    /// The time until which the original replay pace delays the message.
    pub(super) fn replay_pause(&self, seq: Seq, stored_at: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let replay = self.replay.as_ref().filter(|replay| seq <= replay.until)?;
        let (timestamp, sent_at) = replay.before?;
        let pause = stored_at.since(timestamp);
        let at = sent_at.plus(pause);
        (pause > REPLAY_PAUSE_MIN && at > now).then_some(at)
    }

    pub(super) fn note_replayed(&mut self, seq: Seq, stored_at: Timestamp, now: Timestamp) {
        if let Some(replay) = &mut self.replay {
            replay.before = Some((stored_at, now));
            if seq >= replay.until {
                self.replay = None;
            }
        }
    }

    /// Ends the `no_wait` requests, because no message is available.
    pub(super) fn end_one_shots(&mut self) {
        let Self { waiting, held, outbox, .. } = self;
        waiting.nothing_left(|notice| outbox.extend(queue_after_held(held, notice).map(Step::Notify)));
    }
}

pub(super) enum Next {
    Deliver(Delivery),
    /// Progress was made, but there is nothing to send yet.
    Held,
    Nothing {
        retry_at: Option<Timestamp>,
    },
}

struct Recipient {
    to: Bytes,
    ticket: Option<Ticket>,
    /// The message size as counted against a request's `max_bytes`.
    size: u64,
    /// A status to send after the message.
    follows: Option<Notice>,
}

/// State of replay at the original pace, which ends at the last message that existed at the start.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) until: Seq,
    /// When the previous message was stored, and when it was sent.
    pub(super) before: Option<(Timestamp, Timestamp)>,
}

fn digits(number: u64) -> usize {
    number.checked_ilog10().map_or(1, |log| log as usize + 1)
}
