//! A group's blocks and relocated records as the disk has them, without caches and without opening the group.

use bytes::Bytes;
use levee_protocol::ids::{GroupId, Seq};

use crate::blocks::block_index::{TAG_ROW, decode_row};
use crate::blocks::block_row::BlockRow;
use crate::blocks::index_records::Meta;
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Engine, Scan};
use crate::error::Error;
use crate::log::entry_row::{EntryRow, kind};
use crate::log::group::Group;
use crate::repair::{Item, Wanted};

/// The rows that a search steps through before it bisects. Neighboring blocks are often lost together.
const STEPS_MAX: usize = 8;

pub(super) struct StoredGroup<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) space: Keyspace,
    /// The first index in the log.
    pub(super) first_index: u64,
    pub(super) meta: Meta,
}

impl<'a> StoredGroup<'a> {
    /// A group that the store lacks is empty.
    pub(super) fn load(engine: &'a dyn Engine, group: GroupId) -> Result<Self, Error> {
        let group = Group::load(engine, group)?;
        let (space, first_index) = (group.space(), group.log.read().first_index());
        Ok(Self { engine, space, first_index, meta: Meta::load(engine, space)? })
    }

    /// Describes a block or record. Returns `None` if neither the log nor the last checkpoint needs it. No row
    /// before the sequence `from` is of this block.
    pub(super) fn describe(&self, item: Item, from: u64) -> Result<Option<Wanted>, Error> {
        match item {
            Item::Block(index) => match self.row_of_block(index, from)? {
                Some(row) => Ok(Some(Wanted::of_row(&row))),
                None => self.describe_entry(index),
            },
            Item::Record(seq) => {
                let row = self.engine.read(Table::Kept, &self.space.numbered(seq.0))?;
                Ok(row.map(|_| Wanted::of_record(seq)))
            }
            Item::Rows(_) => Ok(None),
        }
    }

    /// Whether the item is still needed as it was described.
    pub(super) fn needs(&self, wanted: &Wanted) -> Result<bool, Error> {
        let now = self.describe(wanted.item, wanted.first_seq())?;
        Ok(now.is_some_and(|now| now.is_same_value(wanted)))
    }

    fn describe_entry(&self, index: u64) -> Result<Option<Wanted>, Error> {
        let group = self.space.group;
        let Some(value) = self.engine.read(Table::Entries, &keys::entry(group, index))? else {
            return Ok(None);
        };
        let row = EntryRow::decode(group, index, &value)?;
        Ok((row.kind == kind::BLOCK).then(|| Wanted::of_entry(&row)))
    }

    /// Reads an item. Returns `None` if it is missing, unreadable or not the described value.
    pub(super) fn read(&self, wanted: &Wanted) -> Option<Bytes> {
        let (table, key) = self.key_of(wanted.item)?;
        self.engine.read(table, &key).ok()?.filter(|value| wanted.accepts(value))
    }

    pub(super) fn key_of(&self, item: Item) -> Option<(Table, Vec<u8>)> {
        match item {
            Item::Block(index) => Some((Table::Blocks, self.space.numbered(index))),
            Item::Record(seq) => Some((Table::Kept, self.space.numbered(seq.0))),
            Item::Rows(_) => None,
        }
    }

    /// The row whose block holds `seq`, live or dead.
    pub(super) fn row_containing(&self, seq: Seq) -> Result<Option<BlockRow>, Error> {
        if seq.0 < self.meta.floor || seq.0 > self.meta.last_seq {
            return Ok(None);
        }
        let range = self.row_range(self.meta.floor, seq.0);
        let mut rows = self.engine.scan(Table::BlockIndex, &range, Scan::Backward);
        let row = rows.next()?.map(|(key, value)| decode_row(self.space, key, value)).transpose()?;
        Ok(row.filter(|row| row.contains(seq.0)))
    }

    /// Rows are keyed by sequence, and their log indexes ascend with it.
    fn row_of_block(&self, index: u64, from: u64) -> Result<Option<BlockRow>, Error> {
        if index >= self.meta.next_index {
            return Ok(None);
        }
        let (mut low, mut high) = (from.max(self.meta.floor), self.meta.last_seq);
        let mut steps = 0;
        while low <= high {
            let at = if steps < STEPS_MAX { low } else { low.midpoint(high) };
            steps += 1;
            let mut rows = self.engine.scan(Table::BlockIndex, &self.row_range(at, high), Scan::Forward);
            match rows.next()?.map(|(key, value)| decode_row(self.space, key, value)).transpose()? {
                Some(row) if row.log_index == index => return Ok(Some(row)),
                Some(row) if row.log_index < index => low = row.next_seq(),
                _ if at == low => break,
                _ => high = at - 1,
            }
        }
        Ok(None)
    }

    fn row_range(&self, first: u64, last: u64) -> KeyRange {
        let to = self.space.tagged(TAG_ROW, last.saturating_add(1));
        KeyRange { from: self.space.tagged(TAG_ROW, first), to }
    }
}
