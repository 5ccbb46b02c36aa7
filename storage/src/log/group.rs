//! The in-memory state of a group's log, shared by the writer and readers.
//!
//! Hot path: one lock per append and per read, no copy of payloads.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::reader::ByteReader;
use parking_lot::{Mutex, RwLock};

use crate::blocks::index_records::Meta;
use crate::blocks::messages::MessageStore;
use crate::checksummed::{checksum, strip_checksum};
use crate::engine::keys::{self, HardItem, KeyRange, Keyspace, Table};
use crate::engine::{Engine, Scan};
use crate::error::Error;
use crate::log::early::Early;
use crate::log::entry_row::{EntryRow, LoggedBlocks, kind};
use crate::log::sizes::Sizes;
use crate::snapshot::partial::Partial;

/// The bytes of checkpointed blocks that are verified when a log is opened. A log that was kept for an absent
/// member may have gigabytes of them, which are verified when they are read, like all other messages.
const VERIFIED_BYTES_MAX: u64 = 64 << 20;

/// Identifies an entry: two logs that agree on it agree on everything before it.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct LogId {
    /// The election term in which it was proposed.
    pub raft_term: u64,
    /// The leader that proposed it.
    pub node: NodeId,
    /// Its position in the log. The first is 0.
    pub index: u64,
}

/// One entry of a group's log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LogEntry {
    /// The entry's term, leader and index.
    pub id: LogId,
    /// The payload kind: a constant from `kind`.
    pub kind: u8,
    /// The command, or the encoded block of messages.
    pub payload: Bytes,
}

impl LogEntry {
    /// The approximate memory footprint.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.payload.len() + size_of::<Self>() + 32
    }
}

/// Whether a group's appends are synced before they are reported.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Sync {
    /// Every append is on stable storage when it is reported. The default.
    Always,
    /// Appends are reported once written. A power failure may lose the newest, and the log then ends before
    /// the first lost entry. Used for memory streams. Votes are still synced.
    Never,
}

/// The suffix of an unsynced log that a power failure lost, and the last committed entry that remains.
pub(crate) struct LostSuffix {
    pub(crate) from: u64,
    /// The last index that has a row.
    pub(crate) to: u64,
    pub(crate) committed: Option<LogId>,
}

/// The result of scanning a log.
#[derive(Default)]
pub(crate) struct Recovered {
    pub(crate) lost_suffix: Option<LostSuffix>,
    /// The errors of the blocks that cannot be read. Their entries stay in the log.
    pub(crate) corrupt_blocks: Vec<Error>,
}

/// The state of a group that was opened since the store was opened.
pub(crate) enum GroupEntry {
    /// The group exists, or is being removed.
    Opened(Arc<Group>),
    /// The group was removed. If its id is reused, the new group gets a later generation than this.
    Removed { generation: u32 },
}

impl GroupEntry {
    /// The group, unless it is removed.
    pub(crate) fn live(&self) -> Option<&Arc<Group>> {
        match self {
            Self::Opened(group) => Some(group).filter(|group| !group.is_removed()),
            Self::Removed { .. } => None,
        }
    }

    pub(crate) fn newest_generation(&self) -> u32 {
        match self {
            Self::Opened(group) => group.newest_generation(),
            Self::Removed { generation } => *generation,
        }
    }
}

/// The shared state of one opened group.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    generation: AtomicU32,
    /// The newest generation that was allocated. Abandoned generations are deleted in the background, whole
    /// files at a time, so they must never be reused.
    newest_generation: AtomicU32,
    unsynced: AtomicBool,
    removed: AtomicBool,
    /// Whether an import is filling a new generation.
    importing: AtomicBool,
    /// The least space that the next import needs, after one that took more than its estimate and did not fit.
    pub(crate) import_bytes_min: AtomicU64,
    /// Whether a secure delete was applied since the group was opened. No checkpoint may have recorded it yet.
    pub(crate) has_erased: AtomicBool,
    /// The votes that are queued and not synced yet.
    pub(crate) unsaved_votes: AtomicU32,
    /// Its written jobs have all been reported once the writer has completed this many batches.
    pub(crate) waits_for_batches: AtomicU64,
    /// The first entry that is still to be applied, or `u64::MAX` if that is not known.
    pub(crate) unapplied_from: AtomicU64,
    pub(crate) early: Early,
    pub(crate) log: RwLock<LogState>,
    pub(crate) messages: Mutex<Weak<MessageStore>>,
}

/// Bounds, hard state and tail of the log. Changes are made here first; the writer persists them in order.
#[derive(Debug, Default)]
pub(crate) struct LogState {
    pub(crate) recovered: bool,
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
    pub(crate) vote: Option<Vec<u8>>,
    pub(crate) committed: Option<LogId>,
    /// `committed` is newer than its row, and is persisted with the group's next write.
    pub(crate) committed_dirty: bool,
    /// The key and value of a node row to store with the first write that makes this log non-empty.
    pub(crate) first_mark: Option<(Vec<u8>, Vec<u8>)>,
    /// The newest entries, contiguous up to `last`. Includes every entry that is not written yet.
    pub(crate) tail: VecDeque<LogEntry>,
    pub(crate) tail_bytes: usize,
    pub(crate) sizes: Sizes,
    /// Every entry up to this index is written. `truncations` identifies the log this refers
    /// to.
    pub(crate) written: Option<u64>,
    pub(crate) truncations: u64,
    /// The interrupted import that the next one continues. It is discarded when the log grows.
    pub(crate) partial_import: Option<Partial>,
}

impl Group {
    /// Reads the group's rows in `hard_state`.
    pub(crate) fn load(engine: &dyn Engine, id: GroupId) -> Result<Self, Error> {
        let item = |item| read_hard_row(engine, id, item);
        let log_id = |name| -> Result<Option<LogId>, Error> {
            item(name)?
                .map(|value| {
                    decode_log_id(&value).ok_or_else(|| {
                        Error::corruption(id, Table::HardState, format!("{name:?}"), "it does not decode")
                    })
                })
                .transpose()
        };
        let generation = match item(HardItem::Generation)? {
            Some(value) => ByteReader::new(&value)
                .u32_le()
                .ok_or_else(|| Error::corruption(id, Table::HardState, "generation", "it does not decode"))?,
            None => 0,
        };
        let partial_import = item(HardItem::Importing)?.and_then(|value| Partial::decode(&value));
        let newest_generation =
            partial_import.map_or(generation, |partial| partial.generation.max(generation));
        let log = LogState {
            partial_import,
            purged: log_id(HardItem::Purged)?,
            committed: log_id(HardItem::Committed)?,
            vote: item(HardItem::Vote)?.map(|vote| vote.to_vec()),
            ..LogState::default()
        };
        Ok(Self {
            id,
            generation: AtomicU32::new(generation),
            newest_generation: AtomicU32::new(newest_generation),
            unsynced: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            importing: AtomicBool::new(false),
            import_bytes_min: AtomicU64::new(0),
            has_erased: AtomicBool::new(false),
            unsaved_votes: AtomicU32::new(0),
            waits_for_batches: AtomicU64::new(0),
            unapplied_from: AtomicU64::new(u64::MAX),
            early: Early::default(),
            log: RwLock::new(log),
            messages: Mutex::new(Weak::new()),
        })
    }

    /// Scans the whole log once and checks for missing entries, decreasing terms and bad checksums. A group that fails
    /// this must not serve, because the missing entries may have been acknowledged. A corrupt block does not
    /// fail it: the entry's row identifies the block, so another replica can supply it.
    ///
    /// In an unsynced log, a power failure may have lost any block that no checkpoint covers. The log then
    /// ends before the first such block, and the suffix to delete from disk is returned.
    pub(crate) fn recover_log(&self, engine: &dyn Engine) -> Result<Recovered, Error> {
        let mut log = self.log.write();
        if log.recovered {
            return Ok(Recovered::default());
        }
        let first = log.purged.map_or(0, |purged| purged.index + 1);
        let space = self.space();
        let entries = KeyRange { from: keys::entry(self.id, first), to: keys::group_range(self.id).to };
        let mut rows = engine.scan(Table::Entries, &entries, Scan::Bulk);
        let mut blocks = LoggedBlocks::new(engine, space, u64::MAX, Scan::Bulk);
        let mut corrupt_blocks = Vec::new();
        let checkpointed = Meta::load(engine, space)?.next_index;
        let may_lose = |index| self.sync() == Sync::Never && index >= checkpointed;
        let mut last = log.purged;
        let mut lost_from = None;
        let mut sizes = Sizes::default();
        while let Some((key, value)) = rows.next()? {
            let index = keys::trailing_number(key).unwrap_or(u64::MAX);
            let expected = last.map_or(0, |last| last.index + 1);
            if index != expected {
                return Err(Error::MissingEntry { group: self.id, index: expected });
            }
            let row = EntryRow::decode(self.id, index, value)?;
            if last.is_some_and(|last| last.raft_term > row.id.raft_term) {
                return Err(Error::corruption(
                    self.id,
                    Table::Entries,
                    format!("entry {index}"),
                    "its term is below the entry before it",
                ));
            }
            if index < checkpointed && sizes.between(first, index) > VERIFIED_BYTES_MAX {
                // The reader expects consecutive blocks.
                blocks = LoggedBlocks::new(engine, space, u64::MAX, Scan::Bulk);
            } else if row.kind == kind::BLOCK {
                match blocks.next(&row, |_| ()) {
                    Ok(()) => {}
                    Err(Error::Corruption { .. }) if may_lose(index) => {
                        lost_from = Some(index);
                        break;
                    }
                    Err(error) => match error.in_block(self.id, index, None) {
                        error if error.finding().is_some() => corrupt_blocks.push(error),
                        error => return Err(error),
                    },
                }
            }
            sizes.push(index, row.size.into());
            last = Some(row.id);
        }
        let lost = match lost_from {
            Some(from) => {
                log.committed = log
                    .committed
                    .and_then(|id| last.map(|last| if id.index > last.index { last } else { id }));
                Some(LostSuffix { from, to: end_of(engine, self.id, from)?, committed: log.committed })
            }
            None => None,
        };
        // The commit row is written after the entries it covers, so a log that ends before it has lost
        // entries.
        if let Some(committed) = log.committed
            && last.is_none_or(|last| last.index < committed.index)
        {
            return Err(Error::MissingEntry { group: self.id, index: last.map_or(0, |last| last.index + 1) });
        }
        log.last = last;
        log.sizes = sizes;
        log.written = last.map(|last| last.index);
        log.recovered = true;
        Ok(Recovered { lost_suffix: lost, corrupt_blocks })
    }

    pub(crate) fn space(&self) -> Keyspace {
        Keyspace { group: self.id, generation: self.generation.load(Ordering::Acquire) }
    }

    pub(crate) fn set_generation(&self, generation: u32) {
        self.newest_generation.fetch_max(generation, Ordering::AcqRel);
        self.generation.store(generation, Ordering::Release);
    }

    pub(crate) fn newest_generation(&self) -> u32 {
        self.newest_generation.load(Ordering::Acquire)
    }

    /// Allocates a generation that has not been written to since the store was opened.
    pub(crate) fn new_generation(&self) -> u32 {
        self.newest_generation.fetch_add(1, Ordering::AcqRel) + 1
    }

    pub(crate) fn sync(&self) -> Sync {
        if self.unsynced.load(Ordering::Relaxed) { Sync::Never } else { Sync::Always }
    }

    pub(crate) fn set_sync(&self, sync: Sync) {
        self.unsynced.store(sync == Sync::Never, Ordering::Relaxed);
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// Marks an import as running. Returns false if one already is.
    pub(crate) fn begin_import(&self) -> bool {
        !self.importing.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn end_import(&self) {
        self.importing.store(false, Ordering::Release);
    }

    pub(crate) fn set_removed(&self) {
        self.removed.store(true, Ordering::Release);
    }

    /// The encoded block at `index`, if the tail still has it.
    pub(crate) fn tail_block(&self, index: u64) -> Option<Bytes> {
        let log = self.log.read();
        let position = log.tail_position(index)?;
        let entry = log.tail.get(position)?;
        (entry.kind == kind::BLOCK).then(|| entry.payload.clone())
    }
}

impl LogState {
    /// The index that an append must start with.
    pub(crate) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// The first index that is in the log, or would be.
    pub(crate) fn first_index(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    /// The last entry that is known to be committed. Purged entries count as committed.
    pub(crate) fn known_committed(&self) -> Option<LogId> {
        self.committed.into_iter().chain(self.purged).max_by_key(|id| id.index)
    }

    /// The first index in the tail; the next one when the tail is empty.
    pub(crate) fn tail_first(&self) -> u64 {
        self.tail.front().map_or_else(|| self.next_index(), |entry| entry.id.index)
    }

    pub(crate) fn tail_position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.tail.front()?.id.index)?).ok()
    }

    pub(crate) fn push(&mut self, entry: LogEntry) {
        debug_assert_eq!(entry.id.index, self.next_index(), "the log has no gaps");
        debug_assert!(
            self.tail.back().is_none_or(|newest| Some(newest.id) == self.last),
            "the tail ends with the log's last entry"
        );
        self.last = Some(entry.id);
        self.sizes.push(entry.id.index, entry.payload.len() as u64);
        self.tail_bytes += entry.memory_bytes();
        self.tail.push_back(entry);
    }

    /// Takes the `committed` value to persist with the group's next write, if it changed. Called when the
    /// write is queued, and returns only entries that are already queued: a row that names an entry lost in a
    /// crash would keep the group from opening.
    pub(crate) fn take_committed(&mut self) -> Option<LogId> {
        let news = self
            .committed
            .filter(|id| self.committed_dirty && self.last.is_some_and(|last| id.index <= last.index))?;
        self.committed_dirty = false;
        Some(news)
    }

    /// Drops the tail's entries above `keep`.
    pub(crate) fn truncate_tail_after(&mut self, keep: Option<u64>) {
        while self.tail.back().is_some_and(|entry| keep.is_none_or(|keep| entry.id.index > keep))
            && let Some(entry) = self.tail.pop_back()
        {
            self.tail_bytes -= entry.memory_bytes();
        }
        self.truncations += 1;
        self.written = self.written.min(keep);
        self.shrink_tail();
    }

    /// Drops the tail's entries up to `through`, as far as they are written.
    pub(crate) fn evict_through(&mut self, through: u64) {
        let Some(written) = self.written else { return };
        let through = through.min(written);
        while self.tail.front().is_some_and(|entry| entry.id.index <= through)
            && let Some(entry) = self.tail.pop_front()
        {
            self.tail_bytes -= entry.memory_bytes();
        }
        self.shrink_tail();
    }

    /// Releases the excess capacity of a tail that was long. Keeps enough for twice the current entries, so
    /// that a busy log rarely reallocates.
    pub(crate) fn shrink_tail(&mut self) {
        debug_assert_eq!(
            self.tail.is_empty(),
            self.tail_bytes == 0,
            "the tail's bytes are those of its entries"
        );
        debug_assert!(
            self.tail
                .back()
                .is_none_or(|newest| self.tail_position(newest.id.index) == Some(self.tail.len() - 1)),
            "the tail is contiguous"
        );
        let needed = self.tail.len().max(TAIL_CAPACITY_MIN);
        if self.tail.capacity() > 4 * needed {
            self.tail.shrink_to(2 * needed);
        }
    }
}

/// The verified value of one of a group's rows in `hard_state`.
pub(crate) fn read_hard_row(
    engine: &dyn Engine,
    id: GroupId,
    item: HardItem,
) -> Result<Option<Bytes>, Error> {
    let Some(row) = engine.read(Table::HardState, &keys::hard_state(id, item))? else { return Ok(None) };
    let corrupt =
        || Error::corruption(id, Table::HardState, format!("{item:?}"), "its checksum does not match");
    strip_checksum(&row).map(|value| Some(Bytes::copy_from_slice(value))).ok_or_else(corrupt)
}

/// The last index that has a row. `from` must have one.
fn end_of(engine: &dyn Engine, group: GroupId, from: u64) -> Result<u64, Error> {
    let rows = KeyRange { from: keys::entry(group, from), to: keys::group_range(group).to };
    let mut rows = engine.scan(Table::Entries, &rows, Scan::Backward);
    Ok(rows.next()?.and_then(|(key, _)| keys::trailing_number(key)).unwrap_or(from))
}

pub(crate) fn encode_log_id(id: LogId) -> Bytes {
    Bytes::copy_from_slice(&log_id_row(id))
}

/// Like `encode_log_id`, without an allocation.
pub(crate) fn log_id_row(id: LogId) -> [u8; 28] {
    let mut row = [0; 28];
    let (value, end) = row.split_at_mut(24);
    value.copy_from_slice([id.raft_term, id.node.0, id.index].map(u64::to_le_bytes).as_flattened());
    end.copy_from_slice(&checksum(value));
    row
}

pub(crate) fn decode_log_id(value: &[u8]) -> Option<LogId> {
    let mut fields = ByteReader::new(value);
    let id = LogId { raft_term: fields.u64_le()?, node: NodeId(fields.u64_le()?), index: fields.u64_le()? };
    fields.end()?;
    Some(id)
}

/// The minimum number of entries that a tail keeps capacity for.
const TAIL_CAPACITY_MIN: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_that_was_long_releases_its_capacity() {
        let mut log = LogState::default();
        for index in 0..10_000 {
            let id = LogId { raft_term: 1, node: NodeId(1), index };
            log.push(LogEntry { id, kind: kind::INLINE, payload: Bytes::new() });
        }
        log.written = Some(9_999);

        log.evict_through(9_989);

        assert_eq!((log.tail_first(), log.tail.len()), (9_990, 10));
        assert!(log.tail.capacity() <= 4 * TAIL_CAPACITY_MIN, "{}", log.tail.capacity());
    }
}
