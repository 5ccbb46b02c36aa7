//! Reclaims the disk space of removed messages: drops blocks without a live record, and relocates the live
//! records of mostly dead blocks to `kept`.
//!
//! Two rules keep this safe. Only data that is dead as of a *written* checkpoint is deleted, because
//! re-applying the log after that checkpoint may read everything that was live then. And only blocks at or
//! below the purge floor are deleted, because the log above it may still have to be sent to a follower.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::RwLockWriteGuard;

use crate::blocks::block_index::{Index, TAG_CANDIDATE, TAG_DEAD, TAG_ROW, suffix};
use crate::blocks::block_row::BlockRow;
use crate::blocks::index_records::DeadBlocks;
use crate::blocks::messages::MessageStore;
use crate::engine::Durability;
use crate::engine::keys::{Keyspace, Table};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::reclaim::DeadRange;
use crate::gc::relocated;
use crate::metrics;
use crate::write::batch::Batch;

/// The bytes of blocks that one call may read and relocate, so that cleaning never stalls a stream for long.
pub(super) const BYTES_PER_CALL: u64 = 8 << 20;
/// The number of blocks that one call examines.
const CANDIDATES_PER_CALL: usize = 256;
/// The runs of dead blocks that one call drops. All appends wait for that write, and a lagging replica lets any number pile up.
const DEAD_RUNS_PER_CALL: usize = 4096;

/// The result of a call to `MessageStore::clean`.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct CleanReport {
    /// Runs of log indexes whose blocks were dropped because no record in them was live.
    pub dropped_runs: u64,
    /// Mostly dead blocks that were dropped after their live records were relocated.
    pub cleaned_blocks: u64,
    /// Records that were relocated to `kept`.
    pub relocated_records: u64,
    /// There is more to do: call again soon.
    pub more: bool,
}

/// Why a block's records are relocated.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Relocation {
    /// To reclaim space, which is not worth it for a block that will soon die entirely.
    Optional,
    /// For a secure delete.
    Required,
}

impl MessageStore {
    /// Drops dead blocks at or below the purge floor and relocates the records of some mostly dead ones. Call
    /// it after a checkpoint and a purge. Each call does a bounded amount of work and changes nothing a
    /// reader can see.
    ///
    /// Returns once the changes are queued, ahead of any later checkpoint. If records were relocated or work is left, it
    /// waits until they are written, so that a caller in a loop reads no faster than the disk writes.
    pub fn clean(self: &Arc<Self>, purged_index: u64) -> Result<CleanReport, Error> {
        let mut report = CleanReport::default();
        {
            let _one_at_a_time = self.cleaning.lock();
            self.lacks_space.store(false, Ordering::Relaxed);
            self.drop_dead(purged_index, &mut report)?;
            self.relocate_mostly_dead(purged_index, &mut report)?;
            self.index.write().raise_floors(self.storage.engine())?;
            self.carry_out_erasures(purged_index, &mut report)?;
            self.carry_out_bulk_erasures(purged_index, &mut report)?;
        }
        metrics::cleaned(report.cleaned_blocks, report.relocated_records);
        if report.cleaned_blocks > 0 || report.more {
            self.storage.caught_up()?;
        }
        Ok(report)
    }

    /// Whether the last `clean` left work undone for lack of disk space, and should be repeated after a pause.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.lacks_space.load(Ordering::Relaxed)
    }

    /// Whether `clean` would find something to do.
    #[must_use]
    pub fn has_garbage(&self, purged_index: u64) -> bool {
        let index = self.index.read();
        !index.candidates.is_empty()
            || index.erasures.pending().next().is_some()
            || index.droppable.range(..=purged_index).next().is_some()
    }

    fn drop_dead(&self, purged_index: u64, report: &mut CleanReport) -> Result<(), Error> {
        let (space, dropped, rest, tiered_end) = {
            let mut index = self.index.write();
            let dead: Vec<DeadBlocks> = index
                .droppable
                .range(..=purged_index)
                .take(DEAD_RUNS_PER_CALL)
                .map(|(_, dead)| *dead)
                .collect();
            report.more |= dead.len() == DEAD_RUNS_PER_CALL;
            for dead in &dead {
                index.droppable.remove(&dead.from_index);
            }
            // Of the runs that extend past the purge floor, the longest contains the others.
            let longest = dead.iter().max_by_key(|dead| dead.to_index);
            let listed = index.droppable.get(&purged_index.saturating_add(1));
            let listed_until = listed.map_or(purged_index, |listed| listed.to_index);
            let rest = longest
                .filter(|dead| dead.to_index > listed_until)
                .map(|dead| DeadBlocks { from_index: purged_index + 1, ..*dead });
            if let Some(rest) = rest {
                index.droppable.insert(rest.from_index, rest);
            }
            (index.space, dead, rest, index.tiered.end)
        };
        if dropped.is_empty() {
            return Ok(());
        }
        let group = space.group;
        let mut batch = Batch::new();
        batch.require_space(space);
        for dead in &dropped {
            batch.delete(group, Table::BlockIndex, &suffix(TAG_DEAD, dead.from_index));
        }
        if let Some(rest) = rest {
            batch.put(group, Table::BlockIndex, &suffix(TAG_DEAD, rest.from_index), &rest.encode());
        }
        let runs = join_neighbors(&dropped, purged_index);
        report.dropped_runs += runs.len() as u64;
        let mut ranges = Vec::new();
        for run in &runs {
            let (from, to) = (run.from_index, run.to_index);
            if from == to {
                batch.delete(group, Table::Blocks, &from.to_be_bytes());
            } else {
                batch.delete_range(group, Table::Blocks, &from.to_be_bytes(), &(to + 1).to_be_bytes());
                ranges.push(DeadRange::of_blocks(space, run));
            }
        }
        if dropped[0].first_seq < tiered_end {
            batch.on_written(|| failpoints::reached(Failpoint::TierFreed));
        }
        let storage = Arc::downgrade(&self.storage);
        batch.on_written(move || {
            if let Some(storage) = storage.upgrade() {
                storage.reclaim(ranges);
            }
        });
        self.storage.submit(batch, Durability::Ordered, Box::new(|_| {}));
        Ok(())
    }

    fn relocate_mostly_dead(
        self: &Arc<Self>,
        purged_index: u64,
        report: &mut CleanReport,
    ) -> Result<(), Error> {
        let candidates: Vec<u64> =
            self.index.read().candidates.iter().take(CANDIDATES_PER_CALL).copied().collect();
        let (before, mut bytes) = (report.cleaned_blocks, 0);
        for first_seq in &candidates {
            if bytes >= BYTES_PER_CALL {
                report.more = true;
                break;
            }
            match self.relocate_block(*first_seq, purged_index, Relocation::Optional, report) {
                // Relocation needs space before it frees any.
                Err(Error::DiskFull { .. }) => break,
                // Continue with the other blocks. This one is retried when more of its messages are removed.
                Err(error @ (Error::Corruption { .. } | Error::Engine(_))) => {
                    tracing::error!(
                        group = self.group.id.0,
                        "cannot read a block, so the space of its removed messages is not reclaimed: {error}"
                    );
                    self.storage.report(&error);
                    self.index.write().remove_candidate(*first_seq);
                }
                emptied => bytes += emptied?,
            }
        }
        // Candidates that cannot be cleaned yet are retried after the next purge, not immediately.
        report.more |= candidates.len() == CANDIDATES_PER_CALL && report.cleaned_blocks > before;
        Ok(())
    }

    /// Relocates the live records of one block and drops it, if that is allowed. Returns the bytes read.
    pub(super) fn relocate_block(
        self: &Arc<Self>,
        first_seq: u64,
        purged_index: u64,
        why: Relocation,
        report: &mut CleanReport,
    ) -> Result<u64, Error> {
        let engine = self.storage.engine();
        let may_go = |row: &BlockRow, floor: u64| {
            let dies_soon = row.first_seq <= floor && row.has_only_dead_prefix();
            row.log_index <= purged_index && (why == Relocation::Required || !dies_soon)
        };
        let (space, row) = {
            let index = self.index.read();
            let row = index.cleanable(engine, first_seq)?;
            (index.space, row.filter(|row| may_go(row, index.meta.floor)))
        };
        let Some(row) = row else { return Ok(0) };
        let bytes = u64::from(row.plain_size);
        let admitted = self.storage.space().admit_relocation(engine, bytes);
        admitted.inspect_err(|_| self.lacks_space.store(true, Ordering::Relaxed))?;
        // Other streams may be cleaning too. Apply the same backpressure as to appends.
        self.storage.queue().reserve(0);
        // Read without the index lock, which would block the stream. No other thread drops this stream's
        // blocks.
        let block = self.block(space, &row).map_err(|error| row.attribute(space.group, error))?;
        let index = self.index.write();
        // Messages may have been removed meanwhile, and only live records may be relocated.
        let row = index.cleanable(engine, first_seq)?.filter(|_| index.space == space);
        let Some(row) = row.filter(|row| may_go(row, index.meta.floor)) else { return Ok(bytes) };
        let block = block.ok_or_else(|| self.missing_block_error(Some(&row)))?;
        let live = row.live_from(0).map(|(seq, position)| (seq, relocated::encode(block.record(position))));
        self.replace_block(index, &row, live)?;
        report.relocated_records += u64::from(row.live());
        report.cleaned_blocks += 1;
        Ok(bytes)
    }

    /// Queues the replacement of a cleanable block with its live records, given as rows of `kept`.
    pub(crate) fn replace_block(
        self: &Arc<Self>,
        mut index: RwLockWriteGuard<'_, Index>,
        row: &Arc<BlockRow>,
        live: impl IntoIterator<Item = (u64, Bytes)>,
    ) -> Result<(), Error> {
        let (space, first_seq) = (index.space, row.first_seq);
        let mut batch = Batch::new();
        batch.require_space(space);
        for (seq, kept) in live {
            batch.put(space.group, Table::Kept, &seq.to_be_bytes(), &kept);
        }
        drop_row(&mut batch, space, row);
        index.begin_relocation(row, &mut batch);
        let store = Arc::downgrade(self);
        batch.on_written(move || {
            failpoints::reached(Failpoint::BlockRelocated);
            if let Some(store) = store.upgrade() {
                store.index.write().finish_relocation(first_seq);
            }
        });
        // Queued under the lock, so that a later checkpoint also comes later in the write-ahead log.
        self.storage.enqueue(batch, Durability::Ordered)?;
        drop(index);
        self.storage.kick();
        Ok(())
    }
}

fn drop_row(batch: &mut Batch, space: Keyspace, row: &BlockRow) {
    batch.delete(space.group, Table::BlockIndex, &suffix(TAG_ROW, row.first_seq));
    batch.delete(space.group, Table::BlockIndex, &suffix(TAG_CANDIDATE, row.first_seq));
    batch.delete(space.group, Table::Blocks, &row.log_index.to_be_bytes());
}

/// Merges dead blocks with consecutive sequences into runs of log indexes that contain no live block.
fn join_neighbors(dead: &[DeadBlocks], purged_index: u64) -> Vec<DeadBlocks> {
    let mut runs: Vec<DeadBlocks> = Vec::new();
    for dead in dead {
        let to_index = dead.to_index.min(purged_index);
        match runs.last_mut() {
            // An earlier run that a later, larger one already covers.
            Some(run) if to_index <= run.to_index => {}
            Some(run) if run.next_seq == dead.first_seq => {
                run.to_index = to_index;
                run.next_seq = dead.next_seq;
            }
            _ => runs.push(DeadBlocks { to_index, ..*dead }),
        }
    }
    runs
}
