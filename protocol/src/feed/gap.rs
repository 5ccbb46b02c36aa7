//! The sequences that a promotion skips, because the former origin may have used them (broker/design/sites.md).
//!
//! The end of a gap follows from its fork, so every copy and reader that has the lineage knows it. This is an apply rule of
//! feature level 6: never change it.

use super::{Lineage, Promotion};

/// How far the gaps of consecutive epochs end from each other, at least.
const EPOCH_SEQS: u64 = 1_000_000_000_000;
/// No gap is narrower. So a run of this many sequences without a message counts as one where no lineage is known.
pub const WIDTH_MIN: u64 = EPOCH_SEQS / 2;

/// The last sequence that a promotion skips, if it leaves a gap.
///
/// It grows with the epoch and the time, like the rank of a lineage. So a promotion also passes the gaps that it does not know of.
#[must_use]
pub fn end(lineage: &Lineage, fork: &Promotion) -> u64 {
    let age_micros = u64::try_from(fork.at.saturating_sub(lineage.born) / 1000).unwrap_or(0);
    let end = fork.epoch.saturating_mul(EPOCH_SEQS).saturating_add(age_micros);
    // A stream may have begun at any sequence.
    if end.saturating_sub(fork.after_seq) >= WIDTH_MIN { end } else { end.saturating_add(fork.after_seq) }
}

/// How many of the sequences `after + 1..=through` are in the gaps of a stream that ends at `last_seq`.
#[must_use]
pub fn skipped(lineage: &Lineage, last_seq: u64, (after, through): (u64, u64)) -> u64 {
    let (mut history_end, mut count) = (last_seq, 0);
    for fork in lineage.promotions.iter().rev() {
        let end = end(lineage, fork);
        if !fork.is_rollback && end <= history_end {
            count += end.min(through).saturating_sub(fork.after_seq.max(after));
        }
        history_end = history_end.min(fork.after_seq);
    }
    count
}

/// How many sequences a stream that ends at `last_seq` has given to messages.
#[must_use]
pub fn used(lineage: Option<&Lineage>, last_seq: u64) -> u64 {
    last_seq - lineage.map_or(0, |lineage| skipped(lineage, last_seq, (0, last_seq)))
}
