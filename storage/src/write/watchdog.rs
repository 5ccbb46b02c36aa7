//! Detects a hung disk, which neither completes nor fails writes.
//!
//! A write that never returns raises no error. The node would keep leading streams whose publishers get no
//! response, while healthy replicas stand by. So each writing thread counts its write rounds, and a watchdog
//! thread polls the counters. While a round lasts, the watchdog issues a small probe write next to the store.
//! If that does not return either, the store has failed.
//!
//! A long round alone proves nothing: the write may be large, or RocksDB may be stalling writes for a
//! compaction. The watchdog counts polls, not time, so a stopped process or a suspended machine does not
//! trigger it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use crate::background::Background;
use crate::error::Error;
use crate::format::Probe;
use crate::write::progress::WriteProgress;
use crate::write::queue::Queue;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The number of polls for which a probe write may be outstanding.
const POLLS_MAX: u32 = 5;

const HUNG_MESSAGE: &str =
    "the disk is not responding: neither a store write nor a probe write has returned for 30 seconds";

/// Counts the write rounds of one thread. The value is odd while a round is in progress.
#[derive(Default)]
pub(crate) struct Rounds(AtomicU64);

impl Rounds {
    pub(crate) fn during<T>(&self, round: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        let done = round();
        self.0.fetch_add(1, Ordering::Relaxed);
        done
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

pub(crate) struct Watchdog {
    thread: Background<()>,
    hangs: Arc<AtomicBool>,
    probe: ProbeFn,
    /// The probes that measure an idle disk.
    probes: Arc<Rounds>,
}

impl Watchdog {
    pub(crate) fn start(probe: Probe, queue: Arc<Queue>) -> Result<Self, Error> {
        let hangs = Arc::new(AtomicBool::new(false));
        let found = Arc::clone(&hangs);
        let probe: ProbeFn = Arc::new(move || probe.write_and_sync());
        let mut watch = HangDetector::new(Arc::clone(&probe));
        let thread = Background::start("storage-watch", 1, move |ends: Receiver<()>| {
            while ends.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Disconnected) {
                let rounds =
                    [&queue.writing, &queue.flushing].into_iter().chain(&queue.syncing).chain(&queue.storing);
                if watch.poll(rounds.map(Rounds::count).collect()) {
                    found.store(true, Ordering::Release);
                    queue.health.fail(HUNG_MESSAGE);
                    // Otherwise threads waiting for queue capacity, including shared ones, would block
                    // forever.
                    queue.close();
                    return;
                }
            }
        })?;
        Ok(Self { thread, hangs, probe, probes: Arc::default() })
    }

    /// Probes the disk on a thread of its own, so that no write of the store waits behind the probe.
    pub(crate) fn start_probe(&self) {
        let (probe, probes) = (Arc::clone(&self.probe), Arc::clone(&self.probes));
        if let Err(error) = Builder::new().name("storage-probe".into()).spawn(move || probes.during(&*probe))
        {
            tracing::debug!("the disk is not probed: {error}");
        }
    }

    pub(crate) fn probes(&self) -> WriteProgress {
        let count = self.probes.count();
        WriteProgress { queued: count.div_ceil(2), finished: count / 2 }
    }

    /// Stops the watchdog. Returns whether the disk is hung, and with it every thread that waits for it.
    pub(crate) fn end(self) -> bool {
        self.thread.detach();
        self.hangs.load(Ordering::Acquire)
    }
}

/// Performs a probe write and returns when the disk has responded.
type ProbeFn = Arc<dyn Fn() + Send + Sync>;

struct HangDetector {
    probe: ProbeFn,
    /// The round counters at the last poll.
    seen: Vec<u64>,
    /// The outstanding probe write, and the number of polls it has been pending while a round was stuck.
    pending_probe: Option<(JoinHandle<()>, u32)>,
}

impl HangDetector {
    fn new(ask: ProbeFn) -> Self {
        Self { probe: ask, seen: Vec::new(), pending_probe: None }
    }

    /// Polls once. Returns whether the disk is hung.
    fn poll(&mut self, rounds: Vec<u64>) -> bool {
        let lasts = self.seen.iter().zip(&rounds).any(|(before, now)| before == now && now % 2 == 1);
        self.seen = rounds;
        match self.pending_probe.take() {
            Some((answer, looks)) if !answer.is_finished() => {
                let looks = if lasts { looks + 1 } else { 0 };
                self.pending_probe = Some((answer, looks));
                looks >= POLLS_MAX
            }
            _ if lasts => {
                let ask = Arc::clone(&self.probe);
                // If the spawn fails, the next poll retries.
                let answer = Builder::new().name("storage-probe".into()).spawn(move || ask());
                self.pending_probe = answer.ok().map(|answer| (answer, 0));
                false
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn a_disk_is_hung_when_neither_a_write_nor_a_probe_returns() {
        let disk = Arc::new(Mutex::new(()));
        let asked = Arc::clone(&disk);
        let ask: ProbeFn = Arc::new(move || drop(asked.lock()));
        // Counts the polls until the hang is detected.
        let found = |answers: bool, rounds: &dyn Fn(u64) -> [u64; 2]| {
            let mut watch = HangDetector::new(Arc::clone(&ask));
            (0..100).position(|look| {
                let hangs = watch.poll(rounds(look).into());
                while answers && watch.pending_probe.as_ref().is_some_and(|(answer, _)| !answer.is_finished())
                {
                    std::thread::yield_now();
                }
                hangs
            })
        };
        assert_eq!(found(true, &|_| [7, 0]), None, "the probe returns");

        let _hanging = disk.lock();
        assert_eq!(found(false, &|_| [8, 0]), None, "no write is in progress");
        assert_eq!(found(false, &|look| [look / 4 * 2 + 1, 0]), None, "every round ends");
        // One poll sees the round start, and one starts the probe.
        let hangs = Some(POLLS_MAX as usize + 1);
        assert_eq!(found(false, &|_| [7, 0]), hangs);
        assert_eq!(found(false, &|_| [8, 1]), hangs);
    }
}
