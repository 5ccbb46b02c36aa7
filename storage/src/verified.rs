//! Opening a store in two steps, so that a refused start leaves its directory as it was.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::blocks::buffer_pool::BufferPool;
use crate::engine::memory::MemoryDisk;
use crate::engine::rocks::{self, Gap, RocksEngine, Verdict};
use crate::error::Error;
use crate::format::DirectoryLock;
use crate::options::Options;
use crate::storage::Storage;
use crate::version;

/// A store directory that passed all checks and has not been written to. Other processes are locked out of
/// it.
#[derive(Debug)]
pub struct VerifiedStore {
    dir: PathBuf,
    options: Options,
    /// `None` if the directory has no lock file yet.
    lock: Option<DirectoryLock>,
    gap: Option<Gap>,
}

impl VerifiedStore {
    /// Checks the store in `dir` without changing anything. Refuses a directory that a running process holds,
    /// one of a newer release, and one that is corrupt or has lost synced writes.
    ///
    /// `inspect` adds the caller's own checks, on a store that discards writes and must not be kept. It is
    /// not called for an empty store, nor for one whose state is known only after a torn write-ahead log is
    /// truncated.
    pub fn verify<E: From<Error>>(
        dir: &Path,
        options: Options,
        inspect: impl FnOnce(&Arc<Storage>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let lock = DirectoryLock::existing(dir)?;
        version::check_file(dir)?;
        let gap = match rocks::verify(dir, &options)? {
            Verdict::Empty => None,
            Verdict::Torn(gap) => Some(gap),
            Verdict::Intact(engine) => {
                // The in-memory disk only selects the inline writer, which needs no thread.
                let inline = Some(MemoryDisk::new());
                inspect(&Storage::start(Arc::new(*engine), &options, Arc::default(), None, inline)?)?;
                None
            }
        };
        Ok(Self { dir: dir.to_path_buf(), options, lock, gap })
    }

    /// Recovers or creates the store.
    pub fn open(self) -> Result<Arc<Storage>, Error> {
        let Self { dir, options, lock, gap } = self;
        let lock = match lock {
            Some(lock) => lock.claim(),
            None => DirectoryLock::acquire(&dir),
        }?;
        if let Some(gap) = gap {
            rocks::close_gap(&dir, &gap)?;
        }
        let memory = Arc::<BufferPool>::default();
        let engine = Arc::new(RocksEngine::open(&dir, &options, &memory)?);
        Storage::start(engine, &options, memory, Some(lock), None)
    }
}
