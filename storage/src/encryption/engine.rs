//! The engine that encrypts the rows of another one.
//!
//! A row that fails authentication is returned as [`CORRUPT`], so callers deal with it as with any row that fails its
//! checksum: a cursor continues behind it, and the finding names the record. Only a block that is read by its key
//! fails with an error, like one whose segment is missing.

use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::Bytes;

use super::frames::HEADER_BYTES;
use super::rows::{RowCodec, STATE_PREFIX_BYTES, is_encrypted};
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::engine::rocks::{RocksEngine, block_error};
use crate::engine::{
    Cursor, DiskUsage, Durability, Engine, MoveProgress, NewBlock, Pause, Position, PreparedSync, Row, Scan,
    Value, View, WriteSet,
};
use crate::error::Error;
use crate::gc::group_filter::GroupFilter;
use crate::values::ValuePin;

/// Too short to hold a checksum, and not empty, so no table accepts it.
const CORRUPT: Bytes = Bytes::from_static(&[0]);

type Write<'a> = dyn FnMut(WriteSet) -> Result<(), Error> + 'a;

/// An engine, or a snapshot of one, whose rows are encrypted.
pub(super) struct Encrypted<V> {
    pub(super) inner: V,
    pub(super) codec: Arc<RowCodec>,
}

impl<V> Encrypted<V> {
    fn decrypted(
        &self,
        table: Table,
        stored_key: &[u8],
        stored: Option<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        let Some(stored) = stored else { return Ok(None) };
        match self.codec.decrypt(table, stored_key, &stored) {
            Some(row) => Ok(Some(row.value)),
            None if table == Table::Blocks => Err(block_error(stored_key, "it fails authentication".into())),
            None => Ok(Some(CORRUPT)),
        }
    }
}

impl<V: Deref<Target: View> + Send + Sync> View for Encrypted<V> {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if !is_encrypted(table) {
            return self.inner.read(table, key);
        }
        let key = self.codec.stored_key(table, key);
        self.decrypted(table, &key, self.inner.read(table, &key)?)
    }

    fn read_shared_block(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.decrypted(Table::Blocks, key, self.inner.read_shared_block(key)?)
    }

    fn open_value(&self, table: Table, key: &[u8]) -> Result<Option<Value>, Error> {
        if table != Table::Blocks {
            return Ok(self.read(table, key)?.map(Value::Whole));
        }
        let Some(stored) = self.inner.open_value(table, key)? else { return Ok(None) };
        let opened = match &stored {
            Value::InSegment(segment, place) => {
                let header = stored.part(0, HEADER_BYTES)?;
                let frames = header.and_then(|header| self.codec.block_frames(key, &header, stored.len()));
                frames.map(|frames| Value::Encrypted(Arc::clone(segment), *place, Arc::new(frames)))
            }
            Value::Whole(stored) => self.codec.decrypt(table, key, stored).map(|row| Value::Whole(row.value)),
            Value::Encrypted(..) => unreachable!("an engine is wrapped only once"),
        };
        Ok(Some(opened.unwrap_or(Value::Whole(CORRUPT))))
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        if !is_encrypted(table) {
            return self.inner.scan(table, range, how);
        }
        let rows = self.inner.scan(table, &self.codec.stored_range(table, range), how);
        Box::new(DecryptingCursor { rows, table, codec: &self.codec, key: Vec::new(), value: Bytes::new() })
    }

    fn narrow_to(&self, space: Keyspace) -> Result<(), Error> {
        self.inner.narrow_to(space)
    }
}

impl Engine for Encrypted<Arc<dyn Engine>> {
    fn write(&self, mut set: WriteSet, durability: Durability) -> Result<(), Error> {
        self.codec.encrypt(&mut set)?;
        self.inner.write(set, durability)
    }

    fn write_before_sync(&self, mut set: WriteSet) -> Result<(), Error> {
        self.codec.encrypt(&mut set)?;
        self.inner.write_before_sync(set)
    }

    fn encrypt_block(&self, space: Keyspace, index: u64, block: &[u8]) -> Option<Bytes> {
        self.codec.encrypt_block(space, index, block)
    }

    fn store_blocks(&self, mut blocks: Vec<NewBlock<'_>>) -> Result<(), Error> {
        // The others are encrypted with their write.
        blocks.retain(|block| block.is_encrypted);
        self.inner.store_blocks(blocks)
    }

    fn with_snapshot(&self, read: &mut dyn FnMut(&dyn View)) {
        self.inner.with_snapshot(&mut |inner| read(&Encrypted { inner, codec: Arc::clone(&self.codec) }));
    }

    fn use_format(&self, version: u32) {
        self.codec.use_format(version);
    }

    fn sorted_state(&self, space: Keyspace) -> Result<Box<dyn Cursor + '_>, Error> {
        Ok(Box::new(SortedCursor::read(&mut *self.scan(Table::State, &space.range(), Scan::Bulk))?))
    }

    fn find_lost_values(&self, visit: &mut dyn FnMut(&[u8])) -> Result<(), Error> {
        let is_intact = |key: &[u8], stored: &[u8]| self.codec.decrypt(Table::Blocks, key, stored).is_some();
        self.rocks().map_or(Ok(()), |rocks| rocks.visit_lost_values(&is_intact, visit))
    }

    // The remaining methods concern files, or ranges of whole keyspaces and numbered keys.

    fn rocks(&self) -> Option<&RocksEngine> {
        self.inner.rocks()
    }

    fn bulk_bytes_min(&self) -> usize {
        self.inner.bulk_bytes_min()
    }

    fn position(&self) -> Position {
        self.inner.position()
    }

    fn prepare_sync(&self) -> Result<PreparedSync, Error> {
        self.inner.prepare_sync()
    }

    fn advance_sync_mark(&self, synced: Position) -> Result<(), Error> {
        self.inner.advance_sync_mark(synced)
    }

    fn compact(&self, table: Table) {
        self.inner.compact(table);
    }

    fn file_bytes(&self, table: Table, ranges: &[KeyRange]) -> (u64, u64) {
        self.inner.file_bytes(table, ranges)
    }

    fn drop_files(&self, table: Table, range: &KeyRange, write: &mut Write<'_>) -> Result<(), Error> {
        self.inner.drop_files(table, range, write)
    }

    fn clean_rows(&self, is_quiet: bool) {
        self.inner.clean_rows(is_quiet);
    }

    fn move_small_blocks(&self, write: &mut Write<'_>) -> Result<MoveProgress, Error> {
        self.inner.move_small_blocks(write)
    }

    fn compaction_bytes(&self) -> u64 {
        self.inner.compaction_bytes()
    }

    fn wipe(&self, groups: GroupFilter, relocated: &[KeyRange], pause: &mut Pause<'_>) -> Result<(), Error> {
        self.inner.wipe(groups, relocated, pause)
    }

    fn pin_values(&self) -> Option<ValuePin> {
        self.inner.pin_values()
    }

    fn cleaning_bytes(&self) -> u64 {
        self.inner.cleaning_bytes()
    }

    fn recheck_neighbors(&self, key: &[u8]) {
        self.inner.recheck_neighbors(key);
    }

    fn sync_values(&self) -> Result<(), Error> {
        self.inner.sync_values()
    }

    fn disk_free(&self) -> Result<u64, Error> {
        self.inner.disk_free()
    }

    fn disk_usage(&self) -> Result<DiskUsage, Error> {
        self.inner.disk_usage()
    }
}

struct DecryptingCursor<'a> {
    rows: Box<dyn Cursor + 'a>,
    table: Table,
    codec: &'a RowCodec,
    key: Vec<u8>,
    value: Bytes,
}

impl Cursor for DecryptingCursor<'_> {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        let Some((key, stored)) = self.rows.next()? else { return Ok(None) };
        // Returns the previous buffer to the pool first.
        self.value = CORRUPT;
        let Some(row) = self.codec.decrypt(self.table, key, stored) else {
            return Ok(Some((key, &self.value)));
        };
        self.value = row.value;
        if row.name.is_empty() {
            return Ok(Some((key, &self.value)));
        }
        self.key.clear();
        self.key.extend_from_slice(&key[..STATE_PREFIX_BYTES]);
        self.key.extend_from_slice(&row.name);
        Ok(Some((&self.key, &self.value)))
    }
}

/// Rows that were read into memory and sorted by key. Their state machine is about to take more than that.
struct SortedCursor {
    /// Each key, followed by its value.
    bytes: Vec<u8>,
    /// The range of each key, and the end of its value.
    rows: std::vec::IntoIter<(Range<usize>, usize)>,
}

impl SortedCursor {
    fn read(cursor: &mut dyn Cursor) -> Result<Self, Error> {
        let (mut bytes, mut rows) = (Vec::new(), Vec::new());
        while let Some((key, value)) = cursor.next()? {
            let start = bytes.len();
            bytes.extend_from_slice(key);
            bytes.extend_from_slice(value);
            rows.push((start..start + key.len(), bytes.len()));
        }
        rows.sort_unstable_by_key(|(key, _)| &bytes[key.clone()]);
        Ok(Self { bytes, rows: rows.into_iter() })
    }
}

impl Cursor for SortedCursor {
    fn next(&mut self) -> Result<Option<Row<'_>>, Error> {
        Ok(self.rows.next().map(|(key, end)| (&self.bytes[key.clone()], &self.bytes[key.end..end])))
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::{GroupId, Seq};

    use super::*;
    use crate::encryption::Cipher;
    use crate::encryption::frames::DataKey;
    use crate::engine::memory::{MemEngine, MemoryDisk};
    use crate::options::Options;
    use crate::repair::{Finding, Item, VerifyPosition};
    use crate::storage::Storage;
    use crate::write::batch::Batch;

    const GROUP: GroupId = GroupId(16);

    fn open(disk: &MemoryDisk) -> Arc<Storage> {
        let codec = Arc::new(RowCodec::new(DataKey::new(&[7; 32]), Cipher::ChaCha, Arc::default()));
        let inner: Arc<dyn Engine> = Arc::new(MemEngine::open(disk));
        let engine = Arc::new(Encrypted { inner, codec });
        Storage::start(engine, &Options::default(), Arc::default(), None, Some(disk.clone())).unwrap()
    }

    fn put_subjects(storage: &Storage) {
        let mut batch = Batch::new();
        for kind in 1..=3 {
            batch.put_state(GROUP, kind, b"", b"unnamed");
            (0..20).for_each(|number| batch.put_state(GROUP, kind, &[b's', number], &[number]));
        }
        storage.write(batch, Durability::Synced).unwrap();
    }

    /// Verifies one row per step. Returns the number of steps and the findings.
    fn verify(storage: &Storage) -> (usize, Vec<Finding>) {
        let (mut next, mut steps, mut corrupt) = (Some(VerifyPosition::default()), 0, Vec::new());
        while let Some(from) = next {
            let step = storage.verify(GROUP, from, 1).unwrap();
            corrupt.extend(step.corrupt);
            (next, steps) = (step.next, steps + 1);
            assert!(steps < 100, "the verification loops");
        }
        (steps, corrupt)
    }

    #[test]
    fn state_rows_are_found_deleted_and_listed_in_order_by_their_real_keys() {
        let storage = open(&MemoryDisk::new());
        put_subjects(&storage);
        let mut batch = Batch::new();
        batch.delete_state_rows(GROUP, 2);
        batch.delete_state(GROUP, 1, b"s\x05");
        storage.write(batch, Durability::Ordered).unwrap();

        let mut rows = Vec::new();
        storage.state_rows(GROUP, &mut |kind, key, _| rows.push((kind, key.to_vec()))).unwrap();

        assert!(rows.is_sorted() && rows.len() == 41, "{rows:?}");
        assert!(rows.contains(&(3, b"s\x05".to_vec())) && !rows.contains(&(1, b"s\x05".to_vec())));
        assert_eq!(storage.state_row(GROUP, 3, b"s\x05").unwrap().unwrap(), [5][..]);
        assert_eq!(storage.state_row(GROUP, 3, b"").unwrap().unwrap(), "unnamed");
        assert_eq!(storage.state_row(GROUP, 2, b"s\x05").unwrap(), None);
    }

    #[test]
    fn a_verification_visits_each_hashed_row_once_and_finds_one_that_fails_authentication() {
        for position in (0..20).map(|number| number * 7919) {
            let disk = MemoryDisk::new();
            let storage = open(&disk);
            put_subjects(&storage);
            assert_eq!(verify(&storage), (63, Vec::new()));

            assert!(disk.flip_bit(Table::State, position));

            assert_eq!(verify(&storage).1, [Finding::new(Item::Rows(Table::State), None)]);
            assert!(matches!(storage.state_rows(GROUP, &mut |_, _, _| {}), Err(Error::Corruption { .. })));
        }
    }

    #[test]
    fn a_relocated_record_that_fails_authentication_is_a_finding_of_its_own() {
        let disk = MemoryDisk::new();
        let storage = open(&disk);
        let record = levee_protocol::record::RecordRef {
            timestamp: levee_protocol::time::Timestamp(1),
            subject: b"s",
            header: b"",
            payload: b"p",
        };
        let mut batch = Batch::new();
        batch.put(GROUP, Table::Kept, &9_u64.to_be_bytes(), &crate::gc::relocated::encode(record));
        storage.write(batch, Durability::Synced).unwrap();
        assert_eq!(verify(&storage).1, []);

        assert!(disk.flip_bit(Table::Kept, 100));

        assert_eq!(verify(&storage).1, [Finding::new(Item::Record(Seq(9)), Some((Seq(9), Seq(9))))]);
    }
}
