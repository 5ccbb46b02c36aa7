//! The replicas of a stream whose request names no count (broker/design/streams.md).

use crate::api::{PersistMode, StreamConfig};
use crate::feature_level::FeatureLevel;

/// What such a stream gets where nothing limits it.
pub const REPLICAS_DEFAULT: i32 = 3;

/// What it gets in a cluster of this many servers, unless its account or its settings limit it.
#[must_use]
pub fn default_count(servers: usize) -> i32 {
    i32::try_from(servers).unwrap_or(i32::MAX).clamp(1, REPLICAS_DEFAULT)
}

/// The `num_replicas` that asks for the default. At feature level 7, a request without a count gets one replica.
/// A server that knows no level yet is most likely founding a cluster.
#[must_use]
pub fn count_to_request(level: FeatureLevel, servers: usize) -> i32 {
    if level == FeatureLevel::FLOOR { default_count(servers) } else { 0 }
}

impl StreamConfig {
    /// Whether its other settings allow more than one replica.
    #[must_use]
    pub fn may_be_replicated(&self) -> bool {
        self.persist_mode == PersistMode::Default && self.subjects.iter().all(|subject| subject != ">")
    }
}
