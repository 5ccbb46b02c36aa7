//! Indexes of subjects by the tokens at fixed positions, however few subjects share them.
//!
//! `branches.rs` has no branch for a rare token, such as one order number among a million, nor for any token behind
//! it. A filter with such a token gets all its siblings as candidates. That is too slow for an expectation sent with
//! every publish, or for a subscription of each of many devices. These indexes keep one list of subjects for each
//! combination of tokens instead, and are built for the filters that need them.
//!
//! They are not replicated, and the order of results differs between nodes.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::fast::RandomState;
use levee_protocol::subject::{Filter, tokens};

use crate::stream::index::chunked::ChunkedVec;
use crate::stream::index::shards::Shards;

/// An index counts as unused after this many insertions without a lookup.
const IDLE_MAX: usize = if cfg!(test) { 5000 } else { 1 << 20 };
/// The most indexes of a stream.
const INDEXES_MAX: usize = 10;
/// Reads build no index beyond this number, so that expectations find room for theirs.
const READ_INDEXES_MAX: usize = 6;
/// Building an index costs about as much as this many scans of all subjects.
const BUILD_SCANS: usize = 8;
/// The subjects that one read adds to an index that is being built.
const BUILD_STEP: u32 = 4096;

/// The indexes of a stream. The caller identifies subjects by numbers from 0, and passes a function that returns the
/// text of each, which is empty if the number is vacant.
/// Lookups run concurrently with shared access to the stream, so they take a lock.
#[derive(Debug, Default)]
pub(crate) struct TokenIndexes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    indexes: Vec<TokenIndex>,
    /// The subjects that reads have examined in vain since the last build.
    wasted: usize,
}

/// A lookup that found few matches among many candidates.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SlowLookup {
    /// The next publish probably has a similar expectation.
    Expectation,
    /// A read may stay the only one of its kind.
    Read { examined: usize, subjects: usize },
}

impl TokenIndexes {
    /// Adds a subject, which `text` must resolve too.
    pub(crate) fn insert<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        let indexes = self.indexes_mut();
        indexes.retain(|index| index.idle <= IDLE_MAX);
        for index in indexes {
            index.idle += 1;
            if number < index.built_below {
                index.insert(number, &text);
            }
        }
    }

    /// Removes a subject, which `text` must still resolve.
    pub(crate) fn remove<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        let containing = self.indexes_mut().iter_mut().filter(|index| number < index.built_below);
        containing.for_each(|index| index.remove(number, &text));
    }

    /// The number of subjects that [`Self::find`] would return without a limit.
    pub(crate) fn count<'a>(&self, filter: &Filter, text: impl Fn(u32) -> &'a [u8]) -> Option<usize> {
        self.lock().shortest(filter, text).map(|(_, list)| list.len as usize)
    }

    /// A superset of the subjects that match the filter. `None` if no index narrows them to `len_max`.
    pub(crate) fn find<'a>(
        &self,
        filter: &Filter,
        len_max: usize,
        text: impl Fn(u32) -> &'a [u8],
    ) -> Option<Vec<u32>> {
        let mut state = self.lock();
        let (index, list) = state.shortest(filter, text).filter(|(_, list)| list.len as usize <= len_max)?;
        index.idle = 0;
        let linked = |number: u32| (number != NONE).then_some(number);
        let next = |number: &u32| linked(index.links[*number as usize].next);
        Some(std::iter::successors(linked(list.first), next).collect())
    }

    /// Indexes the subjects for filters like this one, if that is likely to pay off. Their numbers are below `end`. A read takes
    /// only one step. An expectation takes all, because each message of its block would otherwise scan again.
    pub(crate) fn learn<'a>(
        &self,
        filter: &Filter,
        lookup: SlowLookup,
        end: u32,
        text: impl Fn(u32) -> &'a [u8],
    ) {
        let (positions, mut state) = (literal_positions(filter), self.lock());
        let step = if matches!(lookup, SlowLookup::Expectation) { end } else { BUILD_STEP };
        if let Some(index) = state.indexes.iter_mut().find(|index| index.keys.positions == positions) {
            return index.build(step, end, text);
        }
        if positions == 0 {
            return;
        }
        let pays_off = match lookup {
            SlowLookup::Expectation => state.indexes.len() < INDEXES_MAX,
            SlowLookup::Read { examined, subjects } => {
                state.wasted = state.wasted.saturating_add(examined);
                state.indexes.len() < READ_INDEXES_MAX && state.wasted >= BUILD_SCANS * subjects
            }
        };
        if pays_off {
            let mut index = TokenIndex::new(positions);
            index.build(step, end, text);
            state.indexes.push(index);
            state.wasted = 0;
        }
    }

    /// Takes a short step of an index that is being built, if there is one.
    pub(crate) fn continue_build<'a>(&self, end: u32, text: impl Fn(u32) -> &'a [u8]) {
        if let Some(index) = self.lock().indexes.iter_mut().find(|index| !index.is_built()) {
            index.build(BUILD_STEP / 4, end, text);
        }
    }

    #[cfg(test)]
    pub(crate) fn built(&self) -> usize {
        self.lock().indexes.len()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn indexes_mut(&mut self) -> &mut Vec<TokenIndex> {
        &mut self.0.get_mut().unwrap_or_else(PoisonError::into_inner).indexes
    }
}

impl State {
    /// The shortest list that has all matches of the filter, and its index.
    fn shortest<'a>(
        &mut self,
        filter: &Filter,
        text: impl Fn(u32) -> &'a [u8],
    ) -> Option<(&mut TokenIndex, List)> {
        let literal = literal_positions(filter);
        let usable =
            self.indexes.iter_mut().filter(|index| index.is_built() && index.keys.positions & !literal == 0);
        let lists = usable.map(|index| {
            let list = index.list(filter.as_bytes(), &text);
            (index, list)
        });
        lists.min_by_key(|(_, list)| list.len)
    }
}

/// A bit for each of the first 64 tokens that is no wildcard.
fn literal_positions(filter: &Filter) -> u64 {
    let literal = (0..u64::BITS).zip(filter.tokens()).filter(|(_, token)| !matches!(*token, "*" | ">"));
    literal.fold(0, |positions, (at, _)| positions | (1 << at))
}

/// The subjects of a stream, in one linked list per key.
#[derive(Debug)]
struct TokenIndex {
    keys: Keys,
    lists: Shards<List>,
    /// The links of each subject, indexed by its number.
    links: ChunkedVec<Link>,
    /// Insertions since the last lookup.
    idle: usize,
    /// It has the subjects with lower numbers.
    built_below: u32,
}

#[derive(Clone, Copy, Debug)]
struct List {
    first: u32,
    len: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    previous: u32,
    next: u32,
}

/// The null link.
const NONE: u32 = u32::MAX;

impl TokenIndex {
    fn new(positions: u64) -> Self {
        let keys = Keys { positions, hasher: RandomState::default() };
        Self { keys, lists: Shards::default(), links: ChunkedVec::default(), idle: 0, built_below: 0 }
    }

    fn is_built(&self) -> bool {
        self.built_below == u32::MAX
    }

    /// Adds up to `step` of the missing subjects below `end`.
    fn build<'a>(&mut self, step: u32, end: u32, text: impl Fn(u32) -> &'a [u8]) {
        let next = self.built_below.saturating_add(step);
        (self.built_below..next.min(end)).for_each(|number| self.insert(number, &text));
        (self.built_below, self.idle) = (if next < end { next } else { u32::MAX }, 0);
    }

    fn insert<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        let (keys, subject) = (&self.keys, text(number));
        let Some(hash) = keys.hash(subject) else { return };
        let next = match self.lists.find_mut(hash, |list| keys.are_equal(text(list.first), subject)) {
            Some(list) => {
                list.len += 1;
                std::mem::replace(&mut list.first, number)
            }
            None => {
                let hash_of = |list: &List| keys.hash(text(list.first)).unwrap_or_default();
                self.lists.insert_unique(hash, List { first: number, len: 1 }, hash_of);
                NONE
            }
        };
        self.links.put(number as usize, Link { previous: NONE, next });
        if next != NONE {
            self.links[next as usize].previous = number;
        }
    }

    fn remove<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        let (keys, subject) = (&self.keys, text(number));
        let Some(hash) = keys.hash(subject) else { return };
        let is_shared = |list: &List| keys.are_equal(text(list.first), subject);
        let Some(list) = self.lists.find_mut(hash, is_shared) else { return };
        let Link { previous, next } = self.links[number as usize];
        if next != NONE {
            self.links[next as usize].previous = previous;
        }
        list.len -= 1;
        if previous == NONE {
            list.first = next;
        } else {
            self.links[previous as usize].next = next;
        }
        if list.len == 0 {
            self.lists.remove(hash, |list| list.len == 0);
        }
    }

    /// The subjects with the key of this filter.
    fn list<'a>(&self, filter: &[u8], text: impl Fn(u32) -> &'a [u8]) -> List {
        let is_shared = |list: &List| self.keys.are_equal(text(list.first), filter);
        let list = self.keys.hash(filter).and_then(|hash| self.lists.find(hash, is_shared));
        list.copied().unwrap_or(List { first: NONE, len: 0 })
    }
}

/// The key of a subject is its tokens at these positions.
#[derive(Debug)]
struct Keys {
    /// A bit for each; at least one.
    positions: u64,
    hasher: RandomState,
}

impl Keys {
    /// `None` if the subject is too short to have a key.
    fn hash(&self, subject: &[u8]) -> Option<u64> {
        let mut hasher = self.hasher.build_hasher();
        let mut count = 0;
        for token in self.key(subject) {
            token.hash(&mut hasher);
            count += 1;
        }
        (count == self.positions.count_ones() && !subject.is_empty()).then(|| hasher.finish())
    }

    fn are_equal(&self, one: &[u8], other: &[u8]) -> bool {
        self.key(one).eq(self.key(other))
    }

    fn key<'a>(&self, subject: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let positions = self.positions;
        let numbered = (0..=positions.ilog2()).zip(tokens(subject));
        numbered.filter(move |(at, _)| positions & (1 << at) != 0).map(|(_, token)| token)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_build_an_index_in_steps_while_subjects_change() {
        let (end, filter) = (3 * BUILD_STEP, Filter::parse("*.7").unwrap());
        let mut subjects: Vec<String> = (0..end).map(|n| format!("{n}.{}", n % BUILD_STEP)).collect();
        let mut indexes = TokenIndexes::default();
        let lookup = SlowLookup::Read { examined: usize::MAX, subjects: subjects.len() };

        indexes.learn(&filter, lookup, end, |at| subjects[at as usize].as_bytes());
        for (number, subject) in [(7, "a.8"), (8, "b.7"), (BUILD_STEP + 7, "c.8"), (end - 1, "d.7")] {
            indexes.remove(number, |at| subjects[at as usize].as_bytes());
            subjects[number as usize] = subject.into();
            indexes.insert(number, |at| subjects[at as usize].as_bytes());
        }
        let text = |at: u32| subjects[at as usize].as_bytes();
        for _ in 0..8 {
            assert_eq!(indexes.count(&filter, text), None);
            indexes.continue_build(end, text);
        }

        let mut found = indexes.find(&filter, usize::MAX, text).unwrap();
        found.sort_unstable();
        assert_eq!(found, [8, 2 * BUILD_STEP + 7, end - 1]);
    }

    proptest! {
        #[test]
        fn a_list_has_the_subjects_with_its_tokens(
            steps in prop::collection::vec((0_u32..60, 0_u32..8, 0_u32..4), 1..400),
        ) {
            let filter = |token: u32| Filter::parse(&format!("a.*.{token}.>")).unwrap();
            let mut indexes = TokenIndexes::default();
            indexes.learn(&filter(0), SlowLookup::Expectation, 0, |_| &[][..]);
            let mut subjects: BTreeMap<u32, String> = BTreeMap::new();
            for (number, token, kind) in steps {
                if subjects.contains_key(&number) {
                    indexes.remove(number, |number| subjects[&number].as_bytes());
                    subjects.remove(&number);
                }
                let subject = match kind {
                    0 => continue,
                    1 => format!("a.{token}"),
                    2 => format!("b.{number}.{token}.x"),
                    _ => format!("a.{number}.{token}.x"),
                };
                subjects.insert(number, subject);
                indexes.insert(number, |number| subjects[&number].as_bytes());
            }
            for filter in (0..8).map(filter) {
                let matching = subjects.iter().filter(|(_, subject)| filter.matches(subject.as_bytes()));
                let expected: Vec<u32> = matching.map(|(number, _)| *number).collect();
                let text = |number: u32| subjects[&number].as_bytes();
                let mut found = indexes.find(&filter, expected.len(), text).unwrap();
                found.sort_unstable();
                prop_assert_eq!(&found, &expected);
                let too_many = !expected.is_empty();
                let len_max = expected.len().saturating_sub(1);
                prop_assert_eq!(indexes.find(&filter, len_max, text).is_none(), too_many);
                prop_assert_eq!(indexes.count(&Filter::parse("a.>").unwrap(), text), None);
            }
        }
    }
}
