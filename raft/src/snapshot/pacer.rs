//! A bandwidth limit that concurrent transfers share in the order of their chunks.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How far transfers may be ahead of the rate. Small snapshots then do not wait, and late timers cost no bandwidth.
const BURST: Duration = Duration::from_millis(50);

/// The time at which all chunks so far are paid for.
#[derive(Debug, Default)]
pub(super) struct Pacer(Mutex<Option<Instant>>);

impl Pacer {
    /// Waits until `bytes` more are within the rate. A rate of 0 is no limit.
    pub(super) async fn pace(&self, bytes: u64, bytes_per_second: u64) {
        let Some(nanos) = bytes.saturating_mul(1_000_000_000).checked_div(bytes_per_second) else { return };
        let now = Instant::now();
        let paid_at = {
            let mut paid_at = self.0.lock();
            let start = paid_at.map_or(now, |paid_at| paid_at.max(now));
            *paid_at.insert(start + Duration::from_nanos(nanos))
        };
        if paid_at > now + BURST {
            tokio::time::sleep_until(paid_at - BURST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_share_the_rate_and_save_nothing_up_while_idle() {
        let pacer = Pacer::default();
        let transfer = async |rate| {
            for _ in 0..10 {
                pacer.pace(100, rate).await;
            }
        };
        transfer(1000).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();

        futures::future::join3(transfer(1000), transfer(1000), transfer(0)).await;

        assert_eq!((begun.elapsed() + BURST).as_millis() / 10, 200);
    }
}
