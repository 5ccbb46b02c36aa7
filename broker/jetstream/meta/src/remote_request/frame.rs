//! The format of an API channel: a byte stream of frames, sent in pieces of at most [`PIECE_BYTES`].
//!
//! ```text
//! frame := kind u8 | id u64 | subject_len u16 | reply_len u16 | header_len u32 | payload_len u32
//!          | subject | reply | header | payload
//! ```
//!
//! Numbers are little-endian. The sending side chooses the ids and never reuses one.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_cluster::site::{ChannelSender, LinkError};
use levee_router::MessageRef;

/// Small enough that a large message on a slow link keeps arriving, and does not look like a silent site.
pub const PIECE_BYTES: usize = 64 << 10;
const HEAD_BYTES: usize = 21;
/// The largest `max_payload`, and the headers that a server adds to a message.
const BODY_BYTES_MAX: usize = 129 << 20;

/// The numbers are part of the protocol between sites.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// The client that sent the requests that follow, as JSON in the payload.
    Client = 1,
    /// A request, a publish or an ack. With id 0 it wants no response.
    Request = 2,
    /// A request whose responses are deliveries. The consumer sees interest in them until `Unsubscribe`.
    Pull = 3,
    /// Interest in the deliver subject of a push consumer. `reply` is the queue group.
    Subscribe = 4,
    /// Ends a `Pull` or a `Subscribe`.
    Unsubscribe = 5,
    /// A response or a delivery. An empty subject stands for the reply subject of the request.
    Message = 6,
    /// Sent by the serving side while it has nothing else to send.
    Heartbeat = 7,
}

/// One decoded frame.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Frame {
    /// What it carries.
    pub kind: Kind,
    /// The request or subscription that it belongs to.
    pub id: u64,
    /// The message's subject.
    pub subject: Bytes,
    /// The message's reply subject.
    pub reply: Bytes,
    /// The message's headers.
    pub header: Bytes,
    /// The message's body.
    pub payload: Bytes,
}

/// Why a frame does not decode.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Malformed {
    /// Its kind is unknown.
    #[error("an API frame has the unknown kind {0}")]
    Kind(u8),
    /// It exceeds the size limit.
    #[error("an API frame of {0} bytes exceeds the limit of {BODY_BYTES_MAX}")]
    TooLarge(usize),
    /// A subject is invalid.
    #[error("an API frame has white space or control characters in a subject")]
    Subject,
}

/// Appends one frame to `out`.
pub fn encode(out: &mut Vec<u8>, kind: Kind, id: u64, message: MessageRef<'_>) {
    let MessageRef { subject, reply, header, payload } = message;
    out.put_u8(kind as u8);
    out.put_u64_le(id);
    out.put_u16_le(u16::try_from(subject.len()).expect("bounded by max_control_line"));
    out.put_u16_le(u16::try_from(reply.len()).expect("bounded by max_control_line"));
    out.put_u32_le(u32::try_from(header.len()).expect("bounded by max_payload"));
    out.put_u32_le(u32::try_from(payload.len()).expect("bounded by max_payload"));
    for part in [subject, reply, header, payload] {
        out.extend_from_slice(part);
    }
}

/// Sends encoded frames.
pub async fn send(sender: &mut ChannelSender, frames: Vec<u8>) -> Result<(), LinkError> {
    let mut frames = Bytes::from(frames);
    while !frames.is_empty() {
        sender.send(frames.split_to(frames.len().min(PIECE_BYTES))).await?;
    }
    Ok(())
}

/// Reassembles frames. It allocates for the bytes that arrive, not for the lengths that a frame claims.
#[derive(Default)]
pub struct Decoder {
    buffer: BytesMut,
}

impl Decoder {
    /// Adds the next bytes of the channel.
    pub fn push(&mut self, piece: &[u8]) {
        self.buffer.extend_from_slice(piece);
    }

    /// `None` until the next frame is complete.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, Malformed> {
        let Some(mut head) = self.buffer.get(..HEAD_BYTES) else { return Ok(None) };
        let kind = match head.get_u8() {
            1 => Kind::Client,
            2 => Kind::Request,
            3 => Kind::Pull,
            4 => Kind::Subscribe,
            5 => Kind::Unsubscribe,
            6 => Kind::Message,
            7 => Kind::Heartbeat,
            other => return Err(Malformed::Kind(other)),
        };
        let id = head.get_u64_le();
        let lengths: [usize; 4] = [
            head.get_u16_le().into(),
            head.get_u16_le().into(),
            head.get_u32_le() as usize,
            head.get_u32_le() as usize,
        ];
        let body_bytes = lengths.iter().fold(0_usize, |sum, length| sum.saturating_add(*length));
        if body_bytes > BODY_BYTES_MAX {
            return Err(Malformed::TooLarge(body_bytes));
        }
        if self.buffer.len() < HEAD_BYTES + body_bytes {
            return Ok(None);
        }
        self.buffer.advance(HEAD_BYTES);
        let [subject, reply, header, payload] = lengths.map(|length| self.buffer.split_to(length).freeze());
        // Subjects end up in protocol lines to clients.
        if subject.iter().chain(&reply).any(|byte| matches!(byte, b' ' | b'\t' | b'\r' | b'\n')) {
            return Err(Malformed::Subject);
        }
        Ok(Some(Frame { kind, id, subject, reply, header, payload }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn decode(bytes: &[u8]) -> Result<Option<Frame>, Malformed> {
        let mut decoder = Decoder::default();
        decoder.push(bytes);
        decoder.next_frame()
    }

    #[test]
    fn frames_are_reassembled_from_pieces_of_any_size() {
        let mut bytes = Vec::new();
        let message = MessageRef { subject: b"s", reply: b"re", header: b"hdr", payload: b"body" };
        encode(&mut bytes, Kind::Message, 7, message);
        encode(&mut bytes, Kind::Heartbeat, 0, MessageRef::default());

        for size in 1..=bytes.len() {
            let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
            for piece in bytes.chunks(size) {
                decoder.push(piece);
                frames.extend(std::iter::from_fn(|| decoder.next_frame().unwrap()));
            }

            let [first, second] = &frames[..] else { panic!("{frames:?}") };
            assert_eq!((first.kind, first.id, second.kind), (Kind::Message, 7, Kind::Heartbeat));
            assert_eq!(
                [&first.subject, &first.reply, &first.header, &first.payload],
                ["s", "re", "hdr", "body"]
            );
        }
    }

    #[test]
    fn bad_frames_are_refused() {
        let mut oversized = vec![0xff; HEAD_BYTES];
        oversized[0] = Kind::Request as u8;
        let mut injection = Vec::new();
        encode(
            &mut injection,
            Kind::Message,
            1,
            MessageRef { subject: b"a\r\nPING", ..MessageRef::default() },
        );

        assert_eq!(decode(&[0; HEAD_BYTES]), Err(Malformed::Kind(0)));
        assert!(matches!(decode(&oversized), Err(Malformed::TooLarge(_))));
        assert_eq!(decode(&injection), Err(Malformed::Subject));
    }

    proptest! {
        #[test]
        fn garbage_is_refused_or_decodes_to_a_frame_that_encodes_to_the_same_bytes(
            kind in 0..9_u8,
            head in vec(prop_oneof![12 => Just(0_u8), 2 => 0..8_u8, 1 => any::<u8>()], HEAD_BYTES - 1),
            body in vec(any::<u8>(), 0..64),
        ) {
            let bytes = [&[kind], &head[..], &body[..]].concat();

            if let Ok(Some(Frame { kind, id, subject, reply, header, payload })) = decode(&bytes) {
                let message = MessageRef { subject: &subject, reply: &reply, header: &header, payload: &payload };
                let mut encoded = Vec::new();
                encode(&mut encoded, kind, id, message);
                prop_assert!(bytes.starts_with(&encoded));
            }
        }
    }
}
