//! A store that is refused is left exactly as it was, so that it can still be repaired or copied.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use levee_storage::{Error, Options, Storage, Sync, VerifiedStore};

use crate::stream::{GROUP, Stream, append, inline};
use crate::worker::copy;

pub(crate) fn options() -> Options {
    Options { prepared_log_bytes: 0, ..crate::fixed_layout() }
}

/// Every file and directory with its mode, modification time and the checksum of its content.
pub(crate) fn fingerprint(path: &Path) -> BTreeMap<PathBuf, (u32, i64, i64, u32)> {
    let metadata = path.metadata().unwrap();
    let checksum = if metadata.is_dir() { 0 } else { crc32c::crc32c(&fs::read(path).unwrap()) };
    let own = (metadata.mode(), metadata.mtime(), metadata.mtime_nsec(), checksum);
    let below =
        fs::read_dir(path).into_iter().flatten().flat_map(|entry| fingerprint(&entry.unwrap().path()));
    below.chain([(path.to_path_buf(), own)]).collect()
}

/// A store with table files, a value segment, and 100 synced entries that are only in the write-ahead log.
fn fill(dir: &Path) {
    let mut stream = Stream::open(&Storage::open(dir, options()).unwrap());
    stream.publish(&[&"large".repeat(10_000)], 0);
    stream.checkpoint();
    drop(stream);
    let log = Storage::open(dir, options()).unwrap().entry_log(GROUP, Sync::Always).unwrap();
    for index in 1..=100 {
        append(&log, vec![inline(index, &[7; 1000])]).unwrap();
    }
}

/// The last file in `dir` whose name contains `part`.
fn newest(dir: &Path, part: &str) -> PathBuf {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    files
        .filter(|file| file.file_name().to_string_lossy().contains(part))
        .map(|file| file.path())
        .max()
        .unwrap()
}

fn change(path: &Path, how: fn(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    how(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn flip(path: &Path) {
    change(path, |bytes| {
        let at = (bytes.len() / 10).min(11_000);
        bytes[at] ^= 1;
    });
}

fn halve(path: &Path) {
    change(path, |bytes| bytes.truncate(bytes.len() / 2));
}

fn remove(path: &Path) {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
}

#[test]
fn a_refused_store_is_left_unchanged() {
    type Damage = fn(&Path);
    let cases: [(&str, Damage); 13] = [
        ("a flipped bit in the log", |dir| flip(&newest(&dir.join("db"), ".log"))),
        ("a truncated log", |dir| halve(&newest(&dir.join("db"), ".log"))),
        ("a missing log", |dir| remove(&newest(&dir.join("db"), ".log"))),
        ("a flipped bit in the manifest", |dir| flip(&newest(&dir.join("db"), "MANIFEST"))),
        ("a truncated manifest", |dir| halve(&newest(&dir.join("db"), "MANIFEST"))),
        ("a missing manifest", |dir| remove(&newest(&dir.join("db"), "MANIFEST"))),
        ("a missing CURRENT", |dir| remove(&dir.join("db/CURRENT"))),
        ("a missing database", |dir| remove(&dir.join("db"))),
        ("a mark ahead of the log", |dir| {
            let sequence = 1_000_000_u64.to_le_bytes();
            let checksum = crc32c::crc32c(&sequence).to_le_bytes();
            fs::write(dir.join("synced"), [&sequence[..], &checksum].concat()).unwrap();
        }),
        ("a corrupt version file", |dir| flip(&dir.join("format"))),
        ("a newer version file", |dir| fs::write(dir.join("format"), "levee store format 99\n").unwrap()),
        ("a newer version row", |dir| {
            let storage = Storage::open(dir, options()).unwrap();
            storage.put_node_row(crate::version::ROW, &99_u32.to_le_bytes()).unwrap();
        }),
        ("a missing lock file, mark and CURRENT", |dir| {
            for name in ["LEVEE", "synced", "db/CURRENT"] {
                remove(&dir.join(name));
            }
        }),
    ];
    let whole = tempfile::tempdir().unwrap();
    fill(whole.path());
    for (what, damage) in cases {
        let dir = tempfile::tempdir().unwrap();
        copy(whole.path(), dir.path());
        damage(dir.path());
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let before = fingerprint(dir.path());

        assert!(Storage::open(dir.path(), Options::default()).is_err(), "{what}");

        assert_eq!(fingerprint(dir.path()), before, "{what}");
    }
}

#[test]
fn writes_during_verification_are_discarded_and_the_caller_may_refuse() {
    let dir = tempfile::tempdir().unwrap();
    fill(dir.path());
    let before = fingerprint(dir.path());

    let verified = VerifiedStore::verify(dir.path(), options(), |storage| {
        assert_eq!(storage.entry_log(GROUP, Sync::Always)?.last().unwrap().index, 100);
        storage.put_node_row("written", b"and discarded")?;
        Err(Error::Undecodable("refused by the caller".into()))
    });

    assert!(matches!(verified, Err(Error::Undecodable(_))));
    assert_eq!(fingerprint(dir.path()), before);
}

#[test]
fn verifying_a_missing_directory_does_not_create_it() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("store");

    let verified = VerifiedStore::verify(&dir, options(), |_| Ok::<(), Error>(())).unwrap();

    assert!(!dir.exists());
    verified.open().unwrap();
    assert!(dir.exists());
}
