//! The metadata key that says how a stream's PubAcks depend on its republished copies.

use crate::api::{ApiError, StreamConfig};

/// Without it, a publish fails if a stream captures its copy and does not confirm it.
pub const KEY: &str = "levee.republish";
/// A publish also fails if no stream captures its copy.
pub const CONFIRMED: &str = "confirmed";
/// A publish succeeds although the stream that captures its copy is unavailable, or at its own limits.
pub const UNCONFIRMED: &str = "unconfirmed";

/// Validates the value of [`KEY`], which must be set.
pub fn check(config: &StreamConfig) -> Result<(), ApiError> {
    if has_value(config, CONFIRMED) || has_value(config, UNCONFIRMED) {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(format_args!(
        "metadata {KEY} must be {CONFIRMED:?} or {UNCONFIRMED:?}"
    )))
}

impl StreamConfig {
    /// Whether a publish fails unless the stream that captures its copy, if there is one, has confirmed it.
    #[must_use]
    pub fn confirms_copies(&self) -> bool {
        !has_value(self, UNCONFIRMED)
    }

    /// Whether a publish fails unless a stream captures its copy.
    #[must_use]
    pub fn needs_copy_destination(&self) -> bool {
        has_value(self, CONFIRMED)
    }
}

fn has_value(config: &StreamConfig, value: &str) -> bool {
    config.metadata.get(KEY).is_some_and(|set| set.trim().eq_ignore_ascii_case(value))
}
