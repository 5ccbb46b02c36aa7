//! An index of subjects by a fixed number of leading tokens, however few subjects share them.
//!
//! `branches.rs` has no branch for a rare token, such as one order number among a million, so a filter with
//! that token gets all its siblings as candidates. That is too slow for an expectation sent with every
//! publish. This index keeps one list of subjects per prefix instead.
//!
//! The order of results differs between nodes.

use std::hash::BuildHasher;

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;

/// The index counts as unused after this many insertions without a lookup.
const IDLE_MAX: usize = if cfg!(test) { 5000 } else { 1 << 20 };

/// The subjects of a stream, in one linked list per prefix. The caller identifies subjects by numbers from 0.
#[derive(Debug)]
pub(crate) struct Prefixes {
    /// How many tokens the subjects of a list share.
    depth: usize,
    lists: HashTable<List>,
    /// The links of each subject, indexed by its number.
    links: Vec<Link>,
    hasher: RandomState,
    /// Insertions since the last lookup.
    idle: usize,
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

impl Prefixes {
    /// An empty index by `depth` leading tokens, at least one.
    pub(crate) fn new(depth: usize) -> Self {
        let (lists, hasher) = (HashTable::new(), RandomState::default());
        Self { depth, lists, links: Vec::new(), hasher, idle: 0 }
    }

    pub(crate) fn depth(&self) -> usize {
        self.depth
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.idle > IDLE_MAX
    }

    /// Adds a subject. `text` must resolve the number of every indexed subject, including this one.
    pub(crate) fn insert<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        self.idle += 1;
        let depth = self.depth;
        let Some(start) = start_of(text(number), depth) else { return };
        let shared = |list: &List| start_of(text(list.first), depth);
        let slot = self.lists.entry(
            self.hasher.hash_one(start),
            |list| shared(list) == Some(start),
            |list| self.hasher.hash_one(shared(list).unwrap_or_default()),
        );
        let next = match slot {
            Slot::Occupied(mut slot) => {
                let list = slot.get_mut();
                list.len += 1;
                std::mem::replace(&mut list.first, number)
            }
            Slot::Vacant(slot) => {
                slot.insert(List { first: number, len: 1 });
                NONE
            }
        };
        if self.links.len() <= number as usize {
            self.links.resize(number as usize + 1, Link::default());
        }
        self.links[number as usize] = Link { previous: NONE, next };
        if next != NONE {
            self.links[next as usize].previous = number;
        }
    }

    /// Removes a subject. `text` must still resolve its number.
    pub(crate) fn remove<'a>(&mut self, number: u32, text: impl Fn(u32) -> &'a [u8]) {
        let depth = self.depth;
        let Some(start) = start_of(text(number), depth) else { return };
        let hash = self.hasher.hash_one(start);
        let is_shared = |list: &List| start_of(text(list.first), depth) == Some(start);
        let Ok(mut slot) = self.lists.find_entry(hash, is_shared) else { return };
        let Link { previous, next } = self.links[number as usize];
        if next != NONE {
            self.links[next as usize].previous = previous;
        }
        let list = slot.get_mut();
        list.len -= 1;
        if previous == NONE {
            list.first = next;
        } else {
            self.links[previous as usize].next = next;
        }
        if list.len == 0 {
            slot.remove();
        }
    }

    /// The subjects with the prefix `start`, which includes the trailing dot. `None` if there are more than
    /// `len_max`.
    pub(crate) fn find<'a>(
        &mut self,
        start: &[u8],
        len_max: usize,
        text: impl Fn(u32) -> &'a [u8],
    ) -> Option<Vec<u32>> {
        self.idle = 0;
        let hash = self.hasher.hash_one(start);
        let list = self.lists.find(hash, |list| start_of(text(list.first), self.depth) == Some(start));
        let Some(list) = list else { return Some(Vec::new()) };
        let next = |number: &u32| Some(self.links[*number as usize].next).filter(|next| *next != NONE);
        (list.len as usize <= len_max).then(|| std::iter::successors(Some(list.first), next).collect())
    }
}

/// The first `depth` tokens and the dot after them, if the subject has more tokens.
fn start_of(subject: &[u8], depth: usize) -> Option<&[u8]> {
    let dots = subject.iter().enumerate().filter(|(_, byte)| **byte == b'.');
    dots.map(|(at, _)| &subject[..=at]).nth(depth - 1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_list_has_the_subjects_that_start_like_it(
            steps in prop::collection::vec((0_u32..60, 0_u32..8, 0_u32..4), 1..400),
        ) {
            let mut prefixes = Prefixes::new(2);
            let mut subjects: BTreeMap<u32, String> = BTreeMap::new();
            for (number, token, kind) in steps {
                if subjects.contains_key(&number) {
                    prefixes.remove(number, |number| subjects[&number].as_bytes());
                    subjects.remove(&number);
                }
                let subject = match kind {
                    0 => continue,
                    1 => format!("a.{token}"),
                    _ => format!("a.{token}.{number}"),
                };
                subjects.insert(number, subject);
                prefixes.insert(number, |number| subjects[&number].as_bytes());
            }
            for token in 0..8 {
                let start = format!("a.{token}.");
                let alike = subjects.iter().filter(|(_, subject)| subject.starts_with(&start));
                let expected: Vec<u32> = alike.map(|(number, _)| *number).collect();
                let text = |number: u32| subjects[&number].as_bytes();
                let mut found = prefixes.find(start.as_bytes(), expected.len(), text).unwrap();
                found.sort_unstable();
                prop_assert_eq!(&found, &expected);
                let too_many = !expected.is_empty();
                let len_max = expected.len().saturating_sub(1);
                prop_assert_eq!(prefixes.find(start.as_bytes(), len_max, text).is_none(), too_many);
            }
        }
    }
}
