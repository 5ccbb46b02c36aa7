//! The rules for storing a message in its stream a second time, behind newer ones. A rejoin does that with diverged messages, and
//! a merge with those of a backup.

use levee_protocol::api::site::resources::MQTT_PREFIX;
use levee_protocol::api::{ApiError, BucketKind, StreamConfig, code};
use levee_protocol::topic;
use levee_protocol::wire::headers::HeaderBuilder;

/// The header with a message's id.
pub const ID: &str = "Nats-Msg-Id";
/// The header that keeps a message from replacing a value which was written meanwhile.
pub const EXPECTED_OF_SUBJECT: &str = "Nats-Expected-Last-Subject-Sequence";
/// The header with which a message removes earlier ones.
pub const ROLLUP: &str = "Nats-Rollup";
/// The starts of the headers that applied only to the first publish. The last three would mislead the stream's sources, schedules
/// and record of Kafka producers.
const DROPPED: [&str; 6] =
    ["Nats-Expected-", "Nats-Batch-", "Nats-Trace-", "Nats-Stream-Source", "Nats-Scheduler", "Kafka-Batch"];

/// Why the messages of a stream mean something else when they are stored later.
#[must_use]
pub fn obstacle(config: &StreamConfig) -> Option<&'static str> {
    let name = config.name.as_str();
    if name.starts_with(MQTT_PREFIX) || name == topic::GROUPS_STREAM {
        Some("it holds the state of MQTT or Kafka clients, which have moved on")
    } else if name == "KV_levee-connect" || config.is_connector_bucket() {
        Some("it holds the positions of connectors, which would skip or repeat records")
    } else if config.bucket_kind() == Some(BucketKind::ObjectStore) {
        Some("it is an object store, so put the objects again")
    } else if config.allow_msg_counter {
        Some("they hold the totals of counters")
    } else {
        None
    }
}

/// Whether each message of a stream may replace an earlier one of its subject.
#[must_use]
pub fn has_keys(config: &StreamConfig) -> bool {
    config.max_msgs_per_subject > 0 || config.is_compacted()
}

/// A message's header lines, without its id and the others that applied only to its first publish.
#[must_use]
pub fn lasting_header(header: &[u8]) -> HeaderBuilder {
    let mut lines = HeaderBuilder::from_block(header);
    lines.remove(ID);
    for prefix in DROPPED {
        lines.remove_prefix(prefix);
    }
    lines
}

/// Whether a message was rejected because of its [`EXPECTED_OF_SUBJECT`].
#[must_use]
pub const fn has_met_newer_value(error: &ApiError) -> bool {
    matches!(error.err_code, code::WRONG_LAST_SEQUENCE | code::WRONG_LAST_SEQUENCE_CONSTANT)
}
