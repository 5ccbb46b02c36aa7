//! The contract between a replicated log and the state machine that it is applied to.

use std::any::Any;

use bytes::Bytes;
use levee_storage::{Batch, Error};

/// A committed entry to apply. Blank and membership entries never reach the machine.
#[derive(Clone, Debug)]
pub struct CommittedEntry {
    /// Position in the group's log.
    pub index: u64,
    /// Term of the leader that proposed it.
    pub raft_term: u64,
    /// `INLINE` or `BLOCK` of `levee_storage::kind`, as it was proposed.
    pub kind: u8,
    /// The bytes that were proposed.
    pub payload: Bytes,
}

/// The result of applying an entry. Only the proposing node ever sees it.
pub type Reply = Box<dyn Any + Send + Sync>;

/// A deterministic state machine behind a log. Every replica gets the same entries in the same order.
///
/// Calls are made one at a time, from the group's apply task, and may block briefly on the disk.
pub trait ReplicatedMachine: Send + 'static {
    /// Applies one entry in memory. A rejection is a reply; an `Err` means that this replica is broken, and
    /// stops the group.
    fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, Error>;

    /// Recognizes the commands that followers need not apply promptly. Their commits are sent late, like those of blocks.
    fn routine_commands(&self) -> fn(&[u8]) -> bool {
        |_| false
    }

    /// Called once after each batch of applies. Wake waiting tasks here, not per entry.
    fn flushed(&mut self) {}

    /// Approximate number of rows in the next checkpoint. Called after each batch of applies, so it must be
    /// cheap.
    fn unwritten_rows(&self) -> usize {
        0
    }

    /// Whether nothing waits for the next checkpoint, such as the deletion of data. A node with many groups may then
    /// delay it for several seconds. Called after each batch of applies, so it must be cheap.
    fn may_defer_checkpoint(&self) -> bool {
        false
    }

    /// Adds the rows that changed since the last checkpoint. The group adds its own applied row and writes
    /// all of it in one atomic batch. Rows of kind [`APPLIED_ROW_KIND`](crate::APPLIED_ROW_KIND) belong to
    /// the group.
    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), Error>;

    /// Discards the in-memory state and loads it again, after a snapshot has replaced the stored state.
    fn reload(&mut self) -> Result<(), Error>;

    /// Reports that the log no longer needs entries at or below `index`. Their blocks are now kept only for
    /// the machine.
    fn purged(&mut self, _index: u64) {}

    /// Asks for the log to be purged up to an index as soon as the live followers have those entries, because
    /// they hold data that must be deleted. While this is `Some`, `purged` is called about every second.
    fn purge_wanted(&self) -> Option<u64> {
        None
    }

    /// Approximate size of a snapshot. So much log is kept for a lagging member without counting against the budget.
    fn bytes(&self) -> u64 {
        0
    }
}
