//! Machine-wide scheduling: tests that measure time or saturate the machine run exclusively.
//!
//! This uses file locks rather than a mutex, because suites are processes and two runs may share a machine. A
//! gate before the lock keeps a steady stream of ordinary tests from starving an exclusive one. A process
//! that already holds a shared turn skips the gate: otherwise a test with two clusters would deadlock with a
//! waiting exclusive test.

use std::fs::File;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result};

use crate::place;

/// A permit to run. Released on drop.
#[derive(Debug)]
pub struct Turn {
    _machine: File,
    is_shared: bool,
}

/// The number of shared turns that this process holds.
static SHARED: AtomicUsize = AtomicUsize::new(0);

impl Turn {
    /// Acquires a permit to run concurrently with other tests.
    ///
    /// # Errors
    /// When the lock files can not be created.
    pub fn shared() -> Result<Self> {
        let gate = open("gate")?;
        if SHARED.load(Ordering::SeqCst) == 0 {
            gate.lock_shared().context("turn gate")?;
        }
        let machine = open("machine")?;
        machine.lock_shared().context("turn")?;
        SHARED.fetch_add(1, Ordering::SeqCst);
        Ok(Self { _machine: machine, is_shared: true })
    }

    /// Acquires a permit that excludes all other tests.
    ///
    /// # Errors
    /// When the lock files can not be created.
    pub fn alone() -> Result<Self> {
        let gate = open("gate")?;
        gate.lock().context("turn gate")?;
        let machine = open("machine")?;
        machine.lock().context("turn")?;
        Ok(Self { _machine: machine, is_shared: false })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.is_shared {
            SHARED.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

fn open(name: &str) -> Result<File> {
    let path = place::common()?.join(format!("turn-{name}.lock"));
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_context(|| format!("open {}", path.display()))
}
