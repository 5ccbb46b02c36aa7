//! The time for which a connection between servers waits for slow clients.

use std::time::Duration;

use levee_runtime::clock;
use tokio::time::Instant;

use crate::stage::Stage;

const STALL_MAX: Duration = Duration::from_secs(5);
/// The budget refills this many times slower than time passes.
const REFILL_DIVISOR: u32 = 5;

/// Waiting smooths bursts. A persistently slow client would delay all messages of the connection, so it is left to reach its
/// limit and be disconnected.
pub struct StallBudget {
    used: Duration,
    at: Instant,
}

impl Default for StallBudget {
    fn default() -> Self {
        Self { used: Duration::ZERO, at: clock::monotonic() }
    }
}

impl StallBudget {
    /// Waits for the most congested destination of a stage, unless the budget is used up.
    pub async fn wait_for_drain(&mut self, stage: &mut Stage) {
        let began = clock::monotonic();
        if self.is_left(began) {
            stage.wait_for_drain().await;
            self.used += began.elapsed();
        }
    }

    fn is_left(&mut self, now: Instant) -> bool {
        self.used = self.used.saturating_sub((now - self.at) / REFILL_DIVISOR);
        self.at = now;
        self.used < STALL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_link_waits_through_a_burst_and_not_for_ever() {
        let mut budget = StallBudget::default();
        let mut waited = async |share: u32| {
            let (mut waited, step) = (0, Duration::from_millis(10));
            for _ in 0..10_000 {
                if budget.is_left(clock::monotonic()) {
                    budget.used += step * share / 100;
                    waited += 1;
                }
                tokio::time::advance(step).await;
            }
            waited
        };

        assert_eq!(waited(15).await, 10_000, "somewhat slower clients are waited for");
        assert!((3000..5000).contains(&waited(60).await), "slow ones only for a while");
    }
}
