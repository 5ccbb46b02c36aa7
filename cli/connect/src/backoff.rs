//! Delays between retries.

use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(200);
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Exponential backoff with jitter.
#[derive(Debug, Default)]
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn next_delay(&mut self) -> Duration {
        self.0 = (self.0 * 2).clamp(DELAY_MIN, DELAY_MAX);
        self.0.mul_f64(rand::random_range(0.5..1.0))
    }
}
