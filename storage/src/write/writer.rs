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

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use parking_lot::Mutex;

use crate::checksummed::append_checksum;
use crate::engine::keys::{self, HardItem, Scope, Table};
use crate::engine::{Durability, Engine, ValueDurability, WriteSet};
use crate::error::Error;
use crate::failpoints::{self, Failpoint, FailpointSet};
use crate::gc::erasure;
use crate::log::group::{Group, GroupEntry, LogId, LostSuffix, Sync, encode_log_id};
use crate::metrics;
use crate::snapshot::install::{self, LogTrim};
use crate::write::job::{Done, Job, Mark, Work};
use crate::write::queue::Queue;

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
            (Work::Append { entries, truncations, committed, mark }, Some(group)) => {
                let space = group.space();
                if let Some(last) = entries.last() {
                    outcome.effect = Effect::Appended { last: last.index, truncations, bytes: outcome.bytes };
                }
                let keep = match group.sync() {
                    Sync::Always => ValueDurability::Durable,
                    Sync::Never => ValueDurability::Volatile,
                };
                for entry in entries {
                    entry.add_to(set, space, keep);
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
                    Some(id) => put_committed(set, group.id, Some(encode_log_id(id))),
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
                        put_committed(set, id, Some(encode_log_id(committed)));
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
                let cut = install::install(self.engine.as_ref(), &mut installed, group, generation, applied)?;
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
        let jobs = batch.outcomes.len();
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
        self.queue.finish(jobs, room);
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
            (Effect::Appended { last, truncations, bytes }, Some(group)) => {
                let mut log = group.log.write();
                // After a truncation since the append was queued, the tail holds different entries.
                if log.truncations == truncations {
                    debug_assert!(log.written < Some(last), "appends are written once, in log order");
                    debug_assert!(last < log.next_index(), "a log gets shorter only by a truncation");
                    log.written = log.written.max(Some(last));
                }
                drop(log);
                self.tails.push_back((Arc::clone(group), last, bytes));
                self.tail_bytes += bytes;
                self.trim_tails();
            }
            (Effect::Installed { generation, applied, cut }, Some(group)) => {
                install::installed(group, generation, applied, cut);
            }
            (Effect::Written(hooks), _) => hooks.into_iter().for_each(|hook| hook()),
            (Effect::None | Effect::Appended { .. } | Effect::Installed { .. }, _) => {}
        }
    }

    /// The tails may exceed their size for entries that are not applied yet. Those wait longest on an overloaded disk, which
    /// would then have to read them back.
    fn trim_tails(&mut self) {
        const EXCESS_BYTES_MAX: usize = 64 << 20;
        let excess_max = self.tail_bytes_max.saturating_mul(2).min(EXCESS_BYTES_MAX);
        // A removed group applies nothing more, and its last entry would hold back those of all other groups.
        let is_done = |(group, through, _): &(Arc<Group>, u64, usize)| {
            *through < group.unapplied_from.load(Ordering::Relaxed) || group.is_removed()
        };
        while self.tail_bytes > self.tail_bytes_max
            && (self.tail_bytes - self.tail_bytes_max > excess_max || self.tails.front().is_some_and(is_done))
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
fn put_committed(set: &mut WriteSet, group: GroupId, row: Option<Bytes>) {
    if let Some(row) = row {
        set.put(Table::HardState, keys::hard_state(group, HardItem::Committed), row);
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
    Appended { last: u64, truncations: u64, bytes: usize },
    Written(Vec<Box<dyn FnOnce() + Send>>),
    Installed { generation: u32, applied: LogId, cut: LogTrim },
}
