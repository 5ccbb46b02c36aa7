//! Completes the batches that the writer has written: updates the state in memory, and runs the callbacks.
//!
//! Syncs may overlap and return in any order, but batches complete in the order in which they were written. So a
//! batch is reported only when its own sync and every earlier one have succeeded, whichever of them sees an error.
//! The exception is an append that needs no sync, which waits only for the earlier jobs of its own group.
//!
//! The [parts](super::parts) of a batch complete beside each other.
//!
//! Hot path: one lock per batch, and one per part.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

use crate::engine::{Engine, Position};
use crate::error::Error;
use crate::failpoints::{self, Failpoint, FailpointSet};
use crate::log::group::{Group, LogId};
use crate::snapshot::install::{self, LogTrim};
use crate::write::job::Done;
use crate::write::parts::Parts;
use crate::write::queue::Queue;
use crate::write::tails::{TailAppend, Tails};

pub(crate) struct Completions {
    engine: Arc<dyn Engine>,
    queue: Arc<Queue>,
    parts: Arc<Parts>,
    /// Held while callbacks run, so that batches complete one at a time.
    state: Mutex<State>,
    tails: Arc<Tails>,
    all_completed: Condvar,
    /// The position of the last completed batch that was synced.
    synced: AtomicU64,
}

struct State {
    /// Oldest first. The first one waits for its sync.
    waiting: VecDeque<Written>,
    /// The number of batches before those.
    completed: u64,
}

/// A batch whose write has returned.
pub(super) struct Written {
    pub(super) sync: BatchSync,
    /// The number of jobs that it has taken from the queue.
    pub(super) jobs: usize,
    pub(super) parts: Vec<Vec<Outcome>>,
    /// The jobs that follow all parts.
    pub(super) outcomes: Vec<Outcome>,
    /// Whether log entries are in it.
    pub(super) appends: bool,
    /// The failpoints that it reaches before its callbacks run.
    pub(super) failpoints: FailpointSet,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum BatchSync {
    Needless,
    /// The sync at the end of this round of the writer covers the batch.
    Awaited {
        round: u64,
    },
    /// Its sync has returned. If that failed, so has the store.
    Returned(Position),
}

/// What remains to be done for one job.
pub(super) struct Outcome {
    pub(super) bytes: usize,
    pub(super) group: Option<Arc<Group>>,
    pub(super) done: Option<Done>,
    pub(super) effect: Effect,
    /// Why this job is not in the write set.
    pub(super) refused: Option<Error>,
}

pub(super) enum Effect {
    None,
    Appended { last: u64, truncations: u64, bytes: usize, needs_sync: bool },
    Written(Vec<Box<dyn FnOnce() + Send>>),
    Installed { generation: u32, applied: LogId, cut: LogTrim },
}

impl Completions {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        queue: Arc<Queue>,
        parts: Arc<Parts>,
        tail_bytes_max: usize,
    ) -> Self {
        let state = State { waiting: VecDeque::new(), completed: 0 };
        Self {
            engine,
            queue,
            parts,
            state: Mutex::new(state),
            tails: Arc::new(Tails::new(tail_bytes_max)),
            all_completed: Condvar::new(),
            synced: AtomicU64::new(0),
        }
    }

    /// Completes a batch, or keeps it until the syncs that it depends on have returned.
    pub(super) fn push(&self, mut batch: Written) {
        let mut state = self.state.lock();
        if state.waiting.is_empty() && !matches!(batch.sync, BatchSync::Awaited { .. }) {
            return self.complete(&mut state, batch);
        }
        let through = state.completed + state.waiting.len() as u64 + 1;
        let mut appends = Vec::new();
        for outcome in batch.parts.iter_mut().flatten().chain(&mut batch.outcomes) {
            let Some(group) = outcome.group.as_ref().filter(|_| outcome.done.is_some()) else { continue };
            let needs_no_sync = matches!(outcome.effect, Effect::Appended { needs_sync: false, .. });
            if needs_no_sync && group.waits_for_batches.load(Ordering::Relaxed) <= state.completed {
                appends.extend(report(outcome, &self.queue.health.check()));
            } else {
                group.waits_for_batches.store(through, Ordering::Relaxed);
            }
        }
        self.tails.add(appends);
        state.waiting.push_back(batch);
    }

    /// Records the result of a round's sync, and completes the batches that wait for no other.
    pub(super) fn synced(&self, round: u64, position: Position, result: Result<(), Error>) {
        if let Err(error) = result {
            self.fail(error);
        }
        let mut state = self.state.lock();
        for batch in state.waiting.iter_mut().filter(|batch| batch.sync == BatchSync::Awaited { round }) {
            batch.sync = BatchSync::Returned(position);
        }
        while state.waiting.front().is_some_and(|batch| !matches!(batch.sync, BatchSync::Awaited { .. }))
            && let Some(batch) = state.waiting.pop_front()
        {
            self.complete(&mut state, batch);
        }
        if state.waiting.is_empty() {
            self.all_completed.notify_all();
        }
    }

    /// Blocks until every batch has completed.
    pub(super) fn wait_for_all(&self) {
        let mut state = self.state.lock();
        self.all_completed.wait_while(&mut state, |state| !state.waiting.is_empty());
    }

    /// The writes up to this position are known to be on stable storage.
    pub(crate) fn synced_position(&self) -> Position {
        Position(self.synced.load(Ordering::Relaxed))
    }

    /// Stops the store. Every batch that completes from now on reports that.
    pub(super) fn fail(&self, error: Error) {
        match error {
            Error::Failed(_) if self.queue.health.check().is_err() => {}
            error => self.queue.health.fail(&error.to_string()),
        }
    }

    fn complete(&self, state: &mut State, batch: Written) {
        debug_assert!(!matches!(batch.sync, BatchSync::Awaited { .. }), "no callback precedes its sync");
        state.completed += 1;
        let result = self.queue.health.check();
        if result.is_ok() && matches!(batch.sync, BatchSync::Returned(_)) {
            self.queue.syncs.completed.fetch_add(1, Ordering::Release);
        }
        batch.failpoints.reached();
        let written = result.clone();
        let rooms = self
            .parts
            .map(batch.parts, &self.tails, move |tails, outcomes| report_all(tails, outcomes, &written));
        let room = rooms.iter().sum::<usize>() + report_all(&self.tails, batch.outcomes, &result);
        if batch.appends {
            failpoints::reached(Failpoint::AppendAcknowledged);
        }
        self.queue.finish(batch.jobs, room);
        if let (Ok(()), BatchSync::Returned(position)) = (result, batch.sync) {
            let before = self.synced.swap(position.0, Ordering::Relaxed);
            debug_assert!(before <= position.0, "batches complete in the order of their writes");
            if let Err(error) = self.engine.advance_sync_mark(position) {
                self.fail(error);
            }
        }
    }
}

/// Returns the queue's capacity that the jobs have taken.
#[inline(never)] // `cargo ceilings` looks for it in stacks.
fn report_all(tails: &Tails, outcomes: Vec<Outcome>, written: &Result<(), Error>) -> usize {
    let room = outcomes.iter().map(|outcome| outcome.bytes).sum();
    tails.add(outcomes.into_iter().filter_map(|mut outcome| report(&mut outcome, written)).collect());
    room
}

/// Applies a job's effect and runs its callback. A second call does nothing.
fn report(outcome: &mut Outcome, written: &Result<(), Error>) -> Option<TailAppend> {
    let result = written.clone().and_then(|()| outcome.refused.take().map_or(Ok(()), Err));
    let effect = std::mem::replace(&mut outcome.effect, Effect::None);
    let append = result.is_ok().then(|| take_effect(effect, outcome.group.take())).flatten();
    if let Some(done) = outcome.done.take() {
        done(result);
    }
    append
}

fn take_effect(effect: Effect, group: Option<Arc<Group>>) -> Option<TailAppend> {
    match (effect, group) {
        (Effect::Appended { last, truncations, bytes, .. }, Some(group)) => {
            let mut log = group.log.write();
            // After a truncation since the append was queued, the tail holds different entries.
            if log.truncations == truncations {
                debug_assert!(log.written < Some(last), "appends are written once, in log order");
                debug_assert!(last < log.next_index(), "a log gets shorter only by a truncation");
                log.written = log.written.max(Some(last));
            }
            drop(log);
            return Some(TailAppend { group, last, bytes });
        }
        (Effect::Installed { generation, applied, cut }, Some(group)) => {
            install::installed(&group, generation, applied, cut);
        }
        (Effect::Written(hooks), _) => hooks.into_iter().for_each(|hook| hook()),
        (Effect::None | Effect::Appended { .. } | Effect::Installed { .. }, _) => {}
    }
    None
}
