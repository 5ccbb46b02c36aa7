//! The events for which a stream's limits wait. The stream keeps them until the trigger has finished them, so a late check loses none.

use std::collections::BTreeSet;
use std::time::Duration;

use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_runtime::clock;
use tokio::time::Instant;

use super::Route;
use crate::gateway::Gateway;

/// A trigger that works has between once and twice this time to deliver an event that is due.
const GRACE: Duration = Duration::from_secs(10);

/// What the stream has said at the last [`Self::survey`].
#[derive(Default)]
pub(super) struct Expiry {
    /// Whether the stream has limits that wait for triggers.
    pub(super) has_limits: bool,
    /// The position of the slowest trigger, if a limit waits for it.
    pub(super) awaited: Option<Seq>,
    /// The events that a limit would have removed by now.
    pub(super) due: Horizon,
    /// Those of them whose [`GRACE`] has ended.
    overdue: Horizon,
    /// The next ones, and since when they have been due.
    in_grace: Option<(Horizon, Instant)>,
}

/// Some of a trigger's events.
#[derive(Clone, Default)]
pub(super) struct Horizon {
    through: u64,
    stored_until: Option<Timestamp>,
    past_ttl: BTreeSet<u64>,
}

impl Horizon {
    /// `time` is when the event was stored.
    pub(super) fn covers(&self, seq: u64, time: Timestamp) -> bool {
        seq <= self.through || Some(time) <= self.stored_until || self.past_ttl.contains(&seq)
    }
}

impl Expiry {
    /// Returns those of the events that the stream no longer has. `None` if this server no longer leads it.
    pub(super) fn survey(
        &mut self,
        gateway: &Gateway,
        route: &Route,
        mut events: BTreeSet<u64>,
    ) -> Option<BTreeSet<u64>> {
        let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
        let (led, now) = (gateway.jetstream.host.local_leader(group)?, gateway.sessions.now());
        led.replica.read(|machine, _| {
            if let Some(due) = machine.due_for_triggers(now) {
                let past_ttl =
                    events.iter().copied().filter(|seq| machine.is_kept_past_ttl(Seq(*seq))).collect();
                (self.has_limits, self.awaited) = (true, machine.awaited_trigger_position(now));
                let due = Horizon { through: due.through, stored_until: due.stored_until, past_ttl };
                self.advance(due, machine.urges_triggers());
            } else {
                *self = Self::default();
            }
            events.retain(|seq| !machine.stored().contains(Seq(*seq)));
            Some(events)
        })
    }

    /// Takes an event with a TTL that has arrived since the survey. Waiting for the next one would save one event of a key each time.
    pub(super) fn check_ttl(&mut self, gateway: &Gateway, route: &Route, seq: u64) {
        let group = gateway.jetstream.server.directory().group(&route.account, route.stream());
        let led = group.and_then(|group| gateway.jetstream.host.local_leader(group));
        if led.is_some_and(|led| led.replica.read(|machine, _| machine.is_kept_past_ttl(Seq(seq)))) {
            self.due.past_ttl.insert(seq);
        }
    }

    /// Whether an event that fails now gets no other attempt.
    pub(super) fn is_last_chance(&self, seq: u64, time: Timestamp) -> bool {
        self.due.covers(seq, time)
    }

    /// Whether a trigger that works gives up on an event. A raised limit takes that back.
    pub(super) fn is_too_late(&self, seq: u64, time: Timestamp) -> bool {
        self.overdue.covers(seq, time) && self.due.covers(seq, time)
    }

    fn advance(&mut self, due: Horizon, is_urgent: bool) {
        let now = clock::monotonic();
        if let Some((ended, _)) = self.in_grace.take_if(|(_, since)| now >= *since + GRACE) {
            self.overdue = ended;
        }
        if is_urgent {
            self.overdue = due.clone();
        }
        self.in_grace.get_or_insert_with(|| (due.clone(), now));
        self.due = due;
    }
}
