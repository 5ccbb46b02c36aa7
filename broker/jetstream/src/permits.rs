//! The limits on concurrent work of one node. The semaphores are never closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use tokio::sync::Semaphore;

use crate::consumer::ScanPermits;

/// One semaphore or counter for each kind of limited work.
pub struct Permits {
    /// Scans that count a consumer's pending messages.
    pub scans: Arc<ScanPermits>,
    /// Long subject listings. Each takes about 8 bytes per subject of the stream.
    pub(crate) listings: Semaphore,
    /// API requests waiting for a leader. The excess fails at once.
    pub(crate) leader_waits: Semaphore,
    /// Direct gets waiting for a leader. The excess is rejected at once.
    pub(crate) waiting_gets: Arc<Semaphore>,
    /// Direct gets in flight to a leader, because a node accepts a bounded number of RPCs from each peer.
    pub(crate) gets_in_flight: Semaphore,
    /// Potentially long gets that run on blocking threads. The excess runs inline, which slows its sender.
    pub(crate) long_reads: Arc<Semaphore>,
    /// Message gets waiting for the object store. They hold an execution permit of the API, of which most must stay free. The
    /// excess fails at once.
    pub(crate) tiered_gets: Arc<Semaphore>,
    /// Direct gets waiting for the object store. The excess fails at once.
    pub(crate) tiered_direct_gets: Arc<Semaphore>,
    /// Batched direct gets waiting for their client to read. Each may hold a batch's messages. The excess ends early.
    pub(crate) paced_gets: Arc<Semaphore>,
    /// Serializes reservations against node storage limits, so that each sees the previous one.
    pub(crate) reservations: Semaphore,
    /// Removals of deleted streams.
    pub(crate) removals: Semaphore,
    /// Objects that are being packed or uploaded to the tier. Each takes up to 32 MiB.
    pub(crate) tier_uploads: Semaphore,
    /// Readers that long-poll an origin stream; the others poll once a second. Each is an RPC in flight, and a
    /// peer accepts a bounded number of those.
    pub(crate) waiting_readers: Arc<Semaphore>,
    /// Feeds from other sites that are catching up. They divide the budget for updates in flight.
    pub(crate) busy_feeds: Arc<AtomicU64>,
    /// Atomic batches that are open in the streams that this node leads. The configuration sets the limit.
    pub(crate) open_batches: Arc<AtomicUsize>,
    /// Fast batches, likewise.
    pub(crate) open_fast_batches: Arc<AtomicUsize>,
}

impl Default for Permits {
    fn default() -> Self {
        Self {
            scans: Arc::default(),
            listings: Semaphore::new(2),
            leader_waits: Semaphore::new(2048),
            waiting_gets: Arc::new(Semaphore::new(2048)),
            gets_in_flight: Semaphore::new(128),
            long_reads: Arc::new(Semaphore::new(8)),
            tiered_gets: Arc::new(Semaphore::new(256)),
            tiered_direct_gets: Arc::new(Semaphore::new(2048)),
            paced_gets: Arc::new(Semaphore::new(16)),
            reservations: Semaphore::new(1),
            removals: Semaphore::new(4),
            tier_uploads: Semaphore::new(6),
            waiting_readers: Arc::new(Semaphore::new(256)),
            busy_feeds: Arc::default(),
            open_batches: Arc::default(),
            open_fast_batches: Arc::default(),
        }
    }
}
