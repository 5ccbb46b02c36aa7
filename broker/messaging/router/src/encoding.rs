//! Hot path: the formats in which messages are written to a subscriber's outbound queue.

use bytes::Bytes;
use levee_protocol::wire::encode::{self, Message};
use prost::encoding::{decode_varint, encode_varint};

use crate::MessageRef;

/// The format of a subscriber's messages.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Encoding {
    /// `MSG` and `HMSG` of the NATS client protocol.
    NatsText,
    /// For subscribers in this process: the lengths of subject, sid, reply, header and payload as varints,
    /// then those parts. It is never longer than the text, and it is neither stored nor sent.
    Structured,
}

impl Encoding {
    /// The start of every message on a route, for the encoding that can be completed with the bytes of a
    /// `PUB`. Otherwise empty.
    pub(crate) fn prefix(self, subject: &[u8], sid: &[u8]) -> Box<[u8]> {
        match self {
            Self::NatsText => [b"HMSG ", subject, b" ", sid, b" "].concat().into(),
            Self::Structured => Box::default(),
        }
    }

    /// Appends a message.
    #[inline]
    pub(crate) fn put_message(self, out: &mut Vec<u8>, message: &Message<'_>) {
        out.reserve(encode::message_len_max(message));
        match self {
            Self::NatsText => encode::message(out, message),
            Self::Structured => put_structured(out, message),
        }
    }

    /// Appends the response to a request on `subject` that has no responders.
    pub(crate) fn put_no_responders(self, out: &mut Vec<u8>, reply: &[u8], sid: &[u8], subject: &[u8]) {
        match self {
            Self::NatsText => encode::no_responders(out, reply, sid, subject),
            Self::Structured => {
                let header = [b"NATS/1.0 503\r\nNats-Subject: ", subject, b"\r\n\r\n"].concat();
                put_structured(out, &Message { subject: reply, sid, header: &header, ..Message::default() });
            }
        }
    }
}

fn put_structured(out: &mut Vec<u8>, message: &Message<'_>) {
    let parts = [message.subject, message.sid, message.reply, message.header, message.payload];
    for part in parts {
        encode_varint(part.len() as u64, out);
    }
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Visits the messages in a buffer of the structured encoding, each with its sid.
#[inline]
pub fn for_each_structured(mut buffer: &[u8], mut visit: impl FnMut(&[u8], MessageRef<'_>)) {
    while !buffer.is_empty() {
        let lengths = [(); 5].map(|()| decode_varint(&mut buffer).unwrap_or(0) as usize);
        let [subject, sid, reply, header, payload] =
            lengths.map(|length| buffer.split_off(..length).expect("the buffer has whole messages"));
        visit(sid, MessageRef { subject, reply, header, payload });
    }
}

/// A message decoded from the structured encoding.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Received {
    /// The subject.
    pub subject: Bytes,
    /// The reply subject; may be empty.
    pub reply: Bytes,
    /// The header block; empty if there is none.
    pub header: Bytes,
    /// The body.
    pub payload: Bytes,
    /// The id of the matching subscription, in decimal.
    pub sid: Bytes,
}

impl Received {
    /// Splits the first message off a buffer of whole messages, without copying. `None` at its end.
    pub(crate) fn take(buffer: &mut Bytes) -> Option<Self> {
        if buffer.is_empty() {
            return None;
        }
        let mut lengths = [0; 5];
        for length in &mut lengths {
            *length = usize::try_from(decode_varint(buffer).ok()?).ok()?;
        }
        let [subject, sid, reply, header, payload] = lengths.map(|length| buffer.split_to(length));
        Some(Self { subject, reply, header, payload, sid })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn structured_messages_keep_their_parts_and_are_no_longer_than_text() {
        for length in [0, 1, 127, 128, 20_000] {
            let [subject, reply, header, payload] = b"srhp".map(|byte| Bytes::from(vec![byte; length]));
            let message =
                Message { subject: &subject, sid: b"7", reply: &reply, header: &header, payload: &payload };
            let (mut structured, mut text) = (Vec::new(), Vec::new());
            for _ in 0..2 {
                Encoding::Structured.put_message(&mut structured, &message);
                Encoding::NatsText.put_message(&mut text, &message);
            }
            assert!(structured.len() <= text.len(), "{length}");

            let mut buffer = Bytes::from(structured);
            let expected = Some(Received { subject, reply, header, payload, sid: Bytes::from_static(b"7") });
            assert_eq!(Received::take(&mut buffer), expected);
            assert_eq!(Received::take(&mut buffer), expected);
            assert_eq!(Received::take(&mut buffer), None);
        }
    }
}
