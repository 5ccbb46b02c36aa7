//! The message ids of the events that a trigger publishes or sends (broker/design/event-gateway.md).
//!
//! A transform or a reply often keeps the `source` and `id` of its cause, so those do not tell derived events apart. Their
//! message id names the stored message that caused them instead. Ids are stored, and must not change between releases.

use levee_events::codec::stored::HOPS;
use levee_events::{Event, signature};
use levee_protocol::wire::headers::HeaderBlock;

use super::Route;
use super::deliver::Delivery;
use crate::ingest::store::MESSAGE_ID;

/// Starts the id of a forwarded event. Its first bus follows, then its sequence, its time and its message id there.
const FORWARDED: &str = "forwarded:";

/// How an event follows from the one that a trigger took.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Derivation {
    Unchanged,
    Transformed,
    Reply,
    DeadLetter,
}

impl Derivation {
    /// The same for each attempt of this trigger on this message, and different for any other.
    pub(super) fn id(self, route: &Route, cause: &Delivery) -> String {
        let suffix = match self {
            Self::Unchanged | Self::Transformed => "",
            Self::Reply => " reply",
            Self::DeadLetter => " dead",
        };
        format!("{} {} {}{suffix}", route.consumer, position(route, cause), cause.time.0)
    }

    /// The id in a stream. `mark` is that of the event's return, or 0. Each resend must pass the duplicate check once.
    pub(super) fn stored_id(self, route: &Route, cause: &Delivery, mark: u64) -> String {
        format!("{}{}", self.id(route, cause), self.resend_suffix(mark))
    }

    /// A reply or a dead letter is not what the user has asked to send again.
    fn resend_suffix(self, mark: u64) -> String {
        match self {
            Self::Unchanged | Self::Transformed if mark > 0 => format!("+{mark}"),
            _ => String::new(),
        }
    }

    /// The id on a bus; `None` if the event is its own cause, which that bus has.
    ///
    /// An unchanged event keeps one id over any number of triggers, and gets its first id again on the bus that it came from.
    /// So a bus stores it once, even if it arrives on two paths or in a circle.
    pub(super) fn id_on_bus(
        self,
        route: &Route,
        cause: &Delivery,
        bus: &str,
        event: &Event,
        mark: u64,
    ) -> Option<String> {
        let own = &route.bus.value;
        if bus == own.name && is_same(event, &cause.event) {
            return None;
        }
        if self != Self::Unchanged {
            return Some(self.stored_id(route, cause, mark));
        }
        let stored = HeaderBlock(&cause.header).get_str(MESSAGE_ID).unwrap_or_default();
        // The transform of this bus may have made another event of a forwarded one.
        let is_intact = own.rules.spec.transform.is_none() && cause.event.get(HOPS).is_some();
        let Some(origin) = stored.strip_prefix(FORWARDED).filter(|_| is_intact && mark == 0) else {
            let (position, resend) = (position(route, cause), self.resend_suffix(mark));
            let id = format!("{FORWARDED}{} {position} {}{resend} {stored}", own.name, cause.time.0);
            return Some(id.trim_end().to_owned());
        };
        let mut parts = origin.splitn(4, ' ');
        let first_id = parts.next().filter(|first_bus| *first_bus == bus).and_then(|_| parts.nth(2));
        Some(first_id.unwrap_or(stored).to_owned())
    }

    /// The `webhook-id`, by which receivers deduplicate.
    pub(super) fn webhook_id(self, route: &Route, cause: &Delivery) -> String {
        if self == Self::Unchanged && cause.event.get(HOPS).is_none() {
            signature::webhook_id(&cause.event)
        } else {
            signature::webhook_id_of(&self.id(route, cause))
        }
    }
}

/// The sequence of a message, after its partition if it has one.
fn position(route: &Route, cause: &Delivery) -> String {
    route.partition.map_or_else(|| cause.seq.to_string(), |index| format!("{index}:{}", cause.seq))
}

/// Whether two events differ in nothing but their hops.
pub(super) fn is_same(one: &Event, other: &Event) -> bool {
    let is_within = |part: &Event, whole: &Event| {
        part.attributes().all(|(name, value)| name == HOPS || whole.get(name) == Some(value))
    };
    is_within(one, other) && is_within(other, one) && one.data == other.data
}
