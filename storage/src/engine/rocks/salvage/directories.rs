//! The directories of a database and of its replacements.
//!
//! Readers may still use a replaced database, and RocksDB opens and deletes files by path. So a replacement
//! cannot take the name `db` while the process runs. It is built in `db.partial` and renamed to `db.<n>`, which
//! is the atomic switch: the highest number is the database. The next start renames it to `db`.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::super::DATABASE_DIR;

const SCRATCH_PREFIX: &str = "levee-scratch.";

/// The database of the store in `dir`.
pub(in crate::engine::rocks) fn current(dir: &Path) -> io::Result<PathBuf> {
    Ok(replacements(dir)?.pop().map_or_else(|| dir.join(DATABASE_DIR), |(_, path)| path))
}

pub(super) fn partial(dir: &Path) -> PathBuf {
    dir.join(format!("{DATABASE_DIR}.partial"))
}

/// Durably makes the finished replacement the database, and returns its path.
pub(super) fn switch(dir: &Path) -> io::Result<PathBuf> {
    let number = replacements(dir)?.last().map_or(1, |(number, _)| number + 1);
    let path = dir.join(format!("{DATABASE_DIR}.{number}"));
    sync(&partial(dir))?;
    fs::rename(partial(dir), &path)?;
    sync(dir)?;
    Ok(path)
}

/// Removes a replaced database that is closed, and leaves `db` as a link to the current one.
pub(super) fn remove_replaced(path: &Path) {
    let removed = remove(path).and_then(|()| {
        let Some(dir) = path.parent() else { return Ok(()) };
        let link = dir.join(DATABASE_DIR);
        if link.is_symlink() || !link.exists() {
            remove(&link)?;
            symlink(current(dir)?.file_name().unwrap_or_default(), link)?;
        }
        Ok(())
    });
    if let Err(error) = removed {
        tracing::warn!(%error, "cannot remove {}; the next start will", path.display());
    }
}

/// Gives the database the name `db`, and removes what salvages and scrubs have left. Nothing may be open.
pub(crate) fn settle(dir: &Path) -> io::Result<()> {
    let mut replacements = replacements(dir)?;
    if let Some((_, newest)) = replacements.pop() {
        replacements.iter().try_for_each(|(_, path)| remove(path))?;
        remove(&dir.join(DATABASE_DIR))?;
        // After a crash, an older database must not be the one with the highest number.
        sync(dir)?;
        fs::rename(newest, dir.join(DATABASE_DIR))?;
        sync(dir)?;
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX) {
            remove(&entry.path())?;
        }
    }
    remove(&partial(dir))
}

/// The directories `db.<n>`, oldest first.
fn replacements(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    numbered(dir, |name| name.strip_prefix(DATABASE_DIR)?.strip_prefix('.'))
}

/// The entries of `dir` in whose name `digits` finds a number, in ascending order. A missing directory has none.
pub(super) fn numbered(dir: &Path, digits: fn(&str) -> Option<&str>) -> io::Result<Vec<(u64, PathBuf)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| digits(name)?.parse::<u64>().ok());
        found.extend(number.map(|number| (number, entry.path())));
    }
    found.sort();
    Ok(found)
}

/// Removes a directory with its content, or a link to one, if it exists.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(crate) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// A new private directory that is removed on drop.
pub(super) struct Scratch(PathBuf);

impl Scratch {
    pub(super) fn create(parent: &Path) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        loop {
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = parent.join(format!("{SCRATCH_PREFIX}{}.{number}", std::process::id()));
            match DirBuilder::new().mode(0o700).create(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => {
                    return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display())));
                }
                Ok(()) => return Ok(Self(path)),
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Leaves the removal to the caller.
    pub(super) fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.0)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = remove(&self.0);
    }
}
