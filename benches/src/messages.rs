//! Generates the protocol text of published messages.

pub mod json;

use std::io::Write as _;
use std::sync::OnceLock;

/// Size of the random pool that payloads are sliced from. Larger than the window of any compressor in use.
const POOL_BYTES: usize = 4 << 20;

/// The subjects to publish to.
#[derive(Clone, Copy, Debug)]
pub enum Subjects {
    /// `bench`.
    One,
    /// `bench.probe`.
    Probe,
    /// `stream.<n>`, the same for every message.
    Stream(u64),
    /// `bench.0`, `bench.1` and so on, round-robin.
    InTurns(u64),
    /// `bench.<n>`, in a reproducible random order.
    AtRandom(u64),
    /// `bench.<n % groups>.<n>`, each once: for filters that match a part.
    Grouped(u64),
    /// `bench.<n>.normal` in a reproducible random order, and `bench.<n>.urgent` for every tenth message.
    Jobs(u64),
    /// Keys of a bucket, round-robin.
    Keys(u64),
    /// Keys of a bucket, in a different random order for each writer.
    KeysAtRandom {
        /// Number of keys.
        keys: u64,
        /// The writer's number.
        writer: u64,
    },
}

/// The header of each message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Header {
    /// No header.
    None,
    /// A unique `Nats-Msg-Id`.
    MsgId,
    /// `Nats-Incr: 1`, for a counter.
    Increment,
    /// `Nats-TTL`, in seconds.
    Ttl(u64),
}

/// What the bodies are made of.
#[derive(Clone, Copy, Debug)]
pub enum Body {
    /// Random bytes, which do not compress.
    Random,
    /// Events of [`json::BYTES`].
    Json,
}

/// The template for a publisher's messages.
#[derive(Clone, Debug)]
pub struct Messages {
    /// The subjects to publish to.
    pub subjects: Subjects,
    /// The reply subject for acknowledgements; empty for none.
    pub reply: String,
    /// Body bytes, at least 8 if there are stamps.
    pub payload_bytes: usize,
    /// The header of each message.
    pub header: Header,
    /// What the bodies are made of.
    pub body: Body,
}

impl Messages {
    /// Plain messages on one subject.
    #[must_use]
    pub fn plain(payload_bytes: usize, reply: &str) -> Self {
        Self {
            subjects: Subjects::One,
            reply: reply.to_owned(),
            payload_bytes,
            header: Header::None,
            body: Body::Random,
        }
    }

    /// Appends message `n`. The body begins with `stamp` if there is one.
    pub fn append(&self, buffer: &mut Vec<u8>, n: u64, stamp: Option<u64>) {
        let header = self.header.text(n);
        buffer.extend_from_slice(if header.is_empty() { b"PUB " } else { b"HPUB " });
        self.append_subject(buffer, n);
        buffer.push(b' ');
        buffer.extend_from_slice(self.reply.as_bytes());
        let sizes = if header.is_empty() {
            write!(buffer, " {}\r\n", self.payload_bytes)
        } else {
            write!(buffer, " {} {}\r\n{header}", header.len(), header.len() + self.payload_bytes)
        };
        sizes.expect("a vector takes everything");
        let body = buffer.len();
        buffer.extend_from_slice(match self.body {
            Body::Random => payload(n, self.payload_bytes),
            Body::Json => json::payload(n),
        });
        if let Some(stamp) = stamp {
            buffer[body..body + 8].copy_from_slice(&stamp.to_le_bytes());
        }
        buffer.extend_from_slice(b"\r\n");
    }

    fn append_subject(&self, buffer: &mut Vec<u8>, n: u64) {
        match self.subjects {
            Subjects::One => write!(buffer, "bench"),
            Subjects::Probe => write!(buffer, "bench.probe"),
            Subjects::Stream(stream) => write!(buffer, "stream.{stream}"),
            Subjects::InTurns(count) => write!(buffer, "bench.{}", n % count),
            Subjects::AtRandom(count) => write!(buffer, "bench.{}", mix(n) % count),
            Subjects::Grouped(groups) => write!(buffer, "bench.{}.{n}", n % groups),
            Subjects::Jobs(keys) => {
                let level = if n.is_multiple_of(10) { "urgent" } else { "normal" };
                write!(buffer, "bench.{}.{level}", mix(n) % keys)
            }
            Subjects::Keys(keys) => write!(buffer, "$KV.bench.{}", n % keys),
            Subjects::KeysAtRandom { keys, writer } => {
                write!(buffer, "$KV.bench.{}", mix(writer << 32 | n) % keys)
            }
        }
        .expect("a vector takes everything");
    }
}

impl Header {
    /// The header block of message `n`, or nothing.
    fn text(self, n: u64) -> String {
        match self {
            Self::None => String::new(),
            Self::MsgId => format!("NATS/1.0\r\nNats-Msg-Id: {n}\r\n\r\n"),
            Self::Increment => "NATS/1.0\r\nNats-Incr: 1\r\n\r\n".to_owned(),
            Self::Ttl(seconds) => format!("NATS/1.0\r\nNats-TTL: {seconds}\r\n\r\n"),
        }
    }
}

/// The stamp at the front of a body.
#[must_use]
pub fn stamp(payload: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(payload.get(..8)?.try_into().ok()?))
}

/// A deterministic pseudo-random function of `n`.
#[must_use]
pub fn mix(n: u64) -> u64 {
    let mut x = n.wrapping_add(0x9E37_79B9_7F4A_7C15);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

/// The body of message `n`.
#[must_use]
pub fn payload(n: u64, bytes: usize) -> &'static [u8] {
    static POOL: OnceLock<Vec<u8>> = OnceLock::new();
    let pool =
        POOL.get_or_init(|| (0..POOL_BYTES as u64 / 8).flat_map(|word| mix(word).to_le_bytes()).collect());
    let at = (n as usize).wrapping_mul(bytes) % (POOL_BYTES - bytes);
    &pool[at..at + bytes]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(messages: &Messages, n: u64, stamp: Option<u64>) -> Vec<u8> {
        let mut buffer = Vec::new();
        messages.append(&mut buffer, n, stamp);
        buffer
    }

    #[test]
    fn a_message_is_a_pub_with_its_stamp_in_front() {
        let messages = Messages::plain(16, "");

        let text = text(&messages, 3, Some(42));

        let head = b"PUB bench  16\r\n";
        assert!(text.starts_with(head));
        assert_eq!(stamp(&text[head.len()..]), Some(42));
        assert_eq!(text.len(), head.len() + 16 + 2);
    }

    #[test]
    fn ids_are_in_a_header_whose_length_is_right() {
        let messages = Messages { header: Header::MsgId, ..Messages::plain(8, "r") };

        let text = text(&messages, 7, None);

        let header = "NATS/1.0\r\nNats-Msg-Id: 7\r\n\r\n";
        let expected = format!("HPUB bench r {} {}\r\n{header}", header.len(), header.len() + 8);
        assert!(text.starts_with(expected.as_bytes()));
    }

    #[test]
    fn an_increment_has_no_body() {
        let messages = Messages { header: Header::Increment, ..Messages::plain(0, "r") };

        let header = "NATS/1.0\r\nNats-Incr: 1\r\n\r\n";
        let length = header.len();
        assert_eq!(
            text(&messages, 7, None),
            format!("HPUB bench r {length} {length}\r\n{header}\r\n").as_bytes()
        );
    }

    #[test]
    fn consecutive_payloads_differ() {
        assert_ne!(payload(1, 128), payload(2, 128));
        assert_eq!(payload(5, 16384).len(), 16384);
    }
}
