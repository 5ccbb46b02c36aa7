//! Overwrites the garbage in segments with zeros, for secure deletes (broker/design/value-log.md).
//!
//! Garbage is every byte that no pointer refers to. That includes all stale copies of a block, whether
//! cleaning, a snapshot or a crash left them, so nothing has to track those. Segments are only appended to,
//! so garbage never becomes live again. A wipe skips the windows of a segment to which its groups have written nothing.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use rustix::fs::OFlags;

use super::buffer::ALIGNMENT;
use super::{ValuePointer, WriteMode};
use crate::gc::group_filter::GroupFilter;

/// The size of one read and write. The groups of the windows take 32 KiB of memory for each GiB of the log.
const WINDOW_BYTES: u64 = 256 << 10;
/// The live ranges that one scan of the pointers collects, which take 64 MiB.
const RANGES_MAX: usize = 4 << 20;

/// Held by a reader from before it reads a pointer until it has read the value, which is not overwritten
/// meanwhile.
#[derive(Clone, Default)]
pub(crate) struct ValuePin(Arc<()>);

/// Hands out pins, and reports when the older ones are dropped.
#[derive(Default)]
pub(crate) struct Pins(RwLock<(ValuePin, Vec<Weak<()>>)>);

impl Pins {
    pub(crate) fn pin(&self) -> ValuePin {
        self.0.read().0.clone()
    }

    /// Marks all existing pins as old.
    pub(crate) fn advance(&self) {
        let (current, old) = &mut *self.0.write();
        old.push(Arc::downgrade(&std::mem::take(current).0));
    }

    pub(crate) fn has_old(&self) -> bool {
        let (_, old) = &mut *self.0.write();
        old.retain(|pin| pin.strong_count() > 0);
        !old.is_empty()
    }
}

/// The groups that have bytes in each window of a segment.
#[derive(Default)]
pub(super) struct WindowGroups(Vec<GroupFilter>);

impl WindowGroups {
    /// For the bytes that an earlier process wrote.
    pub(super) fn unknown(bytes: u64) -> Self {
        Self(vec![GroupFilter::ALL; bytes.div_ceil(WINDOW_BYTES) as usize])
    }

    pub(super) fn add(&mut self, group: GroupFilter, bytes: Range<u64>) {
        let end = bytes.end.div_ceil(WINDOW_BYTES) as usize;
        if self.0.len() < end {
            self.0.resize(end, GroupFilter::default());
        }
        for groups in &mut self.0[window_of(bytes.start)..end] {
            *groups = *groups | group;
        }
    }

    fn get(&self, window: usize) -> GroupFilter {
        self.0.get(window).copied().unwrap_or_default()
    }

    /// After a wipe for `wiped`, its windows hold only live values. The last one may have been appended to meanwhile.
    fn keep_live(&mut self, map: &SegmentMap, wiped: GroupFilter) {
        for (window, groups) in self.0.iter_mut().enumerate().take(window_of(map.bytes)) {
            if groups.intersects(wiped) {
                *groups = map.live_groups.get(window);
            }
        }
    }
}

const fn window_of(offset: u64) -> usize {
    (offset / WINDOW_BYTES) as usize
}

/// The length and the live bytes of a segment. While both stay the same, it has no new garbage.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Usage {
    bytes: u64,
    live: u64,
}

/// The live ranges of one segment, which are ascending and disjoint once they are complete.
pub(crate) struct SegmentMap {
    bytes: u64,
    live: Vec<Range<u64>>,
    live_groups: WindowGroups,
}

/// Collects the live ranges of as many segments as fit in memory, lowest numbers first.
pub(crate) struct LiveRanges {
    segments: BTreeMap<u64, SegmentMap>,
    ranges: usize,
}

impl LiveRanges {
    /// Takes the lengths of the segments. The pointers to all values within them must be in the database.
    pub(crate) fn new(lengths: &BTreeMap<u64, u64>) -> Self {
        let map = |(number, bytes): (&u64, &u64)| {
            (*number, SegmentMap { bytes: *bytes, live: Vec::new(), live_groups: WindowGroups::default() })
        };
        Self { segments: lengths.iter().map(map).collect(), ranges: 0 }
    }

    pub(crate) fn add(&mut self, group: GroupFilter, pointer: ValuePointer) {
        let segment = self.segments.get_mut(&pointer.segment);
        let Some(segment) = segment.filter(|segment| pointer.offset < segment.bytes) else { return };
        let end = pointer.offset + u64::from(pointer.len);
        segment.live_groups.add(group, pointer.offset..end);
        match segment.live.last_mut() {
            Some(last) if last.end == pointer.offset => last.end = end,
            _ => {
                segment.live.push(pointer.offset..end);
                self.ranges += 1;
            }
        }
        if self.ranges > RANGES_MAX
            && self.segments.len() > 1
            && let Some((_, postponed)) = self.segments.pop_last()
        {
            self.ranges -= postponed.live.len();
        }
    }

    /// The segments whose ranges are complete.
    pub(crate) fn finish(mut self) -> BTreeMap<u64, SegmentMap> {
        for SegmentMap { live, .. } in self.segments.values_mut() {
            live.sort_unstable_by_key(|range| range.start);
            // A value with two pointers must count once, or new garbage could leave the usage unchanged.
            live.dedup_by(|next, range| {
                let overlaps = next.start < range.end;
                if overlaps {
                    range.end = range.end.max(next.end);
                }
                overlaps
            });
        }
        self.segments
    }
}

impl SegmentMap {
    pub(crate) fn usage(&self) -> Usage {
        Usage { bytes: self.bytes, live: self.live.iter().map(|range| range.end - range.start).sum() }
    }

    /// The garbage in ascending order, split so that no range crosses a window.
    fn garbage(&self) -> Vec<Range<u64>> {
        let mut garbage = Vec::new();
        // The header comes first.
        let mut at = ALIGNMENT as u64;
        for live in self.live.iter().chain([&(self.bytes..self.bytes)]) {
            while at < live.start {
                let end = live.start.min((at + 1).next_multiple_of(WINDOW_BYTES));
                garbage.push(at..end);
                at = end;
            }
            at = at.max(live.end);
        }
        garbage
    }
}

/// Durably overwrites the garbage in those windows of a segment file that have bytes of `groups`.
pub(super) fn wipe_file(
    path: &Path,
    writes: WriteMode,
    windows: &Mutex<WindowGroups>,
    map: &SegmentMap,
    groups: GroupFilter,
) -> io::Result<()> {
    let mut garbage = map.garbage();
    {
        let windows = windows.lock();
        garbage.retain(|range| windows.get(window_of(range.start)).intersects(groups));
    }
    if !garbage.is_empty() {
        overwrite(path, writes, &garbage)?;
    }
    windows.lock().keep_live(map, groups);
    Ok(())
}

/// Skips the ranges that are zeros already.
fn overwrite(path: &Path, writes: WriteMode, garbage: &[Range<u64>]) -> io::Result<()> {
    let open = |flags: OFlags| {
        let flags = i32::try_from(flags.bits()).unwrap_or(0);
        OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
    };
    let file = open(OFlags::empty())?;
    let length = file.metadata()?.len();
    // Dirty pages would race with the direct appends to the same file.
    let direct = open(OFlags::DIRECT).ok().filter(|_| writes == WriteMode::Synced);
    let mut memory = vec![0; WINDOW_BYTES as usize + ALIGNMENT];
    let aligned = memory.as_ptr().align_offset(ALIGNMENT);
    let buffer = &mut memory[aligned..];
    for window in garbage.chunk_by(|one, next| window_of(one.start) == window_of(next.start)) {
        // Direct I/O fails on some file systems, and at the end of a truncated file.
        if direct.as_ref().is_none_or(|direct| wipe_direct(direct, window, buffer).is_err()) {
            for range in window.iter().filter(|range| range.start < length) {
                let bytes = &mut buffer[..(range.end.min(length) - range.start) as usize];
                file.read_exact_at(bytes, range.start)?;
                if clear(bytes) {
                    file.write_all_at(bytes, range.start)?;
                }
            }
        }
    }
    file.sync_data()
}

/// Rewrites whole pages. Their live bytes stay the same, so a torn write harms none.
fn wipe_direct(file: &File, window: &[Range<u64>], buffer: &mut [u8]) -> io::Result<()> {
    let (Some(first), Some(last)) = (window.first(), window.last()) else { return Ok(()) };
    let start = first.start - first.start % ALIGNMENT as u64;
    let pages = &mut buffer[..((last.end - start) as usize).next_multiple_of(ALIGNMENT)];
    file.read_exact_at(pages, start)?;
    let mut is_changed = false;
    for range in window {
        is_changed |= clear(&mut pages[(range.start - start) as usize..(range.end - start) as usize]);
    }
    if is_changed { file.write_all_at(pages, start) } else { Ok(()) }
}

/// Sets the bytes to zero. Returns whether any was not.
fn clear(bytes: &mut [u8]) -> bool {
    const ZEROS: [u8; ALIGNMENT] = [0; ALIGNMENT];
    let is_changed = bytes.chunks(ALIGNMENT).any(|chunk| chunk != &ZEROS[..chunk.len()]);
    bytes.fill(0);
    is_changed
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn exactly_the_header_and_the_live_values_remain(
            values in prop::collection::vec((prop_oneof![1_u32..6000, 1_u32..700_000], any::<bool>()), 1..12),
            is_padded in any::<bool>(),
            writes in prop_oneof![Just(WriteMode::Synced), Just(WriteMode::Volatile)],
        ) {
            let mut expected = vec![7; ALIGNMENT];
            let mut pointers = Vec::new();
            for (len, is_live) in values {
                pointers.extend(is_live.then_some(ValuePointer { segment: 1, offset: expected.len() as u64, len }));
                expected.extend(vec![if is_live { 7 } else { 0 }; len as usize]);
            }
            if is_padded {
                expected.resize(expected.len().next_multiple_of(ALIGNMENT), 0);
            }
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), vec![7; expected.len()]).unwrap();
            let mut live = LiveRanges::new(&BTreeMap::from([(1, expected.len() as u64)]));
            pointers.into_iter().rev().for_each(|pointer| live.add(GroupFilter::ALL, pointer));
            let windows = Mutex::new(WindowGroups::unknown(expected.len() as u64));

            wipe_file(file.path(), writes, &windows, &live.finish()[&1], GroupFilter::ALL).unwrap();

            prop_assert!(std::fs::read(file.path()).unwrap() == expected);
        }
    }

    #[test]
    fn a_value_with_two_pointers_counts_once() {
        let usage = |offsets: &[u64]| {
            let mut live = LiveRanges::new(&BTreeMap::from([(1, 300)]));
            offsets.iter().for_each(|offset| {
                live.add(GroupFilter::ALL, ValuePointer { segment: 1, offset: *offset, len: 100 })
            });
            live.finish()[&1].usage()
        };

        assert_eq!(usage(&[100, 200, 200]), usage(&[100, 200]));
        assert_ne!(usage(&[200, 200]), usage(&[100, 200]));
    }

    #[test]
    fn only_pins_from_before_an_advance_are_old() {
        let pins = Pins::default();
        let before = pins.pin();
        pins.advance();
        pins.advance();
        let _after = pins.pin();
        assert!(pins.has_old());

        drop(before);

        assert!(!pins.has_old());
    }
}
