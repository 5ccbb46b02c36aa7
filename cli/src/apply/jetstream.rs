//! Streams, consumers and key-value buckets in a file. Their settings are those of the JetStream API, with durations as text.
//! A setting that the file leaves out keeps its value.

use std::time::Duration;

use anyhow::bail;
use levee_client::Client;
use levee_events::Invalid;
use levee_events::delivery::parse_duration;
use levee_protocol::api::duration_text::format_duration;
use levee_protocol::api::{ApiError, ConsumerConfig, StreamConfig};
use levee_protocol::ids::{ConsumerName, StreamName};
use levee_protocol::time::Nanos;
use serde_json::{Map, Value, json};

use super::Target;

/// The settings that are nanoseconds in the API. `backoff` is a list of them.
const DURATIONS: [&str; 9] = [
    "max_age",
    "duplicate_window",
    "subject_delete_marker_ttl",
    "ack_wait",
    "backoff",
    "idle_heartbeat",
    "inactive_threshold",
    "max_expires",
    "priority_timeout",
];
/// The settings of a bucket, and those of its stream that they stand for.
const BUCKET: [(&str, &str); 10] = [
    ("description", "description"),
    ("history", "max_msgs_per_subject"),
    ("ttl", "max_age"),
    ("max_bytes", "max_bytes"),
    ("max_value_size", "max_msg_size"),
    ("storage", "storage"),
    ("replicas", "num_replicas"),
    ("compression", "compression"),
    ("placement", "placement"),
    ("metadata", "metadata"),
];

/// The API's form of the settings in a file.
pub(super) fn settings(target: &Target, spec: &Value) -> Result<Map<String, Value>, Invalid> {
    match target {
        Target::Consumer { name, .. } => ConsumerName::parse(name).map(drop).map_err(Invalid::new)?,
        _ => StreamName::parse(&stream_of(target)).map(drop).map_err(Invalid::new)?,
    }
    let mut settings = Map::new();
    for (key, value) in spec.as_object().into_iter().flatten() {
        let name = match (target, key.as_str()) {
            (Target::Bucket(_), _) => {
                BUCKET.iter().find(|(own, _)| own == key).map(|(_, name)| *name).ok_or_else(|| {
                    Invalid::at(key, format_args!("a bucket has {}", BUCKET.map(|(own, _)| own).join(", ")))
                })?
            }
            (_, "replicas") => "num_replicas",
            (_, key) => key,
        };
        let value = if DURATIONS.contains(&name) {
            nanoseconds(value).map_err(|error| error.within(key))?
        } else {
            value.clone()
        };
        check_type(target, name, &value).map_err(|error| Invalid::at(key, error))?;
        settings.insert(name.to_owned(), value);
    }
    Ok(settings)
}

/// The server would refuse a wrong type too, but only after earlier targets were changed, and not in a dry run.
fn check_type(target: &Target, name: &str, value: &Value) -> serde_json::Result<()> {
    match target {
        _ if value.is_null() => Ok(()),
        Target::Consumer { .. } => serde_json::from_value::<ConsumerConfig>(json!({name: value})).map(drop),
        _ => serde_json::from_value::<StreamConfig>(json!({name: value})).map(drop),
    }
}

fn nanoseconds(value: &Value) -> Result<Value, Invalid> {
    match value {
        Value::String(text) => Ok(i64::try_from(parse_duration(text)?.as_nanos()).unwrap_or(i64::MAX).into()),
        Value::Array(list) => list.iter().map(nanoseconds).collect(),
        other => Ok(other.clone()),
    }
}

fn stream_of(target: &Target) -> String {
    match target {
        Target::Bucket(name) => format!("KV_{name}"),
        Target::Stream(stream) | Target::Consumer { stream, .. } => stream.clone(),
        _ => String::new(),
    }
}

/// The configuration of something new, before the file's settings.
fn initial(target: &Target) -> Value {
    match target {
        Target::Consumer { name, .. } => json!({"durable_name": name, "ack_policy": "explicit"}),
        Target::Bucket(name) => json!({
            "name": stream_of(target), "subjects": [format!("$KV.{name}.>")], "max_msgs_per_subject": 1, "discard": "new",
            "allow_rollup_hdrs": true, "deny_delete": true, "allow_direct": true,
        }),
        _ => json!({"name": stream_of(target)}),
    }
}

/// Creates or updates the target unless `dry_run`. Returns its settings before and after, as a file has them.
pub(super) async fn apply(
    client: &Client,
    target: &Target,
    spec: &Value,
    dry_run: bool,
) -> anyhow::Result<(Option<Value>, Value)> {
    let stream = stream_of(target);
    let existing = match target {
        Target::Consumer { name, .. } => client.consumer_config(&stream, name).await?,
        _ => client.stream_config(&stream).await?,
    };
    let mut config = existing.clone().unwrap_or_else(|| initial(target));
    for (name, value) in settings(target, spec)? {
        config[name] = value;
    }
    let max_age = config["max_age"].as_i64().filter(|max_age| *max_age > 0);
    if max_age.is_some()
        && config["duplicate_window"].as_i64() > max_age
        && spec.get("duplicate_window").is_none()
    {
        config["duplicate_window"] = max_age.into();
    }
    let (before, after) = (existing.as_ref().map(|config| shown(target, config)), shown(target, &config));
    // A setting that is shown as absent may still differ, as 0 does from a default.
    if !dry_run && existing.as_ref() != Some(&config) {
        let written = match (target, &existing) {
            (Target::Consumer { name, .. }, _) => client.put_consumer(&stream, name, &config).await,
            (_, None) => client.create_stream(&stream, &config).await,
            (_, Some(_)) => client.update_stream(&stream, &config).await,
        };
        match written {
            Err(error) if error.api().is_some_and(ApiError::is_not_found) => {
                bail!("its stream does not exist")
            }
            written => written?,
        }
    }
    Ok((before, after))
}

/// Whether a stream is a bucket that the settings of a bucket describe completely.
pub(super) fn bucket_of(config: &Value) -> Option<Target> {
    let bucket = Target::Bucket(config["name"].as_str()?.strip_prefix("KV_")?.to_owned());
    let (initial, settings) = (initial(&bucket), shown(&Target::Stream(String::new()), config));
    let is_described = |(key, value): (&String, &Value)| {
        matches!(key.as_str(), "duplicate_window" | "replicas")
            || BUCKET.iter().any(|(_, name)| name == key)
            || initial[key] == *value
    };
    (config["subjects"] == initial["subjects"] && settings.as_object()?.iter().all(is_described))
        .then_some(bucket)
}

/// A configuration as a file has it: without its name, and without what has the default value.
pub(super) fn shown(target: &Target, config: &Value) -> Value {
    let mut settings = Map::new();
    for (key, value) in config.as_object().into_iter().flatten() {
        let mut value = value.clone();
        if let Some(metadata) = value.as_object_mut().filter(|_| key == "metadata") {
            metadata.retain(|name, _| !name.starts_with("_nats."));
        }
        let name = match (target, key.as_str()) {
            _ if is_default(target, key, &value) => continue,
            (Target::Bucket(_), _) => BUCKET.iter().find(|(_, name)| name == key).map(|(own, _)| *own),
            (_, "name" | "durable_name") => None,
            (_, "num_replicas") => Some("replicas"),
            (_, key) => Some(key),
        };
        let value = if DURATIONS.contains(&key.as_str()) { duration_text(&value) } else { value };
        settings.extend(name.map(|name| (name.to_owned(), value)));
    }
    settings.into()
}

fn is_default(target: &Target, key: &str, value: &Value) -> bool {
    let nanos = |seconds| Duration::from_secs(seconds).as_nanos() as i64;
    match (key, value) {
        ("max_ack_pending", _) => *value == 1000,
        ("max_waiting", _) => *value == 512,
        ("ack_wait", _) => *value == nanos(30),
        ("duplicate_window", _) => *value == nanos(120) || *value == 0,
        ("num_replicas", _) => *value == 0 || (*value == 1 && !matches!(target, Target::Consumer { .. })),
        (
            "retention" | "discard" | "storage" | "compression" | "deliver_policy" | "replay_policy",
            Value::String(text),
        ) => {
            matches!(text.as_str(), "limits" | "old" | "file" | "none" | "all" | "instant")
        }
        (_, Value::Number(number)) => matches!(number.as_i64(), Some(0 | -1)),
        (_, Value::Object(members)) => members.is_empty(),
        (_, Value::Array(list)) => list.is_empty(),
        _ => value.is_null() || *value == false || *value == "",
    }
}

fn duration_text(value: &Value) -> Value {
    match value {
        Value::Array(list) => list.iter().map(duration_text).collect(),
        _ => value.as_i64().map_or_else(|| value.clone(), |nanos| format_duration(Nanos(nanos)).into()),
    }
}
