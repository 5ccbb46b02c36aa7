//! Remembers what the pointers in each range of keys point to, so that cleaning reads only the ranges that have changed
//! (broker/design/value-log.md). No I/O.
//!
//! A tally is only ever the result of reading its range. It is neither stored nor adjusted: a write just marks it as outdated.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// A range ends at the first position after this many pointers.
pub(crate) const RANGE_POINTERS: usize = if cfg!(test) { 256 } else { 4096 };
/// With more changes than this between two looks, all pointers are read again.
const CHANGES_MAX: usize = 1 << 17;
const POSITION_BYTES: usize = 19;

/// A block's key without its last byte, so that neighbors share one change. Positions are ordered like their keys.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Position([u8; POSITION_BYTES]);

impl Position {
    pub(crate) fn of(key: &[u8]) -> Self {
        let (mut bytes, len) = ([0; POSITION_BYTES], key.len().min(POSITION_BYTES));
        bytes[..len].copy_from_slice(&key[..len]);
        Self(bytes)
    }

    /// The lowest key with this position.
    pub(crate) fn first_key(&self) -> &[u8] {
        &self.0[..self.0.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
    }
}

/// The keys of one tally. The last range has no end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PointerRange {
    pub(crate) start: Position,
    pub(crate) end: Option<Position>,
}

/// How far a tally can be trusted, from best to worst.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Accuracy {
    Exact,
    /// Single pointers were deleted. Such a tally keeps segments for too long, but never frees a live one.
    TooHigh,
    /// It must be counted again before any segment is freed.
    Outdated,
    /// The range was never read. Only the last one can be.
    Unread,
}

/// The keys whose pointers were written or deleted since the tallies were last marked.
#[derive(Default)]
pub(crate) struct PointerChanges {
    ranges: BTreeSet<(Position, Position, Accuracy)>,
    written: usize,
}

impl PointerChanges {
    pub(crate) fn written(&mut self, key: &[u8]) {
        self.written += 1;
        self.add(key, key, Accuracy::Outdated);
    }

    pub(crate) fn deleted(&mut self, key: &[u8]) {
        self.add(key, key, Accuracy::TooHigh);
    }

    /// A long range is cheap to count and may free much, so it does not wait for its turn.
    pub(crate) fn deleted_range(&mut self, from: &[u8], to: &[u8]) {
        let is_short = Position::of(from) == Position::of(to);
        self.add(from, to.max(from), if is_short { Accuracy::TooHigh } else { Accuracy::Outdated });
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.written += other.written;
        if !self.is_full() {
            self.ranges.extend(other.ranges);
        }
    }

    fn add(&mut self, first: &[u8], last: &[u8], accuracy: Accuracy) {
        if !self.is_full() {
            self.ranges.insert((Position::of(first), Position::of(last), accuracy));
        }
    }

    fn is_full(&self) -> bool {
        self.ranges.len() >= CHANGES_MAX
    }
}

/// What was found in one range.
pub(crate) struct RangeTally {
    pub(crate) accuracy: Accuracy,
    pub(crate) pointers: usize,
    /// Segments, each with the bytes that the range points to.
    pub(crate) live: Box<[(u64, u64)]>,
}

impl RangeTally {
    fn empty(accuracy: Accuracy) -> Self {
        Self { accuracy, pointers: 0, live: Box::default() }
    }

    fn merge(&mut self, other: &Self) {
        let mut live = BTreeMap::<u64, u64>::new();
        for (segment, bytes) in self.live.iter().chain(&other.live) {
            *live.entry(*segment).or_default() += bytes;
        }
        self.live = live.into_iter().collect();
        self.pointers += other.pointers;
        self.accuracy = self.accuracy.max(other.accuracy);
    }
}

/// The tallies of adjacent ranges that cover all keys.
pub(crate) struct Tallies {
    /// By the start of their range.
    ranges: BTreeMap<Position, RangeTally>,
    /// Where the next pass continues with the tallies that are too high.
    turn: Position,
    /// The pointers that were written since the last pass.
    written: usize,
}

impl Default for Tallies {
    fn default() -> Self {
        let first = Position::default();
        Self {
            ranges: BTreeMap::from([(first, RangeTally::empty(Accuracy::Unread))]),
            turn: first,
            written: 0,
        }
    }
}

impl Tallies {
    pub(crate) fn mark(&mut self, changes: &PointerChanges) {
        if changes.is_full() {
            *self = Self::default();
            return;
        }
        self.written += changes.written;
        for &(first, last, accuracy) in &changes.ranges {
            for (start, tally) in self.ranges.range_mut(..=last).rev() {
                tally.accuracy = tally.accuracy.max(accuracy);
                if *start <= first {
                    break;
                }
            }
        }
    }

    pub(crate) fn written_pointers(&self) -> usize {
        self.written
    }

    /// Outdates the next tallies that are too high, up to about `pointers_max`. Returns whether others must wait.
    pub(crate) fn begin_pass(&mut self, pointers_max: usize) -> bool {
        self.written = 0;
        let mut pointers = 0;
        for from in [self.turn, Position::default()] {
            for (start, tally) in
                self.ranges.range_mut(from..).filter(|(_, tally)| tally.accuracy == Accuracy::TooHigh)
            {
                if pointers >= pointers_max {
                    self.turn = *start;
                    return true;
                }
                pointers += tally.pointers;
                tally.accuracy = Accuracy::Outdated;
            }
        }
        false
    }

    pub(crate) fn unread(&self) -> Option<PointerRange> {
        let (start, tally) = self.ranges.last_key_value()?;
        (tally.accuracy == Accuracy::Unread).then_some(PointerRange { start: *start, end: None })
    }

    /// The first range from this position on that must be counted.
    pub(crate) fn next_outdated(&self, from: Position) -> Option<PointerRange> {
        let (start, _) = self.ranges.range(from..).find(|(_, tally)| tally.accuracy >= Accuracy::Outdated)?;
        Some(self.range_at(*start))
    }

    /// Replaces the tally of the range at `start`. If the count has stopped early at `rest`, the range is split there.
    pub(crate) fn record(&mut self, start: Position, tally: RangeTally, rest: Option<Position>) {
        let old = self.ranges.remove(&start).expect("a range starts here");
        self.ranges.extend(rest.map(|rest| (rest, RangeTally::empty(old.accuracy.max(Accuracy::Outdated)))));
        match self.ranges.range_mut(..start).next_back() {
            Some((_, before))
                if tally.pointers == 0 || before.pointers + tally.pointers <= RANGE_POINTERS =>
            {
                before.merge(&tally)
            }
            _ => _ = self.ranges.insert(start, tally),
        }
    }

    /// Segments with live bytes, which add up to no less than they have. No tally may be outdated.
    pub(crate) fn live(&self) -> impl Iterator<Item = (u64, u64)> {
        self.ranges.values().flat_map(|tally| {
            assert!(tally.accuracy < Accuracy::Outdated, "an outdated tally could free a live segment");
            tally.live.iter().copied()
        })
    }

    /// Outdates the ranges that point into these segments, and returns them in order.
    pub(crate) fn outdate_segments(&mut self, segments: &BTreeSet<u64>) -> Vec<PointerRange> {
        let mut starts = Vec::new();
        for (start, tally) in &mut self.ranges {
            if tally.live.iter().any(|(segment, _)| segments.contains(segment)) {
                tally.accuracy = tally.accuracy.max(Accuracy::Outdated);
                starts.push(*start);
            }
        }
        starts.into_iter().map(|start| self.range_at(start)).collect()
    }

    fn range_at(&self, start: Position) -> PointerRange {
        let next = self.ranges.range((Bound::Excluded(start), Bound::Unbounded)).next();
        PointerRange { start, end: next.map(|(end, _)| *end) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_changes_discard_all_tallies() {
        let (mut tallies, mut changes) = (Tallies::default(), PointerChanges::default());
        tallies.record(Position::default(), RangeTally::empty(Accuracy::Exact), None);
        (0..CHANGES_MAX).for_each(|key| changes.deleted(&key.to_be_bytes()));
        changes.written(b"one too many");

        tallies.mark(&changes);

        assert_eq!(changes.ranges.len(), CHANGES_MAX);
        assert!(tallies.unread().is_some());
    }
}
