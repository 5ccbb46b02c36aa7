//! Writes the checkpoints of unsynced groups in the background, after syncing the values that they cover. No
//! other write waits for that fsync. A timer also syncs whatever has stayed unsynced, which bounds what a power failure takes
//! (broker/design/value-log.md).

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use crate::background::Background;
use crate::engine::rocks::RocksEngine;
use crate::engine::{Durability, Engine, Position};
use crate::error::Error;
use crate::write::batch::Batch;
use crate::write::completion::Completions;
use crate::write::job::{Done, Job, Work};
use crate::write::queue::{Queue, closed};
use crate::write::space::now;

/// Each group has at most one checkpoint pending, so this is reached only with thousands of active groups.
const REQUESTS_MAX: usize = 1024;
/// A write is synced by the second tick that follows it. Checkpoints and other writes have usually done that by then.
const TICK: Duration = Duration::from_millis(750);

/// A pending checkpoint.
pub(crate) struct Checkpoint {
    pub(crate) batch: Batch,
    pub(crate) done: Done,
}

pub(crate) struct Flusher(Background<Checkpoint>);

impl Flusher {
    pub(crate) fn start(
        engine: Arc<dyn Engine>,
        queue: Arc<Queue>,
        completions: Arc<Completions>,
    ) -> Result<Self, Error> {
        let start = engine.position();
        let worker = Worker { engine, queue, completions, at_last_tick: start, values_synced: start };
        Background::start("storage-flusher", REQUESTS_MAX, move |requests| worker.run(&requests)).map(Self)
    }

    /// Queues a checkpoint. Blocks only if the queue is full.
    pub(crate) fn request(&self, checkpoint: Checkpoint) {
        if let Err(Checkpoint { done, .. }) = self.0.send(checkpoint) {
            done(Err(closed()));
        }
    }

    /// Stops the thread without joining it.
    pub(crate) fn detach(self) {
        self.0.detach();
    }
}

struct Worker {
    engine: Arc<dyn Engine>,
    queue: Arc<Queue>,
    completions: Arc<Completions>,
    /// The last write before the last tick.
    at_last_tick: Position,
    /// The volatile values of the writes up to here are on stable storage.
    values_synced: Position,
}

impl Worker {
    fn run(mut self, requests: &Receiver<Checkpoint>) {
        let mut next_tick = now() + TICK;
        loop {
            match requests.recv_timeout(next_tick.saturating_duration_since(now())) {
                Ok(first) => self.checkpoint(std::iter::once(first).chain(requests.try_iter()).collect()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if now() >= next_tick {
                next_tick = now() + TICK;
                self.tick();
            }
        }
    }

    fn checkpoint(&mut self, waiting: Vec<Checkpoint>) {
        let written = self.queue.push_watched(None, Work::Barrier, 0)();
        let flushed = written.and_then(|()| self.sync_values());
        for Checkpoint { batch, done } in waiting {
            match &flushed {
                Ok(()) => self.queue.push_rows(batch, Durability::Ordered, done),
                Err(error) => done(Err(error.clone())),
            }
        }
    }

    fn tick(&mut self) {
        let due = std::mem::replace(&mut self.at_last_tick, self.engine.position());
        let are_values_due =
            self.values_synced < due && self.engine.rocks().is_some_and(RocksEngine::has_unsynced_values);
        // A failure stops the store, which reports it.
        if self.queue.health.check().is_err() || (are_values_due && self.sync_values().is_err()) {
            return;
        }
        if self.completions.synced_position() < due {
            self.queue.push(Job { group: None, work: Work::sync(), bytes: 0, done: None });
        }
    }

    fn sync_values(&mut self) -> Result<(), Error> {
        let written = self.engine.position();
        let synced = self.queue.flushing.during(|| self.engine.sync_values());
        synced.inspect_err(|error| self.queue.health.fail(&error.to_string()))?;
        self.values_synced = written;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use bytes::Bytes;
    use levee_protocol::ids::{GroupId, NodeId};

    use super::*;
    use crate::engine::memory::{MemEngine, MemoryDisk};
    use crate::log::entry_row::kind;
    use crate::log::group::{LogEntry, LogId, Sync};
    use crate::options::Options;
    use crate::storage::Storage;

    #[test]
    fn an_unsynced_append_is_synced_although_nothing_else_is_written() {
        let disk = MemoryDisk::new();
        let engine = Arc::new(MemEngine::open(&disk));
        let storage = Storage::start(engine, &Options::default(), Arc::default(), None, None).unwrap();
        let log = storage.entry_log(GroupId(16), Sync::Never).unwrap();
        let id = LogId { raft_term: 1, node: NodeId(1), index: 0 };
        let (sender, written) = channel();
        let entry = LogEntry { id, kind: kind::INLINE, payload: Bytes::from_static(b"x") };

        log.append(vec![entry], Box::new(move |result| sender.send(result).unwrap()));
        written.recv().unwrap().unwrap();

        let survives =
            || Storage::in_memory(disk.image()).entry_log(GroupId(16), Sync::Never).unwrap().last();
        let deadline = now() + 100 * TICK;
        while survives() != Some(id) {
            assert!(now() < deadline, "the append was never synced");
            std::thread::sleep(TICK / 10);
        }
    }
}
