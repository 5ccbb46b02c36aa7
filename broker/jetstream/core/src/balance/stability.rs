//! Hysteresis for leader placement: a server must stay healthy for a while before it is given leaderships, and for twice as
//! long after each further outage, so that a flapping server attracts none.

use std::time::Duration;

/// How long a server must be healthy after a start or a single outage.
pub const SETTLE_DELAY: Duration = Duration::from_secs(10);
/// The delay doubles at most this often, to 160 s.
const DOUBLINGS_MAX: u32 = 4;
/// Outages are forgotten after this long without one.
const OUTAGE_MEMORY: Duration = Duration::from_secs(300);
/// A connection that is replaced this soon after it was made belongs to the same start, and is no further outage.
const UPTIME_MIN: Duration = Duration::from_secs(2);

/// The recent health of one server. Times are monotonic, from any fixed origin.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stability {
    healthy_since: Option<Duration>,
    outages: u32,
}

impl Stability {
    /// Records one health check. True if the server has just become healthy.
    pub fn observe(&mut self, now: Duration, is_healthy: bool) -> bool {
        let Some(since) = self.healthy_since else {
            self.healthy_since = is_healthy.then_some(now);
            return is_healthy;
        };
        if !is_healthy {
            let uptime = now.saturating_sub(since);
            let earlier = if uptime >= OUTAGE_MEMORY { 0 } else { self.outages };
            *self =
                Self { healthy_since: None, outages: earlier.saturating_add((uptime >= UPTIME_MIN).into()) };
        }
        false
    }

    /// Whether the server may be given leaderships.
    #[must_use]
    pub fn is_settled(&self, now: Duration) -> bool {
        let delay = SETTLE_DELAY * (1 << self.outages.saturating_sub(1).min(DOUBLINGS_MAX));
        self.healthy_since.is_some_and(|since| now.saturating_sub(since) >= delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For a server that is up for each of these spans and down for a second after each: when in the span it settles.
    fn settles_after(uptimes: &[u64]) -> Vec<Option<u64>> {
        let (mut stability, mut start) = (Stability::default(), 0);
        let mut settled = Vec::new();
        for uptime in uptimes {
            let at = |second| Duration::from_secs(start + second);
            assert!(stability.observe(at(0), true));
            settled.push((0..*uptime).find(|second| stability.is_settled(at(*second))));
            assert!(!stability.observe(at(*uptime), false));
            assert!(!stability.is_settled(at(*uptime)));
            start += uptime + 1;
        }
        settled
    }

    #[test]
    fn a_start_and_one_restart_take_the_settle_delay() {
        assert_eq!(settles_after(&[60, 60]), [Some(10), Some(10)]);
    }

    #[test]
    fn a_flapping_server_stops_settling() {
        assert_eq!(settles_after(&[30; 6]), [Some(10), Some(10), Some(20), None, None, None]);
    }

    #[test]
    fn the_delay_is_bounded_and_outages_are_forgotten() {
        let settled = settles_after(&[5, 5, 5, 5, 5, 5, 5, 5, 300, 60]);

        assert_eq!(settled[8..], [Some(160), Some(10)]);
    }

    #[test]
    fn a_reconnect_during_a_start_is_no_outage() {
        assert_eq!(settles_after(&[60, 1, 60]), [Some(10), None, Some(10)]);
    }
}
