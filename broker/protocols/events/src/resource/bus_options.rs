//! The settings that a bus has besides those of [`BusSpec`], which is released and cannot grow.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::{Bus, BusSpec, field};
use crate::Invalid;
use crate::delivery::parse_duration;
use crate::json::convert;

/// The fields of [`BusOptions`].
const KEYS: &[&str] = &["attempts", "bindings"];
const ATTEMPTS_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
const ATTEMPTS_BYTES: i64 = 64 << 20;
const ATTEMPTS_BYTES_MIN: i64 = 1 << 20;

/// The settings of a bus that need feature level 6.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BusOptions {
    /// Records the attempts of its triggers in the stream `ATTEMPTS_<bus>`.
    pub attempts: Option<AttemptLimits>,
    /// Reads the messages of MQTT, Kafka and NATS clients by their protocols' CloudEvents bindings, with their keys and headers.
    #[serde(default)]
    pub bindings: bool,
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

impl BusOptions {
    /// Reads the JSON of a bus.
    pub fn split(spec: &Value) -> Result<(BusSpec, Self), Invalid> {
        let (mut rest, mut own) = (spec.clone(), Map::new());
        if let Some(members) = rest.as_object_mut() {
            own.extend(KEYS.iter().filter_map(|key| members.remove_entry(*key)));
        }
        let options: Self = convert(&own.into())?;
        field("attempts", options.attempts.as_ref(), AttemptLimits::check)?;
        let spec = convert(&rest).map_err(|mut error| {
            if error.detail.starts_with("unknown field") && error.pointer.rfind('/') == Some(0) {
                error.detail.extend(KEYS.iter().flat_map(|key| [", `", *key, "`"]));
            }
            error
        })?;
        Ok((spec, options))
    }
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

impl Bus {
    /// Like [`Self::deferred`], for JSON that may also have [`BusOptions`].
    pub fn from_json(name: &str, spec: &Value) -> Result<Self, Invalid> {
        Self::deferred(name, BusOptions::split(spec)?.0)
    }
}
