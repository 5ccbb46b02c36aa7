//! Damage to RocksDB's files stops neither the store nor the groups whose rows are intact.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use levee_protocol::ids::GroupId;
use levee_storage::{Batch, Durability, Error, Options, Storage, Sync};
use tempfile::TempDir;

use crate::refused::fingerprint;
use crate::stream::{Stream, id, vote};
use crate::worker::copy;

pub(crate) const A: GroupId = GroupId(16);
pub(crate) const B: GroupId = GroupId(17);
pub(crate) const GROUPS: [GroupId; 3] = [GroupId::META, A, B];
/// Per group. The first is large enough for the value log.
pub(crate) const BLOCKS: u64 = 120;

pub(crate) type Harm = fn(&Path);
pub(crate) const HARMS: [(&str, Harm); 3] = [("flipped", flip), ("truncated", truncate), ("deleted", delete)];

pub(crate) fn options() -> Options {
    Options { prepared_log_bytes: 0, has_peers: true, ..crate::fixed_layout() }
}

/// Changes a bit in place, so that a process that has the file open sees it.
fn flip_at(path: &Path, percent: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let (mut byte, at) = ([0], file.metadata().unwrap().len() * percent / 100);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
}

fn flip(path: &Path) {
    flip_at(path, 2);
}

fn truncate(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

pub(crate) fn delete(path: &Path) {
    fs::remove_file(path).unwrap();
}

fn text(group: GroupId, seq: u64) -> String {
    format!("{group} {seq:04} ").repeat(if seq == 1 { 4000 } else { 100 })
}

/// Every group gets a vote, its blocks and a checkpoint.
pub(crate) fn fill(storage: &Arc<Storage>) {
    storage.put_node_row("id", b"seven").unwrap();
    for group in GROUPS {
        let mut stream = Stream::of_group(storage, group);
        vote(&stream.log, &group.0.to_be_bytes()).unwrap();
        (1..=BLOCKS).for_each(|seq| _ = stream.publish(&[&text(group, seq)], 0));
        stream.checkpoint();
    }
    storage.put_node_row("filled", b"").unwrap();
}

/// A stopped store with everything in table files, one per column family.
fn flushed() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fill(&Storage::open(dir.path(), options()).unwrap());
    drop(Storage::open(dir.path(), options()).unwrap());
    dir
}

pub(crate) fn copy_of(dir: &Path) -> TempDir {
    let to = tempfile::tempdir().unwrap();
    copy(dir, to.path());
    to
}

/// The table files with their column families, oldest first.
fn tables(dir: &Path) -> Vec<(PathBuf, String)> {
    let (options, path) = (rocksdb::Options::default(), dir.join("db"));
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    let files =
        rocksdb::DB::open_cf_for_read_only(&options, path, families, false).unwrap().live_files().unwrap();
    let mut tables: Vec<_> =
        files.into_iter().map(|file| (format!("db{}", file.name).into(), file.column_family_name)).collect();
    tables.sort();
    tables
}

fn newest_table(dir: &Path, family: &str) -> PathBuf {
    dir.join(tables(dir).into_iter().rfind(|(_, name)| name == family).unwrap().0)
}

/// The newest file in the database whose name contains `part`.
pub(crate) fn newest(dir: &Path, part: &str) -> PathBuf {
    let files = fs::read_dir(dir.join("db")).unwrap().map(Result::unwrap);
    files
        .filter(|file| file.file_name().to_string_lossy().contains(part))
        .map(|file| file.path())
        .max()
        .unwrap()
}

/// Runs a whole pass, and returns what it repaired.
fn scrub(storage: &Arc<Storage>) -> Vec<String> {
    let (mut scrub, mut repaired) = (storage.scrub_files(), Vec::new());
    loop {
        let step = scrub.step(64 << 10).unwrap();
        repaired.extend(step.repaired);
        if step.is_done {
            return repaired;
        }
    }
}

pub(crate) fn assert_intact(storage: &Arc<Storage>, group: GroupId) {
    let stream = Stream::of_group(storage, group);
    let expected: Vec<_> = (1..=BLOCKS).map(|seq| (seq, text(group, seq))).collect();
    assert!(stream.scan(0) == expected, "the messages of group {group} differ");
    assert_eq!((stream.last_seq, stream.log.last()), (BLOCKS, Some(id(BLOCKS - 1))));
    assert_eq!(stream.log.vote().unwrap(), group.0.to_be_bytes());
}

pub(crate) fn assert_lost_exactly(storage: &Arc<Storage>, group: GroupId) {
    let loss = storage.loss(group).unwrap().unwrap();
    assert_eq!(loss.vote.unwrap(), group.0.to_be_bytes());
    assert_eq!((loss.last, loss.is_exact), (Some(id(BLOCKS - 1)), true));
    assert!(matches!(storage.entry_log(group, Sync::Always), Err(Error::Lost(_))));
    assert!(matches!(storage.state_rows(group, &mut |_, _, _| {}), Err(Error::Lost(_))));
}

/// Checks that each group is either whole or known as lost, and returns the lost ones.
fn assert_accounted_for(storage: &Arc<Storage>) -> Vec<GroupId> {
    let lost = storage.lost_groups().unwrap();
    for group in GROUPS {
        if lost.contains(&group) {
            assert_lost_exactly(storage, group)
        } else {
            assert_intact(storage, group)
        }
    }
    assert_eq!(storage.node_row("id").unwrap().unwrap(), b"seven");
    assert_eq!(storage.replaced().unwrap(), None);
    lost
}

fn check_every_table(is_running: bool) {
    let whole = flushed();
    let tables = tables(whole.path());
    assert_eq!(tables.len(), 8, "{tables:?}");
    for (number, (table, family)) in tables.into_iter().enumerate() {
        // Truncation and deletion both take the whole file, so they alternate.
        for (how, harm) in [HARMS[0], HARMS[1 + number % 2]] {
            println!("{family} {how}");
            let dir = copy_of(whole.path());
            let open = || Storage::open(dir.path(), options()).unwrap();
            let running = is_running.then(open);
            harm(&dir.path().join(&table));
            let storage = running.unwrap_or_else(open);

            let repaired = scrub(&storage);

            let lost = assert_accounted_for(&storage);
            assert!(!is_running || repaired.len() == 1, "{repaired:?}");
            // These have a second copy, and a running store still has a deleted file open.
            let is_harmless =
                ["hard_state", "node", "default"].contains(&&*family) || (is_running && how == "deleted");
            assert!(!is_harmless || lost.is_empty(), "{lost:?}");
            assert!(is_harmless || is_running || !lost.is_empty());
            assert_eq!(scrub(&storage), [""; 0]);
        }
    }
}

#[test]
fn any_damage_to_a_table_file_of_a_stopped_store_is_salvaged() {
    check_every_table(false);
}

#[test]
fn any_damage_to_a_table_file_of_a_running_store_is_salvaged() {
    check_every_table(true);
}

#[test]
fn a_compaction_that_meets_a_flipped_bit_loses_only_the_group_that_had_it() {
    let dir = flushed();
    let table = newest_table(dir.path(), "blocks");
    flip_at(&table, 50);
    let storage = Storage::open(dir.path(), Options { write_buffer_bytes: 1 << 20, ..options() }).unwrap();
    let reported = Arc::new(Mutex::new(Vec::new()));
    let report = Arc::clone(&reported);
    storage.on_loss(Box::new(move |group| report.lock().unwrap().push(group)));
    let mut busy = Stream::of_group(&storage, GroupId(18));

    while reported.lock().unwrap().is_empty() {
        assert!(busy.publish(&[&"x".repeat(12_000)], 0) < 20_000, "no compaction has read the file");
    }

    assert_eq!(*reported.lock().unwrap(), [A]);
    assert_eq!(busy.scan(0).len() as u64, busy.last_seq);
    assert_eq!(assert_accounted_for(&storage), [A]);
    let name = table.file_name().unwrap();
    assert_eq!(storage.loss(A).unwrap().unwrap().cause, format!("{} is corrupt", name.display()));
    assert!(dir.path().join("set-aside/tables/1").join(name).exists());
    drop((busy, storage));

    let storage = Storage::open(dir.path(), options()).unwrap();
    assert_eq!(assert_accounted_for(&storage), [A]);
    assert_eq!(storage.format(), 3);
    storage.reset_group(A, b"vote".to_vec(), "row", b"").unwrap();
    assert_eq!(storage.loss(A).unwrap(), None);
    assert_eq!(Stream::of_group(&storage, A).scan(0), []);
}

#[test]
fn a_read_that_meets_the_damage_of_another_group_is_repeated() {
    let dir = flushed();
    let mut late = Stream::of_group(&Storage::open(dir.path(), options()).unwrap(), GroupId(18));
    late.publish(&["alone in its table file"], 0);
    drop(late);
    drop(Storage::open(dir.path(), options()).unwrap());
    // Every scan of the table starts by reading this file's first block.
    flip(&newest_table(dir.path(), "entries"));

    let storage = Storage::open(dir.path(), options()).unwrap();

    assert_intact(&storage, A);
    assert_eq!(storage.lost_groups().unwrap(), [GroupId(18)]);
}

#[test]
fn old_rows_that_a_missing_file_had_replaced_or_deleted_are_not_served() {
    let dir = flushed();
    let storage = Storage::open(dir.path(), options()).unwrap();
    let mut batch = Batch::new();
    batch.put_state(A, 1, b"state", &0_u64.to_le_bytes());
    storage.write(batch, Durability::Synced).unwrap();
    storage.remove_group(B).unwrap();
    drop(storage);
    drop(Storage::open(dir.path(), options()).unwrap());
    delete(&newest_table(dir.path(), "state"));

    let storage = Storage::open(dir.path(), options()).unwrap();

    assert_eq!(storage.lost_groups().unwrap(), [A]);
    assert_eq!(storage.groups().unwrap(), [GroupId::META, A]);
    assert_eq!(storage.state_row(B, 1, b"state").unwrap(), None);
    assert_intact(&storage, GroupId::META);
}

#[test]
fn segments_stay_while_a_group_has_lost_pointers_into_them() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options { value_segment_bytes: 64 << 10, ..options() };
    let segments = || fs::read_dir(dir.path().join("values")).unwrap().count();
    let wait_for = |count| {
        let is_reached = |_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            segments() <= count
        };
        assert!((0..3000).any(is_reached), "{} segments are left", segments());
    };
    let storage = Storage::open(dir.path(), options()).unwrap();
    GROUPS.into_iter().for_each(|group| _ = Stream::of_group(&storage, group).publish(&[&text(group, 1)], 0));
    drop(storage);
    drop(Storage::open(dir.path(), options()).unwrap());
    delete(&newest_table(dir.path(), "places"));
    let storage = Storage::open(dir.path(), options()).unwrap();
    assert_eq!((storage.lost_groups().unwrap(), segments()), (GROUPS.to_vec(), 3));

    Stream::of_group(&storage, GroupId(18)).publish(&[&text(A, 1)], 0);
    storage.remove_group(GroupId(18)).unwrap();
    wait_for(3);
    assert_eq!(segments(), 3);

    GROUPS.into_iter().for_each(|group| storage.remove_group(group).unwrap());
    wait_for(0);
}

#[test]
fn a_manifest_record_with_a_recycled_type_hangs_neither_a_scrub_nor_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let flip_second_type = || {
        let manifest = newest(dir.path(), "MANIFEST");
        let mut bytes = fs::read(&manifest).unwrap();
        let second = 7 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
        bytes[second + 6] ^= 4;
        fs::write(manifest, bytes).unwrap();
    };
    let storage = Storage::open(dir.path(), options()).unwrap();
    fill(&storage);

    flip_second_type();
    assert_eq!(scrub(&storage).len(), 1);
    assert_eq!(assert_accounted_for(&storage), []);

    drop(storage);
    // The next start moves the salvaged database into place.
    drop(Storage::open(dir.path(), options()).unwrap());
    flip_second_type();
    let alone = Options { has_peers: false, ..options() };
    let refusal = Storage::open(dir.path(), alone).err().unwrap().to_string();
    assert!(refusal.contains("MANIFEST"), "{refusal}");
}

#[test]
fn a_scrub_heals_the_log_and_the_manifest_of_a_running_store() {
    for part in [".log", "MANIFEST", "CURRENT"] {
        for (how, harm) in HARMS {
            println!("{part} {how}");
            let dir = tempfile::tempdir().unwrap();
            drop(Storage::open(dir.path(), options()).unwrap());
            let storage = Storage::open(dir.path(), options()).unwrap();
            fill(&storage);
            let open = Stream::of_group(&storage, A);
            harm(&newest(dir.path(), part));

            assert_eq!(scrub(&storage).len(), 1);

            assert_eq!(open.log.read(0, BLOCKS, usize::MAX).unwrap().len() as u64, BLOCKS);
            storage.put_node_row("later", b"").unwrap();
            assert_eq!(scrub(&storage), [""; 0]);
            drop((open, storage));
            let storage = Storage::open(dir.path(), options()).unwrap();
            assert_eq!(assert_accounted_for(&storage), []);
            assert!(storage.node_row("later").unwrap().is_some());
        }
    }
}

#[test]
fn a_scrub_of_a_busy_store_finds_nothing_and_takes_bounded_steps() {
    let dir = flushed();
    let storage = Storage::open(dir.path(), Options { write_buffer_bytes: 1 << 20, ..options() }).unwrap();
    let (mut pass, mut bytes) = (storage.scrub_files(), Vec::new());
    let total = loop {
        let step = pass.step(32 << 10).unwrap();
        bytes.push(step.bytes);
        if step.is_done {
            break step.bytes_total;
        }
    };
    assert_eq!(bytes.iter().sum::<u64>(), total);
    assert!(total > 300 << 10 && bytes[1..].iter().all(|bytes| *bytes < 64 << 10), "{bytes:?}");

    std::thread::scope(|threads| {
        let writer = threads.spawn(|| {
            let mut busy = Stream::of_group(&storage, GroupId(18));
            (0..1000).for_each(|_| _ = busy.publish(&[&"x".repeat(12_000)], 0));
        });
        while !writer.is_finished() {
            assert_eq!(scrub(&storage), [""; 0]);
        }
    });
}

#[test]
fn without_peers_a_store_is_salvaged_unless_the_meta_group_has_lost_rows() {
    let whole = flushed();
    let alone = || Options { has_peers: false, ..options() };
    let dir = copy_of(whole.path());
    flip_at(&newest_table(dir.path(), "blocks"), 50);
    let storage = Storage::open(dir.path(), alone()).unwrap();
    scrub(&storage);
    assert_eq!(assert_accounted_for(&storage), [A]);

    delete(&newest_table(whole.path(), "state"));
    let files = || (fingerprint(&whole.path().join("db")), fs::read_dir(whole.path()).unwrap().count());
    let before = files();

    let refused = Storage::open(whole.path(), alone()).err().unwrap().to_string();

    assert!(refused.contains(".sst is missing") && refused.contains("levee store export"), "{refused}");
    assert_eq!(files(), before);
}

#[test]
fn after_a_crash_during_a_salvage_the_newest_complete_database_counts() {
    let dir = flushed();
    fs::rename(dir.path().join("db"), dir.path().join("db.10")).unwrap();
    let leftovers = ["db", "db.9", "db.partial"].map(|name| dir.path().join(name));
    for leftover in &leftovers {
        fs::create_dir(leftover).unwrap();
        fs::write(leftover.join("CURRENT"), "half removed or half built").unwrap();
    }

    let storage = Storage::open(dir.path(), options()).unwrap();

    assert_eq!(assert_accounted_for(&storage), []);
    assert_eq!(leftovers.map(|leftover| leftover.exists()), [true, false, false]);
}

#[test]
fn the_second_copy_of_a_vote_is_not_trusted_after_the_first_release_has_run() {
    let dir = flushed();
    let (rocks, path) = (rocksdb::Options::default(), dir.path().join("db"));
    let db = rocksdb::DB::open_cf(&rocks, &path, rocksdb::DB::list_cf(&rocks, &path).unwrap()).unwrap();
    let votes = db.cf_handle("hard_state").unwrap();
    let key = [&A.0.to_be_bytes()[..], &[1]].concat();
    db.put(b"filler", []).unwrap();
    db.put_cf(votes, key, [&b"later"[..], &crc32c::crc32c(b"later").to_le_bytes()].concat()).unwrap();
    db.flush().and_then(|()| db.flush_cf(votes)).unwrap();
    drop(db);
    let without_vote = |dir: &Path| {
        let votes = tables(dir).into_iter().filter(|(_, family)| family == "hard_state");
        votes.for_each(|(table, _)| delete(&dir.join(table)));
        Storage::open(dir, options()).unwrap()
    };

    let at_once = copy_of(dir.path());
    assert!(!without_vote(at_once.path()).loss(A).unwrap().unwrap().is_exact);

    drop(Storage::open(dir.path(), options()).unwrap());
    assert_eq!(without_vote(dir.path()).entry_log(A, Sync::Always).unwrap().vote().unwrap(), b"later");
}
