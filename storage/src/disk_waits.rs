//! Hot path: lets the thread of an async runtime pass its other tasks on before it waits for the disk.
//!
//! That costs a thread's wake-up, which is more than a read from the page cache. The value log knows which of its reads miss
//! that cache. RocksDB does not tell, so its reads count as waits only while the disk is slow.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::WriteProgress;

/// Runs its argument, which blocks, on the calling thread. Any thread may call it.
pub type Hook = fn(&mut dyn FnMut());

static HOOK: OnceLock<Hook> = OnceLock::new();
static IS_SLOW: AtomicBool = AtomicBool::new(false);
static READS_BEGUN: AtomicU64 = AtomicU64::new(0);
static READS_FINISHED: AtomicU64 = AtomicU64::new(0);

/// Sets the hook of all stores in this process. The first one stays.
pub fn set_hook(hook: Hook) {
    HOOK.get_or_init(|| hook);
}

/// Records whether the disk is so slow that one read could hold up other tasks noticeably.
pub fn set_slow(is_slow: bool) {
    IS_SLOW.store(is_slow, Ordering::Relaxed);
}

/// The value log's reads in this process that missed the page cache. Unlike writes, they finish only roughly in order.
#[must_use]
pub fn read_progress() -> WriteProgress {
    WriteProgress {
        queued: READS_BEGUN.load(Ordering::Relaxed),
        finished: READS_FINISHED.load(Ordering::Relaxed),
    }
}

/// Runs a read that counts in [`read_progress`].
pub(crate) fn counted<T>(read: impl FnOnce() -> T) -> T {
    READS_BEGUN.fetch_add(1, Ordering::Relaxed);
    let result = read();
    READS_FINISHED.fetch_add(1, Ordering::Relaxed);
    result
}

/// Runs a read that waits for the disk.
pub(crate) fn certain<T>(read: impl FnOnce() -> T) -> T {
    let Some(hook) = HOOK.get() else { return read() };
    let (mut read, mut result) = (Some(read), None);
    hook(&mut || result = read.take().map(|read| read()));
    result.expect("the hook runs its argument once")
}

/// Runs a read that a cache may serve.
pub(crate) fn possible<T>(read: impl FnOnce() -> T) -> T {
    if IS_SLOW.load(Ordering::Relaxed) { certain(read) } else { read() }
}
