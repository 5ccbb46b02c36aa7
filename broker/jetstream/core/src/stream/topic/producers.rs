//! Hot path: runs of records, and the table that stores each batch of an idempotent producer once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use levee_protocol::api::ApiError;
use levee_protocol::command::Undecodable;
use levee_protocol::feed::Lineage;
use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, RecordRef};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::topic::{ProducerBatch, RunClaim};
use prost::Message;

use crate::old_rules::Rules;
use crate::rows::{RowKind, StateRow, number_of_key};
use crate::stream::messages::Removals;
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::transactions::Transactions;
use crate::stream::{PublishReply, ReadFailed, StreamMachine};

/// As many as a producer may have in flight.
const BATCHES_MAX: usize = 5;
pub(super) const PRODUCERS_MAX: usize = 10_000;
const IDLE_MAX: Nanos = Nanos::from_secs(86_400);
const SEQUENCE_MASK: u32 = u32::MAX >> 1;

/// The latest batches of a stream's idempotent producers.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    by_id: BTreeMap<u64, Producer>,
    /// Their ids, least recently used first.
    by_use: BTreeSet<(i64, u64)>,
    dirty: BTreeSet<u64>,
}

/// A row of kind `Producer`. Fields are pinned: never renumber, add at the end.
#[derive(Clone, PartialEq, Message)]
struct Producer {
    #[prost(uint32, tag = "1")]
    epoch: u32,
    #[prost(sint64, tag = "2")]
    used_at: i64,
    /// Oldest first.
    #[prost(message, repeated, tag = "3")]
    batches: Vec<StoredBatch>,
    /// A power cut may have taken later batches. Feature level 7.
    #[prost(bool, tag = "4")]
    may_have_lost: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct StoredBatch {
    #[prost(uint32, tag = "1")]
    sequence: u32,
    #[prost(uint32, tag = "2")]
    count: u32,
    #[prost(uint64, tag = "3")]
    first_seq: u64,
    /// A standby has seen its first record. Below feature level 4, a promotion may have cut off the rest.
    #[prost(bool, tag = "4")]
    is_copied: bool,
}

/// What a stream knows of an idempotent producer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ProducerState {
    /// The producer.
    pub id: u64,
    /// The epoch of its last batch.
    pub epoch: u32,
    /// Its number for the last record of that batch.
    pub last_sequence: u32,
    /// When that batch was stored.
    pub used_at: Timestamp,
}

/// The records at the start of a batch that the stream has already.
#[derive(Clone, Copy)]
struct Known {
    first_seq: u64,
    count: u32,
}

impl Producer {
    fn next_sequence(&self) -> u32 {
        self.batches.last().map_or(0, |last| last.sequence.wrapping_add(last.count))
    }

    /// How far `sequence` is beyond the next expected one.
    fn distance_to(&self, sequence: u32) -> u32 {
        sequence.wrapping_sub(self.next_sequence()) & SEQUENCE_MASK
    }

    /// Whether a promotion, recovery, restore or power cut since its last batch may have lost later ones.
    fn may_be_behind(&self, lineage: Option<&Lineage>) -> bool {
        let seq = self.batches.last().map_or(0, |last| last.first_seq);
        self.may_have_lost
            || lineage.is_some_and(|lineage| lineage.promotions.iter().any(|fork| fork.after_seq >= seq))
    }
}

impl Producers {
    /// `None` for a new batch.
    fn check(
        &self,
        claim: &RunClaim,
        lineage: Option<&Lineage>,
        allows_gaps: bool,
    ) -> Result<Option<Known>, ApiError> {
        let Some(batch) = claim.producer else { return Ok(None) };
        let producer = self.by_id.get(&batch.id);
        // The producer can not send lost batches again, and takes a refusal of the next one for a fatal error.
        let may_skip = || allows_gaps && producer.is_some_and(|known| known.may_be_behind(lineage));
        let Some(producer) = producer.filter(|known| known.epoch >= batch.epoch) else {
            return match batch.sequence {
                1.. if claim.follows_first => Err(ApiError::not_available()),
                1.. if producer.is_some() && !may_skip() => {
                    Err(ApiError::producer_out_of_order(batch.sequence))
                }
                _ => Ok(None),
            };
        };
        if producer.epoch > batch.epoch {
            return Err(ApiError::producer_epoch_stale(batch.epoch));
        }
        let is_same =
            |stored: &&StoredBatch| (stored.sequence, stored.count) == (batch.sequence, claim.count);
        match producer.batches.iter().find(is_same) {
            Some(stored @ &StoredBatch { first_seq, count, is_copied, .. }) => {
                let may_be_cut = is_copied && producer.batches.last() == Some(stored);
                let promotions =
                    lineage.iter().filter(|_| may_be_cut).flat_map(|lineage| &lineage.promotions);
                let kept =
                    promotions.filter_map(|at| u32::try_from(at.after_seq.checked_sub(first_seq)? + 1).ok());
                Ok(Some(Known { first_seq, count: kept.fold(count, u32::min) }))
            }
            None if producer.distance_to(batch.sequence) == 0 => Ok(None),
            None if producer.distance_to(batch.sequence) <= SEQUENCE_MASK / 2 && may_skip() => {
                if claim.follows_first { Err(ApiError::not_available()) } else { Ok(None) }
            }
            None => Err(ApiError::producer_out_of_order(batch.sequence)),
        }
    }

    fn record(
        &mut self,
        ProducerBatch { id, epoch, .. }: ProducerBatch,
        stored: StoredBatch,
        now: Timestamp,
        transactions: &Transactions,
    ) {
        let producer = self.by_id.entry(id).or_default();
        self.by_use.remove(&(producer.used_at, id));
        producer.batches.retain(|earlier| producer.epoch == epoch && earlier.sequence != stored.sequence);
        if producer.batches.len() >= BATCHES_MAX {
            producer.batches.remove(0);
        }
        producer.batches.push(stored);
        (producer.epoch, producer.used_at, producer.may_have_lost) = (epoch, now.0, false);
        self.by_use.insert((now.0, id));
        self.dirty.insert(id);
        while let Some((used_at, oldest)) = self.next_evicted(now, transactions) {
            self.by_use.remove(&(used_at, oldest));
            self.by_id.remove(&oldest);
            self.dirty.insert(oldest);
        }
    }

    /// The entry of `by_use` to evict. A producer stays while it has an open transaction.
    fn next_evicted(&self, now: Timestamp, transactions: &Transactions) -> Option<(i64, u64)> {
        let is_due = |used_at| self.by_id.len() > PRODUCERS_MAX || now.since(Timestamp(used_at)) > IDLE_MAX;
        let mut due = self.by_use.iter().copied().take_while(|(used_at, _)| is_due(*used_at));
        due.find(|(_, id)| transactions.latest_of(*id).is_none())
    }

    /// Every batch, with the sequence of its first record.
    pub(crate) fn batches(&self) -> impl Iterator<Item = (u64, RunClaim)> {
        self.by_id.iter().flat_map(|(id, producer)| {
            producer.batches.iter().map(move |stored| {
                let batch = ProducerBatch { id: *id, epoch: producer.epoch, sequence: stored.sequence };
                (
                    stored.first_seq,
                    RunClaim { count: stored.count, producer: Some(batch), follows_first: false },
                )
            })
        })
    }

    /// The sequences of the batch that continues after `seq`, if it is among the latest ones of its producer.
    pub(crate) fn unfinished_at(&self, seq: u64) -> Option<Range<u64>> {
        let mut batches = self.batches().map(|(first, batch)| first..first + u64::from(batch.count));
        batches.find(|batch| batch.start <= seq && seq + 1 < batch.end)
    }

    /// Lets each producer continue behind batches that are lost.
    pub(crate) fn note_possible_loss(&mut self) {
        self.by_id.values_mut().for_each(|producer| producer.may_have_lost = true);
        self.dirty.extend(self.by_id.keys());
    }

    /// Forgets the batches that begin after `seq`.
    pub(crate) fn forget_after(&mut self, seq: u64) {
        self.by_id.retain(|id, producer| {
            if producer.batches.iter().any(|batch| batch.first_seq > seq) {
                producer.batches.retain(|batch| batch.first_seq <= seq);
                self.dirty.insert(*id);
            }
            if producer.batches.is_empty() {
                self.by_use.remove(&(producer.used_at, *id));
            }
            !producer.batches.is_empty()
        });
    }

    fn row(&self, id: u64) -> StateRow {
        let value = self.by_id.get(&id).map(Message::encode_to_vec);
        StateRow { kind: RowKind::Producer, key: id.to_be_bytes().into(), value }
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        rows.extend(std::mem::take(&mut self.dirty).into_iter().map(|id| self.row(id)));
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.by_id.keys().map(|id| self.row(*id)));
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let id = number_of_key(RowKind::Producer, key)?;
        let producer =
            Producer::decode(value).map_err(|error| Undecodable(format!("Producer row: {error}")))?;
        self.by_use.insert((producer.used_at, id));
        self.by_id.insert(id, producer);
        Ok(())
    }
}

impl StreamMachine {
    /// The idempotent producers that the stream knows.
    pub fn producers(&self) -> impl Iterator<Item = ProducerState> {
        self.producers.by_id.iter().map(|(id, producer)| ProducerState {
            id: *id,
            epoch: producer.epoch,
            last_sequence: producer.next_sequence().wrapping_sub(1) & SEQUENCE_MASK,
            used_at: Timestamp(producer.used_at),
        })
    }

    /// Applies the run whose claim is at `position`, and returns the position behind it. The reply to the claim is the outcome
    /// of the whole run, with the sequence of its first record.
    pub(in crate::stream) fn publish_run(
        &mut self,
        settings: &Settings,
        block: &Block,
        position: u32,
        reads: &mut Reads<'_>,
        removals: &mut Removals,
        replies: &mut Vec<PublishReply>,
    ) -> Result<u32, ReadFailed> {
        let claim = RunClaim::decode(block.record(position).payload).ok();
        let Some(claim) = claim.filter(|claim| (1..block.count() - position).contains(&claim.count)) else {
            replies.resize(block.count() as usize, PublishReply::Outdated);
            return Ok(block.count());
        };
        let last = position + claim.count;
        let checked = self.admit_ticket(&claim, block, position).and_then(|ticket| {
            // A transaction must not continue behind lost batches of its own.
            let is_open = ticket.as_ref().is_some_and(|ticket| self.open_transaction(ticket.id).is_some());
            let allows_gaps = self.level.allows_producer_gaps() && !is_open;
            let known = self.producers.check(&claim, self.site().recorded_lineage(), allows_gaps)?;
            if let (None, Some(ticket)) = (known, &ticket) {
                self.check_transaction_limits(settings, ticket.id, &claim, block, position)?;
            }
            Ok((known, ticket))
        });
        let outcome = match checked {
            Err(error) => PublishReply::Rejected(error),
            Ok((Some(known), _)) if known.count == claim.count => {
                PublishReply::Duplicate { seq: Seq(known.first_seq) }
            }
            Ok((known, ticket)) => {
                let Known { first_seq, count } =
                    known.unwrap_or(Known { first_seq: self.messages.last + 1, count: 0 });
                let first = position + 1 + count;
                replies.resize(first as usize, PublishReply::Skipped);
                let (next, bytes) = (self.messages.last + 1, self.messages.bytes);
                let lifted = self.lifted_for(settings, &block.record(position));
                let settings = lifted.as_ref().unwrap_or(settings);
                self.publish_batch(settings, block, first, last, reads, removals, replies)?;
                if let Some(ticket) = ticket.filter(|_| self.messages.last >= next) {
                    let bytes = if self.level.counts_bytes_of_records() {
                        // The batch may have removed purged messages to make room.
                        (first..=last).map(|at| block.record(at).stored_bytes(self.messages.storage)).sum()
                    } else {
                        self.messages.bytes.saturating_sub(bytes)
                    };
                    self.extend_transaction(ticket, next, bytes);
                }
                match &replies[last as usize] {
                    PublishReply::Stored { .. } => PublishReply::Stored { seq: Seq(first_seq), before: None },
                    refusal => refusal.clone(),
                }
            }
        };
        if let (Some(batch), PublishReply::Stored { seq, .. }) = (claim.producer, &outcome) {
            let stored = StoredBatch {
                sequence: batch.sequence,
                count: claim.count,
                first_seq: seq.0,
                is_copied: false,
            };
            self.producers.record(batch, stored, self.clock, &self.messages.transactions);
        }
        replies.resize(last as usize + 1, PublishReply::Skipped);
        replies[position as usize] = outcome;
        Ok(last + 1)
    }

    /// Takes note of a producer's batch that begins with the record that this standby has just stored.
    pub(in crate::stream) fn follow_producer(&mut self, record: &RecordRef<'_>) {
        if let Some((batch, count)) = self.site().batch_begun_by(record) {
            self.follow_batch(batch, count, self.messages.last);
        }
    }

    /// Takes note of a batch of `count` records that this standby's origin has stored from `first_seq` on.
    pub(in crate::stream) fn follow_batch(&mut self, batch: ProducerBatch, count: u32, first_seq: u64) {
        // A client may have published an old record again, with all its headers.
        let is_old = self.producers.by_id.get(&batch.id).is_some_and(|known| {
            known.epoch > batch.epoch
                || (known.epoch == batch.epoch && known.distance_to(batch.sequence) > SEQUENCE_MASK / 2)
        });
        if !is_old {
            let stored = StoredBatch { sequence: batch.sequence, count, first_seq, is_copied: true };
            self.producers.record(batch, stored, self.clock, &self.messages.transactions);
        }
    }
}
