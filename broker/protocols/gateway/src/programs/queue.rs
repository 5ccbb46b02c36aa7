//! The inputs that wait for one program. Those that gather while a worker is busy go to it in one request.

use std::collections::VecDeque;
use std::sync::Arc;

use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::process::{Cause, Lost};
use super::wire::{Input, Outcome, Response};
use super::{Failure, Program};

/// The limits on a batch. A larger input goes alone.
const BATCH_INPUTS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// A program gets another worker when this many inputs wait for each that it has.
const BACKLOG_PER_WORKER: usize = 16;

#[derive(Default)]
pub(super) struct Queue(Mutex<State>);

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// The tasks that serve the queue, each with one worker at a time.
    tasks: usize,
}

struct Job {
    input: Input,
    /// A worker was lost to a batch with this input, so it runs alone to find the cause.
    runs_alone: bool,
    done: oneshot::Sender<Result<Outcome, Failure>>,
}

/// Queues an input. Dropping the future withdraws it.
pub(super) fn submit(
    program: &Arc<Program>,
    input: Input,
) -> impl Future<Output = Result<Outcome, Failure>> + use<> {
    let (done, outcome) = oneshot::channel();
    let mut state = program.queue.0.lock();
    state.jobs.push_back(Job { input, runs_alone: false, done });
    if state.tasks < program.pool.workers_per_program() && state.jobs.len() > state.tasks * BACKLOG_PER_WORKER
    {
        state.tasks += 1;
        drop(state);
        tasks::spawn("program", serve(Arc::clone(program)));
    }
    async move { outcome.await.unwrap_or_else(|_| Err(Failure::Unavailable("the server is stopping".to_owned()))) }
}

/// Serves the queue until it is empty. It waits for a turn before each batch.
async fn serve(program: Arc<Program>) {
    let queue = &program.queue;
    while queue.needs_task() {
        if let Err(failure) = program.check().await {
            queue.take_batch().into_iter().for_each(|job| job.finish(Err(failure.clone())));
            continue;
        }
        let mut lease = program.pool.lease(&program.account).await;
        let batch = queue.take_batch();
        if batch.is_empty() {
            continue;
        }
        let response =
            lease.exchange(&program.request(batch.iter().map(|job| job.input.clone()).collect())).await;
        drop(lease);
        let unfinished = settle(&program, batch, response);
        let mut state = queue.0.lock();
        unfinished.into_iter().rev().for_each(|job| state.jobs.push_front(job));
    }
}

/// Finishes the jobs that have an outcome, and returns the others.
fn settle(program: &Program, mut batch: Vec<Job>, response: Result<Response, Lost>) -> Vec<Job> {
    let failure = match response {
        Ok(Response { compile_error: Some(error), .. }) => Failure::Program(error.into()),
        Ok(Response { outcomes, .. }) if (1..=batch.len()).contains(&outcomes.len()) => {
            let unfinished = batch.split_off(outcomes.len());
            batch.into_iter().zip(outcomes).for_each(|(job, outcome)| job.finish(Ok(outcome)));
            return unfinished;
        }
        Ok(_) => program.failure(Lost::Program(Cause::Crash)),
        Err(_) if batch.len() > 1 => {
            return batch.into_iter().map(|job| Job { runs_alone: true, ..job }).collect();
        }
        Err(lost) => program.failure(lost),
    };
    batch.into_iter().for_each(|job| job.finish(Err(failure.clone())));
    Vec::new()
}

impl Queue {
    /// Whether a job waits. Otherwise the calling task must end.
    fn needs_task(&self) -> bool {
        let mut state = self.0.lock();
        let is_empty = state.jobs.is_empty();
        state.tasks -= usize::from(is_empty);
        !is_empty
    }

    fn take_batch(&self) -> Vec<Job> {
        let (mut state, mut batch, mut bytes) = (self.0.lock(), Vec::<Job>::new(), 0);
        while let Some(job) = state.jobs.pop_front() {
            if job.done.is_closed() {
                continue;
            }
            bytes += job.input.bytes.len();
            let is_full = batch.len() == BATCH_INPUTS_MAX || bytes > BATCH_BYTES_MAX;
            if batch.first().is_some_and(|first| is_full || first.runs_alone || job.runs_alone) {
                state.jobs.push_front(job);
                break;
            }
            batch.push(job);
        }
        batch
    }
}

impl Job {
    fn finish(self, outcome: Result<Outcome, Failure>) {
        // The caller may have stopped waiting.
        let _ = self.done.send(outcome);
    }
}
