//! Secure delete: an erased message leaves every file of the store, and its neighbors stay.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use levee_protocol::api::erasure::Selection;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Timestamp;
use levee_storage::{Batch, Durability, Options, Storage};
use tempfile::TempDir;

use crate::files::{kinds_containing, wait_until, with_extension};
use crate::stream::{GROUP, Stream, id, written};
use crate::worker::{die_at, dir};

/// Has no repetitions, so that it survives the compression of table files.
const SECRET: &str = "Zq7#xW2!kV9$jH4%";

fn storage(dir: &Path) -> Arc<Storage> {
    let options = Options {
        value_segment_bytes: 64 << 20,
        write_buffer_bytes: 3 << 20,
        prepared_log_bytes: 1 << 20,
        tail_bytes: 0,
        read_cache_bytes: 0,
        ..crate::fixed_layout()
    };
    let storage = Storage::open(dir, options).unwrap();
    storage.require_format(3).unwrap();
    storage
}

fn large(text: &str) -> String {
    text.repeat(4000)
}

/// Stores the secret small and large, alone and amid other messages, and relocated out of both kinds of
/// block.
fn publish_secrets(stream: &mut Stream) {
    stream.publish(&[SECRET], 1);
    stream.publish(&[&large(SECRET)], 2);
    stream.publish(&[SECRET, "four", "five"], 3);
    stream.publish(&[&large("six"), &large(SECRET), "eight"], 4);
    stream.publish(&["gone", SECRET, "gone", "gone"], 5);
    stream.publish(&[&large("gone"), SECRET, "gone", "gone"], 6);
    for (first, last) in [(9, 9), (11, 13), (15, 16)] {
        stream.remove(first, last);
    }
    stream.clean();
    stream.publish(&["seventeen"], 7);
    stream.checkpoint();
}

fn erase_secrets(stream: &Stream) {
    for seq in [1, 2, 3, 7, 10, 14] {
        assert!(stream.text(seq).unwrap().starts_with(SECRET));
        stream.messages.erased(Seq(seq)).unwrap();
    }
}

fn check_neighbors(stream: &Stream) {
    let expected = [(4, "four"), (5, "five"), (6, &large("six")), (8, "eight"), (17, "seventeen")];
    assert!(stream.scan(0) == expected.map(|(seq, text)| (seq, text.to_owned())));
}

fn wait_until_gone(dir: &Path) {
    // A file that is renamed or compacted during one search would be missed.
    wait_until("no file has the secret", || (0..2).all(|_| kinds_containing(dir, SECRET).is_empty()));
}

fn fill(other: &mut Stream, batches: usize) {
    for _ in 0..batches {
        let mut batch = Batch::new();
        batch.put_state(GroupId(18), 1, b"filler", &[0; 64 << 10]);
        other.storage.write(batch, Durability::Ordered).unwrap();
        other.publish(&["other"], 1);
    }
}

/// A stream whose secret is in every kind of file, and another stream. `None` if RocksDB has already overwritten it in the log
/// file, which depends on when the flushes end.
fn secrets_in_every_kind_of_file() -> Option<(Stream, Stream, TempDir)> {
    let dir = tempfile::tempdir().unwrap();
    let storage = storage(dir.path());
    let mut stream = Stream::open(&storage);
    let mut other = Stream::of_group(&storage, GroupId(17));
    // Puts the secret far into a log file, where the file's next use does not overwrite it at once.
    fill(&mut other, 12);
    publish_secrets(&mut stream);
    fill(&mut other, 30);
    wait_until("the memtables are flushed", || kinds_containing(dir.path(), SECRET).contains(&"sst".into()));
    (kinds_containing(dir.path(), SECRET) == ["log", "sst", "values"]).then_some((stream, other, dir))
}

#[test]
fn erased_messages_leave_value_segments_table_files_and_recycled_logs() {
    let (stream, mut other, dir) =
        (0..20).find_map(|_| secrets_in_every_kind_of_file()).expect("a log file keeps the secret");

    erase_secrets(&stream);
    stream.clean();

    wait_until_gone(dir.path());
    assert_eq!(stream.messages.purge_wanted(), None);
    check_neighbors(&stream);
    // These writes go to log files that were overwritten.
    fill(&mut other, 120);
    drop((stream, other));
    let storage = storage(dir.path());
    check_neighbors(&Stream::open(&storage));
    assert_eq!(Stream::of_group(&storage, GroupId(17)).log.last().unwrap().index, 12 + 30 + 120 - 1);
}

#[test]
fn an_erased_message_that_was_replayed_leaves_the_page_cache() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&storage(dir.path()));
    for text in ["before", SECRET, "after"] {
        stream.publish(&[&text.repeat(20_000)], 1);
    }
    assert_eq!(stream.scan(0).len(), 3);

    stream.messages.erased(Seq(2)).unwrap();
    stream.clean();

    // The search reads through the page cache.
    wait_until_gone(dir.path());
    assert!(stream.scan(0) == [(1, "before".repeat(20_000)), (3, "after".repeat(20_000))]);
}

#[test]
fn an_erased_message_stays_in_the_log_until_its_entry_is_purged() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&storage(dir.path()));
    stream.publish(&["one"], 1);
    let index = stream.publish(&["two", SECRET], 2);
    let entry = stream.log.read(index, index + 1, usize::MAX).unwrap();

    stream.messages.erased(Seq(3)).unwrap();
    assert_eq!(stream.messages.purge_wanted(), None, "a restart would apply the entries again");
    stream.checkpoint();
    stream.log.purge_to(id(index - 1)).unwrap();
    stream.messages.clean(index - 1).unwrap();

    assert_eq!(stream.text(3), None);
    assert_eq!(stream.messages.purge_wanted(), Some(index));
    assert_eq!(stream.log.read(index, index + 1, usize::MAX).unwrap(), entry);
}

#[test]
fn an_export_that_began_earlier_is_intact_and_its_receiver_erases_too() {
    let [source_dir, target_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut source = Stream::open(&storage(source_dir.path()));
    // Comes first in the export, and is more than the export reads ahead.
    source.publish(&[&"x".repeat(4 << 20)], 1);
    source.publish(&["two", &large(SECRET)], 2);
    source.messages.erased(Seq(3)).unwrap();
    source.checkpoint();
    let export = source.storage.export(GROUP).unwrap();
    source.clean();
    // Another store's pass takes as long as the source's would without the export.
    let target = storage(target_dir.path());
    let mut other = Stream::of_group(&target, GroupId(17));
    other.publish(&[SECRET], 1);
    other.messages.erased(Seq(1)).unwrap();
    other.clean();
    wait_until_gone(target_dir.path());

    let mut import = target.import(GROUP, 0).unwrap();
    for chunk in export {
        written(|done| import.push(&chunk.unwrap(), done)).unwrap();
    }
    written(|done| import.finish(id(1), done)).unwrap();

    assert_eq!(kinds_containing(target_dir.path(), SECRET), ["values"]);
    let target = Stream::open(&target);
    assert_eq!(target.messages.purge_wanted(), Some(1));
    target.clean();
    for (stream, dir) in [(source, source_dir), (target, target_dir)] {
        wait_until_gone(dir.path());
        assert_eq!(stream.scan(2), [(2, "two".to_owned())]);
    }
}

#[test]
fn removing_the_group_does_not_cancel_an_erasure() {
    let dir = tempfile::tempdir().unwrap();
    publish_secrets(&mut Stream::open(&storage(dir.path())));
    let stream = Stream::open(&storage(dir.path()));
    erase_secrets(&stream);

    stream.storage.remove_group(GROUP).unwrap();

    wait_until_gone(dir.path());
}

#[test]
#[ignore = "the process that dies; started by the test below"]
fn erases_until_it_dies() {
    let stream = Stream::open(&storage(&dir()));
    stream.clean();
    wait_until("the failpoint is reached", || false);
}

#[test]
fn a_process_that_dies_during_an_erasure_finishes_it_after_a_restart() {
    std::thread::scope(|threads| {
        for failpoint in ["block-emptied", "segments-wiped", "logs-wiped", "tables-wiped"] {
            threads.spawn(move || {
                let dir = tempfile::tempdir().unwrap();
                let mut stream = Stream::open(&storage(dir.path()));
                publish_secrets(&mut stream);
                erase_secrets(&stream);
                stream.checkpoint();
                drop(stream);

                die_at("erasure::erases_until_it_dies", failpoint, dir.path());

                let stream = Stream::open(&storage(dir.path()));
                stream.clean();
                wait_until_gone(dir.path());
                check_neighbors(&stream);
            });
        }
    });
}

#[test]
#[ignore = "the process that dies; started by the test below"]
fn erases_while_it_reuses_segments() {
    let options = Options { value_segment_bytes: 8 << 20, ..crate::fixed_layout() };
    let stream = RefCell::new(Stream::open(&Storage::open(&dir(), options).unwrap()));
    // The files stay open, so that no new one gets the same inode.
    let first_names = RefCell::new(HashMap::new());
    wait_until("a segment's file is reused", || {
        let mut stream = stream.borrow_mut();
        stream.publish(&[&large(SECRET).repeat(4)], 1);
        stream.remove(stream.last_seq, stream.last_seq);
        stream.clean();
        with_extension(&dir().join("values"), "values").into_iter().any(|path| {
            let Ok(file) = File::open(&path) else { return false };
            let inode = file.metadata().unwrap().ino();
            first_names.borrow_mut().entry(inode).or_insert_with(|| (path.clone(), file)).0 != path
        })
    });
    let mut stream = stream.into_inner();
    stream.publish(&[&large("kept")], 2);
    stream.publish(&[&large(SECRET)], 3);
    stream.messages.erased(Seq(stream.last_seq)).unwrap();
    stream.clean();
    wait_until("the failpoint is reached", || false);
}

/// The process dies as the wipe ends, because an idle store would soon drop those files anyway.
#[test]
fn a_wipe_reaches_dead_segments_that_wait_for_reuse_or_are_partly_overwritten() {
    let dir = tempfile::tempdir().unwrap();

    die_at("erasure::erases_while_it_reuses_segments", "tables-wiped", dir.path());

    assert_eq!(kinds_containing(dir.path(), SECRET), [""; 0]);
    let stream = Stream::open(&storage(dir.path()));
    assert!(stream.scan(0) == [(stream.last_seq - 1, large("kept"))]);
}

/// Stores a block whose second message is the secret on this subject, and removes that. The block stays, because most of it is live.
fn remove_amid_others(stream: &mut Stream, subject: &str, text: &str) -> u64 {
    let mut block = BlockBuilder::default();
    for (subject, payload) in [("bob", "before"), (subject, text), ("bob", "after"), ("bob", "last")] {
        block.push(subject.as_bytes(), b"", payload.as_bytes());
    }
    let index = stream.publish_block(&block.finish(Timestamp(1)));
    stream.remove(stream.last_seq - 2, stream.last_seq - 2);
    index
}

#[test]
fn a_bulk_erasure_overwrites_the_selected_messages_that_were_removed_earlier_also_after_a_restart() {
    const OTHER: &str = "Hy5&pL8@cN3^bR6*";
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&storage(dir.path()));
    remove_amid_others(&mut stream, "ann", SECRET);
    remove_amid_others(&mut stream, "ann", &large(SECRET));
    let index = remove_amid_others(&mut stream, "carl", &large(OTHER));
    stream.clean();
    let others = stream.scan(0);
    assert!(!kinds_containing(dir.path(), SECRET).is_empty());

    stream.messages.erase_removed(index + 1, vec![Selection::of_subject("ann")]);
    stream.checkpoint();
    drop(stream);
    let stream = Stream::open(&storage(dir.path()));
    assert!(stream.messages.is_erasing().unwrap());
    assert_eq!(stream.messages.purge_wanted(), Some(index));
    stream.clean();

    wait_until("the erasure has ended", || !stream.messages.is_erasing().unwrap());
    assert!(kinds_containing(dir.path(), SECRET).is_empty());
    assert!(!kinds_containing(dir.path(), OTHER).is_empty(), "a block without a selected message stays");
    assert!(stream.scan(0) == others);
}
