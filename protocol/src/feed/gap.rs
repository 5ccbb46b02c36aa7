//! The sequences that a promotion or a restore skips, because an earlier history may have used them (broker/design/sites.md).
//!
//! The end of a gap follows from the lineage, so every copy and reader that has that knows it. [`end`] is an apply rule of
//! feature level 6: never change it. The gap of a restore lies between its two forks (broker/design/backups.md).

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

/// The last sequence that a restore skips, if its stream has used those up to `used`.
#[must_use]
pub const fn end_of_restore(used: u64) -> u64 {
    (used.saturating_add(WIDTH_MIN) / EPOCH_SEQS + 1).saturating_mul(EPOCH_SEQS)
}

/// The same for a stream that is gone, and whose backup ends at `last_seq`. It allows for a hundred gaps since the backup, and
/// grows with the time, so that it also passes an earlier restore of that backup.
#[must_use]
pub fn end_of_lost(lineage: &Lineage, last_seq: u64, now: i64) -> u64 {
    let age_micros = u64::try_from(now.saturating_sub(lineage.born) / 1000).unwrap_or(0);
    end_of_restore(last_seq.saturating_add(100 * EPOCH_SEQS)).saturating_add(age_micros)
}

/// Each fork, the latest first, with the last sequence of its gap if it may have one.
fn gaps(lineage: &Lineage) -> impl Iterator<Item = (&Promotion, Option<u64>)> {
    lineage.promotions.iter().enumerate().rev().map(|(at, fork)| {
        let restored = lineage.promotions.get(at + 1).filter(|next| next.completes_restore(fork));
        (fork, if fork.is_rollback { restored.map(|next| next.after_seq) } else { Some(end(lineage, fork)) })
    })
}

/// A stream's last sequence, or the one before the gaps in which it ends.
#[must_use]
pub fn last_before_gaps(lineage: &Lineage, last_seq: u64) -> u64 {
    gaps(lineage).fold(last_seq, |last, (fork, end)| if end == Some(last) { fork.after_seq } else { last })
}

/// How many of the sequences `after + 1..=through` are in the gaps of a stream that ends at `last_seq`.
#[must_use]
pub fn skipped(lineage: &Lineage, last_seq: u64, (after, through): (u64, u64)) -> u64 {
    let (mut history_end, mut count) = (last_seq, 0);
    for (fork, end) in gaps(lineage) {
        if let Some(end) = end.filter(|end| *end <= history_end) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_of_a_restore_lies_between_its_two_forks() {
        let rollback =
            |epoch, after_seq| Promotion { epoch, after_seq, is_rollback: true, ..Promotion::default() };
        let first = end_of_restore(25);
        let second = end_of_restore(first + 9);
        let forks = [(2, 10), (3, first), (4, first + 5), (5, second), (6, second + 2), (7, second + 2)];
        let promotions = forks.map(|(epoch, after_seq)| rollback(epoch, after_seq)).to_vec();
        let lineage = Lineage { promotions, ..Lineage::default() };

        assert_eq!((first, second), (EPOCH_SEQS, 2 * EPOCH_SEQS));
        assert_eq!(used(Some(&lineage), second + 3), 10 + 5 + 3);
        assert_eq!(skipped(&lineage, second + 3, (8, 25)), 15);
        assert_eq!(
            [second, second + 2].map(|last| last_before_gaps(&lineage, last)),
            [first + 5, second + 2]
        );
        assert!(lineage.is_restored_since(&Lineage::default()));
    }
}
