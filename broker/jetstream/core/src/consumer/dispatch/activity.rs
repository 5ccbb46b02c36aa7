//! Inactivity tracking. A consumer that is unused for its `inactive_threshold` is deleted.

use bytes::Bytes;
use levee_protocol::time::{Nanos, Timestamp};

use super::{Dispatch, Step};
use crate::consumer::backoff::wait_after;
use crate::consumer::waiting::Waiter;

/// Interval between requests to delete an inactive consumer.
const INACTIVE_RETRY: Nanos = Nanos::from_secs(1);
/// The shortest interval between checks of a consumer that only its unacked messages keep in use.
const RECHECK_MIN: Nanos = Nanos::from_secs(1);
/// The wall clock has jumped if it gains more than this on the monotonic clock between two checks.
const CLOCK_JUMP_MIN: Nanos = Nanos::from_secs(1);

impl Dispatch {
    /// Detects wall clock jumps. `ticks` is a monotonic clock in nanoseconds that stops while the machine is
    /// suspended. Call it before `poll`: no client could use the consumer during a jump, so the jump must not
    /// count as inactivity.
    pub fn check_clocks(&mut self, now: Timestamp, ticks: u64) {
        let Some((before, ticks_before)) = self.last_clock_check.replace((now, ticks)) else { return };
        let passed = i64::try_from(ticks.saturating_sub(ticks_before)).unwrap_or(i64::MAX);
        let leap = Nanos(now.since(before).0.saturating_sub(passed));
        if leap > CLOCK_JUMP_MIN {
            // A use recorded after the jump must not be shifted.
            self.used_at = self.used_at.min(now.plus(Nanos(-leap.0)));
            self.used_at = self.used_until().plus(leap);
            self.priority.on_clock_jump(leap);
        }
    }

    /// The subjects of the clients that wait for a message or a status. A subject may occur several times.
    pub fn waiting_inboxes(&self) -> impl Iterator<Item = &Bytes> {
        let requests = self.waiting.iter().chain(&self.arrived).map(Waiter::inbox);
        let queued = self.outbox.iter().filter_map(|step| match step {
            Step::Deliver(delivery) => Some(&delivery.to),
            Step::Notify(notice) => Some(&notice.to),
            Step::Advisory(_) | Step::Inactive | Step::Sleep(_) => None,
        });
        requests.chain(self.held.iter().map(|held| &held.delivery.to)).chain(queued)
    }

    /// Whether the consumer has been unused for its threshold, as of the last check of its clients.
    #[must_use]
    pub fn is_inactive(&self, now: Timestamp) -> bool {
        let threshold = self.config.inactive_threshold;
        let has_client = !self.waiting.is_empty() || self.push.as_ref().is_some_and(|push| push.bound);
        !has_client && !threshold.is_zero() && self.used_until().plus(threshold) <= now
    }

    /// Whether a client has pulled or subscribed under this leader, as of the last [`bind`](Self::bind).
    #[must_use]
    pub fn has_had_client(&self) -> bool {
        self.has_had_client
    }

    pub(super) fn check_activity(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        self.bind(interest, now);
        let in_use = match &self.push {
            Some(push) => push.bound,
            None => {
                self.check_requests(interest, now);
                !self.waiting.is_empty()
            }
        };
        if in_use {
            self.used_at = now;
        }
        let at = self.used_until().plus(self.config.inactive_threshold);
        if at > now {
            // An ack, a removal or an update can end the wait for an ack long before its deadline.
            self.inactive_at = Some(at.min(now.plus(self.config.inactive_threshold.max(RECHECK_MIN))));
        } else {
            self.outbox.push_back(Step::Inactive);
            self.inactive_at = Some(now.plus(INACTIVE_RETRY));
        }
    }

    /// A client that is processing a message uses the consumer until its ack is overdue.
    fn used_until(&self) -> Timestamp {
        if self.push.is_some() {
            return self.used_at;
        }
        let unacked = self.ack_state.unacked.values();
        let waits = unacked.map(|unacked| unacked.at.plus(wait_after(&self.config, unacked.attempt)));
        waits.fold(self.used_at, Timestamp::max)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AckKind, ConsumerConfig};

    use super::*;
    use crate::consumer::tests::{World, explicit};

    const HOUR: Nanos = Nanos::from_secs(3600);

    #[test]
    fn a_consumer_expires_after_its_last_message_is_acked_or_removed() {
        let ends: [fn(&mut World); 2] = [|world| drop(world.ack(1, AckKind::Ack)), |world| world.delete(1)];
        for end in ends {
            let mut world = World::with_six_messages();
            world.consumer(ConsumerConfig {
                inactive_threshold: Nanos::from_secs(5),
                ack_wait: HOUR,
                ..explicit()
            });
            assert_eq!(world.next(1).len(), 1);
            assert_eq!(world.pass(Nanos::from_secs(12)), [""; 0]);

            end(&mut world);

            assert!(world.pass(Nanos::from_secs(5)).contains(&"inactive".to_owned()));
        }
    }

    #[test]
    fn a_wall_clock_jump_does_not_count_as_inactivity() {
        let mut world = World::with_six_messages();
        world.consumer(ConsumerConfig { inactive_threshold: HOUR, ..explicit() });
        let before = world.now;
        world.dispatch().check_clocks(before, 0);
        assert_eq!(world.next(1).len(), 1);

        world.now = before.plus(Nanos(5 * HOUR.0));
        let now = world.now;
        world.dispatch().check_clocks(now, 0);

        assert_eq!(world.run(), [""; 0], "the client is at work");
        // The ack was due within 30 seconds.
        assert_eq!(world.pass(Nanos(HOUR.0 + Nanos::from_secs(29).0)), [""; 0]);
        assert_eq!(world.pass(Nanos::from_secs(1)), ["inactive"]);
    }
}
