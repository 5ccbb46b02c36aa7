//! Pings the other server of a link, and measures the round trip.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use levee_protocol::wire::encode;
use levee_router::closing::CloseReason;
use levee_router::outbound::Outbound;
use levee_runtime::clock;

use super::ending::Ending;
use crate::nats::Sessions;

/// The pings of one link.
#[derive(Default)]
pub(crate) struct KeepAlive {
    /// PINGs since the last bytes arrived.
    unanswered: AtomicU32,
    /// [`clock::ticks`] at that time; 0 before the first.
    received_at: AtomicU64,
    /// [`clock::ticks`] at the last PING.
    pinged: AtomicU64,
    /// In nanoseconds; 0 before the first PONG.
    round_trip: AtomicU64,
}

impl KeepAlive {
    /// Pings after `first`, and then at the clients' interval or `interval_max`. Resolves when the other server has stopped
    /// answering.
    pub(crate) async fn run(
        &self,
        sessions: &Sessions,
        outbound: &Outbound,
        first: Duration,
        interval_max: Duration,
    ) -> Ending {
        tokio::time::sleep(first).await;
        loop {
            let limits = sessions.limits();
            if self.unanswered.fetch_add(1, Ordering::Relaxed) >= limits.ping_max {
                return Ending::error(CloseReason::StaleConnection, "Stale Connection");
            }
            self.pinged.store(clock::ticks().max(1), Ordering::Relaxed);
            super::send(outbound, encode::PING.to_vec());
            tokio::time::sleep(limits.ping_interval.min(interval_max)).await;
        }
    }

    pub(crate) fn on_received(&self) {
        self.unanswered.store(0, Ordering::Relaxed);
        self.received_at.store(clock::ticks(), Ordering::Relaxed);
    }

    pub(crate) fn received_at(&self) -> u64 {
        self.received_at.load(Ordering::Relaxed)
    }

    /// Returns the round trip in nanoseconds, if a PING was waiting for it.
    pub(crate) fn on_pong(&self) -> Option<u64> {
        let pinged = Some(self.pinged.swap(0, Ordering::Relaxed)).filter(|pinged| *pinged > 0)?;
        let round_trip = clock::ticks().saturating_sub(pinged).max(1);
        self.round_trip.store(round_trip, Ordering::Relaxed);
        Some(round_trip)
    }

    /// The last round trip; zero before the first.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_nanos(self.round_trip.load(Ordering::Relaxed))
    }
}
