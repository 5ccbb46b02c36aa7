//! Small blocks are committed in RocksDB, and move to the value log from store format 3 on.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_protocol::ids::Seq;
use levee_storage::{Options, Storage};

use crate::files::{bytes, kinds_containing, wait_until};
use crate::stream::{Stream, append, block, block_entry};
use crate::worker::{die_at, dir};

/// Without a tail and a cache, every read goes to the engine.
fn open(dir: &Path) -> Stream {
    let options = Options { tail_bytes: 0, read_cache_bytes: 0, prepared_log_bytes: 0, ..Options::default() };
    Stream::open(&Storage::open(dir, options).unwrap())
}

fn text(seq: u64) -> String {
    format!("<{seq:06}>").repeat(256)
}

/// Appends single-message blocks of 2 KiB, 50 per write, and checkpoints them.
fn publish(stream: &mut Stream, count: u64) {
    for _ in 0..count / 50 {
        let first = stream.last_seq;
        let blocks: Vec<_> =
            (first..first + 50).map(|index| (index, block(&[&text(index + 1)], 1))).collect();
        append(&stream.log, blocks.iter().map(|(index, block)| block_entry(*index, block)).collect())
            .unwrap();
        for (index, block) in blocks {
            stream.messages.stored(index, &block, Seq(index + 1), &[]);
        }
        stream.last_seq += 50;
    }
    stream.checkpoint();
}

/// Reads every message by a scan, by its sequence and from the log.
fn check(stream: &Stream, last: u64) {
    assert!(stream.scan(0) == (1..=last).map(|seq| (seq, text(seq))).collect::<Vec<_>>());
    assert!((1..=last).all(|seq| stream.text(seq) == Some(text(seq))));
    assert_eq!(stream.log.read(0, last, usize::MAX).unwrap().len() as u64, last);
}

#[test]
fn a_store_of_format_2_keeps_small_blocks_in_the_database_until_it_is_raised() {
    let dir = tempfile::tempdir().unwrap();
    publish(&mut open(dir.path()), 5000);
    let stream = open(dir.path());
    check(&stream, 5000);
    assert_eq!(kinds_containing(dir.path(), &text(1)), ["sst"]);
    assert!(bytes(dir.path(), "sst") > 5000 * 2048 && bytes(dir.path(), "values") == 0);

    let is_moved = AtomicBool::new(false);
    std::thread::scope(|threads| {
        let reader = threads.spawn(|| {
            while !is_moved.load(Ordering::Relaxed) {
                check(&stream, 5000);
            }
        });
        stream.storage.require_format(3).unwrap();
        threads.spawn(|| {
            let moved = || wait_until("the table is empty", || bytes(dir.path(), "sst") < 1 << 20);
            let outcome = std::panic::catch_unwind(moved);
            is_moved.store(true, Ordering::Relaxed);
            outcome.unwrap();
        });
        reader.join().unwrap();
    });

    assert!(bytes(dir.path(), "values") < 5000 * 2200, "a batch is padded once");
    drop(stream);
    check(&open(dir.path()), 5000);
    assert_eq!(kinds_containing(dir.path(), &text(1)), ["values"]);
}

#[test]
fn small_blocks_reach_the_value_log_and_no_table_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = open(dir.path());
    stream.storage.require_format(3).unwrap();

    for last in [100, 200] {
        publish(&mut stream, 100);
        let is_moved = || kinds_containing(dir.path(), &text(last)) == ["log", "values"];
        wait_until("the blocks are moved", is_moved);
        check(&stream, last);
    }

    // Opening flushes the memtables.
    drop(stream);
    check(&open(dir.path()), 200);
    assert_eq!(kinds_containing(dir.path(), &text(100)), ["values"]);
}

#[test]
#[ignore = "the process that dies; started by the test below"]
fn moves_until_it_dies() {
    let stream = open(&dir());
    stream.storage.require_format(3).unwrap();
    wait_until("the failpoint is reached", || false);
}

#[test]
fn a_process_that_dies_while_it_moves_blocks_loses_none() {
    for failpoint in ["segment-begun", "inline-copied", "inline-moved:2"] {
        let dir = tempfile::tempdir().unwrap();
        publish(&mut open(dir.path()), 1000);

        die_at("small_blocks::moves_until_it_dies", failpoint, dir.path());

        let stream = open(dir.path());
        check(&stream, 1000);
        wait_until("all are moved", || kinds_containing(dir.path(), &text(1000)).contains(&"values".into()));
        check(&stream, 1000);
    }
}

#[test]
fn blocks_that_are_truncated_and_replaced_while_they_move_do_not_return() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = open(dir.path());
    stream.storage.require_format(3).unwrap();
    let stale = block(&[&text(0)], 1);

    for last in (50..=1500).step_by(50) {
        publish(&mut stream, 50);
        // Enough for a batch, so that a move is due.
        append(&stream.log, (last..last + 600).map(|index| block_entry(index, &stale)).collect()).unwrap();
        std::thread::sleep(Duration::from_millis(last / 50));
        stream.log.truncate_after(Some(last - 1)).unwrap();
    }

    wait_until("blocks are moved", || bytes(dir.path(), "values") > 1 << 20);
    check(&stream, 1500);
    drop(stream);
    check(&open(dir.path()), 1500);
}
