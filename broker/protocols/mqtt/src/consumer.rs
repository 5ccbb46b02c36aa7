//! The consumers that queue QoS 1 and 2 messages. A session has one push consumer, whatever the number of its filters. It
//! delivers to a queue group, so that a wildcard subscriber does not count as its client. Each shared subscription has a
//! [consumer of its own](crate::group).

use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::{
    AckPolicy, ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, ConsumerInfo, DeliverPolicy, call,
};
use levee_protocol::time::Nanos;

use crate::session::Record;
use crate::store::{MESSAGES, Store, StoreError};

pub(crate) const DELIVER_GROUP: &str = "mqtt";
/// The ack that has a message redelivered at once.
pub(crate) const NAK: Bytes = Bytes::from_static(b"-NAK");
/// The ack that restarts the `ack_wait` of a message.
pub(crate) const IN_PROGRESS: Bytes = Bytes::from_static(b"+WPI");

pub(crate) fn own_name(session: &str) -> String {
    format!("session-{session}")
}

pub(crate) fn deliver_subject(name: &str) -> String {
    format!("$MQTT.deliver.{name}")
}

/// Creates a session's consumer, or sets its filters. It delivers no more than the `capacity` of the client's window.
pub(crate) async fn provide_own(
    store: &Store,
    record: &Record,
    subjects: &[String],
    capacity: u16,
) -> Result<ConsumerInfo, StoreError> {
    let idle_max = store.parts.settings.load().consumer_inactive_threshold.filter(|_| record.expiry_secs > 0);
    let subjects = subjects.iter().map(String::as_str);
    let name = own_name(&record.id);
    let config = ConsumerConfig {
        deliver_subject: deliver_subject(&name),
        deliver_group: DELIVER_GROUP.to_owned(),
        max_ack_pending: capacity.into(),
        ..config(store, &name, &record.client_id, subjects, idle_max.unwrap_or_default())
    };
    create(store, config, ConsumerCreateAction::default()).await
}

/// Makes a session's consumer repeat all that is unacknowledged, with delivery numbers from 1.
pub(crate) async fn reset_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.call(call::consumer_reset(MESSAGES.name, &own_name(session), 0)).await.map(drop)
}

/// `None` if there is no consumer of this name.
pub(crate) async fn info(store: &Store, name: &str) -> Result<Option<ConsumerInfo>, StoreError> {
    store.call_if_exists(call::consumer_info(MESSAGES.name, name)).await
}

pub(crate) async fn delete(store: &Store, name: &str) -> Result<(), StoreError> {
    store.call_if_exists(call::consumer_delete(MESSAGES.name, name)).await.map(drop)
}

/// The sequence of the newest QoS 1 or 2 message.
pub(crate) async fn last_seq(store: &Store) -> Result<u64, StoreError> {
    store.last_seq(&MESSAGES).await
}

/// What all of the consumers have in common.
pub(crate) fn config<'a>(
    store: &Store,
    name: &str,
    description: &str,
    subjects: impl Iterator<Item = &'a str>,
    idle_max: Duration,
) -> ConsumerConfig {
    let nanos = |span: Duration| Nanos(i64::try_from(span.as_nanos()).unwrap_or(i64::MAX));
    ConsumerConfig {
        durable_name: name.to_owned(),
        description: description.chars().take(256).collect(),
        deliver_policy: DeliverPolicy::New,
        ack_policy: AckPolicy::Explicit,
        ack_wait: nanos(store.parts.settings.load().ack_wait),
        inactive_threshold: nanos(idle_max),
        filter_subjects: subjects.map(|subject| format!("{}{subject}", MESSAGES.prefix)).collect(),
        ..ConsumerConfig::default()
    }
}

pub(crate) async fn create(
    store: &Store,
    config: ConsumerConfig,
    action: ConsumerCreateAction,
) -> Result<ConsumerInfo, StoreError> {
    let request =
        ConsumerCreateRequest { stream_name: MESSAGES.name.to_owned(), config, action, ..Default::default() };
    store.call(call::consumer_create(&request)).await
}
