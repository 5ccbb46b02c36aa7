//! The consumers that deliver to a mirror or source. Their reader learns the origin's lineage and terms only when it attaches.

use levee_protocol::api::{AckPolicy, ConsumerConfig};

/// The metadata key of a sourcing consumer whose reader uses the client protocol.
pub const PUSHED_KEY: &str = "_levee.reader.pushed";

/// The metadata key of a consumer whose reader knows that its account lacks the import for flow control replies.
pub const CANNOT_REPLY_KEY: &str = "_levee.reader.cannot_reply";

/// In a heartbeat to a reader: the number of undelivered messages. Present if there are any, or if a flow control reply is
/// outstanding. nats-server omits it.
pub(crate) const PENDING_HEADER: &str = "Levee-Pending";

/// Marks the heartbeats of a reader's consumer until the reader has attached to the present leader. That leader may run on another
/// copy of the store, where the consumer's sequences fit by chance.
pub(crate) const NEW_LEADER_HEADER: &str = "Levee-New-Leader";

/// In a flow control reply: the nanoseconds that the reader took to store its last block, if that was slow.
pub(crate) const STORE_TIME_HEADER: &str = "Levee-Store-Time";

/// In a flow control reply: the nanoseconds of a round trip over the idle link. nats-server omits it.
pub(crate) const DISTANCE_HEADER: &str = "Levee-Distance";

/// Whether a consumer delivers to a mirror or source that reads through the client protocol.
#[must_use]
pub fn is_pushed(config: &ConsumerConfig) -> bool {
    config.sourcing && config.metadata.contains_key(PUSHED_KEY)
}

/// Whether a consumer only records the position of a reader that fetches its messages, and delivers nothing.
#[must_use]
pub fn represents_reader(config: &ConsumerConfig) -> bool {
    config.sourcing && !is_pushed(config)
}

/// Whether a mirror or source may be attached to a consumer, which it or a user has created.
pub(crate) fn delivers_to_reader(config: &ConsumerConfig) -> bool {
    if config.sourcing { is_pushed(config) } else { config.ack_policy == AckPolicy::FlowControl }
}
