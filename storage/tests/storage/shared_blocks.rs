//! Snapshots by difference on RocksDB, where the new generation shares the blocks of the value log with the old one.

use std::path::Path;
use std::sync::Arc;

use levee_protocol::ids::Seq;
use levee_storage::{MemoryDisk, Options, Storage};

use crate::differences::{
    blocks, catch_up, keep_every_fourth, open, publish_batches, publish_large, transfer,
};
use crate::files::{self, kinds_containing, wait_until};
use crate::stream::{Stream, append, inline};

fn storage(dir: &Path) -> Arc<Storage> {
    let options = Options {
        value_segment_bytes: 8 << 20,
        inline_write_bytes: 0,
        prepared_log_bytes: 0,
        tail_bytes: 0,
        read_cache_bytes: 0,
        ..super::defaults()
    };
    Storage::open(dir, options).unwrap()
}

fn leader() -> Stream {
    open(&Storage::in_memory(MemoryDisk::new()))
}

#[test]
fn kept_blocks_are_not_written_again_and_survive_cleaning_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut source, mut target) = (leader(), open(&storage(dir.path())));
    publish_large(&mut target, 100);
    // The blocks are then in their third generation.
    for missed in [105, 5] {
        publish_large(&mut source, missed);
        let before = target.storage.written_bytes();

        let tally = catch_up(&source, &mut target);

        assert_eq!((blocks(tally.received_bytes), blocks(target.storage.written_bytes() - before)), (5, 5));
    }
    assert!(files::bytes(dir.path(), "values") < 12 << 20);

    for stream in [&source, &target] {
        (1..=110).filter(|seq| seq % 10 > 0).for_each(|seq| stream.remove(seq, seq));
        stream.clean();
    }
    wait_until("the live blocks are moved", || files::bytes(dir.path(), "values") < 6 << 20);
    drop(target);
    let target = open(&storage(dir.path()));
    assert!(target.scan(0) == source.scan(0));
    assert!(target.text(100) == source.text(100));
}

#[test]
fn records_that_were_taken_from_blocks_survive_an_interruption_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut source, mut target) = (leader(), open(&storage(dir.path())));
    publish_batches(&mut source, 2000);
    publish_batches(&mut target, 2000);
    keep_every_fourth(&source);
    source.clean();
    drop(transfer(&source, &target, 2));
    drop(target);
    let mut target = open(&storage(dir.path()));
    assert_eq!(target.scan(0).len(), 2000);

    let tally = catch_up(&source, &mut target);

    assert_eq!((blocks(tally.received_bytes), blocks(tally.resumed_bytes)), (0, 9));
    drop(target);
    assert!(open(&storage(dir.path())).scan(0) == source.scan(0));
}

#[test]
fn blocks_from_an_earlier_format_are_kept_too() {
    let dir = tempfile::tempdir().unwrap();
    let (mut source, mut target) = (leader(), Stream::open(&storage(dir.path())));
    for stream in [&mut source, &mut target] {
        stream.publish(&["small"], 1);
        publish_large(stream, 20);
    }
    target.storage.require_format(5).unwrap();
    publish_large(&mut source, 2);

    let tally = catch_up(&source, &mut target);

    assert_eq!((blocks(tally.received_bytes), tally.corrupt_blocks), (2, 0));
    drop(target);
    assert!(open(&storage(dir.path())).scan(0) == source.scan(0));
}

#[test]
fn corrupt_blocks_and_those_of_a_deleted_file_are_not_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (mut source, mut target) = (leader(), open(&storage(dir.path())));
    publish_large(&mut source, 41);
    publish_large(&mut target, 40);
    let mut segments = files::with_extension(dir.path(), "values");
    segments.sort();
    let mut bytes = std::fs::read(&segments[0]).unwrap();
    bytes[50_000] ^= 1;
    std::fs::write(&segments[0], bytes).unwrap();
    std::fs::remove_file(&segments[1]).unwrap();

    let tally = catch_up(&source, &mut target);

    assert_eq!((blocks(tally.received_bytes), tally.corrupt_blocks), (2, 1));
    drop(target);
    assert!(open(&storage(dir.path())).scan(0) == source.scan(0));
}

#[test]
fn an_interrupted_import_resumes_after_a_restart_although_the_replica_has_dropped_its_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let (mut source, mut target) = (leader(), open(&storage(dir.path())));
    publish_large(&mut source, 80);
    publish_large(&mut target, 40);
    drop(transfer(&source, &target, 8));
    target.remove(1, 40);
    target.clean();
    drop(target);

    let tally = catch_up(&source, &mut open(&storage(dir.path())));

    assert!(blocks(tally.resumed_bytes) > 50 && blocks(tally.received_bytes) < 30, "{tally:?}");
}

#[test]
fn an_erased_message_leaves_the_files_whether_the_import_is_installed_or_discarded() {
    const SECRET: &str = "Zq7#xW2!kV9$jH4%";
    for is_installed in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (mut source, mut target) = (leader(), open(&storage(dir.path())));
        for stream in [&mut source, &mut target] {
            stream.publish(&[&SECRET.repeat(4000), "neighbor"], 1);
            publish_large(stream, 5);
        }
        publish_large(&mut source, 20);
        drop(transfer(&source, &target, 6));

        if is_installed {
            source.messages.erased(Seq(1)).unwrap();
            source.clean();
            assert!(blocks(catch_up(&source, &mut target).reused_bytes) >= 5);
        } else {
            append(&target.log, vec![inline(6, b"the secure delete")]).unwrap();
            target.messages.erased(Seq(1)).unwrap();
            target.clean();
        }

        // A file that is renamed or compacted during one search would be missed.
        wait_until("no file has the secret", || {
            (0..2).all(|_| kinds_containing(dir.path(), SECRET).is_empty())
        });
        assert!(target.scan(0)[..6] == source.scan(2)[..6]);
    }
}
