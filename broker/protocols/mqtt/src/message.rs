//! What a publish stores, and the owned form of a message that is published later.

use bytes::Bytes;
use levee_protocol::time::Timestamp;
use levee_router::MessageRef;
use levee_router::local_client::Request;

use crate::headers::{self, Flags};
use crate::store::{MESSAGES, MSG_ID, RETAINED, Stream, TTL};

/// A held message, or a QoS 2 message that awaits its PUBREL. Without a subject, it is only the receipt of a QoS 2 message that is
/// published on arrival. Persisted: never renumber.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Message {
    /// Unique; the streams deduplicate by it.
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) subject: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) reply: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) header: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) payload: Vec<u8>,
    /// Whether the streams that confirm it have it. In a receipt: whether it is published.
    #[prost(bool, tag = "6")]
    pub(crate) is_confirmed: bool,
}

impl Message {
    pub(crate) fn new(id: String, MessageRef { subject, reply, header, payload }: MessageRef<'_>) -> Self {
        Self {
            id,
            subject: subject.into(),
            reply: reply.into(),
            header: header.into(),
            payload: payload.into(),
            is_confirmed: false,
        }
    }

    pub(crate) fn borrowed(&self) -> MessageRef<'_> {
        MessageRef {
            subject: &self.subject,
            reply: &self.reply,
            header: &self.header,
            payload: &self.payload,
        }
    }
}

/// Whether [`writes`] has any for a message. The subject is empty if a mapping has dropped it.
#[inline]
pub(crate) fn is_stored(subject: &[u8], flags: &Flags<'_>) -> bool {
    !subject.is_empty() && (flags.qos > 0 || is_sparkplug_birth(subject))
}

/// The write of a message with the retain flag, which precedes its delivery.
pub(crate) fn retained_write(message: MessageRef<'_>, id: &str, now: Timestamp) -> Request {
    write(message, &RETAINED, "", id, now)
}

/// The other writes that a publish needs: to the queue of QoS 1 and 2 messages, and of a Sparkplug certificate.
pub(crate) fn writes(
    message: MessageRef<'_>,
    id: &str,
    now: Timestamp,
) -> impl Iterator<Item = Request> + use<> {
    let certificate = || write(message, &RETAINED, "$sparkplug.certificates.", &format!("{id}.birth"), now);
    [
        (Flags::parse(message.header).qos > 0).then(|| write(message, &MESSAGES, "", id, now)),
        is_sparkplug_birth(message.subject).then(certificate),
    ]
    .into_iter()
    .flatten()
}

fn write(message: MessageRef<'_>, stream: &Stream, prefix: &str, id: &str, now: Timestamp) -> Request {
    let mut header = headers::for_storage(message.header, message.reply);
    header.push(MSG_ID, id);
    // An empty retained message only replaces its predecessor.
    let is_removal = stream.name == RETAINED.name && message.payload.is_empty();
    if let Some(secs) = if is_removal { Some(0) } else { Flags::parse(message.header).remaining_secs(now) } {
        header.push(TTL, format!("{}s", secs.max(1)));
    }
    let subject = [stream.prefix.as_bytes(), prefix.as_bytes(), message.subject].concat();
    let payload = Bytes::copy_from_slice(message.payload);
    Request { subject: subject.into(), header: header.finish().into(), payload }
}

/// Whether the topic is `spBv1.0/<group>/NBIRTH/...` or `spBv1.0/<group>/DBIRTH/...`.
#[inline]
fn is_sparkplug_birth(subject: &[u8]) -> bool {
    subject.strip_prefix(b"spBv1//0.").is_some_and(|rest| {
        let mut tokens = rest.split(|byte| *byte == b'.').skip(1);
        matches!((tokens.next(), tokens.next()), (Some(b"NBIRTH" | b"DBIRTH"), Some(_)))
    })
}
