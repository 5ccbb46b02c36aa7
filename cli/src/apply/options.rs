//! `options:` in a file. Like `levee option set`, it leaves the other options alone.

use levee_events::Invalid;
use levee_protocol::api::envelope::metadata_value;
use levee_protocol::api::kept_options::{self, Metadata};
use levee_protocol::api::options::Scope;
use serde_json::{Value, json};

use super::Target;
use crate::option;

pub(super) const KEY: &str = "options";
/// Marks the settings that come from the JSON of the `nats` CLI. Their `metadata` is merged with the stored options, as the server
/// does it for that CLI.
pub(super) const MERGED_KEY: &str = "(merged metadata)";

/// The metadata that a target's options stand for.
pub(super) fn read(target: &Target, spec: &Value) -> Result<Metadata, Invalid> {
    if !spec[KEY].is_object() && !spec[KEY].is_null() {
        return Err(Invalid::at(KEY, "expected a mapping, such as {compression: zstd}"));
    }
    let (scope, mut options) = (scope(target), Metadata::new());
    let (other, owners) = match scope {
        Scope::Stream => (Scope::Consumer, "consumers"),
        Scope::Consumer => (Scope::Stream, "streams"),
    };
    for (name, value) in spec[KEY].as_object().into_iter().flatten() {
        let (key, invalid) = (option::key_of(name), |why: &str| Invalid::at(name, why).within(KEY));
        if scope.find(&key).is_none() && other.find(&key).is_some() {
            return Err(invalid(&format!("it is an option of {owners}")));
        }
        let value = text(value).ok_or_else(|| invalid("expected text, an integer, a boolean or a list"))?;
        let (_, value) = option::parse(scope, name, &value).map_err(|error| invalid(&error.to_string()))?;
        if !spec["metadata"][&key].is_null() || options.insert(key, value).is_some() {
            return Err(invalid("it is set twice"));
        }
    }
    Ok(options)
}

/// Adds the stored options that a configuration's metadata omits, by the server's rule.
pub(super) fn keep(config: &mut Value, stored: &Metadata) {
    let mut metadata = metadata_of(config);
    kept_options::merge(&mut metadata, stored);
    config["metadata"] = json!(metadata);
}

/// It is empty if the configuration has none.
pub(super) fn metadata_of(config: &Value) -> Metadata {
    serde_json::from_value(config["metadata"].clone()).unwrap_or_default()
}

/// Adds options to a configuration.
pub(super) fn set(config: &mut Value, options: Metadata) {
    for (key, value) in options {
        config["metadata"][key] = value.into();
    }
}

fn scope(target: &Target) -> Scope {
    if matches!(target, Target::Consumer { .. }) { Scope::Consumer } else { Scope::Stream }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::Null => Some(String::new()),
        Value::Array(list) => Some(list.iter().map(text).collect::<Option<Vec<_>>>()?.join(",")),
        _ => metadata_value(value.clone()).as_str().map(str::to_owned),
    }
}
