//! The consumer of a shared subscription, from its first member to its last. The members [pull](crate::pull) from it.
//!
//! Up to release 0.7 that was a push consumer, which cannot be updated to a pull consumer. So one with another name takes over
//! its backlog, once no member on a server of such a release uses it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join;
use levee_protocol::api::{ConsumerConfig, ConsumerCreateAction, DeliverPolicy, code};
use levee_protocol::ids::Seq;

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

pub(crate) fn name(filter: &str) -> String {
    format!("group-{}", digest(filter))
}

/// The name of the push consumer of an earlier release.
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
    /// From the consumer of an earlier release, because a second one would deliver each message again.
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
    let (mut existing, pushing) = try_join(Group::load(store, &name), Group::load(store, &push_name)).await?;
    let is_pushing = pushing.is_some() && has_connected_member(store, &push_name);
    let expiry_max = store.parts.settings.load().consumer_inactive_threshold.unwrap_or(EXPIRY_MAX);
    let idle_max = IDLE_MIN + Duration::from_secs(record.expiry_secs.into()).min(expiry_max);
    let config = |idle_max| ConsumerConfig {
        // The members' windows are the limit. One for all of them would let a hung member stop the others.
        max_ack_pending: -1,
        max_waiting: MEMBERS_MAX,
        ..consumer::config(store, &name, &subscription.filter, subscription.subjects(), idle_max)
    };
    if existing.is_none() {
        if is_pushing {
            return Ok(Supply::Push);
        }
        let mut first =
            config(pushing.as_ref().map_or(idle_max, |old| idle_max.max(IDLE_MIN + old.idle_max())));
        if let Some(old) = &pushing {
            (first.deliver_policy, first.opt_start_seq) =
                (DeliverPolicy::ByStartSequence, old.ack_floor.0 + 1);
        }
        if pushing.as_ref().is_none_or(|old| old.rules() == Some(rules)) {
            first.metadata.insert(RULES.to_owned(), rules.to_owned());
        }
        existing = match consumer::create(store, first, ConsumerCreateAction::Create).await {
            Ok(info) => info.config.map(|config| Group { config, ack_floor: Seq::NONE }),
            Err(StoreError::Refused(error)) if error.err_code == code::CONSUMER_ALREADY_EXISTS => {
                Group::load(store, &name).await?
            }
            // The account may have no room for a further consumer.
            Err(StoreError::Refused(_)) if pushing.is_some() => return Ok(Supply::Push),
            Err(error) => return Err(error),
        };
    }
    let group = existing.ok_or_else(|| StoreError::unavailable(format_args!("{name} was just deleted")))?;
    let wanted = config(group.idle_max().max(idle_max));
    if wanted.inactive_threshold != group.config.inactive_threshold
        || wanted.ack_wait != group.config.ack_wait
        || group.rules().is_some_and(|all| all != rules)
    {
        let ConsumerConfig { deliver_policy, opt_start_seq, .. } = group.config;
        let updated = ConsumerConfig { deliver_policy, opt_start_seq, ..wanted };
        consumer::create(store, updated, ConsumerCreateAction::default()).await?;
    }
    if pushing.is_some() && !is_pushing {
        consumer::delete(store, &push_name).await?;
    }
    Ok(Supply::Pull { batch_max: group.config.max_batch })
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
    let names = |filter: &str| [name(filter), push_name(filter)];
    let is_used = |filter: &str| names(filter).iter().any(|name| has_connected_member(store, name));
    // Of two members that leave at once, at least one then sees that the other has left.
    store.flush_subscriptions().await;
    let (mut unused, mut may_have_absent) = (BTreeSet::new(), false);
    for filter in filters {
        if !is_used(&filter) {
            let group = Group::load(store, &name(&filter)).await?;
            may_have_absent |= group.is_none_or(|group| group.idle_max() > IDLE_MIN);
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
        if !is_used(&filter) {
            let [name, push_name] = names(&filter);
            try_join(consumer::delete(store, &name), consumer::delete(store, &push_name)).await?;
        }
    }
    Ok(())
}

fn has_connected_member(store: &Store, consumer: &str) -> bool {
    store.router().has_literal_interest(&store.account, handover::offer_subject(consumer).as_bytes())
}
