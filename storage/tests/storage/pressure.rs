//! Cleaning on a disk that counts as full, because the store's reserve exceeds the free space.

use std::path::Path;

use levee_storage::{Options, Storage};

use crate::differences::{blocks, publish_large};
use crate::files::{self, wait_until};
use crate::stream::Stream;
use crate::worker::{die_at, dir, worker_in};

fn options() -> Options {
    Options { value_segment_bytes: 16 << 20, inline_write_bytes: 0, ..super::defaults() }
}

fn open_full(dir: &Path) -> Stream {
    let stat = rustix::fs::statvfs(dir).unwrap();
    let reserve_bytes = stat.f_bavail * stat.f_frsize / 2 * 3;
    Stream::open(&Storage::open(dir, Options { reserve_bytes, ..options() }).unwrap())
}

#[test]
#[ignore = "the process that dies; started by the test below"]
fn cleans_until_it_dies() {
    let _stream = open_full(&dir());
    wait_until("the failpoint is reached", || false);
}

#[test]
fn a_tenth_of_garbage_is_reported_and_a_full_disk_reclaims_it_through_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = Stream::open(&Storage::open(dir.path(), options()).unwrap());
    publish_large(&mut stream, 120);
    (10..=120).step_by(10).for_each(|seq| stream.remove(seq, seq));
    stream.clean();
    let live = stream.scan(0);
    // Each append is also padded.
    wait_until("it is reported", || (12..18).contains(&blocks(stream.storage.reclaimable_bytes())));
    drop(stream);

    for moment in ["values-copied", "values-moved", "segments-empty", "segments-removed", "segment-begun"] {
        die_at(&worker_in(module_path!(), "cleans_until_it_dies"), moment, dir.path());
        assert!(Stream::open(&Storage::open(dir.path(), options()).unwrap()).scan(0) == live, "{moment}");
    }

    let stream = open_full(dir.path());
    wait_until("all of it is reclaimed", || {
        blocks(files::bytes(dir.path(), "values")) <= 109 && stream.storage.reclaimable_bytes() == 0
    });
    assert!(stream.scan(0) == live);
}
