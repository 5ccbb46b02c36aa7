//! The round trips to the origins that this server reads as a client (broker/design/thin-links.md).
//!
//! The readers of one API prefix share the measurement, because only the first of them finds the link idle.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::time::Nanos;
use parking_lot::Mutex;

/// One entry for each account and API prefix that has a reader.
#[derive(Default)]
pub struct Distances(Mutex<HashMap<(AccountName, String), Weak<Distance>>>);

impl Distances {
    /// The distance to an API prefix. It is forgotten when no reader holds it, because the next link may take another route.
    #[must_use]
    pub fn to(&self, account: &AccountName, api_prefix: &str) -> Arc<Distance> {
        let key = (account.clone(), api_prefix.to_owned());
        let mut known = self.0.lock();
        if let Some(distance) = known.get(&key).and_then(Weak::upgrade) {
            return distance;
        }
        known.retain(|_, distance| distance.strong_count() > 0);
        let distance = Arc::new(Distance::default());
        known.insert(key, Arc::downgrade(&distance));
        distance
    }
}

/// The shortest time that a request to attach has taken.
#[derive(Default)]
pub struct Distance(Mutex<Option<Duration>>);

impl Distance {
    /// Records the time that a request took.
    pub fn on_round_trip(&self, elapsed: Duration) {
        let mut shortest = self.0.lock();
        *shortest = Some(shortest.unwrap_or(elapsed).min(elapsed));
    }

    /// Zero before the first response.
    #[must_use]
    pub fn get(&self) -> Nanos {
        Nanos(i64::try_from(self.0.lock().unwrap_or_default().as_nanos()).unwrap_or(i64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomer_does_not_take_the_queue_of_other_readers_for_distance() {
        let (distances, account) = (Distances::default(), AccountName::global());
        let attach = |prefix: &str, seconds| {
            let distance = distances.to(&account, prefix);
            distance.on_round_trip(Duration::from_secs(seconds));
            distance
        };
        let first = attach("edge", 1);

        assert_eq!(attach("edge", 3).get(), Nanos::from_secs(1));
        assert_eq!(attach("ship", 3).get(), Nanos::from_secs(3));
        drop(first);
        assert_eq!(attach("edge", 3).get(), Nanos::from_secs(3));
    }
}
