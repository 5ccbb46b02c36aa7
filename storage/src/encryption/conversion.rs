//! Encrypts an existing store, before it is served.
//!
//! ```text
//! encrypting/   an encrypted copy is being written; the plain store is intact, and a start discards the copy
//! encrypted/    the copy is complete and is the store; a start moves the rest of its files into place
//! ```
//!
//! The rename from one to the other commits the conversion. Rewriting rows in place would need less space, but would
//! leave plaintext in RocksDB's MANIFEST, in recycled logs and in the garbage of segments.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Encryption, StoreKey, key_file, marker, refused};
use crate::engine::keys::{KeyRange, Table};
use crate::engine::rocks::{self, RocksEngine, SET_ASIDE_DIR, STORE_DIRS, STORE_FILES, directories};
use crate::engine::{Durability, Engine, Scan, View as _, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::options::{Options, RESERVE_BYTES_MIN};
use crate::version::{self, FORMAT_ENCRYPTED};
use crate::write::space::now;

const UNFINISHED_DIR: &str = "encrypting";
const COMMITTED_DIR: &str = "encrypted";
const BATCH_BYTES: usize = 4 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The directory of a committed conversion whose files are not all in place yet.
pub(crate) fn committed(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(COMMITTED_DIR)).filter(|path| is_ours(path))
}

/// nats-server keeps an account of the same name in such a directory.
fn is_ours(path: &Path) -> bool {
    path.is_dir() && !path.join("streams").exists()
}

/// The refusal of a plain store that needs repairs first.
pub(crate) fn damaged(dir: &Path) -> Error {
    cannot(
        dir,
        "it is damaged, or has groups that lost rows. Start the server without a key until it is repaired",
    )
}

fn cannot(dir: &Path, reason: &str) -> Error {
    refused(dir, format!("it cannot be encrypted: {reason}"))
}

/// Refuses a directory in which plaintext would remain.
pub(crate) fn check_directory(dir: &Path) -> Result<(), Error> {
    let set_aside = dir.join(SET_ASIDE_DIR);
    if rocks::bytes_below(&set_aside) > 0 {
        let reason =
            format!("{} holds damaged files that are not encrypted; move or delete it", set_aside.display());
        return Err(cannot(dir, &reason));
    }
    let Ok(home) = fs::canonicalize(dir) else { return Ok(()) };
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    for name in STORE_DIRS {
        if fs::canonicalize(dir.join(name))
            .is_ok_and(|path| !path.starts_with(&home) || device(&path) != device(dir))
        {
            return Err(cannot(
                dir,
                &format!("`{name}` is a link or a mount point; make it a plain directory"),
            ));
        }
    }
    match [UNFINISHED_DIR, COMMITTED_DIR]
        .map(|name| dir.join(name))
        .iter()
        .find(|path| path.exists() && !is_ours(path))
    {
        Some(path) => Err(cannot(dir, &format!("{} is in the way; move it", path.display()))),
        None => Ok(()),
    }
}

/// Refuses a plain store that cannot be converted. Writes nothing.
pub(crate) fn check_store(dir: &Path, plain: &RocksEngine, options: &Options) -> Result<(), Error> {
    if plain.has_lost_groups() {
        return Err(damaged(dir));
    }
    let usage = plain.disk_usage()?;
    let free = usage.free + rocks::bytes_below(&dir.join(UNFINISHED_DIR));
    let needed = usage.used.saturating_add(options.reserve_bytes.max(RESERVE_BYTES_MIN));
    if free < needed {
        let (needed, free) = (needed.div_ceil(1 << 20), free >> 20);
        return Err(cannot(
            dir,
            &format!("an encrypted copy needs {needed} MiB of free space, and the disk has {free} MiB"),
        ));
    }
    Ok(())
}

/// Replaces the plain store in the locked directory by an encrypted copy, and returns its key.
pub(crate) fn convert(dir: &Path, options: &Options, encryption: &Encryption) -> Result<StoreKey, Error> {
    let (started, unfinished) = (now(), dir.join(UNFINISHED_DIR));
    let key = StoreKey::generate(encryption)?;
    let options = Options { prepared_log_bytes: 0, ..options.clone() };
    write_copy(dir, &unfinished, &options, &key).inspect_err(|_| drop(directories::remove(&unfinished)))?;
    failpoints::reached(Failpoint::EncryptionWritten);
    let commit = || {
        // A salvage during the copy leaves a database that would take precedence over the new one.
        directories::settle(dir)?;
        fs::rename(&unfinished, dir.join(COMMITTED_DIR))?;
        directories::sync(dir)
    };
    commit().map_err(|error| cannot(dir, &error.to_string()))?;
    resume(dir)?;
    tracing::info!("encrypted the store in {:.1?}, and deleted its unencrypted files", started.elapsed());
    Ok(key)
}

/// Discards an unfinished conversion, or completes a committed one. Returns whether it replaced the store.
pub(crate) fn resume(dir: &Path) -> Result<bool, Error> {
    let failed = |error: io::Error| refused(dir, format!("cannot finish its encryption: {error}"));
    let unfinished = dir.join(UNFINISHED_DIR);
    if is_ours(&unfinished) {
        tracing::warn!("discarding the copy of an interrupted encryption");
        directories::remove(&unfinished).map_err(failed)?;
    }
    committed(dir).map_or(Ok(false), |from| move_into_place(&from, dir).map(|()| true).map_err(failed))
}

fn move_into_place(from: &Path, dir: &Path) -> io::Result<()> {
    for name in key_file::FILES.into_iter().chain(STORE_FILES).chain(STORE_DIRS) {
        if !from.join(name).try_exists()? {
            continue;
        }
        if STORE_DIRS.contains(&name) {
            directories::remove(&dir.join(name))?;
        }
        failpoints::reached(Failpoint::EncryptionMoving);
        fs::rename(from.join(name), dir.join(name))?;
        directories::sync(dir)?;
        directories::sync(from)?;
    }
    directories::remove(from)?;
    directories::sync(dir)
}

/// Writes a complete, durable and closed store to `target`.
fn write_copy(dir: &Path, target: &Path, options: &Options, key: &StoreKey) -> Result<(), Error> {
    let failed = |error: io::Error| cannot(dir, &error.to_string());
    let memory = Arc::default();
    let plain = RocksEngine::open(dir, options, &memory)?;
    marker::check(dir, &plain, None)?;
    check_store(dir, &plain, options)?;
    fs::create_dir(target).map_err(failed)?;
    let copy = key.wrap_engine(Arc::new(RocksEngine::open(target, options, &memory)?), &memory);
    copy.use_format(version::check_row(&plain)?.unwrap_or(0));
    // From now on, small blocks go straight to the value log.
    copy.move_small_blocks(&mut |set| copy.write(set, Durability::Ordered))?;
    copy_rows(&plain, &*copy).map_err(|error| cannot(dir, &error.to_string()))?;
    if plain.has_lost_groups() {
        return Err(damaged(dir));
    }
    marker::write(&*copy, key)?;
    copy.advance_sync_mark(copy.position())?;
    version::establish(&*copy, Some(target))?;
    drop(copy);
    key.save(target)?;
    for name in STORE_FILES {
        // Even an empty file must replace the one that describes the plain database.
        let file = File::options().create(true).append(true).open(target.join(name));
        file.and_then(|file| file.sync_all()).map_err(failed)?;
    }
    directories::sync(target).map_err(failed)?;
    // An older release knows nothing of the copy, and must not serve the plain store once it is obsolete.
    let mut set = WriteSet::default();
    version::write_file(dir, version::raise_in(&mut set, &plain, FORMAT_ENCRYPTED)?)?;
    plain.write(set, Durability::Synced)
}

/// Copies corrupt values as they are, and leaves out unreadable blocks. Both remain findings that peers can repair.
fn copy_rows(plain: &RocksEngine, copy: &dyn Engine) -> Result<(), Error> {
    let bytes_on_disk = plain.disk_usage()?.used;
    tracing::info!(bytes_on_disk, "encrypting the store; the server starts when that is done");
    let (mut logged, mut bytes, mut unreadable) = (now(), 0, 0_u64);
    let mut write = |set: WriteSet| {
        // Small rows grow, so the check before the start is only an estimate.
        let free = copy.disk_free()?;
        if free < RESERVE_BYTES_MIN {
            return Err(Error::DiskFull { free, reserve: RESERVE_BYTES_MIN });
        }
        bytes += set.bytes;
        copy.write(set, Durability::Ordered)?;
        failpoints::reached(Failpoint::EncryptionCopying);
        if logged.elapsed() >= PROGRESS_INTERVAL {
            logged = now();
            tracing::info!(bytes, bytes_on_disk, "encrypting the store");
        }
        Ok(())
    };
    for table in Table::ALL {
        let (mut rows, mut set) = (plain.scan(table, &KeyRange::all(), Scan::Bulk), WriteSet::default());
        loop {
            match rows.next() {
                Ok(Some((key, value))) => set.put(table, key.to_vec(), Bytes::copy_from_slice(value)),
                Ok(None) => break,
                Err(Error::Corruption { table: Table::Blocks, .. }) => unreadable += 1,
                Err(error) => return Err(error),
            }
            if set.bytes >= BATCH_BYTES {
                write(std::mem::take(&mut set))?;
            }
        }
        write(set)?;
    }
    if unreadable > 0 {
        tracing::warn!(
            blocks = unreadable,
            "some blocks are in missing or truncated files, and stay missing"
        );
    }
    Ok(())
}
