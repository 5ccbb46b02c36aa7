//! What a driver waits for after a turn in which a read failed. It never skips the message.

use std::time::Duration;

use levee_broker_core::stream::ReadFailed;
use levee_protocol::ids::Seq;
use levee_protocol::time::Nanos;
use levee_runtime::blocking::lock;
use levee_tier::Fetch;

use super::Driver;
use crate::consumer::host::{Host, StreamReplica};

/// The delay before a failed read is repeated.
const READ_RETRY: Duration = Duration::from_secs(1);
/// A timer that is already due may be waiting for the same message.
const TIMER_DELAY_MIN: Duration = Duration::from_millis(10);

impl<H: Host> Driver<H> {
    /// Logs a read error, and returns the retry delay.
    pub(super) fn on_read_error(&self, replica: &H::Replica, error: &ReadFailed) -> Option<Duration> {
        if let ReadFailed::Tiered(_) = error {
            // Heartbeats and the expiry of requests go on during a fetch.
            let now = self.cx.clock.now();
            let timer =
                lock(&self.dispatch).next_timer(now).map(|at| at.since(now).max(Nanos::ZERO).to_std());
            return Some(timer.unwrap_or(READ_RETRY).clamp(TIMER_DELAY_MIN, READ_RETRY));
        }
        let stream = replica.stream_name();
        tracing::error!("consumer '{}' of stream '{stream}' failed to read: {error}", self.name);
        Some(READ_RETRY)
    }
}

/// A driver's wait for a tiered message.
#[derive(Default)]
pub(super) struct TierWait {
    missed: Option<Seq>,
    /// Keeps the message cached until the next turn has read it.
    fetch: Option<Fetch>,
}

impl TierWait {
    pub(super) fn after_turn(&mut self, error: Option<&ReadFailed>) {
        self.fetch = None;
        self.missed = match error {
            Some(ReadFailed::Tiered(seq)) => Some(*seq),
            Some(_) | None => None,
        };
    }

    /// Resolves when the message that the last turn missed is cached. Cancel safe.
    pub(super) async fn fetched(&mut self, replica: &impl StreamReplica) {
        let Some(seq) = self.missed else { return std::future::pending().await };
        self.fetch = replica.fetched(seq).await;
    }
}
