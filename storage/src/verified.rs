//! Opening a store in two steps, so that a refused start leaves its directory as it was.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use levee_protocol::ids::GroupId;

use crate::blocks::buffer_pool::{BufferPool, FREE_BYTES_MAX};
use crate::encryption::{Encryption, StoreKey, conversion, marker};
use crate::engine::Engine;
use crate::engine::memory::MemoryDisk;
use crate::engine::rocks::{self, Damage, RocksEngine, Tear, Verdict};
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
    /// `None` if the store is not encrypted yet.
    key: Option<StoreKey>,
    repairs: Repairs,
}

impl VerifiedStore {
    /// Checks the store in `dir` without changing anything. Refuses a directory that a running process holds,
    /// one of a newer release, one that the configured keys do not open, and one that cannot be opened or has lost
    /// synced writes, unless [`Options::has_peers`] allows setting it aside.
    ///
    /// `inspect` adds the caller's own checks, on a store that discards writes and must not be kept. It is
    /// not called for an empty store, for one that has lost the meta group, nor for one whose state is known
    /// only after it is mended.
    pub fn verify<E: From<Error>>(
        dir: &Path,
        options: Options,
        inspect: impl FnOnce(&Arc<Storage>) -> Result<(), E>,
    ) -> Result<Self, E> {
        rocks::check_library(dir)?;
        let lock = DirectoryLock::existing(dir)?;
        version::check_file(dir)?;
        let mut key = StoreKey::unlock(dir, options.encryption.as_ref())?;
        let mut repairs = Repairs::default();
        // Otherwise the store is spread over two directories, and `open` verifies it after joining them.
        if conversion::committed(dir).is_none() {
            let verdict = rocks::verify(dir, &options)?;
            if let Some(encryption) = options.encryption.as_ref().filter(|_| key.is_none()) {
                key = plan_encryption(dir, &verdict, &options, encryption)?;
            }
            repairs = Repairs::find(dir, verdict, &options, key.as_ref(), inspect)?;
        }
        Ok(Self { dir: dir.to_path_buf(), options, lock, key, repairs })
    }

    /// Recovers, salvages, replaces, encrypts or creates the store.
    pub fn open(self) -> Result<Arc<Storage>, Error> {
        let Self { dir, options, lock, mut key, mut repairs } = self;
        let lock = match lock {
            Some(lock) => lock.claim(),
            None => DirectoryLock::acquire(&dir),
        }?;
        if conversion::resume(&dir)? {
            let verdict = rocks::verify(&dir, &options)?;
            repairs = Repairs::find(&dir, verdict, &options, key.as_ref(), |_| Ok::<(), Error>(()))?;
        }
        if let Some(tear) = repairs.tear {
            rocks::truncate_at_tear(&dir, &tear)?;
        }
        if let Some(damage) = repairs.damage {
            rocks::mend(&dir, damage, &options)?;
        }
        match (&key, &options.encryption) {
            (Some(key), _) => key.save(&dir)?,
            (None, Some(encryption)) => key = Some(conversion::convert(&dir, &options, encryption)?),
            (None, None) => {}
        }
        let memory =
            Arc::new(BufferPool::new((options.tail_bytes / 2).min(FREE_BYTES_MAX * options.scale())));
        let engine = Arc::new(RocksEngine::open(&dir, &options, &memory)?);
        Storage::start(with_key(&dir, engine, key.as_ref(), &memory)?, &options, memory, Some(lock), None)
    }
}

/// What must be done before a store can be opened.
#[derive(Debug, Default)]
struct Repairs {
    tear: Option<Tear>,
    damage: Option<Damage>,
}

impl Repairs {
    fn find<E: From<Error>>(
        dir: &Path,
        verdict: Verdict,
        options: &Options,
        key: Option<&StoreKey>,
        inspect: impl FnOnce(&Arc<Storage>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let (tear, damage) = match verdict {
            Verdict::Empty => (None, None),
            Verdict::Torn(tear) => (Some(tear), None),
            Verdict::Damaged(damage, tear) => (tear, Some(damage)),
            Verdict::Intact(engine) => (None, try_out(dir, Arc::new(*engine), options, key, inspect)?),
        };
        if damage.is_some() && key.is_none() && options.encryption.is_some() {
            return Err(conversion::damaged(dir).into());
        }
        Ok(Self { tear, damage })
    }
}

/// For a store that has no key file yet: returns the key of an empty one, and checks that any other can be converted.
fn plan_encryption(
    dir: &Path,
    verdict: &Verdict,
    options: &Options,
    encryption: &Encryption,
) -> Result<Option<StoreKey>, Error> {
    if let Verdict::Intact(engine) = verdict
        && let Some(plain) = engine.rocks()
    {
        marker::check(dir, plain, None)?;
        conversion::check_store(dir, plain, options)?;
    }
    conversion::check_directory(dir)?;
    matches!(verdict, Verdict::Empty).then(|| StoreKey::generate(encryption)).transpose()
}

/// Checks that `key` is that of the database, and returns the engine to read it with.
fn with_key(
    dir: &Path,
    engine: Arc<dyn Engine>,
    key: Option<&StoreKey>,
    memory: &Arc<BufferPool>,
) -> Result<Arc<dyn Engine>, Error> {
    marker::establish(dir, &*engine, key)?;
    Ok(match key {
        Some(key) => key.wrap_engine(engine, memory),
        None => engine,
    })
}

/// Runs the caller's checks. They read rows that nothing has read before, so they may reveal damage.
fn try_out<E: From<Error>>(
    dir: &Path,
    engine: Arc<dyn Engine>,
    options: &Options,
    key: Option<&StoreKey>,
    inspect: impl FnOnce(&Arc<Storage>) -> Result<(), E>,
) -> Result<Option<Damage>, E> {
    // The in-memory disk only selects the inline writer, which needs no thread.
    let started = with_key(dir, Arc::clone(&engine), key, &Arc::default())
        .and_then(|engine| Storage::start(engine, options, Arc::default(), None, Some(MemoryDisk::new())));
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
