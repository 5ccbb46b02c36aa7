//! Hot path: bounds the responses that an account's clients have not read yet. A response that the socket takes at once costs nothing.

use std::sync::Arc;
use std::time::Duration;

use levee_config::memory::Memory;
use levee_router::closing::CloseReason;
use tokio::sync::{Mutex, watch};

use super::Closed;

/// Fetches wait from here on, or earlier on a small server, so that slow consumers take turns.
const FETCH_BYTES_MAX: usize = 128 << 20;
/// A further large response closes its connection. Other requests never wait, because a heartbeat could be behind them.
const BYTES_MAX: usize = 512 << 20;
/// A connection may always have this much.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// Waiting fetches start this far apart, because a response counts only once it is built.
const FETCH_SPACING: Duration = Duration::from_millis(5);

/// The unread bytes of an account's connections to this server.
#[derive(Default)]
pub(crate) struct UnreadBytes {
    bytes: watch::Sender<usize>,
    waiting: Mutex<()>,
}

impl UnreadBytes {
    /// Waits until there is room for the response to a fetch.
    pub(crate) async fn room(&self) {
        let bytes_max = Memory::of_process().delivery_buffer(FETCH_BYTES_MAX);
        if *self.bytes.borrow() < bytes_max {
            return;
        }
        let _first = self.waiting.lock().await;
        tokio::time::sleep(FETCH_SPACING).await;
        // It fails only without a sender.
        let _ = self.bytes.subscribe().wait_for(|bytes| *bytes < bytes_max).await;
    }
}

/// One connection's part of them.
pub(super) struct Share {
    total: Arc<UnreadBytes>,
    bytes: usize,
}

impl Share {
    pub(super) fn of(total: &Arc<UnreadBytes>) -> Self {
        Self { total: Arc::clone(total), bytes: 0 }
    }

    /// Takes the length of the socket's queue. Fails if it has grown beyond the account's limit.
    pub(super) fn update(&mut self, queued_bytes: usize) -> Result<(), Closed> {
        let bytes = queued_bytes.saturating_sub(SMALL_BYTES_MAX);
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes == before {
            return Ok(());
        }
        self.total.bytes.send_modify(|total| *total = *total + bytes - before);
        if bytes < before || *self.total.bytes.borrow() <= BYTES_MAX {
            return Ok(());
        }
        Err(Closed::because(
            CloseReason::SlowConsumerPendingBytes,
            format_args!("its account's clients have over {} MiB of responses unread", BYTES_MAX >> 20),
        ))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.total.bytes.send_modify(|total| *total -= self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn fetches_wait_first_and_then_a_connection_whose_queue_grows_is_closed() {
        let total = Arc::new(UnreadBytes::default());
        let [mut first, mut second, mut small] = [(); 3].map(|()| Share::of(&total));

        assert!(first.update(BYTES_MAX).is_ok());
        assert!(total.room().now_or_never().is_none());
        assert!(second.update(1 << 20).is_err());
        assert!(small.update(SMALL_BYTES_MAX).is_ok() && first.update(BYTES_MAX - 1).is_ok());

        drop(first);
        assert!(total.room().now_or_never().is_some());
    }
}
