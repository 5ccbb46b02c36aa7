//! Writes the checkpoints of unsynced groups in the background, after syncing the values that they cover. No
//! other write waits for that fsync. Values are also synced while checkpoints are deferred (broker/design/storage.md).

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use crate::background::Background;
use crate::engine::rocks::RocksEngine;
use crate::engine::{Durability, Engine};
use crate::error::Error;
use crate::write::batch::Batch;
use crate::write::job::{Done, Work};
use crate::write::queue::{Queue, closed};

/// Each group has at most one checkpoint pending, so this is reached only with thousands of active groups.
const REQUESTS_MAX: usize = 1024;
/// Bounds what a power failure takes. It exceeds the usual interval of checkpoints, which then need no second fsync.
const SYNC_INTERVAL_MAX: Duration = Duration::from_millis(1500);

/// A pending checkpoint.
pub(crate) struct Checkpoint {
    pub(crate) batch: Batch,
    pub(crate) done: Done,
}

pub(crate) struct Flusher(Background<Checkpoint>);

impl Flusher {
    pub(crate) fn start(engine: Arc<dyn Engine>, queue: Arc<Queue>) -> Result<Self, Error> {
        let thread = Background::start("storage-flusher", REQUESTS_MAX, move |requests| {
            loop {
                let first = match requests.recv_timeout(SYNC_INTERVAL_MAX) {
                    Ok(first) => first,
                    Err(RecvTimeoutError::Timeout) => {
                        let is_due = engine.rocks().is_some_and(RocksEngine::has_unsynced_values);
                        if is_due && queue.health.check().is_ok() {
                            // A failure stops the store, which reports it.
                            let _ = sync(engine.as_ref(), &queue);
                        }
                        continue;
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                let waiting: Vec<Checkpoint> = std::iter::once(first).chain(requests.try_iter()).collect();
                let flushed = flush(engine.as_ref(), &queue);
                for Checkpoint { batch, done } in waiting {
                    match &flushed {
                        Ok(()) => queue.push_rows(batch, Durability::Ordered, done),
                        Err(error) => done(Err(error.clone())),
                    }
                }
            }
        })?;
        Ok(Self(thread))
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

/// Waits until everything queued so far is written, then syncs its values.
fn flush(engine: &dyn Engine, queue: &Queue) -> Result<(), Error> {
    queue.push_watched(None, Work::Barrier, 0)()?;
    sync(engine, queue)
}

fn sync(engine: &dyn Engine, queue: &Queue) -> Result<(), Error> {
    let synced = queue.flushing.during(|| engine.sync_values());
    synced.inspect_err(|error| queue.health.fail(&error.to_string()))
}
