//! Syncs RocksDB's write-ahead log through descriptors of our own, because RocksDB runs one sync at a time
//! (broker/design/storage.md).
//!
//! Such a sync is valid only for a write that is in that file, and RocksDB may switch files at any time. So this module reads
//! the records back, and leaves the sync to RocksDB unless it has found the write. The first sync of a file is always RocksDB's,
//! which also covers the earlier files and the directory, and sees the errors from before our descriptors were opened.
//!
//! The kernel writes a page only after its last write has finished. So the log is padded to the end of a page before each sync.
//!
//! Hot path: per sync, one read from the page cache and one more write to it.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::WriteBatch;
use rustix::fs::{Advice, fadvise};

use super::RocksEngine;
use super::database::Database;
use super::wal::{self, Follower};
use crate::engine::{PreparedSync, SYNCS_MAX};
use crate::error::Error;

const PAGE_BYTES: u64 = 4096;

/// A log file, and how far it is written.
pub(super) struct WalEnd {
    follower: Follower,
    /// One for each sync, because the kernel reports a failed write once to each open file, and to only one of its users.
    descriptors: Arc<Mutex<Vec<File>>>,
    is_padded: bool,
}

impl RocksEngine {
    pub(super) fn prepare_wal_sync(&self) -> Result<PreparedSync, Error> {
        let db = self.db();
        let written = db.latest_sequence_number();
        let mut known = db.wal_end.lock();
        // Whatever keeps us from reading the file leaves the sync to RocksDB, which reports a failing disk itself.
        if let Some(end) = known.as_mut()
            && end.follower.reaches(written).unwrap_or(false)
        {
            self.pad(&db, end);
            return Ok(end.sync(Arc::clone(&db)));
        }
        // RocksDB names its next file before it switches to it, and until then its sync would not cover that file's name.
        let mut newest = WalEnd::open_newest(db.path()).ok().flatten();
        *known = newest.take_if(|end| end.follower.reaches(written).unwrap_or(false));
        drop(known);
        Ok(sync_by_rocksdb(db))
    }

    /// Like [`Engine::prepare_sync`](crate::engine::Engine::prepare_sync), but reads nothing back, and waits for RocksDB's other syncs.
    pub(crate) fn prepare_sync_in_turn(&self) -> PreparedSync {
        sync_by_rocksdb(self.db())
    }

    /// Ends a log file that is full because of its padding. RocksDB ends one only when the memtables are full.
    pub(crate) fn switch_padded_wal(&self) -> Result<(), Error> {
        let db = self.db();
        let is_full =
            |end: &mut WalEnd| end.is_padded && end.follower.offset() >= self.padded_bytes_max() / 2;
        if db.wal_end.lock().take_if(is_full).is_some() && !db.is_stopped() {
            db.switch_log()?;
        }
        Ok(())
    }

    /// Twice the usual length of a log file. Padding stops there if the switch is late.
    fn padded_bytes_max(&self) -> u64 {
        self.options.write_buffer_bytes as u64 / 3 * 4
    }

    fn pad(&self, db: &Database, end: &mut WalEnd) {
        let offset = end.follower.offset();
        let Some(bytes) = wal::blob_bytes((offset.next_multiple_of(PAGE_BYTES) - offset) as usize) else {
            return;
        };
        // A salvage holds this lock, and must find files that no longer change.
        let _no_salvage = self.writes.read();
        if offset < self.padded_bytes_max() && !db.is_stopped() {
            let mut batch = WriteBatch::default();
            batch.put_log_data(&[0; PAGE_BYTES as usize][..bytes]);
            db.wal_space.count(&batch);
            end.is_padded = true;
            // The sync is only slower without it. RocksDB fails the next write too, which salvages or stops the store.
            if let Err(error) = db.write(batch) {
                tracing::debug!(%error, "failed to pad the write-ahead log");
            }
        }
    }
}

fn sync_by_rocksdb(db: Arc<Database>) -> PreparedSync {
    Box::new(move || Ok(db.flush_wal(true)?))
}

impl WalEnd {
    fn open_newest(database: &Path) -> io::Result<Option<Self>> {
        let Some((number, path)) = wal::live_logs(database, 0)?.pop() else { return Ok(None) };
        let file = File::open(&path)?;
        // Reading ahead would cache the file in large folios, which the kernel writes as a whole.
        fadvise(&file, 0, None, Advice::Random)?;
        let descriptors = (0..SYNCS_MAX).map(|_| File::options().write(true).open(&path));
        let descriptors = Arc::new(Mutex::new(descriptors.collect::<io::Result<_>>()?));
        Ok(Some(Self { follower: Follower::new(file, number), descriptors, is_padded: false }))
    }

    fn sync(&self, db: Arc<Database>) -> PreparedSync {
        let descriptors = Arc::clone(&self.descriptors);
        let descriptor = descriptors.lock().pop();
        Box::new(move || {
            let Some(file) = descriptor else { return Ok(db.flush_wal(true)?) };
            file.sync_data()
                .map_err(|error| Error::Engine(format!("syncing the write-ahead log: {error}")))?;
            descriptors.lock().push(file);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::GroupId;

    use super::*;
    use crate::engine::keys::{Keyspace, Table};
    use crate::engine::rocks::{Verdict, verify};
    use crate::engine::{Engine, View, WriteSet};
    use crate::options::Options;

    fn key(index: u64) -> Vec<u8> {
        Keyspace { group: GroupId(16), generation: 0 }.numbered(index)
    }

    fn open(dir: &Path, options: &Options) -> RocksEngine {
        RocksEngine::open(dir, options, &Arc::default()).unwrap()
    }

    /// Writes a row and syncs it. Returns whether that used a descriptor of our own.
    fn write(engine: &RocksEngine, index: u64, bytes: usize) -> bool {
        let mut set = WriteSet::default();
        set.put(Table::State, key(index), vec![7; bytes].into());
        engine.write_before_sync(set).unwrap();
        let sync = engine.prepare_sync().unwrap();
        let is_own =
            engine.db().wal_end.lock().as_ref().is_some_and(|end| end.descriptors.lock().len() < SYNCS_MAX);
        sync().unwrap();
        engine.advance_sync_mark(engine.position()).unwrap();
        is_own
    }

    fn log_bytes(engine: &RocksEngine) -> u64 {
        wal::live_logs(engine.db().path(), 0).unwrap().pop().unwrap().1.metadata().unwrap().len()
    }

    #[test]
    fn the_log_is_padded_to_a_page_before_a_sync_and_is_recovered_whole() {
        let (dir, options) = (tempfile::tempdir().unwrap(), Options::default());
        let engine = open(dir.path(), &options);
        assert!(!write(&engine, 0, 1));
        let sizes = (1..).zip((1..300).map(|step| step * step));

        for (index, bytes) in sizes.clone() {
            assert!(write(&engine, index, bytes));

            let room = log_bytes(&engine).next_multiple_of(PAGE_BYTES) - log_bytes(&engine);
            assert_eq!(wal::blob_bytes(room as usize), None, "{room} bytes are left after a row of {bytes}");
        }
        drop(engine);

        assert!(matches!(verify(dir.path(), &options).unwrap(), Verdict::Intact(_)));
        let engine = open(dir.path(), &options);
        for (index, bytes) in sizes {
            assert_eq!(engine.read(Table::State, &key(index)).unwrap().unwrap().len(), bytes);
        }
    }

    #[test]
    fn rocksdb_syncs_the_first_write_of_each_file_also_of_a_recycled_one() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), &Options::default());

        for _ in 0..8 {
            assert_eq!([0, 1, 2].map(|index| write(&engine, index, 100)), [false, true, true]);

            engine.db().flush_all().unwrap();
        }
    }

    #[test]
    fn a_file_that_rocksdb_has_not_switched_to_yet_is_not_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), &Options::default());
        File::create(engine.db().path().join("999999.log")).unwrap();

        write(&engine, 0, 100);

        assert!(engine.db().wal_end.lock().is_none());
    }

    #[test]
    fn padding_does_not_make_the_log_files_longer_than_usual() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), &Options { write_buffer_bytes: 4 << 20, ..Options::default() });

        for index in 0..2000 {
            write(&engine, index, 10);
            engine.switch_padded_wal().unwrap();

            assert!(log_bytes(&engine) < 3 << 20, "{}", log_bytes(&engine));
        }
    }
}
