//! The kinds of consumers that mirrors and sources keep on their origin.

use levee_protocol::api::ConsumerConfig;

/// The metadata key of a sourcing consumer whose reader uses the client protocol.
pub(crate) const PUSHED_KEY: &str = "_levee.reader.pushed";

/// Whether a consumer delivers to a mirror or source that reads through the client protocol.
pub(crate) fn is_pushed(config: &ConsumerConfig) -> bool {
    config.sourcing && config.metadata.contains_key(PUSHED_KEY)
}

/// Whether a consumer only records the position of a reader that fetches its messages, and delivers nothing.
pub(crate) fn represents_reader(config: &ConsumerConfig) -> bool {
    config.sourcing && !is_pushed(config)
}
