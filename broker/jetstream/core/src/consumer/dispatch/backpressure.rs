//! Backpressure from slow clients, from a log that lags behind the progress reports, and during a leadership transfer.

use levee_protocol::time::Nanos;

use super::Dispatch;

/// Interval for rechecking clients that are under backpressure.
pub(super) const CAPACITY_POLL_INTERVAL: Nanos = Nanos::from_millis(10);

impl Dispatch {
    /// Checks the capacity of every waiting inbox and of the deliver subject. Those without capacity get no
    /// messages until the next check, which `poll` schedules. Other clients are served, and acks, heartbeats
    /// and timeouts continue.
    pub fn check_capacity(&mut self, has_room: &dyn Fn(&[u8]) -> bool) {
        self.has_backpressure = false;
        for waiter in self.arrived.iter_mut().chain(self.waiting.iter_mut()) {
            self.has_backpressure |= !waiter.check_capacity(has_room);
        }
        if let Some(push) = &mut self.push {
            push.has_capacity = has_room(&push.subject);
            self.has_backpressure |= !push.has_capacity;
        }
    }

    /// Whether a client had no capacity at the last check.
    #[must_use]
    pub fn has_backpressure(&self) -> bool {
        self.has_backpressure
    }

    /// Suspends delivery while the log is far behind, because each delivery adds uncommitted state. Acks,
    /// heartbeats and timeouts continue. `poll` sets no timer to recheck the log.
    pub fn set_throttled(&mut self, is_log_behind: bool) {
        self.is_throttled = is_log_behind;
    }

    /// Whether delivery is suspended.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Suspends delivery for a leadership transfer, so that the next leader continues from the last consumer sequence. Even
    /// `no_wait` requests wait meanwhile.
    pub fn set_suspended(&mut self, is_handing_over: bool) {
        self.is_suspended = is_handing_over;
    }
}
