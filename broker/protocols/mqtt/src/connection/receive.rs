//! Hot path: the client's publishes. Each goes to the router at once, and is acknowledged when all of its writes are
//! committed, including [that to a bus](crate::confirm).
//!
//! A retained message is the exception: it is held until it is stored, and so is whatever follows it. A new subscription
//! therefore either finds it in the stream or is in time for its delivery.
//!
//! With QoS 2, a session that outlives its connection stores the message under its packet id before PUBREC, publishes it at
//! PUBREL, and deletes it before PUBCOMP. If a server dies between the last two, the next one publishes it again with the
//! same message id, and the stream drops the duplicate. Any other session publishes at once, and only remembers the
//! packet id.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use levee_frontend::client::Reservation;
use levee_protocol::time::Nanos;
use levee_router::MessageRef;
use levee_router::local_client::Request;
use prost::Message as _;

use super::{Connection, Then};
use crate::confirm::{Confirmation, is_too_large};
use crate::ending::Ending;
use crate::frontend::Client;
use crate::headers::{self, Flags};
use crate::message::{self, Message};
use crate::packet::publish::{Property, Publish};
use crate::packet::{Ack, Frame, Version, kind, reason};
use crate::store::StoreError;
use crate::topic;
use crate::writes::Writes;

/// Unacknowledged publishes that an MQTT 5 client may have.
pub(super) const RECEIVE_MAX: NonZeroU16 = NonZeroU16::new(1024).expect("it is not zero");
pub(super) const TOPIC_ALIAS_MAX: u16 = 64;

/// The state of the client's publishes.
#[derive(Default)]
pub(super) struct Inbound {
    /// Subjects, by topic alias.
    aliases: BTreeMap<u16, Vec<u8>>,
    /// The QoS 2 exchanges before their PUBCOMP, by packet id.
    exchanges: BTreeMap<u16, Exchange>,
    /// The size of the unreleased messages.
    unreleased_bytes: usize,
    /// The writes to buses that are in flight. While there are any, a QoS 0 message follows them, or it would overtake them.
    pub(super) confirmations: usize,
    /// Whether a bus has refused the message of the next PUBACK.
    pub(super) is_refused: bool,
    message_ids: u64,
    buffers: Buffers,
}

enum Exchange {
    /// Stored in the session, to be published at PUBREL.
    Unreleased(Box<Message>),
    /// Published at PUBREL, and not yet deleted from the session.
    Releasing,
    /// Published on arrival.
    Published,
}

/// What waits until a retained message is stored.
pub(super) enum Held {
    /// That message, or a later one.
    Publish(Box<Message>, Reservation),
    /// A write or an acknowledgment, which keeps its order with those of the messages.
    Write(Option<Request>, Then),
}

/// The parts of the current message.
#[derive(Default)]
struct Buffers {
    subject: Vec<u8>,
    reply: Vec<u8>,
    header: Vec<u8>,
}

impl Inbound {
    pub(super) fn with_unreleased(messages: BTreeMap<u16, Message>) -> Self {
        Self {
            unreleased_bytes: messages.values().map(Message::encoded_len).sum(),
            exchanges: messages
                .into_iter()
                .map(|(id, one)| (id, Exchange::Unreleased(Box::new(one))))
                .collect(),
            ..Self::default()
        }
    }
}

impl Connection {
    #[inline]
    pub(super) fn on_publish(&mut self, frame: Frame<'_>) -> Result<(), Ending> {
        let publish = Publish::parse(frame, self.version)?;
        check_qos(&self.client, publish.qos)?;
        let mut buffers = std::mem::take(&mut self.inbound.buffers);
        self.translate(&publish, &mut buffers)?;
        let Buffers { subject, reply, header } = &buffers;
        let message = MessageRef { subject, reply, header, payload: publish.payload };
        check_size(&self.client, header.len() + publish.payload.len())?;
        let flags = Flags { qos: publish.qos, retain: publish.retain, ..Flags::default() };
        if publish.qos == 2 {
            self.on_qos2(publish.id, message, &flags)?;
        } else {
            let code = self.route(message, &flags, None);
            if publish.qos == 1 {
                self.stage(None, Then::Send(Ack { kind: kind::PUBACK, id: publish.id, code }));
            }
        }
        self.inbound.buffers = buffers;
        Ok(())
    }

    /// Fills `buffers` with the NATS form of a publish.
    #[inline]
    fn translate(&mut self, publish: &Publish<'_>, buffers: &mut Buffers) -> Result<(), Ending> {
        let (mut alias, mut expires) = (None, None);
        buffers.reply.clear();
        for property in Property::all(publish.properties) {
            match property {
                Property::TopicAlias(number) => alias = Some(number),
                Property::ResponseTopic(topic) => set_subject(&mut buffers.reply, topic, &self.client)?,
                Property::ExpirySecs(secs) => {
                    expires = Some(self.account.store.now().plus(Nanos::from_secs(secs.into())));
                }
                _ => {}
            }
        }
        match alias {
            None => set_subject(&mut buffers.subject, publish.topic, &self.client)?,
            Some(alias) if !(1..=TOPIC_ALIAS_MAX).contains(&alias) => {
                let text = format!("topic alias {alias} is not between 1 and {TOPIC_ALIAS_MAX}");
                return Err(Ending::violation(reason::TOPIC_ALIAS_INVALID, text));
            }
            Some(alias) if publish.topic.is_empty() => {
                let known = self.inbound.aliases.get(&alias);
                buffers
                    .subject
                    .clone_from(known.ok_or_else(|| Ending::protocol_error("unknown topic alias"))?);
            }
            Some(alias) => {
                set_subject(&mut buffers.subject, publish.topic, &self.client)?;
                self.inbound.aliases.entry(alias).or_default().clone_from(&buffers.subject);
            }
        }
        // A bridge publishes before it subscribes, and would get those retained messages back.
        let needs_origin = self.is_bridge || self.subscriptions.has_no_local();
        let origin = if needs_origin { self.session.record.id.as_bytes() } else { &[] };
        let flags = Flags { qos: publish.qos, retain: publish.retain, origin, expires, reply: &[] };
        headers::set_header(&mut buffers.header, &flags, publish.properties);
        Ok(())
    }

    /// Publishes or holds a message. Returns the reason code of its acknowledgment.
    #[inline]
    fn route(&mut self, message: MessageRef<'_>, flags: &Flags<'_>, id: Option<&str>) -> u8 {
        if is_internal(message.subject, message.reply) {
            return reason::NOT_AUTHORIZED;
        }
        if flags.retain || !self.held.is_empty() {
            return self.hold(message, flags, id);
        }
        self.client.set_can_confirm(flags.qos > 0 || self.inbound.confirmations > 0);
        if !self.client.publish(message) {
            return reason::NOT_AUTHORIZED;
        }
        self.stage_writes(message, flags, id);
        reason::SUCCESS
    }

    fn hold(&mut self, message: MessageRef<'_>, flags: &Flags<'_>, id: Option<&str>) -> u8 {
        let Some(reservation) = self.client.reserve(message) else { return reason::NOT_AUTHORIZED };
        let id = id.map_or_else(|| self.next_message_id(), str::to_owned);
        let mapped = MessageRef { subject: self.client.destination(), ..message };
        let write = (flags.retain && !mapped.subject.is_empty())
            .then(|| message::retained_write(mapped, &id, self.account.store.now()));
        let message = Box::new(Message::new(id, message));
        let bytes = message.encoded_len();
        self.held.stage_sized(write, Held::Publish(message, reservation), bytes);
        reason::SUCCESS
    }

    /// Publishes the retained messages that are stored by now, and what has waited for them.
    pub(super) fn release_held(&mut self) -> Result<(), StoreError> {
        // All are taken before the first is published, which refreshes the routes: these must be newer than the commits.
        let done: Vec<_> = std::iter::from_fn(|| self.held.take_done()).collect();
        for (outcome, held) in done {
            if let Some(Err(error)) = outcome {
                self.held = Writes::new();
                return Err(error.into());
            }
            match held {
                Held::Publish(message, reservation) => {
                    let flags = Flags::parse(&message.header);
                    self.client.set_can_confirm(flags.qos > 0 || self.inbound.confirmations > 0);
                    self.client.publish_reserved(message.borrowed(), reservation);
                    self.stage_writes(message.borrowed(), &flags, Some(&message.id));
                }
                Held::Write(request, then) => self.writes.stage(request, then),
            }
        }
        Ok(())
    }

    /// Stages the writes of the message that was just published.
    #[inline]
    fn stage_writes(&mut self, message: MessageRef<'_>, flags: &Flags<'_>, id: Option<&str>) {
        if self.client.must_confirm() || message::is_stored(self.client.destination(), flags) {
            let id = id.map_or_else(|| self.next_message_id(), str::to_owned);
            let message = MessageRef { subject: self.client.destination(), ..message };
            if self.client.must_confirm() {
                let (write, confirmation) = Confirmation::begin(message, &id, flags.qos);
                self.inbound.confirmations += 1;
                self.writes.stage(Some(write), Then::Confirm(Box::new(confirmation)));
            }
            for write in message::writes(message, &id, self.account.store.now()) {
                self.writes.stage(Some(write), Then::Nothing);
            }
        }
    }

    /// Whether the connection goes on after a failed write. Only MQTT 5 can tell a client not to repeat a message.
    pub(super) fn survives(&mut self, error: &StoreError, then: &Then) -> bool {
        let Then::Confirm(confirmation) = then else { return false };
        self.inbound.is_refused = confirmation.qos == 1 && self.version == Version::V5 && is_too_large(error);
        if self.inbound.is_refused {
            self.account.request_failure.record(error);
        }
        self.inbound.is_refused || confirmation.qos == 0
    }

    #[inline]
    pub(super) fn send_ack(&mut self, mut ack: Ack) {
        if ack.kind == kind::PUBACK && std::mem::take(&mut self.inbound.is_refused) {
            ack.code = reason::QUOTA_EXCEEDED;
        }
        ack.put(self.output.ready(), self.version);
    }

    /// Stages a write or an acknowledgment behind those of all earlier publishes.
    #[inline]
    fn stage(&mut self, request: Option<Request>, then: Then) {
        if self.held.is_empty() {
            self.writes.stage(request, then);
        } else {
            let bytes = request.as_ref().map_or(0, |request| request.payload.len());
            self.held.stage_sized(None, Held::Write(request, then), bytes);
        }
    }

    /// With an id, a write that is in flight when its stream's leader dies is sent again, and stored once.
    fn next_message_id(&mut self) -> String {
        self.inbound.message_ids += 1;
        format!("{}.{}.{}", self.account.server, self.session.record.connection, self.inbound.message_ids)
    }

    fn on_qos2(&mut self, id: u16, message: MessageRef<'_>, flags: &Flags<'_>) -> Result<(), Ending> {
        let pubrec = |code| Then::Send(Ack { kind: kind::PUBREC, id, code });
        if self.inbound.exchanges.contains_key(&id) {
            self.stage(None, pubrec(reason::SUCCESS));
            return Ok(());
        }
        if self.version == Version::V5 && self.inbound.exchanges.len() >= usize::from(RECEIVE_MAX.get()) {
            let text = format!("more than {RECEIVE_MAX} QoS 2 messages are in flight");
            return Err(Ending::violation(reason::RECEIVE_MAXIMUM_EXCEEDED, text));
        }
        if !self.is_persistent() {
            let code = self.route(message, flags, None);
            if code == reason::SUCCESS {
                self.inbound.exchanges.insert(id, Exchange::Published);
            }
            self.stage(None, pubrec(code));
            return Ok(());
        }
        if !may_publish(&mut self.client, message.subject, message.reply) {
            self.stage(None, pubrec(reason::NOT_AUTHORIZED));
            return Ok(());
        }
        if self.inbound.unreleased_bytes > self.client.limits().max_pending {
            return Err(Ending::violation(
                reason::QUOTA_EXCEEDED,
                "QoS 2 messages without PUBREL exceed max_pending",
            ));
        }
        let message = Box::new(Message::new(self.next_message_id(), message));
        let write = self.session.state_write(&id.to_string(), message.encode_to_vec());
        self.inbound.unreleased_bytes += write.payload.len();
        self.inbound.exchanges.insert(id, Exchange::Unreleased(message));
        self.stage(Some(write), pubrec(reason::SUCCESS));
        Ok(())
    }

    pub(super) fn on_pubrel(&mut self, id: u16) {
        let pubcomp = |code| Then::Send(Ack { kind: kind::PUBCOMP, id, code });
        match self.inbound.exchanges.remove(&id) {
            None => self.stage(None, pubcomp(reason::PACKET_ID_NOT_FOUND)),
            Some(Exchange::Published) => self.stage(None, pubcomp(reason::SUCCESS)),
            Some(Exchange::Releasing) => drop(self.inbound.exchanges.insert(id, Exchange::Releasing)),
            Some(Exchange::Unreleased(message)) => {
                self.inbound.unreleased_bytes -= message.encoded_len();
                self.inbound.exchanges.insert(id, Exchange::Releasing);
                self.route(message.borrowed(), &Flags::parse(&message.header), Some(&message.id));
                self.stage(None, Then::Complete(id));
            }
        }
    }

    pub(super) fn complete_release(&mut self, id: u16) {
        self.inbound.exchanges.remove(&id);
        let deletion = self.session.state_write(&id.to_string(), Vec::new());
        self.writes.stage(Some(deletion), Then::Send(Ack::success(kind::PUBCOMP, id)));
    }
}

/// Replaces `subject` with that of a topic that a client publishes to.
#[inline]
pub(super) fn set_subject(subject: &mut Vec<u8>, topic: &[u8], client: &Client) -> Result<(), Ending> {
    subject.clear();
    let checked = topic::put_subject(subject, topic).and_then(|()| {
        if subject.len() > client.limits().max_subject { Err("it exceeds max_control_line") } else { Ok(()) }
    });
    checked.map_err(|cause| {
        let shown = topic[..topic.len().min(100)].escape_ascii();
        Ending::violation(reason::TOPIC_INVALID, format!("invalid topic \"{shown}\": {cause}"))
    })
}

#[inline]
pub(super) fn check_qos(client: &Client, qos: u8) -> Result<(), Ending> {
    if qos == 2 && client.settings().reject_qos2_publish {
        return Err(Ending::violation(reason::QOS_NOT_SUPPORTED, "QoS 2 is refused by reject_qos2_publish"));
    }
    Ok(())
}

#[inline]
pub(super) fn check_size(client: &Client, bytes: usize) -> Result<(), Ending> {
    let max = client.limits().max_payload;
    if bytes > max { Err(Ending::too_large(bytes, max)) } else { Ok(()) }
}

/// Checks a message that is published later.
pub(super) fn may_publish(client: &mut Client, subject: &[u8], reply: &[u8]) -> bool {
    !is_internal(subject, reply) && client.may_publish(subject, reply)
}

#[inline]
fn is_internal(subject: &[u8], reply: &[u8]) -> bool {
    topic::is_internal(subject) || topic::is_internal(reply)
}
