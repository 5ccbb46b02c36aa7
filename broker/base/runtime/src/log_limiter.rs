//! Bounds the rate of log lines that a peer or a retry loop can repeat.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock;

const INTERVAL: Duration = Duration::from_secs(10);

/// Admits one line for each key every ten seconds. Keys are never evicted, so they must come from a bounded set.
#[derive(Debug)]
pub struct LogLimiter<K>(Mutex<BTreeMap<K, Logged>>);

#[derive(Debug, Default)]
struct Logged {
    at: Option<Instant>,
    suppressed: u64,
}

impl<K> Default for LogLimiter<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> LogLimiter<K> {
    /// `None` if the line must not be logged. Otherwise the number of lines that were suppressed since the last one.
    pub fn admit(&self, key: K) -> Option<u64> {
        let mut all = self.0.lock();
        let logged = all.entry(key).or_default();
        if logged.at.is_some_and(|at| at.elapsed() < INTERVAL) {
            logged.suppressed += 1;
            return None;
        }
        logged.at = Some(clock::monotonic());
        Some(std::mem::take(&mut logged.suppressed))
    }
}
