//! Detects segment files that another program or the file system has deleted or truncated.

use std::io;
use std::sync::atomic::Ordering;

use super::ValueLog;

impl ValueLog {
    /// Keeps new values out of this segment, and its number from being reused.
    pub(crate) fn retire(&self, number: u64) {
        self.next_segment.fetch_max(number.saturating_add(1), Ordering::Relaxed);
        if let Some(segment) = self.segments().get(&number) {
            segment.retire();
        }
    }

    /// Keeps new values out of all segments that exist, and out of all numbers below this one. Call it before any append.
    pub(crate) fn begin_at(&self, number: u64) {
        self.next_segment.fetch_max(number, Ordering::Relaxed);
        self.appenders().for_each(|appender| *appender.lock() = None);
    }

    /// Retires the segments whose files were deleted or truncated since the last call, and returns their
    /// numbers.
    pub(crate) fn retire_harmed(&self) -> io::Result<Vec<u64>> {
        let mut harmed = Vec::new();
        for segment in self.segments().values() {
            let Some(fate) = segment.check_file()? else { continue };
            tracing::error!("value log segment {} was {fate}", segment.number);
            segment.retire();
            harmed.push(segment.number);
        }
        Ok(harmed)
    }
}
