//! Secure delete, on each replica by itself (broker/design/value-log.md):
//!
//! 1. Apply removes the message and records an erasure, and a checkpoint writes both.
//! 2. The log is purged up to the message's block, earlier than it would be otherwise.
//! 3. Cleaning relocates the block's other live records and drops it. No block is ever changed, so its
//!    checksum stays the same on all replicas.
//! 4. The erasure is replaced by a [wipe request](super::wipe_requests), and a background pass overwrites what
//!    is now garbage.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_protocol::ids::Seq;

use crate::blocks::block_index::{TAG_ERASURE, suffix};
use crate::blocks::erasures::{Erasure, has_erased};
use crate::blocks::messages::MessageStore;
use crate::engine::keys::{Keyspace, Table};
use crate::engine::{Durability, Engine, View, WriteSet};
use crate::error::Error;
use crate::gc::cleaning::{BYTES_PER_CALL, CleanReport, Relocation};
use crate::gc::group_filter::GroupFilter;
use crate::gc::wipe_requests;
use crate::log::group::Group;
use crate::write::batch::Batch;
use crate::write::job::Work;

impl MessageStore {
    /// Marks a live message as removed, and has its bytes overwritten in the background. That needs a
    /// checkpoint, a purge up to [`purge_wanted`](Self::purge_wanted), and [`clean`](Self::clean).
    pub fn erased(&self, seq: Seq) -> Result<(), Error> {
        // Its span has the hash of its subject.
        self.delete_span_if(seq.0, |_| true)?;
        let engine = self.storage.engine();
        let mut index = self.index.write();
        let mut block = index.containing(engine, seq.0)?.map(|row| row.log_index);
        if block.is_none() && seq.0 < index.tiered.end {
            // The block of a message that was just tiered is dead, but may still be on disk.
            block = index.dead_blocks_of(seq.0);
        }
        index.removed(engine, seq.0, seq.0)?;
        index.erasures.add(Erasure { seq: seq.0, block });
        self.group.has_erased.store(true, Ordering::Release);
        Ok(())
    }

    /// The index up to which the log must be purged before `clean` can finish the secure deletes, and drop the blocks
    /// of tiered messages. `None` if neither is waiting for `clean`.
    #[must_use]
    pub fn purge_wanted(&self) -> Option<u64> {
        let index = self.index.read();
        let erased = index.erasures.pending().map(|erasure| erasure.block.unwrap_or(0));
        // For a follower that lacks these entries, a snapshot is smaller than the log.
        let tiered = index.droppable.values().take_while(|dead| dead.first_seq < index.tiered.end);
        erased.chain(tiered.map(|dead| dead.to_index)).max()
    }

    /// Drops the purged blocks that hold erased messages, and requests the wipe for each message that is no
    /// longer stored. Blocks without a live record must have been dropped already.
    pub(super) fn carry_out_erasures(
        self: &Arc<Self>,
        purged_index: u64,
        report: &mut CleanReport,
    ) -> Result<(), Error> {
        let engine = self.storage.engine();
        let (space, erasures): (Keyspace, Vec<Erasure>) = {
            let index = self.index.read();
            let is_purged = |erasure: &Erasure| erasure.block.is_none_or(|block| block <= purged_index);
            (index.space, index.erasures.pending().filter(|one| !one.is_bulk() && is_purged(one)).collect())
        };
        if erasures.is_empty() {
            return Ok(());
        }
        let (mut bytes, mut visited) = (0, 0);
        let mut failure = Ok(());
        for erasure in &erasures {
            if bytes >= BYTES_PER_CALL {
                report.more = true;
                break;
            }
            visited += 1;
            let Some(row) = self.index.read().containing(engine, erasure.seq)? else { continue };
            match self.relocate_block(row.first_seq, purged_index, Relocation::Required, report) {
                Ok(read) => bytes += read,
                // One unreadable block must not delay the other erasures.
                Err(error) => failure = Err(error),
            }
        }
        self.storage.caught_up()?;
        let mut finished = Vec::new();
        for erasure in &erasures[..visited] {
            let block = erasure.block.map(|block| engine.open_value(Table::Blocks, &space.numbered(block)));
            if matches!(block, None | Some(Ok(None))) {
                finished.push(erasure.seq);
            }
        }
        self.request_wipes(space, &finished)?;
        failure
    }

    /// Replaces erasures with wipe requests.
    pub(super) fn request_wipes(&self, space: Keyspace, seqs: &[u64]) -> Result<(), Error> {
        if seqs.is_empty() {
            return Ok(());
        }
        let (mut requests, mut batch) = (WriteSet::default(), Batch::new());
        batch.require_space(space);
        for seq in seqs {
            wipe_requests::request(&mut requests, space, *seq);
            batch.delete(space.group, Table::BlockIndex, &suffix(TAG_ERASURE, *seq));
        }
        // In this order, a crash in between only repeats the requests.
        self.storage.push(None, Work::Moves(requests));
        self.storage.submit(batch, Durability::Ordered, Box::new(|_| {}));
        // `is_erasing` must find either the erasure or its request.
        self.storage.caught_up()?;
        let mut index = self.index.write();
        if index.space == space {
            seqs.iter().for_each(|seq| index.erasures.finish(*seq));
        }
        Ok(())
    }
}

/// Adds a wipe request to the write that installs a snapshot as `new`, if the stream has had a secure delete.
/// This replica may have missed it, and still hold the message in the data that is replaced.
pub(crate) fn on_install(view: &dyn View, set: &mut WriteSet, new: Keyspace) {
    if has_erased(view, new) {
        wipe_requests::request(set, new, 0);
    }
}

/// Adds a wipe request to the write that deletes all data of a group, which may include unfinished erasures.
/// In any case the next wipe covers the group, because a restore gives the same messages to another one.
pub(crate) fn on_removal(engine: &dyn Engine, set: &mut WriteSet, group: &Group) {
    if let Some(rocks) = engine.rocks() {
        rocks.include_in_next_wipe(GroupFilter::of(group.id));
    }
    if group.has_erased.load(Ordering::Acquire) || has_erased(engine, group.space()) {
        let unused = Keyspace { group: group.id, generation: group.newest_generation() + 1 };
        wipe_requests::request(set, unused, 0);
    }
}
