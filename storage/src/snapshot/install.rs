//! The switch from a group's current generation to an imported one, in one synced write.
//!
//! The vote and the log entries after the snapshot survive, because a follower may have acknowledged them.

use bytes::Bytes;

use super::data_tables;
use crate::checksummed::append_checksum;
use crate::engine::keys::{self, HardItem, KeyRange, Keyspace, Table};
use crate::engine::{Engine, Scan, WriteSet};
use crate::error::Error;
use crate::gc::erasure;
use crate::log::entry_row::EntryRow;
use crate::log::group::{Group, LogId, encode_log_id};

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
