//! The topic configs that a stream's configuration stands for.

use std::collections::BTreeMap;

use levee_protocol::api::StreamConfig;
use levee_protocol::time::Nanos;
use levee_protocol::topic::configs::{KNOWN, Kind, items};
use levee_protocol::topic::in_effect;

/// The config that stands for `max_age`.
pub const RETENTION_MS: &str = "retention.ms";
/// The config that stands for `max_bytes`.
pub const RETENTION_BYTES: &str = "retention.bytes";
/// The shortest `max_age` of a stream.
pub const AGE_MIN: Nanos = Nanos::from_millis(100);
/// A longer retention is none. It would overflow a time.
const AGE_MAX_MILLIS: i64 = 100 * 365 * 86_400_000;
/// Kafka keeps a whole segment whatever the limit, so applications expect their latest batch to stay.
pub const BYTES_MIN: i64 = 2 << 20;

/// The kind and the default of a config.
pub fn describe(name: &str) -> Result<(Kind, &'static str), String> {
    let known = KNOWN.iter().find(|(known, ..)| *known == name);
    known.map(|(_, kind, default)| (*kind, *default)).ok_or_else(|| format!("unknown topic config {name:?}"))
}

/// The `max_age` and `max_bytes` that a stream's metadata stands for.
#[must_use]
pub fn limits(stream: &StreamConfig) -> (Nanos, i64) {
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
#[must_use]
pub fn of_stream(stream: &StreamConfig) -> BTreeMap<String, String> {
    let set = KNOWN
        .iter()
        .filter_map(|(name, ..)| Some(((*name).to_owned(), stream.topic_config(name)?.to_owned())));
    let (mut configs, (age, bytes)) = (BTreeMap::from_iter(set), limits(stream));
    if stream.max_age != age {
        configs.insert(RETENTION_MS.to_owned(), shown(stream.max_age.0 / 1_000_000));
    }
    if stream.max_bytes.max(0) != bytes.max(0) {
        configs.insert(RETENTION_BYTES.to_owned(), shown(stream.max_bytes));
    }
    configs
}

/// A config with the value that is in effect.
#[derive(Debug)]
pub struct InEffect {
    /// Kafka's name for it.
    pub name: &'static str,
    /// The values that it takes.
    pub kind: Kind,
    /// The one that is set or its default, unless that is overruled.
    pub value: String,
    /// Whether the topic has a value of its own.
    pub is_set: bool,
}

/// All configs of a stream.
pub fn in_effect(stream: &StreamConfig) -> impl Iterator<Item = InEffect> {
    let (mut set, overruled) = (of_stream(stream), in_effect::overruled(stream));
    KNOWN.iter().map(move |&(name, kind, default)| {
        let (own, instead) = (set.remove(name), overruled.iter().find(|config| config.name == name));
        let value = instead.map(|config| config.value.as_str()).or(own.as_deref()).unwrap_or(default);
        InEffect { name, kind, value: value.to_owned(), is_set: own.is_some() }
    })
}

/// A stream's limit as the value of a config.
#[must_use]
pub fn shown(limit: i64) -> String {
    if limit > 0 { limit.to_string() } else { "-1".to_owned() }
}
