//! Hot path: the client's publishes. Each goes to the router at once, and is acknowledged when all of its writes are
//! committed. Retained messages and those for a stream are the exceptions: they are [held](super::held) until they are stored.
//!
//! With QoS 2, a session that outlives its connection stores the message under its packet id before PUBREC, publishes it at
//! PUBREL, and deletes it before PUBCOMP. If a server dies between the last two, the next one publishes it again with the
//! same message id, and the stream drops the duplicate. Any other session publishes at once, and only remembers the
//! packet id. A stream gets the message before PUBREC in either case, because PUBCOMP cannot carry a refusal.
//!
//! A session must not store a message that a bus masks. It stores a *receipt* with the message id instead, and the message is
//! published before PUBREC. Until then the client has it, and a repeated PUBLISH gets the same id.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use bytes::Bytes;
use levee_frontend::client::{Offered, Wait};
use levee_protocol::time::Nanos;
use levee_router::MessageRef;
use levee_router::local_client::Request;
use prost::Message as _;

use super::held::{HeldPublish, Next};
use super::refused::Skipped;
use super::{Connection, Then};
use crate::ending::Ending;
use crate::frontend::Client;
use crate::headers::{self, Flags};
use crate::message::{self, Message};
use crate::packet::publish::{Property, Publish};
use crate::packet::{Ack, Frame, Version, kind, reason};
use crate::store::StoreError;
use crate::topic;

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
    /// The reason code of the next PUBACK or PUBREC, if a stream has refused its message.
    pub(super) refusal: Option<u8>,
    pub(super) skipped: Option<Box<Skipped>>,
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
    /// Published on arrival, with a receipt in the session.
    Receipted,
    /// An earlier connection has stored a receipt with this message id, and may not have published the message.
    Interrupted(String),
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
        let mut inbound = Self::default();
        for (id, message) in messages {
            let exchange = if !message.subject.is_empty() {
                inbound.unreleased_bytes += message.encoded_len();
                Exchange::Unreleased(Box::new(message))
            } else if message.is_confirmed {
                Exchange::Receipted
            } else {
                Exchange::Interrupted(message.id)
            };
            inbound.exchanges.insert(id, exchange);
        }
        inbound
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
        let bytes = header.len() + publish.payload.len();
        let flags = Flags { qos: publish.qos, retain: publish.retain, ..Flags::default() };
        if let Err(ending) = check_size(&self.client, bytes) {
            if publish.qos == 0 {
                return Err(ending);
            }
            self.refuse_oversized(publish.qos, publish.id, message);
        } else if publish.qos == 2 {
            self.on_qos2(publish.id, message, &flags)?;
        } else {
            let code = self.route(message, &flags, None, None);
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
        let flags = Flags { qos: publish.qos, retain: publish.retain, origin, expires, ..Flags::default() };
        headers::set_header(&mut buffers.header, &flags, publish.properties);
        Ok(())
    }

    /// Publishes or holds a message, which may be one that the session has `stored`. Its `receipt` is written first. Returns the
    /// reason code of its acknowledgment.
    #[inline]
    fn route(
        &mut self,
        message: MessageRef<'_>,
        flags: &Flags<'_>,
        stored: Option<&Message>,
        receipt: Option<Request>,
    ) -> u8 {
        if is_internal(message.subject, message.reply) {
            return self.deny(flags.qos, message.subject);
        }
        let wait = match flags.qos {
            _ if flags.retain || receipt.is_some() || !self.held.is_empty() => Wait::Always,
            0 => Wait::IfTooLarge,
            _ => Wait::ForStreams,
        };
        match self.client.offer(message, wait) {
            Offered::Denied => return self.deny(flags.qos, message.subject),
            Offered::Published => self.stage_writes(message, flags, stored.map(|stored| stored.id.as_str())),
            Offered::Held(reservation, streams) => {
                let held = stored.cloned().unwrap_or_else(|| Message::new(self.next_message_id(), message));
                let mapped = MessageRef { subject: self.client.destination(), ..message };
                let retained_write = (flags.retain && !mapped.subject.is_empty())
                    .then(|| message::retained_write(mapped, &held.id, self.account.store.now()));
                let next = Next::Publish(reservation);
                self.hold(HeldPublish {
                    message: held,
                    session_write: receipt,
                    streams,
                    retained_write,
                    next,
                });
            }
        }
        reason::SUCCESS
    }

    /// Stages the writes of the message that was just published.
    #[inline]
    pub(super) fn stage_writes(&mut self, message: MessageRef<'_>, flags: &Flags<'_>, id: Option<&str>) {
        if message::is_stored(self.client.destination(), flags) {
            let id = id.map_or_else(|| self.next_message_id(), str::to_owned);
            let message = MessageRef { subject: self.client.destination(), ..message };
            for write in message::writes(message, &id, self.account.store.now()) {
                let original = self.original(flags.qos, message.subject, || write.payload.clone());
                self.writes.stage(Some(write), Then::Stored { qos: flags.qos, original });
            }
        }
    }

    #[inline]
    pub(super) fn send_ack(&mut self, mut ack: Ack) {
        if matches!(ack.kind, kind::PUBACK | kind::PUBREC)
            && let Some(code) = self.inbound.refusal.take()
        {
            ack.code = code;
            // The exchange ends here, and the client may use its packet id again.
            if ack.kind == kind::PUBREC
                && let Some(Exchange::Unreleased(message)) = self.inbound.exchanges.remove(&ack.id)
            {
                self.inbound.unreleased_bytes -= message.encoded_len();
            }
        }
        ack.put(self.output.ready(), self.version);
    }

    /// With an id, a write that is in flight when its stream's leader dies is sent again, and stored once.
    pub(super) fn next_message_id(&mut self) -> String {
        self.inbound.message_ids += 1;
        format!("{}.{}.{}", self.account.server, self.session.record.connection, self.inbound.message_ids)
    }

    fn on_qos2(&mut self, id: u16, message: MessageRef<'_>, flags: &Flags<'_>) -> Result<(), Ending> {
        let pubrec = |code| Then::Send(Ack { kind: kind::PUBREC, id, code });
        if let Some(exchange) = self.inbound.exchanges.remove(&id) {
            if let Exchange::Interrupted(message_id) = exchange {
                self.publish_with_receipt(id, &Message::new(message_id, message), flags);
                return Ok(());
            }
            if let Exchange::Unreleased(message) = &exchange
                && !message.is_confirmed
            {
                self.store_unreleased(id, message, None);
            }
            self.inbound.exchanges.insert(id, exchange);
            self.stage(None, pubrec(reason::SUCCESS));
            return Ok(());
        }
        if self.version == Version::V5 && self.inbound.exchanges.len() >= usize::from(RECEIVE_MAX.get()) {
            let text = format!("more than {RECEIVE_MAX} QoS 2 messages are in flight");
            return Err(Ending::violation(reason::RECEIVE_MAXIMUM_EXCEEDED, text));
        }
        if !self.is_persistent() {
            let code = self.route(message, flags, None, None);
            if code == reason::SUCCESS {
                self.inbound.exchanges.insert(id, Exchange::Published);
            }
            self.stage(None, pubrec(code));
            return Ok(());
        }
        if !may_publish(&mut self.client, message.subject, message.reply) {
            let code = self.deny(2, message.subject);
            self.stage(None, pubrec(code));
            return Ok(());
        }
        if self.inbound.unreleased_bytes > self.client.limits().max_pending {
            return Err(Ending::violation(
                reason::QUOTA_EXCEEDED,
                "QoS 2 messages without PUBREL exceed max_pending",
            ));
        }
        let message = Box::new(Message::new(self.next_message_id(), message));
        if self.is_for_transform(&message.subject) {
            self.publish_with_receipt(id, &message, flags);
            return Ok(());
        }
        let write = self.session.state_write(&id.to_string(), message.encode_to_vec());
        self.inbound.unreleased_bytes += write.payload.len();
        self.store_unreleased(id, &message, Some(write));
        self.inbound.exchanges.insert(id, Exchange::Unreleased(message));
        self.stage(None, pubrec(reason::SUCCESS));
        Ok(())
    }

    fn publish_with_receipt(&mut self, id: u16, message: &Message, flags: &Flags<'_>) {
        let receipt = Message { id: message.id.clone(), ..Message::default() };
        let write = self.session.state_write(&id.to_string(), receipt.encode_to_vec());
        let code = self.route(message.borrowed(), flags, Some(message), Some(write));
        if code != reason::SUCCESS {
            self.stage(None, Then::Refuse(code));
        }
        self.inbound.exchanges.insert(id, Exchange::Receipted);
        self.stage(None, Then::Receipt(id));
        self.stage(None, Then::Send(Ack::success(kind::PUBREC, id)));
    }

    /// Stores that a message is published. PUBREC need not wait for that, because a client that gets it repeats nothing.
    pub(super) fn complete_receipt(&mut self, id: u16) {
        let receipt = Message { is_confirmed: true, ..Message::default() };
        let write = self.session.state_write(&id.to_string(), receipt.encode_to_vec());
        self.writes.stage(Some(write), Then::Nothing);
    }

    /// PUBREC waits for this after a refusal, or the next message with the packet id could get the refused one's message id.
    pub(super) async fn delete_receipt(&mut self, id: u16) -> Result<(), StoreError> {
        self.inbound.exchanges.remove(&id);
        self.account.store.write(self.session.state_write(&id.to_string(), Vec::new())).await.map(drop)
    }

    /// Stages the writes that a PUBREC waits for. The session needs none for a PUBLISH that is repeated.
    fn store_unreleased(&mut self, id: u16, message: &Message, session_write: Option<Request>) {
        let streams = self.client.confirming_streams(&message.subject);
        if streams.is_empty() {
            let original = self.original(2, &message.subject, || Bytes::copy_from_slice(&message.payload));
            return self.stage(session_write, Then::Stored { qos: 2, original });
        }
        let (message, next) = (message.clone(), Next::AwaitRelease(id));
        self.hold(HeldPublish { message, session_write, streams, retained_write: None, next });
    }

    /// Stores that the streams have an unreleased message. Its client may return when they have forgotten the message id.
    pub(super) fn record_confirmation(&mut self, id: u16, message_id: &str) {
        if let Some(Exchange::Unreleased(message)) = self.inbound.exchanges.get_mut(&id)
            && message.id == message_id
        {
            self.inbound.unreleased_bytes -= message.encoded_len();
            message.is_confirmed = true;
            let write = self.session.state_write(&id.to_string(), message.encode_to_vec());
            self.inbound.unreleased_bytes += write.payload.len();
            self.writes.stage(Some(write), Then::Nothing);
        }
    }

    pub(super) fn on_pubrel(&mut self, id: u16) {
        let pubcomp = |code| Then::Send(Ack { kind: kind::PUBCOMP, id, code });
        match self.inbound.exchanges.remove(&id) {
            None => self.stage(None, pubcomp(reason::PACKET_ID_NOT_FOUND)),
            Some(Exchange::Published) => self.stage(None, pubcomp(reason::SUCCESS)),
            Some(Exchange::Releasing) => drop(self.inbound.exchanges.insert(id, Exchange::Releasing)),
            Some(Exchange::Receipted | Exchange::Interrupted(_)) => {
                self.inbound.exchanges.insert(id, Exchange::Releasing);
                self.stage(None, Then::Complete(id));
            }
            Some(Exchange::Unreleased(message)) => {
                self.inbound.unreleased_bytes -= message.encoded_len();
                self.inbound.exchanges.insert(id, Exchange::Releasing);
                self.route(message.borrowed(), &Flags::parse(&message.header), Some(&*message), None);
                self.stage(None, Then::Complete(id));
            }
        }
    }

    pub(super) fn complete_release(&mut self, id: u16) {
        // PUBCOMP has no reason code for a refusal.
        self.inbound.refusal = None;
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
