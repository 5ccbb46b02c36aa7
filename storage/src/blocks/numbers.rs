//! Sets of small numbers: positions in a block.
//!
//! ```text
//! runs    := count u32 | (start u32, len u32) *
//! numbers := runs | 0xFFFFFFFF u32, words u32, bits u64 *
//! ```

use levee_protocol::reader::ByteReader;

/// With more runs than this, a bitmap is smaller and faster to change.
const RUNS_MAX: usize = 32;
/// Marker in place of the run count: a bitmap follows.
const BITS: u32 = u32::MAX;

/// A set of small numbers as sorted, separated runs of (start, length).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Runs(Vec<(u32, u32)>);

impl Runs {
    pub(crate) fn from_sorted(numbers: &[u32]) -> Self {
        let mut runs = Self::default();
        for number in numbers {
            runs.insert(*number, 1);
        }
        runs
    }

    pub(crate) fn total(&self) -> u32 {
        self.0.iter().map(|(_, len)| len).sum()
    }

    pub(crate) fn contains(&self, number: u32) -> bool {
        let after = self.0.partition_point(|(start, _)| *start <= number);
        after.checked_sub(1).is_some_and(|at| number - self.0[at].0 < self.0[at].1)
    }

    pub(crate) fn insert(&mut self, start: u32, len: u32) {
        let (mut from, mut to) = (start, start + len);
        // Merge every run that overlaps or adjoins the new one.
        let first = self.0.partition_point(|(start, len)| start + len < from);
        let mut last = first;
        while let Some((start, len)) = self.0.get(last).filter(|(start, _)| *start <= to) {
            from = from.min(*start);
            to = to.max(start + len);
            last += 1;
        }
        self.0.splice(first..last, [(from, to - from)]);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        self.0.iter().copied()
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        4 + self.0.len() * 8
    }

    /// The end of the last run and the total, if the runs are sorted, separated and not empty.
    pub(crate) fn end(&self) -> Option<(u32, u32)> {
        let (mut end, mut total) = (0_u32, 0_u32);
        for (position, (start, len)) in self.0.iter().enumerate() {
            if *len == 0 || (position > 0 && *start <= end) {
                return None;
            }
            end = start.checked_add(*len)?;
            total = total.checked_add(*len)?;
        }
        Some((end, total))
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(
            &u32::try_from(self.0.len()).expect("at most one run per record").to_le_bytes(),
        );
        for (start, len) in &self.0 {
            out.extend_from_slice(&start.to_le_bytes());
            out.extend_from_slice(&len.to_le_bytes());
        }
    }

    pub(crate) fn decode(fields: &mut ByteReader<'_>) -> Option<Self> {
        let count = fields.u32_le()?;
        Self::decode_some(count, fields)
    }

    fn decode_some(count: u32, fields: &mut ByteReader<'_>) -> Option<Self> {
        let count = count as usize;
        if count > fields.rest().len() / 8 {
            return None;
        }
        (0..count).map(|_| Some((fields.u32_le()?, fields.u32_le()?))).collect::<Option<Vec<_>>>().map(Self)
    }
}

/// A set of small numbers that switches from runs to a bitmap when it becomes fragmented.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Numbers {
    Runs(Runs),
    Bits { words: Vec<u64>, total: u32 },
}

impl Default for Numbers {
    fn default() -> Self {
        Self::Runs(Runs::default())
    }
}

impl Numbers {
    #[cfg(test)]
    pub(crate) fn from_sorted(numbers: &[u32]) -> Self {
        let mut set = Self::default();
        numbers.iter().for_each(|number| set.insert(*number, 1));
        set
    }

    pub(crate) fn total(&self) -> u32 {
        match self {
            Self::Runs(runs) => runs.total(),
            Self::Bits { total, .. } => *total,
        }
    }

    pub(crate) fn contains(&self, number: u32) -> bool {
        match self {
            Self::Runs(runs) => runs.contains(number),
            Self::Bits { words, .. } => {
                words.get(number as usize / 64).is_some_and(|word| word & (1 << (number % 64)) != 0)
            }
        }
    }

    pub(crate) fn insert(&mut self, start: u32, len: u32) {
        match self {
            Self::Runs(runs) => {
                runs.insert(start, len);
                if runs.0.len() > RUNS_MAX {
                    let runs = std::mem::take(runs);
                    *self = Self::Bits { words: Vec::new(), total: 0 };
                    runs.iter().for_each(|(start, len)| self.insert(start, len));
                }
            }
            Self::Bits { words, total } => {
                let words_needed = (start + len).div_ceil(64) as usize;
                if words.len() < words_needed {
                    words.resize(words_needed, 0);
                }
                for number in start..start + len {
                    let (word, bit) = (&mut words[number as usize / 64], 1 << (number % 64));
                    *total += u32::from(*word & bit == 0);
                    *word |= bit;
                }
            }
        }
    }

    /// Whether the set is exactly `0..n` for some `n`.
    pub(crate) fn is_prefix(&self) -> bool {
        match self {
            Self::Runs(runs) => matches!(runs.0.as_slice(), [(0, _)]),
            Self::Bits { words, total } => {
                let full = words.iter().take_while(|word| **word == u64::MAX).count();
                let rest = words.get(full).map_or(0, |word| word.trailing_ones());
                *total == u32::try_from(full * 64).unwrap_or(u32::MAX).saturating_add(rest)
            }
        }
    }

    /// One more than the highest number, if it is well formed.
    pub(crate) fn end(&self) -> Option<u32> {
        match self {
            Self::Runs(runs) => runs.end().map(|(end, _)| end),
            Self::Bits { words, .. } => {
                let last = words.last().filter(|last| **last != 0)?;
                u32::try_from(words.len() * 64).ok()?.checked_sub(last.leading_zeros())
            }
        }
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        match self {
            Self::Runs(runs) => runs.encoded_bytes(),
            Self::Bits { words, .. } => 8 + words.len() * 8,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Runs(runs) => runs.encode(out),
            Self::Bits { words, .. } => {
                out.extend_from_slice(&BITS.to_le_bytes());
                out.extend_from_slice(
                    &u32::try_from(words.len()).expect("at most a bit per record").to_le_bytes(),
                );
                words.iter().for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
            }
        }
    }

    pub(crate) fn decode(fields: &mut ByteReader<'_>) -> Option<Self> {
        let count = fields.u32_le()?;
        if count != BITS {
            return Runs::decode_some(count, fields).map(Self::Runs);
        }
        let count = fields.u32_le()? as usize;
        if count > fields.rest().len() / 8 {
            return None;
        }
        let words: Vec<u64> = (0..count).map(|_| fields.u64_le()).collect::<Option<_>>()?;
        let total = words.iter().map(|word| word.count_ones()).sum();
        Some(Self::Bits { words, total })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_are_the_set_of_what_was_inserted(ranges in prop::collection::vec((0_u32..60, 1_u32..8), 0..20)) {
            let mut runs = Runs::default();
            let mut model = BTreeSet::new();
            for (start, len) in ranges {
                runs.insert(start, len);
                model.extend(start..start + len);
            }

            prop_assert_eq!(runs.total() as usize, model.len());
            for number in 0..70 {
                prop_assert_eq!(runs.contains(number), model.contains(&number));
            }
            prop_assert!(runs.end().is_some(), "sorted and separated: {:?}", runs);
        }

        #[test]
        fn numbers_are_the_set_of_what_was_inserted(
            ranges in prop::collection::vec((0_u32..900, prop_oneof![Just(1_u32), 1_u32..90]), 0..200),
        ) {
            let mut numbers = Numbers::default();
            let mut model = BTreeSet::new();
            for (start, len) in ranges {
                numbers.insert(start, len);
                model.extend(start..start + len);

                prop_assert_eq!(numbers.total() as usize, model.len());
                let is_prefix = model.iter().copied().eq(0..numbers.total());
                prop_assert_eq!(numbers.is_prefix(), is_prefix);
            }
            for number in 0..1000 {
                prop_assert_eq!(numbers.contains(number), model.contains(&number));
            }
            prop_assert_eq!(numbers.end(), Some(model.last().map_or(0, |last| last + 1)));
            let mut bytes = Vec::new();
            numbers.encode(&mut bytes);
            prop_assert_eq!(bytes.len(), numbers.encoded_bytes());
            prop_assert!(bytes.len() <= 8 + 8 * (RUNS_MAX + 1));
            let mut fields = ByteReader::new(&bytes);
            prop_assert_eq!(Numbers::decode(&mut fields), Some(numbers));
            prop_assert!(fields.end().is_some());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..60), bits in any::<bool>()) {
            let bytes = if bits { [&BITS.to_le_bytes(), &bytes[..]].concat() } else { bytes };
            if let Some(numbers) = Numbers::decode(&mut ByteReader::new(&bytes)) {
                let _ = (numbers.end(), numbers.is_prefix(), numbers.total());
            }
        }
    }
}
