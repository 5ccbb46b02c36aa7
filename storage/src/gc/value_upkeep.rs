//! The background thread of the value log. It moves small blocks into the log, cleans it, and overwrites securely deleted
//! messages. It also preallocates the write-ahead log.
//!
//! One thread does all of it, so that cleaning and overwriting never see a copy whose pointer is not written
//! yet.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::engine::rocks::RocksEngine;
use crate::engine::{Engine, MoveProgress, WriteSet};
use crate::error::Error;
use crate::gc::freeing::Freer;
use crate::gc::pressure::Pressure;
use crate::gc::reclaim::{INTERVAL, WriteRate};
use crate::gc::wipe_requests::WipeRequests;
use crate::metrics;
use crate::version::{self, FORMAT_SMALL_VALUES};
use crate::write::job::Work;
use crate::write::queue::{Queue, closed};
use crate::write::space::now;

/// The pause between two steps of counting, and the longest between two due batches. It leaves the disk to other I/O.
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// The interval between checks for work. A load that begins meanwhile must not fill a third of the memtables, or its commits
/// wait for two fsyncs until the move has caught up (broker/design/value-log.md).
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The batches that are moved between two steps of cleaning, which is as much as a step copies.
const MOVES_PER_STEP_MAX: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Each wipe flushes the memtables and reads all pointers, so frequent secure deletes share one.
const WIPE_INTERVAL_MIN: Duration = Duration::from_secs(3);
/// After a wipe, the next one waits this many times as long as it worked.
const WIPE_PAUSE_FACTOR: u32 = 4;

pub(super) struct ValueUpkeep<'a> {
    engine: &'a dyn Engine,
    queue: &'a Queue,
    pace: WriteRate,
    freer: Freer,
    /// Closed when the store closes.
    ends: &'a Receiver<()>,
    /// Whether the store's format has small blocks in the value log.
    moves_small_blocks: bool,
    /// Whether some pointers were not read since the start. Cleaning waits for them.
    is_counting: bool,
    next_count: Instant,
    /// Whether the next pass waits for space that is being freed.
    awaits_space: bool,
    next_move: Instant,
    /// The pause that ends at `next_move`.
    move_pause: Duration,
    next_rate_check: Instant,
    is_quiet: bool,
    last_cleaning: Pass,
}

/// A finished cleaning pass.
struct Pass {
    ended: Instant,
    worked: Duration,
    removed_segments: usize,
}

impl<'a> ValueUpkeep<'a> {
    pub(super) fn new(
        engine: &'a dyn Engine,
        queue: &'a Queue,
        pace: WriteRate,
        freer: Freer,
        ends: &'a Receiver<()>,
    ) -> Self {
        Self {
            engine,
            queue,
            pace,
            freer,
            ends,
            moves_small_blocks: false,
            is_counting: true,
            next_count: now(),
            awaits_space: false,
            next_move: now(),
            move_pause: POLL_INTERVAL,
            next_rate_check: now() + INTERVAL,
            is_quiet: false,
            last_cleaning: Pass { ended: now(), worked: Duration::ZERO, removed_segments: 0 },
        }
    }

    /// Runs until the store closes.
    pub(super) fn run(mut self) {
        let mut next_wipe = now();
        loop {
            let next = self.next_move.saturating_duration_since(now()).min(POLL_INTERVAL);
            let has_steps = self.awaits_space || (self.is_counting && now() >= self.next_count);
            if self.sleep(if has_steps { next.min(STEP_PAUSE) } else { next }).is_err() {
                return;
            }
            self.move_when_due();
            // Before cleaning, which would delete segments without overwriting them.
            if now() >= next_wipe {
                next_wipe = match self.wipe() {
                    Ok(None) => now() + POLL_INTERVAL,
                    Ok(Some(worked)) => now() + WIPE_INTERVAL_MIN.max(worked * WIPE_PAUSE_FACTOR),
                    Err(_) if self.sleep(Duration::ZERO).is_err() => return,
                    Err(error) => {
                        tracing::warn!(%error, "failed to overwrite securely deleted messages; will retry");
                        now() + RETRY_INTERVAL
                    }
                };
            }
            self.clean_when_due();
        }
    }

    /// Fails if the store closes meanwhile.
    fn sleep(&self, duration: Duration) -> Result<(), Error> {
        match self.ends.recv_timeout(duration) {
            Err(RecvTimeoutError::Disconnected) => Err(closed()),
            Ok(()) | Err(RecvTimeoutError::Timeout) => Ok(()),
        }
    }

    /// Returns whether it moved a batch, and another is due.
    fn move_when_due(&mut self) -> bool {
        if now() < self.next_move {
            return false;
        }
        if let Some(Err(error)) = self.engine.rocks().map(RocksEngine::preallocate_wal) {
            // Commits are only slower without it, and report a failing disk themselves.
            tracing::debug!(%error, "failed to preallocate the write-ahead log");
        }
        if let Some(Err(error)) = self.engine.rocks().map(RocksEngine::switch_padded_wal) {
            tracing::debug!(%error, "failed to begin another write-ahead log file");
        }
        let progress = self.move_small_blocks();
        self.move_pause = match &progress {
            Ok(MoveProgress::Behind(write_delay)) => STEP_PAUSE.min(*write_delay),
            // A load that the move has only just caught up with could fill the memtables within a whole interval.
            Ok(MoveProgress::Idle) => (2 * self.move_pause).clamp(STEP_PAUSE, POLL_INTERVAL),
            // The store has closed, or has logged its failure.
            Err(Error::Failed(_)) => RETRY_INTERVAL,
            Err(error) => {
                tracing::warn!(%error, "failed to move small messages to the value log; will retry");
                RETRY_INTERVAL
            }
        };
        self.next_move = now() + self.move_pause;
        matches!(progress, Ok(MoveProgress::Behind(_)))
    }

    /// Moves what has become due during a step of cleaning, and returns how long that took.
    fn move_between_steps(&mut self) -> Duration {
        let started = now();
        for _ in 0..MOVES_PER_STEP_MAX {
            if !self.move_when_due() || self.sleep(self.move_pause).is_err() {
                break;
            }
        }
        started.elapsed()
    }

    fn move_small_blocks(&mut self) -> Result<MoveProgress, Error> {
        self.moves_small_blocks =
            self.moves_small_blocks || version::check_row(self.engine)? >= Some(FORMAT_SMALL_VALUES);
        if !self.moves_small_blocks {
            return Ok(MoveProgress::Idle);
        }
        self.engine.move_small_blocks(&mut |set| write(self.queue, set))
    }

    fn clean_when_due(&mut self) {
        let Some(rocks) = self.engine.rocks() else { return };
        let is_freeing = self.start_freeing(rocks);
        if now() >= self.next_count {
            self.count_unread(rocks);
        }
        // Computed each time, so that a disk that fills ends a long pause.
        let pressure = rocks.pressure().unwrap_or(Pressure::NONE);
        let Pass { ended, worked, removed_segments } = self.last_cleaning;
        // The next copies may need the space that is being freed.
        self.awaits_space = is_freeing && pressure.is_urgent();
        if self.awaits_space || ended.elapsed() < pressure.pause(worked, removed_segments) {
            return;
        }
        let started = now();
        if started >= self.next_rate_check {
            self.is_quiet = self.pace.is_idle();
            self.next_rate_check = started + INTERVAL;
            rocks.poll_state_file();
        }
        if self.is_counting {
            return;
        }
        let (queue, is_quiet, mut moving) = (self.queue, self.is_quiet, Duration::ZERO);
        let cleaned = rocks.clean_values(is_quiet, &mut |set| write(queue, set), &mut || {
            // On a nearly full disk, the pass needs the time and the space.
            if !pressure.is_urgent() {
                moving += self.move_between_steps();
            }
        });
        let removed_segments = cleaned.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to reclaim the space of removed messages; will retry");
            0
        });
        self.last_cleaning =
            Pass { ended: now(), worked: started.elapsed().saturating_sub(moving), removed_segments };
        self.awaits_space = self.start_freeing(rocks) && pressure.is_urgent();
    }

    fn count_unread(&mut self, rocks: &RocksEngine) {
        self.is_counting = rocks.count_unread().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the pointers into the value log; will retry");
            self.next_count = now() + RETRY_INTERVAL;
            true
        });
    }

    /// Returns whether there is space to free.
    fn start_freeing(&self, rocks: &RocksEngine) -> bool {
        let has_space = rocks.has_space_to_free();
        if has_space {
            self.freer.wake();
        }
        has_space
    }

    /// Serves the wipe requests, if there are any, and returns how long that worked. The other duties continue
    /// in its pauses, because it may wait long for an export.
    fn wipe(&mut self) -> Result<Option<Duration>, Error> {
        let engine = self.engine;
        let Some(requests) = WipeRequests::load(engine)? else { return Ok(None) };
        let (started, mut paused) = (now(), Duration::ZERO);
        tracing::info!("overwriting securely deleted messages");
        engine.wipe(requests.groups(), &requests.relocated_ranges(), &mut |duration| {
            let since = now();
            self.sleep(duration)?;
            self.move_when_due();
            if started.elapsed() >= RETRY_INTERVAL {
                self.clean_when_due();
            }
            paused += since.elapsed();
            Ok(())
        })?;
        write(self.queue, requests.completion())?;
        tracing::info!("overwrote securely deleted messages in {:.1?}", started.elapsed());
        metrics::wiped();
        Ok(Some(started.elapsed().saturating_sub(paused)))
    }
}

fn write(queue: &Queue, set: WriteSet) -> Result<(), Error> {
    queue.push_watched(None, Work::Moves(set), 0)()
}
