//! The bandwidth limit.

use std::num::NonZeroU64;

use levee_runtime::pacer::{self, Pacer};
use tokio::time::Instant;

/// Spaces concurrent transfers so that together they keep to a rate.
pub(crate) struct Throttle {
    pub(crate) bytes_per_second: Option<NonZeroU64>,
    pacer: Pacer,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: Option<NonZeroU64>) -> Self {
        Self { bytes_per_second, pacer: Pacer::default() }
    }

    /// Returns when the earlier transfers are paid for, and one of this size may begin.
    pub(crate) async fn wait(&self, bytes: u64) {
        let Some(cost) = self.bytes_per_second.and_then(|rate| pacer::cost(bytes, rate.get())) else {
            return;
        };
        tokio::time::sleep_until(self.pacer.reserve(cost, Instant::now()) - cost).await;
    }
}
