//! The limits on waiting and running requests.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Requests of one lane that wait or run.
pub(super) const ADMITTED_MAX: usize = 256;

/// A queue of requests. Its semaphores are never closed.
pub(super) struct Lane {
    admitted: Arc<Semaphore>,
    /// Each running request occupies a blocking thread.
    running: Semaphore,
}

impl Lane {
    pub(super) fn new(running_max: usize) -> Self {
        Self { admitted: Arc::new(Semaphore::new(ADMITTED_MAX)), running: Semaphore::new(running_max) }
    }

    /// Admits a request whose sender can't be slowed down. `None` if the lane is full.
    pub(super) fn try_admit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.admitted).try_acquire_owned().ok()
    }

    /// Waits until the lane can admit a request.
    pub(super) async fn admit(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.admitted).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits until an admitted request may run.
    pub(super) async fn run(&self) -> SemaphorePermit<'_> {
        self.running.acquire().await.expect("the semaphore is never closed")
    }
}
