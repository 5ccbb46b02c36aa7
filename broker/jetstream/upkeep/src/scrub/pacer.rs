//! The rate limit of a server's scrub reads, for its own pass and for the digests that other servers request.

use std::time::Duration;

use levee_runtime::pacer::{self, Pacer};
use tokio::time::Instant;

/// The least that a step costs, so that thousands of empty streams are paced too.
const STEP_COST_MIN: u64 = 16 << 10;
/// The longest single wait, which keeps digest responses within their timeout. The rest delays later steps.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct ReadLimit(Pacer);

impl ReadLimit {
    /// Waits for as long as `bytes` take at `rate` bytes per second, after the bytes of earlier calls. Idle time earns no
    /// burst.
    pub(super) async fn wait(&self, bytes: u64, rate: u64) {
        let now = Instant::now();
        let Some(cost) = pacer::cost(bytes.max(STEP_COST_MIN), rate) else { return };
        let until = self.0.reserve(cost, now);
        tokio::time::sleep_until(until.min(now + WAIT_MAX)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_readers_share_the_rate_and_idle_time_earns_no_burst() {
        let pacer = ReadLimit::default();
        pacer.wait(1 << 20, 1 << 20).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();

        tokio::join!(pacer.wait(2 << 20, 1 << 20), pacer.wait(1 << 20, 1 << 20));

        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
