//! Verifies everything that is stored for a group, in bounded steps and past the caches.

use bytes::Bytes;
use levee_protocol::ids::{GroupId, Seq};

use crate::blocks::block_index::{TAG_CANDIDATE, TAG_ROW, TAG_SPAN, TAG_SPAN_PART, decode_row};
use crate::checksummed::strip_checksum;
use crate::engine::Scan;
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::error::Error;
use crate::log::entry_row::{EntryRow, kind};
use crate::log::group::Group;
use crate::repair::findings::Source;
use crate::repair::stored::StoredGroup;
use crate::repair::{Finding, Item, Wanted};
use crate::storage::Storage;

/// The tables in the order of verification. A block is verified with the row that refers to it. The log comes
/// first, so a block that leaves it meanwhile is found in the index.
const TABLES: [Table; 4] = [Table::Entries, Table::BlockIndex, Table::Kept, Table::State];

/// Where a verification continues. The default is its start.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct VerifyPosition {
    /// The position in `TABLES`.
    table: usize,
    /// The next key, without its group and generation.
    suffix: Vec<u8>,
}

/// The result of one step of a verification.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct VerifyStep {
    /// Where to continue; `None` at the end.
    pub next: Option<VerifyPosition>,
    /// The bytes that were read.
    pub bytes: u64,
    /// The corrupt items. A block that is both in the log and in the index is listed twice in a verification,
    /// the first time without its sequences.
    pub corrupt: Vec<Finding>,
}

impl Storage {
    /// Verifies about `bytes_max` of a group's data, and at least one row. Records what it finds. The group
    /// need not be open, and may change between and during steps.
    pub fn verify(&self, group: GroupId, from: VerifyPosition, bytes_max: u64) -> Result<VerifyStep, Error> {
        let mut step = VerifyStep::default();
        match StoredGroup::load(self.engine(), group) {
            Ok(stored) => step.next = verify_tables(&stored, from, bytes_max, &mut step)?,
            Err(Error::Corruption { table, .. }) => step.corrupt.push(Finding::new(Item::Rows(table), None)),
            Err(error) => return Err(error),
        }
        step.corrupt.dedup();
        step.corrupt.iter().for_each(|finding| self.recorded().add(group, *finding, Source::Read));
        Ok(step)
    }

    /// Whether one of the group's rows in this table is corrupt, or its log lacks an entry.
    pub(super) fn has_corrupt_rows(&self, group: GroupId, table: Table) -> Result<bool, Error> {
        let engine = self.engine();
        let check = || match table {
            Table::Entries => Group::load(engine, group)?.recover_log(engine).map(|_| false),
            Table::BlockIndex | Table::State => {
                let stored = StoredGroup::load(engine, group)?;
                let mut rows = engine.scan(table, &stored.space.range(), Scan::Bulk);
                while let Some((key, value)) = rows.next()? {
                    if check_row(stored.space, table, key, value).is_err() {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            Table::HardState | Table::Blocks | Table::Kept | Table::Node => {
                Group::load(engine, group).map(|_| false)
            }
        };
        match check() {
            Err(Error::Corruption { .. }) => Ok(true),
            // A concurrent purge looks like a missing entry, but not like the same one twice.
            Err(Error::MissingEntry { index, .. }) => {
                Ok(matches!(check(), Err(Error::MissingEntry { index: again, .. }) if again == index))
            }
            checked => checked,
        }
    }
}

fn verify_tables(
    stored: &StoredGroup<'_>,
    mut from: VerifyPosition,
    bytes_max: u64,
    step: &mut VerifyStep,
) -> Result<Option<VerifyPosition>, Error> {
    let space = stored.space;
    while let Some(&table) = TABLES.get(from.table) {
        let (prefix_bytes, range) = if table == Table::Entries {
            let whole = keys::group_range(space.group);
            let first = [&whole.from[..], &from.suffix].concat();
            let first = first.max(keys::entry(space.group, stored.first_index));
            (whole.from.len(), KeyRange { from: first, to: whole.to })
        } else {
            (Keyspace::PREFIX_BYTES, KeyRange { from: space.key(&from.suffix), to: space.range().to })
        };
        let mut rows = stored.engine.scan(table, &range, Scan::Bulk);
        while let Some((key, value)) = rows.next()? {
            // The real key of a corrupt row of an encrypted store is unknown, so no step can start there.
            if step.bytes >= bytes_max.max(1) && (table != Table::State || strip_checksum(value).is_some()) {
                return Ok(Some(VerifyPosition { table: from.table, suffix: key[prefix_bytes..].to_vec() }));
            }
            step.bytes += (key.len() + value.len()) as u64;
            match check_row(space, table, key, value) {
                Ok(None) => {}
                Ok(Some(block)) => verify_block(stored, &block, step)?,
                Err(finding) => step.corrupt.push(finding),
            }
        }
        from = VerifyPosition { table: from.table + 1, suffix: Vec::new() };
    }
    Ok(None)
}

/// Checks a row, and returns the block that it refers to.
fn check_row(space: Keyspace, table: Table, key: &[u8], value: &[u8]) -> Result<Option<Wanted>, Finding> {
    let corrupt = Finding::new(Item::Rows(table), None);
    let number = keys::trailing_number(key).unwrap_or(0);
    match (table, key.get(Keyspace::PREFIX_BYTES).copied()) {
        (Table::Entries, _) => {
            let row = EntryRow::decode(space.group, number, value).map_err(|_| corrupt)?;
            Ok((row.kind == kind::BLOCK).then(|| Wanted::of_entry(&row)))
        }
        (Table::BlockIndex, Some(TAG_ROW)) => {
            decode_row(space, key, value).map(|row| Some(Wanted::of_row(&row))).map_err(|_| corrupt)
        }
        // A corrupt span is built again when a search meets it.
        (Table::BlockIndex, Some(TAG_CANDIDATE | TAG_SPAN | TAG_SPAN_PART)) => Ok(None),
        (Table::Kept, _) => {
            let record = Wanted::of_record(Seq(number));
            let is_intact = record.accepts(&Bytes::copy_from_slice(value));
            if is_intact { Ok(None) } else { Err(Finding::new(record.item, record.sequences)) }
        }
        _ => strip_checksum(value).map(|_| None).ok_or(corrupt),
    }
}

fn verify_block(stored: &StoredGroup<'_>, block: &Wanted, step: &mut VerifyStep) -> Result<(), Error> {
    step.bytes += u64::from(block.size);
    if stored.read(block).is_some() {
        return Ok(());
    }
    // The cursor may show a row whose block was deleted since.
    let now = StoredGroup::load(stored.engine, stored.space.group)?;
    match now.needs(block) {
        Ok(false) => {}
        Ok(true) if now.read(block).is_some() => {}
        Ok(true) | Err(Error::Corruption { .. }) => {
            step.corrupt.push(Finding::new(block.item, block.sequences));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
