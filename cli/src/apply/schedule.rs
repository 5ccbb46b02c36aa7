//! Events on a timer. Each is a message schedule in its bus's stream, on a subject outside the bus.

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use levee_client::Client;
use levee_events::codec::stored;
use levee_events::event::CONTENT_TYPE;
use levee_events::json::convert;
use levee_events::resource::Bus;
use levee_events::{Event, Invalid};
use levee_protocol::api::{MessageSelector, StoredMessage, StreamInfoRequest, call};
use levee_protocol::wire::headers::HeaderBlock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::gateway;

const PATTERN: &str = "Nats-Schedule";
const TIME_ZONE: &str = "Nats-Schedule-Time-Zone";

/// A schedule as a file has it.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Schedule {
    /// Cron with five fields, or with seconds first; or `@every 1m`, `@daily` and the like.
    schedule: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    time_zone: Option<String>,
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
    pub(super) fn parse(spec: &Value) -> Result<Self, Invalid> {
        let schedule: Self = convert(spec)?;
        let event = schedule.event("id")?;
        let pattern = schedule.schedule.split_whitespace().collect::<Vec<_>>();
        let seconds = if pattern.len() == 5 { "0 " } else { "" };
        if schedule.time_zone.as_ref().is_some_and(|zone| !zone.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err(Invalid::at("time_zone", "expected a name such as Europe/Berlin"));
        }
        let pattern = format!("{seconds}{}", pattern.join(" "));
        for (key, zone) in [("schedule", None), ("time_zone", schedule.time_zone.as_deref())] {
            levee_protocol::api::schedule::Schedule::parse(&pattern, zone)
                .map_err(|error| Invalid::at(key, error))?;
        }
        Ok(Self::of(pattern, schedule.time_zone, &event))
    }

    fn of(schedule: String, time_zone: Option<String>, event: &Event) -> Self {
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

    /// Each firing gets its sequence appended to this id.
    fn event(&self, id: &str) -> Result<Event, Invalid> {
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

pub(super) fn subject(bus: &str, name: &str) -> String {
    format!("schedules.{bus}.{name}")
}

pub(super) async fn read(client: &Client, stream: &str, subject: &str) -> anyhow::Result<Option<Value>> {
    let request = call::message_get(stream, &MessageSelector::Last(subject).into());
    let Some(StoredMessage { header, payload, .. }) = client.find(request).await? else { return Ok(None) };
    let data = Bytes::from(payload);
    let text = |name| HeaderBlock(&header).get_str(name).map(str::to_owned);
    Ok(text(PATTERN)
        .zip(stored::decode(&header, &data))
        .map(|(pattern, event)| json!(Schedule::of(pattern, text(TIME_ZONE), &event))))
}

/// The schedules of a bus, by name.
pub(super) async fn all(client: &Client, name: &str, bus: &Bus) -> anyhow::Result<Map<String, Value>> {
    let request = StreamInfoRequest { subjects_filter: subject(name, "*"), ..StreamInfoRequest::default() };
    let page = client.find(call::stream_details(&bus.stream, &request)).await?;
    let mut schedules = Map::new();
    for subject in page.iter().flat_map(|page| page.info.state.subjects.keys()) {
        let name = subject.rsplit('.').next().unwrap_or_default().to_owned();
        schedules.extend(read(client, &bus.stream, subject).await?.map(|schedule| (name, schedule)));
    }
    Ok(schedules)
}

/// Writes a schedule, unless it is stored already.
pub(super) async fn write(
    client: &Client,
    (bus_name, name): (&str, &str),
    schedule: &Schedule,
) -> anyhow::Result<()> {
    let bus = gateway::bus(client, bus_name).await?;
    if read(client, &bus.stream, &subject(bus_name, name)).await? == Some(json!(schedule)) {
        return Ok(());
    }
    let existing =
        client.stream_config(&bus.stream).await?.context("the stream of its bus does not exist")?;
    let mut config = existing.clone();
    allow(&mut config, bus_name);
    if config != existing {
        client.update_stream(&bus.stream, &config).await?;
    }
    let event = schedule.event(name)?;
    let mut header = stored::headers(&event);
    header.set(PATTERN, schedule.schedule.as_str());
    header.set("Nats-Schedule-Target", bus.template.subject(&event));
    // The schedule must outlive the bus's `max_age`.
    header.set("Nats-TTL", "never");
    if let Some(zone) = &schedule.time_zone {
        header.set(TIME_ZONE, zone.as_str());
    }
    let ack = client.publish(subject(bus_name, name), header.finish(), event.data).await?;
    ensure!(!ack.duplicate, "its stream dropped the schedule as a duplicate");
    Ok(())
}

/// Changes the configuration of a bus's stream so that it takes the bus's schedules.
pub(super) fn allow(config: &mut Value, bus: &str) {
    let filter = subject(bus, "*");
    for setting in ["allow_msg_schedules", "allow_msg_ttl", "allow_rollup_hdrs"] {
        config[setting] = true.into();
    }
    let covers = |subject: &Value| {
        subject
            .as_str()
            .is_some_and(|subject| levee_protocol::subject::is_subset(filter.as_bytes(), subject.as_bytes()))
    };
    if let Some(subjects) = config["subjects"].as_array_mut().filter(|subjects| !subjects.iter().any(covers))
    {
        subjects.push(filter.clone().into());
    }
}
