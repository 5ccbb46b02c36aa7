//! Counts of queued and finished writes, from which the caller measures the disk's delay on its own clock. Unlike the
//! duration of finished writes, they also show a write that never returns.

use crate::storage::Storage;
use crate::write::job::Work;
use crate::write::watchdog::Watchdog;

/// How far a series of writes has got. They finish in the order in which they were queued.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct WriteProgress {
    /// The writes queued since the store was opened.
    pub queued: u64,
    /// How many of them have finished.
    pub finished: u64,
}

impl Storage {
    /// The progress of the writer, and that of the probes. Never waits for the disk.
    #[must_use]
    pub fn write_progress(&self) -> [WriteProgress; 2] {
        [self.queue().progress(), self.watchdog().map(Watchdog::probes).unwrap_or_default()]
    }

    /// Starts a small synced write that changes no data, so that an idle disk is measured too. The last one must have finished.
    pub fn probe_disk(&self) {
        match self.watchdog() {
            Some(watchdog) => watchdog.start_probe(),
            None => self.push(None, Work::Barrier),
        }
    }
}
