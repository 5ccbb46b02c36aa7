//! Consumers whose state no client relies on.

use levee_protocol::api::{AckPolicy, ConsumerConfig};

/// Whether a consumer is ephemeral, has no acks and asks for memory storage, like the ordered consumers of every library. Its client
/// keeps the position, and replaces the consumer if that is lost.
#[must_use]
pub fn is_disposable(config: &ConsumerConfig) -> bool {
    // Mirrors and sources read through consumers that look alike.
    let is_for_copies = config.direct || config.sourcing;
    !config.is_durable() && config.ack_policy == AckPolicy::None && config.mem_storage && !is_for_copies
}
