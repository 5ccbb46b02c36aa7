//! Group commit: appends from many Raft groups become one synced write.
//!
//! Sits between `log/entry_log.rs` and the engine. Every change to the store goes through this one queue, so the
//! write-ahead log has log entries, checkpoints and purges in submission order, and nothing durable refers to
//! something that is not. Callbacks run in queue order, after the write and, if any job of the batch
//! requested it, after the fsync.
//!
//! It does not retry: a failed write or fsync stops it permanently, because the state of the disk is then
//! unknown.
//!
//! Hot path: per batch one write, one sync, one lock per job; no copy of payloads but the one into the write
//! batch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use levee_protocol::ids::GroupId;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::checksummed::append_checksum;
use crate::engine::keys::{self, HardItem, Scope, Table};
use crate::engine::{Durability, Engine, ValueDurability, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint, FailpointSet};
use crate::gc::erasure;
use crate::log::entry_row::{EntryRow, kind};
use crate::log::group::{Group, GroupEntry, LogEntry, LogId, LostSuffix, Sync, encode_log_id};
use crate::metrics;
use crate::snapshot;
use crate::write::batch::Batch;
use crate::write::caller::{self, StallHook, Turns};
use crate::write::space::now;
use crate::write::watchdog::Rounds;

/// Called once with the outcome. Runs on the thread that wrote: it must not block and must not write to the
/// storage synchronously.
pub type Done = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// One queued write.
pub(crate) struct Job {
    pub(crate) group: Option<Arc<Group>>,
    pub(crate) work: Work,
    pub(crate) bytes: usize,
    pub(crate) done: Option<Done>,
}

pub(crate) enum Work {
    Append {
        entries: Vec<LogEntry>,
        epoch: u64,
        committed: Option<LogId>,
        mark: Option<Mark>,
    },
    Vote {
        vote: Vec<u8>,
        mark: Option<Mark>,
    },
    /// Deletes the entries in `from..=to` from the end of the log.
    Truncate {
        from: u64,
        to: u64,
    },
    /// Deletes the suffix of the log that a power failure lost.
    DropLostSuffix(LostSuffix),
    /// Deletes the entries from `from` through `id` from the front of the log.
    Purge {
        from: u64,
        id: LogId,
    },
    Rows {
        batch: Batch,
        durability: Durability,
        committed: Vec<(GroupId, LogId)>,
    },
    NodeRow {
        key: Vec<u8>,
        value: Vec<u8>,
    },
    /// Writes a `hard_state` row for a new group or the start of an import.
    HardRow {
        item: HardItem,
        value: Vec<u8>,
    },
    /// Writes the raw rows of an import, or discards them.
    Raw(WriteSet),
    /// Writes the changes of cleaning: updated value pointers, a repeated range tombstone, or wipe requests.
    Moves(WriteSet),
    /// Replaces corrupt values with good copies.
    Rewrite(Replacements),
    /// A barrier, which completes when all earlier jobs are written.
    Barrier,
    /// Syncs the volatile values queued earlier. Used when there is no flusher thread.
    SyncValues,
    /// The import of `generation` becomes the group's data.
    Install {
        generation: u32,
        applied: LogId,
        mark: Option<Mark>,
    },
    /// Deletes all data of the group, and optionally a node row that refers to it.
    Remove {
        node_row: Option<Vec<u8>>,
    },
    /// Deletes all data of the group but its vote, and records that in a node row.
    Reset {
        vote: Vec<u8>,
        generation: u32,
        mark: Mark,
    },
}

/// Builds the changes of a rewrite from the state that all earlier jobs have left.
pub(crate) type Replacements = Box<dyn FnOnce(&dyn Engine) -> Result<WriteSet, Error> + Send>;

/// The key and value of a node row that must be written atomically with another change.
pub(crate) type Mark = (Vec<u8>, Vec<u8>);

/// The state shared between producers and the writer.
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    work: Condvar,
    capacity_freed: Condvar,
    bytes_max: usize,
    pub(crate) health: Health,
    /// Set if callers may write. See [`caller`].
    pub(crate) on_stall: OnceLock<StallHook>,
    /// The write rounds of the writer and flusher threads, for the watchdog.
    pub(crate) writing: Rounds,
    pub(crate) flushing: Rounds,
    pub(crate) groups: RwLock<BTreeMap<GroupId, GroupEntry>>,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    bytes: usize,
    /// Ticket counters for FIFO order: capacity requests made, and requests granted.
    next_ticket: u64,
    served: u64,
    closed: bool,
    turns: Turns,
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
            capacity_freed: Condvar::new(),
            bytes_max,
            health: Health::default(),
            on_stall: OnceLock::new(),
            writing: Rounds::default(),
            flushing: Rounds::default(),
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
        self.state.lock().bytes -= bytes;
        self.capacity_freed.notify_all();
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
        state.jobs.push_back(job);
        let is_claimed = state.turns.is_claimed();
        drop(state);
        if !is_claimed {
            self.work.notify_one();
        }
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
        self.state.lock().closed = true;
        self.work.notify_all();
        self.capacity_freed.notify_all();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().jobs.is_empty()
    }

    /// The next jobs, at most about `bytes_max` of them and at least one if there is any.
    pub(crate) fn take(&self, bytes_max: usize) -> Vec<Job> {
        Self::take_from(&mut self.state.lock(), bytes_max)
    }

    /// Ends the writer thread's round if it has one, and waits for the jobs of its next. Returns `None` once
    /// the queue is closed and empty.
    fn wait(&self, bytes_max: usize, has_round: bool) -> Option<Vec<Job>> {
        let mut state = self.state.lock();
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
                if !state.jobs.is_empty() && (has_polled || !state.turns.is_claimed()) {
                    let jobs = Self::take_from(&mut state, bytes_max);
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
        if state.turns.is_writing() || caller::sole_appender(&state.jobs) != Some(group) {
            return None;
        }
        let jobs = Vec::from_iter(state.jobs.drain(..));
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
        let has_work = !state.jobs.is_empty() || state.closed;
        drop(state);
        if has_work {
            self.work.notify_one();
        }
    }

    fn take_from(state: &mut QueueState, bytes_max: usize) -> Vec<Job> {
        let mut jobs = Vec::with_capacity(state.jobs.len().min(64));
        let mut bytes = 0;
        while state.jobs.front().is_some_and(|job| bytes == 0 || bytes + job.bytes <= bytes_max)
            && let Some(job) = state.jobs.pop_front()
        {
            bytes += job.bytes.max(1);
            jobs.push(job);
        }
        jobs
    }
}

/// Callback that receives the reason why the store failed.
type Watcher = Box<dyn Fn(&str) + Send>;

/// The store's failure state, and the callbacks to notify of a failure.
#[derive(Default)]
pub(crate) struct Health {
    failed: RwLock<Option<String>>,
    watchers: Mutex<Vec<Watcher>>,
}

impl Health {
    pub(crate) fn failed(&self) -> Option<String> {
        self.failed.read().clone()
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.failed.read().clone().map_or(Ok(()), |reason| Err(Error::Failed(reason)))
    }

    pub(crate) fn watch(&self, watcher: Box<dyn Fn(&str) + Send>) {
        let mut watchers = self.watchers.lock();
        match self.failed() {
            Some(reason) => watcher(&reason),
            None => watchers.push(watcher),
        }
    }

    pub(crate) fn fail(&self, reason: &str) {
        tracing::error!(reason, "writing to the store failed; it accepts no more writes, restart the server");
        metrics::failed();
        let watchers = self.watchers.lock();
        self.failed.write().get_or_insert_with(|| reason.to_owned());
        for watcher in &*watchers {
            watcher(reason);
        }
    }
}

/// The writer. It runs on its own thread or on a [`caller`]'s in production, and inline in simulation.
pub(crate) struct Writer {
    engine: Arc<dyn Engine>,
    queue: Arc<Queue>,
    batch_bytes: usize,
    tail_bytes_max: usize,
    /// The appends held in tails, oldest first across all groups. The oldest are evicted when the tails
    /// exceed their budget. Evicting entries that were truncated or purged meanwhile is a no-op.
    tails: VecDeque<(Arc<Group>, u64, usize)>,
    tail_bytes: usize,
    written_bytes: Arc<AtomicU64>,
}

impl Writer {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        queue: Arc<Queue>,
        batch_bytes: usize,
        tail_bytes_max: usize,
        written_bytes: Arc<AtomicU64>,
    ) -> Self {
        Self {
            engine,
            queue,
            batch_bytes,
            tail_bytes_max,
            tails: VecDeque::new(),
            tail_bytes: 0,
            written_bytes,
        }
    }

    /// Writes until the queue is closed.
    pub(crate) fn run(writer: &Mutex<Self>) {
        let (queue, batch_bytes) = {
            let writer = writer.lock();
            (Arc::clone(&writer.queue), writer.batch_bytes)
        };
        let mut jobs = queue.wait(batch_bytes, false);
        while let Some(round) = jobs {
            queue.writing.during(|| writer.lock().write(round));
            jobs = queue.wait(batch_bytes, true);
        }
    }

    /// Writes at most one batch of what is queued. False when nothing was.
    pub(crate) fn step(&mut self) -> bool {
        let jobs = self.queue.take(self.batch_bytes);
        let any = !jobs.is_empty();
        self.write(jobs);
        any
    }

    pub(crate) fn write(&mut self, jobs: Vec<Job>) {
        let mut batch = Assembled::default();
        for job in jobs {
            // These jobs depend on the effects of earlier ones, which must be written first.
            if let Work::Install { .. } | Work::Moves(_) | Work::Rewrite(_) | Work::SyncValues = job.work {
                self.finish(std::mem::take(&mut batch));
                self.assemble(&mut batch, job);
                self.finish(std::mem::take(&mut batch));
            } else {
                self.assemble(&mut batch, job);
            }
        }
        self.finish(batch);
    }

    fn assemble(&self, batch: &mut Assembled, job: Job) {
        let refused = match &job.group {
            Some(group)
                if group.is_removed() && !matches!(job.work, Work::Remove { .. } | Work::Reset { .. }) =>
            {
                Some(Error::GroupRemoved(group.id))
            }
            _ => None,
        };
        let mut outcome =
            Outcome { bytes: job.bytes, group: job.group, done: job.done, effect: Effect::None, refused };
        if outcome.refused.is_none()
            && let Err(error) = self.add(batch, job.work, &mut outcome)
        {
            outcome.refused = Some(error);
        }
        batch.outcomes.push(outcome);
    }

    fn add(&self, batch: &mut Assembled, work: Work, outcome: &mut Outcome) -> Result<(), Error> {
        let set = &mut batch.set;
        let group = outcome.group.as_deref();
        match (work, group) {
            (Work::Append { entries, epoch, committed, mark }, Some(group)) => {
                let space = group.space();
                if let Some(last) = entries.last() {
                    let bytes = entries.iter().map(LogEntry::memory_bytes).sum();
                    outcome.effect = Effect::Appended { last: last.id.index, epoch, bytes };
                }
                let keep = match group.sync() {
                    Sync::Always => ValueDurability::Durable,
                    Sync::Never => ValueDurability::Volatile,
                };
                for entry in entries {
                    set.put(Table::Entries, keys::entry(group.id, entry.id.index), EntryRow::encode(&entry));
                    if entry.kind == kind::BLOCK {
                        set.put_with_durability(
                            Table::Blocks,
                            space.numbered(entry.id.index),
                            entry.payload,
                            keep,
                        );
                    }
                }
                put_committed(set, group.id, committed);
                put_mark(set, mark);
                batch.appends = true;
                batch.failpoints.add(Failpoint::AppendSynced);
                batch.sync |= group.sync() == Sync::Always;
            }
            (Work::Vote { vote, mark }, Some(group)) => {
                put_mark(set, mark);
                set.put(Table::HardState, keys::hard_state(group.id, HardItem::Vote), append_checksum(vote));
                batch.failpoints.add(Failpoint::VoteSynced);
                batch.sync = true;
            }
            (Work::Truncate { from, to }, Some(group)) => {
                truncate(set, group, from, to);
                batch.failpoints.add(Failpoint::Truncated);
            }
            (Work::DropLostSuffix(LostSuffix { from, to, committed }), Some(group)) => {
                truncate(set, group, from, to);
                // These indexes will be reused for other entries, which the commit row must not cover.
                match committed {
                    Some(_) => put_committed(set, group.id, committed),
                    None => set.delete(Table::HardState, keys::hard_state(group.id, HardItem::Committed)),
                }
                batch.failpoints.add(Failpoint::Truncated);
            }
            (Work::Purge { from, id }, Some(group)) => {
                set.put(Table::HardState, keys::hard_state(group.id, HardItem::Purged), encode_log_id(id));
                set.delete_numbered(Table::Entries, from, id.index + 1, |index| keys::entry(group.id, index));
                batch.failpoints.add(Failpoint::LogPurged);
            }
            (Work::Rows { batch: rows, durability, committed }, _) => {
                let groups = self.queue.groups.read();
                let live = |id| groups.get(&id).and_then(GroupEntry::live);
                if let Some(stale) = rows.stale_group(|id| live(id).map(|group| group.space())) {
                    let what = "a snapshot replaced the data that these rows were derived from".to_owned();
                    return Err(Error::OutOfOrder { group: stale, what });
                }
                for (id, committed) in committed {
                    if live(id).is_some() {
                        put_committed(set, id, Some(committed));
                    }
                }
                let hooks = rows.resolve(set, |id| live(id).map(|group| group.space()));
                outcome.effect = Effect::Written(hooks);
                batch.failpoints.add(Failpoint::RowsWritten);
                batch.sync |= durability == Durability::Synced;
            }
            (Work::NodeRow { key, value }, _) => {
                set.put(Table::Node, key, append_checksum(value));
                batch.sync = true;
            }
            (Work::HardRow { item, value }, Some(group)) => {
                if item == HardItem::Importing {
                    batch.failpoints.add(Failpoint::ImportWritten);
                }
                set.put(Table::HardState, keys::hard_state(group.id, item), append_checksum(value));
            }
            (Work::Raw(rows), _) => {
                batch.failpoints.add(Failpoint::ImportWritten);
                set.extend(rows);
            }
            (Work::Moves(rows), _) => set.extend(rows),
            (Work::Rewrite(replacements), _) => {
                set.extend(replacements(self.engine.as_ref())?);
                batch.sync = true;
            }
            (Work::Barrier, _) => {}
            (Work::SyncValues, _) => self.engine.sync_values()?,
            (Work::Install { generation, applied, mark }, Some(group)) => {
                // Built in a separate set, because it reads and may fail halfway.
                let mut installed = WriteSet::default();
                put_mark(&mut installed, mark);
                let cut =
                    snapshot::install(self.engine.as_ref(), &mut installed, group, generation, applied)?;
                set.extend(installed);
                outcome.effect = Effect::Installed { generation, applied, cut };
                batch.failpoints.add(Failpoint::Installed);
                batch.sync = true;
            }
            (Work::Remove { node_row }, Some(group)) => {
                delete_all(set, group.id);
                erasure::on_removal(self.engine.as_ref(), set, group);
                if let Some(key) = node_row {
                    set.delete(Table::Node, key);
                }
                batch.failpoints.add(Failpoint::GroupRemoved);
                batch.sync = true;
            }
            (Work::Reset { vote, generation, mark }, Some(group)) => {
                delete_all(set, group.id);
                erasure::on_removal(self.engine.as_ref(), set, group);
                let generation = generation.to_le_bytes().to_vec();
                set.put(Table::HardState, keys::hard_state(group.id, HardItem::Vote), append_checksum(vote));
                set.put(
                    Table::HardState,
                    keys::hard_state(group.id, HardItem::Generation),
                    append_checksum(generation),
                );
                put_mark(set, Some(mark));
                batch.failpoints.add(Failpoint::GroupRemoved);
                batch.sync = true;
            }
            (_, None) => unreachable!("jobs about a log name their group"),
        }
        Ok(())
    }

    fn finish(&mut self, batch: Assembled) {
        if batch.outcomes.is_empty() {
            return;
        }
        let durability = if batch.sync { Durability::Synced } else { Durability::Ordered };
        let bytes = batch.set.bytes;
        let result = self.queue.health.check().and_then(|()| {
            if batch.set.is_empty() && !batch.sync {
                return Ok(());
            }
            let timer = metrics::write_started();
            let result = self.engine.write(batch.set, durability);
            metrics::write_finished(timer, bytes, durability);
            result
        });
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let result = result.map_err(|error| self.failed(error));
        batch.failpoints.reached();
        let room = batch.outcomes.iter().map(|outcome| outcome.bytes).sum();
        for outcome in batch.outcomes {
            let result = match (outcome.refused, &result) {
                (_, Err(reason)) => Err(Error::Failed(reason.clone())),
                (Some(refused), _) => Err(refused),
                (None, Ok(())) => Ok(()),
            };
            if result.is_ok() {
                self.take_effect(outcome.effect, outcome.group.as_ref());
            }
            if let Some(done) = outcome.done {
                done(result);
            }
        }
        if batch.appends {
            failpoints::reached(Failpoint::AppendAcknowledged);
        }
        self.queue.release(room);
        if result.is_ok()
            && durability == Durability::Synced
            && let Err(error) = self.engine.advance_sync_mark()
        {
            self.failed(error);
        }
    }

    /// Fails the store and returns the reason.
    fn failed(&self, error: Error) -> String {
        if let Error::Failed(reason) = error {
            return reason;
        }
        let reason = error.to_string();
        self.queue.health.fail(&reason);
        reason
    }

    fn take_effect(&mut self, effect: Effect, group: Option<&Arc<Group>>) {
        match (effect, group) {
            (Effect::Appended { last, epoch, bytes }, Some(group)) => {
                let mut log = group.log.write();
                // After a truncation since the append was queued, the tail holds different entries.
                if log.epoch == epoch {
                    log.written = log.written.max(Some(last));
                }
                drop(log);
                self.tails.push_back((Arc::clone(group), last, bytes));
                self.tail_bytes += bytes;
                self.trim_tails();
            }
            (Effect::Installed { generation, applied, cut }, Some(group)) => {
                snapshot::installed(group, generation, applied, cut);
            }
            (Effect::Written(hooks), _) => hooks.into_iter().for_each(|hook| hook()),
            (Effect::None | Effect::Appended { .. } | Effect::Installed { .. }, _) => {}
        }
    }

    fn trim_tails(&mut self) {
        while self.tail_bytes > self.tail_bytes_max
            && let Some((group, through, bytes)) = self.tails.pop_front()
        {
            self.tail_bytes -= bytes;
            group.log.write().evict_through(through);
        }
    }
}

fn truncate(set: &mut WriteSet, group: &Group, from: u64, to: u64) {
    let space = group.space();
    set.delete_numbered(Table::Entries, from, to + 1, |index| keys::entry(group.id, index));
    set.delete_numbered(Table::Blocks, from, to + 1, |index| space.numbered(index));
}

fn delete_all(set: &mut WriteSet, group: GroupId) {
    let range = keys::group_range(group);
    for table in Table::ALL.into_iter().filter(|table| table.scope() != Scope::Node) {
        set.delete_range(table, range.clone());
    }
}

/// Adds the commit position to another write. It is worth persisting, but not worth a write of its own.
fn put_committed(set: &mut WriteSet, group: GroupId, committed: Option<LogId>) {
    if let Some(id) = committed {
        set.put(Table::HardState, keys::hard_state(group, HardItem::Committed), encode_log_id(id));
    }
}

fn put_mark(set: &mut WriteSet, mark: Option<Mark>) {
    if let Some((key, value)) = mark {
        set.put(Table::Node, key, append_checksum(value));
    }
}

#[derive(Default)]
struct Assembled {
    set: WriteSet,
    sync: bool,
    /// Whether log entries are in the set.
    appends: bool,
    /// The failpoints that writing this batch reaches.
    failpoints: FailpointSet,
    outcomes: Vec<Outcome>,
}

struct Outcome {
    bytes: usize,
    group: Option<Arc<Group>>,
    done: Option<Done>,
    effect: Effect,
    /// Why this job is not in the write set.
    refused: Option<Error>,
}

enum Effect {
    None,
    Appended { last: u64, epoch: u64, bytes: usize },
    Written(Vec<Box<dyn FnOnce() + Send>>),
    Installed { generation: u32, applied: LogId, cut: snapshot::LogTrim },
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
