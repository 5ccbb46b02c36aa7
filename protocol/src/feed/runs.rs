//! A set of sequences, as runs of consecutive ones.

use prost::Message;

/// Ascending, disjoint runs of sequences. Encoded as differences, which are short where the runs are dense.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Runs {
    /// For each run: the distance from the end of the run before, and its length less one.
    #[prost(uint64, repeated, tag = "1")]
    deltas: Vec<u64>,
}

impl Runs {
    /// The runs as inclusive pairs. Ends early where a malformed encoding overflows.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.deltas.as_chunks().0.iter().scan(0_u64, |end, &[gap, length]| {
            let first = end.checked_add(gap)?;
            let last = first.checked_add(length)?;
            *end = last.checked_add(1)?;
            Some((first, last))
        })
    }

    /// The number of sequences.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The sequences that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let (mut left, mut other) = (Vec::new(), other.iter().peekable());
        for (mut first, last) in self.iter() {
            while let Some((from, to)) = other.peek().copied().filter(|(from, _)| *from <= last) {
                left.extend((first < from).then(|| (first, from - 1)));
                first = first.max(to + 1);
                if to > last {
                    break;
                }
                other.next();
            }
            left.push((first, last));
        }
        left.into_iter().collect()
    }

    /// Whether there is no sequence in the set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.deltas.len() < 2
    }
}

/// From inclusive pairs in any order. They may overlap.
impl FromIterator<(u64, u64)> for Runs {
    fn from_iter<I: IntoIterator<Item = (u64, u64)>>(runs: I) -> Self {
        let mut runs: Vec<(u64, u64)> = runs.into_iter().filter(|(first, last)| first <= last).collect();
        runs.sort_unstable();
        let (mut deltas, mut end) = (Vec::<u64>::with_capacity(2 * runs.len()), 0_u64);
        for (first, last) in runs {
            let next = last.saturating_add(1);
            match deltas.last_mut() {
                Some(length) if first <= end => *length += next.saturating_sub(end),
                _ => deltas.extend([first - end, last - first]),
            }
            end = end.max(next);
        }
        Self { deltas }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_pairs_come_back_as_the_same_set(pairs in prop::collection::vec((0..60_u64, 0..60_u64), 0..8)) {
            let runs = Runs::decode(&Runs::from_iter(pairs.clone()).encode_to_vec()[..]).unwrap();

            let expected: BTreeSet<u64> = pairs.iter().flat_map(|(first, last)| *first..=*last).collect();
            prop_assert!(runs.iter().flat_map(|(first, last)| first..=last).eq(expected));
        }

        #[test]
        fn without_is_the_difference_of_sets(pairs in prop::array::uniform2(prop::collection::vec((0..60_u64, 0..60_u64), 0..8))) {
            let set = |runs: &Runs| runs.iter().flat_map(|(first, last)| first..=last).collect::<BTreeSet<u64>>();
            let [one, other] = pairs.map(Runs::from_iter);

            prop_assert_eq!(set(&one.without(&other)), &set(&one) - &set(&other));
        }

        #[test]
        fn arbitrary_deltas_give_ascending_runs(deltas in prop::collection::vec(any::<u64>(), 0..8)) {
            let runs: Vec<_> = Runs { deltas }.iter().collect();

            prop_assert!(runs.windows(2).all(|pair| pair[0].1 < pair[1].0));
        }
    }
}
