//! What makes a stream a Kafka topic: partitions, the headers of a record, producers' batches, and compaction
//! (broker/design/kafka.md). All of it needs feature level 3.

mod compaction;
pub mod configs;
pub mod event_key;
pub mod groups;
pub mod in_effect;
mod name;
mod partitions;
mod run;
mod sources;
mod whole;

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

pub use self::compaction::Compaction;
pub use self::name::{PartitionName, assemble};
pub use self::partitions::{
    BORN_KEY, KEY_RULE_KEY, KeyRule, PARTITIONS_KEY, PARTITIONS_MAX, Partition, check,
    check_added_partitions, check_count, check_key, is_or_partition_of, partition_name, split_partition_name,
};
pub use self::run::{FREE_RUN, ProducerBatch, RUN_CLAIM, RunClaim};
pub use self::whole::whole_config;
use crate::record::RecordRef;
use crate::wire::headers::HeaderBlock;

/// The start of the metadata keys that hold a topic's configs.
pub const CONFIG_PREFIX: &str = "levee.kafka.";
/// The stream of an account's consumer groups.
pub const GROUPS_STREAM: &str = "$KAFKA_groups";

/// The header with a record's key.
pub const KEY_HEADER: &str = "Kafka-Key";
/// Its value for a null key.
const NULL_KEY: &[u8] = b"base64:-";
/// The time is a record's first header, so that other messages cost one comparison.
const TIMED_HEADER_START: &[u8] = b"NATS/1.0\r\nKafka-Timestamp: ";

/// Whether a key of a stream's metadata is one of this module's.
#[must_use]
pub fn is_key(key: &str) -> bool {
    key == PARTITIONS_KEY || key == KEY_RULE_KEY || key.starts_with(CONFIG_PREFIX)
}

/// The key in a value of [`KEY_HEADER`].
fn decode_key(value: &[u8]) -> Cow<'_, [u8]> {
    let binary = value.strip_prefix(b"base64:").and_then(|encoded| STANDARD.decode(encoded).ok());
    binary.map_or(Cow::Borrowed(value), Cow::Owned)
}

/// The time that a producer gave a record, in milliseconds.
#[inline]
#[must_use]
pub fn producer_time(header: &[u8]) -> Option<i64> {
    let value = header.strip_prefix(TIMED_HEADER_START)?;
    str::from_utf8(&value[..memchr::memchr(b'\r', value)?]).ok()?.parse().ok()
}

/// The producer's time of a message, or else the time at which it was stored, in milliseconds.
#[must_use]
pub fn record_time(record: &RecordRef<'_>) -> i64 {
    producer_time(record.header).unwrap_or_else(|| record.timestamp.millis())
}

/// Whether a record deletes its key.
#[must_use]
pub fn is_tombstone(record: &RecordRef<'_>) -> bool {
    record.payload.is_empty() && HeaderBlock(record.header).get("Kafka-Tombstone") == Some(b"true")
}
