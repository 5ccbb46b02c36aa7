//! Finds the values of segments that are missing, truncated or suspect, so that they are repaired together.

use std::collections::BTreeSet;

use super::{POINTERS, RocksEngine, value_log};
use crate::engine::keys::KeyRange;
use crate::error::Error;
use crate::values::{ValuePointer, WriteMode};

/// Verifies a block, given its key and its stored value.
type ValueCheck<'a> = dyn Fn(&[u8], &[u8]) -> bool + 'a;

impl RocksEngine {
    /// Finds the segments that pointers reach beyond, and keeps new values out of them: a dangling pointer must
    /// never come to point at another value. Volatile values lost in a crash are detected when their Raft log
    /// is opened.
    pub(super) fn find_dangling_pointers(&self) -> Result<(), Error> {
        let segments = self.values.segments();
        let mut lost = BTreeSet::new();
        self.each_decodable_pointer(&mut |_, place| {
            let segment = segments.get(&place.segment);
            if !segment.is_some_and(|segment| segment.writes == WriteMode::Volatile || segment.holds(place)) {
                lost.insert(place.segment);
            }
        })?;
        for segment in &lost {
            let fate = if segments.contains_key(segment) { "truncated" } else { "missing" };
            tracing::error!("value log segment {segment} is {fate}");
            self.values.retire(*segment);
        }
        self.suspect_segments.lock().extend(lost);
        Ok(())
    }

    pub(super) fn suspect_segment_of(&self, key: &[u8]) {
        if let Ok(Some(place)) = Self::pointer(&self.db(), key) {
            self.suspect_segments.lock().insert(place.segment);
        }
    }

    pub(crate) fn visit_lost_values(
        &self,
        check: &ValueCheck<'_>,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        let harmed = self.values.retire_harmed().map_err(value_log)?;
        let mut suspects = std::mem::take(&mut *self.suspect_segments.lock());
        suspects.extend(harmed);
        if suspects.is_empty() {
            return Ok(());
        }
        // A write in progress may add pointers into a segment that was just retired.
        drop(self.pointer_lock.lock());
        self.each_decodable_pointer(&mut |key, place| {
            // Cleaning may have moved the value since the cursor was created.
            let is_current = || Self::pointer(&self.db(), key).is_ok_and(|now| now == Some(place));
            if suspects.contains(&place.segment) && !self.is_intact(key, place, check) && is_current() {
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
