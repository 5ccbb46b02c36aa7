//! Verifies RocksDB's own files in bounded steps, and repairs what it finds (broker/design/corruption.md).

use std::sync::Arc;

use crate::engine::rocks::ScrubPosition;
use crate::error::Error;
use crate::storage::Storage;

/// One pass over the write-ahead log, the MANIFEST and the table files that exist when it starts.
pub struct FileScrub {
    storage: Arc<Storage>,
    position: ScrubPosition,
}

/// The outcome of one step of a [`FileScrub`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct FileProgress {
    /// The bytes of files that this step covered.
    pub bytes: u64,
    /// The bytes of the whole pass.
    pub bytes_total: u64,
    /// Whether the pass is complete.
    pub is_done: bool,
    /// The damaged files that this step found and replaced, described without paths. Groups that lost rows
    /// with them are reported to [`Storage::on_loss`].
    pub repaired: Vec<String>,
}

impl Storage {
    /// Starts a pass over RocksDB's files. Reads nothing yet.
    #[must_use]
    pub fn scrub_files(self: &Arc<Self>) -> FileScrub {
        FileScrub { storage: Arc::clone(self), position: ScrubPosition::default() }
    }
}

impl FileScrub {
    /// Blocks while it verifies about `bytes_max`. The first step reads the whole write-ahead log, usually 16
    /// to 32 MiB, and a step that finds damage lasts until it is repaired.
    pub fn step(&mut self, bytes_max: u64) -> Result<FileProgress, Error> {
        match self.storage.engine().rocks() {
            Some(rocks) => rocks.scrub(&mut self.position, bytes_max),
            None => Ok(FileProgress { is_done: true, ..FileProgress::default() }),
        }
    }
}
