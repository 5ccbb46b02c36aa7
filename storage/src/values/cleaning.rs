//! Garbage collection of the value log.
//!
//! Nothing is counted when values are removed. Instead, a periodic pass counts the pointers in the database
//! and deletes the segments that have none. Only when too much of the log (`GARBAGE_PERCENT_MAX`) or of the disk
//! ([`Pressure`]) would remain garbage are the live values of its emptiest segments copied to a new one. Pointers are
//! updated through the writer, which skips values that were removed meanwhile. A stream that removes its oldest
//! messages first empties whole segments and copies nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::buffer::ALIGNMENT;
use super::{ValueLog, ValuePointer};
use crate::gc::group_filter::GroupFilter;
use crate::gc::pressure::Pressure;

/// The garbage, in full segments, below which copying is not worthwhile.
const GARBAGE_SEGMENTS_MIN: u64 = 2;
/// The threshold under write load, in segments of the maximum size. Many values may still die without
/// copying.
const BUSY_GARBAGE_SEGMENTS_MIN: u64 = 4;
/// Share of the log that may be garbage, in percent: beyond it, disk use would come near twice the live
/// bytes.
const GARBAGE_PERCENT_MAX: u64 = 40;
/// A segment with a smaller share of garbage is never copied, which bounds the bytes written for each byte freed.
const GARBAGE_PERCENT_MIN: u64 = 2;
/// The garbage that even a small segment of copies has: its header and some padding.
const OVERHEAD_BYTES: u64 = 4 * ALIGNMENT as u64;
/// The most that a pass copies under pressure, in segments. A larger one costs less for each byte, but it delays
/// the other work of its thread.
const PASS_SEGMENTS_MAX: u64 = 8;

/// The bytes freed per step. Freeing a whole segment at once stalls fsyncs: for 80 to 300 ms on ext4 with
/// `discard`, against 8 ms with steps of this size.
pub(crate) const FREED_BYTES: u64 = 8 << 20;

/// Live bytes per segment.
pub(crate) struct Census {
    segments: BTreeMap<u64, Counted>,
}

impl Census {
    pub(crate) fn count(&mut self, segment: u64, live_bytes: u64) {
        if let Some(segment) = self.segments.get_mut(&segment) {
            segment.live += live_bytes;
        }
    }

    /// Exempts the segments below this number from cleaning.
    pub(crate) fn spare_below(&mut self, segment: u64) {
        self.segments.retain(|number, _| *number >= segment);
    }

    /// The sealed segments without a live value.
    pub(crate) fn dead(&self) -> impl Iterator<Item = u64> {
        self.segments.values().filter(|segment| segment.is_dead()).map(|segment| segment.number)
    }

    /// The garbage that is worth copying for.
    pub(crate) fn garbage(&self) -> u64 {
        self.segments.values().filter(|segment| segment.is_wasteful()).map(Counted::garbage).sum()
    }

    /// The sealed segments with live values.
    fn sealed(&self) -> impl Iterator<Item = &Counted> {
        self.segments.values().filter(|segment| segment.is_sealed && !segment.is_dead())
    }
}

/// A segment as it was at the start of a census, with its live bytes.
struct Counted {
    number: u64,
    /// Whether it is no longer appended to, and none of its values is pending.
    is_sealed: bool,
    live: u64,
    bytes: u64,
}

impl Counted {
    fn garbage(&self) -> u64 {
        self.bytes.saturating_sub(self.live)
    }

    fn is_dead(&self) -> bool {
        self.is_sealed && self.live == 0
    }

    fn is_wasteful(&self) -> bool {
        !self.is_dead() && self.garbage() > OVERHEAD_BYTES + self.bytes * GARBAGE_PERCENT_MIN / 100
    }
}

impl ValueLog {
    /// Seals full segments, so that they can be cleaned.
    pub(crate) fn seal_full(&self) {
        for appender in self.appenders() {
            self.seal_if_full(&mut appender.lock());
        }
    }

    /// Like `seal_full`, for the active segments whose garbage is worth copying for.
    pub(crate) fn seal_wasteful(&self, census: &Census) {
        for appender in self.appenders() {
            appender.lock().take_if(|appender| {
                let segment = appender.segment();
                // A secure delete would miss the stale end of a sealed segment.
                segment.bytes() == segment.file_bytes()
                    && census.segments.get(&segment.number).is_some_and(Counted::is_wasteful)
            });
        }
    }

    /// Starts a count of live bytes, whose view of the pointers must be created after this. Segments that are sealed now
    /// can only lose values.
    pub(crate) fn census(&self) -> Census {
        // Read before the appenders, so that a segment created in between is not mistaken for a sealed one.
        let segments = self.segments();
        let appended: Vec<u64> = self
            .appenders()
            .filter_map(|appender| Some(appender.lock().as_ref()?.segment().number))
            .collect();
        let counted = segments.iter().map(|(&number, segment)| {
            let is_sealed = !appended.contains(&number) && !segment.has_pending();
            (number, Counted { number, is_sealed, live: 0, bytes: segment.bytes() })
        });
        Census { segments: counted.collect() }
    }

    /// Removes the segments without a live value. The deletion of all pointers into them must be durable.
    pub(crate) fn remove_dead(&self, census: &Census) -> io::Result<()> {
        census.dead().try_for_each(|number| self.remove(number))
    }

    /// The bytes that removed segments and spares still take.
    pub(crate) fn dead_file_bytes(&self) -> u64 {
        let spares = self.spares.lock().bytes();
        let removed = self.removed.lock();
        spares + removed.iter().map(|(_, file)| file.metadata().map_or(0, |file| file.len())).sum::<u64>()
    }

    /// Whether a removed segment has no readers left, and still takes space.
    pub(crate) fn has_space_to_free(&self) -> bool {
        self.unread_file().is_some()
    }

    /// Frees some of that space. Returns whether there is more to free.
    pub(crate) fn free_some(&self) -> bool {
        let Some(file) = self.unread_file() else { return false };
        let shrink = || {
            let left = file.metadata()?.len().saturating_sub(FREED_BYTES);
            file.set_len(left).map(|()| left)
        };
        let left = shrink().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to truncate a removed value segment; closing it, which frees it at once");
            0
        });
        if left == 0 {
            self.removed.lock().retain(|(_, other)| !Arc::ptr_eq(other, &file));
        }
        self.has_space_to_free()
    }

    fn unread_file(&self) -> Option<Arc<File>> {
        let removed = self.removed.lock();
        removed.iter().find(|(segment, _)| Arc::strong_count(segment) == 1).map(|(_, file)| Arc::clone(file))
    }

    /// Whether there is so much garbage that live values should be moved even under write load.
    pub(crate) fn has_much_garbage(&self, census: &Census) -> bool {
        let garbage: u64 = census.sealed().map(Counted::garbage).sum();
        garbage >= BUSY_GARBAGE_SEGMENTS_MIN * self.segment_bytes_max
    }

    /// Selects the emptiest segments for copying, if there is too much garbage. Their live values fit on the disk.
    pub(crate) fn victims(&self, census: &Census, pressure: Pressure) -> BTreeSet<u64> {
        let (segments, segment_bytes) = (self.segments(), self.segment_bytes());
        let mut candidates: Vec<&Counted> = census.sealed().filter(|segment| segment.is_wasteful()).collect();
        let mut survivors_max = segment_bytes;
        if pressure.excess() > 0 {
            // An export keeps the file of a removed segment, so copying that one would only take more space.
            candidates.retain(|segment| {
                segments.get(&segment.number).is_some_and(|file| Arc::strong_count(file) == 1)
            });
            survivors_max = (pressure.headroom / 4).clamp(segment_bytes, PASS_SEGMENTS_MAX * segment_bytes);
        }
        candidates.retain(|segment| segment.live <= pressure.room);
        candidates.sort_by_key(|segment| segment.live * 1000 / segment.bytes);
        let mut excess = pressure.excess().max(self.excess(census));
        let (mut victims, mut survivors) = (BTreeSet::new(), 0);
        for segment in candidates {
            survivors += segment.live;
            if excess == 0 || (survivors > survivors_max.min(pressure.room) && !victims.is_empty()) {
                break;
            }
            victims.insert(segment.number);
            excess = excess.saturating_sub(segment.garbage());
        }
        victims
    }

    /// The garbage that is too much on any disk.
    fn excess(&self, census: &Census) -> u64 {
        let all: u64 = census.sealed().map(|segment| segment.bytes).sum();
        let garbage: u64 = census.sealed().map(Counted::garbage).sum();
        if garbage < GARBAGE_SEGMENTS_MIN * self.segment_bytes() {
            return 0;
        }
        garbage.saturating_sub((all - garbage) * GARBAGE_PERCENT_MAX / (100 - GARBAGE_PERCENT_MAX))
    }

    /// Durably copies values to the segment for survivors and returns the new pointers. `None` stands for a
    /// value that is gone or unreadable; an unreadable one stays where it is, and so does its segment.
    pub(crate) fn copy(
        &self,
        places: &[(GroupFilter, ValuePointer)],
    ) -> io::Result<Vec<Option<ValuePointer>>> {
        let read = |(_, place): &(GroupFilter, ValuePointer)| {
            self.read(*place).unwrap_or_else(|error| {
                tracing::error!(segment = place.segment, offset = place.offset, %error, "a value cannot be read");
                None
            })
        };
        self.prefetch(places.iter().map(|(_, place)| *place), u64::MAX);
        let values: Vec<Option<Bytes>> = places.iter().map(read).collect();
        let present: Vec<_> = places
            .iter()
            .zip(&values)
            .filter_map(|((group, _), value)| Some((*group, value.as_deref()?)))
            .collect();
        let mut moved = self.append_copies(&present)?.into_iter();
        Ok(values.iter().map(|value| value.as_ref().and_then(|_| moved.next())).collect())
    }
}
