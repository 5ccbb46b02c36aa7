//! SUBSCRIBE and UNSUBSCRIBE, and the retained messages that a subscription brings.

use bytes::Bytes;
use levee_protocol::subject;
use rmqtt_codec::v5;

use super::Connection;
use super::deliver::Origin;
use crate::consumer;
use crate::ending::Ending;
use crate::packet::{Version, control, reason};
use crate::store::{RETAINED, StoreError};
use crate::subscriptions::Subscription;
use crate::topic;

/// The next page of retained messages is read when less than this is queued.
const RETAINED_QUEUED_BYTES: usize = 256 << 10;

/// The retained messages of a subscription that are still to be read.
pub(super) struct RetainedRead {
    number: u64,
    /// In the stream.
    filter: String,
    from: u64,
}

/// A filter of a SUBSCRIBE packet that was added.
struct Added {
    position: usize,
    number: u64,
    replaced: Option<Subscription>,
    wants_retained: bool,
}

impl Connection {
    pub(super) async fn on_subscribe(&mut self, packet: v5::Subscribe) -> Result<(), Ending> {
        if packet.topic_filters.is_empty() {
            return Err(Ending::protocol_error("SUBSCRIBE has no filter"));
        }
        if packet
            .topic_filters
            .iter()
            .any(|(filter, options)| options.no_local && filter.starts_with("$share/"))
        {
            return Err(Ending::protocol_error("a shared subscription has No Local"));
        }
        let codes = self.subscribe(&packet).await.map_err(|error| self.account.failed(error))?;
        control::put_suback(self.output.ready(), self.version, packet.packet_id, &codes);
        Ok(())
    }

    async fn subscribe(&mut self, packet: &v5::Subscribe) -> Result<Vec<u8>, StoreError> {
        // The client's earlier publishes precede the subscription, and are among its retained messages.
        self.settle().await?;
        let widens =
            self.has_own_consumer() && packet.topic_filters.iter().any(|(_, asked)| asked.qos.value() > 0);
        let after_seq = if widens { consumer::last_seq(&self.account.store).await? } else { 0 };
        let (mut codes, mut added) = (Vec::new(), Vec::new());
        for (position, (filter, options)) in packet.topic_filters.iter().enumerate() {
            let mut subscription = match self.admit(filter, options) {
                Ok(subscription) => subscription,
                Err(code) => {
                    codes.push(code);
                    continue;
                }
            };
            let known = self.subscriptions.find(filter).map(|(_, known)| known);
            subscription.after_seq =
                known.filter(|known| known.is_queued()).map_or(after_seq, |one| one.after_seq);
            subscription.identifier = packet.id.map_or(0, Into::into);
            let wants_retained = !subscription.is_shared()
                && match options.retain_handling {
                    v5::RetainHandling::AtSubscribe => true,
                    v5::RetainHandling::AtSubscribeNew => known.is_none(),
                    v5::RetainHandling::NoAtSubscribe => false,
                };
            codes.push(subscription.granted());
            let (number, replaced) = self.add_subscription(subscription);
            added.push(Added { position, number, replaced, wants_retained });
        }
        match self.update_consumers().await {
            Err(StoreError::Refused(error)) => {
                tracing::warn!("{} - MQTT subscription refused: {error}", self.client.label());
                for Added { position, number, replaced, .. } in added.drain(..).rev() {
                    codes[position] = reason::QUOTA_EXCEEDED;
                    match replaced {
                        Some(replaced) => drop(self.add_subscription(replaced)),
                        None => self.remove_subscription(number),
                    }
                }
                self.update_consumers().await?;
            }
            updated => updated?,
        }
        self.save_subscriptions().await?;
        for Added { number, .. } in added.into_iter().filter(|added| added.wants_retained) {
            // The rest of an earlier read would repeat what this one brings.
            self.retained.retain(|read| read.number != number);
            let subjects = self.subscriptions.get(number).into_iter().flat_map(Subscription::subjects);
            let read =
                |subject| RetainedRead { number, filter: format!("{}{subject}", RETAINED.prefix), from: 1 };
            self.retained.extend(subjects.map(read));
        }
        Ok(codes)
    }

    /// The subscription that a client gets for a filter, or the reason code of the refusal.
    fn admit(&self, filter: &str, options: &v5::SubscriptionOptions) -> Result<Subscription, u8> {
        let parsed = match self.version {
            Version::V3 => Subscription::plain(filter),
            Version::V5 => Subscription::plain_or_shared(filter),
        };
        let limits = self.client.limits();
        let parsed = parsed.ok().filter(|parsed| parsed.subject.len() <= limits.max_subject);
        let parsed = parsed.ok_or(reason::FILTER_INVALID)?;
        if !self.may_subscribe(&parsed) {
            return Err(reason::NOT_AUTHORIZED);
        }
        if self.subscriptions.find(filter).is_none()
            && !self.subscriptions.has_capacity(filter, limits.max_subscriptions)
        {
            return Err(reason::QUOTA_EXCEEDED);
        }
        // A member that leaves returns its messages to the group, which QoS 2 forbids.
        let qos_max =
            if parsed.is_shared() || self.client.settings().downgrade_qos2_subscribe { 1 } else { 2 };
        Ok(Subscription {
            qos: options.qos.value().min(qos_max).into(),
            no_local: options.no_local,
            retain_as_published: options.retain_as_published,
            ..parsed
        })
    }

    pub(super) fn may_subscribe(&self, Subscription { subject, group, .. }: &Subscription) -> bool {
        let tokens_max = self.client.limits().max_subscription_tokens;
        !topic::is_internal(subject.as_bytes())
            && tokens_max.is_none_or(|max| subject::tokens(subject.as_bytes()).count() <= max)
            && self.client.may_subscribe(subject.as_bytes(), group.as_bytes())
    }

    /// Returns its number, and the subscription that it replaces.
    pub(super) fn add_subscription(&mut self, subscription: Subscription) -> (u64, Option<Subscription>) {
        let (number, replaced) = self.subscriptions.insert(subscription);
        if let Some(added) = self.subscriptions.get(number).filter(|_| replaced.is_none()) {
            self.client.subscribe(number, added.subjects().map(str::as_bytes), added.group.as_bytes());
        }
        (number, replaced)
    }

    fn remove_subscription(&mut self, number: u64) {
        self.subscriptions.remove(number);
        self.client.unsubscribe(number);
        self.retained.retain(|read| read.number != number);
    }

    async fn save_subscriptions(&mut self) -> Result<(), StoreError> {
        if !self.is_persistent() {
            return Ok(());
        }
        let current: Vec<_> = self.subscriptions.iter().map(|(_, one)| one.clone()).collect();
        if current == self.session.record.subscriptions {
            return Ok(());
        }
        self.settle().await?;
        self.session.record.subscriptions = current;
        self.session.save(&self.account.store).await
    }

    pub(super) async fn on_unsubscribe(&mut self, packet: v5::Unsubscribe) -> Result<(), Ending> {
        if packet.topic_filters.is_empty() {
            return Err(Ending::protocol_error("UNSUBSCRIBE has no filter"));
        }
        // Messages that the client published before may be for these subscriptions.
        self.settle().await.map_err(|error| self.account.failed(error))?;
        self.deliver().await?;
        let mut codes = Vec::new();
        for filter in &packet.topic_filters {
            let number = self.subscriptions.find(filter).map(|(number, _)| number);
            codes.push(if number.is_some() { reason::SUCCESS } else { reason::NO_SUBSCRIPTION_EXISTED });
            number.into_iter().for_each(|number| self.remove_subscription(number));
        }
        self.apply_removals().await?;
        control::put_unsuback(self.output.ready(), self.version, packet.packet_id, &codes);
        Ok(())
    }

    /// Applies a reloaded configuration. The client loses the subscriptions and the will that it may no longer have.
    pub(super) async fn reauthorize(&mut self) -> Result<(), Ending> {
        self.client.reauthenticate().await?;
        let denied = self.subscriptions.iter().filter(|(_, one)| !self.may_subscribe(one));
        let denied: Vec<u64> = denied.map(|(number, _)| number).collect();
        denied.iter().for_each(|number| self.remove_subscription(*number));
        let client = &mut self.client;
        if self.session.record.will.take_if(|will| !client.may_publish(&will.subject, &will.reply)).is_some()
        {
            let saved = async {
                self.settle().await?;
                self.session.save(&self.account.store).await
            };
            saved.await.map_err(|error| self.account.failed(error))?;
        }
        if denied.is_empty() { Ok(()) } else { self.apply_removals().await }
    }

    /// The record changes first: a consumer with too many filters delivers nothing wrong.
    async fn apply_removals(&mut self) -> Result<(), Ending> {
        let applied = async {
            self.save_subscriptions().await?;
            self.update_consumers().await
        };
        applied.await.map_err(|error| self.account.failed(error))
    }

    pub(super) fn wants_retained(&self) -> bool {
        !self.retained.is_empty() && self.queue.bytes() < RETAINED_QUEUED_BYTES
    }

    /// Queues the next page of retained messages.
    pub(super) async fn read_retained(&mut self) -> Result<(), StoreError> {
        let Some(read) = self.retained.pop_front() else { return Ok(()) };
        let store = &self.account.store;
        let (messages, next) = if subject::has_wildcard(read.filter.as_bytes()) {
            let page = store.page(&RETAINED, &read.filter, read.from).await?;
            (page.messages, page.next)
        } else {
            (Vec::from_iter(store.last(&RETAINED, &read.filter).await?), None)
        };
        for mut message in messages.into_iter().map(|stored| stored.message) {
            if !message.payload.is_empty() && message.subject.starts_with(RETAINED.prefix.as_bytes()) {
                (message.subject, message.reply) =
                    (message.subject.slice(RETAINED.prefix.len()..), Bytes::new());
                self.queue.push(Origin::Retained(read.number), message);
            }
        }
        if let Some(from) = next {
            self.retained.push_front(RetainedRead { from, ..read });
        }
        Ok(())
    }
}
