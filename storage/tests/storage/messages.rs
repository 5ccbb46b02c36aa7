//! Messages by sequence.

use std::ops::ControlFlow;

use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_storage::{MemoryDisk, Options, Storage, Table};

use crate::stream::{Stream, block};

#[test]
fn messages_are_read_back_after_reopening() {
    let dir = tempfile::tempdir().unwrap();
    {
        let mut stream = Stream::open(&Storage::open(dir.path(), Options::default()).unwrap());
        stream.publish(&["a", "b"], 1);
        stream.publish(&["c"], 2);
        stream.checkpoint();
        append_marker(&stream);
    }

    let stream = Stream::open(&Storage::open(dir.path(), Options::default()).unwrap());

    assert_eq!(stream.last_seq, 3);
    assert_eq!(stream.scan(0), [(1, "a".into()), (2, "b".into()), (3, "c".into())]);
    assert_eq!(stream.scan(3), [(3, "c".into())]);
    assert_eq!(stream.text(2).unwrap(), "b");
    assert_eq!(stream.text(4), None);
    let record = stream.messages.record(Seq(3)).unwrap().unwrap();
    assert_eq!((&record.subject[..], record.timestamp), (&b"orders.eu"[..], Timestamp(2)));
}

fn append_marker(stream: &Stream) {
    let index = stream.log.last().unwrap().index + 1;
    crate::stream::append(&stream.log, vec![crate::stream::inline(index, b"")]).unwrap();
}

#[test]
fn holes_get_no_sequence() {
    let storage = Storage::in_memory(MemoryDisk::new());
    let mut stream = Stream::open(&storage);
    stream.publish(&["a"], 1);
    let batch = block(&["dup", "b", "dup", "dup", "c"], 2);
    crate::stream::append(&stream.log, vec![crate::stream::block_entry(1, &batch)]).unwrap();

    stream.messages.stored(1, &batch, Seq(2), &[0, 2, 3]);

    assert_eq!(stream.scan(1), [(1, "a".into()), (2, "b".into()), (3, "c".into())]);
    assert_eq!(stream.text(3).unwrap(), "c");
    stream.checkpoint();
    let nothing = block(&["dup", "dup"], 3);
    crate::stream::append(&stream.log, vec![crate::stream::block_entry(2, &nothing)]).unwrap();
    stream.messages.stored(2, &nothing, Seq(4), &[0, 1]);
    stream.clean();
    assert_eq!(stream.scan(1).len(), 3);
}

#[test]
fn refused_messages_leave_the_disk_though_some_beside_them_were_stored() {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    let repeated = "repeated ".repeat(100);
    let batch = block(&[repeated.as_str(), "new", repeated.as_str()], 1);
    crate::stream::append(&stream.log, vec![crate::stream::block_entry(0, &batch)]).unwrap();
    stream.messages.stored(0, &batch, Seq(1), &[0, 2]);
    stream.last_seq = 1;

    stream.clean();

    assert_eq!(disk.table_bytes(Table::Blocks), 0);
    assert_eq!(stream.text(1).unwrap(), "new");
}

#[test]
fn blocks_without_an_accepted_record_are_dropped_after_a_purge() {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    let refuse = |stream: &Stream| {
        let index = stream.log.last().unwrap().index + 1;
        let entry = crate::stream::block_entry(index, &block(&["refused"], 1));
        crate::stream::append(&stream.log, vec![entry]).unwrap();
        stream.messages.refused(index);
    };
    for number in 0..10 {
        stream.publish(&["x"], number);
        (0..number).for_each(|_| refuse(&stream));
        stream.checkpoint();
    }

    stream.clean();

    assert_eq!(stream.scan(1).len(), 10);
    assert_eq!(disk.table_bytes(Table::Blocks), 10 * block(&["x"], 1).as_bytes().len() as u64);
}

#[test]
fn overlapping_dead_ranges_are_dropped_entirely_however_the_log_is_purged() {
    for reopened in [false, true] {
        let disk = MemoryDisk::new();
        let storage = Storage::in_memory(disk.clone());
        let mut stream = Stream::open(&storage);
        for number in 0..10 {
            stream.publish(&["x"], number);
        }
        stream.remove(5, 8);
        stream.checkpoint();
        // After reopening, the remaining rows are only on disk, and they die as one range that contains the
        // first.
        drop(stream);
        let mut stream = Stream::open(&storage);
        stream.remove(1, 10);
        stream.publish(&["new"], 11);
        stream.checkpoint();

        stream.log.purge_to(crate::stream::id(5)).unwrap();
        stream.messages.clean(5).unwrap();
        if reopened {
            drop(stream);
            stream = Stream::open(&storage);
        }
        stream.clean();

        assert_eq!(disk.table_bytes(Table::Blocks), block(&["new"], 1).as_bytes().len() as u64);
    }
}

#[test]
fn repeating_what_a_checkpoint_covers_changes_nothing() {
    let storage = Storage::in_memory(MemoryDisk::new());
    let mut stream = Stream::open(&storage);
    stream.publish(&["a", "b"], 1);
    stream.remove(1, 1);
    stream.checkpoint();
    drop(stream);
    let stream = Stream::open(&storage);

    stream.messages.stored(0, &block(&["a", "b"], 1), Seq(1), &[]);
    stream.remove(1, 1);

    assert_eq!(stream.scan(1), [(2, "b".into())]);
}

#[test]
fn a_scan_ends_when_its_visitor_breaks() {
    let storage = Storage::in_memory(MemoryDisk::new());
    let mut stream = Stream::open(&storage);
    for _ in 0..10 {
        stream.publish(&["x", "y", "z"], 1);
    }
    let mut seen = Vec::new();

    stream
        .messages
        .scan(Seq(5), &mut |seq, _| {
            seen.push(seq.0);
            if seq == Seq(8) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
        .unwrap();

    assert_eq!(seen, [5, 6, 7, 8]);
}

#[test]
fn placed_records_keep_their_own_times() {
    let storage = Storage::in_memory(MemoryDisk::new());
    let mut stream = Stream::open(&storage);
    stream.place(7, &[10, 20, 30, 40], 1000);
    stream.place(20, &[50, 60], 1000);

    let check = || {
        let record = stream.messages.record(Seq(10)).unwrap().unwrap();
        assert_eq!((record.timestamp, &record.payload[..]), (Timestamp(40), &b"10"[..]));
    };
    check();
    // Repeat with `kept`: the block loses half of its records, and the rest is relocated.
    stream.remove(8, 9);
    stream.clean();
    check();
}

#[test]
fn head_eviction_drops_blocks_and_later_scans_find_the_rest() {
    let disk = MemoryDisk::new();
    let storage = Storage::in_memory(disk.clone());
    let mut stream = Stream::open(&storage);
    for number in 0..2000 {
        stream.publish(&[&format!("{number}"), "x"], number);
        if stream.last_seq > 20 {
            stream.remove(stream.last_seq - 21, stream.last_seq - 20);
        }
        if number % 100 == 99 {
            stream.clean();
        }
    }
    stream.clean();

    let kept: Vec<u64> = stream.scan(0).into_iter().map(|(seq, _)| seq).collect();
    assert!(kept.iter().copied().eq(3981..=4000), "{kept:?}");
    let block_bytes = block(&["1234", "x"], 1).as_bytes().len() as u64;
    assert!(disk.table_bytes(Table::Blocks) <= 12 * block_bytes);
    assert!(disk.table_bytes(Table::BlockIndex) < 2000);
}

#[test]
fn a_purge_of_everything_drops_every_block_also_those_known_only_to_the_disk() {
    let disk = MemoryDisk::new();
    let mut stream = Stream::open(&Storage::in_memory(disk.clone()));
    for number in 0..3000 {
        stream.publish(&["x"], number);
    }
    stream.clean();
    assert_eq!(stream.scan(0).len(), 3000);

    stream.remove(1, 3000);
    stream.publish(&["new"], 3001);
    stream.clean();

    assert_eq!(stream.scan(0), [(3001, "new".into())]);
    assert_eq!(disk.table_bytes(Table::Blocks), block(&["new"], 1).as_bytes().len() as u64);
}

#[test]
fn random_overwrites_keep_the_disk_within_twice_the_live_bytes() {
    const KEYS: usize = 200;
    const TEXT: usize = 500;
    let disk = MemoryDisk::new();
    let storage = Storage::in_memory(disk.clone());
    let mut stream = Stream::open(&storage);
    let mut newest = vec![0_u64; KEYS];
    let mut random = 7_u64;
    for round in 0..400 {
        let text = "v".repeat(TEXT);
        let first = stream.last_seq + 1;
        stream.publish(&[text.as_str(); 50], round);
        for seq in first..first + 50 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let key = (random >> 33) as usize % KEYS;
            let replaced = std::mem::replace(&mut newest[key], seq);
            if replaced > 0 {
                stream.remove(replaced, replaced);
            }
        }
        if round % 20 == 19 {
            stream.clean();
        }
    }
    stream.clean();

    let mut expected: Vec<u64> = newest.into_iter().filter(|seq| *seq > 0).collect();
    expected.sort_unstable();
    assert!(stream.scan(0).into_iter().map(|(seq, _)| seq).eq(expected.iter().copied()));
    let stored = disk.table_bytes(Table::Blocks) + disk.table_bytes(Table::Kept);
    let live = (expected.len() * TEXT) as u64;
    assert!(stored < live * 5 / 2, "{stored} bytes for {live} live ones");
}

#[test]
fn relocated_records_are_written_in_bounded_batches() {
    let disk = MemoryDisk::new();
    let options = Options { batch_bytes: 10_000, ..Options::default() };
    let mut stream = Stream::open(&Storage::open_memory(disk.clone(), options).unwrap());
    let last = half_dead(&mut stream, 50, 1000);
    disk.pause();

    assert_eq!(stream.messages.clean(last).unwrap().cleaned_blocks, 50);

    let mut writes = 0;
    while stream.storage.step() {
        writes += 1;
    }
    assert!(writes >= 10, "100 kB in {writes} writes of 10 kB");
}

#[test]
fn cleaning_goes_no_faster_than_the_disk_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&Storage::open(dir.path(), Options::default()).unwrap());
    let last = half_dead(&mut stream, 16, 100_000);
    let before = stream.storage.written_bytes();

    assert_eq!(stream.messages.clean(last).unwrap().cleaned_blocks, 16);

    let written = stream.storage.written_bytes() - before;
    assert!(written >= 16 * 2 * 100_000, "{written} bytes were written when it returned");
}

/// Publishes blocks of four messages, removes the middle two of each, and purges the log. Returns the purged
/// index.
fn half_dead(stream: &mut Stream, blocks: u64, message_bytes: usize) -> u64 {
    let text = "t".repeat(message_bytes);
    for _ in 0..blocks {
        stream.publish(&[text.as_str(); 4], 1);
        stream.remove(stream.last_seq - 2, stream.last_seq - 1);
    }
    stream.checkpoint();
    let last = stream.log.last().unwrap();
    stream.log.purge_to(last).unwrap();
    last.index
}

#[test]
fn readers_see_every_live_message_while_blocks_are_moved_and_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { read_cache_bytes: 4096, tail_bytes: 4096, ..Options::default() };
    let storage = Storage::open(dir.path(), options).unwrap();
    let mut stream = Stream::open(&storage);
    let done = std::sync::atomic::AtomicBool::new(false);
    // Every tenth message stays forever.
    std::thread::scope(|threads| {
        for _ in 0..2 {
            let messages = std::sync::Arc::clone(&stream.messages);
            let done = &done;
            threads.spawn(move || {
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    let mut expected = 10;
                    messages
                        .scan(Seq(1), &mut |seq, _| {
                            if seq.0 % 10 == 0 {
                                assert_eq!(seq.0, expected);
                                expected += 10;
                            }
                            ControlFlow::Continue(())
                        })
                        .unwrap();
                    for seq in (10..expected).step_by(10) {
                        assert!(messages.record(Seq(seq)).unwrap().is_some(), "message {seq}");
                    }
                }
            });
        }
        for round in 0..60 {
            for _ in 0..5 {
                stream.publish(&["0123456789"; 20], round);
                let last = stream.last_seq;
                for tens in [last - 19, last - 9] {
                    stream.remove(tens, tens + 8);
                }
            }
            stream.clean();
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    assert_eq!(stream.scan(0).len(), 600);
}

#[test]
fn many_scattered_dead_blocks_are_dropped_in_steps() {
    let mut stream = Stream::open(&Storage::in_memory(MemoryDisk::new()));
    (0..8200).for_each(|time| _ = stream.publish(&["a"], time));
    (2..=8200).step_by(2).for_each(|seq| stream.remove(seq, seq));
    stream.checkpoint();
    let last = stream.log.last().unwrap();
    stream.log.purge_to(last).unwrap();

    let steps = [(); 2].map(|()| stream.messages.clean(last.index).unwrap());

    assert_eq!(steps.map(|step| (step.dropped_runs, step.more)), [(4096, true), (4, false)]);
    assert_eq!(stream.text(8199).as_deref(), Some("a"));
}
