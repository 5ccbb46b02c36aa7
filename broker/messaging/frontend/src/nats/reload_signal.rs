//! Signals a configuration reload to a session. An idle session's task is woken from its wait on the socket.
//! A busy session pays nothing, because the signal is checked only before a wait.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// Interrupts one session's wait on its socket.
#[derive(Debug, Default)]
pub(crate) struct ReloadSignal {
    is_pending: AtomicBool,
    /// Wakes the session's task, while there is one.
    task: Mutex<Option<Waker>>,
}

impl ReloadSignal {
    /// Signals the session. It sees all earlier changes when it takes the signal.
    pub(crate) fn signal(&self) {
        self.is_pending.store(true, Ordering::Release);
        let task = self.task.lock().clone();
        if let Some(task) = task {
            task.wake();
        }
    }

    /// Whether a signal is pending.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Relaxed)
    }

    /// Clears the signal and returns whether it was pending.
    pub(crate) fn take(&self) -> bool {
        self.is_pending() && self.is_pending.swap(false, Ordering::AcqRel)
    }

    /// Registers the calling task as the session's, until it [leaves](Self::unregister_task).
    pub(crate) async fn register_task(&self) {
        poll_fn(|context| {
            *self.task.lock() = Some(context.waker().clone());
            Poll::Ready(())
        })
        .await;
    }

    /// Drops the waker when the session ends, so that holders of its handle do not keep the task's memory
    /// alive.
    pub(crate) fn unregister_task(&self) {
        *self.task.lock() = None;
    }

    /// Awaits a cancel-safe future. `None` if the session is signalled first.
    pub(crate) async fn unless_signalled<T>(&self, awaited: impl Future<Output = T>) -> Option<T> {
        let mut awaited = pin!(awaited);
        poll_fn(|context| match awaited.as_mut().poll(context) {
            Poll::Ready(came) => Poll::Ready(Some(came)),
            Poll::Pending if self.is_pending() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::Arc;

    use levee_runtime::tasks;

    use super::*;

    #[tokio::test]
    async fn the_signal_interrupts_only_a_pending_wait() {
        let signal = Arc::new(ReloadSignal::default());
        let waiting = Arc::clone(&signal);
        let task = tasks::spawn("waits", async move {
            waiting.register_task().await;
            waiting.unless_signalled(pending::<()>()).await
        });
        while signal.task.lock().is_none() {
            tokio::task::yield_now().await;
        }

        signal.signal();

        assert_eq!(task.await.unwrap(), Some(None));
        assert_eq!(signal.unless_signalled(ready(1)).await, Some(1));
        assert!(signal.take() && !signal.take());
    }
}
