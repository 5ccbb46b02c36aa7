//! The metadata key that makes the acknowledgments of MQTT publishes wait for a stream.

use crate::api::{ApiError, StreamConfig};

/// `true` or `false`. Without it, they wait on the subjects of buses.
pub const KEY: &str = "levee.confirm_mqtt";
/// Names the bus that has created a stream. It is stored.
pub const BUS_MARK: &str = "io.levee.bus";

/// Validates the value of [`KEY`], which must be set.
pub fn check(config: &StreamConfig) -> Result<(), ApiError> {
    let problem = match option(config) {
        None => "must be true or false",
        Some(true) if config.no_ack => "can not be combined with no_ack",
        Some(_) => return Ok(()),
    };
    Err(ApiError::stream_invalid_config(format_args!("metadata {KEY} {problem}")))
}

/// Whether a stream confirms MQTT messages. `None` if that depends on the buses that use it.
#[must_use]
pub fn of(config: &StreamConfig) -> Option<bool> {
    if config.no_ack {
        return Some(false);
    }
    option(config).or_else(|| config.metadata.contains_key(BUS_MARK).then_some(true))
}

fn option(config: &StreamConfig) -> Option<bool> {
    config.metadata.get(KEY)?.trim().to_ascii_lowercase().parse().ok()
}
