//! Opening a store in two steps, so that a refused start leaves its directory as it was.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use levee_protocol::ids::GroupId;

use crate::blocks::buffer_pool::BufferPool;
use crate::engine::Engine;
use crate::engine::memory::MemoryDisk;
use crate::engine::rocks::{self, Damage, Gap, RocksEngine, Verdict};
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
    damage: Option<Damage>,
}

impl VerifiedStore {
    /// Checks the store in `dir` without changing anything. Refuses a directory that a running process holds,
    /// one of a newer release, and one that cannot be opened or has lost synced writes, unless
    /// [`Options::has_peers`] allows setting it aside.
    ///
    /// `inspect` adds the caller's own checks, on a store that discards writes and must not be kept. It is
    /// not called for an empty store, for one that has lost the meta group, nor for one whose state is known
    /// only after it is mended.
    pub fn verify<E: From<Error>>(
        dir: &Path,
        options: Options,
        inspect: impl FnOnce(&Arc<Storage>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let lock = DirectoryLock::existing(dir)?;
        version::check_file(dir)?;
        let (gap, damage) = match rocks::verify(dir, &options)? {
            Verdict::Empty => (None, None),
            Verdict::Torn(gap) => (Some(gap), None),
            Verdict::Damaged(damage, gap) => (gap, Some(damage)),
            Verdict::Intact(engine) => (None, try_out(dir, Arc::new(*engine), &options, inspect)?),
        };
        Ok(Self { dir: dir.to_path_buf(), options, lock, gap, damage })
    }

    /// Recovers, salvages, replaces or creates the store.
    pub fn open(self) -> Result<Arc<Storage>, Error> {
        let Self { dir, options, lock, gap, damage } = self;
        let lock = match lock {
            Some(lock) => lock.claim(),
            None => DirectoryLock::acquire(&dir),
        }?;
        if let Some(gap) = gap {
            rocks::close_gap(&dir, &gap)?;
        }
        if let Some(damage) = damage {
            rocks::mend(&dir, damage, &options)?;
        }
        let memory = Arc::<BufferPool>::default();
        let engine = Arc::new(RocksEngine::open(&dir, &options, &memory)?);
        Storage::start(engine, &options, memory, Some(lock), None)
    }
}

/// Runs the caller's checks. They read rows that nothing has read before, so they may reveal damage.
fn try_out<E: From<Error>>(
    dir: &Path,
    engine: Arc<dyn Engine>,
    options: &Options,
    inspect: impl FnOnce(&Arc<Storage>) -> Result<(), E>,
) -> Result<Option<Damage>, E> {
    // The in-memory disk only selects the inline writer, which needs no thread.
    let started = Storage::start(Arc::clone(&engine), options, Arc::default(), None, Some(MemoryDisk::new()));
    let inspected =
        started.map_err(E::from).and_then(|storage| match storage.check_not_lost(GroupId::META) {
            Ok(()) => inspect(&storage),
            Err(_) if options.has_peers => Ok(()),
            Err(_) => Err(rocks::only_copy(dir, "the list of streams has lost rows").into()),
        });
    if engine.rocks().is_some_and(RocksEngine::has_met_corruption) {
        return Ok(Some(Damage::Tables));
    }
    inspected.map(|()| None)
}
