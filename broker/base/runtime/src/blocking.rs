//! Work that may hold up a worker thread of the runtime.

use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A longer wait for a stream's lock continues as blocking work: the holder is scanning the whole stream.
pub const SHORT_WAIT: Duration = Duration::from_millis(1);

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Sets what hands over the tasks that a thread has queued outside of tokio, as Raft does. The first function stays.
pub fn set_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

/// Runs blocking work. On a multi-threaded runtime, this thread's other tasks move to another worker.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    let (mut work, mut result) = (Some(work), None);
    run_erased(&mut || result = work.take().map(|work| work()));
    result.expect("the work has run")
}

/// Not generic, so that tokio's hand-over of the worker is compiled once.
fn run_erased(work: &mut dyn FnMut()) {
    if let Some(release) = RELEASE.get() {
        release();
    }
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Takes a lock whose holder may be waiting for a stream.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock_for(SHORT_WAIT).unwrap_or_else(|| run_blocking(|| mutex.lock()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn queued_tasks_are_released_before_the_work_blocks() {
        thread_local!(static IS_RELEASED: Cell<bool> = const { Cell::new(false) });
        set_release(|| IS_RELEASED.set(true));

        assert!(run_blocking(|| IS_RELEASED.get()));
    }
}
