//! The events that a stream's limits remove while a dispatcher has them, and those that they will remove soon. The stream itself
//! counts those that the consumer has not delivered yet.

use std::collections::BTreeSet;

use levee_protocol::api::{DiscardPolicy, StreamConfig};
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::Route;
use crate::gateway::Gateway;

/// What the stream says about a dispatcher's unfinished events.
pub(super) struct Survey {
    /// Those that it no longer has.
    pub(super) gone: BTreeSet<u64>,
    /// How many of them `max_age`, `max_msgs` or `max_bytes` removed, as opposed to a user.
    pub(super) evicted: u64,
    /// `None` if the stream has no limit that removes events.
    pub(super) horizon: Option<Horizon>,
}

/// Which events have used up half of a limit of their stream. The other half is the time to save them.
#[derive(Clone, Copy)]
pub(super) struct Horizon {
    seq: Option<u64>,
    time: Option<Timestamp>,
}

impl Horizon {
    /// `time` is when the event was stored.
    pub(super) fn covers(self, seq: u64, time: Timestamp) -> bool {
        self.seq.is_some_and(|last| seq <= last) || self.time.is_some_and(|last| time <= last)
    }
}

/// `None` if this server no longer leads the stream.
pub(super) fn survey(gateway: &Gateway, route: &Route, mut gone: BTreeSet<u64>) -> Option<Survey> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (led, now) = (gateway.jetstream.host.local_leader(group)?, gateway.sessions.now());
    Some(led.replica.read(|machine, _| {
        gone.retain(|seq| !machine.stored().contains(Seq(*seq)));
        let horizon = machine.config().and_then(|config| {
            let time = (config.max_age.0 > 0).then(|| now.plus(Nanos(-(config.max_age.0 / 2))));
            let seq = capacity(config, machine.average_bytes()).map(|capacity| {
                last_where(machine.last_seq().0, |seq| machine.messages_from(Seq(seq)) > capacity / 2)
            });
            (seq.is_some() || time.is_some()).then_some(Horizon { seq, time })
        });
        // These limits remove the oldest messages first.
        Survey { evicted: gone.range(..machine.last_evicted().end).count() as u64, gone, horizon }
    }))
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
