//! The sync mark: a file next to the database that records how far it was synced.
//!
//! RocksDB replays its write-ahead log up to the first invalid record. That is correct after a power failure,
//! because what follows was never synced. But a log that was truncated or corrupted later looks the same, and
//! acknowledged messages would be lost silently. This file holds the engine's sequence number of the last
//! synced write. A database that recovers to a lower number has lost acknowledged writes.
//!
//! The file itself is not synced, and it is written after the callbacks of the write have run. After a power
//! failure, or a kill at that point, it is stale, which only weakens the check. Its purpose is to detect
//! later truncation or corruption.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use levee_protocol::reader::ByteReader;

use crate::checksummed::{append_checksum, strip_checksum};

pub(crate) struct SyncMark {
    file: File,
}

impl SyncMark {
    /// Opens the mark for writing, and creates it if it is missing.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        File::options().write(true).create(true).truncate(false).open(path).map(|file| Self { file })
    }

    /// The sequence number in the mark; 0 if there is none.
    pub(crate) fn read(path: &Path) -> io::Result<u64> {
        let mut bytes = Vec::new();
        match File::open(path) {
            Ok(file) => _ = file.take(64).read_to_end(&mut bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        // After a power failure, a file may have its length but only zeros as content.
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(0);
        }
        strip_checksum(&bytes)
            .and_then(|value| ByteReader::new(value).u64_le())
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the sync mark is corrupt"))
    }

    /// Records that everything up to `sequence` is on stable storage.
    pub(crate) fn advance(&self, sequence: u64) -> io::Result<()> {
        self.file.write_all_at(&append_checksum(sequence.to_le_bytes().to_vec()), 0)
    }
}
