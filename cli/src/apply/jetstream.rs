//! Streams, consumers, buckets and object stores in a file. Their settings are those of the JetStream API, with durations and
//! sizes as text. A setting that the file leaves out keeps its value.

use anyhow::bail;
use levee_client::Client;
use levee_events::Invalid;
use levee_protocol::api::backup::RESTORING_KEY;
use levee_protocol::api::consumer_span::MISSING_KEY;
use levee_protocol::api::envelope::metadata_value;
use levee_protocol::api::kept_options;
use levee_protocol::api::site::{ORIGIN_LOSS_KEY, STANDBY_KEY};
use levee_protocol::api::stream_check::DUPLICATE_WINDOW_DEFAULT;
use levee_protocol::api::{
    AckPolicy, Adjust, ApiError, Compression, ConsumerConfig, ConsumerLimits, DeliverPolicy, DiscardPolicy,
    PersistMode, Placement, PriorityPolicy, ReplayPolicy, Republish, RetentionPolicy, ServerLimits,
    StorageType, StreamConfig, StreamSource, Strictness, SubjectTransform, code, consumer_check,
    parse_request, validate_update,
};
use levee_protocol::ids::{ConsumerName, StreamName};
use levee_protocol::spelling::advice;
use levee_protocol::topic::BORN_KEY;
use serde_json::{Map, Value, json};

use super::spelling::fields;
use super::{Target, options, units};

/// The settings that are nanoseconds in the API. `backoff` is a list of them.
pub(super) const DURATIONS: [&str; 9] = [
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
/// Those that are limits, which 0 turns off.
const TIME_LIMITS: [&str; 3] = ["max_age", "inactive_threshold", "max_expires"];
const SIZES: [&str; 2] = ["max_bytes", "max_msg_size"];
/// The settings that take one of a few words.
const CHOICES: [(&str, &[&str]); 9] = [
    ("retention", RetentionPolicy::WORDS),
    ("discard", DiscardPolicy::WORDS),
    ("storage", StorageType::WORDS),
    ("compression", Compression::WORDS),
    ("persist_mode", PersistMode::WORDS),
    ("deliver_policy", DeliverPolicy::WORDS),
    ("ack_policy", AckPolicy::WORDS),
    ("replay_policy", ReplayPolicy::WORDS),
    ("priority_policy", PriorityPolicy::WORDS),
];
/// A bucket's history. Client libraries refuse to open a bucket in which it is below 1.
const HISTORY: &str = "max_msgs_per_subject";
/// The settings of a bucket, and those of its stream that they stand for.
const BUCKET: [(&str, &str); 12] = [
    ("description", "description"),
    ("history", HISTORY),
    ("ttl", "max_age"),
    ("limit_marker_ttl", "subject_delete_marker_ttl"),
    ("max_bytes", "max_bytes"),
    ("max_value_size", "max_msg_size"),
    ("storage", "storage"),
    ("replicas", "num_replicas"),
    ("compression", "compression"),
    ("placement", "placement"),
    ("metadata", "metadata"),
    ("duplicate_window", "duplicate_window"),
];
/// Those that an object store lacks. A limit or a marker would break its objects.
const ONLY_OF_BUCKETS: [&str; 3] = ["history", "max_value_size", "limit_marker_ttl"];
/// The metadata that the server gives a standby. Without it, the stream would become an ordinary mirror.
const OF_STANDBYS: [&str; 3] = [STANDBY_KEY, ORIGIN_LOSS_KEY, RESTORING_KEY];

/// The API's form of the settings in a file. Its options are only checked.
pub(super) fn settings(target: &Target, spec: &Value) -> Result<Map<String, Value>, Invalid> {
    match target {
        Target::Consumer { name, .. } => ConsumerName::parse(name).map(drop).map_err(Invalid::new)?,
        _ => StreamName::parse(&stream_of(target)).map(drop).map_err(Invalid::new)?,
    }
    options::read(target, spec)?;
    let mut settings = Map::new();
    let is_setting = |key: &str| key != options::KEY && key != options::MERGED_KEY;
    for (key, value) in spec.as_object().into_iter().flatten().filter(|(key, _)| is_setting(key)) {
        let name = api_name(target, key)?;
        let value = api_value(name, value).map_err(|error| error.within(key))?;
        check_type(target, name, &value).map_err(|error| Invalid::at(key, error))?;
        if matches!(target, Target::Bucket(_)) && name == HISTORY {
            check_history_value(&value).map_err(|error| error.within(key))?;
        }
        if settings.insert(name.to_owned(), value.clone()).is_some_and(|earlier| earlier != value) {
            return Err(Invalid::at(key, "it is set twice, differently"));
        }
    }
    Ok(settings)
}

fn api_name(target: &Target, key: &str) -> Result<&'static str, Invalid> {
    let same = |names: &'static [&'static str]| names.iter().map(|name| (*name, *name));
    let replicas = ("replicas", "num_replicas");
    let names: Vec<(&'static str, &'static str)> = match target {
        Target::Bucket(_) => BUCKET.to_vec(),
        Target::ObjectStore(_) => {
            BUCKET.into_iter().filter(|(own, _)| !ONLY_OF_BUCKETS.contains(own)).collect()
        }
        Target::Consumer { .. } => same(fields::<ConsumerConfig>()).chain([replicas]).collect(),
        _ => same(fields::<StreamConfig>()).chain(same(&["pedantic"])).chain([replicas]).collect(),
    };
    // The server ignores the case of keys.
    names.iter().find(|(own, _)| own.eq_ignore_ascii_case(key)).map(|(_, name)| *name).ok_or_else(|| {
        let children = matches!(target, Target::Stream(_)).then_some("consumers");
        let known: Vec<&str> =
            names.iter().map(|(own, _)| *own).chain([options::KEY]).chain(children).collect();
        Invalid::at(key, format_args!("unknown setting{}", advice(key, &known)))
    })
}

fn api_value(name: &str, value: &Value) -> Result<Value, Invalid> {
    let known = match name {
        _ if TIME_LIMITS.contains(&name) && units::is_no_limit(value) => return Ok(0.into()),
        _ if DURATIONS.contains(&name) => return units::nanoseconds(value),
        _ if SIZES.contains(&name) => return units::bytes(value),
        "metadata" => return metadata(value),
        // As in the client libraries' settings of a bucket.
        "compression" if value.is_boolean() => {
            return Ok(json!(if *value == true { Compression::S2 } else { Compression::None }));
        }
        "consumer_limits" => fields::<ConsumerLimits>(),
        "mirror" | "sources" => fields::<StreamSource>(),
        "placement" => fields::<Placement>(),
        "republish" => fields::<Republish>(),
        "subject_transform" | "subject_transforms" => fields::<SubjectTransform>(),
        _ => return Ok(value.clone()),
    };
    let member = |(key, value): (&String, &Value)| -> Result<(String, Value), Invalid> {
        let name = known.iter().find(|name| name.eq_ignore_ascii_case(key));
        let name =
            name.ok_or_else(|| Invalid::at(key, format_args!("unknown setting{}", advice(key, known))))?;
        Ok(((*name).to_owned(), api_value(name, value).map_err(|error| error.within(key))?))
    };
    match value {
        Value::Object(members) => members.iter().map(member).collect(),
        Value::Array(list) => list
            .iter()
            .enumerate()
            .map(|(at, one)| api_value(name, one).map_err(|error| error.within(at)))
            .collect(),
        other => Ok(other.clone()),
    }
}

fn metadata(value: &Value) -> Result<Value, Invalid> {
    let Value::Object(entries) = value else { return Ok(value.clone()) };
    let entry = |(key, value): (&String, &Value)| match metadata_value(value.clone()) {
        text @ Value::String(_) => Ok((key.clone(), text)),
        _ => Err(Invalid::at(key, "expected text, an integer or a boolean; write the value in quotes")),
    };
    entries.iter().map(entry).collect()
}

/// The plan would refuse a wrong type too, but without the line of the setting.
fn check_type(target: &Target, name: &str, value: &Value) -> Result<(), String> {
    let parsed = match target {
        _ if value.is_null() => Ok(()),
        Target::Consumer { .. } => serde_json::from_value::<ConsumerConfig>(json!({name: value})).map(drop),
        _ => serde_json::from_value::<StreamConfig>(json!({name: value})).map(drop),
    };
    parsed.map_err(|error| match CHOICES.iter().find(|(own, _)| *own == name) {
        Some((_, words)) => {
            let more = if name == "compression" {
                ", true, false; zstd is set with `options: {compression: zstd}`"
            } else {
                ""
            };
            format!("unknown value {value}; expected one of {}{more}", words.join(", "))
        }
        None => with_plain_types(&error.to_string()),
    })
}

/// Replaces the name of a Rust type at the end of serde's error.
fn with_plain_types(error: &str) -> String {
    let Some((found, expected)) = error.rsplit_once(", expected ") else { return error.to_owned() };
    let expected = match expected {
        "i32" => "an integer below 2147483648",
        "i64" => "an integer",
        "u32" | "u64" => "an integer of 0 or more",
        "a boolean" => "true or false",
        "a sequence" => "a list, such as [a, b]",
        other => other,
    };
    format!("{found}, expected {expected}")
}

pub(super) fn stream_of(target: &Target) -> String {
    match target {
        Target::Bucket(name) => format!("KV_{name}"),
        Target::ObjectStore(name) => format!("OBJ_{name}"),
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
        Target::ObjectStore(name) => json!({
            "name": stream_of(target), "subjects": [format!("$O.{name}.C.>"), format!("$O.{name}.M.>")], "discard": "new",
            "allow_rollup_hdrs": true, "allow_direct": true,
        }),
        _ => json!({"name": stream_of(target)}),
    }
}

/// The configuration to request: the existing one with the file's settings.
pub(super) fn merged(target: &Target, spec: &Value, existing: Option<Value>) -> Result<Value, Invalid> {
    let (mut config, settings) = (existing.unwrap_or_else(|| initial(target)), settings(target, spec)?);
    check_history(&config, &settings).map_err(|error| error.within(HISTORY))?;
    let sets_window = settings.contains_key("duplicate_window");
    let (subjects, stored) = (config["subjects"].clone(), options::metadata_of(&config));
    let mut role = config["metadata"].as_object().cloned().unwrap_or_default();
    role.retain(|key, _| OF_STANDBYS.contains(&key.as_str()) || key.starts_with("_levee."));
    for (name, value) in settings {
        config[name] = value;
    }
    check_subjects(&subjects, &config)?;
    if !config["mirror"].is_null() {
        for (key, value) in role {
            if config["metadata"][&key].is_null() {
                config["metadata"][key] = value;
            }
        }
    }
    if spec[options::MERGED_KEY] == true {
        options::keep(&mut config, &stored);
    }
    options::set(&mut config, options::read(target, spec)?);
    let max_age = config["max_age"].as_i64().filter(|max_age| *max_age > 0);
    if max_age.is_some() && config["duplicate_window"].as_i64() > max_age && !sets_window {
        config["duplicate_window"] = max_age.into();
    }
    Ok(config)
}

/// A file can also change a bucket as the stream that it is.
fn check_history(config: &Value, settings: &Map<String, Value>) -> Result<(), Invalid> {
    let is_bucket = config["name"].as_str().is_some_and(|name| name.starts_with("KV_"));
    match settings.get(HISTORY) {
        Some(history) if is_bucket && config[HISTORY].as_i64() >= Some(1) => check_history_value(history),
        _ => Ok(()),
    }
}

fn check_history_value(history: &Value) -> Result<(), Invalid> {
    if history.as_i64() >= Some(1) {
        return Ok(());
    }
    Err(Invalid::new(format_args!(
        "expected 1 or more, because clients cannot open a bucket with {history}; 1 keeps only the latest value"
    )))
}

/// The server gives a stream without subjects its own name as one, unless it copies other streams.
fn check_subjects(before: &Value, config: &Value) -> Result<(), Invalid> {
    let copies = !config["mirror"].is_null() || !config["sources"][0].is_null();
    if copies || !config["subjects"][0].is_null() || before[0].is_null() || *before == json!([config["name"]])
    {
        return Ok(());
    }
    let detail = format!(
        "without any, the stream's name would replace {before}; list the subjects, or remove the line"
    );
    Err(Invalid::at("subjects", detail))
}

/// Creates or updates the target. It reads the configuration again, so that it does not undo what others changed since the plan.
pub(super) async fn write(client: &Client, target: &Target, spec: &Value) -> anyhow::Result<()> {
    let is_taken = |error: &levee_client::Error| error.has_code(code::STREAM_NAME_EXISTS);
    match write_once(client, target, spec).await {
        // Another run has just created the stream, so this one updates it.
        Err(error) if error.downcast_ref().is_some_and(is_taken) => write_once(client, target, spec).await,
        written => written,
    }
}

async fn write_once(client: &Client, target: &Target, spec: &Value) -> anyhow::Result<()> {
    let stream = stream_of(target);
    let existing = match target {
        Target::Consumer { name, .. } => client.consumer_config(&stream, name).await?,
        _ => client.stream_config(&stream).await?,
    };
    let mut config = merged(target, spec, existing.clone())?;
    if let Some(existing) = &existing {
        name_removals(&mut config, existing);
    }
    let written = match (target, &existing) {
        (_, Some(existing)) if *existing == config => Ok(()),
        (Target::Consumer { name, .. }, _) => client.put_consumer(&stream, name, &config).await,
        // Only an update can seal a stream.
        (_, None) if config["sealed"] == true => {
            let mut unsealed = config.clone();
            unsealed["sealed"] = false.into();
            client.create_stream(&stream, &unsealed).await?;
            client.update_stream(&stream, &config).await
        }
        (_, None) => client.create_stream(&stream, &config).await,
        (_, Some(_)) => client.update_stream(&stream, &config).await,
    };
    match written {
        Err(error) if error.api().is_some_and(ApiError::is_not_found) => bail!("its stream does not exist"),
        written => Ok(written?),
    }
}

/// A file's metadata replaces all keys, also where the server would keep the options that it omits.
pub(super) fn name_removals(config: &mut Value, existing: &Value) {
    let mut metadata = options::metadata_of(config);
    kept_options::name_removals(&mut metadata, &options::metadata_of(existing));
    if !metadata.is_empty() {
        config["metadata"] = json!(metadata);
    }
}

/// Whether a server that is asked for `requested` has the stream `config`.
pub(super) fn yields(requested: &Value, config: &Value) -> bool {
    let stream = Target::Stream(String::new());
    parse_request::<StreamConfig>(requested.to_string().as_bytes(), Strictness::Lenient).is_ok_and(
        |mut requested| {
            validate_update(&mut requested, &ServerLimits::default(), Adjust::Silently).is_ok()
                && shown(&stream, &json!(requested)) == shown(&stream, config)
        },
    )
}

/// The name and settings of the bucket that a stream is, if they describe the stream completely.
pub(super) fn as_bucket(config: &Value) -> Option<(String, Value)> {
    let name = config["name"].as_str()?.strip_prefix("KV_")?.to_owned();
    let bucket = Target::Bucket(name.clone());
    let settings = shown(&bucket, config);
    yields(&merged(&bucket, &settings, None).ok()?, config).then_some((name, settings))
}

/// A configuration as a file has it: without its name, and without what has the default value.
pub(super) fn shown(target: &Target, config: &Value) -> Value {
    let mut settings = Map::new();
    for (key, value) in config.as_object().into_iter().flatten() {
        let mut value = value.clone();
        if let Some(metadata) = value.as_object_mut().filter(|_| key == "metadata") {
            metadata.retain(|name, _| !is_set_by_server(name));
        }
        if let Some(threshold) = value.get_mut("inactive_threshold").filter(|_| key == "consumer_limits") {
            *threshold = units::duration_text(threshold);
        }
        let name = match (target, key.as_str()) {
            _ if is_default(target, config, key, &value) => continue,
            (Target::Bucket(_) | Target::ObjectStore(_), _) => {
                BUCKET.iter().find(|(_, name)| name == key).map(|(own, _)| *own)
            }
            (_, "name" | "durable_name") => None,
            (_, "num_replicas") => Some("replicas"),
            (_, key) => Some(key),
        };
        let value = if DURATIONS.contains(&key.as_str()) { units::duration_text(&value) } else { value };
        settings.extend(name.map(|name| (name.to_owned(), value)));
    }
    settings.into()
}

/// Whether a key of the metadata describes one server or cluster, and so belongs in no file.
pub(super) fn is_set_by_server(key: &str) -> bool {
    key.starts_with("_nats.") || key == BORN_KEY || key == MISSING_KEY
}

fn is_default(target: &Target, config: &Value, key: &str, value: &Value) -> bool {
    match (key, value) {
        ("max_ack_pending", _) => *value == consumer_check::MAX_ACK_PENDING_DEFAULT,
        ("max_waiting", _) => *value == consumer_check::MAX_WAITING_DEFAULT,
        ("ack_wait", _) => *value == consumer_check::ACK_WAIT_DEFAULT.0,
        ("duplicate_window", _) => {
            // A stream that copies others has no window by default.
            let copies = !config["mirror"].is_null() || !config["sources"][0].is_null();
            let max_age = config["max_age"].as_i64().filter(|max_age| *max_age > 0).unwrap_or(i64::MAX);
            *value == 0 || (!copies && *value == max_age.min(DUPLICATE_WINDOW_DEFAULT.0))
        }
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
