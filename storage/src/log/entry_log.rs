//! A group's Raft log: append, read, truncate, purge, vote.
//!
//! An appended entry is readable immediately, from the in-memory tail, and durable when its callback runs, so
//! replication overlaps with the fsync. The payload of a block is stored once, in `blocks`, and outlives the
//! entry.
//!
//! Hot path: one lock per append, no copy of payloads but to encrypt them, one pass over a block for its checksum.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::engine::keys::{self, HardItem, KeyRange, Table};
use crate::engine::{Durability, Scan, ValueDurability};
use crate::error::Error;
use crate::log::early::AppendMode;
use crate::log::encoded::EncodedEntry;
use crate::log::entry_row::{EntryRow, LoggedBlocks, has_valid_checksum, kind};
use crate::log::group::{Group, LogEntry, LogId, Sync, encode_log_id, read_hard_row};
use crate::metrics;
use crate::snapshot::partial;
use crate::storage::Storage;
use crate::write::job::{Done, Job, Work};
use crate::write::space::{SpaceClass, now};

/// Handle to the log of one group. Clones refer to the same log. Appends, truncations and purges must come
/// from one caller at a time, as they do in Raft. Reads may be concurrent.
#[derive(Clone)]
pub struct EntryLog {
    storage: Arc<Storage>,
    group: Arc<Group>,
}

impl EntryLog {
    pub(crate) fn open(storage: &Arc<Storage>, group: Arc<Group>, sync: Sync) -> Result<Self, Error> {
        group.set_sync(sync);
        let recovered = group.recover_log(storage.engine())?;
        if let Some(row) = read_hard_row(storage.engine(), group.id, HardItem::Early)? {
            group.early.load(&row, storage.boot(), &storage.queue().syncs, now());
            // The file's stamp may catch up with the marker's.
            if group.early.is_suspect() {
                storage.push(Some(Arc::clone(&group)), Work::SaveSuspicion);
            }
        }
        recovered.corrupt_blocks.iter().for_each(|error| storage.report(error));
        if let Some(lost) = recovered.lost_suffix {
            let entries = lost.to - lost.from + 1;
            tracing::warn!(
                group = group.id.0,
                from = lost.from,
                entries,
                "the end of an unsynced log was lost in a power failure"
            );
            storage.push(Some(Arc::clone(&group)), Work::DropLostSuffix(lost));
        }
        partial::discard_if_outdated(storage, &group);
        Ok(Self { storage: Arc::clone(storage), group })
    }

    /// Appends entries, which are readable when this returns. `done` is called once they are on stable
    /// storage (or merely written, with `Sync::Never`), after the `done` of every earlier append. It may be
    /// called before this returns.
    ///
    /// When the writer's queue is full, this blocks the calling thread, so that a slow disk causes
    /// backpressure instead of a backlog in memory.
    ///
    /// `done` gets an error, and the log is unchanged, if the entries do not continue the log (`OutOfOrder`),
    /// a block is corrupt (`Corruption`), or the disk is nearly full (`DiskFull`). Check `Storage::check_space` before
    /// proposing, because a Raft log store must not reject an append.
    pub fn append(&self, entries: Vec<LogEntry>, done: Done) {
        self.append_with_blocking(entries, done, &|wait| wait());
    }

    /// Like `append`, for a thread that must not block. If the queue is full, `aside` is called with a
    /// closure that blocks until there is capacity.
    pub(crate) fn append_with_blocking(&self, entries: Vec<LogEntry>, done: Done, aside: &dyn Fn(&dyn Fn())) {
        self.append_as(entries, AppendMode::Synced, done, aside);
    }

    /// Like `append_with_blocking`, but the mode says when `done` is called. After an early append, the caller must call
    /// [`sync_early`](Self::sync_early) soon, and [`end_early`](Self::end_early) once the log gets no more messages.
    pub fn append_as(&self, entries: Vec<LogEntry>, mode: AppendMode, done: Done, aside: &dyn Fn(&dyn Fn())) {
        let bytes: usize = entries.iter().map(LogEntry::memory_bytes).sum();
        if let Err(error) = self.admit(&entries, bytes) {
            return done(Err(error));
        }
        if !self.storage.queue().try_reserve(bytes) {
            aside(&|| self.storage.queue().reserve(bytes));
        }
        // After the reservation, so that the queue's capacity also bounds the encrypted copies.
        let (engine, space) = (self.storage.engine(), self.group.space());
        let keep = match self.group.sync() {
            Sync::Always => ValueDurability::Durable,
            Sync::Never => ValueDurability::Volatile,
        };
        let encoded =
            Vec::from_iter(entries.iter().map(|entry| EncodedEntry::new(engine, space, entry, keep)));
        let large_bytes = encoded.iter().map(EncodedEntry::large_bytes).sum();
        let mut log = self.group.log.write();
        if let Err(error) = check_contiguous(&self.group, log.last, log.next_index(), &entries) {
            drop(log);
            self.storage.queue().release(bytes);
            return done(Err(error));
        }
        let mark = if entries.is_empty() { None } else { log.first_mark.take() };
        for entry in entries {
            log.push(entry);
        }
        let committed = log.take_committed().map(encode_log_id);
        let work = Work::Append {
            entries: encoded,
            large_bytes,
            truncations: log.truncations,
            committed,
            mark,
            mode,
        };
        // Still under the lock, so that a group's appends are queued in the order of its tail.
        self.storage.queue().push(self.job(work, bytes, Some(done)));
        let has_partial_import = log.partial_import.is_some();
        drop(log);
        if has_partial_import {
            partial::discard_if_outdated(&self.storage, &self.group);
        }
        self.storage.kick();
    }

    /// Calls `done` once the earlier appends are synced. Later early appends do not wait for that. Never blocks.
    pub fn sync_early(&self, done: Done) {
        self.storage.push_with_callback(None, Work::SyncEarly(Arc::clone(&self.group)), 0, done);
    }

    /// Syncs the early appends and records that, so that a power cut does not make the log suspect. Never blocks.
    pub fn end_early(&self, done: Done) {
        self.storage.push_with_callback(Some(Arc::clone(&self.group)), Work::EndEarly, 0, done);
    }

    /// Whether a power cut now would make the log suspect.
    #[must_use]
    pub fn needs_end_early(&self) -> bool {
        self.group.early.is_marked()
    }

    /// Whether an entry up to `index` has been reported, and is not synced.
    #[must_use]
    pub fn is_unsynced_through(&self, index: u64) -> bool {
        let early = &self.group.early;
        early.is_used() && early.is_unsynced_through(index, &self.storage.queue().syncs)
    }

    /// Whether a disposable append has been reported, and is not synced.
    #[must_use]
    pub fn has_unsynced_disposable(&self) -> bool {
        self.group.early.has_unsynced_disposable(&self.storage.queue().syncs)
    }

    /// Whether the log has ever had an early append, or been suspect.
    #[must_use]
    pub fn has_had_early(&self) -> bool {
        self.group.early.is_used()
    }

    /// Whether the log may lack entries that it has reported. That lasts, also through restarts, until the caller ends it.
    #[must_use]
    pub fn is_suspect(&self) -> bool {
        self.group.early.is_suspect()
    }

    /// Changes [`is_suspect`](Self::is_suspect). That is stored in order with the appends and truncations, and is not synced.
    pub fn set_suspect(&self, is_suspect: bool) {
        if self.group.early.set_suspect(is_suspect) {
            self.storage.push(Some(Arc::clone(&self.group)), Work::SaveSuspicion);
        }
    }

    /// Whether the writer's backlog is so large that an append may block.
    #[must_use]
    pub fn is_writer_behind(&self) -> bool {
        self.storage.queue().is_behind()
    }

    /// Reads the entries in `from..to_exclusive`, up to the end of the log and about `bytes_max`, but at
    /// least one if there is any. Fails with `Purged` if the first was purged.
    pub fn read(&self, from: u64, to_exclusive: u64, bytes_max: usize) -> Result<Vec<LogEntry>, Error> {
        self.read_with(from, to_exclusive, bytes_max, OnCorruptBlock::Fail)
    }

    /// Whether the entries from `index` on are in memory, so that a read of them does not wait for the disk.
    #[must_use]
    pub fn is_cached(&self, index: u64) -> bool {
        index >= self.group.log.read().tail_first()
    }

    /// Records that the entries from `index` on are still to be applied, so that the tail keeps them longer.
    pub fn set_unapplied_from(&self, index: u64) {
        self.group.unapplied_from.store(index, Ordering::Relaxed);
    }

    /// Like `read`, but the entry of a corrupt block has an empty payload, which no intact block has.
    pub fn read_past_corruption(
        &self,
        from: u64,
        to_exclusive: u64,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        self.read_with(from, to_exclusive, bytes_max, OnCorruptBlock::LeaveEmpty)
    }

    fn read_with(
        &self,
        from: u64,
        to_exclusive: u64,
        bytes_max: usize,
        on_corrupt: OnCorruptBlock,
    ) -> Result<Vec<LogEntry>, Error> {
        let mut found = Vec::new();
        let mut budget = Budget { left: bytes_max };
        loop {
            let next = from + found.len() as u64;
            let end = {
                let log = self.group.log.read();
                self.check_not_purged(log.purged, next)?;
                let end = to_exclusive.min(log.next_index());
                if next >= end || (budget.left == 0 && !found.is_empty()) {
                    return Ok(found);
                }
                if let Some(position) = log.tail_position(next) {
                    for entry in log.tail.range(position.min(log.tail.len())..) {
                        if entry.id.index >= end || (!budget.take(entry.payload.len()) && !found.is_empty()) {
                            break;
                        }
                        found.push(entry.clone());
                    }
                    return Ok(found);
                }
                end.min(log.tail_first())
            };
            // Entries before the tail are on disk. Those evicted during this read are found in the next
            // iteration.
            if let Err(error) = self.read_stored(next, end, on_corrupt, &mut budget, &mut found) {
                // Report a concurrent removal or purge as such, not as corruption.
                if self.group.is_removed() {
                    return Err(Error::GroupRemoved(self.group.id));
                }
                self.check_not_purged(self.purged(), next)?;
                self.storage.report(&error);
                return Err(error);
            }
        }
    }

    /// The id of one entry; the purge floor counts as one.
    pub fn log_id(&self, index: u64) -> Result<Option<LogId>, Error> {
        if let Some(purged) = self.purged()
            && purged.index == index
        {
            return Ok(Some(purged));
        }
        Ok(self.read_past_corruption(index, index.saturating_add(1), 0)?.first().map(|entry| entry.id))
    }

    /// The id of the newest entry, the purge floor if no entry follows it, or `None` if the log never had
    /// one.
    #[must_use]
    pub fn last(&self) -> Option<LogId> {
        self.group.log.read().last
    }

    /// The index of the first entry whose append is not reported yet, or the index after the log if there is none.
    #[must_use]
    pub fn unreported_from(&self) -> u64 {
        let log = self.group.log.read();
        log.written.map_or(0, |index| index + 1).max(log.tail_first())
    }

    /// The newest entry that was purged.
    #[must_use]
    pub fn purged(&self) -> Option<LogId> {
        self.group.log.read().purged
    }

    /// Deletes every entry above `index`, or all with `None`. Later appends continue from there. Fails with
    /// `Committed` if an entry known to be committed would be deleted, which only happens when a quorum has
    /// lost its logs. The truncation is ordered with appends but not synced: the append that replaces the
    /// entries syncs it.
    pub fn truncate_after(&self, index: Option<u64>) -> Result<(), Error> {
        self.check_usable()?;
        {
            let log = self.group.log.read();
            let Some(last) = log.last else { return Ok(()) };
            if index.is_some_and(|index| index >= last.index) {
                return Ok(());
            }
            // The entry may be applied and acknowledged, so this replica would keep state that no other has.
            if let Some(committed) =
                log.known_committed().filter(|settled| index.is_none_or(|index| index < settled.index))
            {
                return Err(Error::Committed { group: self.group.id, index: committed.index });
            }
        }
        // `log_id` takes the read lock again. Holding it here would deadlock with a waiting writer.
        let keep = match index {
            Some(index) => self.log_id(index)?,
            None => None,
        };
        let mut log = self.group.log.write();
        let Some(last) = log.last else { return Ok(()) };
        let from = keep.map_or(0, |keep| keep.index + 1);
        log.truncate_tail_after(index);
        log.last = keep;
        self.storage.queue().push(self.job(Work::Truncate { from, to: last.index }, 0, None));
        drop(log);
        self.storage.kick();
        Ok(())
    }

    /// Purges the entries up to and including `id`, which the newest checkpoint must cover. Message blocks
    /// stay. `id` may be past the last entry, when a snapshot covers entries that this log never had.
    pub fn purge_to(&self, id: LogId) -> Result<(), Error> {
        self.check_usable()?;
        let mut log = self.group.log.write();
        if log.purged.is_some_and(|purged| purged.index >= id.index) {
            return Ok(());
        }
        let from = log.first_index();
        log.purged = Some(id);
        log.sizes.purge_before(id.index + 1);
        if log.last.is_none_or(|last| last.index <= id.index) {
            log.last = Some(id);
            log.truncate_tail_after(None);
        } else {
            while log.tail.front().is_some_and(|entry| entry.id.index <= id.index)
                && let Some(entry) = log.tail.pop_front()
            {
                log.tail_bytes -= entry.memory_bytes();
            }
            log.shrink_tail();
        }
        self.storage.queue().push(self.job(Work::Purge { from, id }, 0, None));
        drop(log);
        self.storage.kick();
        Ok(())
    }

    /// Stores the vote. `done` is called once it is on stable storage, in order with appends. Votes are
    /// synced regardless of the group's `Sync`, because a node that loses its vote could vote twice.
    pub fn save_vote(&self, vote: Vec<u8>, done: Done) {
        self.save_vote_as(vote, Durability::Synced, done);
    }

    /// Like [`save_vote`](Self::save_vote). The sync may be left out only if the stored vote promises as much as the new one.
    pub fn save_vote_as(&self, vote: Vec<u8>, durability: Durability, done: Done) {
        if let Err(error) = self.check_usable() {
            return done(Err(error));
        }
        let group = Arc::clone(&self.group);
        group.unsaved_votes.fetch_add(1, Ordering::Relaxed);
        let done: Done = Box::new(move |result| {
            done(result);
            group.unsaved_votes.fetch_sub(1, Ordering::Relaxed);
        });
        let mut log = self.group.log.write();
        log.vote = Some(vote.clone());
        let mark = log.first_mark.take();
        self.storage.queue().push(self.job(Work::Vote { vote, mark, durability }, 0, Some(done)));
        drop(log);
        self.storage.kick();
    }

    /// Whether a vote is waiting for the disk.
    #[must_use]
    pub fn is_saving_vote(&self) -> bool {
        self.group.unsaved_votes.load(Ordering::Relaxed) > 0
    }

    /// Whether appends are synced before they are reported.
    #[must_use]
    pub fn sync(&self) -> Sync {
        self.group.sync()
    }

    /// The newest vote.
    #[must_use]
    pub fn vote(&self) -> Option<Vec<u8>> {
        self.group.log.read().vote.clone()
    }

    /// Stores a node row atomically with the next append, vote or snapshot install of this log. A caller that
    /// uses the row to record that the log exists finds both or neither after a crash.
    pub fn mark_with_first_write(&self, key: &str, value: &[u8]) {
        self.group.log.write().first_mark = Some((key.as_bytes().to_vec(), value.to_vec()));
    }

    /// Records the last committed entry. It is persisted with the group's next append or checkpoint.
    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut log = self.group.log.write();
        log.committed_dirty |= log.committed != committed;
        log.committed = committed;
    }

    /// The last entry known to be committed. May be stale after a crash.
    #[must_use]
    pub fn committed(&self) -> Option<LogId> {
        self.group.log.read().committed
    }

    /// Whether a log with these entries, whose terms must not decrease, conflicts with the committed prefix
    /// of this log. That means a quorum has lost committed entries. A conflict is a different entry at the
    /// commit index, or an entry of a later term before it.
    #[must_use]
    pub fn is_contradicted_by(&self, ids: impl IntoIterator<Item = LogId>) -> bool {
        let Some(committed) = self.group.log.read().known_committed() else { return false };
        ids.into_iter().take_while(|id| id.index <= committed.index).any(|id| {
            let is_later = (id.raft_term, id.node) > (committed.raft_term, committed.node);
            is_later || (id.index == committed.index && id != committed)
        })
    }

    /// The approximate size of the entries in `from..to_exclusive`, with their blocks.
    #[must_use]
    pub fn bytes(&self, from: u64, to_exclusive: u64) -> u64 {
        let log = self.group.log.read();
        log.sizes.between(from.max(log.first_index()), to_exclusive.min(log.next_index()))
    }

    /// The bytes that the tail holds in memory.
    #[must_use]
    pub fn tail_bytes(&self) -> usize {
        self.group.log.read().tail_bytes
    }

    fn admit(&self, entries: &[LogEntry], bytes: usize) -> Result<(), Error> {
        self.check_usable()?;
        let mut room = SpaceClass::SmallEntries;
        for entry in entries {
            if u32::try_from(entry.payload.len()).is_err() {
                let what = format!("entry {} is larger than 4 GiB", entry.id.index);
                return Err(Error::OutOfOrder { group: self.group.id, what });
            }
            if entry.kind == kind::BLOCK {
                room = SpaceClass::Messages;
                if !has_valid_checksum(&entry.payload) {
                    let what = format!("block {}, not stored yet,", entry.id.index);
                    return Err(Error::corruption(
                        self.group.id,
                        Table::Blocks,
                        what,
                        "its checksum does not match",
                    ));
                }
            }
        }
        let admitted = self.storage.admit(room, bytes as u64);
        if admitted.is_err() {
            metrics::disk_full();
        }
        admitted
    }

    fn check_usable(&self) -> Result<(), Error> {
        if self.group.is_removed() {
            return Err(Error::GroupRemoved(self.group.id));
        }
        self.storage.queue().health.check()
    }

    fn check_not_purged(&self, purged: Option<LogId>, from: u64) -> Result<(), Error> {
        match purged {
            Some(purged) if from <= purged.index => {
                Err(Error::Purged { group: self.group.id, index: from, purged: purged.index })
            }
            _ => Ok(()),
        }
    }

    fn read_stored(
        &self,
        from: u64,
        to: u64,
        on_corrupt: OnCorruptBlock,
        budget: &mut Budget,
        found: &mut Vec<LogEntry>,
    ) -> Result<(), Error> {
        let (group, engine) = (self.group.id, self.storage.engine());
        let space = self.group.space();
        let rows = KeyRange { from: keys::entry(group, from), to: keys::entry(group, to) };
        let mut rows = engine.scan(Table::Entries, &rows, Scan::Forward);
        let mut blocks = LoggedBlocks::new(engine, space, to, Scan::Forward);
        for index in from..to {
            let row = match rows.next()? {
                Some((key, value)) if keys::trailing_number(key) == Some(index) => {
                    EntryRow::decode(group, index, value)?
                }
                _ => return Err(Error::MissingEntry { group, index }),
            };
            let entry = if row.kind == kind::BLOCK {
                let cached = self.storage.cache().find(space, index).map(|block| block.as_bytes().clone());
                let read = match cached.filter(|block| row.check_block(group, block).is_ok()) {
                    Some(block) => {
                        blocks.skip();
                        Ok(block)
                    }
                    None => blocks.next(&row, Bytes::copy_from_slice),
                };
                let payload = match read.map_err(|error| error.in_block(group, index, None)) {
                    Err(error) if on_corrupt == OnCorruptBlock::LeaveEmpty && error.finding().is_some() => {
                        self.check_not_purged(self.purged(), index)?;
                        self.storage.report(&error);
                        Bytes::new()
                    }
                    read => read?,
                };
                LogEntry { id: row.id, kind: row.kind, payload }
            } else {
                row.inline()
            };
            if !budget.take(entry.payload.len()) && !found.is_empty() {
                return Ok(());
            }
            found.push(entry);
        }
        Ok(())
    }

    fn job(&self, work: Work, bytes: usize, done: Option<Done>) -> Job {
        Job { group: Some(Arc::clone(&self.group)), work, bytes, done }
    }
}

/// Checks that the entries continue the log.
fn check_contiguous(
    group: &Group,
    last: Option<LogId>,
    next: u64,
    entries: &[LogEntry],
) -> Result<(), Error> {
    let mut term = last.map_or(0, |last| last.raft_term);
    for (expected, entry) in (next..).zip(entries) {
        if entry.id.index != expected || entry.id.raft_term < term {
            let what = format!(
                "append of entry {} in term {} where entry {expected} in term {term} or later belongs",
                entry.id.index, entry.id.raft_term
            );
            return Err(Error::OutOfOrder { group: group.id, what });
        }
        term = entry.id.raft_term;
    }
    Ok(())
}

/// How a read of the log treats a block that cannot be read.
#[derive(Clone, Copy, Eq, PartialEq)]
enum OnCorruptBlock {
    Fail,
    LeaveEmpty,
}

/// The bytes that may still be read. The first entry always fits, so that a reader makes progress.
struct Budget {
    left: usize,
}

impl Budget {
    fn take(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.left;
        self.left = self.left.saturating_sub(bytes.max(1));
        fits
    }
}
