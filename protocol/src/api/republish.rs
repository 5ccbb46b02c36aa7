//! The metadata key that makes a stream's PubAcks depend on its republished copies.

use crate::api::{ApiError, StreamConfig};

/// With the value `confirmed`, a publish fails unless the destination has answered its copy.
pub const KEY: &str = "levee.republish";

/// Validates the value of [`KEY`], which must be set.
pub fn check(config: &StreamConfig) -> Result<(), ApiError> {
    if config.confirms_copies() {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(format_args!("metadata {KEY} must be \"confirmed\"")))
}

impl StreamConfig {
    /// Whether [`KEY`] asks for confirmed copies.
    #[must_use]
    pub fn confirms_copies(&self) -> bool {
        self.metadata.get(KEY).is_some_and(|value| value.trim().eq_ignore_ascii_case("confirmed"))
    }
}
