//! Hot path: finds the readers that still needed an evicted message. It takes no lock, and allocates only for a reader's first
//! loss. The work has a budget, so a stream with thousands of readers checks only a sample of its evictions.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};

use super::{ConsumerLosses, Losses};
use crate::consumer::{Consumers, Ledger};
use crate::stream::messages::{Messages, Removals};
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::{ReadFailed, StreamMachine};

/// The budget for comparisons of a reader with a message.
const CHECKS_PER_SECOND: i64 = 100_000;
const CHECKS_PER_MESSAGE: i64 = 2;
/// Up to this many consumers are compared with runs of messages, because each command then visits them all.
const CONSUMERS_FEW: usize = 8;
/// How many of the messages that are dropped all at once are read for their subjects.
const SAMPLE_MAX: u64 = 1024;

/// Observes what the stream-wide limits remove in one command.
pub(crate) struct Evictions<'a> {
    losses: &'a mut Losses,
    consumers: &'a Consumers,
    now: Timestamp,
    /// Consecutive messages that are not counted yet.
    run: Range<u64>,
    /// Below this sequence, no reader's loss depends on the subject.
    runs_end: Option<u64>,
}

impl StreamMachine {
    /// Enforces `max_msgs`, `max_bytes` and `max_age`.
    pub(in crate::stream) fn evict(
        &mut self,
        settings: &Settings,
        reads: &Reads<'_>,
        removals: &mut Removals,
    ) -> Result<(), ReadFailed> {
        self.reclaim(settings, |messages| settings.limits.are_outgrown(messages), reads, removals)?;
        let (losses, now) = (&mut self.losses, self.clock);
        losses.refill(now);
        let mut evictions = Evictions { losses, consumers: &self.consumers, now, run: 0..0, runs_end: None };
        settings.limits.enforce(&mut self.messages, now, reads, removals, &mut evictions)?;
        evictions.count_run();
        Ok(())
    }
}

impl Losses {
    fn refill(&mut self, now: Timestamp) {
        if now >= self.refilled_at.plus(Nanos::from_secs(1)) {
            (self.checks_left, self.refilled_at) = (CHECKS_PER_SECOND, now);
        }
    }
}

impl Evictions<'_> {
    /// Takes one message.
    #[inline]
    pub(crate) fn note(&mut self, seq: u64, subject: &[u8]) {
        let runs_end = *self.runs_end.get_or_insert_with(|| runs_end(self.losses, self.consumers));
        if seq == self.run.end && seq < runs_end {
            self.run.end += 1;
            return;
        }
        self.count_run();
        if seq < runs_end {
            self.run = seq..seq + 1;
        } else {
            self.count_one(seq, subject);
        }
    }

    /// Counts the run for the consumers that need every message.
    fn count_run(&mut self) {
        let run = std::mem::take(&mut self.run);
        if run.is_empty() {
            return;
        }
        for ledger in self.consumers.values() {
            let Some(needed) = ledger.needs_all_from().filter(|from| from.0 < run.end) else { continue };
            if is_watched(ledger, self.now) {
                let from = needed.0.max(run.start);
                note_possible_loss(&mut self.losses.consumers, &ledger.name, from..run.end, self.now);
            }
        }
        self.extend_run(run);
    }

    fn count_one(&mut self, seq: u64, subject: &[u8]) {
        self.extend_run(seq..seq + 1);
        let (losses, now) = (&mut *self.losses, self.now);
        losses.checks_left += CHECKS_PER_MESSAGE;
        if losses.checks_left <= 0 {
            return;
        }
        losses.checks_left -= losses.copies.note_evicted(seq, subject) as i64;
        self.consumers.for_each_candidate(subject, |ledger| {
            losses.checks_left -= 1;
            if has_lost(ledger, Seq(seq), subject, now) {
                note_possible_loss(&mut losses.consumers, &ledger.name, seq..seq + 1, now);
            }
        });
    }

    /// Takes all messages but the newest, before a lowered limit drops them without reading them.
    pub(crate) fn note_all_but_newest(&mut self, messages: &Messages, keep: u64, reads: &Reads<'_>) {
        let (end, now) = (messages.start_of_newest(keep, messages.last), self.now);
        let consumers = self.consumers;
        let is_selective = consumers.values().any(|ledger| {
            is_watched(ledger, now) && ledger.first_needed().0 < end && ledger.needs_all_from().is_none()
        });
        let has_gaps = messages.live_within(messages.first, end - 1) < end - messages.first;
        let needs_sample = has_gaps || self.losses.copies.has_filtered() || is_selective;
        let sampled = if needs_sample { messages.start_of_newest(SAMPLE_MAX, end - 1) } else { end };
        if !has_gaps {
            self.count_run();
            self.run = messages.first..sampled;
        }
        if needs_sample {
            // The removal does not depend on these messages, so it must not fail with them.
            let _ = reads.scan(sampled, &mut |seq, record| {
                if seq >= end {
                    return ControlFlow::Break(());
                }
                if messages.is_live(seq) {
                    self.note(seq, record.subject);
                }
                ControlFlow::Continue(())
            });
        }
    }

    fn extend_run(&mut self, seqs: Range<u64>) {
        let run = &mut self.losses.last_evicted;
        *run = if run.end == seqs.start { run.start..seqs.end } else { seqs };
    }
}

fn runs_end(losses: &mut Losses, consumers: &Consumers) -> u64 {
    if consumers.len() > CONSUMERS_FEW || losses.copies.has_filtered() {
        return 0;
    }
    let is_selective =
        |ledger: &&Ledger| ledger.needs_all_from().is_none() || !ledger.ack_state.deferred.is_empty();
    consumers.values().filter(is_selective).map(|ledger| ledger.first_needed().0).min().unwrap_or(u64::MAX)
}

fn has_lost(ledger: &Ledger, seq: Seq, subject: &[u8], now: Timestamp) -> bool {
    let state = &ledger.ack_state;
    (seq > state.delivered.stream || state.deferred.contains(seq))
        && is_watched(ledger, now)
        && ledger.needs(seq, subject)
}

/// Whether the consumer is meant to get every message that its ledger needs. An idle trigger reads ahead of its ledger.
fn is_watched(ledger: &Ledger, now: Timestamp) -> bool {
    let config = &ledger.config;
    if ledger.name.as_str().starts_with(TRIGGER_PREFIX) {
        return !ledger.ack_state.unacked.is_empty() || ledger.paused_until(now).is_some();
    }
    !(config.durable_name.is_empty() || config.direct || config.sourcing)
}

fn note_possible_loss(
    all: &mut BTreeMap<ConsumerName, ConsumerLosses>,
    name: &ConsumerName,
    seqs: Range<u64>,
    now: Timestamp,
) {
    let count = seqs.end - seqs.start;
    match all.get_mut(name) {
        // Two filters of the consumer match the message.
        Some(losses) if losses.unconfirmed.back().is_some_and(|last| last.seqs.end == seqs.end) => {}
        Some(losses) => losses.note_possible_loss(seqs, count, now),
        None => all.entry(name.clone()).or_default().note_possible_loss(seqs, count, now),
    }
}
