//! Requests for a consumer that has moved to another site (broker/design/failover.md), or into a restored stream.
//!
//! The leader returns them, so their owners keep them as between two leaders, and the consumer continues them if it comes back.

use levee_broker_core::consumer::{PullEnd, PullScope, leader_timeout};
use levee_protocol::ids::{AccountName, GroupId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::MessageRef;

use super::kept::{Ending, Place, Pull};
use super::whole::Decision;
use super::{Pulls, RoutedPull, only_message};

/// The pause between two assignments to a standby or a fenced stream, and the least time for which a request waits there.
const PASSIVE_PAUSE: Nanos = Nanos::from_millis(500);

impl Pulls {
    /// On the leader: like [`enqueue`](Self::enqueue), but a consumer that has moved is not missing.
    pub(super) fn enqueue_or_return(&self, pull: &RoutedPull) -> Result<(), PullEnd> {
        let result = self.enqueue(pull);
        let Some(tracking) = pull.tracking.filter(|_| result == Err(PullEnd::Missing)) else { return result };
        let (account, request) = (&pull.account, pull.request());
        let led = self.host.upgrade().and_then(|host| host.local_leader(pull.group));
        let has_moved = led
            .is_some_and(|led| led.replica.read(|machine, _| machine.site().awaits_consumer(&pull.consumer)));
        if !has_moved && !self.is_set_aside(account, pull.group, request) {
            // A promotion may have restored it since the first attempt.
            return self.enqueue(pull);
        }
        // Another cluster would serve the whole batch.
        let is_untouched = tracking.ticket.scope == PullScope::Whole && tracking.served.messages == 0;
        Err(if is_untouched && self.pass_to_origin(account, pull.group, request) {
            PullEnd::Finished
        } else {
            PullEnd::Returned
        })
    }

    /// Passes a request for a standby to the cluster that has its consumer, if there is one. A standby announces no pulls, so
    /// the request cannot come back.
    pub(super) fn pass_to_origin(&self, account: &AccountName, group: GroupId, pull: MessageRef<'_>) -> bool {
        self.directory.is_standby_group(group) && self.router.pass_pull_on(account, pull)
    }

    /// On the owner: what becomes of a request that is with no leader. `None` leaves that to the usual rules.
    pub(super) fn decide_moved(
        &self,
        account: &AccountName,
        group: GroupId,
        pull: &Pull,
        now: Timestamp,
    ) -> Option<Decision> {
        let Place::Unassigned(returned) = pull.place else { return None };
        // The rejoin deletes that stream if nothing has diverged, which must not look like the end of the consumer.
        if self.is_set_aside(account, group, only_message(&pull.message)) {
            return Some(Decision::End(Ending::Moved));
        }
        let (_, returned_at) = returned.filter(|_| self.directory.is_passive(group))?;
        let (request, age) = (pull.request(), now.since(pull.arrived));
        let is_expired = request.expires > Nanos::ZERO && age >= request.expires;
        if request.idle_heartbeat.is_zero() {
            let is_paused = now.since(returned_at) < PASSIVE_PAUSE && !is_expired;
            let was_taken = pull.led_until.is_some() || pull.served.messages > 0;
            return (is_paused && (was_taken || age < leader_timeout(&request))).then_some(Decision::Wait);
        }
        // No leader sends heartbeats, and a client that misses them looks the consumer up and backs off.
        if is_expired || age >= request.idle_heartbeat.max(PASSIVE_PAUSE).min(leader_timeout(&request)) {
            return Some(Decision::End(Ending::Moved));
        }
        (now.since(returned_at) < PASSIVE_PAUSE).then_some(Decision::Wait)
    }

    /// Whether a rejoin has given the name of the request's stream to a new standby, or a restore to its replacement.
    pub(super) fn is_set_aside(&self, account: &AccountName, group: GroupId, pull: MessageRef<'_>) -> bool {
        let stream = str::from_utf8(pull.subject).ok().and_then(|subject| subject.rsplit('.').nth(1));
        let named = stream.and_then(|stream| self.directory.group(account, stream));
        named.is_some_and(|named| {
            named != group && (self.directory.is_standby_group(named) || self.directory.is_gone(group))
        })
    }
}
