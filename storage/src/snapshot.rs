//! Snapshot export and import of a group's data: state rows, block index, relocated records, and the blocks
//! that hold live records. Of tiered messages it carries only the summaries and the manifest.
//!
//! ```text
//! stream := row* end
//! row    := table u8 | key_len u32 | value_len u32 | key | value      key without group and generation
//! end    := 0 u8 | rows u64
//! chunk  := number u32 | crc32c u32 | part of the stream, at most CHUNK_BYTES
//! ```
//!
//! An export shows the last checkpoint, regardless of concurrent writes. An import fills a new generation of
//! the group next to the current one, if there is space for both. A crash in between leaves the group
//! unchanged and the partial import marked for removal at the next start. `finish` switches generations in
//! one synced batch. The vote and the log entries after the snapshot survive, because a follower may have
//! acknowledged them.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Weak};

use bytes::{Buf, Bytes, BytesMut};
use levee_protocol::ids::Seq;
use levee_protocol::reader::ByteReader;
use levee_protocol::record::Block;

use crate::blocks::block_index::{
    TAG_CANDIDATE, TAG_DEAD, TAG_ERASURE, TAG_META, TAG_ROW, TAG_SUMMARY, decode_row,
};
use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::{self, HardItem, KeyRange, Keyspace, Scope, Table};
use crate::engine::{Engine, Scan, View, WriteSet};
use crate::error::Error;
use crate::gc::erasure;
use crate::gc::reclaim::DeadRange;
use crate::log::entry_row::EntryRow;
use crate::log::group::{Group, LogId, encode_log_id};
use crate::storage::{Storage, read_state_row};
use crate::write::job::{Done, Work};
use crate::write::space::SpaceClass;

/// Payload of a chunk: well under the message limits of transports.
const CHUNK_BYTES: usize = 512 << 10;
const CHUNK_HEAD_BYTES: usize = 8;
const ROW_HEAD_BYTES: usize = 9;
const END: u8 = 0;
/// No export produces larger rows. Rejecting them bounds an importer's memory.
const ROW_BYTES_MAX: usize = 256 << 20;
/// The number of chunks buffered for the reader.
const CHUNKS_AHEAD: usize = 2;

/// The chunks of an export, in order. Dropping it ends the export.
pub struct SnapshotReader {
    storage: Weak<Storage>,
    bytes: Receiver<Result<u64, Error>>,
    chunks: Receiver<Result<Bytes, Error>>,
    failed: bool,
}

impl SnapshotReader {
    /// Starts an export. Also returns the state row with this kind and key as the export shows it.
    pub(crate) fn start(
        storage: &Arc<Storage>,
        space: Keyspace,
        kind: u8,
        key: &[u8],
    ) -> Result<(Self, Option<Bytes>), Error> {
        let (chunk_sender, chunks) = sync_channel(CHUNKS_AHEAD);
        let (row_sender, row) = sync_channel(1);
        let (bytes_sender, bytes) = sync_channel(1);
        let (weak, storage) = (Arc::downgrade(storage), Arc::clone(storage));
        let key = key.to_vec();
        std::thread::Builder::new()
            .name(format!("export-{}", space.group))
            .spawn(move || {
                let _reading = storage.export_started();
                storage.engine().with_snapshot(&mut |view| {
                    let _ = row_sender.send(read_state_row(view, space, kind, &key));
                    let _ = bytes_sender.send(export_bytes(storage.engine(), view, space));
                    let mut chunks = ChunkWriter::new(&chunk_sender);
                    if let Err(Stop::Failed(error)) = export(view, space, &mut chunks) {
                        let _ = chunk_sender.send(Err(error));
                    }
                });
            })
            .map_err(|error| Error::Engine(format!("export thread: {error}")))?;
        let row = row.recv().map_err(|_| Error::Engine("the export ended early".into()))??;
        Ok((Self { storage: weak, bytes, chunks, failed: false }, row))
    }

    /// Estimates the disk space that importing this export takes. Call it once; it blocks until the count is
    /// done.
    pub fn bytes(&self) -> Result<u64, Error> {
        let bytes = self.bytes.recv().map_err(|_| Error::Engine("the export ended early".into()))?;
        bytes.inspect_err(|error| self.report(error))
    }

    /// The reader reports corruption, so that the timing of the export's thread has no effect on the store.
    fn report(&self, error: &Error) {
        if let Some(storage) = self.storage.upgrade() {
            storage.report(error);
        }
    }
}

impl Iterator for SnapshotReader {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let chunk = self.chunks.recv().ok()?;
        self.failed = chunk.is_err();
        Some(chunk.inspect_err(|error| self.report(error)))
    }
}

/// An import in progress. Dropping it unfinished discards it.
pub struct SnapshotWriter {
    storage: Arc<Storage>,
    group: Arc<Group>,
    space: Keyspace,
    /// The admission class, which determines how much of the disk reserve the import may use.
    class: SpaceClass,
    /// Bytes that are still to come.
    expected: u64,
    pending: BytesMut,
    chunks: u32,
    rows: u64,
    ended: bool,
    finished: bool,
}

impl SnapshotWriter {
    pub(crate) fn start(storage: &Arc<Storage>, group: Arc<Group>, bytes: u64) -> Result<Self, Error> {
        // The store has only one crash marker per group for an unfinished import.
        if !group.begin_import() {
            return Err(Error::Snapshot("another one is still being installed".into()));
        }
        if let Err(error) = storage.space().admit_import(storage.engine(), group.id, bytes) {
            group.end_import();
            return Err(error);
        }
        let space = Keyspace { group: group.id, generation: group.new_generation() };
        let writer = Self {
            storage: Arc::clone(storage),
            group,
            space,
            class: SpaceClass::of_import(bytes),
            expected: bytes,
            pending: BytesMut::new(),
            chunks: 0,
            rows: 0,
            ended: false,
            finished: false,
        };
        // Clear any remains of an import that was abandoned before the store was opened.
        writer.discard();
        let work =
            Work::HardRow { item: HardItem::Importing, value: space.generation.to_le_bytes().to_vec() };
        writer.storage.push(Some(Arc::clone(&writer.group)), work);
        Ok(writer)
    }

    /// Imports the next chunk. `done` is called when it is written (not synced), or immediately if it is
    /// rejected, for example because other writes have used up the disk space. After an error, the import can
    /// only be dropped.
    pub fn push(&mut self, chunk: &[u8], done: Done) {
        let bytes = chunk.len() as u64;
        // A rejected chunk does not advance the chunk number, so all later chunks are rejected too.
        match self.storage.admit(self.class, bytes).and_then(|()| self.rows(chunk)) {
            Ok(set) => {
                self.arrived(bytes);
                let bytes = set.bytes;
                self.storage.push_with_callback(Some(Arc::clone(&self.group)), Work::Raw(set), bytes, done);
            }
            Err(error) => done(Err(error)),
        }
    }

    fn rows(&mut self, chunk: &[u8]) -> Result<WriteSet, Error> {
        let refused = |why: &str| Error::Snapshot(format!("chunk {}: {why}", self.chunks));
        let mut head = ByteReader::new(chunk);
        let (number, checksum) =
            head.u32_le().zip(head.u32_le()).ok_or_else(|| refused("it is truncated"))?;
        if number != self.chunks {
            return Err(refused(&format!("it is number {number}")));
        }
        if self.ended {
            return Err(refused("it comes after the end"));
        }
        if crc32c::crc32c(head.rest()) != checksum {
            return Err(refused("its checksum does not match"));
        }
        self.chunks += 1;
        self.pending.extend_from_slice(head.rest());
        let mut set = WriteSet::default();
        while let Some((table, key, value)) = self.next_row()? {
            set.put(table, self.space.key(&key), value);
        }
        Ok(set)
    }

    /// Installs the import as the group's data, in one synced write. `applied` is the last entry that the
    /// snapshot covers. The log is purged up to it, and later entries stay if the log's entry at that index
    /// matches.
    pub fn finish(mut self, applied: LogId, done: Done) {
        if !self.ended || !self.pending.is_empty() {
            return done(Err(Error::Snapshot(format!("it is truncated after {} chunks", self.chunks))));
        }
        let replaced = self.group.space();
        let mark = self.group.log.write().first_mark.take();
        let work = Work::Install { generation: self.space.generation, applied, mark };
        let (storage, group) = (Arc::clone(&self.storage), Arc::clone(&self.group));
        let installed: Done = Box::new(move |result| {
            self.finished = result.is_ok();
            if self.finished {
                self.storage.reclaim(vec![DeadRange::all_of(replaced, replaced.range())]);
            }
            drop(self);
            done(result);
        });
        storage.push_with_callback(Some(group), work, 0, installed);
    }

    /// Releases the space reservation for bytes that have arrived.
    fn arrived(&mut self, bytes: u64) {
        let arrived = bytes.min(self.expected);
        self.expected -= arrived;
        self.storage.space().arrived(arrived);
    }

    /// Takes one whole row off the stream, if there is one.
    fn next_row(&mut self) -> Result<Option<(Table, Bytes, Bytes)>, Error> {
        if self.ended {
            return if self.pending.is_empty() { Ok(None) } else { Err(self.refused("bytes after the end")) };
        }
        let mut head = ByteReader::new(&self.pending);
        let Some(table) = head.u8() else { return Ok(None) };
        if table == END {
            let Some(rows) = head.u64_le() else { return Ok(None) };
            if rows != self.rows {
                return Err(self.refused(&format!("{rows} rows were sent, {} arrived", self.rows)));
            }
            self.ended = true;
            self.pending.advance(9);
            return self.next_row();
        }
        let Some((key_len, value_len)) = head.u32_le().zip(head.u32_le()) else { return Ok(None) };
        let (key_len, value_len) = (key_len as usize, value_len as usize);
        if key_len.saturating_add(value_len) > ROW_BYTES_MAX {
            return Err(self.refused("a row is too large"));
        }
        if self.pending.len() < ROW_HEAD_BYTES + key_len + value_len {
            return Ok(None);
        }
        let table =
            Table::from_number(table).filter(|table| table.scope() == Scope::Data).ok_or_else(|| {
                self.refused("a row is of an unknown table; the sender may be of a newer release")
            })?;
        self.pending.advance(ROW_HEAD_BYTES);
        let key = self.pending.split_to(key_len).freeze();
        // Copied, so that a small row does not keep a whole chunk alive.
        let value = Bytes::copy_from_slice(&self.pending.split_to(value_len));
        if !is_intact(table, &key, &value) {
            return Err(self.refused(&format!("a row of table {table:?} is corrupt")));
        }
        self.rows += 1;
        Ok(Some((table, key, value)))
    }

    fn refused(&self, why: &str) -> Error {
        Error::Snapshot(why.to_owned())
    }

    /// Deletes the imported rows. If that fails, the storage has stopped, and the next start deletes them.
    fn discard(&self) {
        let mut set = WriteSet::default();
        discard(&mut set, self.space);
        self.storage.push(Some(Arc::clone(&self.group)), Work::Raw(set));
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        self.arrived(self.expected);
        if !self.finished {
            self.discard();
            // A removed group's data is already being reclaimed.
            if !self.group.is_removed() {
                self.storage.reclaim(vec![DeadRange::all_of(self.space, self.space.range())]);
            }
        }
        self.group.end_import();
    }
}

/// Adds the removal of an unfinished import.
pub(crate) fn discard(set: &mut WriteSet, space: Keyspace) {
    for table in data_tables() {
        set.delete_range(table, space.range());
    }
    set.delete(Table::HardState, keys::hard_state(space.group, HardItem::Importing));
}

/// The entries that installing a snapshot removes from the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum LogTrim {
    /// None: the log is already purged at least as far as the snapshot.
    Nothing,
    /// Those that the snapshot covers: the log matches it, so later entries stay.
    UpToApplied,
    /// All: the log lacks the snapshot's last entry, or has a different one at that index.
    Everything,
}

/// Adds the switch to another generation. Runs on the writer, after all earlier jobs are written.
pub(crate) fn install(
    engine: &dyn Engine,
    set: &mut WriteSet,
    group: &Group,
    generation: u32,
    applied: LogId,
) -> Result<LogTrim, Error> {
    let (old, new) = (group.space(), Keyspace { group: group.id, generation });
    let cut = log_trim(engine, group, applied)?;
    match cut {
        LogTrim::Nothing => {}
        LogTrim::UpToApplied => {
            let range = KeyRange {
                from: keys::group_range(group.id).from,
                to: keys::entry(group.id, applied.index + 1),
            };
            set.delete_range(Table::Entries, range);
        }
        LogTrim::Everything => set.delete_range(Table::Entries, keys::group_range(group.id)),
    }
    if cut != LogTrim::Everything {
        // Copy the blocks of the entries after the snapshot. A follower that needs a snapshot lags, so there
        // are few.
        let behind = KeyRange { from: old.numbered(applied.index + 1), to: old.range().to };
        let mut cursor = engine.scan(Table::Blocks, &behind, Scan::Bulk);
        while let Some((key, block)) = cursor.next()? {
            let index = keys::trailing_number(key).unwrap_or(u64::MAX);
            set.put(Table::Blocks, new.numbered(index), Bytes::copy_from_slice(block));
        }
    }
    if cut != LogTrim::Nothing {
        set.put(Table::HardState, keys::hard_state(group.id, HardItem::Purged), encode_log_id(applied));
    }
    for table in data_tables() {
        set.delete_range(table, old.range());
    }
    erasure::on_install(engine, set, new);
    let generation = append_checksum(generation.to_le_bytes().to_vec());
    set.put(Table::HardState, keys::hard_state(group.id, HardItem::Generation), generation);
    set.delete(Table::HardState, keys::hard_state(group.id, HardItem::Importing));
    Ok(cut)
}

/// Updates the in-memory state after the switch is written.
pub(crate) fn installed(group: &Group, generation: u32, applied: LogId, cut: LogTrim) {
    group.set_generation(generation);
    let mut log = group.log.write();
    match cut {
        LogTrim::Nothing => {}
        LogTrim::UpToApplied => {
            log.purged = Some(applied);
            log.evict_through(applied.index);
        }
        LogTrim::Everything => {
            log.purged = Some(applied);
            log.last = Some(applied);
            log.truncate_tail_after(None);
        }
    }
    drop(log);
    let messages = group.messages.lock().upgrade();
    if let Some(messages) = messages
        && let Err(error) = messages.reload()
    {
        // The state machine reloads too, and gets the same error where it can be handled.
        tracing::error!(group = group.id.0, %error, "an installed snapshot cannot be read");
    }
}

fn log_trim(engine: &dyn Engine, group: &Group, applied: LogId) -> Result<LogTrim, Error> {
    let purged = group.log.read().purged;
    if purged.is_some_and(|purged| purged.index >= applied.index) {
        return Ok(LogTrim::Nothing);
    }
    let Some(value) = engine.read(Table::Entries, &keys::entry(group.id, applied.index))? else {
        return Ok(LogTrim::Everything);
    };
    let agrees = EntryRow::decode(group.id, applied.index, &value)?.id == applied;
    Ok(if agrees { LogTrim::UpToApplied } else { LogTrim::Everything })
}

fn data_tables() -> impl Iterator<Item = Table> {
    Table::ALL.into_iter().filter(|table| table.scope() == Scope::Data)
}

enum Stop {
    /// The reader was dropped.
    Unread,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Estimates the size of an export: blocks from their index rows, other rows from their file sizes.
fn export_bytes(engine: &dyn Engine, view: &dyn View, space: Keyspace) -> Result<u64, Error> {
    let others = [Table::BlockIndex, Table::Kept, Table::State];
    let mut bytes: u64 = others.map(|table| engine.file_bytes(table, &[space.range()]).0).iter().sum();
    let mut rows = view.scan(Table::BlockIndex, &block_rows(space), Scan::Bulk);
    while let Some((key, value)) = rows.next()? {
        bytes += u64::from(decode_row(space, key, value)?.size);
    }
    Ok(bytes)
}

fn block_rows(space: Keyspace) -> KeyRange {
    KeyRange { from: space.tagged(TAG_ROW, 0), to: space.tagged(TAG_ROW + 1, 0) }
}

/// Sends every row of the keyspace. A new table needs a new arm here.
fn export(view: &dyn View, space: Keyspace, chunks: &mut ChunkWriter<'_>) -> Result<(), Stop> {
    view.narrow_to(space)?;
    for table in data_tables() {
        match table {
            Table::State | Table::Kept => export_rows(view, space, table, chunks)?,
            Table::BlockIndex => export_rows(view, space, table, chunks)?,
            Table::Blocks => export_blocks(view, space, chunks)?,
            Table::Entries | Table::HardState | Table::Node => {}
        }
    }
    chunks.finish()
}

fn export_rows(
    view: &dyn View,
    space: Keyspace,
    table: Table,
    chunks: &mut ChunkWriter<'_>,
) -> Result<(), Stop> {
    let mut cursor = view.scan(table, &space.range(), Scan::Bulk);
    while let Some((key, value)) = cursor.next()? {
        let suffix = &key[Keyspace::PREFIX_BYTES..];
        // Blocks without live records are not sent, so there is nothing to drop either.
        if table == Table::BlockIndex && suffix.first() == Some(&TAG_DEAD) {
            continue;
        }
        if !is_intact(table, suffix, value) {
            return Err(Stop::Failed(match keys::trailing_number(key).filter(|_| table == Table::Kept) {
                Some(seq) => Error::corrupt_record(space.group, Seq(seq)),
                None => Error::corruption(space.group, table, "a row", "its checksum does not match"),
            }));
        }
        chunks.row(table, suffix, value)?;
    }
    Ok(())
}

/// Sends the blocks that the index refers to. Dead blocks and those after the checkpoint are skipped.
fn export_blocks(view: &dyn View, space: Keyspace, chunks: &mut ChunkWriter<'_>) -> Result<(), Stop> {
    let mut rows = view.scan(Table::BlockIndex, &block_rows(space), Scan::Bulk);
    while let Some((key, value)) = rows.next()? {
        let row = decode_row(space, key, value)?;
        let in_block = |error| row.attribute(space.group, error);
        let damaged = |why: &str| in_block(Error::corruption(space.group, Table::Blocks, "a block", why));
        let block = view
            .read(Table::Blocks, &space.numbered(row.log_index))
            .map_err(in_block)?
            .ok_or_else(|| damaged("it is missing"))?;
        let block = Block::parse(block).map_err(|error| damaged(&error.to_string()))?;
        if !row.describes(&block) {
            return Err(Stop::Failed(damaged("it is not the block that was stored")));
        }
        chunks.row(Table::Blocks, &row.log_index.to_be_bytes(), block.as_bytes())?;
    }
    Ok(())
}

fn is_intact(table: Table, suffix: &[u8], value: &[u8]) -> bool {
    match table {
        Table::Blocks => Block::parse(Bytes::copy_from_slice(value)).is_ok() && suffix.len() == 8,
        Table::BlockIndex => match suffix.first() {
            Some(&TAG_CANDIDATE) => value.is_empty(),
            Some(&(TAG_META | TAG_ROW | TAG_ERASURE | TAG_SUMMARY)) => strip_checksum(value).is_some(),
            _ => false,
        },
        Table::Kept | Table::State => strip_checksum(value).is_some(),
        Table::Entries | Table::HardState | Table::Node => false,
    }
}

struct ChunkWriter<'a> {
    sender: &'a SyncSender<Result<Bytes, Error>>,
    chunk: Vec<u8>,
    number: u32,
    rows: u64,
}

impl<'a> ChunkWriter<'a> {
    fn new(sender: &'a SyncSender<Result<Bytes, Error>>) -> Self {
        Self { sender, chunk: vec![0; CHUNK_HEAD_BYTES], number: 0, rows: 0 }
    }

    fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Stop> {
        let sizes = u32::try_from(key.len()).ok().zip(u32::try_from(value.len()).ok());
        let Some((key_len, value_len)) = sizes else {
            return Err(Stop::Failed(Error::Snapshot(format!("a row of table {table:?} is too large"))));
        };
        self.rows += 1;
        self.write(&[table as u8])?;
        self.write(&key_len.to_le_bytes())?;
        self.write(&value_len.to_le_bytes())?;
        self.write(key)?;
        self.write(value)
    }

    fn finish(&mut self) -> Result<(), Stop> {
        let rows = self.rows;
        self.write(&[END])?;
        self.write(&rows.to_le_bytes())?;
        self.send()
    }

    fn write(&mut self, mut bytes: &[u8]) -> Result<(), Stop> {
        loop {
            let room = CHUNK_BYTES + CHUNK_HEAD_BYTES - self.chunk.len();
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.chunk.extend_from_slice(now);
            if later.is_empty() {
                return Ok(());
            }
            self.send()?;
            bytes = later;
        }
    }

    fn send(&mut self) -> Result<(), Stop> {
        let next = Vec::with_capacity(CHUNK_BYTES + CHUNK_HEAD_BYTES);
        let mut chunk = std::mem::replace(&mut self.chunk, next);
        self.chunk.resize(CHUNK_HEAD_BYTES, 0);
        let checksum = crc32c::crc32c(&chunk[CHUNK_HEAD_BYTES..]);
        chunk[..4].copy_from_slice(&self.number.to_le_bytes());
        chunk[4..CHUNK_HEAD_BYTES].copy_from_slice(&checksum.to_le_bytes());
        self.number += 1;
        self.sender.send(Ok(chunk.into())).map_err(|_| Stop::Unread)
    }
}
