//! The disk space of a store without messages.

use levee_storage::{Options, Storage};

use crate::files::{allocated, wait_until};
use crate::stream::{Stream, append, inline};

#[test]
fn an_empty_store_is_small_and_allocates_its_log_once_it_is_used() {
    let dir = tempfile::tempdir().unwrap();
    // That of the largest server.
    let options = Options::default().with_cache_bytes(4 << 30);
    let open = || Stream::open(&Storage::open(dir.path(), options.clone()).unwrap());
    for index in 0..2 {
        let stream = open();
        append(&stream.log, vec![inline(index, b"small")]).unwrap();
        let bytes = allocated(dir.path());
        assert!((2 << 20..5 << 20).contains(&bytes), "{bytes} bytes after {index} restarts");
    }

    let stream = open();
    append(&stream.log, vec![inline(2, &[7; 100_000])]).unwrap();

    wait_until("the log has its space", || allocated(dir.path()) > options.prepared_log_bytes as u64);
    drop(stream);
    assert_eq!(open().log.read(0, 3, usize::MAX).unwrap().len(), 3);
}
