//! The sequences that a promotion, a recovery or a restore skips, because an earlier history may have used them
//! (broker/design/sites.md).
//!
//! The lineage says where each gap ends, so every copy and reader that has that knows it. A fork records the end from feature
//! level 8 on, and before that the end follows from its epoch. The gap of a restore lies between its two forks
//! (broker/design/backups.md). [`next_end`] and [`end_by_epoch`] are apply rules: never change them.

use super::{Lineage, Promotion};

/// No gap is narrower. So a run of this many sequences without a message counts as one where no lineage is known.
pub const WIDTH_MIN: u64 = 500_000_000_000;
/// Where a stream's clock starts. It is beyond the usual gaps of levels 6 and 7, which a copy may not have seen.
const CLOCK_START: u64 = 200_000_000_000_000;
/// How far that clock advances in a microsecond. A stream is taken to store at most one message in that time, so the clock
/// overtakes one that gaps have put ahead of it. It reaches 2^53 after 69 years.
const CLOCK_RATE: u64 = 4;
/// How many gaps a stream may have left just before it was lost, as by several attempts at a restore.
const GAPS_OF_LOST: u64 = 10;
/// How far the gaps of consecutive epochs end from each other at levels 6 and 7.
const EPOCH_SEQS: u64 = 1_000_000_000_000;

/// The last sequence to skip if a copy that has this lineage and ends at `last_seq` begins a history at the time `now`.
///
/// It grows with the time, so that it also passes the gap of a history that the copy has never seen.
#[must_use]
pub fn next_end(lineage: &Lineage, last_seq: u64, now: i64) -> u64 {
    // A standby learns of a fork before it has the messages.
    let known =
        lineage.promotions.iter().fold(last_seq, |seq, fork| seq.max(fork.after_seq).max(fork.gap_end));
    let used = known.saturating_add(micros_between(lineage.last_loss(), now));
    used.max(clock(lineage, now)).saturating_add(WIDTH_MIN)
}

/// The same for the backup of a stream that is gone, which may have left several gaps since.
#[must_use]
pub fn next_end_of_lost(lineage: &Lineage, last_seq: u64, now: i64) -> u64 {
    next_end(lineage, last_seq, now).max(clock(lineage, now) + GAPS_OF_LOST * WIDTH_MIN)
}

fn clock(lineage: &Lineage, now: i64) -> u64 {
    CLOCK_START + CLOCK_RATE * micros_between(lineage.born, now)
}

/// The last sequence that a promotion at level 6 or 7 skips, if it leaves a gap.
#[must_use]
pub fn end_by_epoch(lineage: &Lineage, fork: &Promotion) -> u64 {
    let end = fork.epoch.saturating_mul(EPOCH_SEQS).saturating_add(micros_between(lineage.born, fork.at));
    // A stream may have begun at any sequence.
    if end.saturating_sub(fork.after_seq) >= WIDTH_MIN { end } else { end.saturating_add(fork.after_seq) }
}

fn micros_between(from: i64, to: i64) -> u64 {
    u64::try_from(to.saturating_sub(from) / 1000).unwrap_or(0)
}

/// Each fork, the latest first, with the last sequence of its gap if it may have one.
fn gaps(lineage: &Lineage) -> impl Iterator<Item = (&Promotion, Option<u64>)> {
    lineage.promotions.iter().enumerate().rev().map(|(at, fork)| {
        let restored = lineage.promotions.get(at + 1).filter(|next| next.completes_restore(fork));
        let end = match fork.gap_end {
            0 if fork.is_rollback => restored.map(|next| next.after_seq),
            0 => Some(end_by_epoch(lineage, fork)),
            recorded => Some(recorded),
        };
        (fork, end)
    })
}

/// A stream's last sequence, or the one before the gaps in which it ends.
#[must_use]
pub fn last_before_gaps(lineage: &Lineage, last_seq: u64) -> u64 {
    gaps(lineage).fold(last_seq, |last, (fork, end)| if end == Some(last) { fork.after_seq } else { last })
}

/// How many of the sequences `after + 1..=through` are in the gaps of a stream that ends at `last_seq`.
#[must_use]
pub fn skipped(lineage: &Lineage, last_seq: u64, after: u64, through: u64) -> u64 {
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
    last_seq - lineage.map_or(0, |lineage| skipped(lineage, last_seq, 0, last_seq))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const MICROS_PER_DAY: u64 = 86_400_000_000;

    /// A stream, or a copy of it. Its times are in microseconds since its creation.
    #[derive(Clone, Default)]
    struct Stream {
        lineage: Lineage,
        last_seq: u64,
    }

    fn nanos(micros: u64) -> i64 {
        (micros * 1000).cast_signed()
    }

    impl Stream {
        fn forked(self, now: u64) -> Self {
            let end = next_end(&self.lineage, self.last_seq, nanos(now));
            self.with_gap(now, end)
        }

        /// `replaced` is the stream that it overwrites.
        fn restored(self, now: u64, replaced: Option<&Self>) -> Self {
            let end = |stream: &Self| next_end(&stream.lineage, stream.last_seq, nanos(now));
            let lost = next_end_of_lost(&self.lineage, self.last_seq, nanos(now));
            let end = replaced.map_or(lost, |replaced| end(&self).max(end(replaced)));
            self.with_gap(now, end)
        }

        fn with_gap(mut self, now: u64, gap_end: u64) -> Self {
            let at = nanos(now);
            // The epoch that a restore gives a lost stream.
            let epoch = self.lineage.epoch().max(now / 1_000_000) + 1;
            let fork = Promotion { epoch, after_seq: self.last_seq, at, gap_end, ..Promotion::default() };
            self.lineage.promotions.push(fork);
            Self { last_seq: gap_end, ..self }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 8, rng_seed: RngSeed::Fixed(53), ..ProptestConfig::default() })]

        /// Each week has a failover to a standby that lags, and every fourth a restore from a backup of any age, within a day.
        #[test]
        fn thirty_years_of_failovers_and_restores_reuse_no_sequence_and_stay_below_2_to_the_53(
            weeks in prop::collection::vec((0..=100_u64, 0..=100_u64, 1..MICROS_PER_DAY, any::<usize>(), any::<bool>()), 30 * 53),
        ) {
            let (mut stream, mut backups) = (Stream::default(), Vec::new());
            for (week, (load, lag, delay, backup, overwrites)) in (1..).zip(weeks) {
                // A load of 100 is a million messages a second.
                let (now, stored) = (week * 7 * MICROS_PER_DAY, 6 * MICROS_PER_DAY / 100 * load);
                backups.push(stream.clone());
                let used = stream.last_seq + stored;
                stream.last_seq = used - stored / 100 * lag;
                stream = stream.forked(now);
                prop_assert!(stream.last_seq >= used, "the failover of week {}", week);

                if week % 4 == 0 {
                    stream.last_seq += delay / 100 * load;
                    let backup = backups[backup % backups.len()].clone();
                    let restored = backup.restored(now + delay, overwrites.then_some(&stream));
                    prop_assert!(restored.last_seq >= stream.last_seq, "the restore of week {}", week);
                    stream = restored;
                }
                prop_assert!(stream.last_seq < 1 << 53, "week {}", week);
            }
        }
    }

    #[test]
    fn the_later_of_two_forks_from_one_state_passes_the_other_at_any_sequence() {
        for last_seq in [0, 1 << 50, 1 << 62] {
            let ends =
                [1, 1_000_001].map(|now| Stream { last_seq, ..Stream::default() }.forked(now).last_seq);

            assert!(ends[0] >= last_seq + WIDTH_MIN && ends[1] >= ends[0] + 1_000_000, "{ends:?}");
        }
    }

    #[test]
    fn a_lineage_has_gaps_of_both_rules() {
        let old = Promotion { epoch: 2, after_seq: 10, ..Promotion::default() };
        let lineage = Lineage { promotions: vec![old], ..Lineage::default() };

        let Stream { lineage, last_seq } = Stream { lineage, last_seq: 2 * EPOCH_SEQS + 5 }.forked(1);

        assert_eq!(used(Some(&lineage), last_seq + 3), 10 + 5 + 3);
        assert_eq!(last_before_gaps(&lineage, last_seq), 2 * EPOCH_SEQS + 5);
    }

    #[test]
    fn the_gap_of_a_restore_lies_between_its_two_forks() {
        let rollback =
            |epoch, after_seq| Promotion { epoch, after_seq, is_rollback: true, ..Promotion::default() };
        let (first, second) = (WIDTH_MIN + 25, 3 * WIDTH_MIN);
        let forks = [(2, 10), (3, first), (4, first + 5), (5, second), (6, second + 2), (7, second + 2)];
        let promotions = forks.map(|(epoch, after_seq)| rollback(epoch, after_seq)).to_vec();
        let lineage = Lineage { promotions, ..Lineage::default() };

        assert_eq!(used(Some(&lineage), second + 3), 10 + 5 + 3);
        assert_eq!(skipped(&lineage, second + 3, 8, 25), 15);
        assert_eq!(
            [second, second + 2].map(|last| last_before_gaps(&lineage, last)),
            [first + 5, second + 2]
        );
        assert!(lineage.is_restored_since(&Lineage::default()));
    }
}
