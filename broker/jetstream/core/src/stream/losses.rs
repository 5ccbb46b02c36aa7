//! What a stream's readers have lost: unread messages that a limit removed, and dead letters (broker/design/operations.md).
//!
//! Every replica counts for itself. The counts are neither replicated nor persisted, and no apply rule reads them.

mod copies;
mod evictions;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use levee_protocol::command::ConsumerProgress;
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::{Nanos, Timestamp};

use self::copies::Copies;
pub(crate) use self::evictions::Evictions;
use super::{Event, StreamMachine};
use crate::consumer::Consumers;

/// A delivery precedes the entry that records it, so a removal counts as a loss only after this time.
const CONFIRMATION_DELAY: Nanos = Nanos::from_secs(3);
/// The removals of this long are confirmed together.
const BATCH_SPAN: Nanos = Nanos::from_secs(1);
/// Up to this many batches hold only consecutive sequences, so that the delivery of a message between them cancels no loss.
const EXACT_BATCHES_MAX: usize = 64;
/// How long a loss is a problem.
const RECENT: Nanos = Nanos::from_secs(15 * 60);

/// What one reader has lost since this replica was loaded.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The name of a consumer, or of a stream that copies this one.
    pub reader: String,
    /// Which of the two it is.
    pub is_consumer: bool,
    /// A lower bound for the messages that `max_msgs`, `max_bytes` or `max_age` removed before they were sent to it.
    pub unread: LossCount,
    /// The messages that became dead letters.
    pub dead_letters: LossCount,
}

/// A number of messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossCount {
    /// Their number.
    pub count: u64,
    /// When it last grew.
    pub last_at: Timestamp,
}

impl LossCount {
    /// Counts more messages.
    pub fn add(&mut self, count: u64, now: Timestamp) {
        if count > 0 {
            (self.count, self.last_at) = (self.count + count, now);
        }
    }

    /// Whether it has grown lately.
    #[must_use]
    pub fn is_recent(self, now: Timestamp) -> bool {
        self.count > 0 && now.since(self.last_at) < RECENT
    }
}

#[derive(Debug, Default)]
pub(super) struct Losses {
    /// Only those that may have lost something.
    consumers: BTreeMap<ConsumerName, ConsumerLosses>,
    copies: Copies,
    /// See [`StreamMachine::last_evicted`].
    last_evicted: Range<u64>,
    /// How many more times a reader may be compared with an evicted message.
    checks_left: i64,
    refilled_at: Timestamp,
}

#[derive(Debug, Default)]
struct ConsumerLosses {
    unread: LossCount,
    /// Oldest first. Beyond [`EXACT_BATCHES_MAX`], there is one for each [`BATCH_SPAN`] of the [`CONFIRMATION_DELAY`].
    unconfirmed: VecDeque<Batch>,
    dead_letters: LossCount,
}

/// Evicted messages for which the ledger has no delivery.
#[derive(Debug)]
struct Batch {
    began: Timestamp,
    /// It may include the messages of other consumers.
    seqs: Range<u64>,
    count: u64,
}

impl Batch {
    fn is_confirmed(&self, now: Timestamp) -> bool {
        now.since(self.began) >= CONFIRMATION_DELAY
    }
}

impl ConsumerLosses {
    fn note_possible_loss(&mut self, seqs: Range<u64>, count: u64, now: Timestamp) {
        let is_full = self.unconfirmed.len() >= EXACT_BATCHES_MAX;
        if let Some(last) = self.unconfirmed.back_mut()
            && now.since(last.began) < BATCH_SPAN
            && (is_full || last.seqs.end == seqs.start)
        {
            last.seqs = last.seqs.start.min(seqs.start)..last.seqs.end.max(seqs.end);
            last.count += count;
            return;
        }
        self.unread = self.confirmed(now);
        self.unconfirmed.retain(|batch| !batch.is_confirmed(now));
        self.unconfirmed.push_back(Batch { began: now, seqs, count });
    }

    fn delivered(&mut self, seqs: Range<u64>) {
        for batch in &mut self.unconfirmed {
            let shared = seqs.end.min(batch.seqs.end).saturating_sub(seqs.start.max(batch.seqs.start));
            batch.count = batch.count.saturating_sub(shared);
        }
    }

    fn confirmed(&self, now: Timestamp) -> LossCount {
        let mut unread = self.unread;
        for batch in self.unconfirmed.iter().filter(|batch| batch.is_confirmed(now)) {
            unread.add(batch.count, batch.began);
        }
        unread
    }
}

impl Losses {
    /// Takes a report before its ledger does.
    pub(super) fn note_progress(&mut self, consumers: &Consumers, report: &ConsumerProgress, now: Timestamp) {
        if let Some(losses) = self.consumers.get_mut(&report.name) {
            for run in report.delivered.iter().filter(|run| run.attempt <= 1) {
                losses.delivered(run.first_seq.0..run.first_seq.0.saturating_add(u64::from(run.count)));
            }
        }
        if !report.dead.is_empty()
            && let Some(ledger) = consumers.get(&report.name)
            && ledger.incarnation == report.incarnation
        {
            let new = report.dead.iter().filter(|message| !ledger.ack_state.dead.contains_key(&message.seq));
            self.consumers.entry(report.name.clone()).or_default().dead_letters.add(new.count() as u64, now);
        }
    }

    pub(super) fn drop_deleted(&mut self, events: &[Event]) {
        for event in events {
            if let Event::ConsumerDeleted { name, .. } = event {
                self.consumers.remove(name);
            }
        }
    }
}

impl StreamMachine {
    /// The readers that have lost messages.
    #[must_use]
    pub fn losses(&self, now: Timestamp) -> Vec<Loss> {
        let of_consumers = self.losses.consumers.iter().map(|(name, losses)| Loss {
            reader: name.to_string(),
            is_consumer: true,
            unread: losses.confirmed(now),
            dead_letters: losses.dead_letters,
        });
        let of_consumers = of_consumers.filter(|loss| loss.unread.count > 0 || loss.dead_letters.count > 0);
        of_consumers.chain(self.losses.copies.losses()).collect()
    }

    /// The latest consecutive sequences that `max_msgs`, `max_bytes` or `max_age` removed since this replica was loaded.
    #[must_use]
    pub fn last_evicted(&self) -> Range<u64> {
        self.losses.last_evicted.clone()
    }
}
