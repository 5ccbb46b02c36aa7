//! SUBSCRIBE and UNSUBSCRIBE. Consecutive packets of one kind are handled together, and share their commits.

use bytes::{Buf, BytesMut};
use levee_protocol::subject;
use rmqtt_codec::v5;

use super::Connection;
use crate::consumer;
use crate::ending::Ending;
use crate::packet::{Frame, control, kind, reason};
use crate::session::journal::{Changes, Journal};
use crate::store::StoreError;
use crate::subscriptions::Subscription;
use crate::topic;

/// Packets that are handled together.
const BATCH_MAX: usize = 256;

/// A filter of a SUBSCRIBE packet that was granted.
struct Granted {
    number: u64,
    replaced: Option<Subscription>,
    is_changed: bool,
    wants_retained: bool,
}

impl Connection {
    pub(super) async fn on_subscribe(
        &mut self,
        first: v5::Subscribe,
        input: &mut BytesMut,
    ) -> Result<(), Ending> {
        check_subscribe(&first)?;
        let packets = self.batch(first, input, kind::SUBSCRIBE, |next| match next {
            v5::Packet::Subscribe(next) if check_subscribe(&next).is_ok() => Some(next),
            _ => None,
        });
        self.subscribe_all(&packets).await.map_err(|error| self.account.failed(error))
    }

    /// Takes the packets of this kind that follow `first` in the input. An invalid one is left to close the connection.
    fn batch<P>(
        &self,
        first: P,
        input: &mut BytesMut,
        kind: u8,
        accept: fn(v5::Packet) -> Option<P>,
    ) -> Vec<P> {
        let mut packets = vec![first];
        while packets.len() < BATCH_MAX
            && let Ok(Some(frame)) = Frame::first(input, self.packet_bytes_max())
            && frame.kind() == kind
            && let Some(packet) = control::decode(frame, self.version).ok().and_then(accept)
        {
            let len = frame.bytes.len();
            input.advance(len);
            packets.push(packet);
        }
        packets
    }

    /// JetStream may refuse the consumer for one packet, which is no reason to refuse the others.
    async fn subscribe_all(&mut self, packets: &[v5::Subscribe]) -> Result<(), StoreError> {
        if packets.len() > 1 && self.subscribe(packets).await? {
            return Ok(());
        }
        for packet in packets {
            if !self.subscribe(std::slice::from_ref(packet)).await? {
                let codes = vec![reason::QUOTA_EXCEEDED; packet.topic_filters.len()];
                control::put_suback(self.output.ready(), self.version, packet.packet_id, &codes);
            }
        }
        Ok(())
    }

    /// Subscribes and acknowledges. Returns false, having done neither, if JetStream refuses a consumer.
    async fn subscribe(&mut self, packets: &[v5::Subscribe]) -> Result<bool, StoreError> {
        // The client's earlier publishes precede the subscription, and are among its retained messages.
        self.settle().await?;
        let mut filters = packets.iter().flat_map(|packet| &packet.topic_filters);
        let is_queued =
            |filter: &str| self.subscriptions.find(filter).is_some_and(|(_, known)| known.is_queued());
        let widens = self.has_own_consumer()
            && filters.any(|(filter, asked)| asked.qos.value() > 0 && !is_queued(filter));
        let after_seq = if widens { consumer::last_seq(&self.account.store).await? } else { 0 };
        let mut granted = Vec::new();
        let codes: Vec<_> =
            packets.iter().map(|packet| self.add_filters(packet, after_seq, &mut granted)).collect();
        let changed: Vec<u64> = granted.iter().filter(|one| one.is_changed).map(|one| one.number).collect();
        if !changed.is_empty() && !self.apply_additions(&changed, &mut granted).await? {
            return Ok(false);
        }
        let wanted = granted.iter().filter(|one| one.wants_retained);
        self.request_retained(wanted.map(|one| (one.number, one.replaced.is_some())).collect()).await?;
        for (packet, codes) in packets.iter().zip(codes) {
            control::put_suback(self.output.ready(), self.version, packet.packet_id, &codes);
        }
        Ok(true)
    }

    /// Adds the filters of a packet that the client may have. Returns the codes for its SUBACK.
    fn add_filters(&mut self, packet: &v5::Subscribe, after_seq: u64, granted: &mut Vec<Granted>) -> Vec<u8> {
        let (mut codes, mut exceeded) = (Vec::new(), None);
        for (filter, options) in &packet.topic_filters {
            let mut subscription = match self.admit(filter, options) {
                Ok(subscription) => subscription,
                Err(code) => {
                    codes.push(code);
                    continue;
                }
            };
            let known = self.subscriptions.find(filter).map(|(_, known)| known);
            if known.is_none()
                && let Some(limit) = self.subscriptions.exceeded_limit(&subscription, self.filters_max())
            {
                codes.push(reason::QUOTA_EXCEEDED);
                exceeded = Some(limit);
                continue;
            }
            if subscription.is_queued() {
                subscription.after_seq =
                    known.filter(|known| known.is_queued()).map_or(after_seq, |one| one.after_seq);
            }
            subscription.identifier = packet.id.map_or(0, Into::into);
            let wants_retained = !subscription.is_shared()
                && match options.retain_handling {
                    v5::RetainHandling::AtSubscribe => true,
                    v5::RetainHandling::AtSubscribeNew => known.is_none(),
                    v5::RetainHandling::NoAtSubscribe => false,
                };
            let is_changed = known != Some(&subscription);
            codes.push(subscription.granted());
            let (number, replaced) = self.add_subscription(subscription);
            granted.push(Granted { number, replaced, is_changed, wants_retained });
        }
        if let Some(limit) = exceeded {
            tracing::warn!(
                "{} - MQTT subscription refused: a session has at most {limit}",
                self.client.label()
            );
        }
        codes
    }

    fn filters_max(&self) -> usize {
        let of_user = self.client.limits().max_subscriptions.and_then(|max| usize::try_from(max).ok());
        self.client.settings().max_filters.min(of_user.unwrap_or(usize::MAX))
    }

    /// The consumers change first, so that they queue the messages of every stored subscription. Returns false, having taken
    /// the subscriptions back, if JetStream refuses one.
    async fn apply_additions(
        &mut self,
        changed: &[u64],
        granted: &mut Vec<Granted>,
    ) -> Result<bool, StoreError> {
        self.burst.before_change(self.subscriptions.count());
        let provenance = self.session.record.provenance();
        match self.update_consumers(changed).await {
            Err(StoreError::Refused(error)) => {
                tracing::warn!("{} - MQTT subscription refused: {error}", self.client.label());
                for Granted { number, replaced, .. } in granted.drain(..).rev() {
                    match replaced {
                        Some(replaced) => drop(self.add_subscription(replaced)),
                        None => drop(self.remove_subscription(number)),
                    }
                }
                self.update_consumers(&[]).await?;
                return Ok(false);
            }
            updated => updated?,
        }
        if provenance == self.session.record.provenance() {
            let added =
                changed.iter().filter_map(|number| self.subscriptions.get(*number)).cloned().collect();
            self.save_changes(&Changes { added, ..Changes::default() }).await?;
        } else {
            self.rewrite_record(Journal::None).await?;
        }
        self.burst.after_change();
        Ok(true)
    }

    /// The subscription that a client gets for a filter, or the reason code of the refusal.
    fn admit(&self, filter: &str, options: &v5::SubscriptionOptions) -> Result<Subscription, u8> {
        let fits = |parsed: &Subscription| {
            parsed.subject.len().max(parsed.group.len()) <= self.client.limits().max_subject
        };
        let parsed = Subscription::parse(filter).ok().filter(fits).ok_or(reason::FILTER_INVALID)?;
        if !self.may_subscribe(&parsed) {
            return Err(reason::NOT_AUTHORIZED);
        }
        // A member that leaves returns its messages to the group, which QoS 2 forbids.
        let qos_max =
            if parsed.is_shared() || self.client.settings().downgrade_qos2_subscribe { 1 } else { 2 };
        Ok(Subscription {
            qos: options.qos.value().min(qos_max).into(),
            no_local: options.no_local || (self.is_bridge && !parsed.is_shared()),
            retain_as_published: options.retain_as_published || self.is_bridge,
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

    /// Returns its filter.
    fn remove_subscription(&mut self, number: u64) -> Option<String> {
        self.client.unsubscribe(number);
        self.retained.forget(number);
        self.subscriptions.remove(number).map(|removed| removed.filter)
    }

    pub(super) async fn on_unsubscribe(
        &mut self,
        first: v5::Unsubscribe,
        input: &mut BytesMut,
    ) -> Result<(), Ending> {
        let packets = self.batch(first, input, kind::UNSUBSCRIBE, |next| match next {
            v5::Packet::Unsubscribe(next) => Some(next),
            _ => None,
        });
        // Messages that the client published before may be for these subscriptions.
        self.settle().await.map_err(|error| self.account.failed(error))?;
        self.deliver().await?;
        let (mut removed, mut unsubacks) = (Vec::new(), Vec::new());
        for packet in &packets {
            let mut codes = Vec::new();
            for filter in &packet.topic_filters {
                let number = self.subscriptions.find(filter).map(|(number, _)| number);
                codes.push(if number.is_some() { reason::SUCCESS } else { reason::NO_SUBSCRIPTION_EXISTED });
                removed.extend(number.and_then(|number| self.remove_subscription(number)));
            }
            control::put_unsuback(&mut unsubacks, self.version, packet.packet_id, &codes);
        }
        self.apply_removals(removed).await?;
        self.output.ready().append(&mut unsubacks);
        Ok(())
    }

    /// Applies a reloaded configuration. The client loses the subscriptions and the will that it may no longer have.
    pub(super) async fn reauthorize(&mut self) -> Result<(), Ending> {
        let permissions = self.client.info().permissions.clone();
        self.client.reauthenticate().await?;
        if let Some(feed) = self.feed.as_mut().filter(|_| permissions != self.client.info().permissions) {
            feed.shared.check_now();
        }
        let denied = self.subscriptions.iter().filter(|(_, one)| !self.may_subscribe(one));
        let denied: Vec<u64> = denied.map(|(number, _)| number).collect();
        let removed = denied.iter().filter_map(|number| self.remove_subscription(*number)).collect();
        let client = &mut self.client;
        if self.session.record.will.take_if(|will| !client.may_publish(&will.subject, &will.reply)).is_some()
        {
            let saved = async {
                self.settle().await?;
                self.session.save(&self.account.store).await
            };
            saved.await.map_err(|error| self.account.failed(error))?;
        }
        self.apply_removals(removed).await
    }

    /// The record changes first: a consumer with too many filters delivers nothing wrong.
    async fn apply_removals(&mut self, removed: Vec<String>) -> Result<(), Ending> {
        if removed.is_empty() {
            return Ok(());
        }
        self.burst.before_change(self.subscriptions.count());
        let applied = async {
            self.save_changes(&Changes { removed, ..Changes::default() }).await?;
            self.update_consumers(&[]).await
        };
        applied.await.map_err(|error| self.account.failed(error))?;
        self.burst.after_change();
        Ok(())
    }
}

fn check_subscribe(packet: &v5::Subscribe) -> Result<(), Ending> {
    if packet.topic_filters.iter().any(|(filter, options)| options.no_local && filter.starts_with("$share/"))
    {
        return Err(Ending::protocol_error("a shared subscription has No Local"));
    }
    Ok(())
}
