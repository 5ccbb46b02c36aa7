//! Hot path: writes a set to RocksDB, and records what that means for cleaning and for the move of inline blocks.
//!
//! Several threads may do that at once. RocksDB then appends their batches to its log in turn, and inserts them into the
//! memtables concurrently. Each batch stays atomic, for readers and for recovery.

use std::cell::LazyCell;
use std::sync::atomic::Ordering;

use rocksdb::WriteBatch;

use super::RocksEngine;
use super::database::Database;
use super::inline;
use super::inline_blocks::InlineChange;
use crate::engine::keys::{KeyRange, Table};
use crate::engine::{Durability, Operation, WriteSet};
use crate::error::Error;
use crate::values::ValuePointer;
use crate::values::tallies::PointerChanges;
use crate::write::space;

/// The maximum number of tracked deleted ranges of small rows.
const DEAD_ROWS_MAX: usize = 4096;
/// The room in a batch for an operation's pointer or redundant row. A batch that grows is copied.
const ADDED_ROW_BYTES: usize = 48;

/// What a batch changes.
#[derive(Default)]
struct Changes<'a> {
    pointers: PointerChanges,
    /// The blocks that leave the `blocks` table or enter it, in set order.
    inline: Vec<InlineChange<'a>>,
    removes_blocks: bool,
    /// The deleted ranges of small rows.
    dead_rows: Vec<(Table, KeyRange)>,
}

impl RocksEngine {
    /// Writes a set with the durability `now`, for a caller that waits until it has the durability `awaited`.
    pub(super) fn write_set(
        &self,
        mut set: WriteSet,
        awaited: Durability,
        now: Durability,
    ) -> Result<(), Error> {
        self.append_bulk(&mut set, awaited)?;
        self.with_database(|db| {
            let _writing = self.writes.read();
            let (batch, changes) = self.rocks_batch(db, &set)?;
            self.position.fetch_max(db.commit(batch, &set, now)?, Ordering::Relaxed);
            self.record(changes);
            Ok(())
        })?;
        if self.inline.is_overfull() {
            self.restart_tracking();
        }
        Ok(())
    }

    fn record(&self, changes: Changes<'_>) {
        self.pointer_changes.lock().extend(changes.pointers);
        self.inline.record(changes.inline, space::now());
        if changes.removes_blocks {
            self.request_pass();
        }
        if !changes.dead_rows.is_empty() {
            let mut dead_rows = self.dead_rows.lock();
            dead_rows.extend(changes.dead_rows);
            dead_rows.truncate(DEAD_ROWS_MAX);
        }
    }

    fn rocks_batch<'a>(&self, db: &Database, set: &'a WriteSet) -> Result<(WriteBatch, Changes<'a>), Error> {
        // Looking up a column family by name costs as much as a put, so do it lazily and once.
        let mut families = [None; Table::ALL.len()];
        let mut family = |table: Table| *families[table.slot()].get_or_insert_with(|| db.family(table));
        let pointers = LazyCell::new(|| db.pointers());
        let put_pointer =
            |batch: &mut WriteBatch, changes: &mut Changes<'_>, key: &[u8], place: ValuePointer| {
                changes.pointers.written(key);
                batch.put_cf(*pointers, key, place.encode());
            };
        let (mut changes, mut moved) = (Changes::default(), Vec::new());
        let mut batch = WriteBatch::with_capacity_bytes(batch_bytes(set));
        for operation in &set.operations {
            match operation {
                Operation::Put { key, stored: Some(value), .. } => {
                    put_pointer(&mut batch, &mut changes, key, value.pointer);
                }
                Operation::Put { table, key, value, .. } => {
                    batch.put_cf(family(*table), key, value);
                    if *table == Table::Blocks {
                        changes.inline.push(InlineChange::Added { key: key.clone(), value });
                    }
                }
                Operation::Delete { table, key } => {
                    batch.delete_cf(family(*table), key);
                    if *table == Table::Blocks {
                        batch.delete_cf(*pointers, key);
                        changes.pointers.deleted(key);
                        changes.inline.push(InlineChange::Removed(key));
                        changes.removes_blocks = true;
                    }
                }
                Operation::DeleteRange { table, range } => {
                    batch.delete_range_cf(family(*table), &range.from, &range.to);
                    match table {
                        Table::Blocks => {
                            batch.delete_range_cf(*pointers, &range.from, &range.to);
                            changes.pointers.deleted_range(&range.from, &range.to);
                            changes.inline.push(InlineChange::RemovedRange(range));
                            changes.removes_blocks = true;
                        }
                        Table::BlockIndex | Table::Kept | Table::State => {
                            changes.dead_rows.push((*table, range.clone()));
                        }
                        Table::Entries | Table::HardState | Table::Node => {}
                    }
                }
                Operation::Move { key, from, to } => {
                    if Self::pointer(db, key)? == Some(*from) {
                        put_pointer(&mut batch, &mut changes, key, *to);
                    }
                }
                Operation::Link { key, source, place } => {
                    if Self::pointer(db, source).is_ok_and(|now| now == Some(*place)) {
                        put_pointer(&mut batch, &mut changes, key, *place);
                    }
                }
                Operation::MoveInline { key, value, to } => {
                    // An unreadable row stays, because an error here would stop the store.
                    let row = || db.get_pinned_cf(db.family(Table::Blocks), key).ok().flatten();
                    if self.inline.has_copy(key, value) || row().is_some_and(|row| row[..] == value[..]) {
                        put_pointer(&mut batch, &mut changes, key, *to);
                        moved.push(&key[..]);
                        changes.inline.push(InlineChange::Removed(key));
                    }
                }
            }
        }
        if !moved.is_empty() {
            inline::delete_moved(&mut batch, family(Table::Blocks), &moved);
        }
        Ok((batch, changes))
    }
}

/// An estimate, without the blocks that are in the value log.
fn batch_bytes(set: &WriteSet) -> usize {
    let stored = set.operations.iter().map(|operation| match operation {
        Operation::Put { value, stored: Some(_), .. } => value.len(),
        _ => 0,
    });
    set.bytes.saturating_sub(stored.sum()) + set.operations.len() * ADDED_ROW_BYTES
}
