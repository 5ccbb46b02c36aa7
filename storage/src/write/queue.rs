//! The queue between producers and the writer. Its capacity is counted in bytes, and granted in FIFO order.

use std::collections::BTreeMap;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_protocol::ids::GroupId;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::engine::{Durability, SYNCS_MAX};
use crate::error::Error;
use crate::log::early::SyncCounts;
use crate::log::group::{Group, GroupEntry, LogId};
use crate::options::BULK_THREADS_MAX;
use crate::write::batch::Batch;
use crate::write::caller::{self, StallHook, Turns};
use crate::write::health::Health;
use crate::write::job::{Done, Job, Work};
use crate::write::lineup::{Lineup, Span};
use crate::write::progress::WriteProgress;
use crate::write::space::now;
use crate::write::watchdog::Rounds;

/// The state shared between producers and the writer.
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    work: Condvar,
    bulk_work: Condvar,
    capacity_freed: Condvar,
    bytes_max: usize,
    pub(crate) health: Health,
    /// Set if callers may write. See [`caller`].
    pub(crate) on_stall: OnceLock<StallHook>,
    /// The write rounds of the writer and flusher threads, for the watchdog.
    pub(crate) writing: Rounds,
    pub(crate) flushing: Rounds,
    /// Likewise, the detached syncs of each of the writer's threads.
    pub(crate) syncing: [Rounds; SYNCS_MAX],
    /// And the spans of each bulk thread.
    pub(crate) storing: [Rounds; BULK_THREADS_MAX],
    pub(crate) syncs: SyncCounts,
    pub(crate) groups: RwLock<BTreeMap<GroupId, GroupEntry>>,
}

#[derive(Default)]
struct QueueState {
    jobs: Lineup,
    bytes: usize,
    /// Ticket counters for FIFO order: capacity requests made, and requests granted.
    next_ticket: u64,
    served: u64,
    closed: bool,
    turns: Turns,
    progress: WriteProgress,
}

impl QueueState {
    /// Whether `bytes` fit. A large job needs only half the queue to be free: some producers take capacity
    /// without waiting, so the queue may never be empty.
    fn has_capacity(&self, bytes: usize, bytes_max: usize) -> bool {
        self.bytes + bytes.min(bytes_max / 2) <= bytes_max
    }
}

impl Queue {
    pub(crate) fn new(bytes_max: usize, quick_write: Duration) -> Self {
        Self {
            state: Mutex::new(QueueState { turns: Turns::new(quick_write), ..QueueState::default() }),
            work: Condvar::new(),
            bulk_work: Condvar::new(),
            capacity_freed: Condvar::new(),
            bytes_max,
            health: Health::default(),
            on_stall: OnceLock::new(),
            writing: Rounds::default(),
            flushing: Rounds::default(),
            syncing: Default::default(),
            storing: Default::default(),
            syncs: SyncCounts::default(),
            groups: RwLock::default(),
        }
    }

    /// Waits until `bytes` fit and reserves them. Requests are served in FIFO order, so a large job is not
    /// starved. The capacity is released when the job pushed with it is written.
    pub(crate) fn reserve(&self, bytes: usize) {
        let mut state = self.state.lock();
        let turn = state.next_ticket;
        state.next_ticket += 1;
        while !state.closed && (state.served < turn || !state.has_capacity(bytes, self.bytes_max)) {
            self.capacity_freed.wait(&mut state);
        }
        debug_assert!(state.closed || state.served == turn, "capacity is granted in FIFO order");
        state.served += 1;
        state.bytes += bytes;
        if state.served < state.next_ticket {
            // The next waiter may fit as well.
            self.capacity_freed.notify_all();
        }
    }

    /// Reserves `bytes` if they fit and no other producer is waiting.
    pub(crate) fn try_reserve(&self, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let is_there =
            state.closed || (state.served == state.next_ticket && state.has_capacity(bytes, self.bytes_max));
        if is_there {
            state.bytes += bytes;
        }
        is_there
    }

    /// Whether a reservation may block now.
    pub(crate) fn is_behind(&self) -> bool {
        let state = self.state.lock();
        state.served < state.next_ticket || !state.has_capacity(usize::MAX, self.bytes_max)
    }

    /// Reserves capacity without waiting, even beyond the limit.
    pub(crate) fn reserve_now(&self, bytes: usize) {
        self.state.lock().bytes += bytes;
    }

    /// Releases reserved capacity.
    pub(crate) fn release(&self, bytes: usize) {
        self.finish(0, bytes);
    }

    /// Counts the oldest `jobs` as written, and releases their capacity.
    pub(crate) fn finish(&self, jobs: usize, bytes: usize) {
        let mut state = self.state.lock();
        state.progress.finished += jobs as u64;
        state.bytes -= bytes;
        drop(state);
        self.capacity_freed.notify_all();
    }

    pub(crate) fn progress(&self) -> WriteProgress {
        self.state.lock().progress
    }

    /// Queues a job whose capacity was reserved. Never blocks. The job fails if the storage is closed.
    pub(crate) fn push(&self, job: Job) {
        let mut state = self.state.lock();
        if state.closed {
            drop(state);
            if let Some(done) = job.done {
                done(Err(closed()));
            }
            return;
        }
        state.jobs.push(job);
        state.progress.queued += 1;
        self.wake(state);
    }

    /// Wakes the threads that have work.
    fn wake(&self, state: MutexGuard<'_, QueueState>) {
        let (has_span, has_round) =
            (state.jobs.has_span(), state.jobs.has_round() && !state.turns.is_claimed());
        drop(state);
        if has_span {
            self.bulk_work.notify_one();
        }
        if has_round {
            self.work.notify_one();
        }
    }

    /// Waits for a span of about `bytes_max`. Returns `None` once the queue is closed, after which the writer takes all jobs.
    pub(crate) fn wait_for_span(&self, bytes_max: usize) -> Option<Span> {
        let mut state = self.state.lock();
        self.bulk_work.wait_while(&mut state, |state| !state.closed && !state.jobs.has_span());
        let span = (!state.closed).then(|| state.jobs.take_span(bytes_max));
        self.wake(state);
        span
    }

    /// Passes on the jobs of a span whose blocks are stored.
    pub(crate) fn return_span(&self, span: Span) {
        let mut state = self.state.lock();
        state.jobs.return_span(span);
        self.wake(state);
    }

    /// Queues a job like [`push`](Self::push), and returns a closure that blocks until it is done.
    pub(crate) fn push_watched(
        &self,
        group: Option<Arc<Group>>,
        work: Work,
        bytes: usize,
    ) -> impl FnOnce() -> Result<(), Error> + use<> {
        let (sender, written) = sync_channel(1);
        let done: Done = Box::new(move |result| drop(sender.send(result)));
        self.push(Job { group, work, bytes, done: Some(done) });
        move || written.recv().unwrap_or_else(|_| Err(closed()))
    }

    /// Queues rows, waiting for capacity.
    pub(crate) fn push_rows(&self, batch: Batch, durability: Durability, done: Done) {
        let bytes = batch.bytes();
        self.reserve(bytes);
        let committed = self.take_committed(&batch);
        let work = Work::Rows { batch, durability, committed };
        self.push(Job { group: None, work, bytes, done: Some(done) });
    }

    /// Takes the commit positions of the batch's groups that are not persisted yet.
    fn take_committed(&self, batch: &Batch) -> Vec<(GroupId, LogId)> {
        let groups = self.groups.read();
        let known = batch.groups().into_iter().filter_map(|id| groups.get(&id).and_then(GroupEntry::live));
        known.filter_map(|group| Some((group.id, group.log.write().take_committed()?))).collect()
    }

    /// Ends the writer once everything queued is written.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        (state.closed, state.jobs.bulk_bytes_min) = (true, usize::MAX);
        drop(state);
        self.bulk_work.notify_all();
        self.work.notify_all();
        self.capacity_freed.notify_all();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().jobs.is_empty()
    }

    pub(crate) fn has_append(&self) -> bool {
        self.state.lock().jobs.has_append()
    }

    /// The next jobs, at most about `bytes_max` of them and at least one if there is any.
    pub(crate) fn take(&self, bytes_max: usize) -> Vec<Job> {
        self.state.lock().jobs.take_round(bytes_max)
    }

    /// Ends the writer thread's round if it has one, and waits for the jobs of its next. Returns `None` once
    /// the queue is closed and empty. From now on, `bulk_bytes_min` of large blocks are left to the bulk threads.
    pub(crate) fn wait(&self, bytes_max: usize, bulk_bytes_min: usize, has_round: bool) -> Option<Vec<Job>> {
        let mut state = self.state.lock();
        if !state.closed {
            state.jobs.bulk_bytes_min = bulk_bytes_min;
        }
        if state.jobs.has_span() {
            self.bulk_work.notify_one();
        }
        if has_round {
            state.turns.end_round(now());
        }
        // A claim only postpones jobs until the next poll, so a caller that blocks can not deadlock the store.
        let mut has_polled = false;
        loop {
            if !state.turns.is_writing() {
                if state.jobs.is_empty() && state.closed {
                    return None;
                }
                if state.jobs.has_round() && (has_polled || !state.turns.is_claimed()) {
                    let jobs = state.jobs.take_round(bytes_max);
                    state.turns.begin_round(&jobs, now());
                    return Some(jobs);
                }
            }
            if state.turns.keeps_polling() {
                has_polled = self.work.wait_for(&mut state, caller::POLL_INTERVAL).timed_out();
            } else {
                has_polled = false;
                self.work.wait(&mut state);
            }
            if state.turns.take_stall(now())
                && let Some(on_stall) = self.on_stall.get()
            {
                MutexGuard::unlocked(&mut state, on_stall);
            }
        }
    }

    /// Ends the writer thread's round, if it leaves to sync instead of calling [`wait`](Self::wait).
    pub(crate) fn end_detached_round(&self) {
        self.state.lock().turns.end_detached_round();
    }

    /// Whether [`claim`](Self::claim) would succeed now.
    pub(crate) fn may_claim(&self, group: GroupId) -> bool {
        self.on_stall.get().is_some() && self.state.lock().turns.may_claim(group, now())
    }

    /// Keeps new jobs from waking the writer thread, if the caller may write this group's next appends.
    pub(crate) fn claim(&self, group: GroupId) -> bool {
        let mut state = self.state.lock();
        if self.on_stall.get().is_none() || !state.turns.may_claim(group, now()) {
            return false;
        }
        let is_polling = state.turns.claim();
        drop(state);
        if !is_polling {
            self.work.notify_one();
        }
        true
    }

    /// Begins the claimant's round, if no other is in progress and all queued jobs are small appends of `group`.
    pub(crate) fn take_claimed(&self, group: GroupId) -> Option<Vec<Job>> {
        let mut state = self.state.lock();
        if state.turns.is_writing() || caller::sole_appender(state.jobs.writable()) != Some(group) {
            return None;
        }
        let jobs = state.jobs.take_round(usize::MAX);
        state.turns.begin_round(&jobs, now());
        Some(jobs)
    }

    /// Ends a claim, and the claimant's round if it has one. The writer thread gets the remaining jobs.
    pub(crate) fn end_claim(&self, has_round: bool) {
        let mut state = self.state.lock();
        if has_round {
            state.turns.end_round(now());
        }
        state.turns.end_claim();
        let has_work = state.jobs.has_round() || state.closed;
        drop(state);
        if has_work {
            self.work.notify_one();
        }
    }
}

pub(crate) fn closed() -> Error {
    Error::Failed("the storage is closed".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_larger_than_the_queue_is_not_overtaken_by_small_ones() {
        let (queue, served) = (Queue::new(100, Duration::ZERO), Mutex::new(Vec::new()));
        queue.reserve(60);

        std::thread::scope(|threads| {
            for (asked, bytes) in [(2, 1000), (3, 10)] {
                let (queue, served) = (&queue, &served);
                threads.spawn(move || {
                    queue.reserve(bytes);
                    served.lock().push(bytes);
                    queue.release(bytes);
                });
                while queue.state.lock().next_ticket < asked {
                    std::thread::yield_now();
                }
            }
            queue.release(60);
        });

        assert_eq!(served.into_inner(), [1000, 10]);
    }

    #[test]
    fn try_reserve_does_not_overtake_a_waiting_producer() {
        let queue = Queue::new(100, Duration::ZERO);
        assert!(queue.try_reserve(60));
        assert!(!queue.try_reserve(50), "it is not there");

        let overtakes = std::thread::scope(|threads| {
            threads.spawn(|| queue.reserve(1000));
            while queue.state.lock().next_ticket < 1 {
                std::thread::yield_now();
            }
            let overtakes = queue.try_reserve(10);
            queue.release(60);
            overtakes
        });

        assert!(!overtakes);
        assert!(queue.is_behind());
        queue.release(1000);
        assert!(!queue.is_behind());
        assert!(queue.try_reserve(10));
    }
}
