//! The JSON of the `nats` CLI: a stream's configuration as `nats stream add --config` takes it, and the output of `nats stream info`
//! and `nats consumer info` with `--json`.

use anyhow::{Context as _, bail};
use levee_protocol::api::{ConsumerConfig, StreamConfig};
use serde_json::{Map, Value};

use super::file::{Described, SECTIONS};
use super::jetstream::{DURATIONS, is_set_by_server};
use super::spelling::fields;
use super::{Target, options, units};

/// The stream or consumer that a document describes, with its settings as a file has them. `None` if it is no such document.
pub(super) fn translate(document: &Described) -> anyhow::Result<Option<(Target, Described)>> {
    let Described { spec, origin } = document;
    let (config, origin) = match spec.get("config") {
        _ if SECTIONS.iter().any(|section| spec.get(section).is_some()) => return Ok(None),
        Some(config) => (config, origin.child("config")),
        None => (spec, origin.clone()),
    };
    let Some(mut settings) = config.as_object().cloned() else { return Ok(None) };
    let (of_streams, of_consumers) = (fields::<StreamConfig>(), fields::<ConsumerConfig>());
    let keys = || settings.keys().map(String::as_str);
    let is_consumer = keys().any(|key| of_consumers.contains(&key) && !of_streams.contains(&key));
    if !is_consumer && !keys().any(|key| of_streams.contains(&key)) {
        return Ok(None);
    }
    let name =
        ["durable_name", "name"].iter().find_map(|key| config[key].as_str().filter(|name| !name.is_empty()));
    let name = name.with_context(|| format!("{origin}: this configuration needs a \"name\""))?.to_owned();
    let target = match spec["stream_name"].as_str() {
        Some(stream) => Target::Consumer { stream: stream.to_owned(), name },
        None if is_consumer => bail!(
            "{origin}: consumer {name:?} does not name its stream; write {{\"stream_name\": \"STREAM\", \"config\": ...}} around it, \
             as `nats consumer info --json` does"
        ),
        None => Target::Stream(name),
    };
    remove_server_metadata(&mut settings);
    if settings.contains_key("metadata") {
        settings.insert(options::MERGED_KEY.to_owned(), true.into());
    }
    write_units(&mut settings);
    Ok(Some((target, Described { spec: settings.into(), origin })))
}

/// Metadata that is left empty counts as omitted.
fn remove_server_metadata(settings: &mut Map<String, Value>) {
    let Some(Value::Object(metadata)) = settings.get_mut("metadata") else { return };
    metadata.retain(|key, _| !is_set_by_server(key));
    if metadata.is_empty() {
        settings.shift_remove("metadata");
    }
}

/// Numbers are nanoseconds here. `max_age` keeps the rule of other files, because a week in milliseconds would remove all messages.
fn write_units(settings: &mut Map<String, Value>) {
    for (key, value) in settings {
        match (key.as_str(), value) {
            ("consumer_limits", Value::Object(limits)) => write_units(limits),
            (key, value) if key != "max_age" && DURATIONS.contains(&key) && !units::is_no_limit(value) => {
                *value = units::duration_text(value);
            }
            _ => {}
        }
    }
}
