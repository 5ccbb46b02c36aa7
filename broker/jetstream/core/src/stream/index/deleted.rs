//! A compressed set of sequences, used for those removed between a stream's first and last, and for other
//! large sets.
//!
//! Never find the next live message by probing sequences one by one: after a million removals that takes a
//! million probes, but only one lookup here. Sequences are stored in bitmap pages of 4096, and pages without
//! removals are omitted. Consecutive full pages collapse into one run, so an old message that remains costs
//! the same whether a thousand or a billion later ones were removed. Each page or run is one checkpoint row,
//! so a million removals in random order take a few hundred rows.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::command::Undecodable;

use crate::rows::{RowKind, RowReader, StateRow, number_of_key};

pub(super) const PAGE: u64 = 4096;
const PAGE_COUNT: u16 = 4096;
const WORDS: usize = 64;

/// Exclusive upper bound of page numbers, so that the sequence after a page never overflows.
const PAGES_END: u64 = u64::MAX / PAGE;

/// A row lists up to this many offsets, and otherwise holds a bitmap.
const LISTED_MAX: u16 = 200;

/// A page that lacks at most this many sequences lists them instead of keeping a bitmap, so that sparse
/// messages use little memory.
const LACKING_MAX: u16 = 6;

/// A set of removed sequences, or of others that are dense enough for bitmap pages.
#[derive(Clone, Debug)]
pub(crate) struct DeletedSet {
    /// The kind of its checkpoint rows.
    kind: RowKind,
    /// Partially filled pages.
    pages: BTreeMap<u64, Page>,
    /// Runs of full pages, keyed by first page. Runs are never adjacent.
    runs: BTreeMap<u64, Run>,
    /// Pages and runs that differ from their rows.
    dirty: Vec<u64>,
    /// Rows of dropped pages and runs, to be deleted unless their key is in use again.
    obsolete_rows: BTreeSet<u64>,
}

#[derive(Clone, Debug, Default)]
struct Page {
    /// `None` if all offsets except those in `lacking` are in the set.
    bits: Option<Box<[u64; WORDS]>>,
    /// The missing offsets, unordered. Only the first `PAGE_COUNT - count` are valid.
    lacking: [u16; LACKING_MAX as usize],
    count: u16,
    is_dirty: bool,
    has_row: bool,
}

#[derive(Clone, Debug)]
struct Run {
    /// The last page of the run.
    last: u64,
    is_dirty: bool,
    has_row: bool,
}

impl Default for DeletedSet {
    fn default() -> Self {
        Self::of_kind(RowKind::Deleted)
    }
}

impl DeletedSet {
    /// An empty set whose rows are of this kind.
    pub(crate) fn of_kind(kind: RowKind) -> Self {
        Self {
            kind,
            pages: BTreeMap::new(),
            runs: BTreeMap::new(),
            dirty: Vec::new(),
            obsolete_rows: BTreeSet::new(),
        }
    }

    /// The number of pages that may have a bitmap.
    pub(crate) fn bitmaps_max(&self) -> usize {
        self.pages.len()
    }

    /// Adds a sequence that is not in the set.
    pub(crate) fn insert(&mut self, seq: u64) {
        self.add_to_page(seq / PAGE, |page| page.set(seq % PAGE));
    }

    /// Adds an inclusive range of sequences that are not in the set. Takes at most three steps, regardless of
    /// length.
    pub(crate) fn insert_run(&mut self, first: u64, last: u64) {
        let mut from = first;
        while from <= last {
            let (number, whole_to) = (from / PAGE, (last + 1) / PAGE);
            if from == number * PAGE && number < whole_to {
                self.add_whole(number, Run::new(whole_to - 1));
                from = whole_to * PAGE;
            } else {
                let to = last.min(number * PAGE + (PAGE - 1));
                let offsets = from % PAGE..=to % PAGE;
                self.add_to_page(number, |page| offsets.for_each(|offset| page.set(offset)));
                from = to + 1;
            }
        }
    }

    fn add_to_page(&mut self, number: u64, add: impl FnOnce(&mut Page)) {
        debug_assert!(self.run_of(number).is_none(), "page {number} is removed already");
        let page = self.pages.entry(number).or_insert_with(Page::empty);
        add(page);
        if page.count == PAGE_COUNT {
            if page.has_row {
                self.obsolete_rows.insert(number);
            }
            self.pages.remove(&number);
            return self.add_whole(number, Run::new(number));
        }
        page.list_lacking();
        if !page.is_dirty {
            page.is_dirty = true;
            self.dirty.push(number);
        }
    }

    /// Adds a run of pages that are not in the set, merging it with adjacent runs. A run's row is keyed by
    /// its first page, so growing at the end rewrites only one row.
    fn add_whole(&mut self, first: u64, mut run: Run) {
        debug_assert!(!self.has_any(first, run.last), "runs and pages do not overlap");
        let next = run.last + 1;
        if let Some(behind) = self.runs.remove(&next) {
            if behind.has_row {
                self.obsolete_rows.insert(next);
            }
            (run.last, run.is_dirty) = (behind.last, true);
        }
        if let Some((number, before)) = self.runs.range_mut(..first).next_back()
            && before.last + 1 == first
        {
            if run.has_row {
                self.obsolete_rows.insert(first);
            }
            before.last = run.last;
            if !before.is_dirty {
                before.is_dirty = true;
                self.dirty.push(*number);
            }
            return;
        }
        if run.is_dirty {
            self.dirty.push(first);
        }
        self.runs.insert(first, run);
    }

    /// Removes the sequences `from..to`. The set must contain nothing below `from`.
    pub(crate) fn remove_range(&mut self, from: u64, to: u64) {
        let number = to / PAGE;
        while self.runs.first_key_value().is_some_and(|(first, _)| first * PAGE < to)
            && let Some((first, run)) = self.runs.pop_first()
        {
            if run.has_row {
                self.obsolete_rows.insert(first);
            }
            if run.last >= number {
                self.insert_run(to, run.last * PAGE + (PAGE - 1));
            }
        }
        while let Some(first) = self.pages.first_entry()
            && *first.key() < number
        {
            let (number, page) = first.remove_entry();
            if page.has_row {
                self.obsolete_rows.insert(number);
            }
        }
        let Some(mut first) = self.pages.first_entry() else { return };
        if *first.key() != number || to == number * PAGE {
            return;
        }
        let page = first.get_mut();
        let before = page.count;
        page.clear(from.saturating_sub(number * PAGE).min(to % PAGE), to % PAGE);
        if page.count == 0 {
            if first.remove().has_row {
                self.obsolete_rows.insert(number);
            }
        } else if page.count != before && !page.is_dirty {
            page.is_dirty = true;
            self.dirty.push(number);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty() && self.runs.is_empty()
    }

    #[inline]
    pub(crate) fn contains(&self, seq: u64) -> bool {
        !self.is_empty()
            && match self.pages.get(&(seq / PAGE)) {
                Some(page) => page.has(seq % PAGE),
                None => self.run_of(seq / PAGE).is_some(),
            }
    }

    /// Returns the 64 words of a page's bitmap by their numbers.
    pub(super) fn words_of_page(&self, number: u64) -> impl Fn(u64) -> u64 {
        let page = self.pages.get(&number);
        let otherwise = if self.run_of(number).is_some() { u64::MAX } else { 0 };
        move |word| match page {
            Some(Page { bits: Some(bits), .. }) => bits[word as usize],
            Some(page) => {
                let lacking = page.lacking().filter(|offset| offset / 64 == word);
                lacking.fold(u64::MAX, |bits, offset| bits & !place(offset).1)
            }
            None => otherwise,
        }
    }

    /// The first and last page of the run that contains page `number`.
    fn run_of(&self, number: u64) -> Option<(u64, u64)> {
        let (first, run) = self.runs.range(..=number).next_back()?;
        (run.last >= number).then_some((*first, run.last))
    }

    /// The first sequence not below `seq` that is not in the set.
    pub(crate) fn next_outside(&self, seq: u64) -> u64 {
        let mut at = seq;
        loop {
            let number = at / PAGE;
            let last = if let Some(page) = self.pages.get(&number) {
                if let Some(offset) = page.find(at % PAGE, false) {
                    return number * PAGE + offset;
                }
                number
            } else if let Some((_, last)) = self.run_of(number) {
                last
            } else {
                return at;
            };
            at = (last + 1) * PAGE;
        }
    }

    /// The first sequence not below `seq` that is in the set.
    fn next_inside(&self, seq: u64) -> Option<u64> {
        let number = seq / PAGE;
        if self.run_of(number).is_some() {
            return Some(seq);
        }
        let in_run = self.runs.range(number..).next().map(|(first, _)| first * PAGE);
        let in_page = self.pages.range(number..).find_map(|(&at, page)| {
            let from = if at == number { seq % PAGE } else { 0 };
            page.find(from, true).map(|offset| at * PAGE + offset)
        });
        in_run.into_iter().chain(in_page).min()
    }

    /// The last sequence not above `seq` that is not in the set; 0 is never in it.
    pub(crate) fn previous_outside(&self, seq: u64) -> u64 {
        let mut at = seq;
        loop {
            let number = at / PAGE;
            let first = if let Some(page) = self.pages.get(&number) {
                if let Some(offset) = page.find_back(at % PAGE) {
                    return number * PAGE + offset;
                }
                number
            } else if let Some((first, _)) = self.run_of(number) {
                first
            } else {
                return at;
            };
            if first == 0 {
                return 0;
            }
            at = first * PAGE - 1;
        }
    }

    /// How many sequences of `first..=last` are in the set.
    pub(crate) fn count_within(&self, first: u64, last: u64) -> u64 {
        if first > last {
            return 0;
        }
        let in_pages = self.pages.range(first / PAGE..=last / PAGE).map(|(&number, page)| {
            let from = first.saturating_sub(number * PAGE);
            let to = (last - number * PAGE).min(PAGE - 1);
            if from == 0 && to == PAGE - 1 { u64::from(page.count) } else { page.count_within(from, to) }
        });
        let runs = self.runs.range(..=last / PAGE).rev().take_while(|(_, run)| run.last >= first / PAGE);
        let in_runs = runs.map(|(number, run)| {
            let (from, to) = (first.max(number * PAGE), last.min(run.last * PAGE + (PAGE - 1)));
            to - from + 1
        });
        in_pages.chain(in_runs).sum()
    }

    /// The ranges of `first..=last` that are in the set, ascending.
    pub(crate) fn runs(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> {
        let mut from = first;
        std::iter::from_fn(move || {
            let start = self.next_inside(from).filter(|start| *start <= last)?;
            from = self.next_outside(start);
            Some((start, from.min(last + 1) - 1))
        })
    }

    /// The ranges of `first..=last` that are not in the set, ascending.
    pub(crate) fn runs_outside(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> {
        let mut from = first;
        std::iter::from_fn(move || {
            let start = self.next_outside(from);
            if start > last {
                return None;
            }
            from = self.next_inside(start).unwrap_or(last + 1).min(last + 1);
            Some((start, from - 1))
        })
    }

    /// The number of its pages and runs.
    pub(crate) fn rows(&self) -> usize {
        self.pages.len() + self.runs.len()
    }

    /// The approximate number of rows that `dirty_rows` would produce.
    pub(crate) fn unwritten_rows(&self) -> usize {
        self.dirty.len() + self.obsolete_rows.len()
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        for number in std::mem::take(&mut self.obsolete_rows) {
            if !self.pages.contains_key(&number) && !self.runs.contains_key(&number) {
                rows.push(StateRow::delete(self.kind, &number.to_be_bytes()));
            }
        }
        for number in std::mem::take(&mut self.dirty) {
            // A page or run that was dropped and recreated is listed twice.
            if let Some(page) = self.pages.get_mut(&number)
                && page.is_dirty
            {
                (page.is_dirty, page.has_row) = (false, true);
                rows.push(page.row(self.kind, number));
            } else if let Some(run) = self.runs.get_mut(&number)
                && run.is_dirty
            {
                (run.is_dirty, run.has_row) = (false, true);
                rows.push(run.row(self.kind, number));
            }
        }
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.pages.iter().map(|(number, page)| page.row(self.kind, *number)));
        rows.extend(self.runs.iter().map(|(number, run)| run.row(self.kind, *number)));
    }

    /// Loads one row, in any order. Earlier releases wrote one row per full page. These are merged into runs,
    /// and the next checkpoint replaces their rows.
    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        let first = number_of_key(self.kind, key)?;
        let mut reader = RowReader::new(self.kind, value);
        let [tag] = reader.bytes()?;
        let last = if tag == RUN_TAG { u64::from_le_bytes(reader.bytes()?) } else { first };
        if last < first || last >= PAGES_END || self.has_any(first, last) {
            return Err(reader.corrupt());
        }
        if tag != PAGE_TAG && tag != RUN_TAG {
            self.pages.insert(first, Page::from_row(tag, reader)?);
        } else if reader.is_empty() {
            self.add_whole(first, Run { last, is_dirty: false, has_row: true });
        } else {
            return Err(reader.corrupt());
        }
        Ok(())
    }

    /// Whether any sequence of these pages is in the set.
    fn has_any(&self, first: u64, last: u64) -> bool {
        self.pages.range(first..=last).next().is_some()
            || self.runs.range(..=last).next_back().is_some_and(|(_, run)| run.last >= first)
    }
}

/// Row tag of a single-page run. Persisted, like `RUN_TAG`.
const PAGE_TAG: u8 = 0;
/// Row tag of a longer run, followed by the number of its last page in little endian.
const RUN_TAG: u8 = 4;

impl Run {
    /// A run that has no row yet.
    fn new(last: u64) -> Self {
        Self { last, is_dirty: true, has_row: false }
    }

    fn row(&self, kind: RowKind, first: u64) -> StateRow {
        let value = if self.last == first {
            vec![PAGE_TAG]
        } else {
            [&[RUN_TAG][..], &self.last.to_le_bytes()].concat()
        };
        StateRow::put(kind, &first.to_be_bytes(), value)
    }
}

impl Page {
    fn empty() -> Self {
        Self { bits: Some(Box::new([0; WORDS])), ..Self::default() }
    }

    /// The offsets that are not in the set. Valid only for a page without a bitmap.
    fn lacking(&self) -> impl Iterator<Item = u64> {
        let count = usize::from(PAGE_COUNT - self.count);
        self.lacking.iter().take(count).map(|offset| u64::from(*offset))
    }

    fn has(&self, offset: u64) -> bool {
        let Some(bits) = &self.bits else { return self.lacking().all(|lacking| lacking != offset) };
        let (word, bit) = place(offset);
        bits[word] & bit != 0
    }

    fn set(&mut self, offset: u64) {
        if let Some(bits) = &mut self.bits {
            let (word, bit) = place(offset);
            debug_assert!(bits[word] & bit == 0, "{offset} is removed already");
            bits[word] |= bit;
        } else {
            let Some(at) = self.lacking().position(|lacking| lacking == offset) else {
                debug_assert!(false, "{offset} is removed already");
                return;
            };
            self.lacking.swap(at, usize::from(PAGE_COUNT - self.count) - 1);
        }
        self.count += 1;
    }

    /// Replaces the bitmap with a list of missing offsets if there are few.
    fn list_lacking(&mut self) {
        if self.count >= PAGE_COUNT - LACKING_MAX && self.bits.is_some() {
            let mut lacking = [0; LACKING_MAX as usize];
            lacking.iter_mut().zip(self.offsets(false)).for_each(|(listed, offset)| *listed = offset);
            (self.bits, self.lacking) = (None, lacking);
        }
    }

    /// Removes the offsets `from..to`.
    fn clear(&mut self, from: u64, to: u64) {
        if from == to {
            return;
        }
        if self.bits.is_none() {
            let mut bits = Box::new([u64::MAX; WORDS]);
            for (word, bit) in self.lacking().map(place) {
                bits[word] &= !bit;
            }
            self.bits = Some(bits);
        }
        let Some(bits) = &mut self.bits else { return };
        let mut offset = from;
        while offset < to {
            let (word, bit) = place(offset);
            if bit == 1 && to - offset >= 64 {
                self.count -= small(bits[word].count_ones().into());
                bits[word] = 0;
                offset += 64;
            } else {
                self.count -= u16::from(bits[word] & bit != 0);
                bits[word] &= !bit;
                offset += 1;
            }
        }
    }

    /// The first offset not below `from` whose membership equals `inside`.
    fn find(&self, from: u64, inside: bool) -> Option<u64> {
        let Some(bits) = &self.bits else {
            return match inside {
                true => (from..PAGE).find(|offset| self.has(*offset)),
                false => self.lacking().filter(|offset| *offset >= from).min(),
            };
        };
        let (first, bit) = place(from);
        let mut mask = !(bit - 1);
        for (word, bits) in bits.iter().enumerate().skip(first) {
            let wanted = if inside { *bits } else { !*bits } & mask;
            if wanted != 0 {
                return Some(word as u64 * 64 + u64::from(wanted.trailing_zeros()));
            }
            mask = u64::MAX;
        }
        None
    }

    /// The last offset not above `from` that is not in the set.
    fn find_back(&self, from: u64) -> Option<u64> {
        let Some(bits) = &self.bits else { return self.lacking().filter(|offset| *offset <= from).max() };
        let (last, bit) = place(from);
        let mut mask = bit | (bit - 1);
        for (word, bits) in bits.iter().enumerate().take(last + 1).rev() {
            let outside = !*bits & mask;
            if outside != 0 {
                return Some(word as u64 * 64 + 63 - u64::from(outside.leading_zeros()));
            }
            mask = u64::MAX;
        }
        None
    }

    fn count_within(&self, from: u64, to: u64) -> u64 {
        let Some(bits) = &self.bits else {
            let lacking = self.lacking().filter(|offset| (from..=to).contains(offset)).count();
            return to - from + 1 - lacking as u64;
        };
        let ((first, first_bit), (last, last_bit)) = (place(from), place(to));
        let mut count = 0;
        for (word, bits) in bits.iter().enumerate().take(last + 1).skip(first) {
            let above = if word == first { !(first_bit - 1) } else { u64::MAX };
            let below = if word == last { last_bit | (last_bit - 1) } else { u64::MAX };
            count += u64::from((bits & above & below).count_ones());
        }
        count
    }

    /// All offsets whose membership equals `inside`, ascending.
    fn offsets(&self, inside: bool) -> impl Iterator<Item = u16> {
        let mut from = 0;
        std::iter::from_fn(move || {
            let offset = self.find(from, inside)?;
            from = offset + 1;
            Some(small(offset))
        })
    }

    /// Persisted format, little endian. Tag `1`: bitmap; `2`: offsets in the set; `3`: offsets not in the
    /// set.
    fn row(&self, kind: RowKind, number: u64) -> StateRow {
        let mut value = Vec::new();
        let list = |value: &mut Vec<u8>, inside| {
            for offset in self.offsets(inside) {
                value.extend_from_slice(&offset.to_le_bytes());
            }
        };
        match &self.bits {
            _ if self.count <= LISTED_MAX => {
                value.push(2);
                list(&mut value, true);
            }
            Some(bits) if PAGE_COUNT - self.count > LISTED_MAX => {
                value.reserve(1 + WORDS * 8);
                value.push(1);
                for word in bits.iter() {
                    value.extend_from_slice(&word.to_le_bytes());
                }
            }
            _ => {
                value.push(3);
                list(&mut value, false);
            }
        }
        StateRow::put(kind, &number.to_be_bytes(), value)
    }

    /// Decodes the part of a row that follows the tag.
    fn from_row(tag: u8, mut reader: RowReader<'_>) -> Result<Self, Undecodable> {
        let mut bits = Box::new([0; WORDS]);
        match tag {
            1 => {
                for word in bits.iter_mut() {
                    *word = u64::from_le_bytes(reader.bytes()?);
                }
            }
            2 | 3 => {
                while !reader.is_empty() {
                    let offset = u16::from_le_bytes(reader.bytes()?);
                    if offset >= PAGE_COUNT {
                        return Err(reader.corrupt());
                    }
                    let (word, bit) = place(offset.into());
                    bits[word] |= bit;
                }
                if tag == 3 {
                    bits.iter_mut().for_each(|word| *word = !*word);
                }
            }
            _ => return Err(reader.corrupt()),
        }
        let count = small(bits.iter().map(|word| u64::from(word.count_ones())).sum());
        if count == 0 || count == PAGE_COUNT || !reader.is_empty() {
            return Err(reader.corrupt());
        }
        let mut page = Self { bits: Some(bits), count, has_row: true, ..Self::default() };
        page.list_lacking();
        Ok(page)
    }
}

fn place(offset: u64) -> (usize, u64) {
    (usize::from(small(offset)) / 64, 1 << (offset % 64))
}

fn small(number: u64) -> u16 {
    u16::try_from(number).expect("a page has 4096 offsets")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

    fn rows_of(set: &DeletedSet) -> Rows {
        let mut rows = Vec::new();
        set.all_rows(&mut rows);
        rows.into_iter().map(|row| (row.key, row.value.unwrap())).collect()
    }

    /// Writes the dirty rows and returns their number.
    fn checkpoint(set: &mut DeletedSet, stored: &mut Rows) -> usize {
        let mut rows = Vec::new();
        set.dirty_rows(&mut rows);
        let keys: BTreeSet<&[u8]> = rows.iter().map(|row| row.key.as_slice()).collect();
        assert_eq!(keys.len(), rows.len(), "a key is written once");
        let written = rows.len();
        for row in rows {
            match row.value {
                Some(value) => stored.insert(row.key, value),
                None => stored.remove(&row.key),
            };
        }
        written
    }

    fn loaded(stored: &Rows) -> DeletedSet {
        let mut set = DeletedSet::default();
        stored.iter().for_each(|(key, value)| set.load_row(key, value).unwrap());
        set
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// Adds those of `count` sequences that are not yet in the set.
        Add {
            first: u64,
            count: u64,
            at_once: bool,
        },
        Forget {
            to: u64,
        },
        Checkpoint,
        Reload,
    }

    /// The number of sequences in the model.
    const END: u64 = 9 * PAGE;

    /// A sequence in the first six pages, often at a page boundary.
    fn place_of_step() -> impl Strategy<Value = u64> {
        prop_oneof![1..6 * PAGE, (1..6_u64).prop_map(|page| page * PAGE)]
    }

    fn step() -> impl Strategy<Value = Step> {
        let counts = prop_oneof![1..20_u64, 1..3 * PAGE, Just(PAGE), Just(PAGE - 3)];
        prop_oneof![
            6 => (place_of_step(), counts, any::<bool>())
                .prop_map(|(first, count, at_once)| Step::Add { first, count, at_once }),
            1 => place_of_step().prop_map(|to| Step::Forget { to }),
            2 => Just(Step::Checkpoint),
            1 => Just(Step::Reload),
        ]
    }

    #[test]
    fn an_old_message_costs_the_same_however_many_later_ones_are_removed() {
        let (mut set, mut stored) = (DeletedSet::default(), Rows::new());
        let end = 3_000_000;
        for seq in 2..end {
            set.insert(seq);
            if seq % 10_000 == 0 {
                assert!(checkpoint(&mut set, &mut stored) <= 3 && stored.len() <= 3, "at {seq}");
            }
        }

        assert_eq!((set.next_outside(2), set.previous_outside(end - 1)), (end, 1));
        set.remove_range(1, end);
        assert!(checkpoint(&mut set, &mut stored) <= 3 && stored.is_empty() && set.is_empty());
    }

    #[test]
    fn messages_far_apart_take_no_page_of_bits_each() {
        let mut set = DeletedSet::default();
        (1..=1000).for_each(|message| set.insert_run(message * 5000 + 1, message * 5000 + 4999));

        assert!(set.pages.len() > 900);
        let with_bits = set.pages.values().filter(|page| page.bits.is_some()).count();
        assert!(with_bits <= 2, "{with_bits} pages have bits");
    }

    #[test]
    fn whole_pages_that_have_a_row_each_are_joined_and_their_rows_replaced() {
        let key = |page: u64| page.to_be_bytes().to_vec();
        for order in [[3, 4, 5, 7], [5, 3, 7, 4]] {
            let mut stored: Rows = order.map(|page| (key(page), vec![PAGE_TAG])).into();
            let mut set = DeletedSet::default();
            order.into_iter().for_each(|page| set.load_row(&key(page), &[PAGE_TAG]).unwrap());

            checkpoint(&mut set, &mut stored);

            assert_eq!(stored, rows_of(&set));
            assert_eq!(stored.into_keys().collect::<Vec<_>>(), [key(3), key(7)]);
            let runs: Vec<(u64, u64)> = set.runs(1, END).collect();
            assert_eq!(runs, [(3 * PAGE, 6 * PAGE - 1), (7 * PAGE, 8 * PAGE - 1)]);
        }
    }

    #[test]
    fn rows_that_overlap_or_go_too_far_are_refused() {
        let run = |last: u64| [&[RUN_TAG][..], &last.to_le_bytes()].concat();
        let mut set = DeletedSet::default();
        let mut load = |page: u64, value: &[u8]| set.load_row(&page.to_be_bytes(), value).is_ok();

        assert!(load(5, &run(9)) && load(12, &[2, 1, 0]));
        assert!(!load(7, &[2, 1, 0]) && !load(9, &run(10)) && !load(4, &run(5)) && !load(11, &run(13)));
        assert!(!load(20, &run(19)) && !load(20, &run(PAGES_END)) && !load(u64::MAX, &[PAGE_TAG]));
        assert!(load(20, &run(PAGES_END - 1)));
        assert_eq!(set.next_outside(20 * PAGE), PAGES_END * PAGE);
        assert_eq!(set.count_within(0, u64::MAX), (5 + PAGES_END - 20) * PAGE + 1);
    }

    /// Sequences near page boundaries, where bugs are most likely.
    fn near_borders() -> impl Strategy<Value = u64> {
        (0_u64..3, 0_u64..140).prop_map(|(page, offset)| (page * PAGE + offset + PAGE - 70).max(1))
    }

    proptest! {
        #[test]
        fn rows_depend_only_on_the_contents_of_the_set(
            steps in prop::collection::vec(step(), 1..14),
            from in place_of_step(),
            more in 0..3 * PAGE,
        ) {
            let (mut set, mut stored) = (DeletedSet::default(), Rows::new());
            let mut model = vec![false; END as usize];
            for step in steps {
                match step {
                    Step::Add { first, count, at_once } => {
                        let missing: Vec<(u64, u64)> = set.runs_outside(first, first + count - 1).collect();
                        for (first, last) in missing {
                            if at_once {
                                set.insert_run(first, last);
                            } else {
                                (first..=last).rev().for_each(|seq| set.insert(seq));
                            }
                            model[first as usize..=last as usize].fill(true);
                        }
                    }
                    Step::Forget { to } => {
                        set.remove_range(0, to);
                        model[..to as usize].fill(false);
                    }
                    Step::Checkpoint => {
                        checkpoint(&mut set, &mut stored);
                        prop_assert_eq!(&stored, &rows_of(&set));
                    }
                    Step::Reload => {
                        checkpoint(&mut set, &mut stored);
                        set = loaded(&stored);
                        prop_assert_eq!(set.unwritten_rows(), 0);
                    }
                }
            }

            let members: Vec<u64> = (0..END).filter(|seq| model[*seq as usize]).collect();
            prop_assert!((0..END).all(|seq| set.contains(seq) == model[seq as usize]));
            let mut in_order = DeletedSet::default();
            members.iter().for_each(|seq| in_order.insert(*seq));
            prop_assert_eq!(rows_of(&in_order), rows_of(&set));

            let to = from + more;
            let within = members.iter().filter(|seq| (from..=to).contains(*seq)).count() as u64;
            let len = |(first, last): (u64, u64)| last - first + 1;
            prop_assert_eq!(set.count_within(from, to), within);
            prop_assert_eq!(set.runs(from, to).map(len).sum::<u64>(), within);
            prop_assert_eq!(set.runs_outside(from, to).map(len).sum::<u64>(), more + 1 - within);
            prop_assert_eq!(Some(set.next_outside(from)), (from..END).find(|seq| !model[*seq as usize]));
            prop_assert_eq!(Some(set.previous_outside(to)), (0..=to).rev().find(|seq| !model[*seq as usize]));
        }

        #[test]
        fn a_run_is_as_good_as_its_sequences_one_by_one(first in near_borders(), more in 0..2 * PAGE) {
            let (mut at_once, mut one_by_one) = (DeletedSet::default(), DeletedSet::default());
            let last = first + more;

            at_once.insert(last + 2);
            at_once.insert_run(first, last);
            (first..=last).for_each(|seq| one_by_one.insert(seq));
            one_by_one.insert(last + 2);

            let rows = |set: &mut DeletedSet| {
                let mut rows = Vec::new();
                set.dirty_rows(&mut rows);
                rows.sort_unstable();
                rows
            };
            prop_assert_eq!(rows(&mut at_once), rows(&mut one_by_one));
            prop_assert_eq!(at_once.next_outside(first), last + 1);
        }

        #[test]
        fn the_set_answers_like_a_plain_one(
            removed in prop::collection::btree_set(near_borders(), 0..200),
            whole in prop::option::of(1_u64..3),
            from in near_borders(),
            to in near_borders(),
            forget in near_borders(),
        ) {
            let mut set = DeletedSet::default();
            let mut model = removed;
            model.extend(whole.into_iter().flat_map(|page| page * PAGE..(page + 1) * PAGE));
            let mut order: Vec<u64> = model.iter().copied().collect();
            order.sort_by_key(|seq| seq.wrapping_mul(0x9e37_79b9) % 61);
            order.into_iter().for_each(|seq| set.insert(seq));
            let forget = set.next_outside(forget);
            set.remove_range(1, forget);
            model.retain(|seq| *seq >= forget);

            let end = 4 * PAGE;
            for seq in 1..end {
                prop_assert_eq!(set.contains(seq), model.contains(&seq));
            }
            prop_assert_eq!(set.is_empty(), model.is_empty());
            prop_assert_eq!(set.count_within(from, to), (from..=to).filter(|seq| model.contains(seq)).count() as u64);
            prop_assert_eq!(set.next_outside(from), (from..).find(|seq| !model.contains(seq)).unwrap());
            prop_assert_eq!(set.previous_outside(from), (0..=from).rev().find(|seq| !model.contains(seq)).unwrap());
            let outside: BTreeSet<u64> = set.runs_outside(from, to).flat_map(|(first, last)| first..=last).collect();
            prop_assert_eq!(outside, (from..=to).filter(|seq| !model.contains(seq)).collect::<BTreeSet<u64>>());
            let runs: BTreeSet<u64> = set.runs(from, to).flat_map(|(first, last)| first..=last).collect();
            prop_assert_eq!(runs, (from..=to).filter(|seq| model.contains(seq)).collect::<BTreeSet<u64>>());

            let mut written = Vec::new();
            set.all_rows(&mut written);
            let mut loaded = DeletedSet::default();
            for row in &written {
                loaded.load_row(&row.key, row.value.as_ref().unwrap()).unwrap();
            }
            let mut again = Vec::new();
            loaded.all_rows(&mut again);
            prop_assert_eq!(again, written);
            prop_assert_eq!(loaded.count_within(1, end), model.len() as u64);
        }

        #[test]
        fn corrupt_rows_are_rejected_and_never_panic(value in prop::collection::vec(any::<u8>(), 0..600)) {
            let _ = DeletedSet::default().load_row(&[0; 8], &value);
        }
    }
}
