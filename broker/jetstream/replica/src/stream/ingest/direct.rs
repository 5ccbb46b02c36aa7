//! Makes a handover wait for the blocks that are proposed past the queue.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::stream::ingest::Ingest;
use crate::stream::ingest::release::DRAIN_POLL_INTERVAL;

/// One such block, until it is answered. A handover waits until this is dropped.
pub(crate) struct DirectWrite(Arc<Ingest>);

impl Ingest {
    /// Waits until no handover is in progress. `None` once leadership has ended.
    pub(crate) async fn begin_direct(self: &Arc<Self>) -> Option<DirectWrite> {
        loop {
            match &*self.queue.lock() {
                queue if queue.is_closed() => return None,
                queue if queue.pauses > 0 => {}
                _ => {
                    self.deferred.fetch_add(1, Ordering::SeqCst);
                    return Some(DirectWrite(Arc::clone(self)));
                }
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

impl Drop for DirectWrite {
    fn drop(&mut self) {
        self.0.deferred.fetch_sub(1, Ordering::SeqCst);
    }
}
