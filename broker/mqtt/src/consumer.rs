//! The push consumers that queue QoS 1 and 2 messages: one for each session, whatever the number of its filters, and one
//! for each shared subscription. They deliver to a queue group, so that a wildcard subscriber does not count as their
//! client.

use std::time::Duration;

use levee_protocol::api::ConsumerInfo;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::session::{Record, digest};
use crate::store::{MESSAGES, Store, StoreError};
use crate::subscriptions::Subscription;

pub(crate) const DELIVER_GROUP: &str = "mqtt";
/// A shared subscription keeps its messages while no member is connected for the longest session expiry of its members,
/// within these bounds.
const SHARED_IDLE_MIN: Duration = Duration::from_secs(5);
const SHARED_IDLE_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn own_name(session: &str) -> String {
    format!("session-{session}")
}

pub(crate) fn shared_name(subscription: &Subscription) -> String {
    format!("shared-{}", digest(&subscription.filter))
}

pub(crate) fn deliver_subject(name: &str) -> String {
    format!("$MQTT.deliver.{name}")
}

/// Creates a session's consumer, or sets its filters.
pub(crate) async fn provide_own(
    store: &Store,
    record: &Record,
    subjects: &[String],
) -> Result<ConsumerInfo, StoreError> {
    let idle_max = store.parts.settings.load().consumer_inactive_threshold.filter(|_| record.expiry_secs > 0);
    let subjects = subjects.iter().map(String::as_str);
    create(store, &own_name(&record.id), &record.client_id, subjects, idle_max.unwrap_or_default()).await
}

/// Makes a session's consumer repeat all that is unacknowledged, with delivery numbers from 1.
pub(crate) async fn reset_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.api(&endpoint("RESET", &own_name(session)), &Value::Null).await.map(drop)
}

pub(crate) async fn delete_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.api_if_exists(&endpoint("DELETE", &own_name(session)), &Value::Null).await.map(drop)
}

/// Creates the consumer of a shared subscription, or extends its life for this member.
pub(crate) async fn provide_shared(
    store: &Store,
    record: &Record,
    subscription: &Subscription,
) -> Result<(), StoreError> {
    let name = shared_name(subscription);
    let bound = store.parts.settings.load().consumer_inactive_threshold.unwrap_or(SHARED_IDLE_MAX);
    let idle_max = Duration::from_secs(record.expiry_secs.into()).min(bound).max(SHARED_IDLE_MIN);
    let existing = store.api_if_exists(&endpoint("INFO", &name), &Value::Null).await?;
    let current = existing.and_then(|info| info["config"]["inactive_threshold"].as_u64());
    if current.is_none_or(|current| Duration::from_nanos(current) < idle_max) {
        create(store, &name, &subscription.filter, subscription.subjects(), idle_max).await?;
    }
    Ok(())
}

/// The sequence of the newest QoS 1 or 2 message.
pub(crate) async fn last_seq(store: &Store) -> Result<u64, StoreError> {
    let info = store.api(&format!("STREAM.INFO.{}", MESSAGES.name), &Value::Null).await?;
    Ok(info["state"]["last_seq"].as_u64().unwrap_or(0))
}

async fn create(
    store: &Store,
    name: &str,
    description: &str,
    subjects: impl Iterator<Item = &str>,
    idle_max: Duration,
) -> Result<ConsumerInfo, StoreError> {
    let settings = store.parts.settings.load_full();
    let nanos = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    let config = json!({
        "durable_name": name,
        "description": description.chars().take(256).collect::<String>(),
        "deliver_subject": deliver_subject(name),
        "deliver_group": DELIVER_GROUP,
        "deliver_policy": "new",
        "ack_policy": "explicit",
        "ack_wait": nanos(settings.ack_wait),
        "max_ack_pending": settings.max_ack_pending,
        "inactive_threshold": nanos(idle_max),
        "filter_subjects": subjects.map(|subject| format!("{}{subject}", MESSAGES.prefix)).collect::<Vec<_>>(),
    });
    let info = store
        .api(&endpoint("CREATE", name), &json!({ "stream_name": MESSAGES.name, "config": config }))
        .await?;
    ConsumerInfo::deserialize(info).map_err(StoreError::unavailable)
}

fn endpoint(action: &str, name: &str) -> String {
    format!("CONSUMER.{action}.{}.{name}", MESSAGES.name)
}
