//! The push consumers that queue QoS 1 and 2 messages: one for each session, whatever the number of its filters, and one
//! for each shared subscription. They deliver to a queue group, so that a wildcard subscriber does not count as their
//! client.

use std::time::Duration;

use levee_protocol::api::{
    AckPolicy, ConsumerConfig, ConsumerCreateAction, ConsumerCreateRequest, ConsumerInfo, DeliverPolicy,
    call, code,
};
use levee_protocol::time::Nanos;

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
    create(store, request(store, &name, &record.client_id, subjects, idle_max.unwrap_or_default())).await
}

/// Makes a session's consumer repeat all that is unacknowledged, with delivery numbers from 1.
pub(crate) async fn reset_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.call(call::consumer_reset(MESSAGES.name, &own_name(session), 0)).await.map(drop)
}

pub(crate) async fn delete_own(store: &Store, session: &str) -> Result<(), StoreError> {
    store.call_if_exists(call::consumer_delete(MESSAGES.name, &own_name(session))).await.map(drop)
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
    let info = store.call_if_exists(call::consumer_info(MESSAGES.name, name)).await?;
    Ok(info.map(|info| info.config.unwrap_or_default()).map(|mut config| Group {
        idle_max: config.inactive_threshold.to_std(),
        rules: config.metadata.remove(RULES),
        frees_slots: config.metadata.get(NAK_FREES_SLOT).is_some_and(|value| value == "true"),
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
        request.config.metadata.insert(NAK_FREES_SLOT.to_owned(), "true".to_owned());
        request
    };
    let mut existing = group(store, &name).await?;
    if existing.is_none() {
        let mut first = shared_request(idle_max);
        first.action = ConsumerCreateAction::Create;
        first.config.metadata.insert(RULES.to_owned(), rules.to_owned());
        match create(store, first).await {
            Err(StoreError::Refused(error)) if error.err_code == code::CONSUMER_ALREADY_EXISTS => {}
            created => return created.map(drop),
        }
        existing = group(store, &name).await?;
    }
    let fits = |group: &Group| {
        group.idle_max >= idle_max && group.frees_slots && group.rules.as_ref().is_none_or(|all| all == rules)
    };
    if !existing.as_ref().is_some_and(fits) {
        let longest = existing.map_or(idle_max, |group| group.idle_max.max(idle_max));
        create(store, shared_request(longest)).await?;
    }
    Ok(())
}

/// The sequence of the newest QoS 1 or 2 message.
pub(crate) async fn last_seq(store: &Store) -> Result<u64, StoreError> {
    store.last_seq(&MESSAGES).await
}

/// The request that creates or updates a consumer.
fn request<'a>(
    store: &Store,
    name: &str,
    description: &str,
    subjects: impl Iterator<Item = &'a str>,
    idle_max: Duration,
) -> ConsumerCreateRequest {
    let settings = store.parts.settings.load_full();
    let nanos = |span: Duration| Nanos(i64::try_from(span.as_nanos()).unwrap_or(i64::MAX));
    let config = ConsumerConfig {
        durable_name: name.to_owned(),
        description: description.chars().take(256).collect(),
        deliver_subject: deliver_subject(name),
        deliver_group: DELIVER_GROUP.to_owned(),
        deliver_policy: DeliverPolicy::New,
        ack_policy: AckPolicy::Explicit,
        ack_wait: nanos(settings.ack_wait),
        max_ack_pending: settings.max_ack_pending.into(),
        inactive_threshold: nanos(idle_max),
        filter_subjects: subjects.map(|subject| format!("{}{subject}", MESSAGES.prefix)).collect(),
        ..ConsumerConfig::default()
    };
    ConsumerCreateRequest { stream_name: MESSAGES.name.to_owned(), config, ..Default::default() }
}

async fn create(store: &Store, request: ConsumerCreateRequest) -> Result<ConsumerInfo, StoreError> {
    store.call(call::consumer_create(&request)).await
}
