//! A store for many cores, whose rounds are written in parts while bulk threads store the large blocks of later ones.

use std::path::Path;
use std::sync::mpsc::channel;
use std::time::Duration;

use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::Block;
use levee_storage::{Batch, Done, Error, FORMAT_NEWEST, MemoryDisk, Options, Storage, Sync};

use crate::stream::{Stream, block, block_entry, inline};
use crate::worker::{die_at, dir, say, worker_in};

const STREAMS: u64 = 48;
/// Each stream keeps this many of its newest messages. With fewer, too few small blocks would wait to be moved.
const KEPT: u64 = 50;

/// The tails are so short that reads go to the engine, while other threads write to it.
fn options() -> Options {
    Options {
        cores: 32,
        value_segment_bytes: 8 << 20,
        tail_bytes: 0,
        read_cache_bytes: 0,
        ..super::defaults()
    }
}

/// Two of three rounds have only small blocks, which stay in RocksDB until they are moved.
fn text(group: GroupId, seq: u64) -> String {
    let repeats = match (seq % 3, (group.0 + seq) % 16) {
        (0, 0) => 40_000,
        (0, 1..4) => 3000,
        (_, turn) => 1 + 25 * turn as usize,
    };
    format!("{:04} {seq:05}", group.0).repeat(repeats)
}

/// Streams with one message in each entry. Every eighth does not sync.
struct Streams(Vec<Stream>);

impl Streams {
    fn open(dir: &Path, options: Options) -> Self {
        let storage = Storage::open(dir, options).unwrap();
        storage.require_format(FORMAT_NEWEST).unwrap();
        let open = |number: u64| {
            let sync = if number.is_multiple_of(8) { Sync::Never } else { Sync::Always };
            let mut stream = Stream::with(&storage, GroupId(16 + number), sync);
            apply(&mut stream);
            stream
        };
        Self((0..STREAMS).map(open).collect())
    }

    /// Starts a write for each stream, and then waits for all.
    fn write_all(&self, start: impl Fn(&Stream, Done)) {
        let (sender, results) = channel();
        for stream in &self.0 {
            let sender = sender.clone();
            start(stream, Box::new(move |result| sender.send(result).unwrap()));
        }
        results.iter().take(self.0.len()).for_each(Result::unwrap);
    }

    /// Adds a message to each stream. Returns the last sequence that all have.
    fn publish(&mut self) -> u64 {
        self.write_all(|stream, done| {
            let block = block(&[&text(stream.group, stream.last_seq + 1)], 1);
            stream.log.append(vec![block_entry(stream.last_seq, &block)], done);
        });
        self.0.iter_mut().for_each(apply);
        self.0.iter().map(|stream| stream.last_seq).min().unwrap()
    }

    fn clean(&self) {
        self.write_all(|stream, done| {
            let mut batch = Batch::new();
            stream.messages.checkpoint(&mut batch);
            batch.put_state(stream.group, 1, b"state", &stream.last_seq.to_le_bytes());
            stream.storage.checkpoint(stream.group, batch, done);
        });
        for stream in &self.0 {
            let last = stream.log.last().unwrap();
            stream.log.purge_to(last).unwrap();
            stream.messages.clean(last.index).unwrap();
        }
    }

    fn work(&mut self, rounds: u64, on_acknowledged: impl Fn(u64)) {
        for round in 1..=rounds {
            on_acknowledged(self.publish());
            check(&self.0[(round % STREAMS) as usize]);
            if round.is_multiple_of(7) {
                self.clean();
            }
        }
    }
}

/// Applies the rest of the log.
fn apply(stream: &mut Stream) {
    for entry in stream.log.read(stream.last_seq, u64::MAX, usize::MAX).unwrap() {
        stream.last_seq += 1;
        stream.messages.stored(
            entry.id.index,
            &Block::parse(entry.payload).unwrap(),
            Seq(stream.last_seq),
            &[],
        );
        if let Some(old) = stream.last_seq.checked_sub(KEPT).filter(|old| *old > 0) {
            stream.remove(old, old);
        }
    }
}

fn check(stream: &Stream) {
    let (group, found) = (stream.group, stream.scan(0));
    let kept = stream.last_seq.saturating_sub(KEPT) + 1..=stream.last_seq;
    assert_eq!(Vec::from_iter(found.iter().map(|(seq, _)| *seq)), Vec::from_iter(kept), "{group}");
    assert!(found.iter().all(|(seq, found)| *found == text(group, *seq)), "{group} has other messages");
}

#[test]
#[ignore = "the process that dies; started by the test below"]
fn works_until_it_dies() {
    Streams::open(&dir(), options()).work(1000, |seq| say(&format!("acknowledged {seq}")));
}

#[test]
fn a_process_that_dies_between_parts_or_spans_loses_nothing_and_revives_nothing() {
    let (dir, worker) = (tempfile::tempdir().unwrap(), worker_in(module_path!(), "works_until_it_dies"));
    for moment in
        ["part-written:9", "values-appended:12", "inline-moved", "part-written:60", "segments-removed"]
    {
        let said = die_at(&worker, moment, dir.path());
        let last =
            said.iter().filter_map(|line| line.strip_prefix("acknowledged ")?.parse().ok()).next_back();

        // A small server opens the store too.
        for stream in Streams::open(dir.path(), Options { cores: 1, ..options() }).0 {
            assert!(stream.last_seq >= last.unwrap_or(0), "{moment}: {} lacks {last:?}", stream.group);
            check(&stream);
        }
    }
}

#[test]
fn streams_stay_whole_while_slow_syncs_overlap_with_parts_and_spans() {
    let dir = tempfile::tempdir().unwrap();
    // Every disk is slower than this.
    let options = Options { quick_write: Duration::ZERO, write_buffer_bytes: 4 << 20, ..options() };

    Streams::open(dir.path(), options.clone()).work(40, |_| ());

    for stream in Streams::open(dir.path(), options).0 {
        assert_eq!(stream.last_seq, 40);
        check(&stream);
    }
}

#[test]
fn no_append_of_a_round_is_acknowledged_if_any_part_or_the_sync_fails() {
    const PARTS: u64 = 3;
    for written in 0..=PARTS {
        let (disk, (sender, results)) = (MemoryDisk::new(), channel());
        let storage =
            Storage::open_memory(disk.clone(), Options { cores: 32, ..Options::default() }).unwrap();
        let logs = Vec::from_iter(
            (16..16 + PARTS).map(|group| storage.entry_log(GroupId(group), Sync::Always).unwrap()),
        );
        disk.pause();
        for log in &logs {
            let sender = sender.clone();
            log.append(vec![inline(0, b"entry")], Box::new(move |result| sender.send(result).unwrap()));
        }
        let before = disk.unsynced_writes();
        disk.fail_after(Some(written));

        storage.step();

        assert_eq!((disk.unsynced_writes() - before) as u64, written);
        let failures = results.try_iter().filter(|result| matches!(result, Err(Error::Failed(_))));
        assert_eq!(failures.count() as u64, PARTS);
    }
}
