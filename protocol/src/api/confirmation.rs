//! The metadata key that says whether the acknowledgments of MQTT publishes wait for a stream.

use crate::api::{ApiError, StreamConfig};

/// `true` or `false`. Without it, they wait.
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

/// Whether a stream confirms MQTT messages.
#[must_use]
pub fn of(config: &StreamConfig) -> bool {
    !config.no_ack && option(config) != Some(false)
}

fn option(config: &StreamConfig) -> Option<bool> {
    config.metadata.get(KEY)?.trim().to_ascii_lowercase().parse().ok()
}
