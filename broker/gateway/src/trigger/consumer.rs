//! The consumer of a trigger, and the stream of a bus's dead letters.

use std::sync::Arc;
use std::time::Duration;

use levee_events::Invalid;
use levee_events::resource::{Bus, Order, Start, Trigger};
use levee_protocol::api::ConsumerInfo;
use serde_json::{Value, json};

use crate::access::Client;
use crate::catalog::LiveBus;
use crate::gateway::Gateway;
use crate::owned_streams;
use crate::problem::Problem;
use crate::read::page::Source;

/// After a leader change, deliveries that were in flight are repeated this much later. Longer ones report progress.
pub(super) const ACK_WAIT: Duration = Duration::from_secs(5);
/// Messages that a trigger may hold beyond `max_in_flight`: those that wait for a retry, and those next in line. So a sink
/// that is down uses up the retries of only that many events at a time, and the rest wait in the stream.
const PREFETCH: u32 = 256;
const KEY: (&str, &str) = ("levee.key", "header:ce-partitionkey");

/// Names of buses and triggers have no colons, so no two triggers share a name.
pub(crate) fn name(bus: &LiveBus, trigger: &str) -> String {
    format!("trigger:{}:{trigger}", bus.name)
}

/// Creates or updates a trigger's consumer. Returns whether it is paused.
pub(crate) async fn provide(
    gateway: &Gateway,
    client: &Client,
    bus: &LiveBus,
    name: &str,
    trigger: &Trigger,
) -> Result<bool, Problem> {
    let (stream, consumer) = (&bus.rules.stream, self::name(bus, name));
    if trigger.dead_letter_sink.is_none() {
        provide_dead_letters(client, bus).await?;
    }
    let is_keyed = trigger.spec.order == Order::Key;
    let existing = client.api_if_exists(&format!("CONSUMER.INFO.{stream}.{consumer}")).await?;
    let mut config = match &existing {
        Some(info) if info["config"]["metadata"][KEY.0].is_string() != is_keyed => {
            return Err(Problem::conflict(Invalid::at(
                "order",
                "the order can not be changed; delete the trigger and create it again",
            )));
        }
        Some(info) => info["config"].clone(),
        None => {
            let mut config = json!({
                "durable_name": consumer, "description": "A trigger of the event gateway", "ack_policy": "explicit",
                "ack_wait": ACK_WAIT.as_nanos() as u64, "filter_subject": bus.rules.template.filter(), "deliver_policy": "all",
            });
            if trigger.start != Start::All {
                let source = Source {
                    jetstream: Arc::clone(&gateway.jetstream),
                    account: client.account().clone(),
                    stream: stream.clone(),
                };
                config["deliver_policy"] = "by_start_sequence".into();
                config["opt_start_seq"] = source.resolve(trigger.start).await?.into();
            }
            if is_keyed {
                config["metadata"] = json!({ KEY.0: KEY.1 });
            }
            config
        }
    };
    config["max_ack_pending"] = (trigger.max_in_flight + PREFETCH).into();
    if existing.as_ref().is_none_or(|info| info["config"] != config) {
        client
            .api(
                &format!("CONSUMER.CREATE.{stream}.{consumer}"),
                &json!({"stream_name": stream, "config": config}),
            )
            .await?;
    }
    Ok(existing.is_some_and(|info| info["paused"] == true))
}

pub(crate) async fn resume(client: &Client, bus: &LiveBus, trigger: &str) -> Result<(), Problem> {
    client
        .api(&format!("CONSUMER.PAUSE.{}.{}", bus.rules.stream, name(bus, trigger)), &Value::Null)
        .await
        .map(drop)
}

pub(crate) async fn delete(client: &Client, bus: &LiveBus, trigger: &str) -> Result<(), Problem> {
    client
        .api_if_exists(&format!("CONSUMER.DELETE.{}.{}", bus.rules.stream, name(bus, trigger)))
        .await
        .map(drop)
}

pub(super) async fn info(client: &Client, stream: &str, consumer: &str) -> Result<ConsumerInfo, Problem> {
    let info = client.api(&format!("CONSUMER.INFO.{stream}.{consumer}"), &Value::Null).await?;
    serde_json::from_value(info).map_err(Problem::unavailable)
}

/// Pauses a consumer until a user resumes it.
pub(super) async fn pause(client: &Client, stream: &str, consumer: &str) -> Result<(), Problem> {
    client
        .api(&format!("CONSUMER.PAUSE.{stream}.{consumer}"), &json!({"pause_until": "2200-01-01T00:00:00Z"}))
        .await
        .map(drop)
}

/// Moves a consumer that has no unacknowledged message forward.
pub(super) async fn skip_to(client: &Client, stream: &str, consumer: &str, seq: u64) -> Result<(), Problem> {
    client.api(&format!("CONSUMER.RESET.{stream}.{consumer}"), &json!({"seq": seq})).await.map(drop)
}

/// Creates the dead-letter stream unless it exists, with the replicas of the bus's stream. It has no limits.
pub(super) async fn provide_dead_letters(client: &Client, bus: &LiveBus) -> Result<(), Problem> {
    let (metadata, bus) = (owned_streams::mark(&bus.name), &bus.rules);
    let name = &bus.dead_letter_stream;
    if client.api_if_exists(&format!("STREAM.INFO.{name}")).await?.is_some() {
        return Ok(());
    }
    let info = client.api(&format!("STREAM.INFO.{}", bus.stream), &Value::Null).await?;
    let (subjects, replicas) = ([dead_letter_filter(bus)], &info["config"]["num_replicas"]);
    let config = json!({"name": name, "subjects": subjects, "num_replicas": replicas, "metadata": metadata});
    let created = client.api(&format!("STREAM.CREATE.{name}"), &config).await;
    created.map(drop).map_err(|mut problem| {
        problem.detail = format!("the dead-letter stream {name} can not be created: {}", problem.detail);
        problem
    })
}

pub(crate) fn dead_letter_filter(bus: &Bus) -> String {
    format!("{}.*", bus.dead_letter_prefix)
}
