//! Tiered messages: their blocks are freed, and their summaries stay.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::record::summary::page::SummaryPages;
use levee_storage::{Error, MemoryDisk, Options, Storage, Table};

use crate::stream::{GROUP, Stream, id, written};

const PAYLOAD_BYTES: usize = 1000;

/// 100 blocks of 10 messages.
fn filled(stream: &mut Stream) {
    let payload = "p".repeat(PAYLOAD_BYTES);
    for time in 0..100 {
        stream.publish(&[payload.as_str(); 10], time);
    }
}

fn tier(stream: &Stream, first: u64, last: u64) {
    let mut pages = SummaryPages::default();
    for seq in (first..=last).map(Seq) {
        if let Some(record) = stream.messages.record(seq).unwrap() {
            pages.push(seq, &record.borrowed());
        }
    }
    stream.messages.tiered(Seq(first), Seq(last), pages.finish()).unwrap();
}

/// The sequences and times of all summaries from a sequence on.
fn summaries(stream: &Stream, from: u64) -> Vec<(u64, i64)> {
    let mut found = Vec::new();
    let visited = stream.messages.summaries(Seq(from), &mut |seq, record| {
        found.push((seq.0, record.timestamp.0));
        ControlFlow::Continue(())
    });
    visited.map(|()| found).unwrap()
}

#[test]
fn summaries_stay_and_contents_are_refused_before_and_after_a_checkpoint_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Stream::open(&Storage::open(dir.path(), Options::default()).unwrap());
    let mut stream = open();
    filled(&mut stream);
    // The rest of that block is relocated.
    stream.remove(302, 309);
    stream.clean();
    let expected = summaries(&stream, 0);
    let check = |stream: &Stream| {
        assert_eq!(summaries(stream, 0), expected);
        assert_eq!(summaries(stream, 305), expected[301..]);
        assert!(matches!(stream.messages.record(Seq(655)), Err(Error::Tiered(Seq(655)))));
        let scanned = stream.messages.scan(Seq(1), &mut |_, _| ControlFlow::Continue(()));
        assert!(matches!(scanned, Err(Error::Tiered(Seq(1)))));
        assert_eq!(stream.scan(656).len(), 345);
    };

    tier(&stream, 1, 400);
    stream.checkpoint();
    tier(&stream, 401, 655);
    check(&stream);
    stream.clean();
    check(&stream);
    drop(stream);
    check(&open());
}

#[test]
fn blocks_are_freed_only_after_a_checkpoint_and_a_purge_which_the_store_requests() {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    filled(&mut stream);
    stream.checkpoint();
    let before = disk.table_bytes(Table::Blocks);

    tier(&stream, 1, 900);
    assert_eq!(stream.messages.purge_wanted(), None);
    stream.checkpoint();
    assert_eq!(stream.messages.purge_wanted(), Some(89));
    assert_eq!(disk.table_bytes(Table::Blocks), before);
    stream.clean();

    assert_eq!(disk.table_bytes(Table::Blocks), before / 10);
    assert_eq!(stream.messages.purge_wanted(), None);
}

#[test]
fn a_snapshot_carries_the_summaries_and_the_local_tail_and_no_dropped_summary() {
    let mut source = Stream::open(&Storage::in_memory(MemoryDisk::new()));
    filled(&mut source);
    tier(&source, 1, 300);
    tier(&source, 301, 990);
    source.checkpoint();
    source.remove(1, 300);
    source.messages.tiered(Seq(1), Seq(300), Vec::new()).unwrap();
    source.checkpoint();

    let storage = Storage::in_memory(MemoryDisk::new());
    let (mut import, mut bytes) = (storage.import(GROUP, 0).unwrap(), 0);
    for chunk in source.storage.export(GROUP).unwrap().map(Result::unwrap) {
        bytes += chunk.len();
        written(|done| import.push(&chunk, done)).unwrap();
    }
    written(|done| import.finish(id(99), done)).unwrap();

    let target = Stream::open(&storage);
    assert!(bytes < 13 * PAYLOAD_BYTES, "{bytes}");
    assert_eq!(target.messages.last_tiered(), Seq(990));
    assert!(summaries(&target, 0).iter().map(|(seq, _)| *seq).eq(301..=1000));
    assert_eq!(target.scan(991), source.scan(991));
}
