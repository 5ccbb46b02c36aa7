//! A stream's recent removals, for consumers that maintain a pending count.
//!
//! Written during apply and read while apply is locked out, so a consumer sees exactly the removals that the
//! stream's state reflects. An earlier or later notification would force a recount, which reads much of a
//! long stream each time.

use std::collections::VecDeque;

use levee_broker_core::threshold::Threshold;
use levee_protocol::ids::Seq;

/// Ranges retained. A consumer that is further behind recounts.
const RUNS_MAX: Threshold<usize> = Threshold::new("count.removals", 4096, 2);

/// The most recently removed sequence ranges, numbered.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The number of the oldest retained range.
    first: u64,
    runs: VecDeque<(Seq, Seq)>,
}

impl Removals {
    /// Records an inclusive range as removed.
    pub(super) fn push(&mut self, first: Seq, last: Seq) {
        if self.runs.len() == RUNS_MAX.get() {
            self.runs.pop_front();
            self.first += 1;
        }
        self.runs.push_back((first, last));
    }

    /// Discards all retained ranges.
    pub(super) fn clear(&mut self) {
        self.first = self.next();
        self.runs.clear();
    }

    /// The number that the next range will get.
    #[must_use]
    pub(super) fn next(&self) -> u64 {
        self.first + self.runs.len() as u64
    }

    /// The retained ranges from `number` on.
    pub(super) fn since(&self, number: u64) -> impl Iterator<Item = (Seq, Seq)> {
        let known = usize::try_from(number.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.runs.iter().skip(known).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firsts(removals: &Removals, number: u64) -> Vec<u64> {
        removals.since(number).map(|(first, _)| first.0).collect()
    }

    #[test]
    fn each_reader_gets_the_removals_since_its_last_read() {
        let mut removals = Removals::default();
        removals.push(Seq(1), Seq(4));
        let looked = removals.next();
        removals.push(Seq(7), Seq(7));

        assert_eq!(firsts(&removals, 0), [1, 7]);
        assert_eq!(firsts(&removals, looked), [7]);
        assert!(firsts(&removals, removals.next()).is_empty());
    }

    #[test]
    fn retained_ranges_are_bounded() {
        let mut removals = Removals::default();
        for seq in 0..RUNS_MAX.get() as u64 + 10 {
            removals.push(Seq(seq), Seq(seq));
        }

        assert_eq!(firsts(&removals, 0).len(), RUNS_MAX.get());
        assert_eq!(firsts(&removals, 0)[0], 10);
        assert_eq!(removals.next(), RUNS_MAX.get() as u64 + 10);
        removals.clear();
        assert!(firsts(&removals, 0).is_empty());
        assert_eq!(removals.next(), RUNS_MAX.get() as u64 + 10);
    }
}
