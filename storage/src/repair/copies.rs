//! Serves good copies to other replicas.
//!
//! A block has the same log index and the same bytes on every replica. But each replica cleans on its own, so
//! one may have the block where another has only its live records, or has dropped it.

use bytes::Bytes;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::{Block, compressed};

use crate::blocks::block_row::BlockRow;
use crate::engine::Scan;
use crate::engine::keys::{self, KeyRange, Table};
use crate::error::Error;
use crate::gc::relocated;
use crate::log::entry_row::{EntryRow, has_valid_checksum};
use crate::repair::findings::Source;
use crate::repair::stored::StoredGroup;
use crate::repair::{Finding, Item};
use crate::storage::Storage;

/// The description of a corrupt item, by which a copy is found and verified.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Wanted {
    /// The item.
    pub item: Item,
    /// The first and last sequence that it holds as of the last checkpoint.
    pub sequences: Option<(Seq, Seq)>,
    /// The size of a block; otherwise 0.
    pub size: u32,
    /// The checksum of a block; otherwise 0.
    pub checksum: u32,
}

/// A replica's response to a request for an item.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Offer {
    /// The item itself.
    Copy(Bytes),
    /// The replica has dropped the item. These records of it are still live there.
    Records(Vec<(Seq, Bytes)>),
    /// The replica's copy is corrupt too.
    Corrupt,
    /// The replica has not received the item, or has not checkpointed it.
    Missing,
}

impl Wanted {
    pub(crate) fn of_row(row: &BlockRow) -> Self {
        let sequences = Some((Seq(row.first_seq), Seq(row.last_seq())));
        Self { item: Item::Block(row.log_index), sequences, size: row.size, checksum: row.checksum }
    }

    pub(super) fn of_entry(row: &EntryRow<'_>) -> Self {
        Self { item: Item::Block(row.id.index), sequences: None, size: row.size, checksum: row.checksum }
    }

    /// Describes a relocated record.
    #[must_use]
    pub fn of_record(seq: Seq) -> Self {
        Self { item: Item::Record(seq), sequences: Some((seq, seq)), size: 0, checksum: 0 }
    }

    /// Whether these bytes are an intact copy of the item.
    #[must_use]
    pub fn accepts(&self, value: &Bytes) -> bool {
        match self.item {
            Item::Block(_) => {
                value.len() == self.size as usize
                    && value.ends_with(&self.checksum.to_le_bytes())
                    && has_valid_checksum(value)
            }
            Item::Record(seq) => relocated::decode(seq, value).is_some(),
            Item::Rows(_) => false,
        }
    }

    pub(super) fn is_same_value(&self, other: &Self) -> bool {
        (self.item, self.size, self.checksum) == (other.item, other.size, other.checksum)
    }

    pub(super) fn first_seq(&self) -> u64 {
        self.sequences.map_or(0, |(first, _)| first.0)
    }
}

impl Offer {
    /// The bytes of the values that it carries.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Copy(value) => value.len(),
            Self::Records(records) => records.iter().map(|(_, record)| record.len()).sum(),
            Self::Corrupt | Self::Missing => 0,
        }
    }
}

impl Storage {
    /// Looks up the items in order, until the offers hold `bytes_max`. Records the corruption that it meets.
    pub fn offer(&self, group: GroupId, wanted: &[Wanted], bytes_max: usize) -> Result<Vec<Offer>, Error> {
        let stored = StoredGroup::load(self.engine(), group).inspect_err(|error| self.report(error))?;
        let (mut offers, mut bytes) = (Vec::new(), 0);
        for wanted in wanted {
            let offer = self.offer_one(&stored, wanted).inspect_err(|error| self.report(error))?;
            bytes += offer.bytes();
            offers.push(offer);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(offers)
    }

    fn offer_one(&self, stored: &StoredGroup<'_>, wanted: &Wanted) -> Result<Offer, Error> {
        if let Some(copy) = self.good_copy(stored, wanted) {
            return Ok(Offer::Copy(copy));
        }
        if stored.needs(wanted)? {
            return Ok(self.corrupt_too(stored, wanted));
        }
        match wanted.item {
            Item::Block(index) if index < stored.meta.next_index => self.offer_records(stored, wanted),
            Item::Record(seq) if seq.0 <= stored.meta.last_seq => self.offer_from_block(stored, seq),
            Item::Block(_) | Item::Record(_) | Item::Rows(_) => Ok(Offer::Missing),
        }
    }

    fn good_copy(&self, stored: &StoredGroup<'_>, wanted: &Wanted) -> Option<Bytes> {
        stored.read(wanted).or_else(|| self.copy_in_memory(stored, wanted))
    }

    /// A good copy of a block from the block cache or the log's tail.
    pub(super) fn copy_in_memory(&self, stored: &StoredGroup<'_>, wanted: &Wanted) -> Option<Bytes> {
        let Item::Block(index) = wanted.item else { return None };
        let cached = self.cache().find(stored.space, index).map(|block| block.as_bytes().clone());
        let in_tail = || self.opened_group(stored.space.group)?.tail_block(index);
        cached.or_else(in_tail).filter(|block| wanted.accepts(block))
    }

    fn corrupt_too(&self, stored: &StoredGroup<'_>, wanted: &Wanted) -> Offer {
        self.recorded().add(stored.space.group, Finding::new(wanted.item, None), Source::Read);
        Offer::Corrupt
    }

    /// The relocated records of a block that was dropped.
    fn offer_records(&self, stored: &StoredGroup<'_>, wanted: &Wanted) -> Result<Offer, Error> {
        let Some((first, last)) = wanted.sequences.filter(|(first, last)| first <= last) else {
            return Ok(Offer::Records(Vec::new()));
        };
        // Bounds the response, whatever range the request names. A record at most doubles when it is relocated, and
        // the size may be that of a compressed block.
        let mut bytes_left = (wanted.size as usize).max(compressed::PLAIN_BYTES_MAX) * 2;
        let space = stored.space;
        let range = KeyRange { from: space.numbered(first.0), to: space.numbered(last.0.saturating_add(1)) };
        let mut rows = stored.engine.scan(Table::Kept, &range, Scan::Forward);
        let mut records = Vec::new();
        while bytes_left > 0
            && let Some((key, value)) = rows.next()?
        {
            let seq = Seq(keys::trailing_number(key).unwrap_or(0));
            let (record, value) = (Wanted::of_record(seq), Bytes::copy_from_slice(value));
            if !record.accepts(&value) {
                return Ok(self.corrupt_too(stored, &record));
            }
            bytes_left = bytes_left.saturating_sub(value.len());
            records.push((seq, value));
        }
        Ok(Offer::Records(records))
    }

    /// A record that the other replica has relocated and this one has not.
    fn offer_from_block(&self, stored: &StoredGroup<'_>, seq: Seq) -> Result<Offer, Error> {
        let Some(row) = stored.row_containing(seq)? else { return Ok(Offer::Records(Vec::new())) };
        let wanted = Wanted::of_row(&row);
        match self.good_copy(stored, &wanted).map(Block::parse_compared) {
            Some(Ok(block)) => Ok(Offer::Copy(relocated::encode(block.record(row.position(seq.0))))),
            Some(Err(_)) | None => Ok(self.corrupt_too(stored, &wanted)),
        }
    }
}
