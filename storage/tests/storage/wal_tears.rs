//! A crash while the write-ahead log has two files, the first of which is not as RocksDB left it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use levee_storage::{Batch, Durability, Options, Storage};
use rocksdb::{DB, DBRecoveryMode};

use crate::refused::{fingerprint, options};
use crate::stream::GROUP;
use crate::worker::copy;

const ROW_BYTES: usize = 10_000;
/// Rows that are written after the switch to the second file.
const LATER_ROWS: u64 = 3;

/// A store whose memtables were switched and not yet flushed. Each row is one write, and all were synced.
struct Crashed {
    _root: tempfile::TempDir,
    dir: PathBuf,
    first_log: PathBuf,
    /// The length of the first file after each row in it.
    lengths: Vec<u64>,
    rows: u64,
}

impl Crashed {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let (live, dir) = (root.path().join("live"), root.path().join("crashed"));
        let storage = Storage::open(&live, Options { write_buffer_bytes: 16 << 20, ..options() }).unwrap();
        let mut rows = 0_u64;
        let mut write = || {
            let mut batch = Batch::new();
            batch.put_state(GROUP, 1, &rows.to_be_bytes(), &[7; ROW_BYTES]);
            storage.write(batch, Durability::Ordered).unwrap();
            rows += 1;
        };
        // The manifest from before the flush.
        copy(&live, &dir);
        let first = logs(&live).remove(0);
        let mut lengths = Vec::new();
        while logs(&live).len() == 1 {
            write();
            lengths.push(first.metadata().unwrap().len());
        }
        (0..LATER_ROWS).for_each(|_| write());
        storage.put_node_row("synced", b"").unwrap();
        let names: Vec<PathBuf> =
            logs(&live).iter().map(|log| log.strip_prefix(&live).unwrap().into()).collect();
        let contents: Vec<Vec<u8>> = names.iter().map(|name| fs::read(live.join(name)).unwrap()).collect();
        drop(storage);
        for (name, content) in names.iter().zip(contents) {
            fs::write(dir.join(name), content).unwrap();
        }
        fs::copy(live.join("synced"), dir.join("synced")).unwrap();
        Self { first_log: dir.join(&names[0]), _root: root, dir, lengths, rows }
    }

    fn resize_first_log(&self, length: u64) {
        File::options().write(true).open(&self.first_log).unwrap().set_len(length).unwrap();
    }

    /// As if no row had been synced.
    fn reset_mark(&self) {
        fs::write(self.dir.join("synced"), []).unwrap();
    }

    /// Opens the store and counts its rows, which must be the first ones written.
    fn recovered_rows(&self) -> u64 {
        let mut count = 0_u64;
        let storage = Storage::open(&self.dir, options()).unwrap();
        let mut visit = |_, key: &[u8], _: &[u8]| {
            assert_eq!(key, count.to_be_bytes(), "row {count} is missing");
            count += 1;
        };
        storage.state_rows(GROUP, &mut visit).unwrap();
        count
    }

    fn assert_refused_unchanged(&self) {
        let before = fingerprint(&self.dir);
        let refused = Storage::open(&self.dir, options()).err().unwrap().to_string();
        assert!(refused.contains("the write-ahead log or the MANIFEST is truncated"), "{refused}");
        assert_eq!(fingerprint(&self.dir), before);
    }
}

fn logs(dir: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(dir.join("db")).unwrap().map(|file| file.unwrap().path());
    let mut logs: Vec<_> = files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
    logs.sort();
    logs
}

#[test]
fn unsynced_writes_after_a_file_that_ends_early_are_discarded() {
    let crashed = Crashed::new();
    crashed.resize_first_log(crashed.lengths[9]);
    crashed.reset_mark();

    assert_eq!(crashed.recovered_rows(), 10);
    assert_eq!(crashed.recovered_rows(), 10);
}

#[test]
fn unsynced_writes_after_an_empty_file_are_discarded() {
    let crashed = Crashed::new();
    crashed.resize_first_log(0);
    crashed.reset_mark();

    assert_eq!(crashed.recovered_rows(), 0);
}

#[test]
fn a_tear_among_synced_writes_is_refused() {
    let crashed = Crashed::new();

    crashed.resize_first_log(crashed.lengths[9]);
    crashed.assert_refused_unchanged();

    fs::remove_file(&crashed.first_log).unwrap();
    crashed.assert_refused_unchanged();
}

/// A recycled file is longer than its records until RocksDB closes it.
#[test]
fn a_file_that_is_longer_than_its_records_loses_nothing() {
    let crashed = Crashed::new();
    crashed.resize_first_log(crashed.lengths.last().unwrap() + 100);

    assert_eq!(crashed.recovered_rows(), crashed.rows);
}

/// Why the store verifies the log itself (broker/design/corruption.md). If this fails after an upgrade of RocksDB, its
/// own check may be able to replace ours.
#[test]
fn rocksdb_wal_tracking_drops_synced_writes_after_a_file_that_is_longer_than_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let database = dir.path().join("db");
    let mut tracking =
        rocksdb::Options::default().get_options_from_string("track_and_verify_wals=true").unwrap();
    tracking.create_if_missing(true);
    tracking.create_missing_column_families(true);
    tracking.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    tracking.set_recycle_log_file_num(5);
    let db = DB::open_cf(&tracking, &database, ["flushed"]).unwrap();
    let flushed = db.cf_handle("flushed").unwrap();
    db.put(b"first file", b"").unwrap();
    // Flushing one family starts a second file, while the other family keeps the first one live.
    db.put_cf(flushed, b"key", b"").unwrap();
    db.flush_cf(flushed).unwrap();
    db.put(b"second file", b"").unwrap();
    db.flush_wal(true).unwrap();
    drop(db);
    let has_second = || {
        let db = DB::open_cf_for_read_only(&tracking, &database, ["default"], false).unwrap();
        db.get(b"second file").unwrap().is_some()
    };
    assert!(has_second());

    let first = File::options().write(true).open(&logs(dir.path())[0]).unwrap();
    first.set_len(first.metadata().unwrap().len() + 100).unwrap();

    assert!(!has_second());
}
