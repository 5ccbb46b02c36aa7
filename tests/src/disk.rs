//! Disk faults: a small disk that fills up, and file corruption.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::place::Dir;

/// A small, separate file system.
#[derive(Debug)]
pub struct SmallDisk {
    dir: Dir,
}

impl SmallDisk {
    /// Mounts a file system of this many MiB.
    ///
    /// # Errors
    /// When it can not be mounted here, with the reason.
    pub fn mount(mebibytes: usize) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "only root may mount a file system");
        let dir = Dir::new("disk")?;
        let done = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "levee-tests"])
            .arg(dir.path())
            .output()
            .context("mount")?;
        ensure!(done.status.success(), "mount: {}", String::from_utf8_lossy(&done.stderr));
        Ok(Self { dir })
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Fills all free space except `left` bytes. Removing the returned file frees it again.
    ///
    /// # Errors
    /// When it can not be written.
    pub fn fill(&self, left: u64) -> Result<PathBuf> {
        fill(self.dir.path(), left)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazy unmount: a server that was just killed may still have files open.
        let _ = Command::new("umount").arg("-l").arg(self.dir.path()).status();
    }
}

/// Like [`SmallDisk::fill`], for any file system that the test has mounted at `dir`.
///
/// # Errors
/// When it can not be written.
pub fn fill(dir: &Path, left: u64) -> Result<PathBuf> {
    let path = dir.join("filler");
    let file = File::create(&path).context("filler")?;
    let allocate = || {
        file.set_len(0)?;
        let stat = rustix::fs::statvfs(dir)?;
        let length = (stat.f_bavail * stat.f_frsize).saturating_sub(left);
        anyhow::Ok(rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, length)?)
    };
    // A store that has just got its first messages allocates its log at any moment, which outdates the free space.
    allocate().or_else(|_| allocate()).context("fill")?;
    Ok(path)
}

/// All files below a directory, largest first, with their lengths.
///
/// # Errors
/// When a directory can not be read.
pub fn files(dir: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).with_context(|| format!("read {}", dir.display()))? {
            let entry = entry?;
            let meta = entry.metadata()?;
            if meta.is_dir() {
                dirs.push(entry.path());
            } else {
                found.push((entry.path(), meta.len()));
            }
        }
    }
    found.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    Ok(found)
}

/// Flips one bit of the byte at `offset`.
///
/// # Errors
/// When the file can not be written.
pub fn flip(path: &Path, offset: u64, bit: u32) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], offset)?;
    Ok(())
}

/// Removes the last `bytes` of a file.
///
/// # Errors
/// When the file can not be written.
pub fn truncate(path: &Path, bytes: u64) -> Result<()> {
    let file = File::options().write(true).open(path)?;
    let length = file.metadata()?.len();
    file.set_len(length.saturating_sub(bytes))?;
    Ok(())
}
