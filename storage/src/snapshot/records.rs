//! Rebuilds the records that the exporter has relocated from the importer's blocks, which may still hold them.
//!
//! An offer names only its first and last sequence, so the records between them are a guess. The digest decides.

use bytes::Bytes;
use levee_protocol::record::Block;

use super::parts::{Offer, Part, RECORDS_PART_BYTES, RowDigest, Section};
use crate::blocks::block_index::decode_row;
use crate::blocks::block_row::BlockRow;
use crate::engine::keys::{Keyspace, Table};
use crate::engine::{Cursor, Scan, View};
use crate::gc::relocated;

/// The bytes of blocks that one comparison reads for records. Few survivors in many blocks could otherwise outlast the
/// sender's timeout, and they are cheap to send.
const READ_BYTES_MAX: u64 = 256 << 20;

/// Walks through the blocks of a replica along the ascending offers of one comparison. What it cannot read counts as missing.
pub(super) struct BlockRecords<'a> {
    view: &'a dyn View,
    space: Keyspace,
    /// One cursor serves all offers, because each seek would step over the tombstones of relocated blocks again.
    rows: Option<Box<dyn Cursor + 'a>>,
    /// The row at the cursor; `None` at the end.
    row: Option<BlockRow>,
    /// The block of that row, once it is read.
    block: Option<Block>,
    read_bytes: u64,
}

impl<'a> BlockRecords<'a> {
    pub(super) fn new(view: &'a dyn View, space: Keyspace) -> Self {
        Self { view, space, rows: None, row: None, block: None, read_bytes: 0 }
    }

    /// The keys and values of the offered rows, if they are records that the blocks hold.
    pub(super) fn find(&mut self, offer: Offer) -> Option<Vec<(Vec<u8>, Bytes)>> {
        let Part { section: Section::Records, first, last } = offer.part else { return None };
        let mut records = self.live_from(first, last)?;
        if records.last()?.0 != last {
            records.extend(self.live_from(last, last)?);
        }
        // The exporter may have removed those in between.
        if !has_digest(&records, offer) && records.len() > 2 {
            records.drain(1..records.len() - 1);
        }
        has_digest(&records, offer)
            .then(|| records.into_iter().map(|(seq, value)| (self.space.numbered(seq), value)).collect())
    }

    /// The live records of one block in `first..=last`, as many as a part can have.
    fn live_from(&mut self, first: u64, last: u64) -> Option<Vec<(u64, Bytes)>> {
        self.advance_to(first)?;
        let row = self.row.as_ref().filter(|row| row.contains(first))?;
        if self.block.is_none() && self.read_bytes < READ_BYTES_MAX {
            self.read_bytes += u64::from(row.size);
            let bytes = self.view.read(Table::Blocks, &self.space.numbered(row.log_index)).ok().flatten();
            self.block =
                bytes.and_then(|bytes| Block::parse(bytes).ok()).filter(|block| row.describes(block));
        }
        let Some(block) = &self.block else {
            // Do not read it again for each of its records.
            self.next_row();
            return None;
        };
        let (mut records, mut bytes) = (Vec::new(), 0);
        for (seq, position) in row.live_from(first) {
            if seq > last || bytes >= RECORDS_PART_BYTES {
                break;
            }
            let value = relocated::encode(block.record(position));
            bytes += value.len();
            records.push((seq, value));
        }
        Some(records)
    }

    /// Moves to the first row that ends at or after `seq`, if there is one.
    fn advance_to(&mut self, seq: u64) -> Option<()> {
        if self.rows.is_none() {
            let (view, space) = (self.view, self.space);
            let rows = |first, last, how| {
                view.scan(Table::BlockIndex, &Part { section: Section::Index, first, last }.range(space), how)
            };
            let start = read_row(&mut *rows(0, seq, Scan::Backward), space).map_or(seq, |row| row.first_seq);
            self.rows = Some(rows(start, u64::MAX, Scan::Forward));
            self.next_row();
        }
        while self.row.as_ref()?.last_seq() < seq {
            self.next_row();
        }
        Some(())
    }

    fn next_row(&mut self) {
        self.row = self.rows.as_mut().and_then(|rows| read_row(&mut **rows, self.space));
        self.block = None;
    }
}

fn read_row(rows: &mut dyn Cursor, space: Keyspace) -> Option<BlockRow> {
    let (key, value) = rows.next().ok()??;
    decode_row(space, key, value).ok()
}

fn has_digest(records: &[(u64, Bytes)], offer: Offer) -> bool {
    let mut digest = RowDigest::new();
    records.iter().for_each(|(seq, value)| digest.add(*seq, value));
    digest.finish() == offer.digest
}
