//! `max_bandwidth`: a pacer on each server, and the split of the site's limit between its servers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use levee_runtime::pacer::{self, Pacer};
use tokio::time::Instant;

/// Unused time that a sender may catch up on. It makes up for late timers.
const BURST: Duration = Duration::from_millis(100);
/// API traffic above the limit delays replication by at most this long after it ends.
const DEBT_MAX: Duration = Duration::from_secs(1);
/// Channels take turns in slices of about this fraction of a second.
const SLICES_PER_SECOND: u64 = 500;
const SLICE_BYTES_MIN: u64 = 256;
const SLICE_BYTES_MAX: u64 = 256 << 10;

/// The demand of a server whose channels wait for the pacer.
pub(super) const UNLIMITED_DEMAND: u64 = u64::MAX;

/// Spaces out the writes to one site. Each channel reserves one slice at a time, so busy channels get equal shares.
#[derive(Debug)]
pub(super) struct BandwidthLimit {
    /// Bytes per second; 0 is no limit.
    rate: AtomicU64,
    pacer: Pacer,
    has_delayed: AtomicBool,
}

impl Default for BandwidthLimit {
    fn default() -> Self {
        Self { rate: AtomicU64::new(0), pacer: Pacer::with_burst(BURST), has_delayed: AtomicBool::new(false) }
    }
}

impl BandwidthLimit {
    pub(super) fn set_rate(&self, rate: Option<u64>) {
        self.rate.store(rate.map_or(0, |rate| rate.max(1)), Ordering::Relaxed);
    }

    /// How much a channel writes in one turn.
    pub(super) fn slice_bytes(&self) -> usize {
        match self.rate.load(Ordering::Relaxed) {
            0 => SLICE_BYTES_MAX as usize,
            rate => (rate / SLICES_PER_SECOND).clamp(SLICE_BYTES_MIN, SLICE_BYTES_MAX) as usize,
        }
    }

    /// Reserves bandwidth. Returns when the bytes may be written, or `None` for now.
    pub(super) fn reserve(&self, bytes: usize, now: Instant) -> Option<Instant> {
        let at = self.pacer.reserve(self.cost(bytes)?, now);
        (at > now).then(|| {
            self.has_delayed.store(true, Ordering::Relaxed);
            at
        })
    }

    /// Counts bytes that are written without waiting.
    pub(super) fn charge(&self, bytes: usize, now: Instant) {
        let Some(cost) = self.cost(bytes) else { return };
        self.pacer.charge(cost, DEBT_MAX, now);
    }

    /// Whether a channel had to wait since the last call.
    pub(super) fn take_has_delayed(&self, now: Instant) -> bool {
        self.has_delayed.swap(false, Ordering::Relaxed) || self.pacer.is_in_debt(now)
    }

    fn cost(&self, bytes: usize) -> Option<Duration> {
        pacer::cost(bytes as u64, self.rate.load(Ordering::Relaxed))
    }
}

/// This server's max-min fair share of `limit`, given the demands of the other servers in bytes per second.
pub(super) fn share(limit: u64, mut demands: Vec<u64>) -> u64 {
    demands.sort_unstable();
    let (mut left, mut claimants) = (limit, demands.len() as u64 + 1);
    for demand in demands {
        if demand >= left / claimants {
            break;
        }
        left -= demand;
        claimants -= 1;
    }
    left / claimants
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    #[test]
    fn servers_split_what_modest_ones_leave() {
        assert_eq!(share(900, vec![]), 900);
        assert_eq!(share(900, vec![0, 0]), 900);
        assert_eq!(share(900, vec![UNLIMITED_DEMAND, 100]), 400);
        assert_eq!(share(900, vec![UNLIMITED_DEMAND, 500]), 300);
    }

    #[test]
    fn reservations_follow_the_rate_after_a_short_burst() {
        let (pacer, now) = (BandwidthLimit::default(), clock::monotonic() + BURST);
        assert_eq!(pacer.reserve(1 << 20, now), None);
        pacer.set_rate(Some(1000));

        assert_eq!(pacer.reserve(100, now), None);
        assert!(!pacer.take_has_delayed(now));
        assert_eq!(pacer.reserve(500, now), Some(now + Duration::from_millis(500)));
        assert_eq!(pacer.reserve(500, now), Some(now + Duration::from_secs(1)));
        assert!(pacer.take_has_delayed(now));
    }

    #[test]
    fn api_traffic_delays_replication_for_a_bounded_time() {
        let (pacer, now) = (BandwidthLimit::default(), clock::monotonic());
        pacer.set_rate(Some(1000));

        pacer.charge(1 << 20, now);

        assert_eq!(pacer.reserve(1000, now), Some(now + DEBT_MAX + Duration::from_secs(1)));
    }
}
