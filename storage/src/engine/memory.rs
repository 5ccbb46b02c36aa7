//! An in-memory disk for tests and simulation. It can lose unsynced writes, fill up, fail and corrupt data.
//!
//! `MemoryDisk` outlives the storage that uses it, as a real disk outlives a process: crash it, then open a
//! new storage on it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::engine::keys::{KeyRange, Table};
use crate::engine::{
    Cursor, DiskUsage, Durability, Engine, Operation, Position, PreparedSync, Scan, ValueDurability, View,
    WriteSet,
};
use crate::error::Error;

type Rows = BTreeMap<Vec<u8>, Bytes>;

/// An in-memory disk with fault injection. Clones refer to the same disk.
#[derive(Clone, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Default)]
struct DiskState {
    /// The state that readers see. Shared with cursors, and copied on write while one is open.
    now: Tables,
    /// The state that survives a power failure.
    synced: Tables,
    /// Written and not synced, oldest first.
    unsynced: Vec<WriteSet>,
    /// The number of all writes, including those.
    writes: u64,
    /// Keys of blocks that a crash loses even if their writes survive.
    volatile: BTreeSet<Vec<u8>>,
    /// Counts crashes: an engine from before a crash is dead.
    era: u64,
    /// Counts the crashes that are not mere kills, and the failures of a store.
    boots: u64,
    writes_before_failure: Option<u64>,
    free: Option<u64>,
    /// Writes are held back until `step` or `resume`.
    paused: bool,
    /// The pause also ends when a caller blocks on a write.
    is_lagging: bool,
    /// Writes go on, but their syncs are held back until `step` or `resume`.
    holds_syncs: bool,
    syncs: u64,
}

#[derive(Clone, Default)]
struct Tables([Arc<Rows>; Table::ALL.len()]);

impl MemoryDisk {
    /// An empty disk without faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure, which loses all unsynced writes. Storages opened earlier fail from then on.
    pub fn crash(&self) {
        self.crash_keeping(0);
    }

    /// Simulates a power failure in which the oldest `kept` unsynced writes reached the disk, so the
    /// surviving writes are a prefix. Unsynced volatile values are lost regardless.
    pub fn crash_keeping(&self, kept: usize) {
        self.end_boot();
        self.end_process(kept);
    }

    /// Simulates the end of a process on a machine that keeps running, and so writes what the process has not synced.
    pub fn kill(&self) {
        self.state.lock().volatile.clear();
        self.end_process(usize::MAX);
    }

    pub(crate) fn boots(&self) -> u64 {
        self.state.lock().boots
    }

    pub(crate) fn end_boot(&self) {
        self.state.lock().boots += 1;
    }

    fn end_process(&self, kept: usize) {
        let mut state = self.state.lock();
        let unsynced = std::mem::take(&mut state.unsynced);
        for set in unsynced.iter().take(kept) {
            state.synced.apply(set);
        }
        for key in std::mem::take(&mut state.volatile) {
            Arc::make_mut(state.synced.rows(Table::Blocks)).remove(&key);
        }
        state.now = state.synced.clone();
        state.era += 1;
        (state.paused, state.holds_syncs) = (false, false);
        state.writes_before_failure = None;
    }

    /// An independent disk with what this one would hold after a power failure now.
    #[must_use]
    pub fn image(&self) -> Self {
        let (synced, volatile, boots) = {
            let state = self.state.lock();
            (state.synced.clone(), state.volatile.clone(), state.boots)
        };
        let state = DiskState { synced, volatile, boots, ..DiskState::default() };
        let image = Self { state: Arc::new(Mutex::new(state)) };
        image.crash();
        image
    }

    /// How many writes a crash would lose now.
    #[must_use]
    pub fn unsynced_writes(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    /// How many synced writes there were.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// Makes every write fail after `writes` more. `None` clears the fault.
    pub fn fail_after(&self, writes: Option<u64>) {
        self.state.lock().writes_before_failure = writes;
    }

    /// Reports this many bytes as free. `None` means plenty.
    pub fn set_free(&self, bytes: Option<u64>) {
        self.state.lock().free = bytes;
    }

    /// Holds back all writes queued from now on, until `resume` or `Storage::step`.
    pub fn pause(&self) {
        let mut state = self.state.lock();
        (state.paused, state.is_lagging) = (true, false);
    }

    /// Like `pause`, but a caller that blocks on its write resumes the disk. For programs with a single thread.
    pub fn lag(&self) {
        let mut state = self.state.lock();
        (state.paused, state.is_lagging) = (true, true);
    }

    /// Like `lag`, but holds back only the syncs, which then overlap. `Storage::step` finishes the newest one.
    pub fn hold_syncs(&self) {
        self.state.lock().holds_syncs = true;
    }

    pub(crate) fn holds_syncs(&self) -> bool {
        self.state.lock().holds_syncs
    }

    pub(crate) fn end_lag(&self) {
        let mut state = self.state.lock();
        state.holds_syncs = false;
        state.paused &= !state.is_lagging;
    }

    /// Ends `pause`. Held writes are flushed when the next one is queued.
    pub fn resume(&self) {
        let mut state = self.state.lock();
        (state.paused, state.holds_syncs) = (false, false);
    }

    /// Flips one bit of one stored value, chosen by `choice`. False when the table is empty.
    pub fn flip_bit(&self, table: Table, choice: u64) -> bool {
        self.corrupt(table, choice, |value| {
            let bit = usize::try_from(choice / 7).unwrap_or(0) % (value.len() * 8);
            value[bit / 8] ^= 1 << (bit % 8);
        })
    }

    /// Truncates one stored value, chosen by `choice`. False when the table is empty.
    pub fn truncate_value(&self, table: Table, choice: u64) -> bool {
        self.corrupt(table, choice, |value| {
            value.pop();
        })
    }

    /// Loses one row, chosen by `choice`. False when the table is empty.
    pub fn lose_row(&self, table: Table, choice: u64) -> bool {
        let mut state = self.state.lock();
        let Some(key) = nth_key(&state.now.0[table.slot()], choice) else { return false };
        for tables in [Half::Now, Half::Synced] {
            Arc::make_mut(state.half(tables).rows(table)).remove(&key);
        }
        true
    }

    /// Bytes of all values of a table.
    #[must_use]
    pub fn table_bytes(&self, table: Table) -> u64 {
        self.state.lock().now.0[table.slot()].values().map(|value| value.len() as u64).sum()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.lock().paused
    }

    fn corrupt(&self, table: Table, choice: u64, change: impl Fn(&mut Vec<u8>)) -> bool {
        let mut state = self.state.lock();
        let Some(key) = nth_key(&state.now.0[table.slot()], choice) else { return false };
        for half in [Half::Now, Half::Synced] {
            if let Some(value) = Arc::make_mut(state.half(half).rows(table)).get_mut(&key) {
                let mut damaged = value.to_vec();
                change(&mut damaged);
                *value = damaged.into();
            }
        }
        true
    }
}

fn nth_key(rows: &Rows, choice: u64) -> Option<Vec<u8>> {
    let count = u64::try_from(rows.len()).ok().filter(|count| *count > 0)?;
    rows.keys().nth(usize::try_from(choice % count).ok()?).cloned()
}

enum Half {
    Now,
    Synced,
}

impl DiskState {
    /// Admits a write or a sync of an engine that was opened in this era.
    fn admit(&mut self, era: u64) -> Result<(), Error> {
        if self.era != era {
            return Err(Error::Engine("the machine lost power".into()));
        }
        if let Some(left) = &mut self.writes_before_failure {
            *left = left.checked_sub(1).ok_or_else(|| Error::Engine("injected write failure".into()))?;
        }
        Ok(())
    }

    fn sync_through(&mut self, Position(write): Position) {
        self.syncs += 1;
        let later = usize::try_from(self.writes - write).unwrap_or(usize::MAX);
        let covered = self.unsynced.len().saturating_sub(later);
        for set in self.unsynced.drain(..covered) {
            self.synced.apply(&set);
        }
    }

    fn half(&mut self, half: Half) -> &mut Tables {
        match half {
            Half::Now => &mut self.now,
            Half::Synced => &mut self.synced,
        }
    }
}

impl Tables {
    fn rows(&mut self, table: Table) -> &mut Arc<Rows> {
        &mut self.0[table.slot()]
    }

    fn apply(&mut self, set: &WriteSet) {
        for operation in &set.operations {
            match operation {
                Operation::Put { table, key, value, .. } => {
                    // A small value may be a slice of its whole batch, and would keep that allocation alive.
                    let value =
                        if *table == Table::Blocks { value.clone() } else { Bytes::copy_from_slice(value) };
                    Arc::make_mut(self.rows(*table)).insert(key.to_vec(), value);
                }
                Operation::Delete { table, key } => {
                    Arc::make_mut(self.rows(*table)).remove(&key[..]);
                }
                // This engine has no value log.
                Operation::Move { .. } | Operation::MoveInline { .. } | Operation::Link { .. } => {}
                Operation::DeleteRange { table, range } => {
                    let rows = Arc::make_mut(self.rows(*table));
                    let gone: Vec<_> = rows
                        .range(range.from.clone()..range.to.clone())
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in gone {
                        rows.remove(&key);
                    }
                }
            }
        }
    }
}

/// The engine over a `MemoryDisk`, from its opening until the disk crashes.
pub(crate) struct MemEngine {
    disk: MemoryDisk,
    era: u64,
}

impl MemEngine {
    pub(crate) fn open(disk: &MemoryDisk) -> Self {
        let era = disk.state.lock().era;
        Self { disk: disk.clone(), era }
    }

    fn tables(&self) -> Result<Tables, Error> {
        let state = self.disk.state.lock();
        if state.era != self.era {
            return Err(Error::Engine("the machine lost power".into()));
        }
        Ok(state.now.clone())
    }
}

impl View for MemEngine {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.tables()?.read(table, key)
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        match self.tables() {
            Ok(tables) => Box::new(tables.cursor(table, range, how)),
            Err(error) => Box::new(BrokenCursor(error)),
        }
    }
}

impl Engine for MemEngine {
    fn write(&self, set: WriteSet, durability: Durability) -> Result<(), Error> {
        let mut state = self.disk.state.lock();
        state.admit(self.era)?;
        state.now.apply(&set);
        for operation in &set.operations {
            if let Operation::Put { table: Table::Blocks, key, keep, .. } = operation {
                match keep {
                    ValueDurability::Volatile => state.volatile.insert(key.to_vec()),
                    ValueDurability::Durable => state.volatile.remove(&key[..]),
                };
            }
        }
        state.unsynced.push(set);
        state.writes += 1;
        if durability == Durability::Synced {
            let position = Position(state.writes);
            state.sync_through(position);
        }
        Ok(())
    }

    fn position(&self) -> Position {
        Position(self.disk.state.lock().writes)
    }

    fn prepare_sync(&self) -> Result<PreparedSync, Error> {
        let (disk, era, position) = (self.disk.clone(), self.era, self.position());
        Ok(Box::new(move || {
            let mut state = disk.state.lock();
            state.admit(era).map(|()| state.sync_through(position))
        }))
    }

    fn with_snapshot(&self, read: &mut dyn FnMut(&dyn View)) {
        match self.tables() {
            Ok(tables) => read(&tables),
            Err(_) => read(self),
        }
    }

    fn compact(&self, _table: Table) {}

    fn file_bytes(&self, _table: Table, _ranges: &[KeyRange]) -> (u64, u64) {
        (0, 0)
    }

    fn drop_files(
        &self,
        _table: Table,
        _range: &KeyRange,
        _write: &mut dyn FnMut(WriteSet) -> Result<(), Error>,
    ) -> Result<(), Error> {
        Ok(())
    }

    fn sync_values(&self) -> Result<(), Error> {
        let mut state = self.disk.state.lock();
        if state.era != self.era {
            return Err(Error::Engine("the machine lost power".into()));
        }
        state.volatile.clear();
        Ok(())
    }

    fn disk_free(&self) -> Result<u64, Error> {
        Ok(self.disk.state.lock().free.unwrap_or(1 << 40))
    }

    fn disk_usage(&self) -> Result<DiskUsage, Error> {
        let state = self.disk.state.lock();
        let used = state
            .now
            .0
            .iter()
            .flat_map(|rows| rows.iter())
            .map(|(key, value)| (key.len() + value.len()) as u64);
        let total = 1 << 40;
        Ok(DiskUsage { used: used.sum(), free: state.free.unwrap_or(total), total })
    }
}

impl View for Tables {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.0[table.slot()].get(key).cloned())
    }

    fn scan<'a>(&'a self, table: Table, range: &KeyRange, how: Scan) -> Box<dyn Cursor + 'a> {
        Box::new(self.cursor(table, range, how))
    }
}

impl Tables {
    fn cursor(&self, table: Table, range: &KeyRange, how: Scan) -> MemCursor {
        MemCursor { rows: Arc::clone(&self.0[table.slot()]), range: range.clone(), how, at: None }
    }
}

struct MemCursor {
    rows: Arc<Rows>,
    range: KeyRange,
    how: Scan,
    at: Option<Vec<u8>>,
}

impl Cursor for MemCursor {
    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>, Error> {
        if self.range.from >= self.range.to {
            return Ok(None);
        }
        let (from, to) = (self.range.from.clone(), self.range.to.clone());
        let found = match (self.how, self.at.take()) {
            (Scan::Forward | Scan::Bulk, None) => self.rows.range(from..to).next(),
            (Scan::Forward | Scan::Bulk, Some(at)) if at < to => {
                self.rows.range((Bound::Excluded(at), Bound::Excluded(to))).next()
            }
            (Scan::Forward | Scan::Bulk, Some(_)) => None,
            (Scan::Backward, at) => self.rows.range(from..at.unwrap_or(to)).next_back(),
        };
        let Some((key, value)) = found else {
            // A finished cursor stays finished.
            self.range.to = self.range.from.clone();
            return Ok(None);
        };
        self.at = Some(key.clone());
        Ok(Some((key, value)))
    }
}

struct BrokenCursor(Error);

impl Cursor for BrokenCursor {
    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>, Error> {
        Err(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str) -> WriteSet {
        let mut set = WriteSet::default();
        set.put(Table::Node, key.to_owned(), Bytes::from_static(b"value"));
        set
    }

    fn keys(disk: &MemoryDisk, how: Scan) -> Vec<String> {
        let engine = MemEngine::open(disk);
        let range = KeyRange { from: b"a".to_vec(), to: b"z".to_vec() };
        let mut cursor = engine.scan(Table::Node, &range, how);
        let mut keys = Vec::new();
        while let Some((key, _)) = cursor.next().unwrap() {
            keys.push(String::from_utf8(key.to_vec()).unwrap());
        }
        keys
    }

    #[test]
    fn a_crash_loses_unsynced_writes_from_the_newest_backwards() {
        let disk = MemoryDisk::new();
        let engine = MemEngine::open(&disk);
        engine.write(put("a"), Durability::Synced).unwrap();
        engine.write(put("b"), Durability::Ordered).unwrap();
        engine.write(put("c"), Durability::Ordered).unwrap();

        disk.crash_keeping(1);

        assert_eq!(keys(&disk, Scan::Forward), ["a", "b"]);
        assert_eq!(keys(&disk, Scan::Backward), ["b", "a"]);
        assert!(
            engine.write(put("d"), Durability::Synced).is_err(),
            "an engine from before the crash is dead"
        );
    }

    #[test]
    fn a_synced_write_syncs_everything_before_it() {
        let disk = MemoryDisk::new();
        let engine = MemEngine::open(&disk);
        engine.write(put("a"), Durability::Ordered).unwrap();
        engine.write(put("b"), Durability::Synced).unwrap();

        disk.crash();

        assert_eq!(keys(&disk, Scan::Forward), ["a", "b"]);
    }
}
