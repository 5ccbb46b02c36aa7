//! The writes that can be queued.

use std::sync::Arc;

use bytes::Bytes;
use levee_protocol::ids::GroupId;

use crate::engine::keys::HardItem;
use crate::engine::{Durability, Engine, NewBlock, WriteSet};
use crate::error::Error;
use crate::log::early::AppendMode;
use crate::log::encoded::EncodedEntry;
use crate::log::group::{Group, LogId, LostSuffix};
use crate::write::batch::Batch;

/// Called once with the outcome. Runs on a thread of the storage, in order with the other callbacks of its group. It must not
/// block and must not write to the storage synchronously.
pub type Done = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// One queued write.
pub(crate) struct Job {
    pub(crate) group: Option<Arc<Group>>,
    pub(crate) work: Work,
    pub(crate) bytes: usize,
    pub(crate) done: Option<Done>,
}

/// The rows that a job changes, which decides what it may run beside.
#[derive(Clone, Copy)]
pub(crate) enum Reach {
    /// None. It waits for the earlier jobs, or for their sync.
    Nothing,
    /// Those of a group, and perhaps the node row that marks it.
    Group(GroupId),
    Store,
}

impl Job {
    pub(crate) fn reach(&self) -> Reach {
        match (&self.work, &self.group) {
            (work, _) if work.is_exclusive() || work.needs_own_write() => Reach::Store,
            (Work::Barrier, _) => Reach::Nothing,
            (Work::Rows { batch, .. }, _) => batch.reach(),
            (Work::SyncEarly(group), _) | (_, Some(group)) => Reach::Group(group.id),
            (_, None) => Reach::Store,
        }
    }

    pub(crate) fn is_append(&self) -> bool {
        matches!(self.work, Work::Append { .. })
    }

    /// The size of the large blocks that it appends.
    pub(crate) fn large_bytes(&self) -> usize {
        if let Work::Append { large_bytes, .. } = self.work { large_bytes } else { 0 }
    }

    /// The blocks that it appends.
    pub(crate) fn new_blocks(&mut self) -> impl Iterator<Item = NewBlock<'_>> {
        let append = match (&self.group, &mut self.work) {
            (Some(group), Work::Append { entries, .. }) => Some((group.id, entries)),
            _ => None,
        };
        append
            .into_iter()
            .flat_map(|(group, entries)| entries.iter_mut().filter_map(move |entry| entry.new_block(group)))
    }
}

/// About how many rows the jobs write.
pub(crate) fn rows_of(jobs: &[Job]) -> usize {
    jobs.iter().map(|job| job.work.rows()).sum()
}

pub(crate) enum Work {
    Append {
        entries: Vec<EncodedEntry>,
        large_bytes: usize,
        truncations: u64,
        /// The row of the commit position.
        committed: Option<Bytes>,
        mark: Option<Mark>,
        mode: AppendMode,
    },
    /// Completes when a log's earlier appends are synced. The job names no group, so that it delays none of the log's later
    /// appends.
    SyncEarly(Arc<Group>),
    /// Removes the marker of early appends in a synced write, if the log has one.
    EndEarly,
    /// Stores whether the log is suspect.
    SaveSuspicion,
    Vote {
        vote: Vec<u8>,
        mark: Option<Mark>,
        durability: Durability,
    },
    /// Deletes the entries in `from..=to` from the end of the log.
    Truncate {
        from: u64,
        to: u64,
    },
    /// Deletes the suffix of the log that a power failure lost.
    DropLostSuffix(LostSuffix),
    /// Deletes the entries from `from` through `id` from the front of the log.
    Purge {
        from: u64,
        id: LogId,
    },
    Rows {
        batch: Batch,
        durability: Durability,
        committed: Vec<(GroupId, LogId)>,
    },
    NodeRow {
        key: Vec<u8>,
        value: Vec<u8>,
    },
    /// Writes a `hard_state` row for a new group or the start of an import.
    HardRow {
        item: HardItem,
        value: Vec<u8>,
    },
    /// Writes the raw rows of an import, or discards them.
    Raw(WriteSet),
    /// Writes changes that depend on all earlier ones: value pointers that cleaning updates or an import links, a repeated
    /// range tombstone, or wipe requests.
    Moves(WriteSet),
    /// Replaces corrupt values with good copies.
    Rewrite(Replacements),
    /// A barrier, which completes when all earlier jobs are written.
    Barrier,
    /// Syncs the volatile values queued earlier. Used when there is no flusher thread.
    SyncValues,
    /// The import of `generation` becomes the group's data.
    Install {
        generation: u32,
        applied: LogId,
        mark: Option<Mark>,
    },
    /// Deletes all data of the group, and optionally a node row that refers to it.
    Remove {
        node_row: Option<Vec<u8>>,
    },
    /// Deletes all data of the group but its vote, and records that in a node row.
    Reset {
        vote: Vec<u8>,
        generation: u32,
        mark: Mark,
    },
}

impl Work {
    /// Whether no sync may overlap with it. Such work is rare, and either must not be readable before it is durable, or
    /// changes state in memory that other jobs depend on.
    pub(crate) fn is_exclusive(&self) -> bool {
        match self {
            Self::NodeRow { .. }
            | Self::Rewrite(_)
            | Self::Install { .. }
            | Self::Remove { .. }
            | Self::Reset { .. } => true,
            Self::Append { .. }
            | Self::SyncEarly(_)
            | Self::EndEarly
            | Self::SaveSuspicion
            | Self::Vote { .. }
            | Self::Truncate { .. }
            | Self::DropLostSuffix(_)
            | Self::Purge { .. }
            | Self::Rows { .. }
            | Self::HardRow { .. }
            | Self::Raw(_)
            | Self::Moves(_)
            | Self::Barrier
            | Self::SyncValues => false,
        }
    }

    /// Whether it depends on the effects of earlier jobs, which must be written first.
    pub(crate) fn needs_own_write(&self) -> bool {
        matches!(self, Self::Install { .. } | Self::Moves(_) | Self::Rewrite(_) | Self::SyncValues)
    }

    /// About how many rows it writes, and at least one.
    pub(crate) fn rows(&self) -> usize {
        match self {
            // The commit position and the log's end come on top of each entry and its block.
            Self::Append { entries, .. } => 2 + 2 * entries.len(),
            Self::Rows { batch, .. } => 1 + batch.rows(),
            Self::Raw(set) => 1 + set.operations.len(),
            _ => 1,
        }
    }

    /// Whether it syncs early appends, which later ones must not wait for.
    pub(crate) fn is_background_sync(&self) -> bool {
        matches!(self, Self::SyncEarly(_) | Self::EndEarly)
    }

    /// Syncs everything that was queued earlier, apart from volatile values.
    pub(crate) fn sync() -> Self {
        Self::Rows { batch: Batch::new(), durability: Durability::Synced, committed: Vec::new() }
    }
}

/// Builds the changes of a rewrite from the state that all earlier jobs have left.
pub(crate) type Replacements = Box<dyn FnOnce(&dyn Engine) -> Result<WriteSet, Error> + Send>;

/// The key and value of a node row that must be written atomically with another change.
pub(crate) type Mark = (Vec<u8>, Vec<u8>);
