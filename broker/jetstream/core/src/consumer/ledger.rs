//! The replicated half of a consumer: its configuration and its ack state.
//!
//! It changes only through commands in its stream's log, so it is identical on every replica. It knows
//! nothing of pull requests, timers or connected clients.

mod encoding;

use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerInfo, RetentionPolicy};
use levee_protocol::command::{ConsumerProgress, Undecodable, progress::Settlement};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::{Filter, Filters};
use levee_protocol::time::{Nanos, Timestamp};

use crate::consumer::settle::{AckState, Run, Sent, push_run};

/// The messages that a progress report settled.
#[derive(Debug, Default)]
pub(crate) struct Settled {
    /// Messages that were delivered to this consumer, regardless of its current filters.
    pub(crate) delivered: Vec<Run>,
    /// Ranges that may include other messages. Only those that match the filters belong to this consumer.
    pub(crate) spanned: Vec<Run>,
}

/// The replicated state of one consumer.
#[derive(Clone, Debug, PartialEq)]
pub struct Ledger {
    pub(crate) name: ConsumerName,
    pub(crate) config: ConsumerConfig,
    pub(crate) filters: Filters,
    pub(crate) created: Timestamp,
    /// When it was created or last reset.
    pub(crate) began: Timestamp,
    pub(crate) incarnation: u64,
    pub(crate) ack_state: AckState,
}

impl Ledger {
    /// The consumer's name.
    #[must_use]
    pub fn name(&self) -> &ConsumerName {
        &self.name
    }

    /// The configuration with all defaults filled in. `pause_until` is set if the consumer is or was paused.
    #[must_use]
    pub fn config(&self) -> &ConsumerConfig {
        &self.config
    }

    /// The consumer's filters. An empty list matches every message.
    #[must_use]
    pub fn filters(&self) -> &[Filter] {
        &self.filters
    }

    /// When it was created.
    #[must_use]
    pub fn created(&self) -> Timestamp {
        self.created
    }

    /// The log index of the creation or last reset. Distinguishes consumers that had the same name.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The ack state as applied on this replica.
    #[must_use]
    pub fn ack_state(&self) -> &AckState {
        &self.ack_state
    }

    /// The consumer info available on every replica. Only the leader knows the waiting and pending counts.
    #[must_use]
    pub fn info(&self, stream_name: &str, now: Timestamp) -> ConsumerInfo {
        ConsumerInfo {
            stream_name: stream_name.to_owned(),
            name: self.name.to_string(),
            created: self.created,
            config: Some(self.config.clone()),
            paused: self.paused_until(now).is_some(),
            pause_remaining: self.pause_remaining(now),
            ts: now,
            ..self.ack_state.info()
        }
    }

    /// Applies the leader's progress report. Returns the settled messages, for retention; some may already be
    /// removed. Progress of an earlier incarnation is ignored. `first_live` is the stream's first sequence.
    ///
    /// Loading a checkpoint applies stored reports again, so their effect on the ledger is part of the store's format.
    pub(crate) fn apply_progress(
        &mut self,
        progress: &ConsumerProgress,
        now: Timestamp,
        first_live: Seq,
        retention: RetentionPolicy,
    ) -> Settled {
        let mut done = Settled::default();
        if progress.incarnation != self.incarnation {
            return done;
        }
        let policy = self.config.ack_policy;
        let (delivered, floor) = (self.ack_state.delivered, self.ack_state.floor);
        let before = delivered.stream;
        for seq in &progress.passed {
            self.ack_state.defer(*seq);
        }
        for run in &progress.delivered {
            for offset in 0..u64::from(run.count) {
                let sent = Sent {
                    seq: Seq(run.first_seq.0.saturating_add(offset)),
                    consumer_seq: run.first_consumer_seq.saturating_add(offset),
                    attempt: run.attempt,
                    at: run.at,
                };
                if policy == AckPolicy::None && sent.seq > self.ack_state.delivered.stream {
                    push_run(&mut done.spanned, sent.seq);
                }
                self.ack_state.deliver(policy, sent);
            }
        }
        if let Some(last) = progress.passed.last() {
            self.ack_state.advance(*last);
        }
        if progress.through > before {
            // New filters may match skipped messages. A work queue keeps those for a future consumer.
            if retention == RetentionPolicy::Interest {
                done.spanned.push(Run { first: before.next(), last: progress.through });
            }
            self.ack_state.advance(progress.through);
        }
        for (seq, at) in &progress.waits {
            self.ack_state.wait_from(*seq, *at);
        }
        for message in &progress.dead {
            self.ack_state.mark_dead(message);
        }
        for run in &progress.settled {
            if !matches!(run.how, Settlement::Exhausted | Settlement::Unwanted) {
                self.ack_state.settled_at = Some(now);
            }
            if matches!(run.how, Settlement::Terminated | Settlement::Exhausted | Settlement::Unwanted) {
                self.ack_state.void_receipts(run.first, run.last);
            }
            match run.how {
                Settlement::AckedAll => {
                    let sent = self.ack_state.delivered.stream;
                    for part in self.ack_state.settle_all(run.last) {
                        let runs = if part.last <= sent { &mut done.delivered } else { &mut done.spanned };
                        runs.push(part);
                    }
                }
                Settlement::Acked | Settlement::Terminated => {
                    for seq in (run.first.0..=run.last.0).map(Seq) {
                        let was_delivered =
                            self.ack_state.settle(seq) && seq <= self.ack_state.delivered.stream;
                        push_run(if was_delivered { &mut done.delivered } else { &mut done.spanned }, seq);
                    }
                }
                Settlement::Unwanted => {
                    for seq in (run.first.0..=run.last.0).map(Seq) {
                        self.ack_state.settle(seq);
                    }
                }
                Settlement::Exhausted => {
                    for seq in (run.first.0..=run.last.0).map(Seq) {
                        self.ack_state.exhaust(seq);
                    }
                }
            }
        }
        self.ack_state.evict_exhausted(first_live, retention);
        self.ack_state.debug_assert_follows(delivered, floor);
        done
    }

    /// Applies a configuration that [`decide`](super::update::decide) has accepted.
    pub fn update(&mut self, config: ConsumerConfig) {
        self.filters = parse_filters(&config);
        self.config = config;
    }

    /// Pauses delivery until `until`. A time that is not after `now` resumes it.
    pub fn pause(&mut self, until: Timestamp, now: Timestamp) {
        self.config.pause_until = (until > now).then_some(until);
        self.config.store_metadata();
    }

    /// Restarts at `seq`, or after the ack floor, as if nothing had been delivered. Progress reported for
    /// earlier incarnations is ignored from now on.
    pub fn reset(&mut self, seq: Seq, incarnation: u64, now: Timestamp) {
        self.ack_state.reset(seq);
        self.incarnation = incarnation;
        self.began = now;
    }

    /// Makes the consumer sequence jump. Every mirror and source takes that for a lost delivery, and attaches again.
    pub(crate) fn skip_consumer_seqs(&mut self, incarnation: u64) {
        // After a promotion or a recovery, the reader may have received more deliveries than this ledger knows of.
        const JUMP: u64 = 1 << 32;
        let delivered = &mut self.ack_state.delivered;
        delivered.consumer = delivered.consumer.saturating_add(JUMP);
        self.incarnation = incarnation;
    }

    /// The end of the pause, if the consumer is paused at `now`.
    #[must_use]
    pub(crate) fn paused_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.config.pause_until.filter(|until| *until > now)
    }

    /// The remaining duration of the pause.
    #[must_use]
    pub fn pause_remaining(&self, now: Timestamp) -> Nanos {
        self.paused_until(now).map_or(Nanos::ZERO, |until| until.since(now))
    }

    /// Whether the consumer has interest in this subject, in the sense of interest retention.
    #[must_use]
    pub fn wants(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || self.filters.matches(subject)
    }

    /// Whether the consumer still needs this message: it is undelivered, unsettled or exhausted. Exhausted
    /// messages are retained for inspection.
    #[must_use]
    pub fn needs(&self, seq: Seq, subject: &[u8]) -> bool {
        self.wants(subject) && self.needs_if_wanted(seq)
    }

    /// Like [`Ledger::needs`], for a message known to match the filters.
    pub(crate) fn needs_if_wanted(&self, seq: Seq) -> bool {
        let marks = &self.ack_state;
        if seq <= marks.delivered.stream {
            return marks.unacked.contains_key(&seq)
                || marks.exhausted.contains_key(&seq)
                || marks.deferred.contains(seq);
        }
        match &marks.selection {
            Some(chosen) if seq <= chosen.resume => {
                chosen.seqs.contains(seq) && !marks.settled_early.contains(&seq)
            }
            _ => !marks.settled_early.contains(&seq),
        }
    }

    /// The lowest sequence for which [`Ledger::needs`] can be true.
    #[must_use]
    pub fn first_needed(&self) -> Seq {
        let marks = &self.ack_state;
        let unacked = marks.unacked.keys().next().copied();
        let exhausted = marks.exhausted.keys().next().copied();
        [unacked, exhausted].into_iter().flatten().fold(marks.first_undelivered(), Seq::min)
    }

    /// The sequence from which [`Ledger::needs`] is always true, if that is known without checking subjects.
    #[must_use]
    pub(crate) fn needs_all_from(&self) -> Option<Seq> {
        self.needs_matches_from().filter(|_| self.filters.is_empty())
    }

    /// The sequence from which it needs every message that matches its filters, if that is known.
    pub(crate) fn needs_matches_from(&self) -> Option<Seq> {
        let marks = &self.ack_state;
        let needs_all = marks.selection.is_none() && marks.settled_early.is_empty();
        needs_all.then(|| marks.delivered.stream.next())
    }

    /// Encodes the ledger as a checkpoint row.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes the output of [`Ledger::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        encoding::decode(bytes)
    }
}

/// Parses the filters of a validated configuration. An invalid filter matches nothing and is omitted.
pub(crate) fn parse_filters(config: &ConsumerConfig) -> Filters {
    config.filters().filter(|filter| *filter != ">").filter_map(|filter| Filter::parse(filter).ok()).collect()
}
