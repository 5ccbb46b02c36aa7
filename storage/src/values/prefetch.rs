//! Loads the pages of given values into the page cache, and no others.

use std::ops::Range;

use super::buffer::ALIGNMENT;
use super::{ValueLog, ValuePointer};

const PAGE_BYTES: u64 = ALIGNMENT as u64;
/// The kernel may cut a request down to the device's read-ahead size, which is this by default.
const REQUEST_BYTES_MAX: u64 = 128 << 10;

impl ValueLog {
    /// Starts to read values until their pages reach `bytes_max`. Neighbors share a request.
    pub(crate) fn prefetch(&self, places: impl Iterator<Item = ValuePointer>, bytes_max: u64) {
        let segments = self.segments();
        let is_buffered = |place: &ValuePointer| {
            segments
                .get(&place.segment)
                .is_some_and(|segment| segment.holds(*place) && !segment.is_read_directly(*place))
        };
        for (number, pages) in extents(places.filter(is_buffered), bytes_max) {
            for start in pages.clone().step_by(REQUEST_BYTES_MAX as usize) {
                segments[&number].prefetch(start..pages.end.min(start + REQUEST_BYTES_MAX));
            }
        }
    }
}

/// The runs of pages that hold the values, each with its segment.
fn extents(places: impl Iterator<Item = ValuePointer>, bytes_max: u64) -> Vec<(u64, Range<u64>)> {
    let mut extents: Vec<(u64, Range<u64>)> = Vec::new();
    let mut bytes = 0;
    for place in places {
        let (start, end) = (place.offset / PAGE_BYTES * PAGE_BYTES, place.end().next_multiple_of(PAGE_BYTES));
        match extents.last_mut() {
            Some((segment, pages))
                if *segment == place.segment && (pages.start..=pages.end).contains(&start) =>
            {
                bytes += end.saturating_sub(pages.end);
                pages.end = pages.end.max(end);
            }
            _ => {
                bytes += end - start;
                extents.push((place.segment, start..end));
            }
        }
        if bytes >= bytes_max {
            break;
        }
    }
    extents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pages_of_the_values_are_read_up_to_the_limit() {
        let places = [(1, 4096), (1, 8100), (1, 41_000), (2, 41_200), (2, 90_000)];
        let places = places.into_iter().map(|(segment, offset)| ValuePointer { segment, offset, len: 200 });

        assert_eq!(extents(places, 16_384), [(1, 4096..12_288), (1, 40_960..45_056), (2, 40_960..45_056)]);
    }
}
