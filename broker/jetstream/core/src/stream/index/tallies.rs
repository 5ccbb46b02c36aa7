//! Passes over very many subjects, in steps between which the stream changes (broker/design/reads.md).
//!
//! A pass adds the matching subjects to a [`Tally`]. Writers add new subjects themselves, and update those that were added, so a
//! complete tally is exact at every later moment. Tallies are not replicated: without one, a query examines the subjects in one
//! piece, and gets the same result.
//!
//! Hot path: without tallies, a change of a subject only checks that there are none.

use std::iter::Chain;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use levee_protocol::ids::Seq;
use levee_protocol::subject::{Filter, Filters};

use super::subjects::{SubjectEntry, SubjectIndex, is_slow};
use super::tally::{PositionSet, Tally};
use super::token_index::SlowLookup;
use crate::threshold::Threshold;

/// The most subjects that a reader examines in one piece.
pub(crate) const AT_ONCE_MAX: Threshold<usize> =
    Threshold::new("subjects.at_once", if cfg!(test) { 6 } else { 64 << 10 }, 2);
/// The subjects that one step examines. A publish takes the lock several times, and may wait for a step each time.
pub(crate) const STEP_SUBJECTS: Threshold<usize> =
    Threshold::new("subjects.step", if cfg!(test) { 4 } else { 4096 }, 1);
/// The most positions that are copied from the branches. Beyond that, a pass visits all positions.
const COPIED_MAX: usize = if cfg!(test) { 20 } else { 1 << 20 };
/// The most tallies of a stream. The complete one that was used least recently makes room.
const TALLIES_MAX: usize = 8;
/// The most incomplete ones. A reader that needs another helps to complete one first.
const INCOMPLETE_MAX: usize = 3;
/// A tally is dropped after this many updates without a use, because it slows the writers down. A change makes two.
const IDLE_MAX: usize = if cfg!(test) { 500 } else { 1 << 19 };

/// Positions that a pass has yet to examine.
type Candidates = Chain<Range<u32>, std::vec::IntoIter<u32>>;

/// A stream's tallies, the most recently used one last. Readers share the stream, so they take a lock.
#[derive(Debug, Default)]
pub(crate) struct Tallies(Mutex<Vec<Pass>>);

#[derive(Debug)]
struct Pass {
    /// None match everything.
    filters: Filters,
    tally: Tally,
    /// `None` once the tally is complete.
    left: Option<Candidates>,
    examined: usize,
    /// Updates since the last use.
    idle: usize,
}

impl Pass {
    fn matches(&self, subject: &[u8]) -> bool {
        self.filters.is_empty() || self.filters.matches(subject)
    }

    /// Few subjects are listed, which answers for any split.
    fn serves(&self, filters: &[Filter], split: Option<Seq>) -> bool {
        self.left.is_none()
            && *self.filters == *filters
            && (split.is_none()
                || split == self.tally.split
                || self.tally.subjects.len() <= AT_ONCE_MAX.get())
    }

    fn step(&mut self, index: &SubjectIndex) {
        let Some(mut left) = self.left.take() else { return };
        let full = self.examined + STEP_SUBJECTS.get();
        for position in left.by_ref().take(STEP_SUBJECTS.get()) {
            let entry = index.at(position);
            if entry.count > 0 && !self.tally.subjects.contains(position) && self.matches(entry.subject()) {
                self.tally.subjects.insert(position);
                self.tally.add(position, entry);
            }
            self.examined += 1;
        }
        (self.left, self.idle) = ((self.examined == full).then_some(left), 0);
    }
}

impl Tallies {
    /// Notes a new subject, which has no message yet.
    pub(super) fn insert(&mut self, position: u32, subject: &[u8]) {
        for pass in self.passes_mut().iter_mut().filter(|pass| pass.matches(subject)) {
            pass.tally.subjects.insert(position);
        }
    }

    /// Takes the place of `after_change` if the subject has lost its last message.
    pub(super) fn remove(&mut self, position: u32) {
        self.passes_mut().iter_mut().for_each(|pass| pass.tally.subjects.remove(position));
    }

    #[inline]
    pub(super) fn before_change(&mut self, position: u32, entry: &SubjectEntry) {
        if !self.passes_mut().is_empty() {
            self.update(position, entry, Tally::subtract);
        }
    }

    #[inline]
    pub(super) fn after_change(&mut self, position: u32, entry: &SubjectEntry) {
        if !self.passes_mut().is_empty() {
            self.update(position, entry, Tally::add);
        }
    }

    #[cold]
    fn update(&mut self, position: u32, entry: &SubjectEntry, apply: fn(&mut Tally, u32, &SubjectEntry)) {
        self.passes_mut().retain_mut(|pass| {
            if entry.count > 0 && pass.tally.subjects.contains(position) {
                apply(&mut pass.tally, position, entry);
            }
            pass.idle += 1;
            pass.idle <= IDLE_MAX
        });
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Pass>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn passes_mut(&mut self) -> &mut Vec<Pass> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SubjectIndex {
    /// Whether the filters could have a tally. No filters match everything.
    pub(crate) fn may_tally(&self, filters: &[Filter]) -> bool {
        self.len() > AT_ONCE_MAX.get()
            && (filters.is_empty() || filters.iter().any(|filter| !filter.is_literal()))
    }

    /// Whether a query would examine too many subjects in one piece.
    pub(crate) fn lacks_tally(&self, filters: &[Filter], split: Option<Seq>) -> bool {
        self.may_tally(filters)
            && self.with_tally(filters, split, |_| ()).is_none()
            && self.candidates(filters) > AT_ONCE_MAX.get()
    }

    /// Looks at a complete tally, if there is one. It has this split, unless its subjects are few enough to be listed.
    pub(crate) fn with_tally<T>(
        &self,
        filters: &[Filter],
        split: Option<Seq>,
        look: impl FnOnce(&Tally) -> T,
    ) -> Option<T> {
        let mut passes = self.may_tally(filters).then(|| self.tallies.lock())?;
        let at = passes.iter().rposition(|pass| pass.serves(filters, split))?;
        passes[at].idle = 0;
        passes[at..].rotate_left(1);
        passes.last().map(|pass| look(&pass.tally))
    }

    pub(crate) fn entries_at(&self, positions: &PositionSet) -> Vec<&SubjectEntry> {
        positions.iter().map(|position| self.at(position)).collect()
    }

    /// Takes one step towards a tally. Returns whether one for these filters is complete.
    pub(crate) fn tally_step(&self, filters: &Filters, split: Option<Seq>) -> bool {
        let mut passes = self.tallies.lock();
        if passes.iter().any(|pass| pass.serves(filters, split)) {
            return true;
        }
        let incomplete = || (0..passes.len()).filter(|at| passes[*at].left.is_some());
        // Whatever its split: a reader's may move with the stream, and most queries turn out to need none.
        let own = incomplete().find(|at| passes[*at].filters == *filters);
        let Some(at) = own.or_else(|| incomplete().nth_back(INCOMPLETE_MAX - 1)) else {
            if passes.len() == TALLIES_MAX
                && let Some(unused) = passes.iter().position(|pass| pass.left.is_none())
            {
                passes.remove(unused);
            }
            let (tally, left) =
                (Tally { split, ..Tally::default() }, Some(self.candidate_positions(filters)));
            passes.push(Pass { filters: filters.clone(), tally, left, examined: 0, idle: 0 });
            return false;
        };
        let (pass, text) = (&mut passes[at], |position: u32| self.at(position).subject());
        pass.step(self);
        if pass.left.is_some() {
            self.by_tokens.continue_build(self.positions_end(), text);
            return false;
        }
        if let [filter] = &*pass.filters
            && is_slow(pass.examined, pass.tally.subjects.len())
        {
            let lookup = SlowLookup::Read { examined: pass.examined, subjects: self.len() };
            self.by_tokens.learn(filter, lookup, self.positions_end(), text);
        }
        passes[at..].rotate_left(1);
        own.is_some()
    }

    /// The positions of all subjects that match now, and others. With several filters, some may be repeated.
    pub(crate) fn candidate_positions(&self, filters: &[Filter]) -> Candidates {
        let mut copied = Vec::new();
        if filters.is_empty() || self.wildcard_candidates(filters) >= COPIED_MAX.min(self.len()) {
            return (0..self.positions_end()).chain(copied);
        }
        for filter in filters {
            if filter.is_literal() {
                copied.extend(self.position(filter.as_bytes()));
            } else {
                copied.extend(self.branches.candidates(filter));
            }
        }
        Range::<u32>::default().chain(copied)
    }
}
