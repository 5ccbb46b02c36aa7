//! A schedule: an event that a bus gets at set times.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use levee_protocol::api::schedule::{Schedule as Times, canonical};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::event::CONTENT_TYPE;
use crate::json::convert;
use crate::{Event, Invalid};

/// A schedule of a bus.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// Cron with five fields, or with seconds first; or `@every 1m`, `@daily` and the like.
    pub schedule: String,
    /// An IANA name. By default UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    #[serde(rename = "type")]
    kind: String,
    source: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_base64: Option<String>,
}

impl Schedule {
    /// Validates a schedule, and gives it its canonical form.
    pub fn parse(spec: &Value) -> Result<Self, Invalid> {
        let schedule: Self = convert(spec)?;
        let event = schedule.event("id")?;
        if schedule.time_zone.as_ref().is_some_and(|zone| !zone.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err(Invalid::at("time_zone", "expected a name such as Europe/Berlin"));
        }
        let pattern = canonical(&schedule.schedule);
        for (key, zone) in [("schedule", None), ("time_zone", schedule.time_zone.as_deref())] {
            Times::parse(&pattern, zone).map_err(|error| Invalid::at(key, error))?;
        }
        Ok(Self::of(pattern, schedule.time_zone, &event))
    }

    /// The subject that permissions name. Release 0.5 stored the schedule as a message on it.
    #[must_use]
    pub fn subject(bus: &str, name: &str) -> String {
        format!("schedules.{bus}.{name}")
    }

    /// When it is due.
    pub fn times(&self) -> Result<Times, Invalid> {
        Times::parse(&self.schedule, self.time_zone.as_deref())
            .map_err(|error| Invalid::at("schedule", error))
    }

    /// The schedule that publishes such events.
    #[must_use]
    pub fn of(schedule: String, time_zone: Option<String>, event: &Event) -> Self {
        let data = std::str::from_utf8(&event.data).ok();
        Self {
            schedule,
            time_zone,
            kind: event.kind().to_owned(),
            source: event.source().to_owned(),
            content_type: event.get(CONTENT_TYPE).map(str::to_owned),
            data: data.filter(|data| !data.is_empty()).map(str::to_owned),
            data_base64: data.is_none().then(|| STANDARD.encode(&event.data)),
        }
    }

    /// One of its events.
    pub fn event(&self, id: &str) -> Result<Event, Invalid> {
        let data = match (&self.data, &self.data_base64) {
            (data, None) => data.clone().unwrap_or_default().into(),
            (None, Some(text)) => {
                Bytes::from(STANDARD.decode(text).map_err(|error| Invalid::at("data_base64", error))?)
            }
            (Some(_), Some(_)) => {
                return Err(Invalid::at("data_base64", "a schedule has either data or data_base64"));
            }
        };
        let mut event = Event::new(id, &self.source, &self.kind, data)?;
        self.content_type.iter().try_for_each(|content_type| event.add(CONTENT_TYPE, content_type))?;
        Ok(event)
    }
}
