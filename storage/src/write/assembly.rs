//! Turns jobs into the rows that they write.

use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::ids::GroupId;

use crate::boot::Boot;
use crate::checksummed::append_checksum;
use crate::engine::keys::{self, HardItem, Scope, Table};
use crate::engine::{Durability, Engine, LargeBlocks, WriteSet};
use crate::error::Error;
use crate::failpoints::{Failpoint, FailpointSet};
use crate::gc::erasure;
use crate::log::early::{Admission, AppendMode};
use crate::log::group::{Group, GroupEntry, LostSuffix, Sync, encode_log_id, read_hard_row};
use crate::snapshot::install;
use crate::write::completion::{Effect, Outcome};
use crate::write::job::{Job, Mark, Work, rows_of};
use crate::write::queue::Queue;
use crate::write::space::now;

pub(super) struct Assembled {
    pub(super) set: WriteSet,
    pub(super) needs: Needs,
    pub(super) outcomes: Vec<Outcome>,
}

/// What a set has, and needs besides its write.
#[derive(Clone, Copy, Default)]
pub(super) struct Needs {
    pub(super) sync: bool,
    /// Whether the sync is for earlier batches.
    pub(super) is_background: bool,
    pub(super) has_early: bool,
    /// Whether log entries are in the set.
    pub(super) appends: bool,
    pub(super) large_blocks: LargeBlocks,
    /// The failpoints that writing it reaches.
    pub(super) failpoints: FailpointSet,
}

impl Needs {
    /// Whether a publisher waits for the set. It does for an early append too.
    pub(super) fn is_awaited(self) -> bool {
        self.sync || self.has_early
    }

    pub(super) fn add(&mut self, other: Self) {
        self.sync |= other.sync;
        self.is_background |= other.is_background;
        self.has_early |= other.has_early;
        self.appends |= other.appends;
        self.large_blocks.add(other.large_blocks);
        self.failpoints.extend(other.failpoints);
    }
}

pub(super) struct Assembler {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) queue: Arc<Queue>,
    pub(super) boot: Arc<Boot>,
}

impl Assembler {
    pub(super) fn assemble_all(&self, jobs: Vec<Job>) -> Assembled {
        let set = WriteSet { operations: Vec::with_capacity(rows_of(&jobs)), bytes: 0 };
        let mut batch = Assembled { set, needs: Needs::default(), outcomes: Vec::with_capacity(jobs.len()) };
        jobs.into_iter().for_each(|job| self.assemble(&mut batch, job));
        batch.needs.large_blocks = batch.set.large_blocks();
        batch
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
        let Assembled { set, needs, .. } = batch;
        let group = outcome.group.as_deref();
        match (work, group) {
            (Work::Append { entries, truncations, committed, mark, mode, .. }, Some(group)) => {
                let space = group.space();
                let needs_sync = match (group.sync(), mode, entries.first()) {
                    (Sync::Always, AppendMode::Early(messages), Some(first)) => {
                        needs.has_early = true;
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
                needs.appends = true;
                needs.failpoints.add(Failpoint::AppendSynced);
                needs.sync |= needs_sync;
            }
            (Work::SyncEarly(group), _) => {
                if group.early.needs_sync(&self.queue.syncs) {
                    (needs.sync, needs.is_background) = (true, true);
                }
                // Keeps the marker's token recent.
                if group.early.is_marked() && !group.is_removed() {
                    put_early_row(set, group.id, group.early.row(&self.boot));
                }
            }
            (Work::EndEarly, Some(group)) => {
                if let Some(row) = group.early.unmark(&self.boot) {
                    put_early_row(set, group.id, row);
                    needs.sync = true;
                }
            }
            (Work::SaveSuspicion, Some(group)) => put_early_row(set, group.id, group.early.row(&self.boot)),
            (Work::Vote { vote, mark, durability }, Some(group)) => {
                put_mark(set, mark);
                set.put(Table::HardState, keys::hard_state(group.id, HardItem::Vote), append_checksum(vote));
                if durability == Durability::Synced {
                    needs.failpoints.add(Failpoint::VoteSynced);
                    needs.sync = true;
                }
            }
            (Work::Truncate { from, to }, Some(group)) => {
                truncate(set, group, from, to);
                needs.failpoints.add(Failpoint::Truncated);
            }
            (Work::DropLostSuffix(LostSuffix { from, to, committed }), Some(group)) => {
                truncate(set, group, from, to);
                // These indexes will be reused for other entries, which the commit row must not cover.
                match committed {
                    Some(id) => put_committed(set, group.id, Some(encode_log_id(id))),
                    None => set.delete(Table::HardState, keys::hard_state(group.id, HardItem::Committed)),
                }
                needs.failpoints.add(Failpoint::Truncated);
            }
            (Work::Purge { from, id }, Some(group)) => {
                set.put(Table::HardState, keys::hard_state(group.id, HardItem::Purged), encode_log_id(id));
                set.delete_numbered(Table::Entries, from, id.index + 1, |index| keys::entry(group.id, index));
                needs.failpoints.add(Failpoint::LogPurged);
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
                needs.failpoints.add(Failpoint::RowsWritten);
                needs.sync |= durability == Durability::Synced;
            }
            (Work::NodeRow { key, value }, _) => {
                set.put(Table::Node, key, append_checksum(value));
                needs.sync = true;
            }
            (Work::HardRow { item, value }, Some(group)) => {
                if item == HardItem::Importing {
                    needs.failpoints.add(Failpoint::ImportWritten);
                }
                set.put(Table::HardState, keys::hard_state(group.id, item), append_checksum(value));
            }
            (Work::Raw(rows), _) => {
                needs.failpoints.add(Failpoint::ImportWritten);
                set.extend(rows);
            }
            (Work::Moves(rows), _) => set.extend(rows),
            (Work::Rewrite(replacements), _) => {
                set.extend(replacements(self.engine.as_ref())?);
                needs.sync = true;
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
                needs.failpoints.add(Failpoint::Installed);
                needs.sync = true;
            }
            (Work::Remove { node_row }, Some(group)) => {
                delete_all(set, group.id);
                erasure::on_removal(self.engine.as_ref(), set, group);
                if let Some(key) = node_row {
                    set.delete(Table::Node, key);
                }
                needs.failpoints.add(Failpoint::GroupRemoved);
                needs.sync = true;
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
                needs.failpoints.add(Failpoint::GroupRemoved);
                needs.sync = true;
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
