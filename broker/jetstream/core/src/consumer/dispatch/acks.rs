//! Ends deliveries on an ack, on ack wait expiry, or on removal of the message.

use bytes::Bytes;
use levee_protocol::api::consumer_check::parse_sampling;
use levee_protocol::api::{AckKind, AckPolicy, AckReply, ConsumerConfig};
use levee_protocol::command::progress::{DeadMessage, DeathCause, Settlement};
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::{AckOutcome, Advisory, Confirm, Dispatch, Step};
use crate::consumer::backoff::wait_after;
use crate::consumer::dead_letter;
use crate::consumer::settle::{AckState, Run};
use crate::stream::{StreamMachine, Withdrawn};

/// Upper bound on the uncommitted deliveries that a leader can lose: no more are proposed at a time.
const UNCOMMITTED_MAX: u64 = 16_384;

const DELETED_BY_LIMITS: &str = "Message deleted by stream limits";
const DELETED_UNACKED: &str = "Unacknowledged message was deleted";

impl AckOutcome {
    /// The outcome of an ack that is not for a message of this consumer.
    #[must_use]
    pub fn of_stray(kind: AckKind<'_>) -> Self {
        reply_only(kind, confirm_of_stray(kind))
    }
}

impl Dispatch {
    /// Handles an ack: updates the working ack state and the progress to propose.
    pub fn on_ack(&mut self, ack: &AckReply<'_>, kind: AckKind<'_>, now: Timestamp) -> AckOutcome {
        let mut outcome = AckOutcome::default();
        let seq = ack.stream_seq;
        if !self.config.ack_policy.is_of_messages() {
            outcome.confirm = Confirm::NoResponders;
            return outcome;
        }
        if seq == Seq::NONE {
            outcome.confirm = Confirm::Now;
            return outcome;
        }
        outcome.confirm = confirm_of_stray(kind);
        let is_stray = seq > self.last_known()
            || (seq > self.ack_state.delivered.stream && !self.is_from_previous_leader(ack, now));
        if is_stray {
            return reply_only(kind, outcome.confirm);
        }
        self.used_at = now;
        if self.ack_state.dead.contains_key(&seq) {
            return reply_only(kind, Confirm::AfterProgress);
        }
        if self.ack_state.deferred.contains(seq) || self.is_held_first(seq) {
            // No client is known to have this message, so the ack predates a reset or is for an earlier consumer of
            // the same name, or it is for a delivery that the previous leader did not commit. The message must still be delivered.
            return reply_only(kind, outcome.confirm);
        }
        if seq > self.ack_state.delivered.stream
            && self.extensions.dead_letter.is_some()
            && matches!(kind, AckKind::Terminate(_))
        {
            // The delivery count for the dead letter is unknown, so the message is redelivered.
            return outcome;
        }
        outcome.confirm = Confirm::Now;
        match kind {
            AckKind::Ack => {
                self.sample(seq, ack, now, &mut outcome.advisories);
                self.settle(seq, Settlement::Acked, now);
                outcome.confirm = Confirm::AfterProgress;
            }
            AckKind::Next(request) => {
                self.sample(seq, ack, now, &mut outcome.advisories);
                self.settle(seq, Settlement::Acked, now);
                outcome.confirm = Confirm::No;
                outcome.next = Some(Bytes::copy_from_slice(request));
            }
            AckKind::Terminate(reason) => {
                if self.ack_state.unacked.contains_key(&seq) {
                    outcome.advisories.push(Advisory::Terminated {
                        consumer_seq: ack.consumer_seq,
                        stream_seq: seq,
                        deliveries: ack.attempt,
                        reason: String::from_utf8_lossy(reason).into_owned(),
                    });
                }
                if !self.mark_dead(seq, DeathCause::Terminated, reason, now) {
                    self.settle(seq, Settlement::Terminated, now);
                }
                outcome.confirm = Confirm::AfterProgress;
            }
            AckKind::Nak(delay) => self.nak(ack, delay, now, &mut outcome.advisories),
            AckKind::InProgress => {
                self.slots.remove(seq);
                self.wait_from(seq, now);
            }
            AckKind::Unknown => {}
        }
        outcome
    }

    /// Whether an ack is known to be for the message that has its sequence now. Otherwise
    /// [`Site::has_replaced`](crate::stream::Site::has_replaced) decides.
    #[must_use]
    pub fn has_delivered(&self, ack: &AckReply<'_>) -> bool {
        self.recent.contains(ack.stream_seq, ack.timestamp)
    }

    /// The last sequence that the stream is known to have. After a filter change the backlog is not
    /// synchronized until the next `poll`, and acks can arrive before that.
    pub(super) fn last_known(&self) -> Seq {
        self.backlog.last_seq().unwrap_or_else(|| self.began_at.max(self.ack_state.delivered.stream))
    }

    /// Whether an ack of an undelivered message can belong to a delivery that the previous leader did not
    /// commit. Other such acks are strays, perhaps from before a reset or for an earlier consumer of the same
    /// name, and accepting them would lose messages. A cumulative ack never qualifies: the messages that it
    /// covers are redelivered.
    fn is_from_previous_leader(&self, ack: &AckReply<'_>, now: Timestamp) -> bool {
        let delivered = self.ack_state.delivered;
        let Some(later) = ack.consumer_seq.checked_sub(delivered.consumer).filter(|later| *later > 0) else {
            return false;
        };
        now <= self.inherits_until
            && self.config.ack_policy == AckPolicy::Explicit
            && later <= UNCOMMITTED_MAX
            && ack.stream_seq.0 - delivered.stream.0 >= later
    }

    /// Stops tracking the unacked and exhausted messages in `run` that the stream has removed.
    pub(super) fn drop_unacked(&mut self, run: Run, stream: &StreamMachine, now: Timestamp) {
        let unacked = self.ack_state.unacked.range(run.first..=run.last).map(|(seq, _)| seq);
        let exhausted = self.ack_state.exhausted.range(run.first..=run.last).map(|(seq, _)| seq);
        let there = unacked.chain(exhausted).copied();
        let lost: Vec<Seq> = there.filter(|seq| !stream.stored().contains(*seq)).collect();
        for seq in lost {
            self.drop_lost(seq, stream, now);
        }
    }

    /// Drops a message that the stream has removed.
    pub(super) fn drop_lost(&mut self, seq: Seq, stream: &StreamMachine, now: Timestamp) {
        let reason = if seq < stream.first_seq() { DELETED_BY_LIMITS } else { DELETED_UNACKED };
        self.drop_open(seq, reason, now);
    }

    /// Drops an open message, as if its sweep or a tick had already removed it.
    pub(super) fn drop_withdrawn(&mut self, seq: Seq, why: Withdrawn, now: Timestamp) {
        let reason = match why {
            Withdrawn::Purged => DELETED_UNACKED,
            Withdrawn::Expired => DELETED_BY_LIMITS,
        };
        self.drop_open(seq, reason, now);
    }

    fn drop_open(&mut self, seq: Seq, reason: &str, now: Timestamp) {
        if let Some(unacked) = self.ack_state.unacked.get(&seq) {
            self.outbox.push_back(Step::Advisory(Advisory::Terminated {
                consumer_seq: unacked.consumer_seq,
                stream_seq: seq,
                deliveries: unacked.attempt.into(),
                reason: reason.into(),
            }));
        }
        if self.ack_state.dead.contains_key(&seq) {
            self.dead_letters.note_removed(seq);
        }
        self.settle_one(seq, Settlement::Terminated, now);
    }

    /// After a takeover, settles the unacked messages that were removed while no leader tracked them.
    pub(super) fn drop_removed(&mut self, stream: &StreamMachine) {
        let open = self.ack_state.unacked.keys().copied();
        let removed: Vec<Seq> = open.filter(|seq| !stream.stored().contains(*seq)).collect();
        for seq in removed {
            if self.ack_state.dead.contains_key(&seq) {
                self.dead_letters.note_removed(seq);
            }
            self.ack_state.settle(seq);
            self.progress.settled(seq, Settlement::Terminated);
        }
    }

    fn settle(&mut self, seq: Seq, how: Settlement, now: Timestamp) {
        if self.config.ack_policy != AckPolicy::All {
            self.settle_one(seq, how, now);
            return;
        }
        self.settle_through(seq, now);
    }

    pub(super) fn settle_through(&mut self, seq: Seq, now: Timestamp) {
        if seq <= self.ack_state.floor.stream {
            return;
        }
        let unheard = seq > self.ack_state.delivered.stream;
        self.ack_state.settle_all(seq);
        self.ack_state.settled_at = Some(now);
        self.ready = self.ready.split_off(&seq.next());
        self.progress.settled(seq, Settlement::AckedAll);
        if unheard {
            self.backlog.reset();
        }
    }

    pub(super) fn settle_one(&mut self, seq: Seq, how: Settlement, now: Timestamp) {
        let unheard = seq > self.ack_state.delivered.stream;
        if !self.ack_state.settle(seq) {
            return;
        }
        self.ack_state.settled_at = Some(now);
        self.untrack(seq);
        self.progress.settled(seq, how);
        if unheard {
            self.backlog.settled_early(seq);
        }
    }

    fn nak(&mut self, ack: &AckReply<'_>, delay: Nanos, now: Timestamp, advisories: &mut Vec<Advisory>) {
        let seq = ack.stream_seq;
        let Some(attempt) = self.ack_state.unacked.get(&seq).map(|unacked| unacked.attempt) else { return };
        advisories.push(Advisory::Naked {
            consumer_seq: ack.consumer_seq,
            stream_seq: seq,
            deliveries: ack.attempt,
        });
        if self.is_held(seq) {
            // The nak is for the previous delivery. The next one is already held and occupies its slot.
            return;
        }
        self.workers.release(seq);
        let wait = wait_after(&self.config, attempt);
        // After the last attempt there is no redelivery to wait for.
        let backs_off = delay <= Nanos::ZERO && !is_last(&self.config, attempt);
        let delay = if backs_off { self.nak_delay(attempt) } else { delay };
        if delay > Nanos::ZERO {
            if self.delays_free_slots() {
                self.slots.delay(seq);
            }
            self.wait_from(seq, now.plus(delay).plus(Nanos(-wait.0)));
            return;
        }
        if !is_last(&self.config, attempt) {
            // The queue of redeliveries is not in the ledger, so the next leader must find the ack wait over.
            // Here it goes on, because it also keeps the consumer active.
            self.progress.waits(seq, now.plus(Nanos(-wait.0)));
        }
        advisories.extend(self.redeliver(seq, attempt, now));
    }

    /// Restarts the ack wait, as if the message had been sent at `at`.
    pub(super) fn wait_from(&mut self, seq: Seq, at: Timestamp) {
        let Some(unacked) = self.ack_state.unacked.get_mut(&seq) else { return };
        let was_ready = self.ready.remove(&seq);
        if unacked.at != at || was_ready {
            unacked.at = at;
            let attempt = unacked.attempt;
            self.progress.waits(seq, at);
            self.wait_for_ack(seq, at, attempt);
        }
    }

    pub(super) fn wait_for_ack(&mut self, seq: Seq, from: Timestamp, attempt: u32) {
        let (config, marks) = (&self.config, &self.ack_state);
        self.deadlines.prune(marks.unacked.len(), |at, seq| is_due_at(config, marks, seq, at));
        self.deadlines.add(from.plus(wait_after(config, attempt)), seq);
    }

    /// Queues a message for redelivery, or gives up on it if it has reached `max_deliver`.
    fn redeliver(&mut self, seq: Seq, attempt: u32, now: Timestamp) -> Option<Advisory> {
        if !is_last(&self.config, attempt) {
            if !self.slots.is_due(seq) {
                self.ready.insert(seq);
            }
            return None;
        }
        if !self.mark_dead(seq, DeathCause::MaxDeliver, b"", now) {
            self.exhaust(seq);
        }
        Some(Advisory::MaxDeliveries { stream_seq: seq, deliveries: attempt.into() })
    }

    fn exhaust(&mut self, seq: Seq) {
        self.ack_state.exhaust(seq);
        self.untrack(seq);
        self.progress.settled(seq, Settlement::Exhausted);
    }

    /// Gives up on messages queued for redelivery that have reached a lowered `max_deliver`.
    pub(super) fn enforce_max_deliver(&mut self, now: Timestamp) {
        let ready: Vec<Seq> = self.ready.union(self.slots.due()).copied().collect();
        for seq in ready {
            let attempt = self.ack_state.unacked.get(&seq).map_or(0, |unacked| unacked.attempt);
            if let Some(advisory) = self.redeliver(seq, attempt, now) {
                self.outbox.push_back(Step::Advisory(advisory));
            }
        }
    }

    /// Marks an unacked message as dead if a dead-letter subject is configured. Returns whether it is dead.
    fn mark_dead(&mut self, seq: Seq, cause: DeathCause, words: &[u8], now: Timestamp) -> bool {
        if self.extensions.dead_letter.is_none() {
            return false;
        }
        let message = DeadMessage { seq, cause, detail: dead_letter::detail(words) };
        if !self.ack_state.mark_dead(&message) {
            return false;
        }
        self.untrack(seq);
        self.progress.mark_dead(message);
        self.dead_letters.add(seq, now.plus(dead_letter::COMMIT_POLL_INTERVAL));
        true
    }

    /// Settles a message whose dead letter is stored, even if it was marked exhausted in the meantime.
    pub(super) fn settle_dead_letter(&mut self, seq: Seq, now: Timestamp) {
        if self.ack_state.dead.contains_key(&seq) || self.ack_state.exhausted.contains_key(&seq) {
            self.settle_one(seq, Settlement::Terminated, now);
        }
    }

    /// Removes the message from the redelivery queue, the slots and its lane.
    pub(super) fn untrack(&mut self, seq: Seq) {
        self.workers.release(seq);
        self.ready.remove(&seq);
        self.slots.remove(seq);
        if let Some(sorter) = &mut self.sorter {
            sorter.close(seq);
        }
    }

    pub(super) fn expire_acks(&mut self, now: Timestamp) {
        while let Some((at, seq)) = self.deadlines.pop_due(now) {
            if !self.is_awaited(at, seq) {
                continue;
            }
            if self.is_held(seq) {
                // No client has it yet.
                self.wait_from(seq, now);
                continue;
            }
            let attempt = self.ack_state.unacked.get(&seq).map_or(1, |unacked| unacked.attempt);
            if let Some(advisory) = self.redeliver(seq, attempt, now) {
                self.outbox.push_back(Step::Advisory(advisory));
            }
        }
    }

    /// The earliest ack deadline.
    pub(super) fn next_deadline(&mut self) -> Option<Timestamp> {
        let mut deadlines = std::mem::take(&mut self.deadlines);
        let next = deadlines.next(|at, seq| self.is_awaited(at, seq));
        self.deadlines = deadlines;
        next
    }

    /// Whether `at` is the message's current ack deadline. Messages that are dead or queued for redelivery
    /// have none.
    fn is_awaited(&self, at: Timestamp, seq: Seq) -> bool {
        let is_queued = self.ready.contains(&seq)
            || self.slots.due().contains(&seq)
            || self.ack_state.dead.contains_key(&seq);
        !is_queued && is_due_at(&self.config, &self.ack_state, seq, at)
    }

    fn sample(&mut self, seq: Seq, ack: &AckReply<'_>, now: Timestamp, advisories: &mut Vec<Advisory>) {
        let Some(unacked) = self.ack_state.unacked.get(&seq) else { return };
        if self.samples.choose() {
            advisories.push(Advisory::Sampled {
                consumer_seq: ack.consumer_seq,
                stream_seq: seq,
                deliveries: unacked.attempt.into(),
                ack_time: now.since(unacked.at),
            });
        }
    }
}

/// The reply policy for an ack of an undelivered message: no reply if it would promise that the message is
/// settled.
fn confirm_of_stray(kind: AckKind<'_>) -> Confirm {
    match kind {
        AckKind::Nak(_) | AckKind::InProgress | AckKind::Unknown => Confirm::Now,
        AckKind::Ack | AckKind::Next(_) | AckKind::Terminate(_) => Confirm::No,
    }
}

/// The outcome of an ack that changes nothing. `+NXT` gets no reply other than that of its pull request.
fn reply_only(kind: AckKind<'_>, confirm: Confirm) -> AckOutcome {
    match kind {
        AckKind::Next(request) => {
            AckOutcome { next: Some(Bytes::copy_from_slice(request)), ..AckOutcome::default() }
        }
        _ => AckOutcome { confirm, ..AckOutcome::default() },
    }
}

/// Samples an evenly spaced percentage of acks, without randomness.
#[derive(Debug, Default)]
pub(super) struct Samples {
    percent: u32,
    collected: u32,
}

impl Samples {
    pub(super) fn parse(frequency: &str) -> Self {
        Self { percent: parse_sampling(frequency).unwrap_or(0).min(100), collected: 0 }
    }

    fn choose(&mut self) -> bool {
        self.collected += self.percent;
        let chosen = self.collected >= 100;
        self.collected %= 100;
        chosen
    }
}

/// Whether this attempt is the last one that `max_deliver` allows.
pub(super) fn is_last(config: &ConsumerConfig, attempt: u32) -> bool {
    u32::try_from(config.max_deliver).is_ok_and(|max| max > 0 && attempt >= max)
}

/// Whether `at` is still the message's ack deadline. It may have been settled, or its wait restarted.
fn is_due_at(config: &ConsumerConfig, marks: &AckState, seq: Seq, at: Timestamp) -> bool {
    marks.unacked.get(&seq).is_some_and(|unacked| unacked.at.plus(wait_after(config, unacked.attempt)) == at)
}
