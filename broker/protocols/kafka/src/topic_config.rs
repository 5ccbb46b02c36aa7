//! Topic configs as the settings of a stream. All are kept in its metadata, and retention also sets its limits.

use std::collections::BTreeMap;

use levee_protocol::api::StreamConfig;
use levee_protocol::time::Nanos;
use levee_protocol::topic::{CONFIG_PREFIX, KEY_RULE_KEY, PARTITIONS_KEY};

/// Configs that are set, by Kafka's names.
pub type Configs = BTreeMap<String, String>;

pub(crate) const MESSAGE_BYTES_DEFAULT: usize = 1_048_588;
const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";
const AGE_MIN: Nanos = Nanos::from_millis(100);
/// A longer retention is none. It would overflow a time.
const AGE_MAX_MILLIS: i64 = 100 * 365 * 86_400_000;
/// Kafka keeps a whole segment whatever the limit, so applications expect their latest batch to stay.
const BYTES_MIN: i64 = 2 << 20;

/// The values that a config takes.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Boolean,
    Int,
    /// At least this.
    Long(i64),
    Ratio,
    OneOf(&'static [&'static str]),
    /// Any items if there are no words.
    ListOf(&'static [&'static str]),
}

const UNLIMITED: &str = "9223372036854775807";

/// The topic configs of Kafka 4.1, with their defaults here.
pub(crate) const KNOWN: &[(&str, Kind, &str)] = &[
    ("cleanup.policy", Kind::ListOf(&["delete", "compact"]), "delete"),
    ("compression.gzip.level", Kind::Int, "-1"),
    ("compression.lz4.level", Kind::Int, "9"),
    (
        "compression.type",
        Kind::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
        "producer",
    ),
    ("compression.zstd.level", Kind::Int, "3"),
    ("delete.retention.ms", Kind::Long(0), "86400000"),
    ("file.delete.delay.ms", Kind::Long(0), "60000"),
    ("flush.messages", Kind::Long(1), "1"),
    ("flush.ms", Kind::Long(0), "0"),
    ("follower.replication.throttled.replicas", Kind::ListOf(&[]), ""),
    ("index.interval.bytes", Kind::Int, "4096"),
    ("leader.replication.throttled.replicas", Kind::ListOf(&[]), ""),
    ("local.retention.bytes", Kind::Long(-2), "-2"),
    ("local.retention.ms", Kind::Long(-2), "-2"),
    ("max.compaction.lag.ms", Kind::Long(1), UNLIMITED),
    ("max.message.bytes", Kind::Long(0), "1048588"),
    ("message.timestamp.after.max.ms", Kind::Long(0), UNLIMITED),
    ("message.timestamp.before.max.ms", Kind::Long(0), UNLIMITED),
    ("message.timestamp.type", Kind::OneOf(&["CreateTime", "LogAppendTime"]), "CreateTime"),
    ("min.cleanable.dirty.ratio", Kind::Ratio, "0.5"),
    ("min.compaction.lag.ms", Kind::Long(0), "600000"),
    ("min.insync.replicas", Kind::Int, "1"),
    ("preallocate", Kind::Boolean, "false"),
    ("remote.log.copy.disable", Kind::Boolean, "false"),
    ("remote.log.delete.on.disable", Kind::Boolean, "false"),
    ("remote.storage.enable", Kind::Boolean, "false"),
    (RETENTION_BYTES, Kind::Long(i64::MIN), "-1"),
    (RETENTION_MS, Kind::Long(-1), "604800000"),
    ("segment.bytes", Kind::Int, "1073741824"),
    ("segment.index.bytes", Kind::Int, "10485760"),
    ("segment.jitter.ms", Kind::Long(0), "0"),
    ("segment.ms", Kind::Long(1), "604800000"),
    ("unclean.leader.election.enable", Kind::Boolean, "false"),
];

impl Kind {
    fn accepts(self, value: &str) -> bool {
        match self {
            Self::Boolean => value.to_ascii_lowercase().parse::<bool>().is_ok(),
            Self::Int => value.parse::<i32>().is_ok(),
            Self::Long(least) => value.parse().is_ok_and(|number: i64| number >= least),
            Self::Ratio => value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)),
            Self::OneOf(words) => words.contains(&value),
            Self::ListOf(words) => words.is_empty() || items(value).all(|item| words.contains(&item)),
        }
    }

    /// Its number in DescribeConfigs.
    pub(crate) fn number(self) -> i8 {
        match self {
            Self::Boolean => 1,
            Self::OneOf(_) => 2,
            Self::Int => 3,
            Self::Long(_) => 5,
            Self::Ratio => 6,
            Self::ListOf(_) => 7,
        }
    }
}

pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// The kind and the default of a config.
pub(crate) fn describe(name: &str) -> Result<(Kind, &'static str), String> {
    let known = KNOWN.iter().find(|(known, ..)| *known == name);
    known.map(|(_, kind, default)| (*kind, *default)).ok_or_else(|| format!("unknown topic config {name:?}"))
}

/// Checks one config. The error names it.
pub fn check(name: &str, value: &str) -> Result<(), String> {
    if describe(name)?.0.accepts(value.trim()) {
        Ok(())
    } else {
        Err(format!("invalid value {value:?} for the topic config {name}"))
    }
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

/// The `max_age` and `max_bytes` that a stream's metadata stands for.
fn limits(stream: &StreamConfig) -> (Nanos, i64) {
    let value = |name| stream.topic_config(name).or_else(|| Some(describe(name).ok()?.1));
    let deletes = value("cleanup.policy").is_some_and(|policy| items(policy).any(|one| one == "delete"));
    let limit = |name| value(name)?.parse::<i64>().ok().filter(|limit| deletes && *limit >= 0);
    let age = limit(RETENTION_MS).filter(|millis| *millis <= AGE_MAX_MILLIS);
    (
        age.map_or(Nanos::ZERO, |millis| Nanos::from_millis(millis).max(AGE_MIN)),
        limit(RETENTION_BYTES).map_or(-1, |bytes| bytes.max(BYTES_MIN)),
    )
}

/// The configs that are set on a stream. Limits that were set through NATS take precedence over its metadata.
pub(crate) fn of_stream(stream: &StreamConfig) -> Configs {
    let set = KNOWN
        .iter()
        .filter_map(|(name, ..)| Some(((*name).to_owned(), stream.topic_config(name)?.to_owned())));
    let (mut configs, (age, bytes)) = (Configs::from_iter(set), limits(stream));
    if stream.max_age != age {
        configs.insert(RETENTION_MS.to_owned(), shown(stream.max_age.0 / 1_000_000));
    }
    if stream.max_bytes.max(0) != bytes.max(0) {
        configs.insert(RETENTION_BYTES.to_owned(), shown(stream.max_bytes));
    }
    configs
}

/// A stream's limit as the value of a config.
fn shown(limit: i64) -> String {
    if limit > 0 { limit.to_string() } else { "-1".to_owned() }
}

#[cfg(test)]
mod tests {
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
            (configs(&[(RETENTION_MS, UNLIMITED)]), (Nanos::ZERO, -1)),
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
