//! The limit on failed logins, by address. An attempt is counted before it is checked, so concurrent ones cannot exceed it.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// An address may fail this often at once, and then once per interval.
const BURST: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(6);
/// While this many addresses have recent failures, others must wait too.
const ADDRESSES_MAX: usize = 10_000;

/// For each address, when its failures no longer count.
#[derive(Default)]
pub(crate) struct Attempts(Mutex<HashMap<Option<IpAddr>, Instant>>);

impl Attempts {
    /// Counts an attempt, or fails with the time until the address may make one.
    pub(super) fn count(&self, address: Option<IpAddr>, now: Instant) -> Result<(), Duration> {
        let (mut addresses, address) = (self.0.lock(), network(address));
        addresses.retain(|_, clear_at| *clear_at > now);
        if addresses.len() >= ADDRESSES_MAX && !addresses.contains_key(&address) {
            return Err(INTERVAL);
        }
        let clear_at = addresses.entry(address).or_insert(now);
        let wait = (*clear_at - now).saturating_sub(INTERVAL * (BURST - 1));
        if !wait.is_zero() {
            return Err(wait);
        }
        *clear_at += INTERVAL;
        Ok(())
    }

    /// Takes back an attempt that succeeded.
    pub(super) fn refund(&self, address: Option<IpAddr>) {
        if let Some(clear_at) = self.0.lock().get_mut(&network(address)) {
            *clear_at = clear_at.checked_sub(INTERVAL).unwrap_or(*clear_at);
        }
    }
}

/// One IPv6 host usually has a whole /64.
fn network(address: Option<IpAddr>) -> Option<IpAddr> {
    address.map(|address| match address {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        IpAddr::V4(_) => address,
    })
}

#[cfg(test)]
mod tests {
    use levee_runtime::clock;

    use super::*;

    #[test]
    fn a_network_waits_after_a_burst_of_failures() {
        let (attempts, now) = (Attempts::default(), clock::monotonic());
        let count = |address: &str, now| attempts.count(address.parse().ok(), now);

        for _ in 0..BURST {
            assert_eq!(count("2001:db8::1", now), Ok(()));
        }

        assert_eq!(count("2001:db8::2", now), Err(INTERVAL));
        assert_eq!(count("2001:db8:1::1", now), Ok(()));
        assert_eq!(count("2001:db8::1", now + INTERVAL), Ok(()));
        assert_eq!(count("2001:db8::1", now + INTERVAL), Err(INTERVAL));
    }

    #[test]
    fn successful_logins_do_not_count() {
        let (attempts, now) = (Attempts::default(), clock::monotonic());

        for _ in 0..2 * BURST {
            assert_eq!(attempts.count(None, now), Ok(()));
            attempts.refund(None);
        }
    }
}
