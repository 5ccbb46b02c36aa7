//! Which events a stream's limits have removed while a dispatcher had them, and which they will remove soon. The stream itself
//! counts those that the consumer has not delivered yet.

use std::collections::BTreeSet;

use levee_protocol::api::{DiscardPolicy, StreamConfig};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};

use super::Route;
use crate::gateway::Gateway;

/// How long before its removal a trigger that works gives up on delivering an event.
const LEAD: Nanos = Nanos::from_secs(10);

/// What the stream has said at the last [`Self::survey`].
#[derive(Default)]
pub(super) struct Expiry {
    /// Whether any limit removes events.
    pub(super) has_limits: bool,
    /// The events that have used up half of a limit. The other half is the time to save them.
    pub(super) half: Horizon,
    /// Those of them that a limit will remove within [`LEAD`], if it goes on at its present rate.
    pub(super) imminent: Horizon,
    /// The surveyed events that a limit has removed, as opposed to a user.
    pub(super) removed: BTreeSet<u64>,
    /// The end of the stream's evictions, and the time of the survey.
    evicted: Option<(u64, Timestamp)>,
}

/// The events up to a sequence, and those that were stored up to a time.
#[derive(Clone, Copy, Default)]
pub(super) struct Horizon {
    seq: u64,
    time: Option<Timestamp>,
}

impl Horizon {
    /// `time` is when the event was stored.
    pub(super) fn covers(self, seq: u64, time: Timestamp) -> bool {
        seq <= self.seq || self.time.is_some_and(|last| time <= last)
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
        let consumer = ConsumerName::parse(&route.consumer).ok()?;
        led.replica.read(|machine, _| {
            machine.note_dispatcher(&consumer, &route.scanned);
            let (config, run) = (machine.config()?, machine.last_evicted());
            let (capacity, age) = (capacity(config, machine.average_bytes()), config.max_age.0);
            let removes_singly = config.max_msgs_per_subject > 0 || config.allow_msg_ttl;
            self.has_limits = capacity.is_some() || age > 0 || removes_singly;

            let half = capacity.map_or(0, |capacity| {
                last_where(machine.last_seq().0, |seq| machine.messages_from(Seq(seq)) > capacity / 2)
            });
            let upcoming = self.evicted.replace((run.end, now)).map_or(0, |(end, at)| {
                let elapsed = now.since(at).to_std().as_secs().max(1);
                run.end.saturating_sub(end.max(run.start)).saturating_mul(LEAD.to_std().as_secs()) / elapsed
            });
            let due_within = |lead: i64| (age > 0).then(|| now.plus(Nanos(lead - age)));
            self.half = Horizon { seq: half, time: due_within(age / 2) };
            self.imminent = Horizon {
                seq: if upcoming > 0 { half.min(run.end.saturating_add(upcoming)) } else { 0 },
                time: due_within(LEAD.0.min(age / 2)),
            };

            events.retain(|seq| !machine.stored().contains(Seq(*seq)));
            // The other limits remove the oldest messages first.
            self.removed = events.iter().copied().filter(|seq| removes_singly || *seq < run.end).collect();
            Some(events)
        })
    }

    /// Whether an event that fails now would get no other attempt.
    pub(super) fn is_last_chance(&self, seq: u64, time: Timestamp) -> bool {
        self.imminent.covers(seq, time) || self.removed.contains(&seq)
    }
}

/// How many messages the limits have lately removed before the consumer delivered them. Reads this server's replica.
pub(super) fn unread(gateway: &Gateway, route: &Route) -> Option<u64> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (replica, now) = (gateway.jetstream.host.replica(group)?, gateway.sessions.now());
    let losses = replica.read(|machine, _| machine.losses(now));
    let own = losses.iter().find(|loss| loss.is_consumer && loss.reader == route.consumer)?;
    own.unread.is_recent(now).then_some(own.unread.count)
}

/// How many messages the stream keeps. `max_msgs_per_subject` does not bound that, because there can be any number of subjects.
fn capacity(config: &StreamConfig, average_bytes: u64) -> Option<u64> {
    let discards_old = config.discard == DiscardPolicy::Old;
    let limit = |value: i64| u64::try_from(value).ok().filter(|value| discards_old && *value > 0);
    let limits = [limit(config.max_msgs), limit(config.max_bytes).map(|bytes| bytes / average_bytes.max(1))];
    limits.into_iter().flatten().min()
}

/// The last sequence up to `last` that meets a condition which all earlier ones meet too, or 0.
fn last_where(last: u64, condition: impl Fn(u64) -> bool) -> u64 {
    let (mut low, mut high) = (0, last);
    while low < high {
        let middle = high - (high - low) / 2;
        (low, high) = if condition(middle) { (middle, high) } else { (low, middle - 1) };
    }
    low
}
