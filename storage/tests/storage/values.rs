//! Blocks in the value log.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use levee_protocol::ids::Seq;
use levee_storage::{Batch, Durability, Options, Payloads, SpaceClass, Storage};

use crate::stream::{GROUP, Stream, written};

/// Small files, so that little data fills many of them.
fn options() -> Options {
    Options { value_segment_bytes: 1 << 20, ..Options::default() }
}

/// A message that is alone in its block and makes it large enough for the value log.
fn text(number: u64) -> String {
    format!("{number:08}").repeat(16 << 10)
}

fn publish(stream: &mut Stream, numbers: std::ops::RangeInclusive<u64>) {
    for number in numbers {
        stream.publish(&[&text(number)], number as i64);
    }
}

fn check(stream: &Stream, expected: impl Iterator<Item = u64>) {
    let found = stream.scan(0);
    let expected: Vec<u64> = expected.collect();
    assert_eq!(found.iter().map(|(seq, _)| *seq).collect::<Vec<_>>(), expected);
    for (seq, found) in found {
        assert_eq!(found, text(seq));
        assert_eq!(stream.text(seq), Some(found));
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    files
}

fn bytes(files: &[PathBuf]) -> u64 {
    files.iter().map(|file| fs::metadata(file).map_or(0, |file| file.len())).sum()
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    files(&dir.join("values"))
}

fn segment_bytes(dir: &Path) -> u64 {
    bytes(&segments(dir))
}

fn table_bytes(dir: &Path) -> u64 {
    let mut tables = files(&dir.join("db"));
    tables.retain(|file| file.extension().is_some_and(|end| end == "sst"));
    bytes(&tables)
}

/// Polls until the condition holds, with a timeout.
#[allow(clippy::disallowed_methods)]
fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "{what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn large_blocks_go_to_the_value_log_and_small_ones_to_the_database() {
    let dir = tempfile::tempdir().unwrap();
    {
        let mut stream = Stream::open(&Storage::open(dir.path(), options()).unwrap());
        stream.publish(&["small"], 0);
        publish(&mut stream, 2..=30);
        stream.publish(&["small as well"], 31);
        stream.checkpoint();
    }
    assert!(segment_bytes(dir.path()) > 29 * (128 << 10));

    // No tail and no cache, so that everything is read from the disk.
    let options = Options { tail_bytes: 0, read_cache_bytes: 0, ..options() };
    let stream = Stream::open(&Storage::open(dir.path(), options).unwrap());

    assert_eq!(stream.log.read(0, 40, usize::MAX).unwrap().len(), 31);
    let found = stream.scan(1);
    assert_eq!((found.len(), found[0].1.as_str(), found[30].1.as_str()), (31, "small", "small as well"));
    assert!(found[1..30].iter().all(|(seq, found)| *found == text(*seq)));
}

#[test]
fn a_store_opens_with_any_payload_location_whichever_it_was_written_with() {
    let dir = tempfile::tempdir().unwrap();
    let with = |payloads| Options { payloads, tail_bytes: 0, read_cache_bytes: 0, ..options() };
    for (round, payloads) in [Payloads::Tables, Payloads::ValueLog, Payloads::Tables].into_iter().enumerate()
    {
        let mut stream = Stream::open(&Storage::open(dir.path(), with(payloads)).unwrap());
        let from = round as u64 * 5 + 1;
        publish(&mut stream, from..=from + 4);
        stream.checkpoint();
        check(&stream, 1..=from + 4);
    }
    let stream = Stream::open(&Storage::open(dir.path(), with(Payloads::ValueLog)).unwrap());

    check(&stream, 1..=15);
}

#[test]
fn space_of_removed_messages_returns_and_survivors_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), options()).unwrap();
    let mut stream = Stream::open(&storage);
    publish(&mut stream, 1..=200);
    let all = segment_bytes(dir.path());
    // Every tenth survives: no segment becomes empty by itself.
    for seq in (1..=200).filter(|seq| seq % 10 != 0) {
        stream.remove(seq, seq);
    }

    stream.clean();

    let live = 20 * (128 << 10);
    wait_until("survivors were never copied", || segment_bytes(dir.path()) < 2 * live + (3 << 20));
    assert!(segment_bytes(dir.path()) < all / 2);
    check(&stream, (1..=200).filter(|seq| seq % 10 == 0));
    drop(stream);
    drop(storage);
    let stream = Stream::open(&Storage::open(dir.path(), options()).unwrap());
    check(&stream, (1..=200).filter(|seq| seq % 10 == 0));
}

#[test]
fn survivors_are_moved_even_when_the_disk_is_nearly_full() {
    let dir = tempfile::tempdir().unwrap();
    let free = {
        let storage = Storage::open(dir.path(), options()).unwrap();
        let mut stream = Stream::open(&storage);
        publish(&mut stream, 1..=200);
        stream.checkpoint();
        storage.disk_usage().unwrap().free
    };
    // The reserve exceeds the free space, but by less than a factor of two.
    let storage = Storage::open(dir.path(), Options { reserve_bytes: free / 2 * 3, ..options() }).unwrap();
    assert!(storage.check_space(SpaceClass::Messages).is_err());
    let stream = Stream::open(&storage);
    for seq in (1..=200).filter(|seq| seq % 10 != 0) {
        stream.remove(seq, seq);
    }

    stream.clean();

    let live = 20 * (128 << 10);
    wait_until("survivors were never moved", || segment_bytes(dir.path()) < 2 * live + (3 << 20));
    check(&stream, (1..=200).filter(|seq| seq % 10 == 0));
}

#[test]
fn single_reads_find_messages_that_cleaning_has_moved() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { tail_bytes: 0, read_cache_bytes: 0, ..options() };
    let mut stream = Stream::open(&Storage::open(dir.path(), options).unwrap());
    publish(&mut stream, 1..=100);
    let check_each = |step| {
        for seq in (step..=100).step_by(step) {
            assert_eq!(stream.text(seq as u64), Some(text(seq as u64)));
        }
    };
    // Caches the location of every block.
    check_each(1);
    for seq in (1..=100).filter(|seq| seq % 10 != 0) {
        stream.remove(seq, seq);
    }

    stream.clean();

    // Nearly every segment had a survivor.
    let live = 10 * (128 << 10);
    wait_until("survivors were never moved", || segment_bytes(dir.path()) < 2 * live + (3 << 20));
    check_each(10);
}

#[test]
fn small_blocks_go_to_tables_and_leave_them_when_they_are_removed() {
    const BLOCKS: usize = 6000;
    /// The bytes that may be only in the write-ahead log.
    const LOG_BYTES: u64 = 24 << 20;
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), Options::default()).unwrap();
    let mut stream = Stream::open(&storage);
    // Too small for the value log.
    let text = "t".repeat(12 << 10);
    for number in 0..BLOCKS {
        stream.publish(&[&text], number as i64);
    }

    let all = (BLOCKS * text.len()) as u64;
    wait_until("messages stayed in the log", || table_bytes(dir.path()) + LOG_BYTES >= all);

    // Below the compaction threshold of a busy store.
    stream.remove(1, BLOCKS as u64 / 2);
    stream.clean();
    wait_until("removed messages stayed in the table", || table_bytes(dir.path()) < all * 6 / 10);
}

#[test]
fn a_removed_group_takes_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), options()).unwrap();
    let mut stream = Stream::open(&storage);
    publish(&mut stream, 1..=40);

    storage.remove_group(GROUP).unwrap();

    wait_until("its segments stayed", || segments(dir.path()).len() <= 1);
}

#[test]
fn small_rows_leave_their_table_with_their_group_though_nothing_more_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), Options::default()).unwrap();
    // Tables are compressed, so use incompressible data.
    let mut noise = 1_u64;
    let mut row = || -> Vec<u8> {
        let mut byte = || {
            noise = noise.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            (noise >> 56) as u8
        };
        (0..32 << 10).map(|_| byte()).collect()
    };
    for number in 0..1280_u64 {
        let mut batch = Batch::new();
        batch.put_state(GROUP, 1, &number.to_be_bytes(), &row());
        storage.write(batch, Durability::Ordered).unwrap();
    }
    wait_until("all rows stayed in the log", || table_bytes(dir.path()) > 8 << 20);

    storage.remove_group(GROUP).unwrap();

    wait_until("removed rows stayed in their table", || table_bytes(dir.path()) < 1 << 20);
}

#[test]
fn an_export_shows_what_is_removed_and_moved_while_it_runs() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), options()).unwrap();
    let mut stream = Stream::open(&storage);
    publish(&mut stream, 1..=100);
    stream.checkpoint();

    let mut export = storage.export(GROUP).unwrap();
    let first = export.next().unwrap().unwrap();
    stream.remove(1, 99);
    stream.clean();
    wait_until("nothing was cleaned", || segment_bytes(dir.path()) < 4 << 20);
    let target = tempfile::tempdir().unwrap();
    let imported = Storage::open(target.path(), options()).unwrap();
    let mut import = imported.import(GROUP, 0).unwrap();
    written(|done| import.push(&first, done)).unwrap();
    for chunk in export {
        written(|done| import.push(&chunk.unwrap(), done)).unwrap();
    }
    written(|done| import.finish(crate::stream::id(99), done)).unwrap();

    check(&Stream::open(&imported), 1..=100);
    check(&stream, 100..=100);
}

#[test]
fn concurrent_batched_scans_with_read_ahead_get_everything_in_order() {
    const MESSAGES: u64 = 4000;
    let dir = tempfile::tempdir().unwrap();
    let options = || Options { read_cache_bytes: 4 << 20, tail_bytes: 1 << 20, ..options() };
    {
        let storage = Storage::open(dir.path(), options()).unwrap();
        let mut stream = Stream::open(&storage);
        let texts: Vec<String> = (1..=MESSAGES).map(|number| format!("{number:08}").repeat(128)).collect();
        let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
        // Blocks of 100 KiB and of 300 KiB.
        let (small, large) = texts.split_at(texts.len() / 2);
        for block in small.chunks(100).chain(large.chunks(300)) {
            stream.publish(block, 1);
        }
        stream.checkpoint();
    }

    for _ in 0..3 {
        let mut storage = Storage::open(dir.path(), options()).unwrap();
        let stream = Stream::open(&storage);
        std::thread::scope(|scope| {
            for piece in [40, 130, 500] {
                let messages = &stream.messages;
                scope.spawn(move || {
                    let mut next = 1;
                    while next <= MESSAGES {
                        let (from, end) = (Seq(next), next + piece);
                        let visit = &mut |seq: Seq, record: levee_protocol::record::RecordRef<'_>| {
                            assert_eq!(seq.0, next);
                            assert_eq!(record.payload[..8], *format!("{next:08}").as_bytes());
                            next += 1;
                            if next == end { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                        };
                        messages.scan(from, visit).unwrap();
                    }
                });
            }
        });
        // The thread that reads ahead must not be the one to close the store, which would race with the process's exit.
        drop(stream);
        while let Err(shared) = std::sync::Arc::try_unwrap(storage) {
            storage = shared;
            std::thread::yield_now();
        }
    }
}
