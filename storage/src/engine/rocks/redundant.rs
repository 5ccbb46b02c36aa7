//! A second copy of the rows that no peer can give back: node rows, votes, and where each log ends.
//!
//! The copy is in RocksDB's default column family, so it is written in the same batch as the original and
//! ends up in another table file. Its keys are the table's number followed by the original key. The commit
//! position is left out, because it changes with every append and Raft learns it again.
//!
//! Hot path: one more put for each group that appends in a write.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use levee_protocol::ids::GroupId;
use levee_protocol::reader::ByteReader;
use rocksdb::{DEFAULT_COLUMN_FAMILY_NAME, WriteBatch};

use super::FILLER_KEY;
use super::database::Database;
use crate::checksummed::strip_checksum;
use crate::engine::keys::{self, HardItem, KeyRange, Table};
use crate::engine::{Cursor, Operation, Scan, WriteSet};
use crate::error::Error;
use crate::log::entry_row::EntryRow;
use crate::log::group::{LogId, decode_log_id, encode_log_id, log_id_row};
use crate::loss::LostRow;

/// The value of the filler row while the copy is complete. The first release does not maintain the copy, and
/// empties that row at every start.
pub(super) const COMPLETE: &[u8] = &[1];

const TABLES: [Table; 2] = [Table::HardState, Table::Node];

/// Adds the copies of the rows in `set` to its batch.
pub(super) fn add(batch: &mut WriteBatch, set: &WriteSet) {
    let mut operations = set.operations.iter().filter(|operation| is_relevant(operation)).peekable();
    while let Some(operation) = operations.next() {
        match operation {
            Operation::Put { table: Table::Entries, key, value, .. } => {
                let is_followed = matches!(
                    operations.peek(),
                    Some(Operation::Put { table: Table::Entries, key: next, .. }) if next.get(..8) == key.get(..8)
                );
                if !is_followed && let Some((group, id)) = entry_id(key, value) {
                    batch.put(hard_key(group, HardItem::Appended), log_id_row(id));
                }
            }
            Operation::Put { table, key, value, .. } => batch.put(copy_key(*table, key), value),
            Operation::Delete { table, key } => batch.delete(copy_key(*table, key)),
            Operation::DeleteRange { table, range } => {
                batch.delete_range(copy_key(*table, &range.from), copy_key(*table, &range.to));
            }
            _ => {}
        }
    }
}

fn is_relevant(operation: &Operation) -> bool {
    match operation {
        Operation::Put { table, key, .. } => *table == Table::Entries || is_copied(*table, key),
        Operation::Delete { table, key } => is_copied(*table, key),
        Operation::DeleteRange { table, .. } => TABLES.contains(table),
        _ => false,
    }
}

fn is_copied(table: Table, key: &[u8]) -> bool {
    table == Table::Node || (table == Table::HardState && key.get(8) != Some(&(HardItem::Committed as u8)))
}

fn entry_id(key: &[u8], row: &[u8]) -> Option<(GroupId, LogId)> {
    Some((GroupId(keys::leading_number(key)?), EntryRow::id(keys::trailing_number(key)?, row)?))
}

fn copy_key(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

/// The `copy_key` of a row of `hard_state`.
fn hard_key(group: GroupId, item: HardItem) -> [u8; 10] {
    let mut key = [Table::HardState as u8; 10];
    key[1..9].copy_from_slice(&group.0.to_be_bytes());
    key[9] = item as u8;
    key
}

/// The last entry that was appended to a group's log. It may have been truncated since.
pub(super) fn last_appended(db: &Database, group: GroupId) -> Result<Option<LogId>, Error> {
    Ok(db.get_pinned(hard_key(group, HardItem::Appended))?.and_then(|row| log_id(&row)))
}

fn log_id(row: &[u8]) -> Option<LogId> {
    decode_log_id(strip_checksum(row)?)
}

/// Writes the copy anew from the originals, unless it is complete.
pub(super) fn restore(db: &Database) -> Result<(), Error> {
    if db.get_pinned(FILLER_KEY)?.as_deref() == Some(COMPLETE) {
        return Ok(());
    }
    let mut state = RaftState::default();
    for table in TABLES {
        state.read_table(db, table)?;
    }
    for group in state.groups() {
        if let Some(lost) = state.lost(group) {
            // Its last entries may be among the lost rows.
            state.set_lost(group, &LostRow { is_exact: false, ..lost });
        }
        let mut entries = db.rows(db.family(Table::Entries), &keys::group_range(group), Scan::Backward);
        if let Some((_, id)) = entries.next()?.and_then(|(key, row)| entry_id(key, row)) {
            state.rows.insert(hard_key(group, HardItem::Appended).to_vec(), encode_log_id(id));
        }
    }
    state.is_complete = true;
    Ok(db.write(state.batch(db))?)
}

/// The rows of `node` and `hard_state` and the ends of the logs, under the keys of the copy.
#[derive(Clone, Debug, Default)]
pub(super) struct RaftState {
    pub(super) rows: BTreeMap<Vec<u8>, Bytes>,
    /// Whether the ends of the logs are known.
    pub(super) is_complete: bool,
}

impl RaftState {
    /// Reads the copy alone. `None` if it is not complete.
    pub(super) fn read_copy(db: &Database) -> Result<Option<Self>, Error> {
        let mut rows = db.all_rows(db.named(DEFAULT_COLUMN_FAMILY_NAME))?;
        let is_complete = rows.remove(FILLER_KEY).as_deref() == Some(COMPLETE);
        Ok(is_complete.then_some(Self { rows, is_complete }))
    }

    /// Reads each table, or its copy if the table is unreadable. Fails if neither can be read.
    pub(super) fn read(db: &Database) -> Result<Self, Error> {
        let mut state = match Self::read_copy(db) {
            Err(error) if !super::salvage::is_corruption(&error) => return Err(error),
            copy => copy.ok().flatten().unwrap_or_default(),
        };
        for table in TABLES {
            match state.read_table(db, table) {
                Err(error) if !state.is_complete => return Err(error),
                _ => {}
            }
        }
        Ok(state)
    }

    fn read_table(&mut self, db: &Database, table: Table) -> Result<(), Error> {
        let rows = db.all_rows(db.family(table))?;
        self.rows.extend(rows.into_iter().map(|(key, row)| (copy_key(table, &key), row)));
        Ok(())
    }

    /// A batch that replaces both tables and their copy.
    pub(super) fn batch(&self, db: &Database) -> WriteBatch {
        let (mut batch, all) = (WriteBatch::default(), KeyRange::all());
        batch.delete_range(&all.from, &all.to);
        for table in TABLES {
            batch.delete_range_cf(db.family(table), &all.from, &all.to);
        }
        for (copy_key, row) in &self.rows {
            let Some((&number, key)) = copy_key.split_first() else { continue };
            let Some(table) = Table::from_number(number) else { continue };
            if is_copied(table, key) {
                batch.put(copy_key, row);
            }
            if table == Table::Node || key.get(8) != Some(&(HardItem::Appended as u8)) {
                batch.put_cf(db.family(table), key, row);
            }
        }
        batch.put(FILLER_KEY, if self.is_complete { COMPLETE } else { &[] });
        batch
    }

    pub(super) fn groups(&self) -> BTreeSet<GroupId> {
        let keys = self.rows.keys().filter_map(|key| key.strip_prefix(&[Table::HardState as u8]));
        keys.filter_map(keys::leading_number).map(GroupId).collect()
    }

    pub(super) fn log_id(&self, group: GroupId, item: HardItem) -> Option<LogId> {
        log_id(self.rows.get(&hard_key(group, item)[..])?)
    }

    pub(super) fn generation(&self, group: GroupId) -> u32 {
        let row = self.rows.get(&hard_key(group, HardItem::Generation)[..]);
        row.and_then(|row| ByteReader::new(strip_checksum(row)?).u32_le()).unwrap_or(0)
    }

    pub(super) fn lost(&self, group: GroupId) -> Option<LostRow> {
        self.rows.get(&hard_key(group, HardItem::Lost)[..]).map(|row| LostRow::decode(row))
    }

    pub(super) fn set_lost(&mut self, group: GroupId, row: &LostRow) {
        self.rows.insert(hard_key(group, HardItem::Lost).to_vec(), row.encode());
    }

    /// A node row without its checksum.
    pub(super) fn node_row(&self, key: &[u8]) -> Option<&[u8]> {
        strip_checksum(self.rows.get(&copy_key(Table::Node, key))?)
    }

    pub(super) fn set_node_row(&mut self, key: &[u8], value: Vec<u8>) {
        self.rows.insert(copy_key(Table::Node, key), crate::checksummed::append_checksum(value));
    }
}
