//! The memory of a fault that shows only under a leader's load, and so seems to end when the leaderships have left.
//!
//! If the load itself is the cause, the fault follows the leaders from node to node. It is remembered for twice as long each
//! time it returns, so those moves die down. Pure: the time comes in as an argument.

use std::time::Duration;

use tokio::time::Instant;

const FIRST: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 5;
/// A fault that stays away for this long is new when it returns.
pub(super) const FORGOTTEN_AFTER: Duration = Duration::from_secs(1200);

#[derive(Debug, Default)]
pub(super) struct Distrust {
    until: Option<Instant>,
    doublings: u32,
}

impl Distrust {
    pub(super) fn on_fault(&mut self, now: Instant) {
        if let Some(ended) = self.until.filter(|until| *until <= now) {
            let is_back = now < ended + FORGOTTEN_AFTER;
            self.doublings = if is_back { (self.doublings + 1).min(DOUBLINGS_MAX) } else { 0 };
        }
        self.until = Some(now + FIRST * 2_u32.pow(self.doublings));
    }

    pub(super) fn holds(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_that_returns_is_remembered_for_longer_up_to_a_limit() {
        let (mut distrust, mut now) = (Distrust::default(), Instant::now());

        let seconds = [0, 5, 5, 5, 5, 5, 5, 1200].map(|calm| {
            now += Duration::from_secs(calm);
            distrust.on_fault(now);
            distrust.on_fault(now);
            let held = (0..2000).find(|second| !distrust.holds(now + Duration::from_secs(*second))).unwrap();
            now += Duration::from_secs(held);
            held
        });

        assert_eq!(seconds, [30, 60, 120, 240, 480, 960, 960, 30]);
    }
}
