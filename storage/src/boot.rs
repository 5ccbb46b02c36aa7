//! Tells whether unsynced writes of an earlier process may have been lost (broker/design/early-acks.md).
//!
//! The kernel keeps such writes when a process is killed. A log with unsynced writes stores a *boot token*, and the next process
//! trusts it only if the file `<dir>/boot` has that token or a later one:
//!
//! ```text
//! token := kernel's boot id | time of the file's creation | stamp u64
//! ```
//!
//! A reboot changes the boot id, and a store that fails deletes the file. The stamp grows with each token, and the file is never
//! synced. So it also falls behind if the page cache is dropped without a reboot, as when a volume is detached.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use parking_lot::Mutex;

use crate::engine::memory::MemoryDisk;

const FILE: &str = "boot";
const KERNEL_BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

pub(crate) struct Boot {
    /// The tokens' common beginning.
    identity: Vec<u8>,
    /// The last stamp of the earlier processes.
    inherited: u64,
    place: Mutex<Place>,
}

enum Place {
    /// Only a store that needs the file gets it.
    File {
        path: PathBuf,
        file: Option<File>,
        stamp: u64,
    },
    Memory(MemoryDisk),
    /// The next process will trust no token.
    Ended,
}

impl Boot {
    pub(crate) fn of_directory(dir: &Path) -> Self {
        // Without a boot id, no earlier token is trusted.
        Self::with_boot_id(dir, &std::fs::read(KERNEL_BOOT_ID).unwrap_or_default())
    }

    fn with_boot_id(dir: &Path, boot_id: &[u8]) -> Self {
        let path = dir.join(FILE);
        let stored = std::fs::read(&path).unwrap_or_default();
        let (identity, stamp) = match split(&stored) {
            Some((identity, stamp)) if !boot_id.is_empty() && identity.starts_with(boot_id) => {
                (identity.to_vec(), stamp)
            }
            Some(_) | None => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                ([boot_id, &now.as_nanos().to_le_bytes()].concat(), 0)
            }
        };
        Self { identity, inherited: stamp, place: Mutex::new(Place::File { path, file: None, stamp }) }
    }

    pub(crate) fn of_memory(disk: MemoryDisk) -> Self {
        Self {
            identity: disk.boots().to_le_bytes().to_vec(),
            inherited: 0,
            place: Mutex::new(Place::Memory(disk)),
        }
    }

    /// A new token, which the file has when this returns.
    pub(crate) fn next_token(&self) -> Vec<u8> {
        let mut place = self.place.lock();
        let Place::File { path, file, stamp } = &mut *place else { return self.token(0) };
        *stamp += 1;
        let token = self.token(*stamp);
        let written = (|| {
            let file = match file {
                Some(file) => file,
                None => file.insert(File::options().write(true).create(true).truncate(false).open(&*path)?),
            };
            file.write_all_at(&token, 0)
        })();
        if let Err(error) = written {
            tracing::debug!(
                "failed to write {}, so a kill would count as a power cut: {error}",
                path.display()
            );
        }
        token
    }

    fn token(&self, stamp: u64) -> Vec<u8> {
        [&self.identity[..], &stamp.to_le_bytes()].concat()
    }

    /// Whether the kernel still has all that was written before and after an earlier process got this token.
    pub(crate) fn trusts(&self, token: &[u8]) -> bool {
        split(token).is_some_and(|(identity, stamp)| identity == self.identity && stamp <= self.inherited)
    }

    /// Makes the next process distrust what this one has not synced.
    pub(crate) fn end(&self) {
        match std::mem::replace(&mut *self.place.lock(), Place::Ended) {
            // A file system that takes no change any more must be mounted again, which the stamp shows.
            Place::File { path, .. } => drop(std::fs::remove_file(path)),
            Place::Memory(disk) => disk.end_boot(),
            Place::Ended => {}
        }
    }
}

fn split(token: &[u8]) -> Option<(&[u8], u64)> {
    token.split_last_chunk().map(|(identity, stamp)| (identity, u64::from_le_bytes(*stamp)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_outlasts_a_process_but_neither_a_reboot_nor_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let start = |boot_id: &str| Boot::with_boot_id(dir.path(), boot_id.as_bytes());
        let token = start("first\n").next_token();

        start("first\n").next_token();

        assert!(start("first\n").trusts(&token));
        assert!(!start("second\n").trusts(&token));
        assert!(!start("").trusts(&token));
        start("first\n").end();
        assert!(!start("first\n").trusts(&token));
    }

    #[test]
    fn a_token_is_not_trusted_once_the_file_has_gone_back() {
        let dir = tempfile::tempdir().unwrap();
        let boot = Boot::with_boot_id(dir.path(), b"first\n");
        let (on_disk, in_cache) = (boot.next_token(), boot.next_token());

        std::fs::write(dir.path().join(FILE), on_disk).unwrap();

        assert!(!Boot::with_boot_id(dir.path(), b"first\n").trusts(&in_cache));
    }
}
