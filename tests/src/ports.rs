//! Ports that no other test, and no outgoing connection, can take between choosing and listening.
//!
//! A port is reserved by a lock on its file. The Python suites lock the same files, in `support/harness.py`.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context as _, Result, bail};

use crate::place;

/// Below Linux's ephemeral port range.
const RANGE: std::ops::Range<u16> = 21_000..32_000;

/// A reserved port of 127.0.0.1. It stays reserved while nothing listens, so that a killed node finds it free
/// on restart.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _lock: File,
}

impl Port {
    /// Reserves a free port.
    ///
    /// # Errors
    /// When there is none.
    pub fn take() -> Result<Self> {
        let dir = place::common()?.join("ports");
        std::fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
        let span = usize::from(RANGE.end - RANGE.start);
        let begin = rand::random_range(0..span);
        for step in 0..span {
            let offset = u16::try_from((begin + step) % span).context("port range")?;
            let number = RANGE.start + offset;
            let path = dir.join(number.to_string());
            let lock = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(&path)
                .with_context(|| format!("open {}", path.display()))?;
            if lock.try_lock().is_ok() && TcpListener::bind((Ipv4Addr::LOCALHOST, number)).is_ok() {
                return Ok(Self { number, _lock: lock });
            }
        }
        bail!("no free port in {RANGE:?}")
    }

    /// The port number.
    #[must_use]
    pub fn number(&self) -> u16 {
        self.number
    }
}
