//! The push consumers that queue QoS 1 and 2 messages: one for each session, whatever the number of its filters, and one
//! for each shared subscription. They deliver to a queue group, so that a wildcard subscriber does not count as their
//! client.

use std::time::Duration;

use levee_protocol::api::{ApiError, ConsumerInfo};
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
/// The metadata of a shared subscription's consumer with [`Group::rules`].
const RULES: &str = "mqtt.rules";
/// Messages that wait for a member with the permission for them must not hold up the others.
const NAK_FREES_SLOT: &str = "levee.nak_delay_frees_slot";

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
    let name = own_name(&record.id);
    create(store, &name, request(store, &name, &record.client_id, subjects, idle_max.unwrap_or_default()))
        .await
}

/// Makes a session's consumer repeat all that is unacknowledged, with delivery numbers from 1.
pub(crate) async fn reset_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.api(&endpoint("RESET", &own_name(session)), &Value::Null).await.map(drop)
}

pub(crate) async fn delete_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.api_if_exists(&endpoint("DELETE", &own_name(session)), &Value::Null).await.map(drop)
}

/// What the consumer of a shared subscription knows of its members.
pub(crate) struct Group {
    /// How long it keeps messages for absent members.
    pub(crate) idle_max: Duration,
    /// The digest of the subscribe permissions that all of them have had. Only the creator sets it, and every update removes
    /// it, so concurrent members can not restore it.
    pub(crate) rules: Option<String>,
    frees_slots: bool,
}

/// `None` if there is no consumer of this name.
pub(crate) async fn group(store: &Store, name: &str) -> Result<Option<Group>, StoreError> {
    let info = store.api_if_exists(&endpoint("INFO", name), &Value::Null).await?;
    Ok(info.as_ref().map(|info| &info["config"]).map(|config| Group {
        idle_max: Duration::from_nanos(config["inactive_threshold"].as_u64().unwrap_or(0)),
        rules: config["metadata"][RULES].as_str().map(str::to_owned),
        frees_slots: config["metadata"][NAK_FREES_SLOT] == "true",
    }))
}

/// Creates the consumer of a shared subscription, or adapts it to a member with these [`Group::rules`].
pub(crate) async fn provide_shared(
    store: &Store,
    record: &Record,
    subscription: &Subscription,
    rules: &str,
) -> Result<(), StoreError> {
    let name = shared_name(subscription);
    let bound = store.parts.settings.load().consumer_inactive_threshold.unwrap_or(SHARED_IDLE_MAX);
    let idle_max = Duration::from_secs(record.expiry_secs.into()).min(bound).max(SHARED_IDLE_MIN);
    let shared_request = |idle_max| {
        let mut request = request(store, &name, &subscription.filter, subscription.subjects(), idle_max);
        request["config"]["metadata"] = json!({ NAK_FREES_SLOT: "true" });
        request
    };
    let mut existing = group(store, &name).await?;
    if existing.is_none() {
        let mut first = shared_request(idle_max);
        first["action"] = "create".into();
        first["config"]["metadata"][RULES] = rules.into();
        match create(store, &name, first).await {
            Err(StoreError::Refused(error)) if error == ApiError::consumer_already_exists() => {}
            created => return created.map(drop),
        }
        existing = group(store, &name).await?;
    }
    let fits = |group: &Group| {
        group.idle_max >= idle_max && group.frees_slots && group.rules.as_ref().is_none_or(|all| all == rules)
    };
    if !existing.as_ref().is_some_and(fits) {
        let longest = existing.map_or(idle_max, |group| group.idle_max.max(idle_max));
        create(store, &name, shared_request(longest)).await?;
    }
    Ok(())
}

/// The sequence of the newest QoS 1 or 2 message.
pub(crate) async fn last_seq(store: &Store) -> Result<u64, StoreError> {
    let info = store.api(&format!("STREAM.INFO.{}", MESSAGES.name), &Value::Null).await?;
    Ok(info["state"]["last_seq"].as_u64().unwrap_or(0))
}

/// The request that creates or updates a consumer.
fn request<'a>(
    store: &Store,
    name: &str,
    description: &str,
    subjects: impl Iterator<Item = &'a str>,
    idle_max: Duration,
) -> Value {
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
    json!({ "stream_name": MESSAGES.name, "config": config })
}

async fn create(store: &Store, name: &str, request: Value) -> Result<ConsumerInfo, StoreError> {
    let info = store.api(&endpoint("CREATE", name), &request).await?;
    ConsumerInfo::deserialize(info).map_err(StoreError::unavailable)
}

fn endpoint(action: &str, name: &str) -> String {
    format!("CONSUMER.{action}.{}.{name}", MESSAGES.name)
}
