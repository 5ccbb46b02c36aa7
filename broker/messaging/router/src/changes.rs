//! A log of recent interest changes, so that publishers keep their cached routes when unrelated subjects
//! change.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

/// The latest interest changes in all accounts.
#[derive(Default)]
pub(crate) struct InterestLog {
    /// The total number of changes.
    count: AtomicU64,
    /// The filters of the latest ones, the newest last.
    latest: RwLock<VecDeque<Vec<u8>>>,
}

impl InterestLog {
    /// The total number of changes. Cached routes are valid while it is unchanged.
    #[inline]
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Records that interest in these filters changed. Call it after updating the table, so that a reader of
    /// the new count sees the new table.
    pub(crate) fn add<'a>(&self, filters: impl IntoIterator<Item = &'a [u8]>) {
        let mut latest = self.latest.write();
        let mut added = 0;
        for filter in filters {
            if added == LATEST as u64 {
                // More changes than the log holds.
                latest.clear();
                added += 1;
                break;
            }
            // Reuse the oldest entry's allocation.
            let oldest = if latest.len() < LATEST { None } else { latest.pop_front() };
            let mut newest = oldest.unwrap_or_default();
            newest.clear();
            newest.extend_from_slice(filter);
            latest.push_back(newest);
            added += 1;
        }
        self.count.fetch_add(added, Ordering::AcqRel);
    }

    /// Invalidates all cached routes.
    pub(crate) fn invalidate_all(&self) {
        let mut latest = self.latest.write();
        latest.clear();
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the current count if there were at most `worth` changes since count `known`, all are still in
    /// the log, and `is_harmless` accepts each.
    pub(crate) fn skip_unrelated(
        &self,
        known: u64,
        worth: usize,
        mut is_harmless: impl FnMut(&[u8]) -> bool,
    ) -> Option<u64> {
        let latest = self.latest.read();
        let count = self.count();
        let missed = usize::try_from(count.checked_sub(known)?).ok().filter(|missed| *missed <= worth)?;
        let first = latest.len().checked_sub(missed)?;
        latest.range(first..).all(|filter| is_harmless(filter)).then_some(count)
    }
}

/// With more changes than this between two reads, a publisher looks up all routes again.
const LATEST: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_missed_more_than_the_log_holds_is_invalidated() {
        let changes = InterestLog::default();
        let known = changes.count();
        let since = |known| changes.skip_unrelated(known, usize::MAX, |filter| filter != b"a.1");

        changes.add((2..=LATEST + 1).map(|_| &b"a.2"[..]));
        assert_eq!(since(known), Some(LATEST as u64));
        changes.add([&b"b"[..]]);
        assert_eq!((since(known), since(known + 1)), (None, Some(LATEST as u64 + 1)));

        let known = changes.count();
        changes.add([&b"a.1"[..]]);
        assert_eq!((since(known), since(known + 1)), (None, Some(known + 1)));
        changes.invalidate_all();
        changes.add([&b"b"[..]]);
        assert_eq!((since(known + 1), since(known + 2)), (None, Some(known + 3)));
    }
}
