//! Hot path: reads that stop at the first message that is not in memory, for readers that hold their stream's lock.
//!
//! They read only rows of the block index. A failure counts as a miss, so that the ordinary read which follows reports it.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use levee_protocol::ids::Seq;
use levee_protocol::record::{Block, Record};

use super::{READ_AHEAD_FROM, ROWS_FIRST_FETCH, ROWS_PER_FETCH, RecordVisitor, SummaryVisitor};
use crate::blocks::block_row::BlockRow;
use crate::blocks::messages::MessageStore;
use crate::engine::keys::Keyspace;

/// Where a scan of cached messages has stopped.
#[derive(Debug)]
pub struct Uncached {
    /// The next sequences, all of which are assigned. The range is empty after a failure.
    pub seqs: Range<u64>,
    /// Whether they are the rest of one block.
    pub is_block: bool,
}

impl Uncached {
    fn outside_blocks(seqs: Range<u64>) -> Self {
        Self { seqs, is_block: false }
    }
}

impl MessageStore {
    /// Like [`record`](Self::record), but `None` also if the message is not in memory.
    #[must_use]
    pub fn cached_record(&self, seq: Seq) -> Option<Record> {
        let (row, space) = {
            let index = self.index.read();
            index.tiered.require_local(seq.0).ok()?;
            (index.containing(self.storage.engine(), seq.0).ok()??, index.space)
        };
        let block = self.block_in_memory(space, &row).ok()??;
        (!row.is_dead(seq.0)).then(|| block.record_owned(row.position(seq.0), seq))
    }

    /// Like [`scan`](Self::scan), as far as the messages are in memory.
    pub fn scan_cached(&self, from: Seq, visit: &mut RecordVisitor<'_>) -> Result<(), Uncached> {
        let (mut visited, mut visited_blocks) = (0, 0);
        self.each_row(from.0, |space, row, from, behind| {
            let block = self.cached_block(space, row, from).inspect_err(|_| {
                // The reader may load only this block, and would then wait for each of the next ones.
                if visited >= READ_AHEAD_FROM {
                    self.read_ahead(space, row, behind, visited_blocks);
                }
            })?;
            visited_blocks += 1;
            for (seq, position) in row.live_from(from) {
                visited += 1;
                if visit(Seq(seq), block.record(position)).is_break() {
                    if visited >= READ_AHEAD_FROM {
                        self.read_ahead(space, row, behind, visited_blocks);
                    }
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Like [`summaries`](Self::summaries), as far as they or their blocks are in memory.
    pub fn cached_summaries(&self, from: Seq, visit: &mut SummaryVisitor<'_>) -> Result<(), Uncached> {
        self.each_row(from.0, |space, row, from, _| {
            let find = || self.storage.summaries().find(space, row.log_index);
            let Some(summary) = (row.summary_size > 0).then(find).flatten() else {
                let block = self.cached_block(space, row, from)?;
                return Ok(row
                    .live_from(from)
                    .try_for_each(|(seq, position)| visit(Seq(seq), block.record(position).into())));
            };
            let mut records = summary.reader();
            for (seq, position) in row.live_from(from) {
                let record = records.get(position).map_err(|_| Uncached::outside_blocks(seq..seq))?;
                if visit(Seq(seq), record).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn cached_block(&self, space: Keyspace, row: &BlockRow, from: u64) -> Result<Block, Uncached> {
        let block = self.block_in_memory(space, row).ok().flatten();
        block.ok_or_else(|| Uncached { seqs: from..row.next_seq(), is_block: true })
    }

    /// Visits each row with its first wanted sequence and the rows behind it. Stops at tiered or relocated messages.
    fn each_row(
        &self,
        mut at: u64,
        mut visit: impl FnMut(Keyspace, &BlockRow, u64, &[Arc<BlockRow>]) -> Result<ControlFlow<()>, Uncached>,
    ) -> Result<(), Uncached> {
        let mut limit = ROWS_FIRST_FETCH;
        loop {
            let (rows, space, kept) = {
                let index = self.index.read();
                if at < index.tiered.end {
                    return Err(Uncached::outside_blocks(at..index.tiered.end));
                }
                let rows = index.rows_from(self.storage.engine(), at, limit);
                (rows.map_err(|_| Uncached::outside_blocks(at..at))?, index.space, index.relocated)
            };
            let pass_vacancy = |from: u64, to: u64| {
                let to = to.min(kept.last.saturating_add(1));
                if from.max(kept.floor).max(1) < to {
                    Err(Uncached::outside_blocks(from..to))
                } else {
                    Ok(())
                }
            };
            if rows.is_empty() {
                return pass_vacancy(at, u64::MAX);
            }
            for (at_row, row) in rows.iter().enumerate() {
                pass_vacancy(at, row.first_seq)?;
                if visit(space, row, row.first_seq.max(at), &rows[at_row + 1..])?.is_break() {
                    return Ok(());
                }
                at = row.next_seq();
            }
            limit = ROWS_PER_FETCH;
        }
    }
}
