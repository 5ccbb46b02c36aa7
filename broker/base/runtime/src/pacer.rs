//! Spaces out work that several tasks share, such as bytes under a rate limit.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock;

/// The time that `bytes` take at a rate. `None` for the rate 0, which is no limit.
#[must_use]
pub fn cost(bytes: u64, bytes_per_second: u64) -> Option<Duration> {
    bytes.saturating_mul(1_000_000_000).checked_div(bytes_per_second).map(Duration::from_nanos)
}

/// A timeline on which each piece of work takes the time that it costs, after all earlier ones. By default,
/// idle time earns no burst.
#[derive(Debug, Default)]
pub struct Pacer {
    burst: Duration,
    /// When all work so far is paid for.
    paid_at: Mutex<Option<Instant>>,
}

impl Pacer {
    /// A pacer that lets work catch up on at most `burst` of idle time.
    #[must_use]
    pub fn with_burst(burst: Duration) -> Self {
        Self { burst, paid_at: Mutex::default() }
    }

    /// Adds work, and returns when it is paid for. Within the burst, that is not after `now`.
    pub fn reserve(&self, cost: Duration, now: Instant) -> Instant {
        let mut paid_at = self.paid_at.lock();
        let start = self.start(*paid_at, now);
        *paid_at.insert(start + cost)
    }

    /// Waits until `bytes` more are within the rate. A rate of 0 is no limit.
    pub async fn pace(&self, bytes: u64, bytes_per_second: u64) {
        let Some(cost) = cost(bytes, bytes_per_second) else { return };
        let now = clock::monotonic();
        let paid_at = self.reserve(cost, now);
        if paid_at > now {
            tokio::time::sleep_until(paid_at).await;
        }
    }

    /// Adds work that does not wait. It delays later work until at most `debt_max` from now.
    pub fn charge(&self, cost: Duration, debt_max: Duration, now: Instant) {
        let mut paid_at = self.paid_at.lock();
        let start = self.start(*paid_at, now);
        *paid_at = Some((start + cost).min(now + debt_max).max(start));
    }

    /// Whether some work is not paid for yet.
    pub fn is_in_debt(&self, now: Instant) -> bool {
        self.paid_at.lock().is_some_and(|at| at > now)
    }

    fn start(&self, paid_at: Option<Instant>, now: Instant) -> Instant {
        let earliest = now.checked_sub(self.burst).unwrap_or(now);
        paid_at.map_or(earliest, |at| at.max(earliest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn idle_time_earns_no_more_than_the_burst() {
        let (pacer, began) = (Pacer::with_burst(SECOND), clock::monotonic());
        pacer.reserve(SECOND, began);
        let now = began + 60 * SECOND;

        assert_eq!((pacer.reserve(SECOND, now), pacer.is_in_debt(now)), (now, false));
        assert_eq!((pacer.reserve(SECOND, now), pacer.is_in_debt(now)), (now + SECOND, true));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_the_rate() {
        let (pacer, begun) = (Pacer::with_burst(SECOND), clock::monotonic());
        let transfer = async |rate| {
            for _ in 0..10 {
                pacer.pace(500, rate).await;
            }
        };

        futures::future::join3(transfer(1000), transfer(1000), transfer(0)).await;

        assert_eq!(begun.elapsed().as_secs(), 9);
    }

    #[test]
    fn a_charge_is_capped_and_cancels_no_reservation() {
        let (pacer, now) = (Pacer::default(), clock::monotonic());

        pacer.charge(60 * SECOND, SECOND, now);
        assert_eq!(pacer.reserve(2 * SECOND, now), now + 3 * SECOND);

        pacer.charge(SECOND, SECOND, now);
        assert_eq!(pacer.reserve(SECOND, now), now + 4 * SECOND);
    }
}
