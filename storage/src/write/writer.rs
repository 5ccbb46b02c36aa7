//! Group commit: appends from many Raft groups become one synced write.
//!
//! Sits between `log/entry_log.rs` and the engine. Every change to the store goes through this one queue, so the
//! write-ahead log has each group's entries, checkpoints and purges in submission order, and nothing durable refers to
//! something that is not. On a large server, other threads write the [parts](super::parts) of a round. The sync of such a round,
//! and any on a slow disk, runs outside the writer, which meanwhile writes the next round. `completion.rs` runs the callbacks.
//!
//! It does not retry: a failed write or fsync stops it permanently, because the state of the disk is then
//! unknown.
//!
//! Hot path: per batch one write, one sync, one lock per job; no copy of payloads but the one into the write
//! batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use crate::boot::Boot;
use crate::engine::{Durability, Engine, Position, PreparedSync, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::metrics;
use crate::options::Options;
use crate::write::assembly::{Assembled, Assembler, Needs};
use crate::write::completion::{BatchSync, Completions, Outcome, Written};
use crate::write::job::Job;
use crate::write::overlap::{Overlap, Sample};
use crate::write::parts::Parts;
use crate::write::queue::Queue;
use crate::write::space::now;

/// The writer. It runs on one of its [threads](super::threads) or on a [caller's](super::caller) in production, and
/// [inline](super::inline) in simulation.
pub(crate) struct Writer {
    engine: Arc<dyn Engine>,
    queue: Arc<Queue>,
    assembler: Arc<Assembler>,
    completions: Arc<Completions>,
    parts: Arc<Parts>,
    overlap: Arc<Mutex<Overlap>>,
    batch_bytes: usize,
    written_bytes: Arc<AtomicU64>,
    /// The number of the round in progress.
    round: u64,
}

/// Where the sync of a round runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SyncMode {
    /// Before the writer continues.
    InPlace,
    /// Outside the writer and beside other syncs, unless a job is [exclusive](super::job::Work::is_exclusive).
    Detached,
    /// Likewise, but in turn with other syncs, which takes less CPU time.
    DetachedInTurn,
}

/// The sync of a round that is written. The round and all later ones complete only after it has run.
#[must_use]
pub(crate) struct DetachedSync {
    sync: Result<PreparedSync, Error>,
    round: u64,
    position: Position,
    unsynced: Unsynced,
    completions: Arc<Completions>,
    overlap: Arc<Mutex<Overlap>>,
    is_overlapped: bool,
}

/// The batches of a round that wait for its sync.
#[derive(Clone, Copy)]
struct Unsynced {
    since: Instant,
    bytes: usize,
    /// Whether the sync is also for early appends of any size, so that its time says little about the disk.
    is_background: bool,
}

impl DetachedSync {
    /// Waits for the disk, and then completes what it can.
    #[inline(never)] // `cargo ceilings` looks for it in stacks.
    pub(crate) fn run(self) {
        let (began, Unsynced { since, bytes, is_background }) = (now(), self.unsynced);
        let result = self.sync.and_then(|sync| sync());
        let covered = if is_background { usize::MAX } else { bytes };
        let sample = Sample { took: began.elapsed(), bytes: covered, is_overlapped: self.is_overlapped };
        {
            let mut overlap = self.overlap.lock();
            overlap.sync_returned();
            overlap.record(sample);
        }
        metrics::write_finished(since.elapsed(), bytes, Durability::Synced);
        self.completions.synced(self.round, self.position, result);
    }
}

impl Writer {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        queue: Arc<Queue>,
        boot: Arc<Boot>,
        parts: Parts,
        options: &Options,
        written_bytes: Arc<AtomicU64>,
    ) -> Self {
        let parts = Arc::new(parts);
        let completions =
            Completions::new(Arc::clone(&engine), Arc::clone(&queue), Arc::clone(&parts), options.tail_bytes);
        Self {
            assembler: Arc::new(Assembler { engine: Arc::clone(&engine), queue: Arc::clone(&queue), boot }),
            engine,
            queue,
            completions: Arc::new(completions),
            parts,
            overlap: Arc::new(Mutex::new(Overlap::new(options.quick_write))),
            batch_bytes: options.batch_bytes,
            written_bytes,
            round: 0,
        }
    }

    pub(crate) fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    pub(crate) fn completions(&self) -> &Arc<Completions> {
        &self.completions
    }

    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    pub(crate) fn parts(&self) -> &Arc<Parts> {
        &self.parts
    }

    /// The size of a round.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.batch_bytes
    }

    /// Writes a round, and leaves its sync to the caller if that suits the disk and the load.
    pub(crate) fn write_for_disk(&mut self, jobs: Vec<Job>) -> Option<DetachedSync> {
        let (is_wanted, is_slow) = {
            let mut overlap = self.overlap.lock();
            if overlap.is_syncing() && jobs.iter().any(Job::is_append) {
                overlap.contended();
            }
            (overlap.is_wanted(), overlap.is_disk_slow())
        };
        if let Some(rocks) = self.engine.rocks() {
            rocks.set_slow_syncs(is_slow);
        }
        let is_wanted = is_wanted || jobs.iter().any(|job| job.work.is_background_sync());
        let mode = if is_wanted {
            SyncMode::Detached
        } else if !is_slow && self.parts.are_enough(&jobs) {
            // The next round's parts need not wait for the sync and the callbacks of these.
            SyncMode::DetachedInTurn
        } else {
            SyncMode::InPlace
        };
        self.write(jobs, mode)
    }

    /// Writes a round. One with an exclusive job first waits for all detached syncs.
    pub(crate) fn write(&mut self, mut jobs: Vec<Job>, mut mode: SyncMode) -> Option<DetachedSync> {
        self.round += 1;
        if jobs.iter().any(|job| job.work.is_exclusive()) {
            self.completions.wait_for_all();
            mode = SyncMode::InPlace;
        }
        let mut unsynced = None;
        while let Some(at) = jobs.iter().position(|job| job.work.needs_own_write()) {
            let later = jobs.split_off(at.max(1));
            self.write_batch(std::mem::replace(&mut jobs, later), mode, &mut unsynced);
        }
        self.write_batch(jobs, mode, &mut unsynced);
        unsynced.map(|unsynced| self.detach_sync(unsynced, mode))
    }

    fn write_batch(&self, jobs: Vec<Job>, mode: SyncMode, unsynced: &mut Option<Unsynced>) {
        if jobs.is_empty() {
            return;
        }
        let count = jobs.len();
        let (parts, rest) = self.parts.divide(jobs);
        let Assembled { set, mut needs, outcomes } = self.assembler.assemble_all(rest);
        let (began, mut bytes) = (now(), set.bytes);
        let has_rows = !set.is_empty() || !parts.is_empty();
        metrics::divided(parts.len());
        let parts = self.parts.map(parts, &self.assembler, write_part);
        let parts = Vec::from_iter(parts.into_iter().map(|part| {
            part.result.unwrap_or_else(|error| self.completions.fail(error));
            needs.add(part.needs);
            bytes += part.bytes;
            part.outcomes
        }));
        if needs.sync {
            self.queue.syncs.begun.fetch_add(1, Ordering::Release);
        }
        let result = self.queue.health.check().and_then(|()| match (needs.sync, mode) {
            (false, _) => {
                let result = write_unsynced(self.engine.as_ref(), set, needs);
                if has_rows {
                    metrics::write_finished(began.elapsed(), bytes, Durability::Ordered);
                }
                result.map(|()| BatchSync::Needless)
            }
            (true, SyncMode::InPlace) => self.write_synced(set, began, bytes),
            (true, SyncMode::Detached | SyncMode::DetachedInTurn) => {
                let waiting =
                    unsynced.get_or_insert(Unsynced { since: began, bytes: 0, is_background: false });
                waiting.bytes += bytes;
                waiting.is_background |= needs.is_background;
                write_unsynced(self.engine.as_ref(), set, needs)
                    .map(|()| BatchSync::Awaited { round: self.round })
            }
        });
        if let Some(rocks) = self.engine.rocks().filter(|_| needs.is_awaited()) {
            rocks.score_write(needs.large_blocks);
        }
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let sync = result.unwrap_or_else(|error| {
            self.completions.fail(error);
            BatchSync::Needless
        });
        let Needs { appends, failpoints, .. } = needs;
        self.completions.push(Written { sync, jobs: count, parts, outcomes, appends, failpoints });
    }

    /// `began` and `bytes` include the parts that the sync covers.
    fn write_synced(&self, set: WriteSet, began: Instant, bytes: usize) -> Result<BatchSync, Error> {
        let result = self.engine.write(set, Durability::Synced);
        let took = began.elapsed();
        metrics::write_finished(took, bytes, Durability::Synced);
        let mut overlap = self.overlap.lock();
        let is_overlapped = overlap.is_syncing();
        overlap.record(Sample { took, bytes, is_overlapped });
        if overlap.is_disk_slow() && self.queue.has_append() {
            overlap.contended();
        }
        result.map(|()| BatchSync::Returned(self.engine.position()))
    }

    fn detach_sync(&self, unsynced: Unsynced, mode: SyncMode) -> DetachedSync {
        // Read before the sync, which does not cover the writes that follow.
        let position = self.engine.position();
        let sync = self.queue.health.check().and_then(|()| match self.engine.rocks() {
            Some(rocks) if mode == SyncMode::DetachedInTurn => Ok(rocks.prepare_sync_in_turn()),
            _ => self.engine.prepare_sync(),
        });
        let (completions, overlap) = (Arc::clone(&self.completions), Arc::clone(&self.overlap));
        let is_overlapped = overlap.lock().sync_left();
        if is_overlapped {
            metrics::sync_overlapped();
        }
        DetachedSync { sync, round: self.round, position, unsynced, completions, overlap, is_overlapped }
    }
}

struct WrittenPart {
    result: Result<(), Error>,
    needs: Needs,
    bytes: usize,
    outcomes: Vec<Outcome>,
}

/// Leaves the sync to the batch.
fn write_part(assembler: &Assembler, jobs: Vec<Job>) -> WrittenPart {
    let Assembled { set, needs, outcomes } = assembler.assemble_all(jobs);
    let bytes = set.bytes;
    let result =
        assembler.queue.health.check().and_then(|()| write_unsynced(assembler.engine.as_ref(), set, needs));
    failpoints::reached(Failpoint::PartWritten);
    WrittenPart { result, needs, bytes, outcomes }
}

fn write_unsynced(engine: &dyn Engine, set: WriteSet, needs: Needs) -> Result<(), Error> {
    if set.is_empty() {
        Ok(())
    } else if needs.is_awaited() {
        engine.write_before_sync(set)
    } else {
        engine.write(set, Durability::Ordered)
    }
}
