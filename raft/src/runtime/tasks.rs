//! Task helpers. This is the only place in the crate that spawns tasks.

use std::future::Future;

use futures::FutureExt as _;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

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
/// capacity, so this preserves call order. Returns `None` if the queue is full. Unconstrained, because
/// tokio's cooperative budget would otherwise make a busy task yield although the queue has capacity.
pub(crate) fn poll_once<T>(sending: impl Future<Output = T>) -> Option<T> {
    tokio::task::unconstrained(sending).now_or_never()
}

/// Runs blocking disk work. On a multi-threaded runtime, this thread's other tasks move to another thread
/// meanwhile.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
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
