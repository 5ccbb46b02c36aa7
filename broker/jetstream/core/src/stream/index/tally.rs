//! What the subjects that match a list of filters add up to.
//!
//! Each subject contributes independently of the others. So they can be added in any order, and a subject that changes is
//! subtracted before the change and added again after it.

use levee_protocol::ids::Seq;

use super::seq_set::{SeqSet, ones};
use super::subjects::SubjectEntry;

/// The totals of some subjects.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) subjects: PositionSet,
    pub(crate) messages: u64,
    /// The last message of each subject.
    pub(crate) lasts: SeqSet,
    /// No message is before this one.
    pub(crate) first_min: Option<u64>,
    /// The sequence that the other fields refer to. Without one, they stay empty.
    pub(crate) split: Option<Seq>,
    /// The subjects that may have a message before it.
    pub(crate) earlier: PositionSet,
    /// The subjects of which only reading tells how many messages they have from it on.
    pub(crate) straddling: PositionSet,
    /// The messages of the other subjects from it on.
    pub(crate) later_messages: u64,
}

impl Tally {
    /// Whether `lasts` has all messages.
    pub(crate) fn has_only_lasts(&self) -> bool {
        self.messages == self.subjects.len() as u64
    }

    /// Adds the messages of one of `subjects`.
    pub(super) fn add(&mut self, position: u32, entry: &SubjectEntry) {
        self.messages += entry.count;
        self.lasts.insert(Seq(entry.last));
        self.first_min = Some(self.first_min.map_or(entry.first, |first| first.min(entry.first)));
        let Some(Seq(split)) = self.split else { return };
        if entry.first < split {
            self.earlier.insert(position);
        }
        match entry.count_from(split) {
            Some(count) => self.later_messages += count,
            None => self.straddling.insert(position),
        }
    }

    /// Undoes `add`.
    pub(super) fn subtract(&mut self, position: u32, entry: &SubjectEntry) {
        self.messages -= entry.count;
        self.lasts.remove(Seq(entry.last));
        let Some(Seq(split)) = self.split else { return };
        self.earlier.remove(position);
        self.straddling.remove(position);
        self.later_messages -= entry.count_from(split).unwrap_or(0);
    }
}

/// Positions in the subject index, with one bit for each.
#[derive(Debug, Default)]
pub(crate) struct PositionSet {
    words: Vec<u64>,
    len: usize,
}

impl PositionSet {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn contains(&self, position: u32) -> bool {
        self.words.get(position as usize / 64).is_some_and(|word| word & (1 << (position % 64)) != 0)
    }

    pub(super) fn insert(&mut self, position: u32) {
        let at = position as usize / 64;
        if at >= self.words.len() {
            self.words.resize(at + 1, 0);
        }
        self.len += usize::from(!self.contains(position));
        self.words[at] |= 1 << (position % 64);
    }

    pub(super) fn remove(&mut self, position: u32) {
        if self.contains(position) {
            self.words[position as usize / 64] &= !(1 << (position % 64));
            self.len -= 1;
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u32> {
        (0_u32..).zip(&self.words).flat_map(|(at, word)| ones(*word).map(move |bit| at * 64 + bit as u32))
    }
}
