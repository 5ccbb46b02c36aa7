//! Simulated power cuts, which keep what is on the disk and lose everything cached in memory.
//!
//! SIGKILL does not show what survives a power cut, because the page cache survives it. Here a server writes
//! to ext4 on a loop device backed by a file that this process serves ([`fuse`]), so every read, write and
//! flush from ext4 arrives at [`device::Device`]. A cut atomically decides which unflushed writes reach the
//! medium. Then the processes are killed, their view of the disk is discarded, and the medium is checked and
//! mounted as at boot: ext4 replays its journal.
//!
//! The same disk can be [slow, throttled or hung](Impairment).
//!
//! Needs root, `/dev/fuse`, loop devices, and `mkfs.ext4`.

mod device;
mod fuse;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rand::Rng;

use self::device::Device;
pub use self::device::{Cut, Loss};
use crate::place::Dir;

/// How long a file system may stay busy after its processes were reaped.
const UNMOUNT_PATIENCE: Duration = Duration::from_secs(20);

/// A file system that can lose power.
#[derive(Debug)]
pub struct Disk {
    dir: Dir,
    bytes: u64,
    /// The number of power cuts so far. Each power cycle has its own files.
    life: u32,
    plug: Plug,
}

impl Disk {
    /// Creates and mounts a file system.
    ///
    /// # Errors
    /// When that is not possible here, with the reason.
    pub fn mount(mebibytes: u64) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "only root may mount a file system");
        let dir = Dir::new("power")?;
        let bytes = mebibytes << 20;
        let medium = medium(dir.path(), 0);
        File::create(&medium)?.set_len(bytes)?;
        done("mkfs.ext4", Command::new("mkfs.ext4").args(["-q", "-F", "-E", "nodiscard"]).arg(&medium))?;
        let plug = plug_in(dir.path(), 0, bytes)?;
        Ok(Self { dir, bytes, life: 0, plug })
    }

    /// The mount point, which is the same in every power cycle.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    /// Cuts the power, which freezes the medium. Reads and writes block until [`release`](Self::release), so
    /// that no process continues as if nothing had happened.
    ///
    /// # Errors
    /// When the medium can not be written.
    pub fn cut(&self, loss: Loss, chance: &mut impl Rng) -> Result<Cut> {
        let mut state = self.plug.state();
        state.is_held = true;
        state.device.cut(loss, chance).context("the medium")
    }

    /// Like [`cut`](Self::cut), and loses every unflushed write.
    ///
    /// # Errors
    /// When the medium can not be written.
    pub fn cut_unflushed(&self) -> Result<()> {
        self.cut(Loss::Everything, &mut rand::rng()).map(drop)
    }

    /// Waits at most `limit` until there are unflushed writes, which exist for a few microseconds in each
    /// fsync.
    pub fn wait_for_unflushed(&self, limit: Duration) {
        let start = Instant::now();
        while self.plug.state().device.unflushed() == 0 && start.elapsed() < limit {
            std::thread::yield_now();
        }
    }

    /// Unblocks the processes that wait for the disk, so that they can exit. They have been killed by now.
    pub fn release(&self) {
        self.plug.release();
    }

    /// Impairs the disk until the result is dropped. A process that waits for the disk cannot exit before that.
    pub fn impair(&self, impairment: Impairment) -> Impaired {
        self.plug.set_impairment(Some(impairment));
        Impaired(self.plug.clone())
    }

    /// The number of flushes since the disk was mounted.
    #[must_use]
    pub fn flushes(&self) -> u64 {
        self.plug.state().device.flushes()
    }

    /// Restores power: checks the medium, as at boot, and mounts it. All processes must have exited.
    ///
    /// # Errors
    /// When the file system is corrupt, or still in use.
    pub fn restore(&mut self) -> Result<()> {
        self.release();
        unmount(&self.path())?;
        unmount(&self.dir.path().join(self.life.to_string()))?;
        std::fs::remove_file(seen(self.dir.path(), self.life))?;
        std::fs::rename(medium(self.dir.path(), self.life), medium(self.dir.path(), self.life + 1))?;
        self.life += 1;
        self.plug = plug_in(self.dir.path(), self.life, self.bytes)?;
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.release();
        for path in [self.path(), self.dir.path().join(self.life.to_string())] {
            // Lazy unmount: a failed test may have left processes running.
            let _ = Command::new("umount").arg("-l").arg(path).output();
        }
    }
}

/// How a disk that loses nothing can still be bad. It serves one request at a time.
#[derive(Clone, Copy, Debug)]
pub enum Impairment {
    /// Flushes take long. A sync needs one, or two if it commits the file system's journal.
    Slow {
        /// The time of each.
        flush: Duration,
    },
    /// Writes are limited, as on a cloud volume that has used up its credits.
    Throttled {
        /// The limit, which is not zero.
        bytes_per_second: u32,
    },
    /// No write and no flush returns.
    Hung,
}

/// Ends an impairment when it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Impaired(Plug);

impl Drop for Impaired {
    fn drop(&mut self) {
        self.0.set_impairment(None);
    }
}

/// State shared by the FUSE thread and the test.
#[derive(Clone, Debug)]
struct Plug(Arc<(Mutex<State>, Condvar)>);

#[derive(Debug)]
struct State {
    device: Device,
    is_held: bool,
    impairment: Option<Impairment>,
}

impl Plug {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self) {
        self.state().is_held = false;
        self.0.1.notify_all();
    }

    fn set_impairment(&self, impairment: Option<Impairment>) {
        self.state().impairment = impairment;
        self.0.1.notify_all();
    }

    /// Waits for as long as a request takes under the impairment, or until that ends.
    fn delay(&self, takes: impl FnOnce(Impairment) -> Duration) {
        let state = self.state();
        if let Some(delay) = state.impairment.map(takes) {
            drop(self.0.1.wait_timeout_while(state, delay, |state| state.impairment.is_some()));
        }
    }

    /// Runs `work` on the device as soon as I/O is not blocked.
    fn device<T>(&self, work: impl FnOnce(&mut Device) -> T) -> T {
        let mut state = self.state();
        while state.is_held {
            state = self.0.1.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        work(&mut state.device)
    }
}

impl fuse::Backing for Plug {
    fn read(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.device(|device| device.read(offset, bytes))
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.delay(|impairment| match impairment {
            Impairment::Slow { .. } => Duration::ZERO,
            Impairment::Throttled { bytes_per_second } => {
                Duration::from_secs(bytes.len() as u64) / bytes_per_second
            }
            Impairment::Hung => Duration::MAX,
        });
        self.device(|device| device.write(offset, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.delay(|impairment| match impairment {
            Impairment::Slow { flush } => flush,
            Impairment::Throttled { .. } => Duration::ZERO,
            Impairment::Hung => Duration::MAX,
        });
        self.device(Device::flush)
    }
}

fn medium(dir: &Path, life: u32) -> PathBuf {
    dir.join(format!("medium-{life}"))
}

fn seen(dir: &Path, life: u32) -> PathBuf {
    dir.join(format!("seen-{life}"))
}

/// Starts a power cycle: attaches the medium as a disk, checks it and mounts it.
fn plug_in(dir: &Path, life: u32, bytes: u64) -> Result<Plug> {
    let (medium, seen) = (medium(dir, life), seen(dir, life));
    done("cp", Command::new("cp").arg("--sparse=always").arg(&medium).arg(&seen))?;
    let device = Device::new(&seen, &medium).context("the medium")?;
    let state = State { device, is_held: false, impairment: None };
    let plug = Plug(Arc::new((Mutex::new(state), Condvar::new())));
    let (served, mounted) = (dir.join(life.to_string()), dir.join("mounted"));
    std::fs::create_dir_all(&served)?;
    std::fs::create_dir_all(&mounted)?;
    fuse::mount(&served, bytes, plug.clone()).context("mount of /dev/fuse")?;
    let begun = begin(&served, &mounted);
    if begun.is_err() {
        let _ = Command::new("umount").arg("-l").arg(&served).output();
    }
    begun?;
    Ok(plug)
}

fn begin(served: &Path, mounted: &Path) -> Result<()> {
    let mut attach = Command::new("losetup");
    attach.args(["--find", "--show", "--sector-size", "512"]).arg(served.join(fuse::FILE));
    let attached = done("losetup", &mut attach)?;
    let device = String::from_utf8_lossy(&attached.stdout).trim().to_owned();
    let begun = require_flushes(&device).and_then(|()| check(&device)).and_then(|()| {
        done("mount", Command::new("mount").args(["-t", "ext4", &device]).arg(mounted)).map(drop)
    });
    // The loop device is freed at unmount, however this process exits, or immediately if mounting failed.
    done("losetup", Command::new("losetup").args(["--detach", &device]))?;
    begun
}

/// A loop device keeps this setting from its last user. Without flushes, a cut would lose what the server has synced.
fn require_flushes(device: &str) -> Result<()> {
    let setting = format!("/sys/block/{}/queue/write_cache", device.trim_start_matches("/dev/"));
    let is_off = std::fs::read_to_string(&setting).is_ok_and(|mode| mode.trim() == "write through");
    ensure!(!is_off, "{device} sends no flushes; write \"write back\" to {setting}");
    Ok(())
}

/// Checks the file system, as at boot.
fn check(device: &str) -> Result<()> {
    let check = Command::new("e2fsck").args(["-p", device]).output().context("e2fsck")?;
    // Clean, or repaired.
    ensure!(
        matches!(check.status.code(), Some(0 | 1)),
        "e2fsck: {} {}",
        String::from_utf8_lossy(&check.stdout),
        String::from_utf8_lossy(&check.stderr)
    );
    Ok(())
}

fn unmount(path: &Path) -> Result<()> {
    let start = Instant::now();
    loop {
        let unmounted = Command::new("umount").arg(path).output().context("umount")?;
        if unmounted.status.success() {
            return Ok(());
        }
        if start.elapsed() > UNMOUNT_PATIENCE {
            bail!("umount: {}", String::from_utf8_lossy(&unmounted.stderr));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn done(what: &str, command: &mut Command) -> Result<Output> {
    let output = command.output().with_context(|| what.to_owned())?;
    ensure!(output.status.success(), "{what}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output)
}
