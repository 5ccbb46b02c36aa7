//! Backpressure from slow clients, and from a log that lags behind the progress reports.

use levee_protocol::time::Nanos;

use super::Dispatch;

/// Interval for rechecking clients that are under backpressure.
pub(super) const ROOM_LOOK: Nanos = Nanos::from_millis(10);

impl Dispatch {
    /// Checks the capacity of every waiting inbox and of the deliver subject. Those without capacity get no
    /// messages until the next check, which `poll` schedules. Other clients are served, and acks, heartbeats
    /// and timeouts continue.
    pub fn look_for_room(&mut self, has_room: &dyn Fn(&[u8]) -> bool) {
        self.lacks_room = false;
        for waiter in self.arrived.iter_mut().chain(self.waiting.iter_mut()) {
            self.lacks_room |= !waiter.look_for_room(has_room);
        }
        if let Some(push) = &mut self.push {
            push.has_room = has_room(&push.subject);
            self.lacks_room |= !push.has_room;
        }
    }

    /// Whether a client had no capacity at the last check.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        self.lacks_room
    }

    /// Suspends delivery while the log is far behind, because each delivery adds uncommitted state. Acks,
    /// heartbeats and timeouts continue. `poll` sets no timer to recheck the log.
    pub fn hold_back(&mut self, is_log_behind: bool) {
        self.is_held_back = is_log_behind;
    }
}
