//! The approximate size of any range of a log, without reading it.
//!
//! Hot path: a few additions per entry.

use std::collections::VecDeque;

/// The most bytes between two marks, unless they are one entry. Sizes in between are interpolated.
const MARK_BYTES: u64 = 256 << 10;
/// The approximate size of an entry's key and row, without its payload.
const ROW_BYTES: u64 = 64;

/// Running totals at some indexes of a log. The last mark is at its end.
#[derive(Debug, Default)]
pub(crate) struct Sizes(VecDeque<Mark>);

#[derive(Clone, Copy, Debug)]
struct Mark {
    index: u64,
    /// The bytes of the entries before `index`.
    bytes: u64,
}

impl Sizes {
    /// Counts an entry. It replaces those from `index` on, and entries that it skips count as empty.
    pub(crate) fn push(&mut self, index: u64, payload_bytes: u64) {
        let bytes = self.before(index);
        let after = bytes + payload_bytes + ROW_BYTES;
        if self.0.back().is_none_or(|last| last.index != index) {
            self.0.truncate(self.0.partition_point(|mark| mark.index < index));
            self.0.push_back(Mark { index, bytes });
        } else if self.0.iter().nth_back(1).is_some_and(|mark| after - mark.bytes <= MARK_BYTES) {
            self.0.pop_back();
        }
        self.0.push_back(Mark { index: index + 1, bytes: after });
    }

    /// Drops the entries before `first`.
    pub(crate) fn purge_before(&mut self, first: u64) {
        let bytes = self.before(first);
        self.0.drain(..self.0.partition_point(|mark| mark.index <= first));
        self.0.push_front(Mark { index: first, bytes });
        self.0.shrink_to(2 * self.0.len());
    }

    /// The bytes of the entries in `from..to`.
    pub(crate) fn between(&self, from: u64, to: u64) -> u64 {
        self.before(to).saturating_sub(self.before(from))
    }

    fn before(&self, index: u64) -> u64 {
        let Some(last) = self.0.back() else { return 0 };
        if index >= last.index {
            return last.bytes;
        }
        let at = self.0.partition_point(|mark| mark.index <= index);
        let (below, above) = (self.0[at.saturating_sub(1)], self.0[at]);
        let part = (above.bytes - below.bytes) * index.saturating_sub(below.index);
        below.bytes + part.checked_div(above.index - below.index).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose entries take 1000 bytes each.
    fn filled(entries: u64) -> Sizes {
        let mut sizes = Sizes::default();
        (0..entries).for_each(|index| sizes.push(index, 1000 - ROW_BYTES));
        sizes
    }

    #[test]
    fn any_range_is_measured_from_a_few_marks() {
        let mut sizes = filled(10_000);
        sizes.push(10_000, (1 << 20) - ROW_BYTES);

        assert_eq!(sizes.between(17, 9017), 9_000_000);
        assert_eq!(sizes.between(10_000, u64::MAX), 1 << 20);
        assert_eq!(sizes.between(9, 5), 0);
        assert!(sizes.0.len() < 50, "{} marks", sizes.0.len());
    }

    #[test]
    fn purged_truncated_and_skipped_entries_do_not_count() {
        let mut sizes = filled(1000);

        sizes.purge_before(400);
        assert_eq!(sizes.between(0, u64::MAX), 600_000);
        sizes.push(900, 1000 - ROW_BYTES);
        assert_eq!(sizes.between(0, u64::MAX), 501_000);
        sizes.push(5000, 1000 - ROW_BYTES);
        assert_eq!(sizes.between(901, u64::MAX), 1000);
        sizes.purge_before(6000);
        assert_eq!(sizes.between(0, u64::MAX), 0);
    }
}
