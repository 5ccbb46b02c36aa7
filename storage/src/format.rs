//! The layout of a store directory, and the lock that gives one process exclusive access.
//!
//! ```text
//! <dir>/LEVEE    locked while in use; names the holder
//! <dir>/format   the format version (version.rs)
//! <dir>/synced   how far the disk was synced (mark.rs)
//! <dir>/boot     the boot token, once a log has had early appends (boot.rs)
//! <dir>/db/      RocksDB; after a salvage `db.<n>`, until the next start (engine/rocks/salvage/directories.rs)
//! <dir>/values/  segments of the value log (values/segment.rs)
//! <dir>/raft-state   identity, votes and log ends, in case the store is set aside (engine/rocks/state_file.rs)
//! <dir>/store-key, store-key.copy   the wrapped key of an encrypted store (encryption/key_file.rs)
//! <dir>/encrypting/, encrypted/     its copy, while a store is converted (encryption/conversion.rs)
//! <dir>/set-aside/   damaged stores and table files (engine/rocks/salvage/set_aside.rs)
//! ```
//!
//! nats-server keeps its streams in the same directory, under `<dir>/<account>/streams/<stream>/`. They are
//! left untouched, and a server does not start beside them.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::engine::rocks::LOCK_TIMEOUT;
use crate::error::Error;
use crate::write::space::now;

const LOCK_FILE: &str = "LEVEE";
/// The prefix of the lock file's content while it is locked.
const HOLDER: &str = "process";
/// The mode of a directory that only its owner may enter.
const PRIVATE: u32 = 0o700;
/// The permission bits for group and others.
const OTHERS: u32 = 0o077;

/// An exclusive lock on a directory. The OS releases it when the process exits, even by a crash.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    file: File,
    dir: PathBuf,
}

impl DirectoryLock {
    /// Creates the directory if it is missing, locks it and claims it.
    pub(crate) fn acquire(dir: &Path) -> Result<Self, Error> {
        let broken = |error| unusable(dir, &error);
        DirBuilder::new().recursive(true).mode(PRIVATE).create(dir).map_err(broken)?;
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(dir.join(LOCK_FILE));
        Self::lock(dir, file.map_err(broken)?)?.claim()
    }

    /// Locks a directory without changing it. `None` if it has no lock file, so that no process holds it.
    pub(crate) fn existing(dir: &Path) -> Result<Option<Self>, Error> {
        match File::options().read(true).write(true).open(dir.join(LOCK_FILE)) {
            Ok(file) => Self::lock(dir, file).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unusable(dir, &error)),
        }
    }

    fn lock(dir: &Path, mut file: File) -> Result<Self, Error> {
        let started = now();
        loop {
            match file.try_lock() {
                Ok(()) => break,
                // A process that was just killed may not be gone yet.
                Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(LOCK_TIMEOUT / 10);
                }
                Err(TryLockError::WouldBlock) => {
                    let mut holder = String::new();
                    let _ = Read::by_ref(&mut file).take(200).read_to_string(&mut holder);
                    let holder = if holder.trim().is_empty() { "another process".into() } else { holder };
                    return Err(Error::InUse { dir: dir.to_path_buf(), holder: holder.trim().to_owned() });
                }
                Err(TryLockError::Error(error)) => return Err(unusable(dir, &error)),
            }
        }
        Ok(Self { file, dir: dir.to_path_buf() })
    }

    /// Closes the directory to other users and names this process in the lock file.
    pub(crate) fn claim(mut self) -> Result<Self, Error> {
        make_private(&self.dir).map_err(|error| unusable(&self.dir, &error))?;
        // Only for the error message of another process; nothing depends on it.
        let _ = self.file.set_len(0);
        let _ = self.file.rewind();
        let _ = writeln!(self.file, "{HOLDER} {}", std::process::id());
        Ok(self)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Opens a second handle to the lock file, without the lock.
    pub(crate) fn probe(&self) -> Result<Probe, Error> {
        let opened = File::options().write(true).open(self.dir.join(LOCK_FILE));
        opened.map(Probe).map_err(|error| unusable(&self.dir, &error))
    }
}

/// Checks whether the disk of a store responds.
pub(crate) struct Probe(File);

impl Probe {
    /// Rewrites existing bytes and syncs them. Returns on success or failure: either shows that the disk
    /// responds.
    pub(crate) fn write_and_sync(&self) {
        let _ = self.0.write_all_at(HOLDER.as_bytes(), 0).and_then(|()| self.0.sync_data());
    }
}

fn unusable(dir: &Path, error: &io::Error) -> Error {
    Error::Open { dir: dir.to_path_buf(), reason: error.to_string() }
}

/// Denies other users access to the directory, so that the files below it may have any mode. Parent
/// directories are left unchanged, as with nats-server.
fn make_private(dir: &Path) -> io::Result<()> {
    let mut permissions = std::fs::metadata(dir)?.permissions();
    if permissions.mode() & OTHERS != 0 {
        permissions.set_mode(permissions.mode() & !OTHERS);
        if let Err(error) = std::fs::set_permissions(dir, permissions) {
            tracing::warn!(
                "other users of this machine may read the messages in {}, and that can't be changed: {error}",
                dir.display()
            );
        }
    }
    Ok(())
}

/// Counts the streams that nats-server has stored in `dir`. Levee neither reads nor changes them.
#[must_use]
pub fn streams_of_nats_server(dir: &Path) -> usize {
    let accounts = std::fs::read_dir(dir).into_iter().flatten().flatten();
    accounts.flat_map(|account| std::fs::read_dir(account.path().join("streams"))).flatten().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probing_the_disk_leaves_the_lock_file_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::acquire(dir.path()).unwrap();
        let holder = || std::fs::read_to_string(dir.path().join(LOCK_FILE)).unwrap();
        let before = holder();

        lock.probe().unwrap().write_and_sync();

        assert_eq!(holder(), before);
    }

    #[test]
    fn a_store_is_closed_to_other_users_and_its_parent_directory_is_unchanged() {
        let mode = |dir: &Path| std::fs::metadata(dir).unwrap().permissions().mode() & 0o777;
        let parent = tempfile::tempdir().unwrap();
        let [new, open] = ["new", "open"].map(|name| parent.path().join(name));
        std::fs::create_dir(&open).unwrap();
        for dir in [parent.path(), &open] {
            std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).unwrap();
        }

        let _held = [&new, &open].map(|dir| DirectoryLock::acquire(dir).unwrap());

        assert_eq!((mode(&new), mode(&open), mode(parent.path())), (0o700, 0o700, 0o755));
    }

    #[test]
    fn streams_that_nats_server_left_are_seen_and_our_own_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let _ours = DirectoryLock::acquire(dir.path()).unwrap();
        assert_eq!(streams_of_nats_server(dir.path()), 0);

        for theirs in
            ["$G/streams/ORDERS/msgs", "$G/streams/BILLS", "SHOP/streams/ORDERS", "$SYS/_js_/_meta_"]
        {
            std::fs::create_dir_all(dir.path().join(theirs)).unwrap();
        }

        assert_eq!(streams_of_nats_server(dir.path()), 3);
    }

    #[test]
    fn a_locked_directory_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let held = DirectoryLock::acquire(dir.path()).unwrap();

        let refused = DirectoryLock::acquire(dir.path()).unwrap_err().to_string();

        assert!(refused.contains(&dir.path().display().to_string()), "{refused}");
        assert!(refused.contains(&format!("process {}", std::process::id())), "{refused}");
        drop(held);
        DirectoryLock::acquire(dir.path()).unwrap();
    }
}
