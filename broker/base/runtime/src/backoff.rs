//! Growing delays between the attempts of something that keeps failing.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

use crate::rng::Rng;

/// Delays that double up to a limit, and never run out. It reads no clock and never sleeps. A schedule is a constant, and
/// assigning it again starts it over.
#[derive(Debug)]
pub struct Backoff {
    schedule: ExponentialBuilder,
    delays: Option<ExponentialBackoff>,
}

impl Backoff {
    /// Delays from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        let schedule = ExponentialBuilder::new().with_min_delay(first).with_max_delay(max);
        Self { schedule: schedule.without_max_times(), delays: None }
    }

    /// Like [`new`](Self::new), but each delay is `factor` times the one before.
    #[must_use]
    pub const fn with_factor(first: Duration, max: Duration, factor: f32) -> Self {
        Self { schedule: Self::new(first, max).schedule.with_factor(factor), delays: None }
    }

    /// Between half and all of the next delay, at random.
    pub fn next_jittered(&mut self) -> Duration {
        Rng::new().jitter(self.next_delay(), 0.5..1.0)
    }

    /// The delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delays = self.delays.get_or_insert_with(|| self.schedule.build());
        delays.next().expect("the schedule limits neither the attempts nor their total time")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_and_then_stay_at_their_limit() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

        let delays: Vec<u64> = (0..1000).map(|_| backoff.next_delay().as_secs()).collect();

        assert_eq!(delays[..3], [1, 2, 4]);
        assert_eq!(delays[3..], [5; 997]);
    }
}
