//! The threads that run the writer, and the bulk threads, which store the blocks of [spans](super::lineup) ahead of it.
//!
//! One of the former at a time is the *writer thread*, which takes rounds from the queue. If a round's sync is
//! [detached](DetachedSync), that thread gives up the role and runs the sync itself. So no write is handed to another thread, and
//! small rounds on a fast disk never wake the other threads. While all of them sync, jobs collect in the queue for the next group commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};

use parking_lot::Mutex;

use crate::engine::{Engine, SYNCS_MAX};
use crate::error::Error;
use crate::metrics;
use crate::write::job::Job;
use crate::write::lineup::Span;
use crate::write::parts::Parts;
use crate::write::queue::Queue;
use crate::write::writer::{DetachedSync, Writer};

/// Several bulk threads share the size of a round, down to this fraction of it each.
const SPANS_PER_ROUND_MAX: usize = 4;

pub(crate) struct WriterThreads {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    parts: Arc<Parts>,
}

struct Shared {
    writer: Mutex<Writer>,
    engine: Arc<dyn Engine>,
    queue: Arc<Queue>,
    batch_bytes: usize,
    /// Held by the writer thread.
    role: Mutex<()>,
    has_panicked: AtomicBool,
}

impl WriterThreads {
    /// Starts the threads, which end when the queue is closed and empty.
    pub(crate) fn start(writer: Writer, bulk_threads: usize) -> Result<Self, Error> {
        let (queue, batch_bytes) = (Arc::clone(writer.queue()), writer.batch_bytes());
        let parts = Arc::clone(writer.parts());
        let shared = Arc::new(Shared {
            engine: Arc::clone(writer.engine()),
            writer: Mutex::new(writer),
            queue,
            batch_bytes,
            role: Mutex::new(()),
            has_panicked: AtomicBool::new(false),
        });
        let spawn = |number| {
            let shared = Arc::clone(&shared);
            Builder::new().name("storage-writer".into()).spawn(move || shared.run(number))
        };
        let span_bytes = batch_bytes / bulk_threads.min(SPANS_PER_ROUND_MAX);
        let spawn_bulk = |number| {
            let shared = Arc::clone(&shared);
            Builder::new().name("storage-bulk".into()).spawn(move || shared.run_bulk(number, span_bytes))
        };
        let threads = (0..SYNCS_MAX).map(spawn).chain((0..bulk_threads).map(spawn_bulk));
        let threads = threads.collect::<Result<_, _>>().map_err(|error| {
            shared.queue.close();
            Error::Engine(format!("writer thread: {error}"))
        })?;
        Ok(Self { shared, threads, parts })
    }

    pub(crate) fn writer(&self) -> &Mutex<Writer> {
        &self.shared.writer
    }

    /// Whether the calling thread is one of these, or one that they wait for.
    pub(crate) fn is_current(&self) -> bool {
        self.parts.is_current()
            || self.threads.iter().any(|thread| thread.thread().id() == std::thread::current().id())
    }

    /// Waits until everything is written and synced. The queue must be closed.
    pub(crate) fn join(&mut self) {
        for thread in self.threads.drain(..) {
            // The others may wait forever for the round of a thread that has panicked, which is reported already.
            if self.shared.has_panicked.load(Ordering::Relaxed) || thread.join().is_err() {
                return;
            }
        }
    }
}

impl Shared {
    fn run(&self, number: usize) {
        let _failure = FailOnPanic(self);
        while let Some(sync) = self.write_until_detached() {
            self.queue.syncing[number].during(|| sync.run());
        }
    }

    fn run_bulk(&self, number: usize, span_bytes: usize) {
        let _failure = FailOnPanic(self);
        while let Some(mut span) = self.queue.wait_for_span(span_bytes) {
            // After a failure, the writer reports it to the jobs.
            if self.queue.health.check().is_ok()
                && let Err(error) = self.queue.storing[number].during(|| self.store_blocks(&mut span))
            {
                self.queue.health.fail(&error.to_string());
            }
            self.queue.return_span(span);
        }
    }

    fn store_blocks(&self, span: &mut Span) -> Result<(), Error> {
        self.engine.store_blocks(span.jobs.iter_mut().flat_map(Job::new_blocks).collect())?;
        let stored = span.jobs.iter_mut().flat_map(Job::new_blocks).filter(|block| block.stored.is_some());
        let bytes = stored.map(|block| block.bytes.len()).sum();
        metrics::stored_ahead(bytes);
        // Encryption has made them larger than their jobs say.
        span.bytes = span.bytes.saturating_sub(bytes);
        Ok(())
    }

    /// Waits for the role, and keeps it until a sync is detached or the queue has ended.
    fn write_until_detached(&self) -> Option<DetachedSync> {
        let _role = self.role.lock();
        // Dropped before the role, so that no other thread continues after half a round.
        let _failure = FailOnPanic(self);
        let mut has_round = false;
        loop {
            let round = self.queue.wait(self.batch_bytes, self.engine.bulk_bytes_min(), has_round)?;
            if let Some(sync) = self.queue.writing.during(|| self.writer.lock().write_for_disk(round)) {
                self.queue.end_detached_round();
                return Some(sync);
            }
            has_round = true;
        }
    }
}

/// Stops the store if the thread panics, because the others would acknowledge writes behind those that it dropped.
struct FailOnPanic<'a>(&'a Shared);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.0.has_panicked.swap(true, Ordering::Relaxed) {
            self.0.queue.health.fail("the storage writer panicked");
        }
    }
}
