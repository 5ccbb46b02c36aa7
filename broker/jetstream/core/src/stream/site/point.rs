//! The *promotion point* of a standby between two cuts: the latest sequence up to which it is a state of its origin
//! (broker/design/sites.md). Feature level 4.
//!
//! The point starts at the last cut, and follows the messages as long as each prefix of them is a state.

use std::ops::Range;

use levee_protocol::api::{PublishIntent, StreamConfig};
use levee_protocol::record::{Block, RecordRef};
use levee_protocol::topic::ProducerBatch;

use super::cut::PendingCut;
use super::{Site, SiteMut};
use crate::old_rules::Rules;
use crate::stream::topic::Producers;

/// How far the point can move towards a cut.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Reach {
    /// Not at all, because the positions in the sources, or the open transactions, are known only at cuts.
    LastCut,
    /// Up to the first message that was removed before it was sent, because a later one may have replaced it.
    FirstGap,
    /// Across gaps, because no message replaces another.
    LastMessage,
}

impl Reach {
    fn of(origin: &StreamConfig) -> Self {
        let has_keys = origin.max_msgs_per_subject > 0
            || (origin.allow_rollup_hdrs && !origin.deny_purge)
            || origin.allow_msg_counter
            || origin.is_compacted();
        match (origin.sources.is_empty(), has_keys) {
            (false, _) => Self::LastCut,
            (true, true) => Self::FirstGap,
            (true, false) => Self::LastMessage,
        }
    }

    pub(super) const fn towards(self, cut: &PendingCut) -> Self {
        if cut.transactions.is_some() { Self::LastCut } else { self }
    }
}

/// Where the point moves.
#[derive(Clone, Copy)]
pub(in crate::stream) struct NextPoint {
    seq: u64,
    /// The standby confirms nothing beyond it.
    ends_confirmed: bool,
}

impl Site<'_> {
    /// The last sequence that a promotion keeps in the stream.
    #[must_use]
    pub fn promotion_point(self) -> u64 {
        self.state.cut().and_then(|cut| cut.point).unwrap_or(self.messages.last)
    }

    pub(super) fn reach(self) -> Reach {
        let reach = self.state.followed_config().map_or(Reach::LastCut, Reach::of);
        let Some(cut) = self.state.cut() else { return reach };
        match reach.towards(cut) {
            Reach::LastMessage if cut.had_keys => Reach::FirstGap,
            reach => reach,
        }
    }

    /// The sequences of the producer's batch of which this standby has only a part.
    pub(in crate::stream) fn open_batch(self, producers: &Producers) -> Option<Range<u64>> {
        self.state.cut().and_then(|_| producers.unfinished_at(self.messages.last))
    }

    /// Where the point moves in a block that was just stored, whose first message has the sequence `first_seq`. It never ends up
    /// inside an atomic batch or a producer's batch. `open` is the [`Self::open_batch`] from before the block.
    pub(in crate::stream) fn point_in(
        self,
        block: &Block,
        first_seq: u64,
        open: Option<Range<u64>>,
        producers: &Producers,
    ) -> Option<NextPoint> {
        let reach = self.reach();
        let cut = self.state.cut()?;
        let point = cut.point?;
        let end = if reach == Reach::LastMessage { self.messages.last } else { cut.confirmed_seq };
        let records = (first_seq..=end).zip(1..block.count()).map(|(seq, at)| (seq, block.record(at)));
        // A gap may be part of a batch, so only a message can show where that ends.
        let (seq, record) = records.clone().filter(|(_, record)| !record.subject.is_empty()).last()?;
        let atomic = unfinished_batch(&record);
        let whole = match atomic {
            Some(stored) => seq.saturating_sub(stored),
            None => {
                // Later batches of the block may have displaced this one from the table of producers.
                let begun = records.filter_map(|(first, record)| {
                    self.batch_begun_by(&record).map(|(_, count)| first..first + u64::from(count))
                });
                let unfinished = begun.last().or(open).filter(|batch| seq + 1 < batch.end);
                let unfinished = unfinished.or_else(|| producers.unfinished_at(seq));
                unfinished.map_or(seq, |batch| batch.start.saturating_sub(1))
            }
        };
        // The batch's rollups have not been carried out, and the next block would not repeat them.
        let ends_confirmed = atomic.is_some() && reach == Reach::FirstGap;
        Some(NextPoint { seq: point.max(whole), ends_confirmed })
    }

    /// The producer's batch that begins with a record of this standby's origin, and its number of records.
    pub(in crate::stream) fn batch_begun_by(self, record: &RecordRef<'_>) -> Option<(ProducerBatch, u32)> {
        let origin = self.recorded_lineage().filter(|_| self.level.follows_producers())?;
        ProducerBatch::of_header(record.header, origin.born)
    }
}

impl SiteMut<'_> {
    pub(in crate::stream) fn advance_point(&mut self, NextPoint { seq, ends_confirmed }: NextPoint) {
        let Some(cut) = self.state.edit_standby().and_then(|standby| standby.cut.as_mut()) else { return };
        cut.point = Some(seq);
        if ends_confirmed {
            cut.confirmed_seq = seq;
        }
    }
}

/// If a message is part of an atomic batch and not its last, how many of the batch's messages end with it.
fn unfinished_batch(record: &RecordRef<'_>) -> Option<u64> {
    let rare = PublishIntent::parse(record.header).ok()?.rare?;
    rare.batch_seq.filter(|_| rare.batch_id.is_some() && rare.batch_commit.is_none())?.trim().parse().ok()
}
