//! The records of creates and updates, with the settings that differ.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::audit::Change;
use levee_protocol::api::duration_text::format_duration;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{ConsumerConfig, StreamConfig};
use levee_protocol::ids::ConsumerName;
use levee_protocol::time::Nanos;
use levee_raft::ProposeError;
use serde::Serialize;
use serde_json::{Value, json};

use super::{STREAM_RESTORE, outcome_unknown};
use crate::api::context::Context;

/// The settings that are nanoseconds.
const DURATIONS: [&str; 8] = [
    "max_age",
    "duplicate_window",
    "subject_delete_marker_ttl",
    "ack_wait",
    "idle_heartbeat",
    "inactive_threshold",
    "max_expires",
    "priority_timeout",
];

/// Records that the request has created or updated its stream. After a `failure` it may have, and `new` is what it has asked for.
pub(in crate::api) fn stream(
    cx: &Context<'_>,
    old: Option<&StreamConfig>,
    new: &StreamConfig,
    failure: Option<&ProposeError>,
) {
    let action = match old {
        Some(_) => "stream.update",
        None if cx.request.endpoint == Endpoint::StreamRestore => STREAM_RESTORE,
        None => "stream.create",
    };
    let detail = match old {
        Some(old) => Some(differences(&old.shown(), &new.shown())),
        None => new.restoring_from().map(|backup| format!("for the restore of backup {backup}")),
    };
    record(cx, Change::new(action, cx.request.stream), detail, failure);
}

/// Records that the request has created or updated a durable consumer. After a `failure` it may have.
pub(in crate::api) fn consumer(
    cx: &Context<'_>,
    name: &ConsumerName,
    old: Option<&ConsumerConfig>,
    new: &ConsumerConfig,
    failure: Option<&ProposeError>,
) {
    let action = if old.is_some() { "consumer.update" } else { "consumer.create" };
    let change = Change { name: name.to_string(), ..Change::new(action, cx.request.stream) };
    // Only the stream completes a requested configuration, which until then differs in more than the request would change.
    let detail = old.filter(|_| failure.is_none()).map(|old| differences(old, new));
    record(cx, change, detail, failure);
}

/// The `detail` of an update is its differences, and it gets no record if there are none.
fn record(cx: &Context<'_>, change: Change, detail: Option<String>, failure: Option<&ProposeError>) {
    if detail.as_deref() == Some("") {
        return;
    }
    let mut detail = detail.unwrap_or_default();
    if let Some(failure) = failure {
        detail = outcome_unknown(failure, &detail);
    }
    super::record(cx, cx.account, Change { detail, ..change });
}

/// Such as `max_age: 24h -> 1h, description`. Free text may hold a secret, so it is only named.
fn differences<T: Serialize>(old: &T, new: &T) -> String {
    let (old, new) = (settings(old), settings(new));
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let describe = |name: &String| {
        if name == "description" || name.starts_with("metadata.") {
            return name.clone();
        }
        let [old, new] = [&old, &new].map(|settings| match settings.get(name) {
            None => "none".to_owned(),
            Some(Value::String(text)) => text.clone(),
            Some(value) => match value.as_i64().filter(|_| DURATIONS.contains(&name.as_str())) {
                Some(nanos) => format_duration(Nanos(nanos)),
                None => value.to_string(),
            },
        });
        format!("{name}: {old} -> {new}")
    };
    let changed = names.into_iter().filter(|name| old.get(*name) != new.get(*name));
    changed.map(describe).collect::<Vec<_>>().join(", ")
}

/// A configuration's fields and metadata, without the keys that the server keeps there.
fn settings(config: &impl Serialize) -> BTreeMap<String, Value> {
    let Value::Object(fields) = json!(config) else { return BTreeMap::new() };
    let mut settings: BTreeMap<String, Value> = fields.into_iter().collect();
    if let Some(Value::Object(metadata)) = settings.remove("metadata") {
        for (key, value) in metadata {
            if key.starts_with("levee.") {
                settings.insert(key, value);
            } else if !key.starts_with("_nats.") && !key.starts_with("_levee.") {
                settings.insert(format!("metadata.{key}"), value);
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_show_their_values_and_free_text_does_not() {
        let old = StreamConfig { max_msgs: 5, max_age: Nanos::from_secs(90), ..StreamConfig::default() };
        let metadata = [("token", "secret"), ("levee.compression", "zstd"), ("_nats.ver", "2")];
        let new = StreamConfig {
            max_msgs: 1,
            max_age: Nanos::from_secs(30),
            description: "secret".to_owned(),
            metadata: metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..old.clone()
        };

        assert_eq!(
            differences(&old, &new),
            "description, levee.compression: none -> zstd, max_age: 1m30s -> 30s, max_msgs: 5 -> 1, metadata.token"
        );
        assert_eq!(differences(&new, &new), "");
    }
}
