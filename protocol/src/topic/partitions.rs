//! Partitioned streams. Each partition is a Raft group named `<stream>~<index>` with the stream's configuration, and a
//! message's key decides which of them stores it.

use std::borrow::Cow;

use super::{Compaction, GROUPS_STREAM, KEY_HEADER, PartitionName, decode_key};
use crate::api::site::resources::{MQTT_MESSAGES, MQTT_RETAINED, MQTT_SESSIONS};
use crate::api::{ApiError, StreamConfig};
use crate::subject;
use crate::wire::headers::HeaderBlock;

/// Metadata: the number of partitions.
pub const PARTITIONS_KEY: &str = "levee.partitions";
/// Metadata: a [`KeyRule`].
pub const KEY_RULE_KEY: &str = "levee.key";
/// Metadata that the server maintains: the time that the topic's id derives from. Without it, that is when its first partition was born.
pub const BORN_KEY: &str = "_levee.born";
/// The most partitions of one stream.
pub const PARTITIONS_MAX: u32 = 1024;

/// A stream's place in a partitioned one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Partition<'a> {
    /// The name of the partitioned stream.
    pub stream: &'a str,
    /// From 0.
    pub index: u32,
    /// How many partitions there are.
    pub count: u32,
}

/// Where a message without a `Kafka-Key` header has its key.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum KeyRule {
    /// In `ce-partitionkey`, or else it is the subject. The other rules fall back on this one.
    #[default]
    Default,
    /// In a token of the subject, counted from 1.
    Token(usize),
    /// In a header.
    Header(String),
}

/// The name of a partition.
#[must_use]
pub fn partition_name(stream: &str, index: u32) -> String {
    PartitionName { stream, index }.to_string()
}

/// The stream and the index in a name that has the form of a partition's.
#[must_use]
pub fn split_partition_name(name: &str) -> Option<(&str, u32)> {
    PartitionName::parse(name).map(|name| (name.stream, name.index))
}

/// Whether `name` is `stream`, or has the form of one of its partitions. For callers that have no configuration.
#[must_use]
pub fn is_or_partition_of(name: &str, stream: &str) -> bool {
    name == stream || PartitionName::stream_of(name) == stream
}

impl StreamConfig {
    /// The number in [`PARTITIONS_KEY`]; 1 if it is absent or invalid.
    #[must_use]
    pub fn partition_count(&self) -> u32 {
        self.metadata.get(PARTITIONS_KEY).and_then(|count| parse_count(count)).unwrap_or(1)
    }

    /// Sets [`PARTITIONS_KEY`], or removes it for a count of 1.
    pub fn set_partition_count(&mut self, count: u32) {
        if count <= 1 {
            self.metadata.remove(PARTITIONS_KEY);
        } else if count != self.partition_count() {
            self.metadata.insert(PARTITIONS_KEY.to_owned(), count.to_string());
        }
    }

    /// Which partition this stream is, if it is one.
    #[must_use]
    pub fn partition(&self) -> Option<Partition<'_>> {
        let (PartitionName { stream, index }, count) =
            (PartitionName::parse(&self.name)?, self.partition_count());
        (count > 1 && index < count).then_some(Partition { stream, index, count })
    }

    /// The name of the stream of which this is a partition, or else its own.
    #[must_use]
    pub fn whole_name(&self) -> &str {
        self.partition().map_or(&self.name, |partition| partition.stream)
    }

    /// Whether `name` is its name, or that of the stream of which it is a partition.
    #[must_use]
    pub fn is_named(&self, name: &str) -> bool {
        self.name == name || self.whole_name() == name
    }

    /// The configuration of one of its partitions.
    #[must_use]
    pub fn of_partition(&self, index: u32) -> Self {
        let mut config = Self { name: partition_name(&self.name, index), ..self.clone() };
        if let Some(origin) = &mut config.mirror {
            origin.name = partition_name(&origin.name, index);
        }
        config
    }

    /// The reverse of [`Self::of_partition`]. A copy if this is no partition.
    #[must_use]
    pub fn whole(&self) -> Self {
        let mut config = Self { name: self.whole_name().to_owned(), ..self.clone() };
        if let Some(origin) = config.mirror.as_mut().filter(|_| self.partition().is_some()) {
            origin.name.truncate(PartitionName::stream_of(&origin.name).len());
        }
        config
    }

    /// The value of [`BORN_KEY`], in nanoseconds since the epoch.
    #[must_use]
    pub fn topic_born(&self) -> Option<i64> {
        self.metadata.get(BORN_KEY)?.parse().ok()
    }

    /// Sets or removes [`BORN_KEY`].
    pub fn set_topic_born(&mut self, born: Option<i64>) {
        self.metadata.remove(BORN_KEY);
        self.metadata.extend(born.map(|born| (BORN_KEY.to_owned(), born.to_string())));
    }

    /// Whether this describes all partitions of a stream. A standby only carries its origin's metadata.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        self.partition_count() > 1 && self.partition().is_none() && self.standby_of().is_none()
    }
}

fn parse_count(text: &str) -> Option<u32> {
    text.trim().parse().ok().filter(|count| (1..=PARTITIONS_MAX).contains(count))
}

/// Checks the metadata of partitions and compaction against the rest of a configuration.
pub fn check(config: &StreamConfig) -> Result<(), ApiError> {
    let refuse = |why: String| Err(ApiError::stream_invalid_config(why));
    if let Some(count) = config.metadata.get(PARTITIONS_KEY).filter(|count| parse_count(count).is_none()) {
        return refuse(format!(
            "metadata {PARTITIONS_KEY} must be from 1 to {PARTITIONS_MAX}, not {count:?}"
        ));
    }
    if let Some(rule) = config.metadata.get(KEY_RULE_KEY).filter(|rule| KeyRule::parse(rule).is_none()) {
        return refuse(format!(
            "metadata {KEY_RULE_KEY} must be like token:2 or header:Customer, not {rule:?}"
        ));
    }
    let unsupported = [
        (config.allow_atomic || config.allow_batched, "batches"),
        (config.allow_msg_counter, "counters"),
        (config.allow_msg_schedules, "schedules"),
        (config.mirror.is_some() || !config.sources.is_empty(), "a mirror or sources"),
        (config.is_partitioned() && config.name.contains(PartitionName::SEPARATOR), "a ~ in its name"),
    ];
    match unsupported.iter().find(|(is_used, _)| *is_used && config.partition_count() > 1) {
        Some((_, what)) => refuse(format!("a partitioned stream can not have {what}")),
        None => Compaction::of(config).map(drop),
    }
}

/// Refuses more partitions for a stream whose clients need all of it under one name and in one sequence.
pub fn check_added_partitions(old: Option<&StreamConfig>, new: &StreamConfig) -> Result<(), ApiError> {
    if new.partition_count() <= old.map_or(1, StreamConfig::partition_count) {
        return Ok(());
    }
    let name = new.whole_name();
    let what = if let Some(bucket) = new.bucket_kind() {
        bucket.in_words()
    } else if [GROUPS_STREAM, MQTT_MESSAGES, MQTT_RETAINED, MQTT_SESSIONS].contains(&name) {
        "an internal stream"
    } else {
        return Ok(());
    };
    Err(ApiError::stream_invalid_config(format_args!(
        "{what} can not have partitions, because it is read as one sequence"
    )))
}

/// Refuses fewer partitions than a stream has.
pub fn check_count(count: u32, new: &StreamConfig) -> Result<(), ApiError> {
    if new.partition_count() >= count {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(format_args!(
        "the stream has {count} partitions, and {PARTITIONS_KEY} can only grow"
    )))
}

/// Refuses another key for a partitioned stream with messages, whose keys would then be in two partitions each.
pub fn check_key(old: &StreamConfig, new: &StreamConfig, messages: u64) -> Result<(), ApiError> {
    if messages == 0 || KeyRule::of(old) == KeyRule::of(new) {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(format_args!(
        "{KEY_RULE_KEY} can not change while a partitioned stream has messages, because they would be in the wrong partitions"
    )))
}

impl KeyRule {
    /// The rule of a stream.
    #[must_use]
    pub fn of(config: &StreamConfig) -> Self {
        config.metadata.get(KEY_RULE_KEY).and_then(|rule| Self::parse(rule)).unwrap_or_default()
    }

    fn parse(text: &str) -> Option<Self> {
        let (kind, place) = text.split_once(':')?;
        match (kind.trim().to_ascii_lowercase().as_str(), place.trim()) {
            ("token", number) => number.parse().ok().filter(|number| *number > 0).map(Self::Token),
            ("header", name) if !name.is_empty() && !name.contains([' ', ':']) => {
                Some(Self::Header(name.to_owned()))
            }
            _ => None,
        }
    }

    /// The key of a message that has no `Kafka-Key`.
    #[must_use]
    pub fn select<'a>(&self, subject: &'a [u8], header: &'a [u8]) -> &'a [u8] {
        let selected = match self {
            Self::Default => None,
            Self::Token(number) => subject::tokens(subject).nth(number - 1),
            Self::Header(name) => HeaderBlock(header).get(name),
        };
        selected.or_else(|| HeaderBlock(header).get("ce-partitionkey")).unwrap_or(subject)
    }

    /// The partition of a message, as Kafka's Java client chooses it.
    #[must_use]
    pub fn partition(&self, subject: &[u8], header: &[u8], count: usize) -> usize {
        let key = match HeaderBlock(header).get(KEY_HEADER) {
            Some(key) => decode_key(key),
            None => Cow::Borrowed(self.select(subject, header)),
        };
        partition_of_key(&key, count)
    }

    /// Like [`Self::partition`], but the default rule finds the key of an event in any of its forms.
    #[must_use]
    pub fn partition_of_event(&self, subject: &[u8], header: &[u8], payload: &[u8], count: usize) -> usize {
        // A topic that a Kafka client has created has this rule without anybody having chosen it.
        let is_of_topic = *self == Self::Token(3) && subject.starts_with(b"kafka.");
        let is_default =
            (*self == Self::Default || is_of_topic) && HeaderBlock(header).get(KEY_HEADER).is_none();
        let key = if is_default { super::event_key::of(subject, header, payload) } else { None };
        key.map_or_else(|| self.partition(subject, header, count), |key| partition_of_key(&key, count))
    }
}

fn partition_of_key(key: &[u8], count: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % count
}

/// MurmurHash2 with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    const MIX: u32 = 0x5bd1_e995;
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = words.iter().fold(0x9747_b28c ^ key.len() as u32, |hash, word| {
        let word = u32::from_le_bytes(*word).wrapping_mul(MIX);
        hash.wrapping_mul(MIX) ^ (word ^ word >> 24).wrapping_mul(MIX)
    });
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u32::from(*byte))).wrapping_mul(MIX);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(MIX);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_that_of_the_java_client() {
        let hashes = ["21", "foobar", "abc"].map(|key| murmur2(key.as_bytes()).cast_signed());

        assert_eq!(hashes, [-973_932_308, -790_332_482, 479_470_107]);
    }

    #[test]
    fn a_key_has_one_partition_wherever_the_message_carries_it() {
        let of = |rule: &str, subject: &str, line: &str| {
            let header = format!("NATS/1.0\r\n{line}\r\n\r\n");
            KeyRule::parse(rule).unwrap().partition(subject.as_bytes(), header.as_bytes(), 1000)
        };

        let partitions = [
            of("token:1", "x", "Kafka-Key: abc"),
            of("token:1", "x", "Kafka-Key: base64:YWJj"),
            of(" Token: 2", "x.abc.y", "ce-partitionkey: other"),
            of("header:Customer", "x", "Customer: abc"),
            of("token:2", "x", "ce-partitionkey: abc"),
            of("header:Customer", "abc", "Other: x"),
        ];

        assert_eq!(partitions, [107; 6]);
    }

    #[test]
    fn only_a_canonical_index_below_the_count_names_a_partition() {
        let index = |name: &str| {
            let metadata = [(PARTITIONS_KEY.to_owned(), " 3".to_owned())].into();
            StreamConfig { name: name.into(), metadata, ..StreamConfig::default() }
                .partition()
                .map(|one| one.index)
        };

        assert_eq!(["S~2", "S~3", "S~02", "S~+1", "S"].map(index), [Some(2), None, None, None, None]);
    }
}
