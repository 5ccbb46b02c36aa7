//! Finds the values of segments that are missing, truncated or doubtful, so that they are repaired together.

use std::collections::BTreeSet;

use super::{POINTERS, RocksEngine, value_log};
use crate::engine::keys::KeyRange;
use crate::error::Error;
use crate::values::{Segments, ValuePointer, WriteMode};

/// The steps of the first count that a start waits for.
const START_STEPS: usize = 4;
/// Each pointer takes one of RocksDB's sequence numbers, and only a crash leaves a segment that never had a pointer. So segment
/// numbers grow far slower than this multiple of the sequence number, in every release. A sequence number has 56 bits.
const SEGMENTS_PER_SEQUENCE: u64 = 128;

/// Verifies a block, given its key and its stored value.
type ValueCheck<'a> = dyn Fn(&[u8], &[u8]) -> bool + 'a;

impl RocksEngine {
    /// Ensures at the start that no dangling pointer comes to point at another value. A small store checks all its pointers. A
    /// larger one leaves that to the background, and so must avoid every segment that a pointer could name.
    pub(super) fn avoid_lost_segments(&self) -> Result<(), Error> {
        for _ in 0..START_STEPS {
            if !self.count_unread()? {
                return Ok(());
            }
        }
        self.values.begin_at(self.db().latest_sequence_number() * SEGMENTS_PER_SEQUENCE);
        Ok(())
    }

    /// Retires the segment of a dangling pointer, unless it is among the `lost` ones already. Volatile values lost in a crash are
    /// detected when their Raft log is opened.
    pub(super) fn check_pointer(&self, place: ValuePointer, segments: &Segments, lost: &mut BTreeSet<u64>) {
        let segment = segments.get(&place.segment);
        let is_held =
            segment.is_some_and(|segment| segment.writes == WriteMode::Volatile || segment.holds(place));
        if !is_held && lost.insert(place.segment) {
            let fate = if segment.is_some() { "truncated" } else { "missing" };
            tracing::error!("value log segment {} is {fate}", place.segment);
            self.values.retire(place.segment);
            self.segments_to_recheck.lock().insert(place.segment);
        }
    }

    pub(super) fn recheck_segment_of(&self, key: &[u8]) {
        if let Ok(Some(place)) = Self::pointer(&self.db(), key) {
            self.segments_to_recheck.lock().insert(place.segment);
        }
    }

    pub(crate) fn visit_lost_values(
        &self,
        check: &ValueCheck<'_>,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        let harmed = self.values.retire_harmed().map_err(value_log)?;
        let mut doubtful = std::mem::take(&mut *self.segments_to_recheck.lock());
        doubtful.extend(harmed);
        if doubtful.is_empty() {
            return Ok(());
        }
        // Ends the appends to retired segments. The next call finds the pointers that are still to be written.
        self.values.seal_full();
        let segments = self.values.segments();
        let has_pending = |number: &&u64| segments.get(number).is_some_and(|segment| segment.has_pending());
        self.segments_to_recheck.lock().extend(doubtful.iter().filter(has_pending));
        self.each_decodable_pointer(&mut |key, place| {
            // Cleaning may have moved the value since the cursor was created.
            let is_current = || Self::pointer(&self.db(), key).is_ok_and(|now| now == Some(place));
            if doubtful.contains(&place.segment) && !self.is_intact(key, place, check) && is_current() {
                visit(key);
            }
        })
    }

    fn is_intact(&self, key: &[u8], place: ValuePointer, check: &ValueCheck<'_>) -> bool {
        self.values.segment(place).is_some_and(|segment| {
            !segment.is_deleted()
                && self.read_value(key, &segment, place).is_ok_and(|value| check(key, &value))
        })
    }

    /// A pointer that does not decode is reported by the read of its block.
    fn each_decodable_pointer(&self, visit: &mut dyn FnMut(&[u8], ValuePointer)) -> Result<(), Error> {
        let mut rows = self.scan_family(POINTERS, &KeyRange::all());
        while let Some((key, row)) = rows.next()? {
            if let Some(place) = ValuePointer::decode(row) {
                visit(key, place);
            }
        }
        Ok(())
    }
}
