//! The thread that returns the space of removed segments to the file system (broker/design/storage.md). It waits for nothing
//! but the disk, so a busy writer does not slow it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use crate::background::Background;
use crate::engine::Engine;
use crate::error::Error;
use crate::values::FREED_BYTES;

/// The pause after a step, which leaves the disk to other I/O.
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// It does not pause until it has freed this many times what was written meanwhile.
const RATE_FACTOR: u64 = 2;

pub(super) struct Freer(Background<()>);

impl Freer {
    pub(super) fn start(engine: Arc<dyn Engine>, written_bytes: Arc<AtomicU64>) -> Result<Self, Error> {
        let run = move |requests: Receiver<()>| {
            while requests.recv().is_ok() {
                free_all(engine.as_ref(), &written_bytes, &requests);
            }
        };
        Background::start("storage-free", 1, run).map(Self)
    }

    pub(super) fn wake(&self) {
        self.0.try_send(());
    }
}

/// Ends early if the store closes.
fn free_all(engine: &dyn Engine, written_bytes: &AtomicU64, requests: &Receiver<()>) {
    let Some(rocks) = engine.rocks() else { return };
    let mut pace = Pace { written: written_bytes.load(Ordering::Relaxed), owed: 0 };
    while rocks.free_some() {
        std::thread::sleep(pace.pause(written_bytes.load(Ordering::Relaxed)));
        if requests.recv_timeout(Duration::ZERO) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

struct Pace {
    written: u64,
    /// The bytes by which the freeing is behind the writes.
    owed: u64,
}

impl Pace {
    /// The pause after a step, when the store has written so much in all.
    fn pause(&mut self, written: u64) -> Duration {
        let recent = written - std::mem::replace(&mut self.written, written);
        self.owed = (self.owed + RATE_FACTOR * recent).saturating_sub(FREED_BYTES);
        if self.owed > 0 { Duration::ZERO } else { STEP_PAUSE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that are freed in a second beside writes at this rate, on a disk that takes a millisecond for a step.
    fn freed_beside(bytes_per_second: u64) -> u64 {
        let (mut pace, mut elapsed, mut freed) = (Pace { written: 0, owed: 0 }, Duration::ZERO, 0);
        while elapsed < Duration::from_secs(1) {
            (elapsed, freed) = (elapsed + Duration::from_millis(1), freed + FREED_BYTES);
            elapsed += pace.pause(bytes_per_second / 1000 * elapsed.as_millis() as u64);
        }
        freed
    }

    #[test]
    fn freeing_outruns_fast_writes_and_pauses_beside_slow_ones() {
        assert_eq!(freed_beside(100_000_000), freed_beside(0));
        assert!(freed_beside(0) < 1_500_000_000);
        assert!(freed_beside(3_000_000_000) > 5_900_000_000);
    }
}
