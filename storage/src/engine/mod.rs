//! The storage engine interface: ordered tables, atomic batches and consistent read views.
//!
//! There are two implementations: `rocks/` in production, and `memory.rs` in tests and simulation. All code
//! above this trait is shared. `encryption/engine.rs` wraps an engine, and must forward every method.

pub(crate) mod keys;
pub(crate) mod memory;
pub(crate) mod rocks;
pub(crate) mod sync_mark;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::encryption::Frames;
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::error::Error;
use crate::gc::group_filter::GroupFilter;
use crate::values::{Segment, StoredValue, ValuePin, ValuePointer};

/// A range tombstone slows every later read of its table, so up to this many adjacent keys are deleted individually.
const SINGLE_DELETES_MAX: u64 = 32;

/// The most syncs that run at once. A write then waits for a sixth of a sync on average before its own begins, and a disk that
/// syncs in 2 ms gets up to 1,500 of them a second, which is half of what a small cloud volume allows.
pub(crate) const SYNCS_MAX: usize = 3;

/// Smaller blocks never make a synced write use the value log.
pub(crate) const LARGE_BLOCK_BYTES: usize = 4 << 10;

/// Read access. The engine itself shows the newest state, a snapshot the state at its creation.
pub(crate) trait View: Send + Sync {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Reads a block that other readers are likely to want too, and leaves it in the page cache.
    fn read_shared_block(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.read(Table::Blocks, key)
    }

    /// Opens a value for partial reads.
    fn open_value(&self, table: Table, key: &[u8]) -> Result<Option<Value>, Error> {
        Ok(self.read(table, key)?.map(Value::Whole))
    }

    /// Iterates over the rows of the range in order. A cursor shows the state at its creation.
    ///
    /// In an encrypted store, the rows of one kind in `state` have an arbitrary but fixed order. A range may still
    /// start at the key of a row.
    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a>;

    /// Declares that only blocks of this keyspace will be read from now on, so that a snapshot need not pin
    /// data that other groups delete.
    fn narrow_to(&self, _space: Keyspace) -> Result<(), Error> {
        Ok(())
    }
}

/// A storage engine.
pub(crate) trait Engine: View + 'static {
    /// Writes atomically, after all earlier writes. With `Synced`, returns once this and all earlier writes
    /// are on stable storage. After an error, the state of the disk is unknown.
    ///
    /// Several threads may write at once, if no set changes a row that another one reads or changes.
    fn write(&self, set: WriteSet, durability: Durability) -> Result<(), Error>;

    /// Like an ordered `write`, for a set that a client waits for. A later [`prepare_sync`](Self::prepare_sync) covers it.
    fn write_before_sync(&self, set: WriteSet) -> Result<(), Error> {
        self.write(set, Durability::Ordered)
    }

    /// The position of the last write.
    fn position(&self) -> Position {
        Position::default()
    }

    /// Prepares a sync that may run on another thread, beside later writes and up to [`SYNCS_MAX`] syncs in all. The writes so
    /// far are on stable storage once this sync **and all that were prepared earlier** have succeeded.
    fn prepare_sync(&self) -> Result<PreparedSync, Error> {
        self.write(WriteSet::default(), Durability::Synced)?;
        Ok(Box::new(|| Ok(())))
    }

    /// Encrypts a block ahead of its write, if the store is encrypted and that is worthwhile. The result is valid in every
    /// generation of the group.
    fn encrypt_block(&self, _space: Keyspace, _index: u64, _block: &[u8]) -> Option<Bytes> {
        None
    }

    /// The bytes of [large](LARGE_BLOCK_BYTES) blocks from which a write would now use the value log.
    fn bulk_bytes_min(&self) -> usize {
        usize::MAX
    }

    /// Appends to the value log those of the blocks that their write would. Any number of threads may call it, beside writes.
    fn store_blocks(&self, _blocks: Vec<NewBlock<'_>>) -> Result<(), Error> {
        Ok(())
    }

    /// The RocksDB engine behind this one, for what concerns its files.
    fn rocks(&self) -> Option<&rocks::RocksEngine> {
        None
    }

    /// Records that the store is synced up to a position, if the engine tracks that. The writer calls it after a
    /// synced write, once the callbacks have run.
    fn advance_sync_mark(&self, _synced: Position) -> Result<(), Error> {
        Ok(())
    }

    /// Reports the store's format version, when it is opened and once a raised version is durable.
    fn use_format(&self, _version: u32) {}

    /// Calls `read` with a view that does not change during the call.
    fn with_snapshot(&self, read: &mut dyn FnMut(&dyn View));

    /// The rows of a keyspace in `state`, in key order even if the store is encrypted.
    fn sorted_state(&self, space: Keyspace) -> Result<Box<dyn Cursor + '_>, Error> {
        Ok(self.scan(Table::State, &space.range(), Scan::Bulk))
    }

    /// Reclaims the space of all deleted rows of a table. May be slow and need temporary disk space.
    fn compact(&self, table: Table);

    /// Estimates the file bytes of the ranges and of the whole table.
    fn file_bytes(&self, table: Table, ranges: &[KeyRange]) -> (u64, u64);

    /// Deletes the files that hold only keys of the range, which must be permanently dead. This is cheap and
    /// needs no free space. Calls `write` with the changes that must be written first.
    fn drop_files(
        &self,
        table: Table,
        range: &KeyRange,
        write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<(), Error>;

    /// Compacts deleted ranges of small rows that take much space. The threshold is lower when the store is
    /// idle. May be slow.
    fn clean_rows(&self, _is_quiet: bool) {}

    /// Moves a batch of small blocks to the value log, if there is one and a batch is due. Calls `write` with
    /// changes that need a write of their own. Must run on the thread that cleans the value log.
    fn move_small_blocks(
        &self,
        _write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<MoveProgress, Error> {
        Ok(MoveProgress::Idle)
    }

    /// The temporary disk space that a compaction of the `blocks` table may need.
    fn compaction_bytes(&self) -> u64 {
        0
    }

    /// The temporary disk space that cleaning one segment of the value log may need.
    fn cleaning_bytes(&self) -> u64 {
        0
    }

    /// Removes from all files these groups' blocks that were deleted before the call, and the deleted rows in these
    /// ranges of `kept`. Slow. Must run on the thread that cleans the value log.
    fn wipe(
        &self,
        _groups: GroupFilter,
        _relocated: &[KeyRange],
        _pause: &mut Pause<'_>,
    ) -> Result<(), Error> {
        Ok(())
    }

    /// Keeps `wipe` from overwriting the values that are opened from now on, while the pin is held.
    fn pin_values(&self) -> Option<ValuePin> {
        None
    }

    /// Makes the next `find_lost_values` verify the values that share a file with this corrupt block.
    fn recheck_neighbors(&self, _key: &[u8]) {}

    /// Visits the keys of the blocks in value log files that were found missing or truncated since the last
    /// call, and of the corrupt blocks in doubtful files.
    fn find_lost_values(&self, _visit: &mut dyn FnMut(&[u8])) -> Result<(), Error> {
        Ok(())
    }

    /// Returns once every volatile value written so far is on stable storage. May be slow, but blocks no
    /// other caller.
    fn sync_values(&self) -> Result<(), Error>;

    /// The free bytes on the file system. Called often, so it must be cheap.
    fn disk_free(&self) -> Result<u64, Error>;

    fn disk_usage(&self) -> Result<DiskUsage, Error>;
}

/// Identifies a write. A later one has a higher position.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Position(pub(crate) u64);

/// Blocks until the disk has answered.
pub(crate) type PreparedSync = Box<dyn FnOnce() -> Result<(), Error> + Send>;

/// Called between the steps of slow background work, to wait at least this long. An error ends the work.
pub(crate) type Pause<'a> = dyn FnMut(Duration) -> Result<(), Error> + 'a;

/// How soon [`Engine::move_small_blocks`] should be called again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum MoveProgress {
    /// Another batch is due. The disk took this long for the last write of a move.
    Behind(Duration),
    /// No batch is due, or the disk is too full.
    Idle,
}

/// A value that can be read in parts.
pub(crate) enum Value {
    /// The whole value, in memory.
    Whole(Bytes),
    /// A value in a segment, which stays readable while this is held.
    InSegment(Arc<Segment>, ValuePointer),
    /// Likewise, and encrypted.
    Encrypted(Arc<Segment>, ValuePointer, Arc<Frames>),
}

impl Value {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Whole(value) => value.len(),
            Self::InSegment(_, place) => place.len as usize,
            Self::Encrypted(_, _, frames) => frames.len(),
        }
    }

    /// Where the value is, if the same block in another generation may [point there too](Operation::Link).
    pub(crate) fn linkable_place(&self) -> Option<ValuePointer> {
        let (segment, place) = match self {
            Self::InSegment(segment, place) => (segment, place),
            Self::Encrypted(segment, place, frames) if frames.is_linkable() => (segment, place),
            Self::Whole(_) | Self::Encrypted(..) => return None,
        };
        // A deleted file stays readable only until the process ends.
        (!segment.is_retired() && !segment.is_deleted()).then_some(*place)
    }

    /// Reads a part of the value. Returns `None` if the range is out of bounds, or fails authentication.
    pub(crate) fn part(&self, from: usize, len: usize) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Whole(value) => {
                let end = from.checked_add(len).filter(|end| *end <= value.len());
                Ok(end.map(|end| value.slice(from..end)))
            }
            Self::InSegment(segment, place) => read_part(segment, *place, from, len),
            Self::Encrypted(segment, place, frames) => {
                let part = frames.part(from, len, |from, len| read_part(segment, *place, from, len))?;
                Ok(part.map(Bytes::from))
            }
        }
    }
}

fn read_part(
    segment: &Segment,
    place: ValuePointer,
    from: usize,
    len: usize,
) -> Result<Option<Bytes>, Error> {
    let Some(part) = place.part(from, len) else { return Ok(None) };
    match segment.read_part(place, part) {
        Ok(bytes) => Ok(Some(bytes)),
        // The file is truncated: treat the value as ending there.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(Error::Engine(format!("value segment {}: {error}", place.segment))),
    }
}

/// Which way a cursor goes and how much it reads ahead.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Scan {
    /// From the first key up; for a few rows.
    Forward,
    /// From the first key up, reading far ahead; for bulk.
    Bulk,
    /// From the last key down.
    Backward,
}

/// A key and its value.
pub(crate) type Row<'a> = (&'a [u8], &'a [u8]);

/// A position in a table.
pub(crate) trait Cursor {
    /// The next row, or `None` at the end of the range.
    fn next(&mut self) -> Result<Option<Row<'_>>, Error>;
}

/// The point at which a write is reported as complete.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Durability {
    /// Once it is ordered after every earlier write. A machine crash may lose it and all later writes, but
    /// the surviving writes are always a prefix.
    Ordered,
    /// Once it is on stable storage, together with everything before it.
    Synced,
}

/// Used and free disk space.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DiskUsage {
    /// Bytes of the store's files.
    pub used: u64,
    /// Bytes on its file system that are available to this process.
    pub free: u64,
    /// Size of its file system.
    pub total: u64,
}

/// An atomic batch at the level of tables and keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteSet {
    pub(crate) operations: Vec<Operation>,
    pub(crate) bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum Operation {
    Put {
        table: Table,
        key: Bytes,
        value: Bytes,
        keep: ValueDurability,
        /// Whether the value is from [`Engine::encrypt_block`].
        is_encrypted: bool,
        /// Set once a block is in the value log.
        stored: Option<StoredValue>,
    },
    Delete {
        table: Table,
        key: Bytes,
    },
    DeleteRange {
        table: Table,
        range: KeyRange,
    },
    /// Repoints a value of `blocks` to its copy, unless it was removed since it was copied. This reads the
    /// written state, so it must not share a set with operations that remove values.
    Move {
        key: Vec<u8>,
        from: ValuePointer,
        to: ValuePointer,
    },
    /// Replaces a row of `blocks` by a pointer to its copy, if the row still has this value. It must not share a set
    /// with other kinds of operations.
    MoveInline {
        key: Bytes,
        value: Bytes,
        to: ValuePointer,
    },
    /// Points an unused key of `blocks` to the value at `place`, if `source` still points there. So a value without a
    /// pointer never gets one again. The same restriction applies as to `Move`.
    Link {
        key: Vec<u8>,
        source: Vec<u8>,
        place: ValuePointer,
    },
}

/// The sizes of the [large](LARGE_BLOCK_BYTES) durable blocks of a write.
#[derive(Clone, Copy, Default)]
pub(crate) struct LargeBlocks {
    pub(crate) bytes: usize,
    pub(crate) largest: usize,
}

impl LargeBlocks {
    pub(crate) fn add(&mut self, other: Self) {
        (self.bytes, self.largest) = (self.bytes + other.bytes, self.largest.max(other.largest));
    }
}

/// The value of a log entry's block.
pub(crate) struct BlockValue {
    pub(crate) bytes: Bytes,
    pub(crate) keep: ValueDurability,
    pub(crate) is_encrypted: bool,
    pub(crate) stored: Option<StoredValue>,
}

/// A block that may go to the value log before its row is written.
pub(crate) struct NewBlock<'a> {
    pub(crate) group: GroupFilter,
    pub(crate) bytes: &'a [u8],
    pub(crate) keep: ValueDurability,
    /// Whether it is from [`Engine::encrypt_block`].
    pub(crate) is_encrypted: bool,
    /// Receives its place.
    pub(crate) stored: &'a mut Option<StoredValue>,
}

/// How a value survives a machine crash.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ValueDurability {
    /// The value survives if its write does.
    Durable,
    /// Until `Engine::sync_values`, the value may be lost while its row survives. Reading it is then an
    /// error. Used for the log entries of unsynced groups.
    Volatile,
}

impl WriteSet {
    /// Appends the operations of another set.
    pub(crate) fn extend(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.operations.extend(other.operations);
    }

    pub(crate) fn put(&mut self, table: Table, key: impl Into<Bytes>, value: Bytes) {
        let (key, keep) = (key.into(), ValueDurability::Durable);
        self.bytes += key.len() + value.len() + 16;
        self.operations.push(Operation::Put { table, key, value, keep, is_encrypted: false, stored: None });
    }

    pub(crate) fn put_block(&mut self, key: Vec<u8>, block: BlockValue) {
        let (table, BlockValue { bytes: value, keep, is_encrypted, stored }) = (Table::Blocks, block);
        self.bytes += key.len() + value.len() + 16;
        self.operations.push(Operation::Put { table, key: key.into(), value, keep, is_encrypted, stored });
    }

    pub(crate) fn link(&mut self, key: Vec<u8>, source: Vec<u8>, place: ValuePointer) {
        self.bytes += key.len() + size_of::<ValuePointer>() + 16;
        self.operations.push(Operation::Link { key, source, place });
    }

    pub(crate) fn delete(&mut self, table: Table, key: impl Into<Bytes>) {
        let key = key.into();
        self.bytes += key.len() + 16;
        self.operations.push(Operation::Delete { table, key });
    }

    pub(crate) fn delete_range(&mut self, table: Table, range: KeyRange) {
        self.bytes += range.from.len() + range.to.len() + 16;
        self.operations.push(Operation::DeleteRange { table, range });
    }

    /// Deletes the numbered keys in `from..to`.
    pub(crate) fn delete_numbered(&mut self, table: Table, from: u64, to: u64, key: impl Fn(u64) -> Vec<u8>) {
        if to.saturating_sub(from) <= SINGLE_DELETES_MAX {
            for number in from..to {
                self.delete(table, key(number));
            }
        } else {
            self.delete_range(table, KeyRange { from: key(from), to: key(to) });
        }
    }

    pub(crate) fn large_blocks(&self) -> LargeBlocks {
        let mut blocks = LargeBlocks::default();
        for operation in &self.operations {
            if let Operation::Put { table: Table::Blocks, value, keep: ValueDurability::Durable, .. } =
                operation
                && value.len() >= LARGE_BLOCK_BYTES
            {
                blocks.add(LargeBlocks { bytes: value.len(), largest: value.len() });
            }
        }
        blocks
    }

    pub(crate) fn has_only_moves(&self) -> bool {
        self.operations
            .iter()
            .all(|operation| matches!(operation, Operation::Move { .. } | Operation::MoveInline { .. }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }
}
