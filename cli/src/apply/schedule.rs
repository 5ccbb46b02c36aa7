//! Events on a timer. A schedule is a resource of the gateway. If its bus's stream takes no further consumer, it is a message
//! schedule in that stream instead. So are those from below feature level 6, until they are applied again.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use levee_client::Client;
use levee_events::codec::stored;
use levee_events::resource::Bus;
pub(super) use levee_events::resource::Schedule;
use levee_protocol::api::call::Call;
use levee_protocol::api::{ApiError, MessageSelector, StoredMessage, StreamInfoRequest, call, fsync};
use levee_protocol::wire::headers::HeaderBlock;
use serde_json::{Map, Value, json};

use super::gateway;

const PATTERN: &str = "Nats-Schedule";
const TIME_ZONE: &str = "Nats-Schedule-Time-Zone";

pub(super) fn path(bus: &str, name: &str) -> String {
    format!("/v1/buses/{bus}/schedules/{name}")
}

/// A partitioned stream refuses these requests, and has no schedules as messages.
async fn find<R>(client: &Client, request: Call<R>) -> anyhow::Result<Option<R>> {
    match client.find(request).await {
        Err(error) if error.has_code(ApiError::stream_is_partitioned("").err_code) => Ok(None),
        found => Ok(found?),
    }
}

/// Reads a schedule that is a message.
pub(super) async fn read(client: &Client, stream: &str, subject: &str) -> anyhow::Result<Option<Value>> {
    let request = call::message_get(stream, &MessageSelector::Last(subject).into());
    let Some(StoredMessage { header, payload, .. }) = find(client, request).await? else { return Ok(None) };
    let data = Bytes::from(payload);
    let text = |name| HeaderBlock(&header).get_str(name).map(str::to_owned);
    Ok(text(PATTERN)
        .zip(stored::decode(&header, &data))
        .map(|(pattern, event)| json!(Schedule::of(pattern, text(TIME_ZONE), &event))))
}

/// The schedules of a bus, by name.
pub(super) async fn all(client: &Client, name: &str, bus: &Bus) -> anyhow::Result<Map<String, Value>> {
    let request =
        StreamInfoRequest { subjects_filter: Schedule::subject(name, "*"), ..StreamInfoRequest::default() };
    let page = find(client, call::stream_details(&bus.stream, &request)).await?;
    let resources = gateway::get(client, &format!("/v1/buses/{name}/schedules")).await?;
    let mut schedules = resources.as_ref().and_then(Value::as_object).cloned().unwrap_or_default();
    for subject in page.iter().flat_map(|page| page.info.state.subjects.keys()) {
        let name = subject.rsplit('.').next().unwrap_or_default().to_owned();
        schedules.extend(read(client, &bus.stream, subject).await?.map(|schedule| (name, schedule)));
    }
    Ok(schedules)
}

/// Writes a schedule, unless it is stored already. Returns whether it is new as a resource or as a message.
pub(super) async fn write(
    client: &Client,
    bus_name: &str,
    name: &str,
    schedule: &Schedule,
    query: &str,
) -> anyhow::Result<bool> {
    match gateway::send_put(client, &format!("{}{query}", path(bus_name, name)), &json!(schedule)).await? {
        // The stream takes no further consumer.
        Some(refusal) if refusal.status == 400 && refusal.body["err_code"].is_u64() => {}
        Some(created) if created.status == 201 => return Ok(true),
        response => return gateway::accepted(response).map(|_| false),
    }
    let bus = gateway::bus(client, bus_name).await?;
    if read(client, &bus.stream, &Schedule::subject(bus_name, name)).await? == Some(json!(schedule)) {
        return Ok(false);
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
    header.set(fsync::HEADER, fsync::ALWAYS);
    if let Some(zone) = &schedule.time_zone {
        header.set(TIME_ZONE, zone.as_str());
    }
    let ack = client.publish(Schedule::subject(bus_name, name), header.finish(), event.data).await?;
    ensure!(!ack.duplicate, "its stream dropped the schedule as a duplicate");
    Ok(true)
}

/// Changes the configuration of a bus's stream so that it takes the bus's schedules.
pub(super) fn allow(config: &mut Value, bus: &str) {
    let filter = Schedule::subject(bus, "*");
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
