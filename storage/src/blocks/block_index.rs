//! The block index: which block holds which sequence, and which blocks are dead. The newest rows and those
//! changed since the last checkpoint are in memory. The rest is in the `block_index` table, one seek away.
//!
//! The rows on disk are those of the last checkpoint. Changes lost in a crash are repeated when the log after
//! the checkpoint is re-applied, so every change here becomes durable only together with the state that
//! caused it.
//!
//! ```text
//! block_index := 0 0          -> Meta                          written by checkpoints
//!              | 0 1          -> RelocatedBounds               written by cleaning
//!              | 1 first_seq  -> BlockRow                      a block with live records
//!              | 2 from_index -> Dead                          blocks to be dropped once the log is purged
//!              | 3 first_seq  -> (empty)                       a block worth cleaning
//!              | 0 2, 4 seq   -> see `erasures.rs`             secure deletes
//!              | 0 3, 5 seq   -> see `tiered.rs`               summaries of tiered messages
//!              | 6 seq, 7 seq -> see `subject_spans.rs`        where the messages of each subject are
//! ```
//!
//! Seeks never begin at the start of a deleted range: scans start at `Meta::floor`, below which no row is
//! left, and skip known vacancies.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use levee_protocol::record::Block;
use parking_lot::Mutex;

use crate::blocks::block_row::{BlockRow, is_mostly_refused};
use crate::blocks::erasures::Erasures;
use crate::blocks::index_records::{DeadBlocks, Meta, RelocatedBounds};
use crate::blocks::numbers::{Numbers, Runs};
use crate::blocks::row_cache::{RowBudget, RowCache};
use crate::blocks::tiered::Tiered;
use crate::blocks::vacancies::Vacancies;
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Scan, View};
use crate::error::Error;
use crate::write::batch::Batch;

#[cfg(debug_assertions)]
mod invariants;

/// Tags of keys. Persisted: never renumber, add at the end.
pub(crate) const TAG_META: u8 = 0;
pub(crate) const TAG_ROW: u8 = 1;
pub(crate) const TAG_DEAD: u8 = 2;
pub(crate) const TAG_CANDIDATE: u8 = 3;
pub(crate) const TAG_ERASURE: u8 = 4;
pub(crate) const TAG_SUMMARY: u8 = 5;
pub(crate) const TAG_SPAN: u8 = 6;
pub(crate) const TAG_SPAN_PART: u8 = 7;

const META: u64 = 0;
pub(crate) const RELOCATED_BOUNDS: u64 = 1;

/// Up to this many rows are deleted by key, because a range tombstone slows every later read of the table.
const KEYS_BEFORE_RANGE: usize = 64;

/// The number of clean rows per stream that stay in memory for readers of the newest messages.
const RECENT_ROWS: usize = 256;

/// The index of one stream's blocks.
pub(crate) struct Index {
    pub(crate) space: Keyspace,
    pub(crate) meta: Meta,
    meta_dirty: bool,
    pub(crate) relocated: RelocatedBounds,
    rows: BTreeMap<u64, Slot>,
    /// Known vacancies below `complete_from`. Readers add to it too.
    vacancies: Mutex<Vacancies>,
    /// Cache of rows that readers looked up or that changed a while ago. `rows` takes precedence.
    row_cache: Mutex<RowCache>,
    /// Every row that ends here or later is in `rows`.
    complete_from: u64,
    dirty: BTreeSet<u64>,
    /// Ranges of rows deleted since the last checkpoint, by their start. The table is stale in these ranges.
    dropped: BTreeMap<u64, Dropped>,
    /// Blocks that died since the last checkpoint, by their first log index.
    newly_dead: BTreeMap<u64, DeadBlocks>,
    /// Sequences removed from `kept` since the last checkpoint.
    relocated_removed: Vec<Range<u64>>,
    candidates_new: BTreeSet<u64>,
    candidates_removed: Vec<u64>,
    /// The changes of checkpoints that are queued but not yet written.
    in_flight: Vec<InFlight>,
    generation: u64,
    /// Blocks that are dead as of a written checkpoint. They may be dropped once the log is purged.
    pub(crate) droppable: BTreeMap<u64, DeadBlocks>,
    /// Mostly dead blocks, which are worth cleaning.
    pub(crate) candidates: BTreeSet<u64>,
    pub(crate) erasures: Erasures,
    pub(crate) tiered: Tiered,
}

struct Slot {
    row: Arc<BlockRow>,
    state: SlotState,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum SlotState {
    /// Equal to the row in the table.
    Clean,
    /// Newer than the table.
    Dirty,
    /// In a checkpoint that is queued.
    Writing,
    /// Its live records are being relocated to `kept`. The row is removed once that write completes.
    Relocating,
}

struct InFlight {
    generation: u64,
    rows: Vec<u64>,
    dropped: BTreeMap<u64, Dropped>,
    newly_dead: BTreeMap<u64, DeadBlocks>,
}

/// A range of rows, up to `end`, deleted since the last checkpoint. A few are deleted by key, many by range.
#[derive(Debug)]
struct Dropped {
    end: u64,
    keys: Option<Vec<u64>>,
}

fn decode_error(space: Keyspace, what: &str) -> Error {
    Error::corruption(space.group, Table::BlockIndex, what, "it does not decode")
}

impl Index {
    /// Loads the index as of the last checkpoint.
    pub(crate) fn load(view: &dyn View, space: Keyspace, budget: &Arc<RowBudget>) -> Result<Self, Error> {
        let damaged = |what| decode_error(space, what);
        let meta = Meta::load(view, space)?;
        let kept = match view.read(Table::BlockIndex, &space.tagged(TAG_META, RELOCATED_BOUNDS))? {
            Some(value) => {
                RelocatedBounds::decode(&value).ok_or_else(|| damaged("the bounds of kept records"))?
            }
            None => RelocatedBounds::default(),
        };
        let mut droppable = BTreeMap::new();
        each(view, space, TAG_DEAD, 0, &mut |from_index, value| {
            let dead =
                DeadBlocks::decode(from_index, value).ok_or_else(|| damaged("a list of dead blocks"))?;
            droppable.insert(from_index, dead);
            Ok(())
        })?;
        let mut candidates = BTreeSet::new();
        each(view, space, TAG_CANDIDATE, 0, &mut |first_seq, _| {
            candidates.insert(first_seq);
            Ok(())
        })?;
        Ok(Self {
            space,
            meta,
            meta_dirty: false,
            relocated: kept,
            rows: BTreeMap::new(),
            vacancies: Mutex::default(),
            row_cache: Mutex::new(RowCache::new(budget)),
            complete_from: meta.last_seq + 1,
            dirty: BTreeSet::new(),
            dropped: BTreeMap::new(),
            newly_dead: BTreeMap::new(),
            relocated_removed: Vec::new(),
            candidates_new: BTreeSet::new(),
            candidates_removed: Vec::new(),
            in_flight: Vec::new(),
            generation: 0,
            droppable,
            candidates,
            erasures: Erasures::load(view, space)?,
            tiered: Tiered::load(view, space)?,
        })
    }

    /// Records an applied block. Blocks that were recorded before, or are part of the loaded checkpoint, are
    /// ignored.
    pub(crate) fn stored(&mut self, log_index: u64, block: &Block, first_seq: u64, holes: &[u32]) {
        if log_index < self.meta.next_index {
            return;
        }
        let refused = Runs::from_sorted(holes);
        if refused.total() >= block.count() {
            return self.refused(log_index);
        }
        self.meta.next_index = log_index + 1;
        self.meta_dirty = true;
        let row = BlockRow {
            first_seq,
            log_index,
            count: block.count(),
            size: u32::try_from(block.as_bytes().len()).unwrap_or(u32::MAX),
            plain_size: u32::try_from(block.plain_bytes().len()).unwrap_or(u32::MAX),
            summary_size: block.summary().map_or(0, |outline| u32::try_from(outline.len()).unwrap_or(0)),
            checksum: block.checksum(),
            holes: refused,
            dead: Numbers::default(),
        };
        if self.meta.last_seq == 0 || self.meta.floor > self.meta.last_seq {
            self.meta.floor = first_seq;
        }
        self.meta.last_seq = row.last_seq();
        self.rows.insert(first_seq, Slot { row: Arc::new(row), state: SlotState::Dirty });
        self.dirty.insert(first_seq);
        if is_mostly_refused(block, holes) {
            self.add_candidate(first_seq);
        }
    }

    /// Records an applied block without an accepted record, which is dead from the start. Idempotent like
    /// `stored`.
    pub(crate) fn refused(&mut self, log_index: u64) {
        if log_index < self.meta.next_index {
            return;
        }
        self.meta.next_index = log_index + 1;
        self.meta_dirty = true;
        let next_seq = self.meta.last_seq + 1;
        self.add_dead(DeadBlocks {
            from_index: log_index,
            to_index: log_index,
            first_seq: next_seq,
            next_seq,
        });
    }

    /// Marks these sequences as removed. Unknown or already removed ones are ignored.
    pub(crate) fn removed(&mut self, view: &dyn View, first: u64, last: u64) -> Result<(), Error> {
        // Tiered messages have left the index already.
        let first = first.max(self.tiered.end);
        if first > last {
            return Ok(());
        }
        let mut at = first;
        if let Some(row) = self.containing(view, first)? {
            self.remove_within(&row, first, last.min(row.last_seq()));
            at = row.next_seq();
            if at > last {
                return Ok(());
            }
        }
        if self.relocated.last >= first && self.relocated.floor <= last {
            push_range(&mut self.relocated_removed, first..last + 1);
        }
        let end_row = self.containing(view, last)?.filter(|row| row.first_seq >= at);
        let end = end_row.as_ref().map_or(last + 1, |row| row.first_seq);
        self.drop_rows(view, at, end)?;
        if let Some(row) = end_row {
            self.remove_within(&row, row.first_seq, last);
        }
        Ok(())
    }

    /// The row whose block holds `seq`, live or dead.
    pub(crate) fn containing(&self, view: &dyn View, seq: u64) -> Result<Option<Arc<BlockRow>>, Error> {
        if let Some((_, slot)) = self.rows.range(..=seq).next_back()
            && slot.row.contains(seq)
        {
            return Ok(Some(Arc::clone(&slot.row)));
        }
        if seq >= self.complete_from || seq < self.meta.floor {
            return Ok(None);
        }
        if let Some(row) = self.row_cache.lock().containing(seq) {
            return Ok(Some(Arc::clone(row)));
        }
        let from = {
            let vacant = self.vacancies.lock();
            if vacant.containing(seq).is_some() {
                return Ok(None);
            }
            vacant.end_below(seq).max(self.meta.floor)
        };
        let range = self.row_range(from..seq + 1);
        let mut cursor = view.scan(Table::BlockIndex, &range, Scan::Backward);
        let below = match cursor.next()? {
            Some((key, value)) => {
                let row = self.decode_row(key, value)?;
                if row.contains(seq) && !self.is_dropped(row.first_seq) {
                    let row = Arc::new(row);
                    self.row_cache.lock().insert(Arc::clone(&row));
                    return Ok(Some(row));
                }
                if row.contains(seq) { row.first_seq } else { row.next_seq() }
            }
            None => from,
        };
        self.add_vacancy_until(below, seq + 1);
        Ok(None)
    }

    /// Records a vacancy from `start` up to the first row in memory. The table must have no row in the range, and
    /// `start` must be in no block.
    fn add_vacancy_from(&self, start: u64, end: u64) {
        let known = self.rows.range(start..end).next().map_or(end, |(first_seq, _)| *first_seq);
        self.vacancies.lock().add(start..known);
    }

    /// Records a vacancy from the last row in memory up to `end`. The table must have no row in the range, which
    /// must be below `complete_from`.
    fn add_vacancy_until(&self, start: u64, end: u64) {
        let known = self.rows.range(..end).next_back().map_or(0, |(_, slot)| slot.row.next_seq());
        self.vacancies.lock().add(start.max(known)..end);
    }

    /// Up to `limit` rows that hold sequences from `from` on, in order.
    pub(crate) fn rows_from(
        &self,
        view: &dyn View,
        from: u64,
        limit: usize,
    ) -> Result<Vec<Arc<BlockRow>>, Error> {
        let from = from.max(self.meta.floor);
        let start = match self.containing(view, from)? {
            Some(row) => row.first_seq,
            None => self.vacancies.lock().containing(from).map_or(from, |vacant| vacant.end),
        };
        let mut newer = self.rows.range(start..).map(|(_, slot)| &slot.row).peekable();
        let mut found = Vec::new();
        if start < self.complete_from {
            let range = self.row_range(start..self.complete_from);
            let mut cursor = view.scan(Table::BlockIndex, &range, Scan::Forward);
            let mut is_first = true;
            while found.len() < limit
                && let Some((key, value)) = cursor.next()?
            {
                let row = self.decode_row(key, value)?;
                if std::mem::take(&mut is_first) {
                    self.add_vacancy_from(start, row.first_seq);
                }
                while let Some(known) = newer.next_if(|known| known.first_seq < row.first_seq) {
                    found.push(Arc::clone(known));
                }
                let known = newer.next_if(|known| known.first_seq == row.first_seq);
                match known {
                    Some(known) => found.push(Arc::clone(known)),
                    None if self.is_dropped(row.first_seq) => {
                        if let Some(rest) = self.skip_dropped(row.first_seq, &range, Scan::Forward) {
                            cursor = view.scan(Table::BlockIndex, &rest, Scan::Forward);
                        }
                    }
                    None => found.push(Arc::new(row)),
                }
            }
            if is_first {
                self.add_vacancy_from(start, self.complete_from);
            }
        }
        let missing = limit.saturating_sub(found.len());
        found.extend(newer.take(missing).cloned());
        found.truncate(limit);
        Ok(found)
    }

    /// Adds the changes to a checkpoint. Returns the generation to pass to `written` once the batch is written.
    pub(crate) fn checkpoint(&mut self, batch: &mut Batch) -> u64 {
        #[cfg(debug_assertions)]
        self.assert_invariants();
        self.generation += 1;
        batch.require_space(self.space);
        let group = self.space.group;
        let table = Table::BlockIndex;
        for (start, dropped) in &self.dropped {
            match &dropped.keys {
                Some(keys) => keys.iter().for_each(|seq| batch.delete(group, table, &suffix(TAG_ROW, *seq))),
                None => {
                    batch.delete_range(group, table, &suffix(TAG_ROW, *start), &suffix(TAG_ROW, dropped.end));
                }
            }
        }
        for first_seq in std::mem::take(&mut self.candidates_removed) {
            batch.delete(group, table, &suffix(TAG_CANDIDATE, first_seq));
        }
        for range in std::mem::take(&mut self.relocated_removed) {
            if range.end - range.start <= KEYS_BEFORE_RANGE as u64 {
                range.for_each(|seq| batch.delete(group, Table::Kept, &seq.to_be_bytes()));
            } else {
                let (from, to) = (range.start.to_be_bytes(), range.end.to_be_bytes());
                batch.delete_range(group, Table::Kept, &from, &to);
            }
        }
        for dead in self.newly_dead.values() {
            batch.put(group, table, &suffix(TAG_DEAD, dead.from_index), &dead.encode());
        }
        let rows: Vec<u64> = std::mem::take(&mut self.dirty).into_iter().collect();
        for first_seq in &rows {
            if let Some(slot) = self.rows.get_mut(first_seq) {
                debug_assert_eq!(
                    slot.state,
                    SlotState::Dirty,
                    "a checkpoint writes only changed rows, and none that is being relocated"
                );
                slot.state = SlotState::Writing;
                batch.put(group, table, &suffix(TAG_ROW, *first_seq), &slot.row.encode());
            }
        }
        for first_seq in std::mem::take(&mut self.candidates_new) {
            batch.put(group, table, &suffix(TAG_CANDIDATE, first_seq), &[]);
        }
        if std::mem::take(&mut self.meta_dirty) {
            batch.put(group, table, &suffix(TAG_META, META), &self.meta.encode());
        }
        self.erasures.checkpoint(batch, self.space, self.generation);
        self.tiered.checkpoint(batch, self.space, self.generation);
        self.in_flight.push(InFlight {
            generation: self.generation,
            rows,
            dropped: std::mem::take(&mut self.dropped),
            newly_dead: std::mem::take(&mut self.newly_dead),
        });
        self.generation
    }

    /// Completes a checkpoint: blocks that died before it may now be dropped, and its rows may be evicted.
    pub(crate) fn written(&mut self, generation: u64) {
        let (done, waiting) =
            std::mem::take(&mut self.in_flight).into_iter().partition(|part| part.generation <= generation);
        self.in_flight = waiting;
        let done: Vec<InFlight> = done;
        for part in done {
            self.droppable.extend(part.newly_dead);
            for first_seq in part.rows {
                if let Some(slot) = self.rows.get_mut(&first_seq)
                    && slot.state == SlotState::Writing
                    && !self.in_flight.iter().any(|later| later.rows.binary_search(&first_seq).is_ok())
                {
                    slot.state = SlotState::Clean;
                }
            }
        }
        self.erasures.checkpoint_written(generation);
        self.tiered.checkpoint_written(generation);
        self.evict_old_rows();
    }

    /// Returns the row if it may be cleaned. It must be unchanged since the last checkpoint, so that entries
    /// re-applied after a crash still find every record they read.
    pub(crate) fn cleanable(&self, view: &dyn View, first_seq: u64) -> Result<Option<Arc<BlockRow>>, Error> {
        if let Some(slot) = self.rows.get(&first_seq) {
            return Ok((slot.state == SlotState::Clean).then(|| Arc::clone(&slot.row)));
        }
        Ok(self.containing(view, first_seq)?.filter(|row| row.first_seq == first_seq))
    }

    /// Marks the row's live records as being relocated to `kept` by `batch`.
    pub(crate) fn begin_relocation(&mut self, row: &Arc<BlockRow>, batch: &mut Batch) {
        self.row_cache.get_mut().remove(row.first_seq);
        self.candidates.remove(&row.first_seq);
        self.candidates_new.remove(&row.first_seq);
        self.rows.insert(row.first_seq, Slot { row: Arc::clone(row), state: SlotState::Relocating });
        let empty = self.relocated.last == 0;
        for (seq, _) in row.live_from(0) {
            self.relocated.floor =
                if empty && self.relocated.last == 0 { seq } else { self.relocated.floor.min(seq) };
            self.relocated.last = self.relocated.last.max(seq);
        }
        batch.put(
            self.space.group,
            Table::BlockIndex,
            &suffix(TAG_META, RELOCATED_BOUNDS),
            &self.relocated.encode(),
        );
    }

    /// The last log index of the dead blocks that held `seq` and are not dropped yet.
    pub(crate) fn dead_blocks_of(&self, seq: u64) -> Option<u64> {
        let flying = self.in_flight.iter().flat_map(|part| part.newly_dead.values());
        let dead = self.droppable.values().chain(flying).chain(self.newly_dead.values());
        dead.filter(|dead| (dead.first_seq..dead.next_seq).contains(&seq)).map(|dead| dead.to_index).max()
    }

    /// The generation of the checkpoint that makes all blocks droppable which are dead now.
    pub(crate) fn checkpoint_of_dead(&self) -> u64 {
        self.generation + u64::from(!self.newly_dead.is_empty())
    }

    /// Whether the checkpoints up to a generation are written.
    pub(crate) fn is_written(&self, generation: u64) -> bool {
        generation <= self.generation && self.in_flight.iter().all(|part| part.generation > generation)
    }

    /// Whether a relocated record was removed, and the next checkpoint deletes its row.
    pub(crate) fn is_relocated_removed(&self, seq: u64) -> bool {
        self.relocated_removed.iter().any(|range| range.contains(&seq))
    }

    /// Removes the row after its relocation was written.
    pub(crate) fn finish_relocation(&mut self, first_seq: u64) {
        if self.rows.get(&first_seq).is_some_and(|slot| slot.state == SlotState::Relocating)
            && let Some(slot) = self.rows.remove(&first_seq)
        {
            self.add_vacancy(first_seq..slot.row.next_seq());
        }
    }

    fn add_vacancy(&mut self, range: Range<u64>) {
        self.vacancies.get_mut().add(range.start..range.end.min(self.complete_from));
    }

    /// Raises the floors to the first remaining row and relocated record. Costs a seek over the tombstones
    /// written since the last call.
    pub(crate) fn raise_floors(&mut self, view: &dyn View) -> Result<(), Error> {
        let floor = match self.rows_from(view, self.meta.floor, 1)?.first() {
            Some(row) => row.first_seq,
            None => self.meta.last_seq + 1,
        };
        self.meta_dirty |= floor != self.meta.floor;
        self.meta.floor = floor;
        let moving = self.rows.values().any(|slot| slot.state == SlotState::Relocating);
        if self.relocated.last > 0 && !moving {
            let range =
                KeyRange { from: self.space.numbered(self.relocated.floor), to: self.space.range().to };
            // In memory only: the row on disk stays valid, because bounds may be too wide.
            match view.scan(Table::Kept, &range, Scan::Forward).next()? {
                Some((key, _)) => {
                    self.relocated.floor = keys::trailing_number(key).unwrap_or(self.relocated.floor)
                }
                None => self.relocated = RelocatedBounds::default(),
            }
        }
        Ok(())
    }

    fn remove_within(&mut self, row: &Arc<BlockRow>, first: u64, last: u64) {
        let first_seq = row.first_seq;
        self.row_cache.get_mut().remove(first_seq);
        let slot = self
            .rows
            .entry(first_seq)
            .or_insert_with(|| Slot { row: Arc::clone(row), state: SlotState::Clean });
        if slot.state == SlotState::Relocating {
            push_range(&mut self.relocated_removed, first..last + 1);
            return;
        }
        let row = Arc::make_mut(&mut slot.row);
        row.remove(first, last);
        if row.live() == 0 {
            let dead = DeadBlocks {
                from_index: row.log_index,
                to_index: row.log_index,
                first_seq,
                next_seq: row.next_seq(),
            };
            self.rows.remove(&first_seq);
            self.add_vacancy(first_seq..dead.next_seq);
            self.mark_dropped(first_seq..dead.next_seq, Some(first_seq));
            self.add_dead(dead);
            return;
        }
        let worth_cleaning = row.is_mostly_dead();
        slot.state = SlotState::Dirty;
        self.dirty.insert(first_seq);
        if worth_cleaning {
            self.add_candidate(first_seq);
        }
    }

    fn add_candidate(&mut self, first_seq: u64) {
        if self.candidates.insert(first_seq) {
            self.candidates_new.insert(first_seq);
        }
    }

    /// Removes a block that is gone or cannot be cleaned from the candidates.
    pub(crate) fn remove_candidate(&mut self, first_seq: u64) {
        if self.candidates.remove(&first_seq) && !self.candidates_new.remove(&first_seq) {
            self.candidates_removed.push(first_seq);
        }
    }

    /// Deletes every row that starts in `from..to`.
    fn drop_rows(&mut self, view: &dyn View, from: u64, to: u64) -> Result<(), Error> {
        if from >= to || self.vacancies.lock().containing(from).is_some_and(|vacant| to <= vacant.end) {
            return Ok(());
        }
        let mut ends: Option<(BlockRow, BlockRow)> = None;
        let stored = from.max(self.meta.floor)..to.min(self.complete_from);
        if stored.start < stored.end {
            let range = self.row_range(stored);
            let lowest = self.end_row(view, &range, Scan::Forward)?;
            ends = lowest.zip(self.end_row(view, &range, Scan::Backward)?);
        }
        let known: Vec<u64> = self.rows.range(from..to).map(|(first_seq, _)| *first_seq).collect();
        if ends.is_none() && known.is_empty() {
            return Ok(());
        }
        let mut is_vacant = true;
        for first_seq in known {
            if self.rows.get(&first_seq).is_some_and(|slot| slot.state == SlotState::Relocating) {
                is_vacant = false;
                continue;
            }
            if let Some(Slot { row, .. }) = self.rows.remove(&first_seq) {
                let index = row.log_index;
                self.add_dead(DeadBlocks {
                    from_index: index,
                    to_index: index,
                    first_seq,
                    next_seq: row.next_seq(),
                });
            }
        }
        if let Some((lowest, highest)) = ends {
            self.add_dead(DeadBlocks {
                from_index: lowest.log_index,
                to_index: highest.log_index,
                first_seq: lowest.first_seq,
                next_seq: highest.next_seq(),
            });
        }
        if is_vacant {
            self.add_vacancy(from..to);
        }
        self.mark_dropped(from..to, None);
        Ok(())
    }

    fn end_row(&self, view: &dyn View, range: &KeyRange, how: Scan) -> Result<Option<BlockRow>, Error> {
        let mut cursor = view.scan(Table::BlockIndex, range, how);
        while let Some((key, value)) = cursor.next()? {
            let row = self.decode_row(key, value)?;
            if !self.is_dropped(row.first_seq) {
                return Ok(Some(row));
            }
            if let Some(rest) = self.skip_dropped(row.first_seq, range, how) {
                cursor = view.scan(Table::BlockIndex, &rest, how);
            }
        }
        Ok(None)
    }

    /// What is left of a scan's range after the deleted rows around this one, if they may be too many to step over.
    fn skip_dropped(&self, first_seq: u64, range: &KeyRange, how: Scan) -> Option<KeyRange> {
        let (start, dropped) = self.dropped_around(first_seq).find(|(_, dropped)| dropped.keys.is_none())?;
        let (skipped, KeyRange { from, to }) = (self.row_range(*start..dropped.end), range.clone());
        Some(match how {
            Scan::Forward | Scan::Bulk => KeyRange { from: skipped.to.min(to.clone()), to },
            Scan::Backward => KeyRange { to: skipped.from.max(from.clone()), from },
        })
    }

    /// Records that every row that starts in the range is deleted. `only` is its key if there is just one.
    fn mark_dropped(&mut self, range: Range<u64>, only: Option<u64>) {
        let gone: Vec<u64> = self.candidates.range(range.clone()).copied().collect();
        for first_seq in gone {
            self.remove_candidate(first_seq);
        }
        let gone: Vec<u64> = self.dirty.range(range.clone()).copied().collect();
        for first_seq in gone {
            self.dirty.remove(&first_seq);
        }
        self.row_cache.get_mut().remove_range(range.clone());
        let mut all = Dropped { end: range.end, keys: only.map(|first_seq| vec![first_seq]) };
        let mut start = range.start;
        if let Some((before, dropped)) = self.dropped.range(..=start).next_back()
            && dropped.end >= start
        {
            start = *before;
        }
        // Keep the ranges disjoint, so that one lookup tells whether a row is deleted.
        while let Some(touching) =
            self.dropped.range(start..).next().map(|(from, _)| *from).filter(|from| *from <= all.end)
            && let Some(dropped) = self.dropped.remove(&touching)
        {
            all.end = all.end.max(dropped.end);
            all.keys = all.keys.zip(dropped.keys).map(|(mut keys, others)| {
                keys.extend(others);
                keys
            });
        }
        all.keys = all.keys.filter(|keys| keys.len() <= KEYS_BEFORE_RANGE);
        self.dropped.insert(start, all);
    }

    /// Records dead blocks and merges adjacent runs, so that a purge or the removal of the oldest messages is
    /// one range delete however many blocks it covers.
    fn add_dead(&mut self, mut dead: DeadBlocks) {
        if dead.first_seq <= self.meta.floor && dead.next_seq > self.meta.floor {
            self.meta.floor = dead.next_seq;
            self.meta_dirty = true;
        }
        if let Some((_, before)) = self.newly_dead.range(..=dead.from_index).next_back()
            && (before.next_seq == dead.first_seq || before.to_index >= dead.from_index)
        {
            dead.from_index = before.from_index;
            dead.first_seq = dead.first_seq.min(before.first_seq);
            dead.to_index = dead.to_index.max(before.to_index);
            dead.next_seq = dead.next_seq.max(before.next_seq);
            self.newly_dead.remove(&dead.from_index);
        }
        while let Some((from, after)) = self.newly_dead.range(dead.from_index..).next()
            && (*from <= dead.to_index || after.first_seq == dead.next_seq)
        {
            let (from, after) = (*from, *after);
            dead.to_index = dead.to_index.max(after.to_index);
            dead.next_seq = dead.next_seq.max(after.next_seq);
            self.newly_dead.remove(&from);
        }
        self.newly_dead.insert(dead.from_index, dead);
    }

    fn is_dropped(&self, first_seq: u64) -> bool {
        self.dropped_around(first_seq).next().is_some()
    }

    fn dropped_around(&self, first_seq: u64) -> impl Iterator<Item = (&u64, &Dropped)> {
        let flying = self.in_flight.iter().map(|part| &part.dropped);
        std::iter::once(&self.dropped).chain(flying).filter_map(move |dropped| {
            dropped.range(..=first_seq).next_back().filter(|(_, dropped)| first_seq < dropped.end)
        })
    }

    fn evict_old_rows(&mut self) {
        if self.rows.len() <= 2 * RECENT_ROWS {
            return;
        }
        let Some(oldest_recent) = self.rows.keys().rev().nth(RECENT_ROWS).copied() else { return };
        let found = self.row_cache.get_mut();
        self.rows.retain(|first_seq, slot| {
            let stays = *first_seq >= oldest_recent || slot.state != SlotState::Clean;
            // A block that has lost some messages is likely to lose more.
            if !stays && slot.row.dead.total() > 0 {
                found.insert(Arc::clone(&slot.row));
            }
            stays
        });
        self.complete_from = self.complete_from.max(oldest_recent);
    }

    fn row_range(&self, first_seqs: Range<u64>) -> KeyRange {
        KeyRange {
            from: self.space.tagged(TAG_ROW, first_seqs.start),
            to: self.space.tagged(TAG_ROW, first_seqs.end),
        }
    }

    fn decode_row(&self, key: &[u8], value: &[u8]) -> Result<BlockRow, Error> {
        decode_row(self.space, key, value)
    }
}

/// Decodes a row of the table.
pub(crate) fn decode_row(space: Keyspace, key: &[u8], value: &[u8]) -> Result<BlockRow, Error> {
    let first_seq = keys::trailing_number(key).unwrap_or(0);
    BlockRow::decode(first_seq, value).ok_or_else(|| {
        Error::corruption(
            space.group,
            Table::BlockIndex,
            format!("the row of sequence {first_seq}"),
            "it does not decode",
        )
    })
}

pub(crate) fn suffix(tag: u8, number: u64) -> [u8; 9] {
    let mut suffix = [tag; 9];
    suffix[1..].copy_from_slice(&number.to_be_bytes());
    suffix
}

/// Visitor that receives a row's number and value.
type EachRow<'a> = dyn FnMut(u64, &[u8]) -> Result<(), Error> + 'a;

fn each(view: &dyn View, space: Keyspace, tag: u8, from: u64, visit: &mut EachRow<'_>) -> Result<(), Error> {
    let range = KeyRange { from: space.tagged(tag, from), to: space.tagged(tag + 1, 0) };
    let mut cursor = view.scan(Table::BlockIndex, &range, Scan::Forward);
    while let Some((key, value)) = cursor.next()? {
        visit(keys::trailing_number(key).unwrap_or(0), value)?;
    }
    Ok(())
}

fn push_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}

impl Meta {
    /// Loads the value as of the last checkpoint.
    pub(crate) fn load(view: &dyn View, space: Keyspace) -> Result<Self, Error> {
        match view.read(Table::BlockIndex, &space.tagged(TAG_META, META))? {
            Some(value) => Self::decode(&value).ok_or_else(|| decode_error(space, "the block index")),
            None => Ok(Self::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use levee_protocol::ids::GroupId;
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::engine::memory::MemoryDisk;
    use crate::engine::{Cursor, Durability, Operation, WriteSet};
    use crate::storage::Storage;
    use bytes::Bytes;

    const SPACE: Keyspace = Keyspace { group: GroupId(16), generation: 0 };
    const RECORDS: u64 = 4;
    const BLOCKS: u64 = 3 * RECENT_ROWS as u64;

    /// A view that counts table scans.
    struct Counting<'a>(&'a dyn View, AtomicUsize);

    impl View for Counting<'_> {
        fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
            self.0.read(table, key)
        }

        fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.scan(table, range, how)
        }
    }

    fn write(storage: &Storage, index: &mut Index) {
        let mut batch = Batch::new();
        let generation = index.checkpoint(&mut batch);
        storage.write(batch, Durability::Ordered).unwrap();
        index.written(generation);
    }

    fn store(storage: &Storage, index: &mut Index, blocks: Range<u64>) {
        for at in blocks {
            let mut block = BlockBuilder::default();
            (0..RECORDS).for_each(|_| block.push(b"a", b"", b""));
            index.stored(at + 1, &block.finish(Timestamp(1)), 1 + at * RECORDS, &[]);
        }
        write(storage, index);
    }

    /// Builds a checkpointed index in which only the first and the last block still have messages.
    fn hollow(storage: &Arc<Storage>) -> Index {
        drop(storage.messages(SPACE.group).unwrap());
        let mut index = Index::load(storage.engine(), SPACE, storage.row_budget()).unwrap();
        store(storage, &mut index, 0..BLOCKS);
        index.removed(storage.engine(), 1 + RECORDS, (BLOCKS - 1) * RECORDS).unwrap();
        write(storage, &mut index);
        index
    }

    #[test]
    fn a_known_vacancy_is_not_searched_again() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let mut index = hollow(&storage);
        // As if these messages had been relocated before their blocks were dropped.
        index.relocated = RelocatedBounds { floor: 1 + RECORDS, last: (BLOCKS - 1) * RECORDS };
        let view = Counting(storage.engine(), AtomicUsize::new(0));

        let moved = 1 + RECORDS..=(BLOCKS - 1) * RECORDS;
        for seq in moved.clone().step_by(7).chain(moved.rev().step_by(5)) {
            assert!(index.containing(&view, seq).unwrap().is_none());
            index.removed(&view, seq, seq).unwrap();
        }

        let looks = view.1.load(Ordering::Relaxed);
        assert!(looks <= 4, "{looks} table scans");
        let mut batch = Batch::new();
        index.checkpoint(&mut batch);
        let mut set = WriteSet::default();
        batch.resolve(&mut set, |_| Some(SPACE));
        let ranges = set.operations.iter().filter(|one| matches!(one, Operation::DeleteRange { .. })).count();
        assert_eq!(ranges, 0, "range tombstones for rows that are not there");
        assert!(
            index.containing(&view, 1).unwrap().is_some()
                && index.containing(&view, BLOCKS * RECORDS).unwrap().is_some()
        );
    }

    #[test]
    fn a_row_is_looked_up_once_until_it_changes() {
        let storage = Storage::in_memory(MemoryDisk::new());
        drop(storage.messages(SPACE.group).unwrap());
        let mut index = Index::load(storage.engine(), SPACE, storage.row_budget()).unwrap();
        store(&storage, &mut index, 0..BLOCKS);
        let view = Counting(storage.engine(), AtomicUsize::new(0));
        let row = |index: &Index, seq| index.containing(&view, seq).unwrap();

        assert!((1..=RECORDS).all(|seq| row(&index, seq).is_some_and(|row| !row.is_dead(seq))));
        assert_eq!(view.1.load(Ordering::Relaxed), 1, "table scans");

        index.removed(&view, 2, 2).unwrap();
        assert!(row(&index, 1).unwrap().is_dead(2));
        // A changed row is evicted once it is written and no longer among the newest.
        store(&storage, &mut index, BLOCKS..2 * BLOCKS);
        assert!(!index.rows.contains_key(&1));
        assert!((1..=RECORDS).all(|seq| row(&index, seq).unwrap().is_dead(2)));

        index.removed(&view, 1, RECORDS).unwrap();
        assert!(row(&index, 1).is_none());
        write(&storage, &mut index);
        assert!(row(&index, 1).is_none());
    }

    #[test]
    fn rows_whose_deletion_is_not_written_yet_are_skipped_unread() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let view = storage.engine();
        let mut index = Index::load(view, SPACE, storage.row_budget()).unwrap();
        store(&storage, &mut index, 0..BLOCKS);
        index.removed(view, 1 + 2 * RECORDS, 300 * RECORDS).unwrap();
        let mut set = WriteSet::default();
        set.put(Table::BlockIndex, SPACE.tagged(TAG_ROW, 1 + 100 * RECORDS), "fails any reader".into());
        view.write(set, Durability::Ordered).unwrap();

        assert_eq!(index.rows_from(view, 1, 3).unwrap()[2].first_seq, 1 + 300 * RECORDS);
        index.removed(view, 1 + RECORDS, 302 * RECORDS).unwrap();
        index.removed(view, 1, 303 * RECORDS).unwrap();
        assert_eq!(index.rows_from(view, 1, 1).unwrap()[0].first_seq, 1 + 303 * RECORDS);
    }

    #[test]
    fn a_scan_skips_known_vacancies() {
        let storage = Storage::in_memory(MemoryDisk::new());
        let index = hollow(&storage);
        let view = Counting(storage.engine(), AtomicUsize::new(0));

        for from in 1 + RECORDS..(BLOCKS - 300) * RECORDS {
            let rows = index.rows_from(&view, from, 1).unwrap();
            assert_eq!(rows[0].first_seq, (BLOCKS - 1) * RECORDS + 1);
        }

        let looks = view.1.load(Ordering::Relaxed);
        assert!(looks <= 4, "{looks} table scans");
    }

    #[test]
    fn after_a_restart_each_region_is_scanned_once() {
        let storage = Storage::in_memory(MemoryDisk::new());
        drop(hollow(&storage));
        let mut index = Index::load(storage.engine(), SPACE, storage.row_budget()).unwrap();
        let view = Counting(storage.engine(), AtomicUsize::new(0));

        let all = 1 + RECORDS..(BLOCKS - 1) * RECORDS;
        for seq in all.clone().rev().chain(all) {
            index.removed(&view, seq, seq).unwrap();
            assert_eq!(index.rows_from(&view, seq, 1).unwrap().len(), 1);
        }

        // Each iteration still needs the scan that finds the last row.
        let looks = view.1.load(Ordering::Relaxed) as u64;
        assert!(looks <= 2 * BLOCKS * RECORDS + 8, "{looks} table scans");
    }
}
