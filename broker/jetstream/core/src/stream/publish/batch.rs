//! Atomic batches: either all messages are stored or none.
//!
//! The leader collects a batch and proposes it as consecutive records of one block. All records are validated
//! before the first is stored. Expectations refer to the stream before the batch, so an expectation about
//! something that the batch itself changes cannot be met.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::{ApiError, PublishIntent, Rollup};
use levee_protocol::record::{Block, RecordFlags, RecordRef};
use levee_protocol::subject::Filter;

use super::counter::PendingSums;
use crate::stream::StreamMachine;
use crate::stream::messages::Removals;
use crate::stream::outcome::PublishReply;
use crate::stream::publish::{Admitted, Offered};
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::view::ReadFailed;

/// The pending effects of the messages of a batch that have been validated so far.
#[derive(Debug, Default)]
pub(crate) struct BatchEffects<'a> {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    pub(crate) subjects: BTreeMap<&'a [u8], u64>,
    pub(crate) ids: BTreeSet<&'a str>,
    pub(crate) sums: PendingSums,
}

impl<'a> BatchEffects<'a> {
    /// Whether the subject of an earlier message in the batch matches `filter`.
    pub(crate) fn touches(&self, filter: &[u8]) -> bool {
        if self.subjects.contains_key(filter) {
            return true;
        }
        Filter::parse(filter).is_ok_and(|filter| {
            !filter.is_literal() && self.subjects.keys().any(|subject| filter.matches(subject))
        })
    }

    /// Checks the additional restrictions that apply to messages in a batch.
    pub(crate) fn check(&self, record: &RecordRef<'_>, intent: &PublishIntent<'_>) -> Result<(), ApiError> {
        let Some(rollup) = intent.rollup else { return Ok(()) };
        match rollup {
            Rollup::Subject if self.subjects.contains_key(record.subject) => {
                Err(ApiError::rollup_failed("batch rollup sub invalid"))
            }
            Rollup::All if self.count > 0 => Err(ApiError::rollup_failed("batch rollup all invalid")),
            Rollup::Subject | Rollup::All | Rollup::Invalid(_) => Ok(()),
        }
    }

    fn record(
        &mut self,
        record: &RecordRef<'a>,
        intent: &PublishIntent<'a>,
        bytes: u64,
        sum: Option<String>,
    ) {
        self.count += 1;
        self.bytes += bytes;
        *self.subjects.entry(record.subject).or_default() += 1;
        self.ids.extend(intent.msg_id);
        if let Some(sum) = sum {
            self.sums.insert(record.subject.into(), sum);
        }
    }
}

/// The position of the last record of the batch that begins at `first`.
pub(crate) fn end_of(block: &Block, first: u32) -> u32 {
    let ends = |position: &u32| block.flags(*position).contains(RecordFlags::ENDS_BATCH);
    (first..block.count()).find(ends).unwrap_or_else(|| block.count() - 1)
}

impl StreamMachine {
    /// Stores all records from `first` to `last`, or none. Pushes one reply per record.
    pub(crate) fn publish_batch(
        &mut self,
        settings: &Settings,
        block: &Block,
        first: u32,
        last: u32,
        reads: &mut Reads<'_>,
        removals: &mut Removals,
        replies: &mut Vec<PublishReply>,
    ) -> Result<(), ReadFailed> {
        let mut ahead = BatchEffects::default();
        let mut admitted: Vec<Admitted<'_>> = Vec::new();
        for position in first..=last {
            let record = block.record(position);
            let intent = match PublishIntent::parse(record.header) {
                Ok(intent) => intent,
                Err(error) => {
                    refuse(&PublishReply::Rejected(error), first..=last, replies);
                    return Ok(());
                }
            };
            let offered = Offered {
                record,
                intent: &intent,
                flags: block.flags(position),
                batch_effects: Some(&ahead),
            };
            match self.admit(settings, &offered, reads, removals)? {
                Ok(message) => {
                    ahead.record(&record, &intent, message.bytes(), message.sum().map(str::to_owned));
                    admitted.push(message);
                }
                Err(reply) => {
                    refuse(&reply, first..=last, replies);
                    return Ok(());
                }
            }
        }
        for (position, message) in (first..=last).zip(admitted) {
            reads.accept(position);
            replies.push(self.store(settings, &block.record(position), message, reads, removals)?);
        }
        Ok(())
    }
}

fn refuse(reply: &PublishReply, positions: std::ops::RangeInclusive<u32>, replies: &mut Vec<PublishReply>) {
    replies.extend(positions.map(|_| reply.clone()));
}
