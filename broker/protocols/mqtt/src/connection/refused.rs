//! The messages that can never be stored where they belong. MQTT 3.1.1 cannot tell a client so, and a client without an
//! acknowledgment repeats its message for ever. So the message is kept in a stream for the operator, and then acknowledged.
//! A denied message is only reported, because keeping it would let its user store what the permissions forbid.

use bytes::Bytes;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_router::MessageRef;
use levee_router::local_client::Request;

use super::receive::{may_publish, set_subject};
use super::{Connection, Then};
use crate::ending::Ending;
use crate::packet::publish::Oversized;
use crate::packet::{Ack, Version, kind, reason};
use crate::refusal::Refusal;
use crate::store::{MSG_ID, REFUSED, StoreError};

/// The room for the headers of a piece, within `max_payload`.
const HEADER_BYTES: usize = 2048;
/// How much of a client id or a cause goes into a header.
const TEXT_CHARS_MAX: usize = 300;

/// A message to keep, or a part of one that is still arriving.
pub(super) struct Original {
    subject: Vec<u8>,
    pub(super) payload: Bytes,
    /// Where that begins in the whole payload, and the size of the whole.
    offset: usize,
    size: usize,
    /// See [`Refusal::is_unmasked`].
    pub(super) is_unmasked: bool,
}

/// A packet that is too large to read at once.
pub(super) struct Skipped {
    packet: Oversized,
    /// `None` if the client may not publish it.
    subject: Option<Vec<u8>>,
    /// The bytes of its payload that are not staged yet.
    piece: Vec<u8>,
}

impl Connection {
    /// What has to be kept if a message is refused. `None` if its client would be told, or expects no acknowledgment.
    #[inline]
    pub(super) fn original(
        &self,
        qos: u8,
        subject: &[u8],
        payload: impl FnOnce() -> Bytes,
    ) -> Option<Box<Original>> {
        (qos > 0 && self.version != Version::V5).then(|| {
            let payload = payload();
            Box::new(Original {
                subject: subject.to_vec(),
                offset: 0,
                size: payload.len(),
                payload,
                is_unmasked: false,
            })
        })
    }

    /// Stores a refused message, in pieces that a NATS client can read. One that a transform should have masked leaves one record
    /// without its payload.
    pub(super) async fn keep(&mut self, original: &Original, cause: &str) -> Result<(), StoreError> {
        // A message that is too large is refused without the verdict of its bus.
        let is_withheld = original.is_unmasked || self.is_for_transform(&original.subject);
        if is_withheld && original.offset > 0 {
            return Ok(());
        }
        let (id, piece_max) = (self.next_message_id(), self.piece_bytes_max());
        let payload = if is_withheld { Bytes::new() } else { original.payload.clone() };
        let store = &self.account.store;
        let subject = Bytes::from([REFUSED.prefix.as_bytes(), original.subject.as_slice()].concat());
        let client_id = shortened(&self.session.record.client_id);
        store.check_room_for_refused().await?;
        for start in (0..payload.len().max(1)).step_by(piece_max) {
            let mut header = HeaderBuilder::new();
            header.push(MSG_ID, format!("{id}.{start}"));
            header.push("Levee-Refused-Client", &client_id).push("Levee-Refused-Cause", shortened(cause));
            header.push_number("Levee-Refused-Offset", (original.offset + start) as u64);
            header.push_number("Levee-Refused-Size", original.size as u64);
            let payload = payload.slice(start..payload.len().min(start + piece_max));
            store
                .write(Request { subject: subject.clone(), header: header.finish().into(), payload })
                .await?;
        }
        Ok(())
    }

    /// Whether a bus with a transform captures a subject.
    pub(super) fn is_for_transform(&mut self, subject: &[u8]) -> bool {
        let (streams, store) = (self.client.confirming_streams(subject), &self.account.store);
        let services = store.router().services();
        services.transforms(&store.account, subject)
            || streams.iter().any(|stream| services.transforms(&stream.account, &stream.subject))
    }

    fn piece_bytes_max(&self) -> usize {
        let max = self.client.limits().max_payload;
        (max - HEADER_BYTES.min(max / 2)).max(1)
    }

    /// Begins to skip the packet that [`Frame::first`](crate::packet::Frame::first) has refused, if the client would otherwise repeat
    /// it for ever. An MQTT 5 client knows the limit, and the standard demands its disconnection. Returns false if more input is
    /// needed first.
    pub(super) fn begin_skip(&mut self, input: &[u8], refusal: Ending) -> Result<bool, Ending> {
        if self.version == Version::V5 {
            return Err(refusal);
        }
        let Some((packet, topic)) = Oversized::parse(input, refusal)? else { return Ok(false) };
        let mut subject = Vec::new();
        set_subject(&mut subject, topic, &self.client)?;
        let subject = may_publish(&mut self.client, &subject, b"").then_some(subject);
        self.inbound.skipped = Some(Box::new(Skipped { packet, subject, piece: Vec::new() }));
        Ok(true)
    }

    /// Removes what belongs to a skipped packet from the input.
    #[inline]
    pub(super) fn skip(&mut self, input: &mut &[u8]) {
        let Some(mut skipped) = self.inbound.skipped.take() else { return };
        let Skipped { packet, subject, piece } = &mut *skipped;
        let (read, rest) = input.split_at(packet.unread.min(input.len()));
        let payload_start = packet.unread.saturating_sub(packet.payload_bytes).min(read.len());
        packet.unread -= read.len();
        *input = rest;
        if let Some(subject) = subject {
            piece.extend_from_slice(&read[payload_start..]);
            if piece.len() >= self.piece_bytes_max() || packet.unread == 0 {
                let (payload, size) = (Bytes::from(std::mem::take(piece)), packet.payload_bytes);
                let offset = size - packet.unread - payload.len();
                let original = Box::new(Original {
                    subject: subject.clone(),
                    payload,
                    offset,
                    size,
                    is_unmasked: false,
                });
                self.stage(None, Then::Keep(original, self.over_max_payload(size).cause));
            }
        }
        if packet.unread == 0 {
            self.end_oversized(packet.qos, packet.id, packet.payload_bytes);
        } else {
            self.inbound.skipped = Some(skipped);
        }
    }

    /// Refuses a message that exceeds `max_payload`, although its packet could be read.
    #[cold]
    pub(super) fn refuse_oversized(&mut self, qos: u8, id: u16, message: MessageRef<'_>) {
        let bytes = message.header.len() + message.payload.len();
        if let Some(original) =
            self.original(qos, message.subject, || Bytes::copy_from_slice(message.payload))
            && may_publish(&mut self.client, message.subject, message.reply)
        {
            self.stage(None, Then::Keep(original, self.over_max_payload(bytes).cause));
        }
        self.end_oversized(qos, id, bytes);
    }

    fn end_oversized(&mut self, qos: u8, id: u16, bytes: usize) {
        let refusal = self.over_max_payload(bytes);
        self.report(&refusal);
        let kind = if qos == 1 { kind::PUBACK } else { kind::PUBREC };
        self.stage(None, Then::Send(Ack { kind, id, code: refusal.code }));
    }

    fn over_max_payload(&self, bytes: usize) -> Refusal {
        Refusal::over_max_payload(bytes, self.client.limits().max_payload)
    }

    /// Returns the reason code for a denied publish. Notifies the operator if the client will take it for stored.
    #[cold]
    pub(super) fn deny(&self, qos: u8, subject: &[u8]) -> u8 {
        if qos > 0 && self.version != Version::V5 {
            let subject = shortened(&String::from_utf8_lossy(subject));
            let cause = format!("its user may not publish on {subject:?}, so it is not kept");
            self.report(&Refusal { code: reason::NOT_AUTHORIZED, cause, is_unmasked: false });
        }
        reason::NOT_AUTHORIZED
    }

    /// Notifies the operator of a refused message.
    pub(super) fn report(&self, refusal: &Refusal) {
        let (account, client_id) = (&self.account, &self.session.record.client_id);
        account.metrics.refused.increment(1);
        account.refusal.record(&account.store.account, client_id, &refusal.cause);
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
