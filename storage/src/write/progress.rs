//! Counts of queued and finished writes, from which the caller measures the disk's delay on its own clock. Unlike the
//! duration of finished writes, they also show a write that never returns.

use crate::storage::Storage;
use crate::write::job::Work;

/// How far the writer has got. Writes finish in the order in which they were queued.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WriteProgress {
    /// The writes queued since the store was opened.
    pub queued: u64,
    /// How many of them have finished.
    pub finished: u64,
}

#[doc(hidden)]
impl Storage {
    /// How far the writer has got. Never waits for the disk.
    #[must_use]
    pub fn write_progress(&self) -> WriteProgress {
        self.queue().progress()
    }

    /// Queues a small synced write that changes no data, so that an idle disk is measured too.
    pub fn probe_disk(&self) {
        self.push(None, self.probe().map_or(Work::Barrier, Work::Probe));
    }
}
