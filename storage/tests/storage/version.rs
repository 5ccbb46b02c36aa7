//! The format version: when it rises, and which stores are refused for it.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use levee_storage::{Error, FORMAT_NEWEST, MemoryDisk, Options, Storage};

/// The row that the first release reads.
pub(crate) const ROW: &str = "\0format";

fn open(dir: &Path) -> Result<Arc<Storage>, Error> {
    Storage::open(dir, Options { prepared_log_bytes: 0, ..Options::default() })
}

/// The version according to the store, its row and its file.
fn versions(storage: &Storage, dir: &Path) -> [u32; 3] {
    let row = storage.node_row(ROW).unwrap().unwrap();
    let file = fs::read_to_string(dir.join("format")).unwrap();
    let file = file.strip_prefix("levee store format ").unwrap().trim_end().parse().unwrap();
    [storage.format(), u32::from_le_bytes(row.try_into().unwrap()), file]
}

#[test]
fn a_store_stays_at_format_2_until_it_is_raised_and_is_never_lowered() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let storage = open(dir.path()).unwrap();
    assert_eq!(versions(&storage, dir.path()), [2; 3]);

    for version in [3, 3, 2] {
        storage.require_format(version).unwrap();
        assert_eq!(versions(&storage, dir.path()), [3; 3]);
    }
    assert!(matches!(storage.require_format(FORMAT_NEWEST + 1), Err(Error::Format { .. })));

    drop(storage);
    assert_eq!(versions(&open(dir.path()).unwrap(), dir.path()), [3; 3]);
}

#[test]
fn the_version_file_follows_the_row_when_it_is_missing_or_a_raise_was_interrupted() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());

    fs::remove_file(dir.path().join("format")).unwrap();
    assert_eq!(versions(&open(dir.path()).unwrap(), dir.path()), [2; 3]);

    fs::write(dir.path().join("format"), "levee store format 3\n").unwrap();
    assert_eq!(versions(&open(dir.path()).unwrap(), dir.path()), [2; 3]);
}

#[test]
fn a_newer_version_file_is_refused_before_rocksdb_reads_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("db")).unwrap();
    fs::write(dir.path().join("db/CURRENT"), "a layout of the future").unwrap();
    fs::write(dir.path().join("format"), "levee store format 99\nmore lines\n").unwrap();

    assert!(matches!(open(dir.path()), Err(Error::Format { found: 99, known: FORMAT_NEWEST })));
}

#[test]
fn a_newer_version_row_is_refused() {
    let disk = MemoryDisk::new();
    Storage::in_memory(disk.clone()).put_node_row(ROW, &99_u32.to_le_bytes()).unwrap();

    let opened = Storage::open_memory(disk, Options::default());

    assert!(matches!(opened, Err(Error::Format { found: 99, known: FORMAT_NEWEST })));
}
