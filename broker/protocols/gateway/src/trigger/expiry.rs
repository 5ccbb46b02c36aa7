//! The events that a stream's limits remove while a dispatcher has them, and the warning before that. The stream itself counts those
//! that the consumer has not delivered yet.

use std::collections::BTreeSet;

use levee_protocol::api::DiscardPolicy;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;

use super::Route;
use crate::gateway::Gateway;

/// What the stream says about a dispatcher's unfinished events.
#[derive(Default)]
pub(super) struct Survey {
    /// Those that it no longer has.
    pub(super) gone: BTreeSet<u64>,
    /// How many of them `max_age`, `max_msgs` or `max_bytes` removed, as opposed to a user.
    pub(super) evicted: u64,
    /// The limit that the oldest event has used up more than half of.
    pub(super) near_limit: Option<&'static str>,
}

/// `oldest` has the time at which that event was stored. `None` if this server no longer leads the stream.
pub(super) fn survey(
    gateway: &Gateway,
    route: &Route,
    mut gone: BTreeSet<u64>,
    oldest: Option<(u64, Timestamp)>,
) -> Option<Survey> {
    if gone.is_empty() && oldest.is_none() {
        return Some(Survey::default());
    }
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (led, now) = (gateway.jetstream.host.local_leader(group)?, gateway.sessions.now());
    Some(led.replica.read(|machine, _| {
        gone.retain(|seq| !machine.is_live(Seq(*seq)));
        let oldest = oldest.filter(|(seq, _)| machine.is_live(Seq(*seq)));
        let near_limit = oldest.zip(machine.config()).and_then(|((seq, time), config)| {
            let is_near = |used: u64, limit: i64| limit > 0 && used > limit.unsigned_abs() / 2;
            let newer =
                if config.discard == DiscardPolicy::Old { machine.messages_from(Seq(seq)) - 1 } else { 0 };
            let limits = [
                ("max_age", is_near(now.since(time).0.max(0).unsigned_abs(), config.max_age.0)),
                ("max_msgs", is_near(newer, config.max_msgs)),
                ("max_bytes", is_near(newer.saturating_mul(machine.average_bytes()), config.max_bytes)),
            ];
            limits.into_iter().find_map(|(name, is_near)| is_near.then_some(name))
        });
        // These limits remove the oldest messages first.
        Survey { evicted: gone.range(..machine.last_evicted().end).count() as u64, gone, near_limit }
    }))
}
