//! Hot path: the flags and properties of an MQTT message as NATS headers. A message without properties has the one header
//! that nats-server gives it.

use std::borrow::Cow;
use std::io::Write as _;

use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

use crate::packet::is_text;
use crate::packet::publish::Property;

const START: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:";
/// The size of a block with nothing but the QoS.
pub(crate) const PLAIN_BYTES: usize = START.len() + b"0\r\n\r\n".len();

const OWN_PREFIX: &[u8] = b"Nmqtt-";
/// Headers that direct a stream, which a client must not set on the broker's own streams.
const STREAM_PREFIX: &[u8] = b"Nats-";
const QOS: &[u8] = b"Nmqtt-Pub";
/// `1`, or once the message is stored, its [`Position`].
const RETAIN: &[u8] = b"Nmqtt-Retain";
/// The publisher's session, if it has a subscription with No Local.
const ORIGIN: &[u8] = b"Nmqtt-Origin";
/// Milliseconds since 1970.
const EXPIRES: &[u8] = b"Nmqtt-Expires";
const UTF8: &[u8] = b"Nmqtt-Utf8";
const CONTENT_TYPE: &[u8] = b"Nmqtt-Content-Type";
const CORRELATION: &[u8] = b"Nmqtt-Correlation";
/// `name=value`, for a user property that can not be a header of its own.
const PROPERTY: &[u8] = b"Nmqtt-Property";
/// The reply subject of a stored message.
const REPLY: &str = "Nmqtt-Reply";

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'=');

/// Where a retained message is stored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Position {
    /// The creation time of the stream. A message may be from another account or cluster, whose sequences mean nothing here.
    pub(crate) stream: i64,
    pub(crate) seq: u64,
}

impl Position {
    fn parse(value: &[u8]) -> Option<Self> {
        let (stream, seq) = std::str::from_utf8(value).ok()?.split_once('.')?;
        Some(Self { stream: stream.parse().ok()?, seq: seq.parse().ok()? })
    }

    /// Adds it to the block of a retained message from [`set_header`], unless that would then exceed `bytes_max`.
    pub(crate) fn put(self, header: &mut Vec<u8>, bytes_max: usize) {
        let (value, line) = (format!("{}.{}", self.stream, self.seq), START.len() + b"0\r\n".len());
        let is_retained = header.get(line..).is_some_and(|rest| rest.starts_with(RETAIN));
        if is_retained && header.len() + value.len() <= bytes_max {
            let at = line + RETAIN.len() + b": ".len();
            header.splice(at..=at, value.bytes());
        }
    }
}

/// What the broker itself needs to know about a message.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Flags<'a> {
    /// 0 for a message of a NATS client.
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    /// Only read.
    pub(crate) position: Option<Position>,
    /// May be empty.
    pub(crate) origin: &'a [u8],
    pub(crate) expires: Option<Timestamp>,
    /// Only read from stored messages; may be empty.
    pub(crate) reply: &'a [u8],
}

impl<'a> Flags<'a> {
    #[inline]
    pub(crate) fn parse(header: &'a [u8]) -> Self {
        let mut flags = Self::default();
        if let Some(&[qos @ b'0'..=b'2', b'\r', b'\n', b'\r', b'\n']) = header.strip_prefix(START) {
            return Self { qos: qos - b'0', ..flags };
        }
        for (name, value) in HeaderBlock(header).iter() {
            match (name, value) {
                (QOS, [qos @ b'0'..=b'2']) => flags.qos = qos - b'0',
                (RETAIN, _) => (flags.retain, flags.position) = (true, Position::parse(value)),
                (ORIGIN, _) => flags.origin = value,
                (EXPIRES, _) => {
                    let millis = std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
                    flags.expires = millis.map(|millis| Timestamp(millis.saturating_mul(1_000_000)));
                }
                _ if name == REPLY.as_bytes() => flags.reply = value,
                _ => {}
            }
        }
        flags
    }

    /// The whole seconds until the message expires, rounded up.
    pub(crate) fn remaining_secs(&self, now: Timestamp) -> Option<u32> {
        let nanos = self.expires?.since(now).0.max(0).unsigned_abs();
        Some(u32::try_from(nanos.div_ceil(1_000_000_000)).unwrap_or(u32::MAX))
    }
}

/// Whether a block has no properties, by a check that is quicker than reading it.
#[inline]
pub(crate) fn is_plain(header: &[u8]) -> bool {
    header.is_empty() || (header.len() == PLAIN_BYTES && header.starts_with(START))
}

/// Replaces `header` with the block of a message. Properties that are flags, or not part of the message, are skipped.
#[inline]
pub(crate) fn set_header(header: &mut Vec<u8>, flags: &Flags<'_>, properties: &[u8]) {
    header.clear();
    header.extend_from_slice(START);
    header.extend_from_slice(&[b'0' + flags.qos, b'\r', b'\n']);
    if flags.retain {
        put_line(header, RETAIN, b"1");
    }
    if !flags.origin.is_empty() {
        put_line(header, ORIGIN, flags.origin);
    }
    if let Some(expires) = flags.expires {
        header.extend_from_slice(EXPIRES);
        write!(header, ": {}\r\n", expires.0 / 1_000_000).expect("writing to a vector does not fail");
    }
    for property in Property::all(properties) {
        match property {
            Property::IsUtf8(true) => put_line(header, UTF8, b"1"),
            Property::ContentType(text) => put_line(header, CONTENT_TYPE, text),
            Property::Correlation(data) => put_line(header, CORRELATION, escape(data).as_bytes()),
            Property::User(name, value) if is_header(name, value) => put_line(header, name, value),
            Property::User(name, value) => put_line(header, PROPERTY, escape_pair(name, value).as_bytes()),
            _ => {}
        }
    }
    header.extend_from_slice(b"\r\n");
}

fn put_line(header: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for part in [name, b": ", value, b"\r\n"] {
        header.extend_from_slice(part);
    }
}

/// Whether a user property is a header that NATS clients can parse, and that is read back unchanged.
fn is_header(name: &[u8], value: &[u8]) -> bool {
    let is_token = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    !name.is_empty()
        && name.iter().all(is_token)
        && !name.starts_with(OWN_PREFIX)
        && value.trim_ascii() == value
}

fn escape(bytes: &[u8]) -> Cow<'_, str> {
    percent_encode(bytes, ESCAPED).into()
}

fn escape_pair(name: &[u8], value: &[u8]) -> String {
    format!("{}={}", escape(name), escape(value))
}

/// The headers of a message for one of the broker's own streams.
pub(crate) fn for_storage(header: &[u8], reply: &[u8]) -> HeaderBuilder {
    let mut stored = if is_plain(header) {
        HeaderBuilder::from_block(header)
    } else {
        let mut stored = HeaderBuilder::new();
        for (name, value) in HeaderBlock(header).iter() {
            if name.starts_with(STREAM_PREFIX) {
                stored.push(&String::from_utf8_lossy(PROPERTY), escape_pair(name, value));
            } else {
                stored.push(&String::from_utf8_lossy(name), value);
            }
        }
        stored
    };
    if !reply.is_empty() {
        stored.push(REPLY, reply);
    }
    stored
}

/// Where a delivered message comes from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Source {
    /// Straight from its publisher.
    Live,
    /// From one of the broker's own streams, whose headers are not part of the message.
    Stored,
}

/// Appends the properties that the headers stand for, apart from flags. Headers that are no valid strings are skipped.
pub(crate) fn put_properties(out: &mut Vec<u8>, header: &[u8], source: Source) {
    let unescape = |bytes| Cow::<[u8]>::from(percent_decode(bytes));
    // A NATS client may repeat a header, but repeating one of these properties is a protocol error.
    let (mut is_utf8, mut content_type, mut correlation) = (false, None, None);
    let mut put_user = |name: &[u8], value: &[u8]| {
        if is_text(name) && is_text(value) {
            Property::User(name, value).put(out);
        }
    };
    for (name, value) in HeaderBlock(header).iter() {
        match name {
            UTF8 => is_utf8 = true,
            CONTENT_TYPE => content_type = Some(value).filter(|text| is_text(text)),
            CORRELATION => {
                correlation = Some(unescape(value)).filter(|data| u16::try_from(data.len()).is_ok())
            }
            PROPERTY => {
                if let Some(at) = value.iter().position(|byte| *byte == b'=') {
                    put_user(&unescape(&value[..at]), &unescape(&value[at + 1..]));
                }
            }
            _ if name.starts_with(OWN_PREFIX) => {}
            _ if name.starts_with(STREAM_PREFIX) && source == Source::Stored => {}
            _ => put_user(name, value),
        }
    }
    let single = [
        is_utf8.then_some(Property::IsUtf8(true)),
        content_type.map(Property::ContentType),
        correlation.as_deref().map(Property::Correlation),
    ];
    single.into_iter().flatten().for_each(|property| property.put(out));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_message_has_the_header_of_nats_server() {
        let (mut header, flags) = (Vec::new(), Flags { qos: 1, ..Flags::default() });

        set_header(&mut header, &flags, b"");

        assert_eq!(header, b"NATS/1.0\r\nNmqtt-Pub:1\r\n\r\n");
        assert_eq!((Flags::parse(&header), header.len()), (flags, PLAIN_BYTES));
    }

    #[test]
    fn properties_survive_storage_and_do_not_direct_the_stream() {
        let given = [
            Property::User(b"plain", "gr\u{fc}n".as_bytes()),
            Property::User(b"a: b=c", b" 100% "),
            Property::User(b"Nats-Rollup", b"all"),
            Property::User(b"Nmqtt-Pub", b"0"),
            Property::User(b"", b""),
            Property::IsUtf8(true),
            Property::ContentType(b"text/plain"),
            Property::Correlation(b"\r\n\0\xFF"),
        ];
        let flags = Flags {
            qos: 2,
            retain: true,
            origin: b"S",
            expires: Some(Timestamp(5_000_000)),
            reply: b"r",
            position: None,
        };
        let (mut properties, mut header, mut back) = (Vec::new(), Vec::new(), Vec::new());
        given.iter().for_each(|property| property.put(&mut properties));

        set_header(&mut header, &flags, &properties);
        let mut stored = for_storage(&header, flags.reply);
        stored.push("Nats-Msg-Id", "1");
        let stored = stored.finish();
        put_properties(&mut back, &stored, Source::Stored);

        assert_eq!((Flags::parse(&stored), back), (flags, properties));
        assert_eq!(HeaderBlock(&stored).get("Nats-Rollup"), None);
    }
}
