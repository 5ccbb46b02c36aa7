//! The configurations that a bus gives its streams. `levee apply` and `levee export` predict them with the same functions.

use std::collections::BTreeMap;

use levee_events::Invalid;
use levee_events::resource::{AttemptLimits, Bus};
use levee_protocol::api::StreamConfig;
pub(crate) use levee_protocol::graph::attempts_stream as attempts_name;
use levee_protocol::subject::is_subset;
use levee_protocol::time::Nanos;
use serde_json::json;

/// The key in a stream's metadata whose value is the bus that created the stream. It is stored.
pub const MARK: &str = levee_protocol::api::confirmation::BUS_MARK;

/// The bus's own stream when it is created, before [`adjust`].
#[must_use]
pub fn events(name: &str, bus: &Bus, num_replicas: i32) -> StreamConfig {
    StreamConfig {
        name: bus.stream.clone(),
        num_replicas,
        allow_direct: true,
        metadata: mark(name),
        ..StreamConfig::default()
    }
}

/// Gives the bus's own stream the settings that the bus has. Others stay as an operator set them. `former` is the bus before
/// this change.
pub fn adjust(config: &mut StreamConfig, bus: &Bus, former: Option<&Bus>) {
    let (own, former) = (bus.template.filter(), former.map(|former| former.template.filter()));
    config.subjects.retain(|subject| *subject != own && Some(subject) != former.as_ref());
    config.subjects.insert(0, own);
    config.max_age = max_age(bus);
    config.allow_atomic = true;
    if let Some(replicas) = bus.spec.replicas {
        config.num_replicas = replicas.get().into();
    }
    if config.max_age > Nanos::ZERO {
        config.duplicate_window = config.duplicate_window.min(config.max_age);
    }
}

/// The `max_age` of the bus's own stream.
#[must_use]
pub fn max_age(bus: &Bus) -> Nanos {
    Nanos(bus.max_age.map_or(0, |age| i64::try_from(age.as_nanos()).unwrap_or(i64::MAX)))
}

/// Checks that a bus can use a stream that is not its own.
pub fn check_existing(bus: &Bus, config: &StreamConfig) -> Result<(), Invalid> {
    let filter = bus.template.filter();
    if !config.subjects.iter().any(|captured| is_subset(filter.as_bytes(), captured.as_bytes())) {
        return Err(Invalid::at(
            "subject",
            format_args!("the stream captures {}, which does not cover {filter:?}", json!(config.subjects)),
        ));
    }
    if config.no_ack {
        return Err(Invalid::at(
            "stream",
            "the stream has no_ack, so the gateway could not tell that an event is stored",
        ));
    }
    Ok(())
}

/// Checks a change of a bus. The consumers of triggers depend on the stream and on the subjects.
pub fn check_change(old: &Bus, new: &Bus, triggers: usize) -> Result<(), Invalid> {
    if old.spec.stream != new.spec.stream {
        return Err(Invalid::at("stream", "the stream of a bus can not be changed"));
    }
    if old.template.filter() != new.template.filter() && triggers > 0 {
        return Err(Invalid::at("subject", "its fixed start can not be changed while the bus has triggers"));
    }
    Ok(())
}

/// The dead-letter stream when it is created. It has no limits.
#[must_use]
pub fn dead_letters(name: &str, bus: &Bus, num_replicas: i32) -> StreamConfig {
    StreamConfig {
        name: bus.dead_letter_stream.clone(),
        subjects: vec![dead_letter_filter(bus)],
        num_replicas,
        metadata: mark(name),
        ..StreamConfig::default()
    }
}

/// The stream of attempts when it is created.
#[must_use]
pub fn attempts(name: &str, limits: &AttemptLimits, num_replicas: i32) -> StreamConfig {
    StreamConfig {
        name: attempts_name(name),
        subjects: vec![attempts_subject(name, "*")],
        max_age: Nanos(i64::try_from(limits.max_age().as_nanos()).unwrap_or(i64::MAX)),
        max_bytes: limits.max_bytes(),
        num_replicas,
        metadata: mark(name),
        ..StreamConfig::default()
    }
}

pub(crate) fn attempts_subject(bus: &str, bucket: impl std::fmt::Display) -> String {
    format!("attempts.{bus}.{bucket}")
}

pub(crate) fn dead_letter_filter(bus: &Bus) -> String {
    format!("{}.*", bus.dead_letter_prefix)
}

fn mark(bus: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(MARK.to_owned(), bus.to_owned())])
}
