//! Limits concurrent API requests of this node's clients. Peers accept more than this limit from one node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most requests in execution, not counting those that wait for an unresponsive node.
const TURNS: usize = 512;
/// Most requests in execution or queued. The excess is dropped, as by nats-server, and an advisory reports
/// the count.
const PLACES: usize = 10_000;
/// With fewer free slots, callers' sockets are not read, which leaves room for the chunks already read.
const PLACES_LOW: usize = PLACES / 2;
const PLACES_LOOK_INTERVAL: Duration = Duration::from_millis(5);

/// Limits the API requests of this node's clients. Clones share the limits.
#[derive(Clone)]
pub struct Calls {
    /// One permit per pending request.
    places: Arc<Semaphore>,
    /// One permit per request in execution.
    turns: Arc<Semaphore>,
}

impl Default for Calls {
    fn default() -> Self {
        Self { places: Arc::new(Semaphore::new(PLACES)), turns: Arc::new(Semaphore::new(TURNS)) }
    }
}

impl Calls {
    /// A slot for one more request, to be held until the response. `None` if all are taken.
    pub(super) fn place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.places).try_acquire_owned().ok()
    }

    pub(super) fn turns(&self) -> Arc<Semaphore> {
        Arc::clone(&self.turns)
    }

    /// Backpressure: resolves when a client that sent requests may continue. `None` means at once.
    #[must_use]
    pub fn relieved(&self) -> Option<BoxFuture<'static, ()>> {
        if !self.is_crowded() && self.turns.available_permits() > 0 {
            return None;
        }
        let calls = self.clone();
        Some(Box::pin(async move {
            // Polled, because waiting on the semaphore would take a slot from a request.
            while calls.is_crowded() {
                tokio::time::sleep(PLACES_LOOK_INTERVAL).await;
            }
            drop(calls.turns.acquire().await);
        }))
    }

    fn is_crowded(&self) -> bool {
        self.places.available_permits() < PLACES_LOW
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_are_limited_and_callers_get_backpressure_before_the_limit() {
        let calls = Calls::default();
        let few: Vec<_> = (0..PLACES - PLACES_LOW).map_while(|_| calls.place()).collect();
        assert!(calls.relieved().is_none());

        let many: Vec<_> = std::iter::from_fn(|| calls.place()).collect();
        assert_eq!(many.len(), PLACES_LOW);
        let mut relieved = calls.relieved().expect("it is crowded");
        assert!((&mut relieved).now_or_never().is_none());

        drop(many);
        relieved.await;
        assert!(calls.place().is_some());
        drop(few);
    }
}
