//! Scans the messages of a stream in order: either whole messages or their metadata from block summaries.
//!
//! Blocks come from memory or are read one at a time, with the next ones prefetched. If a block is moved or
//! dropped concurrently, the lookup is retried.

pub(crate) mod cached;

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Block, RecordRef};

use crate::blocks::block_row::BlockRow;
use crate::blocks::index_records::RelocatedBounds;
use crate::blocks::messages::{MessageStore, READ_ATTEMPTS, READ_RETRY_DELAY};
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Cursor, Scan};
use crate::error::Error;

/// Rows that are fetched under one lock.
const ROWS_PER_FETCH: usize = 64;
/// The first fetch is small, because many scans end in their first block.
const ROWS_FIRST_FETCH: usize = 4;
/// A reader that scanned this many messages at once from disk probably wants the next block soon.
const READ_AHEAD_FROM: usize = 32;
/// The approximate number of bytes to prefetch.
const READ_AHEAD_BYTES: u32 = 2 << 20;
/// Within those bytes, this many blocks are prefetched, or as many as the scan has read.
const READ_AHEAD_BLOCKS_MIN: usize = 16;
/// A bulk cursor is cheaper than a seek until it has to step over this many log indexes.
const STEPS_MAX: u64 = 64;
/// A cursor saves little for a block of this size. It would copy the block, and read a larger one past the page cache.
const KEYED_READ_BYTES_MIN: u32 = 32 << 10;

/// Visitor that receives a message and returns whether to continue.
type RecordVisitor<'a> = dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()> + 'a;
/// Visitor that receives a message's metadata, without its payload, and returns whether to continue.
pub(super) type SummaryVisitor<'a> = dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()> + 'a;

/// The part of a scan that reads each block and calls the visitor.
trait BlockScanner {
    /// Visits the live records of a block from a sequence on. Returns `None` if the block is gone. `behind`
    /// holds the rows that follow.
    fn block(
        &mut self,
        space: Keyspace,
        row: &BlockRow,
        from: u64,
        behind: &[Arc<BlockRow>],
    ) -> Result<Option<ControlFlow<()>>, Error>;

    /// Visits a record that was relocated out of its block.
    fn relocated(&mut self, seq: Seq, record: RecordRef<'_>) -> ControlFlow<()>;
}

impl MessageStore {
    /// Visits messages from a sequence on, in order, until the visitor breaks. May still visit ones that were
    /// removed. Fails with [`Error::Tiered`] at a sequence in the tiered range.
    pub fn scan(&self, from: Seq, visit: &mut RecordVisitor<'_>) -> Result<(), Error> {
        self.scan_with(
            from,
            &mut RecordScanner { blocks: BlockReader::new(self), visited: 0, visited_blocks: 0, visit },
        )
    }

    /// Like `scan`, but neither uses nor fills the block cache, and prefetches nothing. For a pass over cold data.
    pub fn scan_uncached(&self, from: Seq, visit: &mut RecordVisitor<'_>) -> Result<(), Error> {
        self.scan_with(from, &mut UncachedScanner { blocks: BlockReader::new(self), visit })
    }

    /// Like `scan`, but visits only the metadata of messages, which reads little from disk. It includes
    /// the tiered messages.
    pub fn summaries(&self, from: Seq, visit: &mut SummaryVisitor<'_>) -> Result<(), Error> {
        let mut from = from;
        loop {
            let scanned = self.scan_with(from, &mut SummaryScanner { blocks: BlockReader::new(self), visit });
            let tiered = match scanned {
                Err(Error::Tiered(seq)) => self.tiered_summaries(seq, visit),
                scanned => return scanned,
            };
            match tiered.inspect_err(|error| self.storage.report(error))? {
                ControlFlow::Continue(local) => from = local,
                ControlFlow::Break(()) => return Ok(()),
            }
        }
    }

    fn scan_with(&self, from: Seq, look: &mut dyn BlockScanner) -> Result<(), Error> {
        let space = self.index.read().space;
        self.scan_rows(from, look).inspect_err(|error| {
            // Blocks that a snapshot has just replaced are not corrupt.
            if self.group.space() == space {
                self.storage.report(error);
            }
        })
    }

    fn scan_rows(&self, from: Seq, look: &mut dyn BlockScanner) -> Result<(), Error> {
        let mut at = from.0;
        let mut looks_left = READ_ATTEMPTS;
        let mut limit = ROWS_FIRST_FETCH;
        loop {
            let (rows, space, kept) = {
                let index = self.index.read();
                index.tiered.require_local(at)?;
                (index.rows_from(self.storage.engine(), at, limit)?, index.space, index.relocated)
            };
            limit = ROWS_PER_FETCH;
            if rows.is_empty() {
                return self.scan_relocated(space, kept, at, u64::MAX, look).map(drop);
            }
            for (at_row, row) in rows.iter().enumerate() {
                let start = row.first_seq.max(at);
                if self.scan_relocated(space, kept, at, start, look)?.0.is_break() {
                    return Ok(());
                }
                at = start;
                let visited = look.block(space, row, at, &rows[at_row + 1..]);
                match visited.map_err(|error| row.attribute(space.group, error))? {
                    Some(ControlFlow::Break(())) => return Ok(()),
                    Some(ControlFlow::Continue(())) => {
                        looks_left = READ_ATTEMPTS;
                        at = row.next_seq();
                    }
                    None if looks_left == 0 => return Err(self.missing_block_error(Some(row))),
                    // The block was dropped or relocated to `kept` meanwhile: retry.
                    None => {
                        looks_left -= 1;
                        let kept = self.index.read().relocated;
                        let (flow, visited) = self.scan_relocated(space, kept, at, row.next_seq(), look)?;
                        if flow.is_break() {
                            return Ok(());
                        }
                        if visited > 0 {
                            at = row.next_seq();
                        } else {
                            std::thread::sleep(READ_RETRY_DELAY);
                        }
                        break;
                    }
                }
            }
        }
    }

    /// Visits the relocated records in `from..to` and returns their count.
    fn scan_relocated(
        &self,
        space: Keyspace,
        kept: RelocatedBounds,
        from: u64,
        to: u64,
        look: &mut dyn BlockScanner,
    ) -> Result<(ControlFlow<()>, usize), Error> {
        let from = from.max(kept.floor);
        let to = to.min(kept.last.saturating_add(1));
        let mut visited = 0;
        if from >= to {
            return Ok((ControlFlow::Continue(()), visited));
        }
        let range = KeyRange { from: space.numbered(from), to: space.numbered(to) };
        let mut cursor = self.storage.engine().scan(Table::Kept, &range, Scan::Forward);
        while let Some((key, value)) = cursor.next()? {
            let seq = Seq(keys::trailing_number(key).unwrap_or(0));
            let record = match self.decode_relocated(seq, &Bytes::copy_from_slice(value)) {
                Err(_) if self.index.read().is_relocated_removed(seq.0) => continue,
                record => record?,
            };
            visited += 1;
            if look.relocated(seq, record.borrowed()).is_break() {
                return Ok((ControlFlow::Break(()), visited));
            }
        }
        Ok((ControlFlow::Continue(()), visited))
    }

    /// Prefetches for a scan of `scanned` blocks that has ended in `last`. It has already looked up the rows `behind` that.
    fn read_ahead(&self, space: Keyspace, last: &BlockRow, behind: &[Arc<BlockRow>], scanned: usize) {
        let Some(read_ahead) = self.storage.read_ahead() else { return };
        let looked_up = (scanned > behind.len().max(READ_AHEAD_BLOCKS_MIN)).then(|| {
            let index = self.index.read();
            let rows = index.rows_from(self.storage.engine(), last.next_seq(), scanned);
            // The next scan reports an error.
            rows.ok().filter(|_| index.space == space).unwrap_or_default()
        });
        let (mut bytes, mut missing) = (0, Vec::new());
        for row in looked_up.as_deref().unwrap_or(behind).iter().take(scanned.max(READ_AHEAD_BLOCKS_MIN)) {
            if bytes >= READ_AHEAD_BYTES || self.group.tail_block(row.log_index).is_some() {
                break;
            }
            bytes += row.plain_size;
            let cache = self.storage.cache();
            if cache.admits(row.plain_size as usize) && !cache.contains(space, row.log_index) {
                missing.push(Arc::clone(row));
            }
        }
        read_ahead.request(&self.group, space, missing);
    }
}

/// Visits whole messages.
struct RecordScanner<'a, 'v> {
    blocks: BlockReader<'a>,
    visited: usize,
    visited_blocks: usize,
    visit: &'a mut RecordVisitor<'v>,
}

impl BlockScanner for RecordScanner<'_, '_> {
    fn block(
        &mut self,
        space: Keyspace,
        row: &BlockRow,
        from: u64,
        behind: &[Arc<BlockRow>],
    ) -> Result<Option<ControlFlow<()>>, Error> {
        let Some(block) = self.blocks.read(space, row)? else { return Ok(None) };
        self.visited_blocks += 1;
        for (seq, position) in row.live_from(from) {
            self.visited += 1;
            if (self.visit)(Seq(seq), block.record(position)).is_break() {
                let store = self.blocks.store;
                store.storage.cache().insert(space, row.log_index, &block);
                if self.visited >= READ_AHEAD_FROM {
                    store.read_ahead(space, row, behind, self.visited_blocks);
                }
                return Ok(Some(ControlFlow::Break(())));
            }
        }
        Ok(Some(ControlFlow::Continue(())))
    }

    fn relocated(&mut self, seq: Seq, record: RecordRef<'_>) -> ControlFlow<()> {
        (self.visit)(seq, record)
    }
}

/// Visits whole messages, past the block cache.
struct UncachedScanner<'a, 'v> {
    blocks: BlockReader<'a>,
    visit: &'a mut RecordVisitor<'v>,
}

impl BlockScanner for UncachedScanner<'_, '_> {
    fn block(
        &mut self,
        space: Keyspace,
        row: &BlockRow,
        from: u64,
        _behind: &[Arc<BlockRow>],
    ) -> Result<Option<ControlFlow<()>>, Error> {
        let Some(block) = self.blocks.read_uncached(space, row)? else { return Ok(None) };
        Ok(Some(
            row.live_from(from)
                .try_for_each(|(seq, position)| (self.visit)(Seq(seq), block.record(position))),
        ))
    }

    fn relocated(&mut self, seq: Seq, record: RecordRef<'_>) -> ControlFlow<()> {
        (self.visit)(seq, record)
    }
}

/// Visits message metadata, from the block's summary if it has one and otherwise from the block.
struct SummaryScanner<'a, 'v> {
    blocks: BlockReader<'a>,
    visit: &'a mut SummaryVisitor<'v>,
}

impl BlockScanner for SummaryScanner<'_, '_> {
    fn block(
        &mut self,
        space: Keyspace,
        row: &BlockRow,
        from: u64,
        _behind: &[Arc<BlockRow>],
    ) -> Result<Option<ControlFlow<()>>, Error> {
        let store = self.blocks.store;
        if let Some(outline) = store.summary(space, row)? {
            let mut records = outline.reader();
            for (seq, position) in row.live_from(from) {
                let record = records.get(position).map_err(|error| store.corruption_error(row, error))?;
                if (self.visit)(Seq(seq), record).is_break() {
                    return Ok(Some(ControlFlow::Break(())));
                }
            }
            return Ok(Some(ControlFlow::Continue(())));
        }
        let Some(block) = self.blocks.read(space, row)? else { return Ok(None) };
        for (seq, position) in row.live_from(from) {
            if (self.visit)(Seq(seq), block.record(position).into()).is_break() {
                store.storage.cache().insert(space, row.log_index, &block);
                return Ok(Some(ControlFlow::Break(())));
            }
        }
        Ok(Some(ControlFlow::Continue(())))
    }

    fn relocated(&mut self, seq: Seq, record: RecordRef<'_>) -> ControlFlow<()> {
        (self.visit)(seq, record.into())
    }
}

/// Reads blocks in ascending order: single and large ones by key, and small ones from the second miss on through a cursor that
/// reads ahead.
struct BlockReader<'a> {
    store: &'a MessageStore,
    misses: u32,
    cursor: Option<(Keyspace, Box<dyn Cursor + 'a>, u64)>,
}

impl<'a> BlockReader<'a> {
    fn new(store: &'a MessageStore) -> Self {
        Self { store, misses: 0, cursor: None }
    }

    fn read(&mut self, space: Keyspace, row: &BlockRow) -> Result<Option<Block>, Error> {
        if row.size >= KEYED_READ_BYTES_MIN {
            // The cursor would read this block to step over it.
            (self.misses, self.cursor) = (0, None);
        }
        if let Some(block) = self.store.block_in_memory(space, row)? {
            return Ok(Some(block));
        }
        if self.store.storage.read_ahead().is_some_and(|ahead| ahead.wait_for(space, row.log_index))
            && let Some(block) = self.store.block_in_memory(space, row)?
        {
            return Ok(Some(block));
        }
        self.misses += 1;
        if self.misses < 2 {
            return self.store.block(space, row);
        }
        match self.read_ahead(space, row)? {
            Some(block) => Ok(Some(block)),
            // The cursor shows an older state than the row.
            None => self.store.block(space, row),
        }
    }

    fn read_uncached(&mut self, space: Keyspace, row: &BlockRow) -> Result<Option<Block>, Error> {
        // A block in the log's tail may not be written yet.
        if let Some(bytes) = self.store.group.tail_block(row.log_index) {
            return self.store.parse(row, bytes).map(Some);
        }
        if let Some(block) = self.read_ahead(space, row)? {
            return Ok(Some(block));
        }
        let bytes = self.store.storage.engine().read(Table::Blocks, &space.numbered(row.log_index))?;
        bytes.map(|bytes| self.store.parse(row, bytes)).transpose()
    }

    fn read_ahead(&mut self, space: Keyspace, row: &BlockRow) -> Result<Option<Block>, Error> {
        let near = |(of, _, at): &(Keyspace, _, u64)| {
            *of == space && *at <= row.log_index && row.log_index - at <= STEPS_MAX
        };
        if !self.cursor.as_ref().is_some_and(near) {
            let range = KeyRange { from: space.numbered(row.log_index), to: space.range().to };
            let cursor = self.store.storage.engine().scan(Table::Blocks, &range, Scan::Bulk);
            self.cursor = Some((space, cursor, row.log_index));
        }
        let Some((_, cursor, at)) = &mut self.cursor else { return Ok(None) };
        // An error may be that of a dead block on the way. The caller then reads this one by its key.
        while let Ok(Some((key, value))) = cursor.next() {
            let index = keys::trailing_number(key).unwrap_or(u64::MAX);
            *at = index.saturating_add(1);
            if index == row.log_index {
                return self.store.parse(row, Bytes::copy_from_slice(value)).map(Some);
            }
            if index > row.log_index {
                break;
            }
        }
        self.cursor = None;
        Ok(None)
    }
}
