//! Fills an import by difference with what the importer's disk already has.
//!
//! Nothing is taken because of its position. Rows are copied if they have the offered digest. A block is taken if its
//! bytes have the size and the checksum in the exporter's row, the test that every read and repair applies. So it does
//! not matter how the replica came by its data, or how that changes meanwhile.
//!
//! A block in the value log is not copied: the new generation gets a second pointer to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::chunks::{CHUNK_BYTES, refused};
use super::import::SnapshotWriter;
use super::parts::{Offer, Part, RowDigest, Section};
use super::records::BlockRecords;
use crate::blocks::block_index::{TAG_ROW, decode_row};
use crate::blocks::block_row::BlockRow;
use crate::engine::keys::{self, Keyspace, Table};
use crate::engine::{Scan, View, WriteSet};
use crate::error::Error;
use crate::log::entry_row::has_valid_checksum;
use crate::repair::Wanted;
use crate::values::ValuePointer;
use crate::write::job::Work;

/// No round of an export has more offers or blocks. Rejecting more bounds an importer's memory.
const UNRESOLVED_MAX: usize = 1 << 20;
/// No offered part has more bytes before its last row, so more mean that the local rows differ.
const PART_BYTES_MAX: usize = 64 << 10;
/// The maximum number of changes per write. The pointer of each block is looked up while other writes wait.
const CHANGES_PER_WRITE_MAX: usize = 1024;

/// What an import by difference has yet to find or receive.
#[derive(Default)]
pub(super) struct Unresolved {
    offers: Vec<Offer>,
    /// The rows of the new index whose blocks were not looked for yet.
    rows: Vec<BlockRow>,
    /// The blocks that were requested, by log index.
    requested: BTreeMap<u64, Wanted>,
}

impl Unresolved {
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn add_offer(&mut self, offer: Offer) -> Result<(), Error> {
        self.offers.push(offer);
        self.check_len()
    }

    /// Notes a row or block that enters the new generation.
    pub(super) fn add_row(
        &mut self,
        space: Keyspace,
        table: Table,
        key: &[u8],
        value: &Bytes,
    ) -> Result<(), Error> {
        if table == Table::BlockIndex && key.get(Keyspace::PREFIX_BYTES) == Some(&TAG_ROW) {
            self.rows.push(decode_row(space, key, value)?);
        } else if table == Table::Blocks {
            let requested = keys::trailing_number(key).and_then(|index| self.requested.remove(&index));
            if !requested.is_some_and(|requested| requested.accepts(value)) {
                return Err(refused("a block is not one that was requested"));
            }
        }
        self.check_len()
    }

    fn len(&self) -> usize {
        self.offers.len() + self.rows.len() + self.requested.len()
    }

    fn check_len(&self) -> Result<(), Error> {
        if self.len() > UNRESOLVED_MAX { Err(refused("too many parts are outstanding")) } else { Ok(()) }
    }
}

impl SnapshotWriter {
    /// Takes from this disk what it has of the offers and index rows since the last call, and returns the request for the
    /// rest. Blocks while it reads that, and until all of the import so far is synced.
    pub fn compare(&mut self) -> Result<Bytes, Error> {
        self.unless_failed(|writer| {
            let mut lacking = writer.reuse_rows()?;
            lacking.extend(writer.reuse_blocks()?);
            // A block of an unsynced log may not be durable yet, and the new generation is a checkpoint.
            writer.storage.engine().sync_values()?;
            writer.storage.run(None, Work::sync(), 0)?;
            Ok(Part::encode_all(&lacking).into())
        })
    }

    /// Returns the parts that are not on this disk.
    fn reuse_rows(&mut self) -> Result<Vec<Part>, Error> {
        let (space, mut set, mut lacking) = (self.space(), WriteSet::default(), Vec::new());
        let mut follows_lacking = false;
        let (storage, current) = (Arc::clone(&self.storage), self.group.space());
        let mut in_blocks = BlockRecords::new(storage.engine(), current);
        for offer in std::mem::take(&mut self.outstanding()?.offers) {
            let find = |source| Some((source, find_rows(self.storage.engine(), source, offer)?));
            let found = self.sources().find_map(find).or_else(|| Some((current, in_blocks.find(offer)?)));
            let Some((source, rows)) = found else {
                add_part(&mut lacking, offer.part, std::mem::replace(&mut follows_lacking, true));
                continue;
            };
            follows_lacking = false;
            for (key, value) in rows {
                let (table, key) = (offer.part.section.table(), space.key(&key[Keyspace::PREFIX_BYTES..]));
                self.outstanding()?.add_row(space, table, &key, &value)?;
                self.count_reused(source, value.len() as u64);
                set.put(table, key, value);
            }
            self.write_if_full(&mut set)?;
        }
        self.write(set)?;
        Ok(lacking)
    }

    /// Returns the blocks that are not on this disk.
    fn reuse_blocks(&mut self) -> Result<Vec<Part>, Error> {
        let rows = std::mem::take(&mut self.outstanding()?.rows);
        let (space, mut set, mut sources) = (self.space(), WriteSet::default(), Vec::new());
        for row in &rows {
            let found = self.find_block(row);
            sources.push(found.as_ref().map(|block| block.source));
            let key = space.numbered(row.log_index);
            match found {
                Some(LocalBlock { source, place: Some(place), .. }) => {
                    set.link(key, source.numbered(row.log_index), place);
                }
                Some(LocalBlock { bytes, place: None, .. }) => set.put(Table::Blocks, key, bytes),
                None => {}
            }
            self.write_if_full(&mut set)?;
        }
        self.write(set)?;
        let (mut lacking, mut lacking_end) = (Vec::new(), None);
        for (row, source) in rows.iter().zip(sources) {
            // A link is not written if cleaning has moved or dropped the block since it was read.
            let key = space.numbered(row.log_index);
            match source {
                Some(source) if self.storage.engine().open_value(Table::Blocks, &key)?.is_some() => {
                    self.count_reused(source, u64::from(row.size));
                }
                Some(_) | None => {
                    self.outstanding()?.requested.insert(row.log_index, Wanted::of_row(row));
                    let part = Part { section: Section::Blocks, first: row.first_seq, last: row.first_seq };
                    add_part(&mut lacking, part, lacking_end.replace(row.next_seq()) == Some(row.first_seq));
                }
            }
        }
        Ok(lacking)
    }

    fn find_block(&mut self, row: &BlockRow) -> Option<LocalBlock> {
        for source in self.sources() {
            match read_block(self.storage.engine(), source, row.log_index) {
                Ok(None) => {}
                Ok(Some(block)) if Wanted::of_row(row).accepts(&block.bytes) => return Some(block),
                Ok(Some(block)) if has_valid_checksum(&block.bytes) => self.tally.diverged_blocks += 1,
                Ok(Some(_)) | Err(_) => self.tally.corrupt_blocks += 1,
            }
        }
        None
    }

    /// The interrupted import comes first, because it may have blocks that need no second copy where the replica's do.
    fn sources(&self) -> impl Iterator<Item = Keyspace> + use<> {
        let current = self.group.space();
        let previous = self.partial.previous.map(|generation| Keyspace { generation, ..current });
        previous.into_iter().chain([current])
    }

    fn outstanding(&mut self) -> Result<&mut Unresolved, Error> {
        self.unresolved.as_mut().ok_or_else(|| refused("a whole snapshot has nothing to compare"))
    }

    fn count_reused(&mut self, source: Keyspace, bytes: u64) {
        self.rows += 1;
        self.tally.reused_bytes += bytes;
        if self.partial.previous == Some(source.generation) {
            self.tally.resumed_bytes += bytes;
        }
    }

    fn write_if_full(&mut self, set: &mut WriteSet) -> Result<(), Error> {
        let is_full = set.bytes >= CHUNK_BYTES || set.operations.len() >= CHANGES_PER_WRITE_MAX;
        if is_full { self.write(std::mem::take(set)) } else { Ok(()) }
    }

    fn write(&mut self, set: WriteSet) -> Result<(), Error> {
        if set.is_empty() {
            return Ok(());
        }
        let bytes = set.bytes;
        self.admit(bytes as u64)?;
        self.storage.run(Some(Arc::clone(&self.group)), Work::Moves(set), bytes)
    }
}

/// A block on this disk.
struct LocalBlock {
    source: Keyspace,
    /// Not verified. Empty if the value is truncated or fails authentication.
    bytes: Bytes,
    /// Where these bytes are, if another key may point there too.
    place: Option<ValuePointer>,
}

fn read_block(view: &dyn View, source: Keyspace, index: u64) -> Result<Option<LocalBlock>, Error> {
    let Some(value) = view.open_value(Table::Blocks, &source.numbered(index))? else { return Ok(None) };
    let bytes = value.part(0, value.len())?.unwrap_or_default();
    Ok(Some(LocalBlock { source, bytes, place: value.linkable_place() }))
}

/// The keys and values of the offered rows, if `source` has exactly those in their range.
fn find_rows(view: &dyn View, source: Keyspace, offer: Offer) -> Option<Vec<(Vec<u8>, Bytes)>> {
    let (mut rows, mut bytes, mut digest) = (Vec::new(), 0, RowDigest::new());
    let mut cursor = view.scan(offer.part.section.table(), &offer.part.range(source), Scan::Forward);
    while let Some((key, value)) = cursor.next().ok()? {
        if bytes > PART_BYTES_MAX {
            return None;
        }
        bytes += key.len() + value.len();
        digest.add(keys::trailing_number(key)?, value);
        rows.push((key.to_vec(), Bytes::copy_from_slice(value)));
    }
    (digest.finish() == offer.digest).then_some(rows)
}

/// Extends the last part if the export has no row between the two.
fn add_part(parts: &mut Vec<Part>, part: Part, is_adjacent: bool) {
    match parts.last_mut() {
        Some(last) if is_adjacent && last.section == part.section => last.last = part.last,
        _ => parts.push(part),
    }
}
