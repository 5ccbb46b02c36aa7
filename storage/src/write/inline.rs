//! Runs the writer on the thread that queues a job, so that a single-threaded simulation is deterministic.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::engine::memory::MemoryDisk;
use crate::write::queue::Queue;
use crate::write::writer::{DetachedSync, SyncMode, Writer};

pub(crate) struct InlineWriter {
    disk: MemoryDisk,
    queue: Arc<Queue>,
    state: Mutex<State>,
}

struct State {
    writer: Writer,
    /// The syncs that the disk holds back, oldest first.
    held: Vec<DetachedSync>,
}

impl InlineWriter {
    pub(crate) fn new(writer: Writer, disk: MemoryDisk) -> Self {
        let queue = Arc::clone(writer.queue());
        Self { disk, queue, state: Mutex::new(State { writer, held: Vec::new() }) }
    }

    /// Finishes the newest held sync, or else writes one batch of what is queued. False if there was neither.
    pub(crate) fn step(&self) -> bool {
        let mut state = self.state.lock();
        state.held.pop().map(DetachedSync::run).is_some() || state.write_round(&self.disk)
    }

    /// Does all that the disk does not hold back.
    pub(crate) fn kick(&self) {
        // The thread that holds the writer also handles jobs queued meanwhile. The outer loop covers a job
        // queued between its last check and its unlock. A callback that queues a job gets here while its own
        // thread holds the writer.
        while !self.disk.is_paused()
            && !self.queue.is_empty()
            && let Some(mut state) = self.state.try_lock()
        {
            while !self.disk.is_paused() && state.write_round(&self.disk) {}
        }
    }

    /// Ends a lag of the disk, for a caller that is about to block on its write.
    pub(crate) fn end_lag(&self) {
        self.disk.end_lag();
    }
}

impl State {
    fn write_round(&mut self, disk: &MemoryDisk) -> bool {
        let jobs = self.writer.queue().take(self.writer.batch_bytes());
        let any = !jobs.is_empty();
        let mode = if disk.holds_syncs() { SyncMode::Detached } else { SyncMode::InPlace };
        // No other thread would run the syncs that such a round waits for.
        if mode == SyncMode::InPlace || jobs.iter().any(|job| job.work.is_exclusive()) {
            self.held.drain(..).rev().for_each(DetachedSync::run);
        }
        self.held.extend(self.writer.write(jobs, mode));
        any
    }
}
