//! An ordered set of sequences that is cheap to copy and to count even with millions of them.
//!
//! It has the same pages as the removed sequences, but omits their empty words, because it is often sparse.

mod packed;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use levee_protocol::ids::Seq;

use super::deleted::{DeletedSet, PAGE};

/// A set of sequences.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct SeqSet {
    /// By their numbers. None is empty.
    pages: BTreeMap<u64, SparsePage>,
    len: usize,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct SparsePage {
    /// A bit for each of the page's 64 words that is not zero.
    present: u64,
    words: Vec<u64>,
}

impl SparsePage {
    /// Where the word of a sequence is, or would have to be inserted.
    fn find(&self, seq: Seq) -> Result<usize, usize> {
        let at = (self.present & (word_bit(seq) - 1)).count_ones() as usize;
        if self.present & word_bit(seq) == 0 { Err(at) } else { Ok(at) }
    }

    fn len(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Each word with its first sequence, without the sequences below `from`.
    fn words_from(&self, number: u64, Seq(from): Seq) -> impl Iterator<Item = (u64, u64)> {
        let starts = ones(self.present).map(move |word| number * PAGE + word * 64);
        let reaching = starts.zip(&self.words).filter(move |(start, _)| start + 63 >= from);
        reaching.map(move |(start, word)| (start, word & (u64::MAX << from.saturating_sub(start))))
    }
}

impl SeqSet {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(crate) fn contains(&self, seq: Seq) -> bool {
        let page = self.pages.get(&(seq.0 / PAGE));
        page.is_some_and(|page| page.find(seq).is_ok_and(|at| page.words[at] & seq_bit(seq) != 0))
    }

    pub(crate) fn first(&self) -> Option<Seq> {
        let (number, page) = self.pages.first_key_value()?;
        let offset = page.present.trailing_zeros() * 64 + page.words.first()?.trailing_zeros();
        Some(Seq(number * PAGE + u64::from(offset)))
    }

    pub(crate) fn last(&self) -> Option<Seq> {
        let (number, page) = self.pages.last_key_value()?;
        Some(Seq(number * PAGE + u64::from(page.present.ilog2() * 64 + page.words.last()?.ilog2())))
    }

    pub(crate) fn insert(&mut self, seq: Seq) {
        self.insert_bits(seq, seq_bit(seq));
    }

    /// Adds to the word of a sequence. `bits` is not zero.
    fn insert_bits(&mut self, seq: Seq, bits: u64) {
        let page = self.pages.entry(seq.0 / PAGE).or_default();
        let at = page.find(seq).unwrap_or_else(|at| {
            page.present |= word_bit(seq);
            page.words.insert(at, 0);
            at
        });
        self.len += (bits & !page.words[at]).count_ones() as usize;
        page.words[at] |= bits;
    }

    /// Returns whether it had the sequence.
    pub(crate) fn remove(&mut self, seq: Seq) -> bool {
        let Entry::Occupied(mut entry) = self.pages.entry(seq.0 / PAGE) else { return false };
        let page = entry.get_mut();
        let Some(at) = page.find(seq).ok().filter(|at| page.words[*at] & seq_bit(seq) != 0) else {
            return false;
        };
        self.len -= 1;
        page.words[at] &= !seq_bit(seq);
        if page.words[at] == 0 {
            page.words.remove(at);
            page.present &= !word_bit(seq);
        }
        if page.present == 0 {
            entry.remove();
        }
        true
    }

    /// Removes the sequences up to `last`.
    pub(crate) fn remove_through(&mut self, last: Seq) {
        while let Some(first) = self.first().filter(|first| *first <= last) {
            if first.0 / PAGE < last.0 / PAGE {
                self.len -= self.pages.pop_first().map_or(0, |(_, page)| page.len());
            } else {
                self.remove(first);
            }
        }
    }

    /// Removes the sequences after `kept`.
    pub(crate) fn remove_after(&mut self, kept: Seq) {
        while let Some(last) = self.last().filter(|last| *last > kept) {
            if last.0 / PAGE > kept.0 / PAGE {
                self.len -= self.pages.pop_last().map_or(0, |(_, page)| page.len());
            } else {
                self.remove(last);
            }
        }
    }

    /// All sequences, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Seq> {
        self.iter_from(Seq::NONE)
    }

    pub(crate) fn iter_from(&self, from: Seq) -> impl Iterator<Item = Seq> {
        self.words_from(from).flat_map(seqs_of)
    }

    pub(crate) fn count_from(&self, from: Seq) -> u64 {
        self.count_within(from, Seq(u64::MAX))
    }

    /// The number of sequences in an inclusive range.
    pub(crate) fn count_within(&self, first: Seq, Seq(last): Seq) -> u64 {
        let words = self.words_from(first).take_while(|(start, _)| *start <= last);
        words.map(|(start, word)| u64::from((word << (start + 63).saturating_sub(last)).count_ones())).sum()
    }

    /// The sequences from `from` on that are not in `deleted`, ascending.
    pub(crate) fn outside(&self, deleted: &DeletedSet, from: Seq) -> impl Iterator<Item = Seq> {
        self.words_outside(deleted, from).flat_map(seqs_of)
    }

    /// The number of those sequences.
    pub(crate) fn count_outside(&self, deleted: &DeletedSet, from: Seq) -> u64 {
        self.words_outside(deleted, from).map(|(_, word)| u64::from(word.count_ones())).sum()
    }

    /// The sequences of an inclusive range that are in `deleted` or below `first_live`. After `max` words or results, it also returns
    /// where to go on.
    pub(crate) fn removed(
        &self,
        deleted: &DeletedSet,
        first_live: Seq,
        (from, last): (Seq, Seq),
        max: usize,
    ) -> (Vec<Seq>, Option<Seq>) {
        let mut removed = Vec::new();
        let words = self.words_from(from).zip(self.words_outside(deleted, from));
        for (examined, ((start, all), (_, kept))) in
            words.take_while(|((start, _), _)| *start <= last.0).enumerate()
        {
            if examined >= max || removed.len() >= max {
                return (removed, Some(Seq(start)));
            }
            let live =
                if first_live.0 > start + 63 { 0 } else { u64::MAX << first_live.0.saturating_sub(start) };
            removed.extend(seqs_of((start, all & !(kept & live))).take_while(|seq| *seq <= last));
        }
        (removed, None)
    }

    fn words_from(&self, from: Seq) -> impl Iterator<Item = (u64, u64)> {
        self.pages.range(from.0 / PAGE..).flat_map(move |(number, page)| page.words_from(*number, from))
    }

    fn words_outside(&self, deleted: &DeletedSet, from: Seq) -> impl Iterator<Item = (u64, u64)> {
        self.pages.range(from.0 / PAGE..).flat_map(move |(number, page)| {
            let deleted = deleted.words_of_page(*number);
            page.words_from(*number, from)
                .map(move |(start, word)| (start, word & !deleted(start % PAGE / 64)))
        })
    }
}

impl Extend<Seq> for SeqSet {
    fn extend<I: IntoIterator<Item = Seq>>(&mut self, seqs: I) {
        seqs.into_iter().for_each(|seq| self.insert(seq));
    }
}

impl FromIterator<Seq> for SeqSet {
    fn from_iter<I: IntoIterator<Item = Seq>>(seqs: I) -> Self {
        let mut set = Self::default();
        set.extend(seqs);
        set
    }
}

#[cfg(test)]
impl<const N: usize> From<[Seq; N]> for SeqSet {
    fn from(seqs: [Seq; N]) -> Self {
        seqs.into_iter().collect()
    }
}

/// The numbers of the bits that are set, ascending.
pub(super) fn ones(mut word: u64) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let lowest = u64::from(word.trailing_zeros());
        word &= word.checked_sub(1)?;
        Some(lowest)
    })
}

fn seqs_of((start, word): (u64, u64)) -> impl Iterator<Item = Seq> {
    ones(word).map(move |bit| Seq(start + bit))
}

fn word_bit(seq: Seq) -> u64 {
    1 << (seq.0 % PAGE / 64)
}

fn seq_bit(seq: Seq) -> u64 {
    1 << (seq.0 % 64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn seq() -> impl Strategy<Value = Seq> {
        prop_oneof![0..5 * PAGE, PAGE - 70..PAGE + 70].prop_map(Seq)
    }

    proptest! {
        #[test]
        fn it_behaves_like_an_ordered_set(
            steps in prop::collection::vec((0..40, seq()), 0..300),
            (from, to) in (seq(), seq()),
            (deleted_from, deleted_len) in (prop_oneof![1..PAGE, PAGE..PAGE + 7], 0..3 * PAGE),
        ) {
            let (mut set, mut model) = (SeqSet::default(), BTreeSet::<Seq>::new());
            for (kind, seq) in steps {
                if kind == 0 {
                    set.remove_through(seq);
                    model.retain(|kept| *kept > seq);
                } else if kind == 1 {
                    set.remove_after(seq);
                    model.retain(|kept| *kept <= seq);
                } else if kind < 10 {
                    prop_assert_eq!(set.remove(seq), model.remove(&seq));
                } else {
                    set.insert(seq);
                    model.insert(seq);
                }
            }
            let mut deleted = DeletedSet::default();
            deleted.insert_run(deleted_from, deleted_from + deleted_len);

            prop_assert_eq!(&set, &model.iter().copied().collect::<SeqSet>());
            prop_assert_eq!((set.first(), set.last()), (model.first().copied(), model.last().copied()));
            prop_assert_eq!(set.contains(to), model.contains(&to));
            let rest = || model.range(from..).copied();
            prop_assert!(set.iter_from(from).eq(rest()));
            prop_assert_eq!(set.count_within(from, to), rest().filter(|seq| *seq <= to).count() as u64);
            prop_assert_eq!((set.len(), SeqSet::unpacked(&set.packed())), (model.len(), Some(set.clone())));
            let (mut removed, mut next) = (Vec::new(), Some(from));
            while let Some(from) = next {
                let (some, rest) = set.removed(&deleted, Seq(deleted_from / 2), (from, to), 3);
                removed.extend(some);
                next = rest;
            }
            let is_removed = |seq: &Seq| *seq <= to && (seq.0 < deleted_from / 2 || deleted.contains(seq.0));
            prop_assert!(rest().filter(is_removed).eq(removed));
            let live = || rest().filter(|seq| !deleted.contains(seq.0));
            prop_assert!(set.outside(&deleted, from).eq(live()));
            prop_assert_eq!(set.count_outside(&deleted, from), live().count() as u64);
        }
    }
}
