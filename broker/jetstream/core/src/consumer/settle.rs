//! The ack state of a consumer: the delivered messages, and how their deliveries ended.
//!
//! Both halves of a consumer keep this state, so its transitions are implemented once. Redeliveries get new
//! consumer sequences, but an unacked message keeps that of its first delivery, because the ack floor is the
//! pair of sequences just below the first unacked message.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use levee_protocol::api::{AckPolicy, ConsumerInfo, RetentionPolicy, SequenceInfo};
use levee_protocol::command::progress::{DeadMessage, DeathCause};
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

use crate::invariants::{Checked, require};
use crate::stream::index::seq_set::SeqSet;

/// Maximum number of exhausted messages tracked under limits retention. There they are only counted.
pub(crate) const EXHAUSTED_MAX: usize = 4096;

/// Consecutive stream sequences, both ends inclusive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Run {
    /// First sequence.
    pub(crate) first: Seq,
    /// Last sequence.
    pub(crate) last: Seq,
}

/// Appends a sequence to ascending runs, extending the last run if possible.
pub(crate) fn push_run(runs: &mut Vec<Run>, seq: Seq) {
    match runs.last_mut() {
        Some(run) if run.last.next() == seq => run.last = seq,
        _ => runs.push(Run { first: seq, last: seq }),
    }
}

/// A pair of consumer sequence and stream sequence.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Position {
    /// The consumer sequence.
    pub consumer: u64,
    /// The stream sequence.
    pub stream: Seq,
}

/// One delivery attempt of one message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Sent {
    /// The stream sequence of the message.
    pub(crate) seq: Seq,
    /// The consumer sequence of the delivery.
    pub(crate) consumer_seq: u64,
    /// 1 for the first time this message is sent.
    pub(crate) attempt: u32,
    /// The time of the delivery.
    pub(crate) at: Timestamp,
}

/// A message that was delivered and is not settled.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Unacked {
    /// The consumer sequence of the first delivery. Redeliveries do not change it.
    pub(crate) consumer_seq: u64,
    /// The delivery count.
    pub(crate) attempt: u32,
    /// The start of the ack wait.
    pub(crate) at: Timestamp,
}

/// The reason why an unacked message becomes a dead letter.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct DeadLetterReason {
    /// The cause.
    pub(crate) cause: DeathCause,
    /// The reason given by the client that terminated the message, or empty.
    pub(crate) detail: String,
}

/// What keeps the ids of a consumer's dead letters the same in every site, although log indexes differ between them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct InheritedIds {
    /// The incarnation that the consumer had before its first promotion.
    pub(crate) incarnation: u64,
    /// A later sequence may have belonged to another message before a promotion.
    pub(crate) through: Seq,
}

/// The messages selected at creation by `last_per_subject`. Up to `resume`, only these are delivered.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct InitialSelection {
    /// The selected messages that are not delivered yet; never empty.
    pub(crate) seqs: SeqSet,
    /// The stream's last sequence at selection time. Normal delivery resumes after it.
    pub(crate) resume: Seq,
}

/// The ack state of a consumer: its delivered and settled messages.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AckState {
    pub(crate) delivered: Position,
    pub(crate) delivered_at: Option<Timestamp>,
    pub(crate) floor: Position,
    pub(crate) settled_at: Option<Timestamp>,
    pub(crate) unacked: BTreeMap<Seq, Unacked>,
    /// The messages in `unacked` that wait to be stored as dead letters. They are not redelivered.
    pub(crate) dead: BTreeMap<Seq, DeadLetterReason>,
    /// Deferred messages: below the delivered position, but undelivered because they wait in a lane, or because they were returned.
    pub(crate) deferred: SeqSet,
    /// The open messages that were settled and then returned, each with the mark of its return. The mark is part of the id of its
    /// next dead letter, which would otherwise be dropped as a duplicate.
    pub(crate) returned: BTreeMap<Seq, u64>,
    /// The highest mark so far. A mark is a time in nanoseconds, so that none is used again after a promotion.
    pub(crate) last_return: u64,
    /// The latest returns with their marks, oldest first, also after they are settled. Only the ledger's list is current.
    pub(crate) receipts: VecDeque<(Seq, u64)>,
    /// Messages that reached `max_deliver`, with the number of attempts. They stay in the stream, and a late
    /// ack still settles them.
    pub(crate) exhausted: BTreeMap<Seq, u32>,
    /// Messages that were acked although the log has no delivery for them: the leader failed before
    /// committing it.
    pub(crate) settled_early: BTreeSet<Seq>,
    pub(crate) selection: Option<InitialSelection>,
    /// Set by a promotion at feature level 3. A reset clears it, because messages may then become dead letters again.
    pub(crate) inherited_ids: Option<InheritedIds>,
    /// The number of messages in `unacked` that were redelivered.
    redelivered: u64,
}

impl AckState {
    /// The state of a consumer that starts after `position`.
    pub(crate) fn starting_after(position: Seq, chosen: Option<InitialSelection>) -> Self {
        let place = Position { consumer: 0, stream: position };
        Self { delivered: place, floor: place, selection: chosen, ..Self::default() }
    }

    /// Discards all deliveries and restarts at `seq`, or after the ack floor. Selected messages above the new
    /// floor that are not settled stay selected.
    pub(crate) fn reset(&mut self, seq: Seq) {
        let before = if seq == Seq::NONE { self.floor.stream } else { seq.previous() };
        let mut chosen = self.selection.take();
        if let Some(chosen) = &mut chosen {
            chosen.seqs.extend(self.unacked.keys().copied().chain(self.deferred.iter()));
            chosen.seqs.remove_through(before);
        }
        *self = Self::starting_after(before, chosen.filter(|chosen| !chosen.seqs.is_empty()));
    }

    /// The number of messages that are delivered and not settled.
    #[must_use]
    pub fn num_unacked(&self) -> u64 {
        self.unacked.len() as u64
    }

    /// The messages whose nak delays them for more than an ack wait from now.
    #[must_use]
    pub fn delayed(&self, now: Timestamp) -> Vec<Seq> {
        self.unacked.iter().filter(|(_, unacked)| unacked.at > now).map(|(seq, _)| *seq).collect()
    }

    /// The number of dead letters that are not stored yet. They count as unacked, but cannot be redelivered
    /// or acked.
    #[must_use]
    pub fn num_dead(&self) -> u64 {
        self.dead.len() as u64
    }

    /// The number of redelivered messages that are unacked, or exhausted and above the ack floor.
    #[must_use]
    pub(crate) fn num_redelivered(&self) -> u64 {
        let given_up = self.exhausted.range(self.floor.stream.next()..);
        self.redelivered + given_up.filter(|(_, attempts)| **attempts > 1).count() as u64
    }

    /// The delivered position: the highest consumer and stream sequences.
    #[must_use]
    pub fn delivered(&self) -> Position {
        self.delivered
    }

    /// The ack floor, up to which every message is settled.
    #[must_use]
    pub fn floor(&self) -> Position {
        self.floor
    }

    /// The consumer info fields that derive from the ack state.
    pub(crate) fn info(&self) -> ConsumerInfo {
        let at = |position: Position, last_active| SequenceInfo {
            consumer_seq: position.consumer,
            stream_seq: position.stream,
            last_active,
        };
        ConsumerInfo {
            delivered: at(self.delivered, self.delivered_at),
            ack_floor: at(self.floor, self.settled_at),
            num_ack_pending: self.num_unacked(),
            num_redelivered: self.num_redelivered(),
            num_deferred: self.deferred.len() as u64,
            ..ConsumerInfo::default()
        }
    }

    /// Records a delivery. A late record for a message that is already settled only updates the counters.
    pub(crate) fn deliver(&mut self, policy: AckPolicy, sent: Sent) {
        let first_time = sent.seq > self.delivered.stream || self.deferred.remove(sent.seq);
        self.delivered.consumer = self.delivered.consumer.max(sent.consumer_seq);
        self.delivered_at = self.delivered_at.max(Some(sent.at));
        let settled_early = self.settled_early.contains(&sent.seq);
        self.advance(sent.seq);
        if policy == AckPolicy::None {
            self.floor = self.floor.max(self.delivered);
            return;
        }
        if settled_early {
            return;
        }
        match self.unacked.get_mut(&sent.seq) {
            Some(unacked) => {
                if unacked.attempt <= 1 && sent.attempt > 1 {
                    self.redelivered += 1;
                }
                unacked.attempt = unacked.attempt.max(sent.attempt);
                unacked.at = sent.at;
            }
            None if first_time => {
                let Sent { consumer_seq, attempt, at, .. } = sent;
                self.redelivered += u64::from(attempt > 1);
                self.unacked.insert(sent.seq, Unacked { consumer_seq, attempt, at });
            }
            None => {}
        }
    }

    /// Defers a message until its lane has a turn. The delivered position does not move here: [`AckState::advance`]
    /// raises it after the earlier deliveries are recorded.
    pub(crate) fn defer(&mut self, seq: Seq) {
        if seq > self.delivered.stream && !self.settled_early.contains(&seq) {
            self.deferred.insert(seq);
        }
    }

    /// Opens a settled message again. It waits for a first delivery, and the ack floor goes back before it.
    pub(crate) fn reopen(&mut self, seq: Seq, mark: u64) {
        self.exhausted.remove(&seq);
        self.deferred.insert(seq);
        self.returned.insert(seq, mark);
        self.last_return = self.last_return.max(mark);
        self.floor.stream = self.floor.stream.min(seq.previous());
    }

    /// Takes over the open returns and the receipts of the state before a reset.
    pub(crate) fn keep_returns(&mut self, before: &Self) {
        for (seq, mark) in &before.returned {
            self.reopen(*seq, *mark);
        }
        self.last_return = before.last_return;
        self.receipts.clone_from(&before.receipts);
    }

    /// Whether lanes have deferred a message, as opposed to a return.
    pub(crate) fn has_passed(&self) -> bool {
        self.deferred.iter().any(|seq| !self.returned.contains_key(&seq))
    }

    /// The oldest message below the delivered position that waits for its first delivery.
    #[must_use]
    pub fn first_deferred(&self) -> Option<Seq> {
        self.deferred.first()
    }

    /// The lowest sequence that may still wait for its first delivery.
    pub(crate) fn first_undelivered(&self) -> Seq {
        self.deferred.first().unwrap_or_else(|| self.delivered.stream.next())
    }

    /// Whether a returned message is open.
    #[must_use]
    pub fn has_returned(&self) -> bool {
        !self.returned.is_empty()
    }

    /// The mark of an open message's return, or 0.
    #[must_use]
    pub fn return_mark(&self, seq: Seq) -> u64 {
        self.returned.get(&seq).copied().unwrap_or(0)
    }

    /// Removes the receipts of returned messages that end with neither an ack nor a new dead letter, so that their letters stay.
    pub(crate) fn void_receipts(&mut self, first: Seq, last: Seq) {
        for (seq, mark) in self.returned.range(first..).take_while(|(seq, _)| **seq <= last) {
            if !self.dead.contains_key(seq)
                && let Ok(index) = self.receipts.binary_search_by_key(mark, |receipt| receipt.1)
            {
                self.receipts.remove(index);
            }
        }
    }

    /// Marks a message as dead: it is not redelivered, and is settled when its dead letter is stored. Returns
    /// whether it was unacked.
    pub(crate) fn mark_dead(&mut self, message: &DeadMessage) -> bool {
        if !self.unacked.contains_key(&message.seq) {
            return false;
        }
        let death = DeadLetterReason { cause: message.cause, detail: message.detail.clone() };
        self.dead.entry(message.seq).or_insert(death);
        true
    }

    /// Restarts the ack wait at `at`, which may be in the future.
    pub(crate) fn wait_from(&mut self, seq: Seq, at: Timestamp) {
        if let Some(unacked) = self.unacked.get_mut(&seq) {
            unacked.at = at;
        }
    }

    /// Advances the delivered position: every message up to `seq` was sent or does not match this consumer.
    pub(crate) fn advance(&mut self, seq: Seq) {
        if seq <= self.delivered.stream {
            return;
        }
        self.delivered.stream = seq;
        if let Some(chosen) = &mut self.selection {
            chosen.seqs.remove_through(seq);
            if chosen.seqs.is_empty() {
                self.delivered.stream = seq.max(chosen.resume);
                self.selection = None;
            }
        }
        while self.settled_early.first().is_some_and(|first| *first <= self.delivered.stream) {
            self.settled_early.pop_first();
        }
    }

    /// Settles one message. Returns false if it was already settled.
    pub(crate) fn settle(&mut self, seq: Seq) -> bool {
        if seq > self.delivered.stream {
            return self.settled_early.insert(seq);
        }
        let was_first = self.first_open() == Some(seq);
        if !self.remove_unacked(seq) && !self.deferred.remove(seq) {
            return self.exhausted.remove(&seq).is_some();
        }
        if was_first {
            self.raise_floor();
        }
        true
    }

    /// Settles every message up to `seq`. Returns the newly settled runs.
    pub(crate) fn settle_all(&mut self, seq: Seq) -> Vec<Run> {
        let last_numbered = self.unacked.get(&seq).map_or(0, |unacked| unacked.consumer_seq);
        let later = self.unacked.split_off(&seq.next());
        let unacked = std::mem::replace(&mut self.unacked, later);
        self.redelivered -= unacked.values().filter(|unacked| unacked.attempt > 1).count() as u64;
        let later = self.exhausted.split_off(&seq.next());
        let exhausted = std::mem::replace(&mut self.exhausted, later);
        let mut seqs: Vec<Seq> = unacked.into_keys().chain(exhausted.into_keys()).collect();
        seqs.sort_unstable();
        let mut done = Vec::new();
        seqs.into_iter().for_each(|seq| push_run(&mut done, seq));
        self.dead = self.dead.split_off(&seq.next());
        if seq > self.delivered.stream {
            // The leader that sent these messages failed before it committed the deliveries.
            done.push(Run { first: self.delivered.stream.next(), last: seq });
            self.advance(seq);
        }
        if seq > self.floor.stream {
            let below_first = match self.unacked.values().next() {
                None => self.delivered.consumer,
                Some(first) => first.consumer_seq.saturating_sub(1),
            };
            let consumer = if last_numbered > 0 { last_numbered } else { below_first };
            self.floor = Position { consumer: self.floor.consumer.max(consumer), stream: seq };
        }
        done
    }

    /// Marks a message that reached `max_deliver`: neither unacked nor settled. The next ack moves the floor.
    pub(crate) fn exhaust(&mut self, seq: Seq) -> bool {
        let Some(attempt) = self.unacked.get(&seq).map(|unacked| unacked.attempt) else { return false };
        self.remove_unacked(seq);
        self.exhausted.insert(seq, attempt);
        true
    }

    /// Evicts exhausted messages that no longer matter: those before the stream's first sequence and, under
    /// limits retention, those up to the ack floor and all but the newest.
    pub(crate) fn evict_exhausted(&mut self, first_live: Seq, retention: RetentionPolicy) {
        let (first, max) = match retention {
            RetentionPolicy::Limits => (first_live.max(self.floor.stream.next()), EXHAUSTED_MAX),
            RetentionPolicy::Interest | RetentionPolicy::WorkQueue => (first_live, usize::MAX),
        };
        while let Some((seq, _)) = self.exhausted.first_key_value()
            && (*seq < first || self.exhausted.len() > max)
        {
            self.exhausted.pop_first();
        }
    }

    /// Checks a change from an earlier delivered position and ack floor, in debug builds.
    pub(crate) fn debug_assert_follows(&self, delivered: Position, floor: Position) {
        debug_assert!(
            self.delivered.stream >= delivered.stream && self.delivered.consumer >= delivered.consumer,
            "only a reset moves the delivered position back"
        );
        debug_assert!(self.floor >= floor, "progress does not lower the ack floor");
    }

    /// The number of messages that [`AckState::check_messages`] scans.
    pub(crate) fn tracked(&self) -> usize {
        self.unacked.len() + self.deferred.len() + self.dead.len()
    }

    /// Checks the order of the ack floor, the open messages, the delivered position and what lies ahead.
    pub(crate) fn check_positions(&self) -> Checked {
        let Self { floor, delivered, .. } = self;
        require(
            floor.stream <= delivered.stream && floor.consumer <= delivered.consumer,
            "the ack floor is not above the delivered position",
        )?;
        require(
            self.first_open().is_none_or(|seq| seq > floor.stream),
            "no message up to the ack floor is open",
        )?;
        let last = self
            .unacked
            .keys()
            .next_back()
            .max(self.exhausted.keys().next_back())
            .copied()
            .max(self.deferred.last());
        require(
            last <= Some(delivered.stream),
            "the delivered position covers the open and exhausted messages",
        )?;
        require(
            self.settled_early.first().is_none_or(|seq| *seq > delivered.stream),
            "early acks are for undelivered messages",
        )?;
        let is_ahead = |chosen: &InitialSelection| {
            chosen.seqs.first() > Some(delivered.stream) && chosen.seqs.last() <= Some(chosen.resume)
        };
        require(self.selection.as_ref().is_none_or(is_ahead), "a selection has only undelivered messages")
    }

    /// Checks that each message is in one state.
    pub(crate) fn check_messages(&self) -> Checked {
        let mut open = self.unacked.keys().copied().chain(self.deferred.iter());
        require(
            !open.any(|seq| self.exhausted.contains_key(&seq))
                && !self.deferred.iter().any(|seq| self.unacked.contains_key(&seq)),
            "a message is only one of deferred, unacked and exhausted",
        )?;
        require(
            self.returned.keys().all(|seq| self.unacked.contains_key(seq) || self.deferred.contains(*seq)),
            "a returned message is open",
        )?;
        require(self.dead.keys().all(|seq| self.unacked.contains_key(seq)), "a dead message is unacked")?;
        require(
            self.redelivered == self.count_redelivered(),
            "the redelivery counter agrees with the unacked messages",
        )
    }

    /// Recomputes the derived counter after decoding.
    pub(crate) fn recount(&mut self) {
        self.redelivered = self.count_redelivered();
    }

    fn count_redelivered(&self) -> u64 {
        self.unacked.values().filter(|unacked| unacked.attempt > 1).count() as u64
    }

    fn remove_unacked(&mut self, seq: Seq) -> bool {
        let removed = self.unacked.remove(&seq);
        self.dead.remove(&seq);
        self.returned.remove(&seq);
        self.redelivered -= u64::from(removed.is_some_and(|unacked| unacked.attempt > 1));
        removed.is_some()
    }

    fn raise_floor(&mut self) {
        let mut floor = match self.unacked.first_key_value() {
            None => self.delivered,
            Some((seq, unacked)) => {
                Position { consumer: unacked.consumer_seq.saturating_sub(1), stream: seq.previous() }
            }
        };
        if let Some(seq) = self.deferred.first() {
            floor.stream = floor.stream.min(seq.previous());
        }
        self.floor = self.floor.max(floor);
    }

    /// The first unacked or deferred message.
    fn first_open(&self) -> Option<Seq> {
        let unacked = self.unacked.first_key_value().map(|(seq, _)| *seq);
        unacked.into_iter().chain(self.deferred.first()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::assert_noticed;
    use crate::stream::invariants::tests::{acks, check, valid};

    fn select(state: &mut AckState, seqs: &[u64]) {
        state.selection =
            Some(InitialSelection { seqs: seqs.iter().copied().map(Seq).collect(), resume: Seq(4) });
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        const DEATH: DeadLetterReason =
            DeadLetterReason { cause: DeathCause::Terminated, detail: String::new() };

        assert_noticed(
            valid,
            check,
            &[
                ("not above", |it| acks(it).floor.stream = Seq(3)),
                ("not above", |it| acks(it).floor.consumer = 3),
                ("is open", |it| acks(it).floor.stream = Seq(1)),
                ("covers", |it| acks(it).delivered.stream = Seq(1)),
                ("covers", |it| acks(it).defer(Seq(4))),
                ("covers", |it| acks(it).exhausted.extend([(Seq(4), 1)])),
                ("early acks", |it| acks(it).settled_early.extend([Seq(2)])),
                ("selection", |it| select(acks(it), &[])),
                ("selection", |it| select(acks(it), &[2, 4])),
                ("selection", |it| select(acks(it), &[4, 5])),
                ("only one of", |it| acks(it).deferred.extend([Seq(2)])),
                ("only one of", |it| acks(it).exhausted.extend([(Seq(2), 1)])),
                ("dead message", |it| acks(it).dead.extend([(Seq(4), DEATH)])),
                ("redelivery counter", |it| acks(it).redelivered = 1),
            ],
        );
    }
}
