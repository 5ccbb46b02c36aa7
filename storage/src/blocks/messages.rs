//! The messages of a stream by sequence: stored and removed by apply, read by consumers.
//!
//! A message stays in the block that the log wrote. This module wraps the index over the blocks, whose
//! changes are kept in memory and written by checkpoints. Removal only updates the index; `gc/cleaning.rs` drops
//! dead blocks and relocates the records of mostly dead ones to `kept`. Range reads are in `scan.rs`.
//!
//! There is one writer (the group's state machine) and any number of readers.
//!
//! Hot path: `stored` costs one row per block; a scan costs two short locks per block and nothing per
//! message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::Seq;
use levee_protocol::record::single::{Layout, Offsets};
use levee_protocol::record::summary::BlockSummary;
use levee_protocol::record::{Block, Record};
use parking_lot::{Mutex, RwLock};

use crate::blocks::block_index::Index;
use crate::blocks::block_location::BlockLocation;
use crate::blocks::block_row::BlockRow;
use crate::blocks::index_records::{Meta, RelocatedBounds};
use crate::blocks::plain_value::PlainValue;
use crate::blocks::subject_spans::SpanTable;
use crate::engine::keys::{Keyspace, Table};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::gc::relocated;
use crate::log::group::Group;
use crate::storage::Storage;
use crate::write::batch::Batch;

/// Smaller blocks are read whole and cached, because their other records may be requested next.
const PARTIAL_READ_BYTES_MIN: u32 = 32 << 10;
/// The number of sequences whose blocks stand for a stream in the estimate of its compressed size.
const SIZE_SAMPLES: u64 = 32;
/// The number of attempts a reader makes when a block is moved or dropped concurrently.
pub(crate) const READ_ATTEMPTS: usize = 8;
pub(crate) const READ_RETRY_DELAY: Duration = Duration::from_millis(1);

/// The messages of one stream. Shared by its state machine, which alone changes it, and its readers.
pub struct MessageStore {
    pub(crate) storage: Arc<Storage>,
    pub(crate) group: Arc<Group>,
    pub(crate) index: RwLock<Index>,
    pub(crate) cleaning: Mutex<()>,
    /// Whether the last cleaning was short of disk space.
    pub(crate) lacks_space: AtomicBool,
    pub(crate) spans: Mutex<SpanTable>,
    pub(crate) span_deletions: AtomicU64,
}

impl MessageStore {
    pub(crate) fn open(storage: &Arc<Storage>, group: Arc<Group>) -> Result<Arc<Self>, Error> {
        let index = Index::load(storage.engine(), group.space(), storage.row_budget())?;
        Ok(Arc::new(Self {
            storage: Arc::clone(storage),
            group,
            spans: Mutex::new(SpanTable::empty(index.space)),
            span_deletions: AtomicU64::new(0),
            index: RwLock::new(index),
            cleaning: Mutex::new(()),
            lacks_space: AtomicBool::new(false),
        }))
    }

    /// Assigns consecutive sequences from `first_seq` to the records of `block`, except those at the
    /// positions in `holes` (sorted). Idempotent, also for blocks that the loaded checkpoint covers.
    pub fn stored(&self, log_index: u64, block: &Block, first_seq: Seq, holes: &[u32]) {
        let space = {
            let mut index = self.index.write();
            index.stored(log_index, block, first_seq.0, holes);
            index.space
        };
        if let Some(outline) = block.summary().map(|outline| Bytes::copy_from_slice(&outline))
            && let Ok(outline) = BlockSummary::parse(outline, block.count())
        {
            self.storage.summaries().insert(space, log_index, &outline);
        }
        failpoints::reached(Failpoint::Applied);
    }

    /// Records that no record of the block at this log index was accepted, so the block is dropped once the
    /// log is purged. Idempotent.
    pub fn refused(&self, log_index: u64) {
        self.index.write().refused(log_index);
    }

    /// Caches a block that was just stored and will be read soon.
    pub fn cache_block(&self, log_index: u64, block: &Block) {
        let space = self.index.read().space;
        self.storage.cache().insert_stored(space, log_index, block);
    }

    /// Marks the sequences in `first..=last` as removed. Idempotent.
    pub fn removed(&self, first: Seq, last: Seq) -> Result<(), Error> {
        if first > last {
            return Ok(());
        }
        let removed = self.index.write().removed(self.storage.engine(), first.0, last.0);
        removed.inspect_err(|error| self.storage.report(error))
    }

    /// Reads the message with this sequence. May return a removed one; the state machine is authoritative.
    /// Fails with [`Error::Tiered`] for a sequence in the tiered range.
    pub fn record(&self, seq: Seq) -> Result<Option<Record>, Error> {
        self.find_record(seq).inspect_err(|error| self.storage.report(error))
    }

    fn find_record(&self, seq: Seq) -> Result<Option<Record>, Error> {
        let mut lost = None;
        for _ in 0..READ_ATTEMPTS {
            let (row, space, kept) = {
                let index = self.index.read();
                index.tiered.require_local(seq.0)?;
                (index.containing(self.storage.engine(), seq.0)?, index.space, index.relocated)
            };
            let Some(row) = row else { return self.read_relocated(space, kept, seq) };
            if row.is_dead(seq.0) {
                return Ok(None);
            }
            let in_block = |error| row.attribute(space.group, error);
            let whole = |block: Block| Ok(Some(block.record_owned(row.position(seq.0), seq)));
            if let Some(block) = self.block_in_memory(space, &row)? {
                return whole(block);
            }
            if let Some(record) = self.read_single_record(space, &row, seq).map_err(in_block)? {
                return Ok(Some(record));
            }
            if let Some(block) = self.read_block(space, &row).map_err(in_block)? {
                return whole(block);
            }
            if let Some(record) = self.read_relocated(space, kept, seq)? {
                return Ok(Some(record));
            }
            lost = Some(row);
            std::thread::sleep(READ_RETRY_DELAY);
        }
        Err(self.missing_block_error(lost.as_deref()))
    }

    /// Estimates the stored size of `bytes` of messages, from the blocks of evenly spaced sequences. An exact sum would make a
    /// purge read every row that it deletes.
    #[must_use]
    pub fn compressed_size(&self, bytes: u64) -> u64 {
        let Meta { floor, last_seq, .. } = self.index.read().meta;
        let step = usize::try_from(last_seq.saturating_sub(floor) / SIZE_SAMPLES + 1).unwrap_or(usize::MAX);
        let (mut stored, mut plain) = (0, 0);
        for seq in (floor..=last_seq).rev().step_by(step) {
            let row = self.index.read().containing(self.storage.engine(), seq);
            if let Ok(Some(row)) = row.inspect_err(|error| self.storage.report(error)) {
                stored += u128::from(row.size.div_ceil(row.count));
                plain += u128::from(row.plain_size.div_ceil(row.count));
            }
        }
        (u128::from(bytes) * stored).checked_div(plain).and_then(|size| size.try_into().ok()).unwrap_or(bytes)
    }

    /// Adds the index rows that changed since the last checkpoint. The batch must also hold the state that
    /// caused them. It must be written, or else the storage must fail, because these rows are not added
    /// again.
    pub fn checkpoint(self: &Arc<Self>, batch: &mut Batch) {
        let generation = self.index.write().checkpoint(batch);
        let store = Arc::downgrade(self);
        batch.on_written(move || {
            if let Some(store) = store.upgrade() {
                store.index.write().written(generation);
            }
        });
    }

    /// Loads the index of an installed snapshot. A second call does nothing: by then messages may be in
    /// relocation to `kept`, which only the in-memory index tracks.
    pub fn reload(&self) -> Result<(), Error> {
        let mut index = self.index.write();
        let space = self.group.space();
        if index.space != space {
            *index = Index::load(self.storage.engine(), space, self.storage.row_budget())?;
            *self.spans.lock() = SpanTable::empty(space);
            self.span_deletions.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads one record of a large uncached block without reading the rest. Returns `None` if the block is
    /// small, of an older version, or gone.
    fn read_single_record(&self, space: Keyspace, row: &BlockRow, seq: Seq) -> Result<Option<Record>, Error> {
        if row.plain_size < PARTIAL_READ_BYTES_MIN {
            return Ok(None);
        }
        let position = row.position(seq.0);
        let located = self.storage.locations();
        if let Some(block) = located.find(space, row.log_index) {
            if let Some(record) = block.record(position, seq) {
                return Ok(Some(record));
            }
            located.remove(space, row.log_index);
        }
        let _pin = self.storage.engine().pin_values();
        let Some(value) = PlainValue::open(self.storage.engine(), space, row)? else { return Ok(None) };
        let layout = Layout {
            block_bytes: row.plain_size as usize,
            outline_bytes: row.summary_size as usize,
            count: row.count,
        };
        let mut part = |from, len| value.part(from, len);
        let offsets = Offsets::read(layout, &mut part)?.map_err(|error| self.corruption_error(row, error))?;
        let Some(offsets) = offsets else { return Ok(None) };
        let record =
            offsets.record(position, seq, &mut part)?.map_err(|error| self.corruption_error(row, error))?;
        if let Some(block) = BlockLocation::new(&value, offsets) {
            located.insert(space, row.log_index, &block);
        }
        Ok(Some(record))
    }

    /// Reads a block's summary. Returns `None` if the block has none or is gone, or if only the whole block
    /// is cached.
    pub(crate) fn summary(&self, space: Keyspace, row: &BlockRow) -> Result<Option<BlockSummary>, Error> {
        if row.summary_size == 0 {
            return Ok(None);
        }
        if let Some(outline) = self.storage.summaries().find(space, row.log_index) {
            return Ok(Some(outline));
        }
        if self.storage.cache().contains(space, row.log_index) {
            return Ok(None);
        }
        let value = PlainValue::open(self.storage.engine(), space, row)?;
        let Some((value, at)) = value.zip(row.summary_offset()) else { return Ok(None) };
        // On corruption the caller falls back to reading the whole block, which reports it.
        let outline = value
            .part(at, row.summary_size as usize)?
            .and_then(|bytes| BlockSummary::parse(bytes, row.count).ok());
        if let Some(outline) = &outline {
            self.storage.summaries().insert(space, row.log_index, outline);
        }
        Ok(outline)
    }

    /// Reads the block of a row from the cache, the log's tail (it may not be written yet), or the disk.
    pub(crate) fn block(&self, space: Keyspace, row: &BlockRow) -> Result<Option<Block>, Error> {
        match self.block_in_memory(space, row)? {
            Some(block) => Ok(Some(block)),
            None => self.read_block(space, row),
        }
    }

    fn read_block(&self, space: Keyspace, row: &BlockRow) -> Result<Option<Block>, Error> {
        let Some(bytes) = self.storage.engine().read_shared_block(&space.numbered(row.log_index))? else {
            return Ok(None);
        };
        let block = self.parse(row, bytes)?;
        self.storage.cache().insert(space, row.log_index, &block);
        Ok(Some(block))
    }

    pub(crate) fn block_in_memory(&self, space: Keyspace, row: &BlockRow) -> Result<Option<Block>, Error> {
        if let Some(block) = self.storage.cache().find(space, row.log_index)
            && row.describes(&block)
        {
            return Ok(Some(block));
        }
        let Some(bytes) = self.group.tail_block(row.log_index) else { return Ok(None) };
        let block = self.parse(row, bytes)?;
        // A follower that looks up the messages it removes will need this block again for the next one.
        self.storage.cache().insert(space, row.log_index, &block);
        Ok(Some(block))
    }

    pub(crate) fn parse(&self, row: &BlockRow, bytes: Bytes) -> Result<Block, Error> {
        let block = Block::parse(bytes).map_err(|error| self.corruption_error(row, error))?;
        if row.describes(&block) {
            Ok(block)
        } else {
            Err(self.corruption_error(row, "it is not the block that was stored"))
        }
    }

    fn read_relocated(
        &self,
        space: Keyspace,
        kept: RelocatedBounds,
        seq: Seq,
    ) -> Result<Option<Record>, Error> {
        if kept.last < seq.0 || seq.0 < kept.floor {
            return Ok(None);
        }
        let Some(row) = self.storage.engine().read(Table::Kept, &space.numbered(seq.0))? else {
            return Ok(None);
        };
        self.decode_relocated(seq, &row).map(Some)
    }

    pub(crate) fn decode_relocated(&self, seq: Seq, row: &Bytes) -> Result<Record, Error> {
        relocated::decode(seq, row).ok_or_else(|| Error::corrupt_record(self.group.id, seq))
    }

    pub(crate) fn corruption_error(&self, row: &BlockRow, reason: impl std::fmt::Display) -> Error {
        row.attribute(self.group.id, Error::corruption(self.group.id, Table::Blocks, "a block", reason))
    }

    pub(crate) fn missing_block_error(&self, row: Option<&BlockRow>) -> Error {
        match row {
            Some(row) => self.corruption_error(row, "it is missing"),
            None => Error::corruption(self.group.id, Table::Blocks, "a block", "it is missing"),
        }
    }
}
