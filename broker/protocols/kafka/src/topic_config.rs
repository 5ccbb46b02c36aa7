//! Topic configs as the settings of a stream. All are kept in its metadata, and retention also sets its limits.

use std::collections::BTreeMap;

use levee_kafka_wire::configs::{RETENTION_BYTES, RETENTION_MS, limits, shown};
pub(crate) use levee_kafka_wire::configs::{describe, of_stream};
use levee_protocol::api::StreamConfig;
use levee_protocol::api::kept_options::{self, Metadata};
use levee_protocol::api::options::{KEEP_KEY, PREFIX};
use levee_protocol::time::Nanos;
pub(crate) use levee_protocol::topic::configs::{Kind, items};
use levee_protocol::topic::{self, CONFIG_PREFIX, KEY_RULE_KEY, PARTITIONS_KEY};

/// Configs that are set, by Kafka's names.
pub type Configs = BTreeMap<String, String>;

pub(crate) const MESSAGE_BYTES_DEFAULT: usize = 1_048_588;
/// What Kafka's default `max.message.bytes` has above one MiB, the default `max_payload`.
const BATCH_OVERHEAD_BYTES: usize = MESSAGE_BYTES_DEFAULT - (1 << 20);

/// Checks one config. The error names it.
pub(crate) fn check(name: &str, value: &str) -> Result<(), String> {
    if describe(name)?.0.accepts(value.trim()) {
        Ok(())
    } else {
        Err(format!("invalid value {value:?} for the topic config {name}"))
    }
}

/// The stream's `max.message.bytes`, if it promises larger records than `max_payload` allows.
#[must_use]
pub fn unreachable_message_bytes(stream: &StreamConfig, max_payload: usize) -> Option<usize> {
    let bytes: usize = stream.topic_config("max.message.bytes")?.parse().ok()?;
    (bytes.saturating_sub(BATCH_OVERHEAD_BYTES) > max_payload).then_some(bytes)
}

/// The stream of a new topic. Fails for an unknown or invalid config.
pub fn new_stream(
    stream: &str,
    partitions: u32,
    replicas: i32,
    configs: &Configs,
) -> Result<StreamConfig, String> {
    let mut config = StreamConfig {
        name: stream.to_owned(),
        subjects: subjects(stream),
        num_replicas: replicas,
        allow_direct: true,
        metadata: [
            (KEY_RULE_KEY.to_owned(), "token:3".to_owned()),
            (PARTITIONS_KEY.to_owned(), partitions.to_string()),
        ]
        .into(),
        ..StreamConfig::default()
    };
    apply(&mut config, configs).map(|()| config)
}

fn subjects(stream: &str) -> Vec<String> {
    vec![format!("kafka.{stream}"), format!("kafka.{stream}.>")]
}

/// Replaces the configs of an existing stream. One that was not created as a topic keeps the limits that `configs` omit,
/// because Kafka's default retention would remove its old messages.
pub(crate) fn replace(stream: &mut StreamConfig, mut configs: Configs) -> Result<(), String> {
    if stream.subjects != subjects(&stream.name) {
        configs.entry(RETENTION_MS.to_owned()).or_insert_with(|| shown(stream.max_age.0 / 1_000_000));
        configs.entry(RETENTION_BYTES.to_owned()).or_insert_with(|| shown(stream.max_bytes));
    }
    apply(stream, &configs)
}

fn apply(stream: &mut StreamConfig, configs: &Configs) -> Result<(), String> {
    stream.metadata.retain(|key, _| !key.starts_with(CONFIG_PREFIX));
    for (name, value) in configs {
        check(name, value)?;
        stream.metadata.insert(format!("{CONFIG_PREFIX}{name}"), value.trim().to_owned());
    }
    (stream.max_age, stream.max_bytes) = limits(stream);
    if stream.max_age > Nanos::ZERO {
        stream.duplicate_window = stream.duplicate_window.min(stream.max_age);
    }
    Ok(())
}

/// The request that gives a stream this configuration.
pub(crate) fn request(stream: &StreamConfig, stored: &Metadata) -> StreamConfig {
    let mut metadata = stream.metadata.clone();
    for (key, value) in &mut metadata {
        // An empty list is a valid config, but an empty value would remove its key. Readers trim the space.
        if key.starts_with(CONFIG_PREFIX) && value.is_empty() {
            value.push(' ');
        }
    }
    kept_options::name_removals(&mut metadata, stored);
    if kept_options::keeps(&metadata) {
        // This server's copy of the other options may be stale, so the meta leader adds them.
        metadata.retain(|key, _| !key.starts_with(PREFIX) || key == KEEP_KEY || topic::is_key(key));
    }
    StreamConfig { metadata, ..stream.clone() }
}

#[cfg(test)]
mod tests {
    use levee_kafka_wire::configs::{AGE_MIN, BYTES_MIN};

    use super::*;

    fn configs(pairs: &[(&str, &str)]) -> Configs {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn retention_sets_the_limits_unless_the_topic_is_only_compacted() {
        let week = Nanos::from_secs(7 * 86_400);
        for (set, expected) in [
            (configs(&[]), (week, -1)),
            (configs(&[(RETENTION_MS, "0"), (RETENTION_BYTES, "1")]), (AGE_MIN, BYTES_MIN)),
            (configs(&[(RETENTION_MS, "9223372036854775807")]), (Nanos::ZERO, -1)),
            (configs(&[("cleanup.policy", "compact"), (RETENTION_BYTES, "1")]), (Nanos::ZERO, -1)),
            (configs(&[("cleanup.policy", "compact, delete")]), (week, -1)),
        ] {
            let stream = new_stream("t", 1, 1, &set).unwrap();

            assert_eq!((stream.max_age, stream.max_bytes), expected, "{set:?}");
            assert_eq!(of_stream(&stream), set);
        }
    }

    #[test]
    fn changing_another_config_gives_a_nats_stream_no_retention() {
        let mut stream = StreamConfig { max_bytes: 1 << 30, ..StreamConfig::default() };
        let mut set = of_stream(&stream);
        set.extend(configs(&[("segment.ms", "5")]));

        replace(&mut stream, set).unwrap();

        assert_eq!((stream.max_age, stream.max_bytes), (Nanos::ZERO, 1 << 30));
    }

    #[test]
    fn only_a_stream_that_was_created_as_a_topic_returns_to_the_default_retention() {
        let mut topic = new_stream("t", 1, 1, &configs(&[(RETENTION_MS, "-1")])).unwrap();
        let mut stream = StreamConfig::default();

        for set in [configs(&[]), configs(&[("cleanup.policy", "compact")]), configs(&[])] {
            replace(&mut topic, set.clone()).unwrap();
            replace(&mut stream, set).unwrap();
            assert_eq!(stream.max_age, Nanos::ZERO);
        }

        assert_eq!(topic.max_age, Nanos::from_secs(7 * 86_400));
    }
}
