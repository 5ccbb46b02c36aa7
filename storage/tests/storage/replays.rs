//! What replays and lagging followers read from the disk.

use std::ops::{ControlFlow, Range};
use std::path::Path;

use levee_protocol::ids::Seq;
use levee_storage::{Options, Storage, VerifyPosition};
use tempfile::TempDir;

use super::defaults;
use crate::stream::{GROUP, Stream, block};

const BLOCK_BYTES: u64 = 256 << 10;
/// For RocksDB's tables and the pages of this program.
const SLACK_BYTES: u64 = 1 << 20;
const CACHE_BYTES: usize = 16 << 20;

/// A leader's stream with a message in each block.
fn published(dir: &Path, blocks: u64, options: Options) -> Stream {
    let options = Options { inline_write_bytes: 0, ..options };
    let mut stream = Stream::open(&Storage::open(dir, options).unwrap());
    let block = block(&[&"x".repeat(BLOCK_BYTES as usize)], 1);
    for _ in 0..blocks {
        let index = stream.publish_block(&block);
        stream.messages.cache_block(index, &block);
        stream.log.set_unapplied_from(index + 1);
    }
    stream.checkpoint();
    stream
}

/// The system's temporary directory may be in memory.
fn on_disk() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn small_caches() -> Options {
    Options { tail_bytes: 0, read_cache_bytes: CACHE_BYTES, ..defaults() }
}

/// The bytes that this thread reads from the disk during `work`.
fn disk_reads(work: impl FnOnce()) -> u64 {
    let count = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
    };
    let before = count();
    work();
    count() - before
}

/// Reads in one scan, so that no other thread reads ahead.
fn replay(stream: &Stream, seqs: Range<u64>) {
    let mut next = seqs.start;
    let scanned = stream.messages.scan(Seq(next), &mut |seq, record| {
        assert_eq!((seq.0, record.payload.len() as u64), (next, BLOCK_BYTES));
        next += 1;
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    assert_eq!(next, seqs.end);
}

#[test]
fn a_second_replay_reads_nothing_from_the_disk_and_a_scrub_everything() {
    let dir = on_disk();
    let stream = published(dir.path(), 256, small_caches());
    let all = 256 * BLOCK_BYTES;

    let [first, second] = [(); 2].map(|()| disk_reads(|| replay(&stream, 1..257)));
    let scrub = disk_reads(|| {
        assert_eq!(stream.storage.verify(GROUP, VerifyPosition::default(), u64::MAX).unwrap().corrupt, []);
    });

    let cached = CACHE_BYTES as u64;
    assert!(
        (all - cached..all - cached / 4).contains(&first),
        "the first replay read {first} of {all} bytes"
    );
    assert!(second < SLACK_BYTES, "the second replay read {second} of {all} bytes");
    assert!(scrub >= all, "the scrub read {scrub} of {all} bytes");
}

#[test]
fn a_cold_replay_leaves_the_newest_blocks_in_memory() {
    let dir = on_disk();
    let stream = published(dir.path(), 256, small_caches());

    for seq in 1..=192 {
        stream.messages.scan(Seq(seq), &mut |_, _| ControlFlow::Break(())).unwrap();
    }

    let is_cached = |seq: &u64| stream.messages.cached_record(Seq(*seq)).is_some();
    assert_eq!((233..=256).filter(is_cached).count(), 24);
    assert!((1..=256).filter(is_cached).count() as u64 * BLOCK_BYTES <= CACHE_BYTES as u64);
}

#[test]
fn applied_entries_leave_a_large_tail_and_a_follower_gets_them_from_the_block_cache() {
    let dir = on_disk();
    let stream = published(dir.path(), 192, defaults().with_cache_bytes(1 << 30));
    assert!(!stream.log.is_cached(60) && stream.log.is_cached(70));

    let read = disk_reads(|| assert_eq!(stream.log.read(0, 192, usize::MAX).unwrap().len(), 192));

    assert!(read < SLACK_BYTES, "{read} bytes");
}

#[test]
fn a_follower_gets_its_entries_in_order_if_only_some_are_cached() {
    let dir = on_disk();
    let mut stream = Stream::open(&Storage::open(dir.path(), small_caches()).unwrap());
    let blocks = ["a", "b", "c", "d", "e"].map(|text| block(&[text], 1));
    for block in &blocks {
        stream.publish_block(block);
    }
    stream.checkpoint();
    stream.messages.cache_block(1, &blocks[1]);
    // It is not the block of that entry.
    stream.messages.cache_block(3, &blocks[0]);

    let entries = stream.log.read(0, 5, usize::MAX).unwrap();

    assert!(entries.iter().map(|entry| &entry.payload).eq(blocks.iter().map(|block| block.as_bytes())));
}
