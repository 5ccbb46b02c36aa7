//! The receiving end of a snapshot: fills a new generation of the group from the stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::chunks::{ChunkParser, Element, refused};
use super::partial::{self, Partial};
use super::parts::Section;
use super::reuse::Unresolved;
use super::size::SnapshotSize;
use crate::blocks::index_records::Meta;
use crate::engine::WriteSet;
use crate::engine::keys::{HardItem, Keyspace};
use crate::error::Error;
use crate::gc::reclaim::DeadRange;
use crate::log::group::{Group, LogId};
use crate::storage::Storage;
use crate::write::job::{Done, Work};
use crate::write::space::{SMALL_IMPORT_BYTES, SpaceClass};

/// Where the contents of an import have come from so far.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ImportTally {
    /// Bytes of chunks.
    pub received_bytes: u64,
    /// Bytes of rows and blocks that were found on this disk.
    pub reused_bytes: u64,
    /// The part of `reused_bytes` that was found in an interrupted import.
    pub resumed_bytes: u64,
    /// Blocks in whose place the replica has another intact block, which was never committed.
    pub diverged_blocks: u64,
    /// Blocks that the replica has, and cannot read.
    pub corrupt_blocks: u64,
}

/// An import in progress. Dropping it unfinished discards it, unless it is one by difference, which the next one continues.
pub struct SnapshotWriter {
    pub(super) storage: Arc<Storage>,
    pub(super) group: Arc<Group>,
    pub(super) partial: Partial,
    /// Set in an import by difference.
    pub(super) unresolved: Option<Unresolved>,
    pub(super) tally: ImportTally,
    /// The rows and blocks in the new generation.
    pub(super) rows: u64,
    parser: ChunkParser,
    /// The bytes for which it was admitted, and those that it has written.
    estimated_bytes: u64,
    written_bytes: u64,
    has_failed: bool,
    is_installed: bool,
}

impl SnapshotWriter {
    /// Starts an import of about `bytes`, or one by difference if it has the export's `size`.
    pub(crate) fn start(
        storage: &Arc<Storage>,
        group: Arc<Group>,
        bytes: u64,
        size: Option<&SnapshotSize>,
    ) -> Result<Self, Error> {
        // The store has only one crash marker per group for an unfinished import.
        if !group.begin_import() {
            return Err(refused("another one is still being installed"));
        }
        let (previous, log_end) = {
            let mut log = group.log.write();
            (log.partial_import.take(), log.last)
        };
        let estimated_bytes = size.map_or(bytes, |size| lacking_bytes(storage, &group, previous, size));
        if let Err(error) = storage.space().admit_import(storage.engine(), group.id, estimated_bytes) {
            // It may be what takes the space, with messages that the stream no longer has.
            if let Some(previous) = previous {
                previous.reduce_to(None, storage, &group);
            }
            group.end_import();
            return Err(error);
        }
        let partial = Partial {
            generation: group.new_generation(),
            previous: previous.map(|previous| previous.generation),
            is_resumable: size.is_some(),
            log_end,
        };
        let mut writer = Self {
            storage: Arc::clone(storage),
            group,
            partial,
            unresolved: size.map(|_| Unresolved::default()),
            tally: ImportTally::default(),
            rows: 0,
            parser: ChunkParser::default(),
            estimated_bytes,
            written_bytes: 0,
            has_failed: false,
            is_installed: false,
        };
        // Clear any remains of an import that was abandoned before the store was opened.
        let mut set = WriteSet::default();
        partial::clear(&mut set, writer.space());
        storage.push(Some(Arc::clone(&writer.group)), Work::Raw(set));
        if size.is_none() {
            writer.discard_previous();
        }
        let marker = Work::HardRow { item: HardItem::Importing, value: writer.partial.encode() };
        storage.push(Some(Arc::clone(&writer.group)), marker);
        Ok(writer)
    }

    /// Whether it expects a snapshot by difference.
    #[must_use]
    pub fn is_by_difference(&self) -> bool {
        self.unresolved.is_some()
    }

    /// Where its contents have come from so far.
    #[must_use]
    pub fn tally(&self) -> ImportTally {
        self.tally
    }

    /// Imports the next chunk. `done` is called when it is written (not synced), or immediately if it is
    /// rejected, for example because other writes have used up the disk space. After an error, the import can
    /// only be dropped.
    pub fn push(&mut self, chunk: &[u8], done: Done) {
        match self.unless_failed(|writer| writer.parse(chunk)) {
            Ok(set) => {
                let bytes = set.bytes;
                self.storage.push_with_callback(Some(Arc::clone(&self.group)), Work::Raw(set), bytes, done);
            }
            Err(error) => done(Err(error)),
        }
    }

    /// Has the import discarded if it is dropped, because no other one is expected to continue it.
    pub fn stop_resuming(&mut self) {
        self.partial.is_resumable = false;
    }

    /// Installs the import as the group's data, in one synced write. `applied` is the last entry that the
    /// snapshot covers. The log is purged up to it, and later entries stay if the log's entry at that index
    /// matches.
    pub fn finish(mut self, applied: LogId, done: Done) {
        if let Err(error) = self.unless_failed(|writer| writer.parser.require_end()) {
            return done(Err(error));
        }
        self.discard_previous();
        let replaced = self.group.space();
        let mark = self.group.log.write().first_mark.take();
        let work = Work::Install { generation: self.partial.generation, applied, mark };
        let (storage, group) = (Arc::clone(&self.storage), Arc::clone(&self.group));
        let installed: Done = Box::new(move |result| {
            self.is_installed = result.is_ok();
            if self.is_installed {
                self.group.import_bytes_min.store(0, Ordering::Relaxed);
                self.storage.reclaim(vec![DeadRange::all_of(replaced, replaced.range())]);
            }
            drop(self);
            done(result);
        });
        storage.push_with_callback(Some(group), work, 0, installed);
    }

    /// The keyspace that it fills.
    pub(super) fn space(&self) -> Keyspace {
        Keyspace { group: self.group.id, generation: self.partial.generation }
    }

    /// Runs a step. One that failed may have lost rows, so every later one fails too.
    pub(super) fn unless_failed<T>(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.has_failed {
            return Err(refused("an earlier part of it was refused"));
        }
        let result = step(self);
        self.has_failed = result.is_err();
        if matches!(result, Err(Error::DiskFull { .. })) {
            self.stop_resuming();
        }
        result
    }

    /// Checks that there is space for `bytes` more, and releases their reservation.
    pub(super) fn admit(&mut self, bytes: u64) -> Result<(), Error> {
        let storage = &self.storage;
        // The replica's blocks are of less use than was assumed. The excess must not take the disk reserve, and the next
        // attempt must not start unless there is more space.
        if self.is_by_difference()
            && self.written_bytes > self.estimated_bytes.saturating_add(SMALL_IMPORT_BYTES)
        {
            storage.space().check(storage.engine(), SpaceClass::Messages).inspect_err(|_| {
                self.group.import_bytes_min.store(2 * self.written_bytes, Ordering::Relaxed);
            })?;
        }
        storage.admit(SpaceClass::of_import(self.estimated_bytes), bytes)?;
        storage.space().arrived(bytes.min(self.reserved_bytes()));
        self.written_bytes += bytes;
        Ok(())
    }

    fn reserved_bytes(&self) -> u64 {
        self.estimated_bytes.saturating_sub(self.written_bytes)
    }

    fn parse(&mut self, chunk: &[u8]) -> Result<WriteSet, Error> {
        self.admit(chunk.len() as u64)?;
        self.parser.add(chunk)?;
        self.tally.received_bytes += chunk.len() as u64;
        let (space, mut set) = (self.space(), WriteSet::default());
        while let Some(element) = self.parser.take()? {
            match (element, &mut self.unresolved) {
                (Element::Row { table, key, value }, unresolved) => {
                    let key = space.key(&key);
                    if let Some(unresolved) = unresolved {
                        unresolved.add_row(space, table, &key, &value)?;
                    }
                    self.rows += 1;
                    set.put(table, key, value);
                }
                (Element::Offer(offer), Some(unresolved)) => unresolved.add_offer(offer)?,
                (Element::Offer(_), None) => return Err(refused("a whole snapshot has an offer")),
                (Element::End { .. }, Some(unresolved)) if !unresolved.is_empty() => {
                    return Err(refused("it ends before all of its parts have arrived"));
                }
                (Element::End { rows }, _) if rows != self.rows => {
                    return Err(refused(format!("it has {rows} rows, and {} arrived", self.rows)));
                }
                (Element::End { .. }, _) => {}
            }
        }
        Ok(set)
    }

    fn discard_previous(&mut self) {
        if self.partial.previous.is_some() {
            let own = Partial { previous: None, ..self.partial };
            std::mem::replace(&mut self.partial, own).reduce_to(Some(own), &self.storage, &self.group);
        }
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        self.storage.space().arrived(self.reserved_bytes());
        if !self.is_installed {
            let kept = self.partial.remainder(self.storage.engine(), self.group.id);
            self.partial.reduce_to(kept, &self.storage, &self.group);
            self.group.log.write().partial_import = kept;
        }
        self.group.end_import();
        partial::discard_if_outdated(&self.storage, &self.group);
    }
}

/// Estimates what an import by difference writes, assuming that the replica has every block up to its last one.
fn lacking_bytes(storage: &Storage, group: &Group, previous: Option<Partial>, size: &SnapshotSize) -> u64 {
    let (engine, space) = (storage.engine(), group.space());
    let stored = Meta::load(engine, space).map_or(0, |meta| meta.last_seq);
    let received = previous.map_or(0, |previous| {
        partial::last_key(engine, Keyspace { generation: previous.generation, ..space }, Section::Index)
    });
    size.after(stored.max(received)).max(group.import_bytes_min.load(Ordering::Relaxed)).min(size.total())
}
