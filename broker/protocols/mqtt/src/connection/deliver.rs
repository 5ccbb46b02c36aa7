//! Hot path: messages to the client. QoS 0 messages come straight from the router. Stored ones wait in a queue for a slot
//! in the window.

use std::collections::VecDeque;

use bytes::Bytes;
use levee_protocol::time::Timestamp;
use levee_router::MessageRef;
use levee_router::local_client::Received;

use super::Connection;
use super::output::Delivery;
use crate::ending::Ending;
use crate::headers::{Flags, Source};
use crate::packet::{Ack, Version, kind, reason};
use crate::subscriptions::Subscription;
use crate::window::{Arrival, Stage};

/// Output after which the queue waits for a flush.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// QoS 0 messages that may join a congested socket's queue. Further ones wait in the inbox.
const CONGESTED_LIVE_BYTES_MAX: usize = 64 << 10;
/// What a queued message costs besides its bytes.
const ENTRY_BYTES: usize = 256;

/// Stored messages that were not sent yet.
#[derive(Default)]
pub(super) struct Queue {
    entries: VecDeque<Queued>,
    bytes: usize,
    /// Whether some of the entries may be retained messages.
    has_retained: bool,
}

pub(super) struct Queued {
    pub(super) origin: Origin,
    /// With the publisher's subject. Its reply subject acknowledges it, if it is from a consumer.
    pub(super) message: Received,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Origin {
    /// The session's own consumer. A redelivery follows `ack_wait`.
    Own { seq: u64, is_redelivery: bool },
    /// No message: the session's own consumer has delivered all that it had.
    CaughtUp,
    /// The shared subscription with this number.
    Shared(u64),
    /// A retained message for the subscription with this number.
    Retained(u64),
}

impl Queue {
    pub(super) fn push(&mut self, origin: Origin, message: Received) {
        self.bytes += size(&message);
        self.has_retained =
            matches!(origin, Origin::Retained(_)) || (self.has_retained && !self.entries.is_empty());
        self.entries.push_back(Queued { origin, message });
    }

    fn pop(&mut self) -> Option<Queued> {
        self.entries.pop_front().inspect(|first| self.bytes -= size(&first.message))
    }

    fn put_back(&mut self, first: Queued) {
        self.bytes += size(&first.message);
        self.entries.push_front(first);
    }

    /// Removes the messages of these origins.
    pub(super) fn remove(&mut self, is_removed: impl Fn(Origin) -> bool) -> VecDeque<Queued> {
        let (removed, kept): (VecDeque<_>, _) =
            self.entries.drain(..).partition(|one| is_removed(one.origin));
        self.entries = kept;
        self.bytes -= removed.iter().map(|one| size(&one.message)).sum::<usize>();
        removed
    }

    /// Removes the retained messages of a subject, which must not follow a newer one that overtakes the queue.
    fn remove_retained(&mut self, subject: &[u8]) {
        if !self.has_retained {
            return;
        }
        self.has_retained = false;
        self.entries.retain(|Queued { origin, message }| {
            let is_retained = matches!(origin, Origin::Retained(_));
            let is_outdated = is_retained && message.subject == subject;
            self.has_retained |= is_retained;
            self.bytes -= if is_outdated { size(message) } else { 0 };
            !is_outdated
        });
    }

    /// Copies the newest messages out of the buffer that they arrived in, after the rest of it was dropped.
    pub(super) fn detach_newest(&mut self, count: usize) {
        for Queued { message, .. } in self.entries.iter_mut().rev().take(count) {
            let Received { sid, subject, reply, header, payload } = message;
            for part in [sid, subject, reply, header, payload] {
                *part = Bytes::copy_from_slice(part);
            }
        }
    }

    fn holds_retained(&mut self) -> bool {
        self.has_retained =
            self.has_retained && self.entries.iter().any(|one| matches!(one.origin, Origin::Retained(_)));
        self.has_retained
    }

    /// The ack subjects of the consumers' messages.
    pub(super) fn acks(&self) -> impl Iterator<Item = &Bytes> {
        self.entries.iter().map(|one| &one.message.reply).filter(|ack| !ack.is_empty())
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }
}

fn size(message: &Received) -> usize {
    ENTRY_BYTES + message.subject.len() + message.header.len() + message.payload.len()
}

/// What the subscriptions that match a message have asked for.
#[derive(Default)]
struct Wanted {
    /// `None` if no subscription matches.
    qos: Option<u8>,
    retain: bool,
    identifiers: Vec<u32>,
    /// The lowest of their numbers.
    oldest: Option<u64>,
}

impl Wanted {
    #[inline]
    fn add(&mut self, number: u64, subscription: &Subscription, flags: &Flags<'_>) {
        self.qos = self.qos.max(Some(subscription.granted().min(flags.qos)));
        self.retain |= subscription.retain_as_published && flags.retain;
        self.identifiers.extend(Some(subscription.identifier).filter(|identifier| *identifier > 0));
        self.oldest = Some(self.oldest.map_or(number, |oldest| oldest.min(number)));
    }

    #[inline]
    fn clear(&mut self) {
        (self.qos, self.retain, self.oldest) = (None, false, None);
        self.identifiers.clear();
    }
}

impl Connection {
    /// Moves what has arrived to the output. Returns whether more could follow at once.
    pub(super) async fn deliver(&mut self) -> Result<bool, Ending> {
        self.take_deliveries();
        if self.feed.as_ref().is_some_and(|feed| feed.needs_repair()) {
            Box::pin(self.repair_feed()).await?;
        }
        if self.wants_retained() {
            Box::pin(self.read_retained()).await.map_err(|error| self.account.failed(error))?;
        }
        if self.client.is_congested() {
            self.drain_inbox();
            return Ok(false);
        }
        self.output.live_bytes = 0;
        let now = self.account.store.now();
        let has_more = self.send_queued(now);
        // Retained messages come first, unless they wait for the client's acknowledgments.
        if has_more || self.wants_retained() {
            return Ok(true);
        }
        self.send_live(now);
        Ok(false)
    }

    /// The router also delivers a copy of each QoS 1 or 2 message, which is dropped. Those copies must not pile up while the
    /// socket is congested.
    fn drain_inbox(&mut self) {
        let bytes_max = CONGESTED_LIVE_BYTES_MAX.min(self.client.limits().max_pending / 8);
        if self.feed.is_some()
            && self.output.live_bytes < bytes_max
            && !self.has_retained_reads()
            && !self.queue.holds_retained()
        {
            let now = self.account.store.now();
            self.send_live(now);
        }
    }

    /// The router delivers a copy for each subscription. That of the oldest is sent for all of them.
    fn send_live(&mut self, now: Timestamp) {
        let before = self.output.ready_bytes();
        let Self { client, subscriptions, output, session, queue, feed, retained, .. } = self;
        let (mut wanted, mut expects_own) = (Wanted::default(), false);
        client.receive(|number, message| {
            let Some(subscription) = subscriptions.get(number) else { return };
            let flags = Flags::parse(message.header);
            let is_own = !flags.origin.is_empty() && flags.origin == session.record.id.as_bytes();
            wanted.clear();
            let mut add = |number, subscription: &Subscription| {
                if !subscription.excludes(message.subject, is_own) && !retained.covers(number, &flags) {
                    wanted.add(number, subscription, &flags);
                }
            };
            if subscriptions.may_overlap(subscription, message.subject) {
                subscriptions.for_each_match(message.subject, add);
            } else {
                add(number, subscription);
            }
            let comes_from_consumer = wanted.qos > Some(0) || (flags.qos > 0 && subscription.is_shared());
            expects_own |= comes_from_consumer && !subscription.is_shared();
            if comes_from_consumer || wanted.oldest != Some(number) {
                return;
            }
            if flags.retain {
                queue.remove_retained(message.subject);
            }
            let delivery = Delivery {
                message,
                flags,
                source: Source::Live,
                qos: 0,
                id: 0,
                is_duplicate: false,
                retain: wanted.retain,
                identifiers: &wanted.identifiers,
            };
            output.put(&delivery, now);
        });
        if let Some(feed) = feed.as_mut().filter(|feed| expects_own || feed.has_marked_backlog())
            && self.window.has_capacity()
        {
            feed.expect_delivery();
        }
        let added = self.output.ready_bytes() - before;
        self.output.live_bytes += added;
    }

    /// Returns whether it stopped for a flush.
    fn send_queued(&mut self, now: Timestamp) -> bool {
        while self.output.held_bytes() < BATCH_BYTES_MAX {
            if self.output.ready_bytes() >= BATCH_BYTES_MAX {
                return true;
            }
            let Some(queued) = self.queue.pop() else { break };
            if !self.send_stored(&queued, now) {
                self.queue.put_back(queued);
                break;
            }
        }
        false
    }

    /// Sends or drops a message. Returns false if it has to wait for a slot in the window.
    fn send_stored(&mut self, Queued { origin, message }: &Queued, now: Timestamp) -> bool {
        let (seq, arrival) = match *origin {
            Origin::CaughtUp => {
                self.drop_unsent_before(u64::MAX);
                return true;
            }
            Origin::Own { seq, .. } => {
                self.drop_unsent_before(seq);
                (seq, self.window.classify(seq))
            }
            Origin::Shared(number) if self.pass_on(number, message) => return true,
            Origin::Shared(_) | Origin::Retained(_) => (0, Arrival::New),
        };
        let flags = Flags::parse(&message.header);
        let wanted = self.wanted(*origin, &message.subject, &flags);
        // Copied, because the window must not keep the whole buffer that it arrived in.
        let ack = || Bytes::copy_from_slice(&message.reply);
        let is_expired = flags.expires.is_some_and(|expires| expires <= now);
        let (qos, id) = match (arrival, wanted.qos.filter(|_| !is_expired)) {
            (Arrival::Done, _) | (Arrival::New, None) => {
                self.window.skip(seq);
                self.acknowledge(ack());
                return true;
            }
            (Arrival::New, Some(0)) => (0, 0),
            (Arrival::New, Some(_)) if !self.window.accepts_new() => return false,
            (Arrival::New, Some(qos)) => (qos, self.window.insert(seq, qos, ack())),
            (Arrival::Unsent { .. }, _) if !self.window.has_capacity() => return false,
            (Arrival::Unsent { id, qos }, _) => {
                self.window.resend(id, ack());
                (qos, id)
            }
            (Arrival::Sent { id, qos }, _) => {
                self.window.resend(id, ack());
                // MQTT 5 forbids a repetition on the same connection.
                if self.version == Version::V5 || *origin != (Origin::Own { seq, is_redelivery: true }) {
                    return true;
                }
                (qos, id)
            }
        };
        if qos == 2 && arrival == Arrival::New && self.is_persistent() {
            self.output.require_save();
        }
        let Received { subject, header, payload, .. } = message;
        let delivery = Delivery {
            message: MessageRef { subject, reply: flags.reply, header, payload },
            flags,
            source: Source::Stored,
            qos,
            id,
            is_duplicate: arrival != Arrival::New,
            retain: wanted.retain,
            identifiers: &wanted.identifiers,
        };
        let is_sent = self.may_receive(*origin, subject) && self.output.put(&delivery, now);
        if qos == 0 || !is_sent {
            self.window.remove(id);
            self.window.skip(seq);
            self.acknowledge(ack());
        }
        true
    }

    fn wanted(&self, origin: Origin, subject: &[u8], flags: &Flags<'_>) -> Wanted {
        let mut wanted = Wanted::default();
        let is_own = flags.origin == self.session.record.id.as_bytes();
        let mut add = |number, subscription: &Subscription| {
            if !subscription.excludes(subject, is_own) && !self.retained.covers(number, flags) {
                wanted.add(number, subscription, flags);
            }
        };
        match origin {
            Origin::Own { seq, .. } => {
                self.subscriptions.for_each_match(subject, |number, subscription| {
                    if seq > subscription.after_seq {
                        add(number, subscription);
                    }
                });
                // If only subscriptions with QoS 0 match, the router has delivered it.
                wanted.qos = wanted.qos.filter(|qos| *qos > 0);
            }
            Origin::Shared(number) | Origin::Retained(number) => {
                self.subscriptions.get(number).into_iter().for_each(|subscription| add(number, subscription));
            }
            Origin::CaughtUp => {}
        }
        wanted.retain |= matches!(origin, Origin::Retained(_));
        wanted
    }

    /// The router checks live messages. Stored ones reach the connection in the broker's own name.
    fn may_receive(&self, origin: Origin, subject: &[u8]) -> bool {
        // That of a shared subscription was checked with its queue group.
        matches!(origin, Origin::Shared(_)) || self.client.may_subscribe(subject, &[])
    }

    fn drop_unsent_before(&mut self, seq: u64) {
        let released = self.window.drop_unsent_before(seq);
        self.send_pubrels(released);
    }

    pub(super) fn send_pubrels(&mut self, ids: impl IntoIterator<Item = u16>) {
        for id in ids {
            if self.is_persistent() {
                self.output.require_save();
            }
            Ack::success(kind::PUBREL, id).put(self.output.ordered(), self.version);
        }
    }

    /// PUBACK, PUBREC or PUBCOMP. One for an unknown packet id may follow a repetition, and is no error.
    pub(super) fn on_ack(&mut self, Ack { kind, id, code }: Ack) {
        let ack = match kind {
            kind::PUBACK => self.window.complete(id, Stage::Puback),
            kind::PUBCOMP => self.window.complete(id, Stage::Pubcomp),
            _ if code >= reason::UNSPECIFIED_ERROR => self.window.complete(id, Stage::Pubrec),
            _ => {
                let ack = self.window.release(id);
                if ack.is_some() {
                    self.send_pubrels([id]);
                } else {
                    let unknown = Ack { kind: kind::PUBREL, id, code: reason::PACKET_ID_NOT_FOUND };
                    unknown.put(self.output.ordered(), self.version);
                }
                ack
            }
        };
        self.acknowledge(ack.unwrap_or_default());
    }

    fn acknowledge(&mut self, subject: Bytes) {
        if let Some(feed) = self.feed.as_mut().filter(|_| !subject.is_empty()) {
            feed.acknowledge(subject);
        }
    }
}
