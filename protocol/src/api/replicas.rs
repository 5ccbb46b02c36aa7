//! The replicas of a stream whose request names no count (broker/design/streams.md).

use crate::api::site::resources::{MQTT_MESSAGES, MQTT_REFUSED, MQTT_RETAINED, MQTT_SESSIONS};
use crate::api::{PersistMode, StreamConfig};
use crate::topic::GROUPS_STREAM;

/// The default stream for the dead letters of connectors.
pub const CONNECTORS_DEAD_STREAM: &str = "CONNECT_DEAD";

/// What such a stream gets where nothing limits it.
pub const REPLICAS_DEFAULT: i32 = 3;

/// What it gets in a cluster of this many servers, unless its account or its settings limit it.
#[must_use]
pub fn default_count(servers: usize) -> i32 {
    i32::try_from(servers).unwrap_or(i32::MAX).clamp(1, REPLICAS_DEFAULT)
}

/// The `num_replicas` to request for a standby in a site of this size, unless the operator names one. If the origin
/// is still to grow, it is the default, so that the standby does not stay behind.
#[must_use]
pub fn of_standby(origin: &StreamConfig, awaits_growth: bool, servers: usize) -> i32 {
    if awaits_growth {
        return 0;
    }
    origin.num_replicas.min(i32::try_from(servers).unwrap_or(i32::MAX)).max(1)
}

impl StreamConfig {
    /// Whether its other settings allow more than one replica.
    #[must_use]
    pub fn may_be_replicated(&self) -> bool {
        self.persist_mode == PersistMode::Default && self.subjects.iter().all(|subject| subject != ">")
    }

    /// Whether Levee creates such a stream for its own state.
    #[must_use]
    pub fn is_levees_own(&self) -> bool {
        [GROUPS_STREAM, MQTT_MESSAGES, MQTT_REFUSED, MQTT_RETAINED, MQTT_SESSIONS, CONNECTORS_DEAD_STREAM]
            .contains(&self.name.as_str())
            || self.is_connector_bucket()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_asks_for_the_default_only_if_its_origin_is_still_to_grow() {
        let count = |num_replicas, awaits_growth, servers| {
            of_standby(&StreamConfig { num_replicas, ..StreamConfig::default() }, awaits_growth, servers)
        };

        assert_eq!(count(1, true, 3), 0);
        assert_eq!(count(1, false, 3), 1);
        assert_eq!(count(5, false, 3), 3);
    }
}
