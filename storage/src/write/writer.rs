//! Group commit: appends from many Raft groups become one synced write.
//!
//! Sits between `log/entry_log.rs` and the engine. Every change to the store goes through this one queue, so the
//! write-ahead log has log entries, checkpoints and purges in submission order, and nothing durable refers to
//! something that is not. On a slow disk, a round's sync runs outside the writer, which meanwhile writes the next
//! round. `completion.rs` runs the callbacks.
//!
//! It does not retry: a failed write or fsync stops it permanently, because the state of the disk is then
//! unknown.
//!
//! Hot path: per batch one write, one sync, one lock per job; no copy of payloads but the one into the write
//! batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use parking_lot::Mutex;

use crate::boot::Boot;
use crate::checksummed::append_checksum;
use crate::engine::keys::{self, HardItem, Scope, Table};
use crate::engine::{Durability, Engine, Position, PreparedSync, WriteSet};
use crate::error::Error;
use crate::failpoints::{Failpoint, FailpointSet};
use crate::gc::erasure;
use crate::log::early::{Admission, AppendMode};
use crate::log::group::{Group, GroupEntry, LostSuffix, Sync, encode_log_id, read_hard_row};
use crate::metrics;
use crate::options::Options;
use crate::snapshot::install;
use crate::write::completion::{BatchSync, Completions, Effect, Outcome, Written};
use crate::write::job::{Job, Mark, Work};
use crate::write::overlap::{Overlap, Sample};
use crate::write::queue::Queue;
use crate::write::space::now;

/// The writer. It runs on one of its [threads](super::threads) or on a [caller's](super::caller) in production, and
/// [inline](super::inline) in simulation.
pub(crate) struct Writer {
    engine: Arc<dyn Engine>,
    queue: Arc<Queue>,
    boot: Arc<Boot>,
    completions: Arc<Completions>,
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
    /// Outside the writer, unless a job is [exclusive](Work::is_exclusive).
    Detached,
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
        options: &Options,
        written_bytes: Arc<AtomicU64>,
    ) -> Self {
        let completions = Completions::new(Arc::clone(&engine), Arc::clone(&queue), options.tail_bytes);
        Self {
            engine,
            queue,
            boot,
            completions: Arc::new(completions),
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
        self.write(jobs, if is_wanted { SyncMode::Detached } else { SyncMode::InPlace })
    }

    /// Writes a round. One with an exclusive job first waits for all detached syncs.
    pub(crate) fn write(&mut self, jobs: Vec<Job>, mut mode: SyncMode) -> Option<DetachedSync> {
        self.round += 1;
        if jobs.iter().any(|job| job.work.is_exclusive()) {
            self.completions.wait_for_all();
            mode = SyncMode::InPlace;
        }
        let (mut batch, mut unsynced) = (Assembled::default(), None);
        for job in jobs {
            // These jobs depend on the effects of earlier ones, which must be written first.
            if let Work::Install { .. } | Work::Moves(_) | Work::Rewrite(_) | Work::SyncValues = job.work {
                self.finish(std::mem::take(&mut batch), mode, &mut unsynced);
                self.assemble(&mut batch, job);
                self.finish(std::mem::take(&mut batch), mode, &mut unsynced);
            } else {
                self.assemble(&mut batch, job);
            }
        }
        self.finish(batch, mode, &mut unsynced);
        unsynced.map(|unsynced| self.detach_sync(unsynced))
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
            (Work::Append { entries, truncations, committed, mark, mode, .. }, Some(group)) => {
                let space = group.space();
                let needs_sync = match (group.sync(), mode, entries.first()) {
                    (Sync::Always, AppendMode::Early(messages), Some(first)) => {
                        batch.has_early = true;
                        !self.admit_early(set, group, (first.index, messages))
                    }
                    (Sync::Always, AppendMode::Disposable, _) => {
                        group.early.admit_disposable(&self.queue.syncs);
                        false
                    }
                    (Sync::Always, ..) => true,
                    (Sync::Never, ..) => false,
                };
                if let Some(last) = entries.last() {
                    let bytes = outcome.bytes;
                    outcome.effect = Effect::Appended { last: last.index, truncations, bytes, needs_sync };
                }
                for entry in entries {
                    entry.add_to(set, space);
                }
                put_committed(set, group.id, committed);
                put_mark(set, mark);
                batch.appends = true;
                batch.failpoints.add(Failpoint::AppendSynced);
                batch.sync |= needs_sync;
            }
            (Work::SyncEarly(group), _) => {
                if group.early.needs_sync(&self.queue.syncs) {
                    (batch.sync, batch.is_background) = (true, true);
                }
                // Keeps the marker's token recent.
                if group.early.is_marked() && !group.is_removed() {
                    put_early_row(set, group.id, group.early.row(&self.boot));
                }
            }
            (Work::EndEarly, Some(group)) => {
                if let Some(row) = group.early.unmark(&self.boot) {
                    put_early_row(set, group.id, row);
                    batch.sync = true;
                }
            }
            (Work::SaveSuspicion, Some(group)) => put_early_row(set, group.id, group.early.row(&self.boot)),
            (Work::Vote { vote, mark, durability }, Some(group)) => {
                put_mark(set, mark);
                set.put(Table::HardState, keys::hard_state(group.id, HardItem::Vote), append_checksum(vote));
                if durability == Durability::Synced {
                    batch.failpoints.add(Failpoint::VoteSynced);
                    batch.sync = true;
                }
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
                // A damaged log may not have been opened.
                if let Ok(Some(row)) = read_hard_row(self.engine.as_ref(), group.id, HardItem::Early) {
                    group.early.load(&row, &self.boot, &self.queue.syncs, now());
                }
                delete_all(set, group.id);
                // Its vote floor does not cover the entries that a power cut has taken.
                if group.early.is_suspect() {
                    put_early_row(set, group.id, group.early.row(&self.boot));
                }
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

    /// Whether an early append, given as its first index and its number of messages, may be reported before its sync.
    fn admit_early(&self, set: &mut WriteSet, group: &Group, append: (u64, u32)) -> bool {
        match group.early.admit(append, &self.boot, &self.queue.syncs, now()) {
            Admission::Unsynced => true,
            Admission::Synced => false,
            Admission::Marked(row) => {
                put_early_row(set, group.id, row);
                false
            }
        }
    }

    fn finish(&self, batch: Assembled, mode: SyncMode, unsynced: &mut Option<Unsynced>) {
        let Assembled { set, sync, is_background, has_early, appends, failpoints, outcomes } = batch;
        if outcomes.is_empty() {
            return;
        }
        if sync {
            self.queue.syncs.begun.fetch_add(1, Ordering::Release);
        }
        let bytes = set.bytes;
        let result = self.queue.health.check().and_then(|()| match (sync, mode) {
            (false, _) => self.write_unsynced(set, has_early),
            (true, SyncMode::InPlace) => self.write_synced(set),
            (true, SyncMode::Detached) => {
                let waiting =
                    unsynced.get_or_insert_with(|| Unsynced { since: now(), bytes: 0, is_background });
                waiting.bytes += bytes;
                waiting.is_background |= is_background;
                let round = self.round;
                self.engine.write_before_sync(set).map(|()| BatchSync::Awaited { round })
            }
        });
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let sync = result.unwrap_or_else(|error| {
            self.completions.fail(error);
            BatchSync::Needless
        });
        self.completions.push(Written { sync, outcomes, appends, failpoints });
    }

    fn write_unsynced(&self, set: WriteSet, has_early: bool) -> Result<BatchSync, Error> {
        if !set.is_empty() {
            let (began, bytes) = (now(), set.bytes);
            // A publisher waits for an early append, so its blocks avoid the value log's sync like those of a synced one.
            let result = if has_early {
                self.engine.write_before_sync(set)
            } else {
                self.engine.write(set, Durability::Ordered)
            };
            metrics::write_finished(began.elapsed(), bytes, Durability::Ordered);
            result?;
        }
        Ok(BatchSync::Needless)
    }

    fn write_synced(&self, set: WriteSet) -> Result<BatchSync, Error> {
        let (began, bytes) = (now(), set.bytes);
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

    fn detach_sync(&self, unsynced: Unsynced) -> DetachedSync {
        // Read before the sync, which does not cover the writes that follow.
        let position = self.engine.position();
        let sync = self.queue.health.check().and_then(|()| self.engine.prepare_sync());
        let (completions, overlap) = (Arc::clone(&self.completions), Arc::clone(&self.overlap));
        let is_overlapped = overlap.lock().sync_left();
        if is_overlapped {
            metrics::sync_overlapped();
        }
        DetachedSync { sync, round: self.round, position, unsynced, completions, overlap, is_overlapped }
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

fn put_early_row(set: &mut WriteSet, group: GroupId, row: Vec<u8>) {
    set.put(Table::HardState, keys::hard_state(group, HardItem::Early), append_checksum(row));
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
    /// Whether the sync is for earlier batches.
    is_background: bool,
    has_early: bool,
    /// Whether log entries are in the set.
    appends: bool,
    /// The failpoints that writing this batch reaches.
    failpoints: FailpointSet,
    outcomes: Vec<Outcome>,
}
