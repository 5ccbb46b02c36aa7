//! Spaces out work that several tasks share, such as bytes under a rate limit.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A timeline on which each piece of work takes the time that it costs, after all earlier ones. It reads no clock
/// and never sleeps. By default, idle time earns no burst.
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
    use crate::clock;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn idle_time_earns_no_more_than_the_burst() {
        let (pacer, began) = (Pacer::with_burst(SECOND), clock::monotonic());
        pacer.reserve(SECOND, began);
        let now = began + 60 * SECOND;

        assert_eq!((pacer.reserve(SECOND, now), pacer.is_in_debt(now)), (now, false));
        assert_eq!((pacer.reserve(SECOND, now), pacer.is_in_debt(now)), (now + SECOND, true));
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
