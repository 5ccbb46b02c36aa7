//! A bus: a stream, and the rules for the events that enter it.

use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::StreamName;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::field;
use crate::delivery::{make_storable, parse_duration};
use crate::json::convert;
use crate::template::Template;
use crate::transform::Transform;
use crate::{Event, Invalid};

const ATTEMPTS_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
const ATTEMPTS_BYTES: i64 = 64 << 20;
const ATTEMPTS_BYTES_MIN: i64 = 1 << 20;

/// A bus. Every field is optional.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BusSpec {
    /// An existing stream. By default the bus creates `BUS_<bus>`.
    pub stream: Option<String>,
    /// The replicas of the stream that the bus creates: by default 3 where the cluster has that many servers, else 1.
    #[schema(value_type = Option<u8>, minimum = 1)]
    pub replicas: Option<NonZeroU8>,
    /// How long that stream keeps events, such as `7d`. By default for ever.
    pub max_age: Option<String>,
    /// The template of an event's subject. By default `bus.<bus>.{type}`.
    pub subject: Option<String>,
    /// Makes events of requests that are none.
    pub wrap_raw: Option<WrapRaw>,
    /// Limits ingest on each server.
    pub rate_limit: Option<RateLimit>,
    /// What schema violations lead to.
    #[serde(default)]
    pub schema_mode: SchemaMode,
    /// A jq program that is applied to each event before it is stored.
    pub transform: Option<String>,
    /// Records the attempts of its triggers in the stream `ATTEMPTS_<bus>`.
    pub attempts: Option<AttemptLimits>,
    /// Reads the messages of MQTT, Kafka and NATS clients by their protocols' CloudEvents bindings, with their keys and headers.
    #[serde(default)]
    pub bindings: bool,
}

impl BusSpec {
    /// The JSON pointers of its durations.
    pub const DURATIONS: [&str; 2] = ["/max_age", "/attempts/max_age"];

    /// Gives the durations in a bus's document their stored form.
    pub fn make_storable(document: &mut Value) {
        make_storable(document, &Self::DURATIONS);
    }
}

/// The limits of the stream of attempts.
#[derive(Clone, Debug, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttemptLimits {
    /// By default `7d`.
    max_age: Option<String>,
    /// By default 64 MiB, and at least 1 MiB.
    max_bytes: Option<i64>,
}

impl AttemptLimits {
    /// How long an attempt is kept.
    #[must_use]
    pub fn max_age(&self) -> Duration {
        self.max_age.as_deref().and_then(|text| parse_duration(text).ok()).unwrap_or(ATTEMPTS_AGE)
    }

    /// The size at which the oldest attempts are removed.
    #[must_use]
    pub fn max_bytes(&self) -> i64 {
        self.max_bytes.unwrap_or(ATTEMPTS_BYTES)
    }

    fn check(&self) -> Result<(), Invalid> {
        if self.max_bytes() < ATTEMPTS_BYTES_MIN {
            return Err(Invalid::at("max_bytes", format_args!("expected at least {ATTEMPTS_BYTES_MIN}")));
        }
        field("max_age", self.max_age.as_deref(), parse_duration).map(drop)
    }
}

/// The attributes of the events that wrap raw requests.
#[derive(Clone, Debug, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WrapRaw {
    /// Their type.
    #[serde(rename = "type")]
    pub kind: String,
    /// Their source.
    pub source: String,
}

/// Token buckets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The sustained rate of events.
    #[schema(value_type = Option<u32>, minimum = 1)]
    pub events_per_second: Option<NonZeroU32>,
    /// The sustained rate of request bodies.
    #[schema(value_type = Option<u32>, minimum = 1)]
    pub bytes_per_second: Option<NonZeroU32>,
    /// The events that may arrive at once. By default those of one second.
    #[schema(value_type = Option<u32>, minimum = 1)]
    pub burst: Option<NonZeroU32>,
}

/// What a bus does about the schemas of its event types.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SchemaMode {
    /// Nothing.
    #[default]
    Off,
    /// It counts and logs violations.
    Warn,
    /// It refuses violations.
    Enforce,
    /// It also refuses types that are not registered.
    Strict,
}

/// A validated bus.
#[derive(Debug)]
pub struct Bus {
    /// As it was written.
    pub spec: BusSpec,
    /// The stream of its events.
    pub stream: String,
    /// The stream of its triggers' dead letters.
    pub dead_letter_stream: String,
    /// The first tokens of their subjects. The trigger's name follows.
    pub dead_letter_prefix: String,
    /// The subject of its events.
    pub template: Template,
    /// How long its own stream keeps events.
    pub max_age: Option<Duration>,
    /// Its transform.
    pub transform: Option<Transform>,
}

impl Bus {
    /// Validates a bus.
    pub fn new(name: &str, spec: BusSpec) -> Result<Self, Invalid> {
        let bus = Self::deferred(name, spec)?;
        field("transform", bus.transform.as_ref(), Transform::check)?;
        Ok(bus)
    }

    /// Like [`Self::deferred`], for the JSON of a bus.
    pub fn from_json(name: &str, spec: &Value) -> Result<Self, Invalid> {
        Self::deferred(name, convert(spec)?)
    }

    /// Validates a bus without compiling its transform.
    pub(crate) fn deferred(name: &str, spec: BusSpec) -> Result<Self, Invalid> {
        field("attempts", spec.attempts.as_ref(), AttemptLimits::check)?;
        field("stream", spec.stream.as_deref(), |stream| StreamName::parse(stream).map_err(Invalid::new))?;
        let own_settings = [("replicas", spec.replicas.is_some()), ("max_age", spec.max_age.is_some())];
        if let Some((setting, _)) = own_settings.iter().find(|(_, is_set)| *is_set && spec.stream.is_some()) {
            return Err(Invalid::at(
                setting,
                "a bus does not change an existing stream; edit the stream instead",
            ));
        }
        field("wrap_raw", spec.wrap_raw.as_ref(), |wrap| {
            Event::new("id", &wrap.source, &wrap.kind, Bytes::new())
        })?;
        if spec.rate_limit.is_some_and(|limit| limit.burst.is_some() && limit.events_per_second.is_none()) {
            return Err(Invalid::at("burst", "a burst needs events_per_second").within("rate_limit"));
        }
        let subject = spec.subject.clone().unwrap_or_else(|| format!("bus.{name}.{{type}}"));
        Ok(Self {
            stream: spec.stream.clone().unwrap_or_else(|| format!("BUS_{name}")),
            dead_letter_stream: format!("DEAD_{name}"),
            dead_letter_prefix: format!("dead.{name}"),
            template: Template::parse(&subject).map_err(|error| error.within("subject"))?,
            max_age: field("max_age", spec.max_age.as_deref(), parse_duration)?,
            transform: field("transform", spec.transform.as_deref(), Transform::deferred)?,
            spec,
        })
    }

    /// Whether it has a transform or checks schemas.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.transform.is_some() || self.spec.schema_mode != SchemaMode::Off
    }

    /// The type and source of the events that wrap raw messages, if the bus sets them.
    #[must_use]
    pub fn wrap_as(&self) -> Option<(&str, &str)> {
        self.spec.wrap_raw.as_ref().map(|wrap| (wrap.kind.as_str(), wrap.source.as_str()))
    }
}
