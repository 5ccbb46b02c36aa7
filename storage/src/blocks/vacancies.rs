//! Cache of sequence ranges known to be in no block, which saves repeated lookups.
//!
//! When messages are overwritten at random, all blocks of a region are eventually dropped, and the few
//! remaining messages are relocated. The table then has only tombstones there, and a seek steps over each of
//! them. Sequences are never reused, so a vacancy stays a vacancy.
//!
//! The number of ranges is bounded, and the narrowest are evicted first.

use std::collections::BTreeMap;
use std::ops::Range;

/// The maximum number of ranges, two numbers each. Beyond it, the narrower half is evicted.
const RANGES_MAX: usize = 4096;

/// Disjoint, non-adjacent ranges, keyed by their start.
#[derive(Debug, Default)]
pub(crate) struct Vacancies(BTreeMap<u64, u64>);

impl Vacancies {
    /// Records that these sequences are in no block.
    pub(crate) fn add(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let Range { mut start, mut end } = range;
        while let Some((from, to)) = self.0.range(..=end).next_back().map(|(from, to)| (*from, *to))
            && to >= start
        {
            self.0.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert(start, end);
        if self.0.len() > RANGES_MAX {
            let mut widths: Vec<u64> = self.0.iter().map(|(from, to)| to - from).collect();
            let (_, median, _) = widths.select_nth_unstable(RANGES_MAX / 2);
            let median = *median;
            let mut left = RANGES_MAX / 2;
            self.0.retain(|from, to| {
                let stays = *to - *from >= median && left > 0;
                left -= usize::from(stays);
                stays
            });
        }
    }

    /// The vacancy that contains a sequence.
    pub(crate) fn containing(&self, seq: u64) -> Option<Range<u64>> {
        let (from, to) = self.0.range(..=seq).next_back()?;
        (*to > seq).then_some(*from..*to)
    }

    /// The end of the last vacancy below `seq`, which must not be in a vacancy itself. No block spans that point.
    pub(crate) fn end_below(&self, seq: u64) -> u64 {
        self.0.range(..=seq).next_back().map_or(0, |(_, to)| *to)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_narrowest_vacancies_are_evicted_when_there_are_too_many() {
        let mut vacant = Vacancies::default();
        vacant.add(0..1000);
        for at in 1..=RANGES_MAX as u64 {
            vacant.add(at * 2000..at * 2000 + 1 + at % 7);
        }

        assert_eq!(vacant.0.len(), RANGES_MAX / 2);
        assert_eq!(vacant.containing(500), Some(0..1000));
    }

    proptest! {
        #[test]
        fn vacancies_are_exactly_the_added_ranges(ranges in prop::collection::vec((0_u64..60, 0_u64..9), 0..20)) {
            let mut vacant = Vacancies::default();
            let mut expected = BTreeSet::new();
            for (start, width) in ranges {
                vacant.add(start..start + width);
                expected.extend(start..start + width);
            }

            for seq in 0..80 {
                let around = vacant.containing(seq);
                prop_assert_eq!(around.is_some(), expected.contains(&seq));
                match around {
                    Some(range) => {
                        prop_assert!(range.contains(&seq) && range.clone().all(|seq| expected.contains(&seq)));
                        prop_assert!(!expected.contains(&range.end), "ranges that touch are one");
                    }
                    None => {
                        let below = (0..seq).rev().find(|seq| expected.contains(seq)).map_or(0, |last| last + 1);
                        prop_assert_eq!(vacant.end_below(seq), below);
                    }
                }
            }
        }
    }
}
