//! Task helpers. This is the only place in the crate that spawns tasks.

use std::future::Future;

use futures::FutureExt as _;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

use crate::runtime::local;

/// Spawns a task, which must end by itself when its owner is dropped. `name` is for the log.
#[allow(clippy::disallowed_methods, reason = "this crate sits below the broker's task registry")]
pub(crate) fn spawn<F>(name: &'static str, future: F) -> JoinHandle<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    tokio::spawn(async move {
        future.await;
        tracing::trace!(task = name, "ended");
    })
}

/// Polls a future once. openraft's calls enqueue their message on the first poll if the group's queue has
/// capacity, so this preserves call order. Returns `None` if the queue is full or closed. Unconstrained, because
/// tokio's cooperative budget would otherwise make a busy task yield although the queue has capacity.
pub(crate) fn poll_once<T>(sending: impl Future<Output = T>) -> Option<T> {
    tokio::task::unconstrained(sending).now_or_never()
}

/// Runs blocking disk work. On a multi-threaded runtime, this thread's other tasks move to another thread
/// meanwhile.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    local::release();
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Returns a closure that wakes an idle worker thread, or `None` if the runtime has only one. That worker takes
/// over the sockets, timers and queued tasks of a blocked one.
pub(crate) fn worker_waker() -> Option<impl Fn() + Send + Sync + 'static> {
    let runtime = Handle::current();
    (runtime.metrics().num_workers() > 1).then_some(move || drop(runtime.spawn(async {})))
}

/// Whether another task can run while the caller blocks, possibly on the only worker thread.
#[cfg(test)]
pub(crate) fn others_go_on() -> bool {
    let (ran, other) = std::sync::mpsc::sync_channel(1);
    spawn("goes on meanwhile", async move {
        let _ = ran.send(());
    });
    other.recv_timeout(std::time::Duration::from_secs(10)).is_ok()
}
