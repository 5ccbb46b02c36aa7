//! Snapshots by difference on the in-memory disk: what is sent, what is kept, and what an interruption leaves.

use std::sync::Arc;

use levee_protocol::ids::Seq;
use levee_storage::{Error, ExportStep, ImportTally, MemoryDisk, SnapshotWriter, Storage, Table};
use proptest::prelude::*;

use crate::stream::{GROUP, Stream, append, inline, written};

const LARGE: usize = 100 << 10;

/// Opens a stream in a store whose format allows snapshots by difference.
pub(crate) fn open(storage: &Arc<Storage>) -> Stream {
    storage.require_format(5).unwrap();
    Stream::open(storage)
}

fn on(disk: &MemoryDisk) -> Stream {
    open(&Storage::in_memory(disk.clone()))
}

/// Publishes blocks of one large message, which are the same on every replica.
pub(crate) fn publish_large(stream: &mut Stream, blocks: usize) {
    for _ in 0..blocks {
        stream.publish(&[&format!("{:08}", stream.last_seq).repeat(LARGE / 8)], 1);
    }
    stream.checkpoint();
}

/// Runs up to `steps_max` steps of a transfer. Returns the import, and whether it is complete.
pub(crate) fn transfer(source: &Stream, target: &Stream, steps_max: usize) -> (SnapshotWriter, bool) {
    let mut export = source.storage.export(GROUP).unwrap();
    let mut import = target.storage.import_difference(GROUP, &export.size().unwrap()).unwrap();
    if import.is_by_difference() {
        export.send_difference();
    }
    for _ in 0..steps_max {
        match export.step().transpose().unwrap() {
            Some(ExportStep::Chunk(chunk)) => written(|done| import.push(&chunk, done)).unwrap(),
            Some(ExportStep::Compare) => export.request(&import.compare().unwrap()).unwrap(),
            None => return (import, true),
        }
    }
    (import, false)
}

/// Installs a snapshot, and checks that the replicas are equal.
pub(crate) fn catch_up(source: &Stream, target: &mut Stream) -> ImportTally {
    source.checkpoint();
    let (import, _) = transfer(source, target, usize::MAX);
    let tally = import.tally();
    written(|done| import.finish(source.log.last().unwrap(), done)).unwrap();
    target.last_seq = source.last_seq;
    assert!(target.scan(0) == source.scan(0), "the replicas differ");
    tally
}

/// The number of large blocks in so many bytes.
pub(crate) fn blocks(bytes: u64) -> u64 {
    bytes / LARGE as u64
}

/// A leader with `common + missed` large blocks, and a follower with the first `common`.
fn behind(disk: &MemoryDisk, common: usize, missed: usize) -> (Stream, Stream) {
    let (mut source, mut target) = (on(&MemoryDisk::new()), on(disk));
    publish_large(&mut source, common + missed);
    publish_large(&mut target, common);
    (source, target)
}

#[test]
fn a_follower_receives_the_blocks_that_it_lacks_and_drops_those_that_were_removed() {
    let disk = MemoryDisk::new();
    let (source, mut target) = behind(&disk, 400, 7);
    source.remove(1, 50);

    let tally = catch_up(&source, &mut target);

    assert_eq!((blocks(tally.received_bytes), blocks(tally.reused_bytes)), (7, 350));
    assert_eq!((tally.resumed_bytes, tally.diverged_blocks, tally.corrupt_blocks), (0, 0, 0));
    assert_eq!(blocks(disk.table_bytes(Table::Blocks)), 357);
}

#[test]
fn the_index_and_relocated_records_are_sent_only_where_they_differ() {
    let [mut source, mut target] = [MemoryDisk::new(), MemoryDisk::new()].map(|disk| on(&disk));
    let text = "value ".repeat(200);
    for stream in [&mut source, &mut target] {
        for _ in 0..500 {
            stream.publish(&[&text, "overwritten", "overwritten"], 1);
            stream.remove(stream.last_seq - 1, stream.last_seq);
        }
        (0..5000).for_each(|_| _ = stream.publish(&["small"], 1));
        stream.clean();
    }
    source.remove(301, 301);
    source.remove(4000, 4000);
    source.publish(&["new"], 2);

    let tally = catch_up(&source, &mut target);

    assert!(tally.received_bytes < 40_000 && tally.reused_bytes > 1_000_000, "{tally:?}");
}

/// Publishes 20 blocks of 100 different messages of this size.
pub(crate) fn publish_batches(stream: &mut Stream, bytes: usize) {
    for _ in 0..20 {
        let texts: Vec<String> = (1..=100).map(|at| format!("{:0bytes$}", stream.last_seq + at)).collect();
        stream.publish(&texts.iter().map(String::as_str).collect::<Vec<_>>(), 1);
    }
    stream.checkpoint();
}

pub(crate) fn keep_every_fourth(stream: &Stream) {
    (2..stream.last_seq).step_by(4).for_each(|seq| stream.remove(seq, seq + 2));
    stream.checkpoint();
}

#[test]
fn records_that_only_the_leader_has_relocated_are_taken_from_the_followers_blocks() {
    // A part has one, two or five records.
    for (bytes, has_seen_removals) in [(2000, false), (100, false), (20, true)] {
        let [mut source, mut target] = [MemoryDisk::new(), MemoryDisk::new()].map(|disk| on(&disk));
        publish_batches(&mut source, bytes);
        publish_batches(&mut target, bytes);
        keep_every_fourth(&source);
        if has_seen_removals {
            keep_every_fourth(&target);
        }
        source.clean();

        let tally = catch_up(&source, &mut target);

        assert!(
            tally.received_bytes < 18_000 && tally.reused_bytes > 500 * bytes as u64,
            "{bytes}: {tally:?}"
        );
    }
}

#[test]
fn relocated_records_are_sent_if_the_followers_block_differs_or_is_corrupt_or_lost() {
    let disk = MemoryDisk::new();
    let (mut source, mut target) = (on(&MemoryDisk::new()), on(&disk));
    for (stream, text) in [(&mut source, "committed"), (&mut target, "abandoned")] {
        publish_batches(stream, 4096);
        stream.publish(&[text; 4], 1);
        stream.checkpoint();
    }
    assert!(disk.truncate_value(Table::Blocks, 4) && disk.lose_row(Table::Blocks, 6));
    keep_every_fourth(&source);
    source.clean();

    let tally = catch_up(&source, &mut target);

    assert_eq!((blocks(tally.received_bytes), blocks(tally.reused_bytes)), (2, 18));
}

#[test]
fn blocks_that_were_never_committed_or_are_corrupt_or_lost_are_replaced() {
    let disk = MemoryDisk::new();
    let (mut source, mut target) = behind(&disk, 10, 0);
    for (stream, text) in [(&mut source, "committed"), (&mut target, "abandoned")] {
        (0..3).for_each(|_| _ = stream.publish(&[text], 2));
    }
    assert!(disk.flip_bit(Table::Blocks, 13 * 1000 + 2));
    assert!(disk.truncate_value(Table::Blocks, 4));
    assert!(disk.lose_row(Table::Blocks, 6));
    assert!(disk.flip_bit(Table::BlockIndex, 3));
    source.publish(&["later"], 3);

    let tally = catch_up(&source, &mut target);

    assert_eq!((tally.diverged_blocks, tally.corrupt_blocks, blocks(tally.received_bytes)), (3, 2, 3));
    drop(target);
    assert!(on(&disk).scan(0) == source.scan(0));
}

#[test]
fn a_crash_at_any_step_leaves_the_replica_as_it_was_and_the_next_transfer_resumes() {
    let mut resumed = 0;
    for steps in 0.. {
        let disk = MemoryDisk::new();
        let (source, target) = behind(&disk, 5, 20);
        append(&target.log, vec![inline(5, b"syncs the checkpoint")]).unwrap();
        let before = target.scan(0);
        let (import, is_complete) = transfer(&source, &target, steps);
        disk.crash_keeping(if steps % 2 == 0 { usize::MAX } else { 0 });
        drop((import, target));

        let mut target = on(&disk);
        assert!(target.scan(0) == before, "after {steps} steps");
        let tally = catch_up(&source, &mut target);

        assert_eq!(blocks(disk.table_bytes(Table::Blocks)), 25, "after {steps} steps");
        assert!(
            blocks(tally.received_bytes) <= 20 && blocks(tally.received_bytes + tally.reused_bytes) == 25
        );
        resumed = resumed.max(20 - blocks(tally.received_bytes));
        if is_complete {
            break;
        }
    }
    assert!(resumed >= 15, "{resumed}");
}

#[test]
fn an_early_interruption_does_not_lose_what_an_earlier_transfer_received() {
    let disk = MemoryDisk::new();
    let (source, target) = behind(&disk, 0, 400);
    drop(transfer(&source, &target, 60));
    let received = blocks(disk.table_bytes(Table::Blocks));
    drop(transfer(&source, &target, 2));
    let interrupted = transfer(&source, &target, 2);
    disk.crash_keeping(usize::MAX);
    drop((interrupted, target));

    let tally = catch_up(&source, &mut on(&disk));

    assert!(received > 200, "{received}");
    assert_eq!((blocks(tally.resumed_bytes), blocks(tally.received_bytes)), (received, 400 - received));
    assert_eq!(blocks(disk.table_bytes(Table::Blocks)), 400);
}

#[test]
fn an_interrupted_import_is_discarded_once_the_log_has_grown() {
    for order in ["drop, append", "append, drop", "append, crash"] {
        let disk = MemoryDisk::new();
        let (source, target) = behind(&disk, 1, 20);
        let import = (order != "drop, append").then_some(transfer(&source, &target, 6));
        assert!(blocks(disk.table_bytes(Table::Blocks)) > 5);

        append(&target.log, vec![inline(1, b"from another leader")]).unwrap();
        if order == "append, crash" {
            disk.crash_keeping(usize::MAX);
            drop(on(&disk));
        }
        drop(import);

        assert_eq!(blocks(disk.table_bytes(Table::Blocks)), 1, "{order}");
    }
}

#[test]
fn only_what_the_follower_lacks_must_fit_on_its_disk() {
    const RESERVE: u64 = 256 << 20;
    let disk = MemoryDisk::new();
    let (source, target) = behind(&disk, 400, 60);
    let size = source.storage.export(GROUP).unwrap().size().unwrap();
    drop(target);
    let starts = |free: u64, size| {
        disk.set_free(Some(RESERVE + (free << 20)));
        Storage::in_memory(disk.clone()).import_difference(GROUP, size).map(drop)
    };

    assert!(size.total() > 40 << 20);
    assert!(matches!(starts(5, &size), Err(Error::DiskFull { .. })));
    starts(8, &size).unwrap();
}

#[test]
fn a_store_of_an_earlier_format_takes_a_whole_snapshot() {
    let mut source = on(&MemoryDisk::new());
    let mut target = Stream::open(&Storage::in_memory(MemoryDisk::new()));
    target.storage.require_format(4).unwrap();
    publish_large(&mut source, 5);
    publish_large(&mut target, 4);

    let tally = catch_up(&source, &mut target);

    assert_eq!((blocks(tally.received_bytes), tally.reused_bytes), (5, 0));
}

#[test]
fn an_import_whose_requests_are_not_served_is_refused() {
    for served in 0..2 {
        let (source, target) = behind(&MemoryDisk::new(), 1, 2);
        let mut export = source.storage.export(GROUP).unwrap();
        let mut import = target.storage.import_difference(GROUP, &export.size().unwrap()).unwrap();
        export.send_difference();
        let (mut comparisons, mut pushed) = (0, Ok(()));
        while let Some(step) = export.step() {
            if let ExportStep::Chunk(chunk) = step.unwrap() {
                pushed = written(|done| import.push(&chunk, done));
                continue;
            }
            let lacking = import.compare().unwrap();
            export.request(if comparisons < served { &lacking[..] } else { &[][..] }).unwrap();
            comparisons += 1;
        }

        assert!(matches!(pushed, Err(Error::Snapshot(_))), "{pushed:?}");
        assert!(written(|done| import.finish(source.log.last().unwrap(), done)).is_err());
        assert_eq!(target.scan(0).len(), 1);
    }
}

/// A step in the history of a replica.
#[derive(Clone, Debug)]
enum Change {
    Publish(usize, u8),
    Remove(u64, u64),
    Erase(u64),
    Clean,
}

fn histories() -> impl Strategy<Value = Vec<Change>> {
    let change = prop_oneof![
        4 => (1..6_usize, 0..2_u8).prop_map(|(count, text)| Change::Publish(count, text)),
        3 => (1..80_u64, 0..4_u64).prop_map(|(first, more)| Change::Remove(first, first + more)),
        1 => (1..80_u64).prop_map(Change::Erase),
        1 => Just(Change::Clean),
    ];
    prop::collection::vec(change, 0..40)
}

fn apply(stream: &mut Stream, history: &[Change]) {
    for change in history {
        match *change {
            Change::Publish(count, text) => _ = stream.publish(&vec![text.to_string().as_str(); count], 1),
            Change::Remove(first, last) => stream.remove(first, last.min(stream.last_seq)),
            Change::Erase(seq) if seq <= stream.last_seq => stream.messages.erased(Seq(seq)).unwrap(),
            Change::Erase(_) => {}
            Change::Clean => stream.clean(),
        }
    }
    stream.checkpoint();
}

proptest! {
    #[test]
    fn a_follower_with_any_history_ends_like_its_leader(
        common in histories(), own in histories(), missed in histories(), later in histories(), steps in 0..8_usize,
    ) {
        let [mut source, mut target] = [MemoryDisk::new(), MemoryDisk::new()].map(|disk| on(&disk));
        for (stream, rest) in [(&mut source, &missed), (&mut target, &own)] {
            stream.publish(&["first"], 1);
            apply(stream, &common);
            apply(stream, rest);
        }
        drop(transfer(&source, &target, steps));
        apply(&mut source, &later);
        // A snapshot reaches beyond its follower's log.
        while source.log.last() <= target.log.last() {
            source.publish(&["more"], 1);
        }

        catch_up(&source, &mut target);

        for stream in [&mut source, &mut target] {
            apply(stream, &own);
            stream.clean();
        }
        prop_assert_eq!(target.scan(0), source.scan(0));
    }
}
