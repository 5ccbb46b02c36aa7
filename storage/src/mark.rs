//! How far the disk was synced, noted beside the database.
//!
//! RocksDB replays its write-ahead log up to the first record that does not check out. After a power cut that is
//! right: what follows was never synced. But a log that was cut or damaged later looks the same, and acknowledged
//! messages would be gone without a word. This file holds the engine's sequence number after the last synced write;
//! a database that comes up behind it has lost something it had promised.
//!
//! The file itself is not synced, and it is written after those who waited for the sync were told: after losing power, or
//! a kill at that moment, it is old, which only makes the check weaker. A log that was cut or damaged since is what it is
//! for.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::sealed::{Fields, seal, unseal};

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
        // A file system that lost power may know the length of a file and none of its bytes.
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(0);
        }
        unseal(&bytes)
            .and_then(|value| Fields(value).u64())
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the mark of the last sync is damaged"))
    }

    /// Everything up to `sequence` is on stable storage.
    pub(crate) fn advance(&self, sequence: u64) -> io::Result<()> {
        self.file.write_all_at(&seal(sequence.to_le_bytes().to_vec()), 0)
    }
}
