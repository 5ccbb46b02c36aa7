//! Extends RocksDB's current write-ahead log file with zeros, ahead of its writes (broker/design/storage.md). An fsync
//! that overwrites takes about half as long as one that grows the file.
//!
//! The zeros are written with `O_APPEND`, so they never replace a record, however wrong the estimate of RocksDB's position
//! is. RocksDB writes at its own offset, and recovery skips zeros.
//!
//! RocksDB also allocates the whole of a log file at its first write, so that it can go on when the disk is full. An empty store
//! returns most of that space until it is used.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rocksdb::WriteBatch;
use rustix::fs::{FallocateFlags, fallocate};

use super::{FILLER_BYTES, FILLER_KEY, RocksEngine, redundant, wal};
use crate::engine::Engine;

/// The zeros that are synced together. Commits wait for the disk meanwhile.
const STEP_BYTES: u64 = 256 << 10;
/// The file is checked again once this much more is logged.
const CHECK_BYTES: u64 = STEP_BYTES / 4;
/// What an empty store keeps allocated for its log: enough for the votes and deletions that are written on a full disk.
const EMPTY_LOG_BYTES: u64 = 2 << 20;
/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;

/// Estimates how far RocksDB has written its current log file.
#[derive(Default)]
pub(super) struct WalSpace {
    /// The bytes logged since the database was opened.
    logged: AtomicU64,
    last_check: Mutex<Check>,
}

#[derive(Default)]
struct Check {
    logged: u64,
    /// The number of the current file.
    file: u64,
    /// At most the bytes that were logged before that file.
    logged_before_file: u64,
    /// The number of the file whose space was released, and the bytes that it had.
    released: Option<(u64, u64)>,
}

impl WalSpace {
    pub(super) fn count(&self, batch: &WriteBatch) {
        self.logged.fetch_add((batch.size_in_bytes() + wal::HEADER_BYTES) as u64, Ordering::Relaxed);
    }
}

impl RocksEngine {
    /// Releases most of the log file's space if the value log is empty. No other thread may write meanwhile.
    pub(super) fn release_unused_wal(&self) -> io::Result<()> {
        let is_empty = self.values.segments().is_empty();
        if !is_empty || self.options.prepared_log_bytes == 0 || !self.has_disk_reserve() {
            return Ok(());
        }
        let db = self.db();
        // Otherwise RocksDB would allocate the space later.
        db.put(FILLER_KEY, redundant::COMPLETE).map_err(io::Error::other)?;
        let Some((number, path)) = wal::live_logs(db.path(), 0)?.pop() else { return Ok(()) };
        let file = File::options().write(true).open(path)?;
        let metadata = file.metadata()?;
        let allocated = metadata.blocks() * SECTOR_BYTES;
        if allocated > metadata.len() + EMPTY_LOG_BYTES {
            db.wal_space.last_check.lock().released = Some((number, allocated));
            file.set_len(metadata.len())?;
            fallocate(&file, FallocateFlags::KEEP_SIZE, metadata.len(), EMPTY_LOG_BYTES)?;
        }
        Ok(())
    }

    fn has_disk_reserve(&self) -> bool {
        self.disk_free().unwrap_or(0) >= self.reserve_bytes
    }

    /// Makes room for twice as much as was logged since the last check.
    pub(crate) fn preallocate_wal(&self) -> io::Result<()> {
        let db = self.db();
        let mut check = db.wal_space.last_check.lock();
        let logged = db.wal_space.logged.load(Ordering::Relaxed);
        let recent = logged - check.logged;
        if recent < CHECK_BYTES || db.is_stopped() || !self.has_disk_reserve() {
            return Ok(());
        }
        let logged_earlier = std::mem::replace(&mut check.logged, logged);
        let Some((number, path)) = wal::live_logs(db.path(), 0)?.pop() else { return Ok(()) };
        if number != check.file {
            (check.file, check.logged_before_file) = (number, logged_earlier);
        }
        let position = logged - check.logged_before_file;
        let wanted = (position + 2 * recent + STEP_BYTES).min(self.options.prepared_log_bytes as u64);
        let mut file = File::options().append(true).open(path)?;
        if let Some((_, bytes)) = check.released.take().filter(|(released, _)| *released == number) {
            fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes)?;
        }
        for _ in (file.metadata()?.len()..wanted).step_by(STEP_BYTES as usize) {
            for _ in (0..STEP_BYTES).step_by(FILLER_BYTES) {
                file.write_all(&[0; FILLER_BYTES])?;
            }
            file.sync_data()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::{Keyspace, Table};
    use crate::engine::{Durability, View, WriteSet};
    use crate::options::Options;

    #[test]
    fn the_log_grows_ahead_of_the_writes_and_loses_none_of_them() {
        let dir = tempfile::tempdir().unwrap();
        let open = || RocksEngine::open(dir.path(), &Options::default(), &Arc::default()).unwrap();
        let key = |index| Keyspace { group: GroupId(16), generation: 0 }.numbered(index);
        let engine = open();
        let write = |index| {
            let mut set = WriteSet::default();
            set.put(Table::State, key(index), vec![7; 5000].into());
            engine.write(set, Durability::Ordered).unwrap();
        };
        let (_, log) = wal::live_logs(engine.db().path(), 0).unwrap().pop().unwrap();
        let length = || log.metadata().unwrap().len();
        engine.preallocate_wal().unwrap();
        assert!(length() < CHECK_BYTES, "an idle store preallocates nothing");

        (0..20).for_each(write);
        engine.preallocate_wal().unwrap();
        let preallocated = length();
        (20..80).for_each(write);
        assert_eq!(length(), preallocated, "RocksDB overwrites the zeros");
        assert!(preallocated < 1 << 20);

        // These writes overtake the preallocation.
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| (80..1000).for_each(write));
            while !writing.is_finished() {
                engine.preallocate_wal().unwrap();
            }
        });
        drop(engine);

        let engine = open();
        assert!((0..1000).all(|index| engine.read(Table::State, &key(index)).unwrap().is_some()));
    }
}
