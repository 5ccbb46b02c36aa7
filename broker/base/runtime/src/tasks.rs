//! Named tasks. A panic is logged with the task's name.

use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinError, JoinHandle};

/// Spawns a task that lives until it ends, or the process does. `name` is what it does, for the log.
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<Option<T>> {
    spawn_boxed(name, Box::pin(task))
}

/// Takes a boxed future, because tokio's task code and several copies of the drop glue are compiled for each type of future.
/// Crates share the instances of a generic function only if it is never inlined.
#[inline(never)]
#[allow(clippy::disallowed_methods, reason = "this is the door that the lint points to")]
fn spawn_boxed<T: Send + 'static>(name: &'static str, task: BoxFuture<'static, T>) -> JoinHandle<Option<T>> {
    tokio::spawn(async move {
        let ended = AssertUnwindSafe(task).catch_unwind().await;
        if let Err(panic) = &ended {
            let text = panic
                .downcast_ref::<&str>()
                .map(|text| (*text).to_owned())
                .or_else(|| panic.downcast_ref::<String>().cloned())
                .unwrap_or_default();
            tracing::error!("task '{name}' panicked: {text}");
        }
        ended.ok()
    })
}

/// Runs work on the blocking thread pool. `name` describes it in the log.
pub fn spawn_blocking(name: &'static str, work: impl FnOnce() + Send + 'static) {
    spawn_blocking_boxed(name, Box::new(work));
}

fn spawn_blocking_boxed(name: &'static str, work: Box<dyn FnOnce() + Send>) {
    drop(offload(move || {
        // The panic hook has logged what and where; this says which work was lost.
        if std::panic::catch_unwind(AssertUnwindSafe(work)).is_err() {
            tracing::error!("work '{name}' panicked");
        }
    }));
}

/// Starts work on the blocking thread pool at once, and returns a future of its result. The work goes on if that is dropped.
pub fn offload<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + Unpin + 'static {
    let done = offload_erased(Box::new(move || Box::new(work())));
    done.map(|result| Ok(*result?.downcast::<T>().expect("the work returns this type")))
}

type Erased = Box<dyn Any + Send>;

/// Not generic, so that tokio's task code is compiled once for all work.
fn offload_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    tokio::task::spawn_blocking(work)
}

/// A set of tasks that are aborted when it is dropped.
#[derive(Default)]
pub struct Scope {
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Scope {
    /// Spawns a task that is aborted, at its next await, when the scope is dropped or stopped.
    pub fn spawn<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) {
        self.hold(spawn(name, task).abort_handle());
    }

    fn hold(&self, handle: AbortHandle) {
        let mut tasks = self.tasks.lock();
        // Prunes only when the list would grow, so it is scanned once per doubling.
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
            let room = 2 * tasks.len() + 4;
            tasks.shrink_to(room);
        }
        tasks.push(handle);
    }

    /// Aborts all running tasks.
    pub fn stop(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A signal for many tasks to stop gracefully.
#[derive(Clone, Debug)]
pub struct Stop {
    signal: Arc<tokio::sync::watch::Sender<bool>>,
}

impl Stop {
    /// Creates an unset signal.
    #[must_use]
    pub fn new() -> Self {
        Self { signal: Arc::new(tokio::sync::watch::Sender::new(false)) }
    }

    /// Sets the signal permanently.
    pub fn stop(&self) {
        self.signal.send_replace(true);
    }

    /// Whether the signal is set.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        *self.signal.borrow()
    }

    /// Waits until the signal is set. Cancel safe.
    pub async fn stopped(&self) {
        // The sender lives as long as self: waiting can't fail.
        let _ = self.signal.subscribe().wait_for(|is_stopped| *is_stopped).await;
    }

    /// Runs `work`, but drops it and returns `None` once the signal is set.
    pub async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.stopped() => None,
            done = work => Some(done),
        }
    }
}

impl Default for Stop {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_of_a_dropped_scope_are_gone() {
        let (alive, mut gone) = tokio::sync::mpsc::channel::<()>(1);
        let scope = Scope::default();
        scope.spawn("waits for ever", async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });

        drop(scope);

        assert_eq!(gone.recv().await, None);
    }

    #[tokio::test]
    async fn a_scope_releases_capacity_of_finished_tasks() {
        let scope = Scope::default();
        (0..1000).for_each(|_| scope.spawn("ends", async {}));
        while scope.tasks.lock().iter().any(|task| !task.is_finished()) {
            tokio::task::yield_now().await;
        }

        let room = scope.tasks.lock().capacity();
        (1000..=room).for_each(|_| scope.spawn("ends", async {}));

        assert!(scope.tasks.lock().capacity() < room / 4);
    }

    #[tokio::test]
    async fn a_panic_ends_only_its_task() {
        assert_eq!(spawn("panics", async { panic!("on purpose") }).await.unwrap(), None::<()>);
    }

    #[tokio::test]
    async fn offloaded_work_returns_its_result_or_its_panic() {
        assert_eq!(offload(|| 7).await.unwrap(), 7);
        assert!(offload::<()>(|| panic!("on purpose")).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn a_stop_that_was_given_stays_given() {
        let stop = Stop::new();
        stop.stop();
        stop.stopped().await;
        assert!(stop.is_stopped());
    }
}
