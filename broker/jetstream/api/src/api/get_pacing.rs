//! Paces a batched direct get. A batch may be as large as `max_pending`, so it must wait for a client that is behind,
//! or the client would be disconnected.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_router::{RouteBatch, Router};
use levee_runtime::clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The most bytes between two checks of the client's capacity.
const CHECK_BYTES_MAX: usize = 1 << 20;
/// The time from a batch's first wait after which it waits no more.
const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a batch does before its next message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Pace {
    Send,
    /// Call [`Pacing::wait`] first.
    Wait,
    /// The batch ends early, and its last status says how many messages are left.
    End,
}

/// The pacing of one batch.
#[derive(Default)]
pub(super) struct Pacing {
    unchecked_bytes: usize,
    /// From the first wait on: the permit, and the deadline.
    waiting: Option<(OwnedSemaphorePermit, Instant)>,
}

/// The client of a get.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub(super) router: &'a Router,
    pub(super) account: &'a AccountName,
    pub(super) inbox: &'a [u8],
    pub(super) pending_bytes_max: usize,
}

impl Pacing {
    pub(super) fn sent(&mut self, bytes: usize) {
        self.unchecked_bytes += bytes;
    }

    /// `permits` bounds the batches that wait.
    pub(super) fn next(
        &mut self,
        reader: Reader<'_>,
        route: &mut RouteBatch,
        permits: &Arc<Semaphore>,
    ) -> Pace {
        if self.unchecked_bytes < CHECK_BYTES_MAX.min(reader.pending_bytes_max / 16) {
            return Pace::Send;
        }
        route.flush();
        if reader.has_capacity() {
            self.unchecked_bytes = 0;
            return Pace::Send;
        }
        let now = clock::monotonic();
        if self.waiting.is_none() {
            self.waiting =
                Arc::clone(permits).try_acquire_owned().ok().map(|permit| (permit, now + WAIT_MAX));
        }
        if self.may_wait() { Pace::Wait } else { Pace::End }
    }

    /// Returns when the client has capacity, or the batch has waited long enough.
    pub(super) async fn wait(&self, reader: Reader<'_>) {
        while self.may_wait() && !reader.has_capacity() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn may_wait(&self) -> bool {
        self.waiting.as_ref().is_some_and(|(_, deadline)| clock::monotonic() < *deadline)
    }
}

impl Reader<'_> {
    fn has_capacity(self) -> bool {
        self.router.account(self.account).has_capacity(self.inbox)
    }
}
