//! Configured limits other than storage.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::Config;

/// JetStream's limits.
#[derive(Debug)]
pub struct Limits {
    pending_bytes_max: AtomicUsize,
    /// `jetstream { limits { batch {} } }`, as of the start.
    pub batches: BatchLimits,
}

/// Limits of atomic and fast batches.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BatchLimits {
    /// `max_inflight_per_stream`: open atomic batches of a stream. Default: 50.
    pub atomic_per_stream_max: usize,
    /// Open fast batches of a stream. Default: 1000.
    pub fast_per_stream_max: usize,
    /// `max_inflight_total`: open atomic batches of all streams that a node leads. Default: 1000.
    pub atomic_on_node_max: usize,
    /// Open fast batches of all streams that a node leads. Default: 50,000.
    pub fast_on_node_max: usize,
    /// `max_msgs`: messages of an atomic batch. Default: 1000.
    pub messages_max: u64,
    /// `timeout`: a batch that is idle this long is abandoned. Default: 10 s.
    pub idle_max: Duration,
}

impl BatchLimits {
    /// The defaults of nats-server.
    pub const DEFAULT: Self = Self {
        atomic_per_stream_max: 50,
        fast_per_stream_max: 1000,
        atomic_on_node_max: 1000,
        fast_on_node_max: 50_000,
        messages_max: 1000,
        idle_max: Duration::from_secs(10),
    };
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Limits {
    /// The limits of a configuration.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let batches = config.jetstream.as_ref().map_or(BatchLimits::DEFAULT, |jetstream| jetstream.batches);
        let limits = Self { pending_bytes_max: AtomicUsize::new(0), batches };
        limits.change(config);
        limits
    }

    /// Applies the reloadable limits.
    pub fn change(&self, config: &Config) {
        let max = usize::try_from(config.max_pending).unwrap_or(usize::MAX);
        self.pending_bytes_max.store(max, Ordering::Relaxed);
    }

    /// `max_pending`: bytes that may wait for a client before it is disconnected.
    #[must_use]
    pub fn pending_bytes_max(&self) -> usize {
        self.pending_bytes_max.load(Ordering::Relaxed)
    }
}
