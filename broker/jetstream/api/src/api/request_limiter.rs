//! Limits concurrent API requests of this node's clients. Peers accept more than this limit from one node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most requests in execution, not counting those that wait for an unresponsive node.
const EXECUTING_MAX: usize = 512;
/// Most requests in execution or queued. The excess is dropped, as by nats-server, and an advisory reports
/// the count.
const SLOTS_MAX: usize = 10_000;
/// With fewer free slots, callers' sockets are not read, which leaves room for the chunks already read.
const SLOTS_LOW: usize = SLOTS_MAX / 2;
/// Most direct gets that wait for their clients' publishes while the sockets of those clients are still read.
const DELAYED_GETS_MAX: usize = 10_000;
const SLOTS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Limits the API requests of this node's clients. Clones share the limits.
#[derive(Clone)]
pub(crate) struct RequestLimiter {
    /// One permit per pending request.
    slots: Arc<Semaphore>,
    /// One permit per request in execution.
    permits: Arc<Semaphore>,
    /// One permit per direct get that waits for its client's publishes.
    delayed_gets: Arc<Semaphore>,
}

impl Default for RequestLimiter {
    fn default() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(SLOTS_MAX)),
            permits: Arc::new(Semaphore::new(EXECUTING_MAX)),
            delayed_gets: Arc::new(Semaphore::new(DELAYED_GETS_MAX)),
        }
    }
}

impl RequestLimiter {
    /// A slot for one more request, to be held until the response. `None` if all are taken.
    pub(super) fn try_acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots).try_acquire_owned().ok()
    }

    /// Places for direct gets, to be held until they are routed. `None` if too few are free.
    pub(super) fn try_delay_gets(&self, count: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.delayed_gets).try_acquire_many_owned(u32::try_from(count).ok()?).ok()
    }

    pub(super) fn permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.permits)
    }

    /// Backpressure: resolves when a client that sent requests may continue. `None` means at once.
    #[must_use]
    pub(crate) fn backpressure(&self) -> Option<BoxFuture<'static, ()>> {
        if !self.is_congested() && self.permits.available_permits() > 0 {
            return None;
        }
        let calls = self.clone();
        Some(Box::pin(async move {
            // Polled, because waiting on the semaphore would take a slot from a request.
            while calls.is_congested() {
                tokio::time::sleep(SLOTS_POLL_INTERVAL).await;
            }
            drop(calls.permits.acquire().await);
        }))
    }

    fn is_congested(&self) -> bool {
        self.slots.available_permits() < SLOTS_LOW
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_are_limited_and_callers_get_backpressure_before_the_limit() {
        let calls = RequestLimiter::default();
        let few: Vec<_> = (0..SLOTS_MAX - SLOTS_LOW).map_while(|_| calls.try_acquire_slot()).collect();
        assert!(calls.backpressure().is_none());

        let many: Vec<_> = std::iter::from_fn(|| calls.try_acquire_slot()).collect();
        assert_eq!(many.len(), SLOTS_LOW);
        let mut relieved = calls.backpressure().expect("it is crowded");
        assert!((&mut relieved).now_or_never().is_none());

        drop(many);
        relieved.await;
        assert!(calls.try_acquire_slot().is_some());
        drop(few);
    }
}
