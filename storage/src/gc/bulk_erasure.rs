//! A bulk erasure overwrites the selected messages that the stream has removed, however long ago (broker/design/erasure.md).
//!
//! It is recorded like a [secure delete](super::erasure), and has the log purged up to the stream's last block. That leaves such
//! messages only in blocks that have live ones too. A *pass* finds those blocks and relocates their live records, and a wipe
//! overwrites the garbage. A pass is not stored, so it begins again after a crash.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_protocol::api::erasure::Selection;
use levee_protocol::record::RecordRef;
use levee_protocol::time::Timestamp;

use crate::blocks::block_row::BlockRow;
use crate::blocks::erasures::{BULK_FROM, Erasure, Erasures};
use crate::blocks::messages::MessageStore;
use crate::engine::keys::Keyspace;
use crate::error::Error;
use crate::gc::cleaning::{BYTES_PER_CALL, CleanReport, Relocation};
use crate::gc::wipe_requests;

/// The rows of the block index that one call examines.
const ROWS_PER_CALL: usize = 4096;

/// The work on all bulk erasures that were pending when it began.
pub(crate) struct Pass {
    /// Their [`Erasure::seq`].
    erasures: Vec<u64>,
    selections: Vec<Selection>,
    /// The log index of the last block that they cover.
    last_block: u64,
    /// The sequence at which the search continues. `None` when it is complete.
    next: Option<u64>,
    /// The first sequences of the blocks that were found, and still have a row.
    found: BTreeSet<u64>,
    /// A block that lost its last message during the pass can be dropped only after this checkpoint.
    checkpoint: Option<u64>,
}

impl Pass {
    fn begin(erasures: &Erasures, purged_index: u64) -> Option<Self> {
        let is_due = |one: &Erasure| one.is_bulk() && one.block.is_none_or(|block| block <= purged_index);
        let due: Vec<Erasure> = erasures.pending().filter(is_due).collect();
        Some(Self {
            last_block: due.iter().map(|one| one.block.unwrap_or(0)).max()?,
            erasures: due.iter().map(|one| one.seq).collect(),
            selections: due.iter().flat_map(|one| erasures.selections(one.seq)).cloned().collect(),
            next: Some(0),
            found: BTreeSet::new(),
            checkpoint: None,
        })
    }

    fn overwrites(&self, record: &RecordRef<'_>) -> bool {
        self.selections.iter().any(|selection| selection.overwrites(record))
    }
}

impl MessageStore {
    /// Has the selected messages overwritten that are removed or were refused. `log_index` is that of the entry being applied.
    /// Like [`erased`](Self::erased), it needs a checkpoint, a purge and [`clean`](Self::clean).
    pub fn erase_removed(&self, log_index: u64, selections: Vec<Selection>) {
        let mut index = self.index.write();
        let block = Some(index.meta.next_index.saturating_sub(1));
        index.erasures.add_bulk(Erasure { seq: BULK_FROM + log_index, block }, selections);
        self.group.has_erased.store(true, Ordering::Release);
    }

    /// Whether the store's files may still have messages that [`erase_removed`](Self::erase_removed) has selected, or that a
    /// snapshot has replaced.
    pub fn is_erasing(&self) -> Result<bool, Error> {
        // In this order, because a wipe request is written before its erasure ends.
        let is_recorded = self.index.read().erasures.has_bulk();
        Ok(is_recorded || wipe_requests::has_whole(self.storage.engine(), self.group.id)?)
    }

    /// Takes the bulk erasures one step further. Blocks without a live record must have been dropped already.
    pub(super) fn carry_out_bulk_erasures(
        self: &Arc<Self>,
        purged_index: u64,
        report: &mut CleanReport,
    ) -> Result<(), Error> {
        let (space, pass) = {
            let mut index = self.index.write();
            let pass = index.erasures.pass.take();
            (index.space, pass.or_else(|| Pass::begin(&index.erasures, purged_index)))
        };
        let Some(mut pass) = pass else { return Ok(()) };
        let is_complete = self.advance(&mut pass, space, purged_index, report);
        if matches!(is_complete, Ok(true)) {
            self.storage.caught_up()?;
            return self.request_wipes(space, &pass.erasures);
        }
        let mut index = self.index.write();
        if index.space == space {
            index.erasures.pass = Some(pass);
        }
        is_complete.map(drop)
    }

    /// Returns whether no block has a selected message any more.
    fn advance(
        self: &Arc<Self>,
        pass: &mut Pass,
        space: Keyspace,
        purged_index: u64,
        report: &mut CleanReport,
    ) -> Result<bool, Error> {
        if let Some(from) = pass.next {
            self.search(pass, space, from)?;
            report.more = true;
            return Ok(false);
        }
        self.relocate_found(pass, purged_index, report)?;
        if !pass.found.is_empty() {
            return Ok(false);
        }
        let index = self.index.read();
        let checkpoint = *pass.checkpoint.get_or_insert_with(|| index.checkpoint_of_dead());
        Ok(index.is_written(checkpoint) && index.droppable.range(..=pass.last_block).next().is_none())
    }

    fn search(&self, pass: &mut Pass, space: Keyspace, from: u64) -> Result<(), Error> {
        let rows = self.index.read().rows_from(self.storage.engine(), from, ROWS_PER_CALL)?;
        let mut bytes = 0;
        pass.next = None;
        for row in rows {
            if row.log_index > pass.last_block {
                pass.next = None;
                break;
            }
            pass.next = Some(row.next_seq());
            if row.live() == row.count {
                continue;
            }
            // The relocation of an unreadable block fails too, and has it repaired.
            if self.has_selected(pass, space, &row).unwrap_or(true) {
                pass.found.insert(row.first_seq);
            }
            bytes += u64::from(row.plain_size);
            if bytes >= BYTES_PER_CALL {
                break;
            }
        }
        Ok(())
    }

    /// Whether one of the block's removed or refused records is to be overwritten. `None` if it cannot be read.
    fn has_selected(&self, pass: &Pass, space: Keyspace, row: &BlockRow) -> Option<bool> {
        let mut live = row.live_from(0).map(|(_, position)| position).peekable();
        let mut others = (0..row.count).filter(|position| live.next_if_eq(position).is_none());
        if pass.selections.iter().all(Selection::is_by_subject)
            && let Some(summary) = self.summary(space, row).ok()?
        {
            let mut reader = summary.reader();
            for position in others {
                let subject = reader.get(position).ok()?.subject;
                if pass.overwrites(&RecordRef {
                    timestamp: Timestamp::ZERO,
                    subject,
                    header: &[],
                    payload: &[],
                }) {
                    return Some(true);
                }
            }
            return Some(false);
        }
        let block = self.block(space, row).ok()??;
        Some(others.any(|position| pass.overwrites(&block.record(position))))
    }

    /// A block that has changed since the last checkpoint stays until a later call.
    fn relocate_found(
        self: &Arc<Self>,
        pass: &mut Pass,
        purged_index: u64,
        report: &mut CleanReport,
    ) -> Result<(), Error> {
        let (before, mut bytes, mut failure) = (report.cleaned_blocks, 0, Ok(()));
        let mut next = pass.found.first().copied();
        while let Some(first_seq) = next.filter(|_| bytes < BYTES_PER_CALL) {
            next = pass.found.range(first_seq + 1..).next().copied();
            if self.index.read().containing(self.storage.engine(), first_seq)?.is_none() {
                pass.found.remove(&first_seq);
                continue;
            }
            match self.relocate_block(first_seq, purged_index, Relocation::Required, report) {
                Ok(read) => bytes += read,
                Err(error @ Error::DiskFull { .. }) => return Err(error),
                // One unreadable block must not delay the others.
                Err(error) => {
                    self.storage.report(&error);
                    failure = Err(error);
                }
            }
        }
        report.more |= report.cleaned_blocks > before;
        failure
    }
}
