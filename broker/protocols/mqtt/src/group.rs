//! The consumer of a shared subscription, from its first member to its last. The members [pull](crate::pull) from it.
//!
//! A store of release 0.7.0 or earlier has a push consumer instead. That cannot be updated to a pull consumer, so one with another
//! name takes over its backlog.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join;
use levee_protocol::api::{ConsumerConfig, ConsumerCreateAction, DeliverPolicy, code};
use levee_protocol::ids::Seq;
use levee_router::local_client::LocalClient;
use levee_runtime::clock;

use crate::session::{Record, Session, digest};
use crate::store::{SESSIONS, Store, StoreError};
use crate::subscriptions::Subscription;
use crate::{consumer, handover};

/// A consumer expires after this long without a connected member, plus the longest session expiry that its members have had.
pub(crate) const IDLE_MIN: Duration = Duration::from_secs(30);
const EXPIRY_MAX: Duration = Duration::from_secs(24 * 3600);
/// Each member has one request waiting.
const MEMBERS_MAX: i64 = 1_000_000;
/// The metadata with [`Group::rules`].
const RULES: &str = "mqtt.rules";
/// Without it, messages that wait for a permitted member would use up a push consumer's `max_ack_pending`.
const NAK_FREES_SLOT: &str = "levee.nak_delay_frees_slot";
const ENDING_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) fn name(filter: &str) -> String {
    format!("group-{}", digest(filter))
}

/// The name of the push consumer. The subjects on which members reach each other are named after it.
pub(crate) fn push_name(filter: &str) -> String {
    format!("shared-{}", digest(filter))
}

/// What a consumer knows of its members.
pub(crate) struct Group {
    config: ConsumerConfig,
    ack_floor: Seq,
}

impl Group {
    /// `None` if there is no consumer of this name.
    pub(crate) async fn load(store: &Store, name: &str) -> Result<Option<Self>, StoreError> {
        let info = consumer::info(store, name).await?;
        Ok(info.map(|info| Self {
            ack_floor: info.ack_floor.stream_seq,
            config: info.config.unwrap_or_default(),
        }))
    }

    /// How long it keeps messages for absent members.
    pub(crate) fn idle_max(&self) -> Duration {
        self.config.inactive_threshold.to_std()
    }

    /// The digest of the subscribe permissions that all members have had. Only the creator sets it, and every update removes
    /// it, so concurrent members can not restore it.
    pub(crate) fn rules(&self) -> Option<&str> {
        self.config.metadata.get(RULES).map(String::as_str)
    }
}

/// How a member gets its messages.
pub(crate) enum Supply {
    /// With the server's limit on the batch of a request, or 0.
    Pull { batch_max: i64 },
    /// From a stored push consumer, while the account has no room for the one that would replace it.
    Push,
}

/// Creates the consumer, or adapts it to a member with these [`Group::rules`].
pub(crate) async fn provide(
    store: &Store,
    record: &Record,
    subscription: &Subscription,
    rules: &str,
) -> Result<Supply, StoreError> {
    let (name, push_name) = (name(&subscription.filter), push_name(&subscription.filter));
    let (pulled, pushing) = try_join(Group::load(store, &name), Group::load(store, &push_name)).await?;
    let expiry_max = store.parts.settings.load().consumer_inactive_threshold.unwrap_or(EXPIRY_MAX);
    let idle_max = IDLE_MIN + Duration::from_secs(record.expiry_secs.into()).min(expiry_max);
    let config =
        |name: &str| consumer::config(store, name, &subscription.filter, subscription.subjects(), idle_max);
    // The members' windows are the limit. One for all of them would let a hung member stop the others.
    let mut wanted = ConsumerConfig { max_ack_pending: -1, max_waiting: MEMBERS_MAX, ..config(&name) };
    if let Some(old) = &pushing {
        (wanted.deliver_policy, wanted.opt_start_seq) = (DeliverPolicy::ByStartSequence, old.ack_floor.0 + 1);
        wanted.inactive_threshold = wanted.inactive_threshold.max(old.config.inactive_threshold);
    }
    let has_same_rules = pushing.as_ref().is_none_or(|old| old.rules() == Some(rules));
    let is_takeover = pulled.is_none() && pushing.is_some();
    match adapt(store, pulled, wanted, has_same_rules.then_some(rules)).await {
        // The account may have no room for a further consumer.
        Err(StoreError::Refused(_)) if is_takeover => {}
        adapted => {
            let batch_max = adapted?.config.max_batch;
            if pushing.is_some() {
                consumer::delete(store, &push_name).await?;
            }
            return Ok(Supply::Pull { batch_max });
        }
    }
    let wanted = ConsumerConfig {
        deliver_subject: consumer::deliver_subject(&push_name),
        deliver_group: consumer::DELIVER_GROUP.to_owned(),
        max_ack_pending: store.parts.settings.load().max_ack_pending.into(),
        metadata: [(NAK_FREES_SLOT.to_owned(), "true".to_owned())].into(),
        ..config(&push_name)
    };
    adapt(store, pushing, wanted, Some(rules)).await.map(|_| Supply::Push)
}

/// Creates a consumer, or widens the `existing` one for a member. `rules` is `None` if members are known to have differed.
async fn adapt(
    store: &Store,
    mut existing: Option<Group>,
    mut wanted: ConsumerConfig,
    rules: Option<&str>,
) -> Result<Group, StoreError> {
    let name = &wanted.durable_name;
    if existing.is_none() {
        let mut first = wanted.clone();
        first.metadata.extend(rules.map(|rules| (RULES.to_owned(), rules.to_owned())));
        existing = match consumer::create(store, first, ConsumerCreateAction::Create).await {
            Ok(info) => info.config.map(|config| Group { config, ack_floor: Seq::NONE }),
            Err(StoreError::Refused(error)) if error.err_code == code::CONSUMER_ALREADY_EXISTS => {
                Group::load(store, name).await?
            }
            Err(error) => return Err(error),
        };
    }
    let group = existing.ok_or_else(|| StoreError::unavailable(format_args!("{name} was just deleted")))?;
    let ConsumerConfig { deliver_policy, opt_start_seq, inactive_threshold, .. } = group.config;
    if inactive_threshold < wanted.inactive_threshold || group.rules().is_some_and(|all| Some(all) != rules) {
        wanted.inactive_threshold = wanted.inactive_threshold.max(inactive_threshold);
        let wider = ConsumerConfig { deliver_policy, opt_start_seq, ..wanted };
        consumer::create(store, wider, ConsumerCreateAction::default()).await?;
    }
    Ok(group)
}

/// Waits until no member that has left may still delete the consumer. The caller has just begun to listen for offers.
///
/// Each side announces itself to all servers before it looks for the other, so at least one of them sees the other.
pub(crate) async fn wait_for_leavers(store: &Store, filter: &str) {
    store.flush_subscriptions().await;
    let (ending, deadline) = (ending_subject(filter), clock::monotonic() + store.timeout());
    while store.router().has_literal_interest(&store.account, ending.as_bytes())
        && clock::monotonic() < deadline
    {
        tokio::time::sleep(ENDING_POLL_INTERVAL).await;
    }
}

/// Deletes the consumers of those filters that no session has any more. The caller has left them, also in its stored record. After
/// a failure they expire by inactivity.
pub(crate) async fn end_unused(store: &Store, filters: Vec<String>) {
    if filters.is_empty() {
        return;
    }
    let ended = tokio::time::timeout(store.timeout(), try_end_unused(store, filters)).await;
    if let Err(error) = ended.unwrap_or_else(|_| Err(StoreError::timed_out())) {
        tracing::debug!("failed to end a shared MQTT subscription of {}: {error}", store.account);
    }
}

async fn try_end_unused(store: &Store, filters: Vec<String>) -> Result<(), StoreError> {
    // Of two members that leave at once, at least one then sees that the other has left.
    store.flush_subscriptions().await;
    let (mut unused, mut may_have_absent) = (BTreeSet::new(), false);
    for filter in filters {
        // A push consumer ends by inactivity.
        if !has_connected_member(store, &filter)
            && let Some(group) = Group::load(store, &name(&filter)).await?
        {
            may_have_absent |= group.idle_max() > IDLE_MIN;
            unused.insert(filter);
        }
    }
    let (records, mut next) = (Session::filter(), may_have_absent.then_some(Seq(1)));
    while let Some(from) = next.filter(|_| !unused.is_empty()) {
        let page = store.page(&SESSIONS, &records, from).await?;
        next = page.next;
        for stored in page.records {
            let record = Session::decode(stored)?.record;
            if record.expiry_secs == 0 {
                continue;
            }
            // Its journal may add any filter.
            if !record.journal.is_empty() {
                return Ok(());
            }
            for subscription in &record.subscriptions {
                unused.remove(&subscription.filter);
            }
        }
    }
    for filter in unused {
        let _ending =
            LocalClient::subscribe(store.router(), &store.account, ending_subject(&filter).as_bytes(), 0);
        store.flush_subscriptions().await;
        if !has_connected_member(store, &filter) {
            consumer::delete(store, &name(&filter)).await?;
        }
    }
    Ok(())
}

fn has_connected_member(store: &Store, filter: &str) -> bool {
    store.router().has_literal_interest(&store.account, handover::offer_subject(filter).as_bytes())
}

/// It has a subscriber while a member that has left decides on the end of the group. Nothing is published on it.
fn ending_subject(filter: &str) -> String {
    format!("{}.ending", consumer::deliver_subject(&push_name(filter)))
}
