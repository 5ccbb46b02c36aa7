//! Hot path: PUBLISH and its properties, without allocations.

use levee_protocol::reader::ByteReader;

use super::{Frame, ReadMqtt as _, Version, kind, put_binary, put_variable, variable_len};
use crate::ending::Ending;

/// The fixed header's limit on the rest of a packet.
const BODY_BYTES_MAX: usize = (1 << 28) - 1;

/// A PUBLISH packet.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Publish<'a> {
    /// Empty if a topic alias replaces it.
    pub(crate) topic: &'a [u8],
    pub(crate) qos: u8,
    /// 0 with QoS 0.
    pub(crate) id: u16,
    pub(crate) is_duplicate: bool,
    pub(crate) retain: bool,
    /// Encoded; see [`Property`].
    pub(crate) properties: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl<'a> Publish<'a> {
    /// Reads a client's packet, and validates all but its topic.
    #[inline]
    pub(crate) fn parse(frame: Frame<'a>, version: Version) -> Result<Self, Ending> {
        let (flags, mut reader) = (frame.kind(), ByteReader::new(frame.body));
        let (qos, is_duplicate, retain) = ((flags >> 1) & 3, flags & 8 != 0, flags & 1 != 0);
        if qos == 3 {
            return Err(Ending::malformed("PUBLISH with QoS 3"));
        }
        let mut read = || {
            let topic = reader.binary()?;
            let id = if qos == 0 { 0 } else { reader.u16_be().filter(|id| *id != 0)? };
            let len = if version == Version::V5 { reader.variable()? } else { 0 };
            let properties = reader.take(len)?;
            Some(Self { topic, qos, id, is_duplicate, retain, properties, payload: reader.rest() })
        };
        let publish = read().ok_or_else(|| Ending::malformed("PUBLISH is truncated or has packet id 0"))?;
        if !publish.properties.is_empty() {
            Property::validate(publish.properties)?;
        }
        Ok(publish)
    }

    /// Appends the packet, unless it is larger than `bytes_max`. Returns whether it did.
    #[inline]
    pub(crate) fn put(&self, out: &mut Vec<u8>, version: Version, bytes_max: usize) -> bool {
        let properties = self.properties.len();
        let len = 2
            + self.topic.len()
            + if self.qos > 0 { 2 } else { 0 }
            + if version == Version::V5 { variable_len(properties) + properties } else { 0 }
            + self.payload.len();
        let total = 1 + variable_len(len) + len;
        if len > BODY_BYTES_MAX || total > bytes_max {
            return false;
        }
        out.reserve(total);
        out.push(
            kind::PUBLISH | (u8::from(self.is_duplicate) << 3) | (self.qos << 1) | u8::from(self.retain),
        );
        put_variable(out, len);
        put_binary(out, self.topic);
        if self.qos > 0 {
            out.extend_from_slice(&self.id.to_be_bytes());
        }
        if version == Version::V5 {
            put_variable(out, properties);
            out.extend_from_slice(self.properties);
        }
        out.extend_from_slice(self.payload);
        true
    }
}

/// An MQTT 3.1.1 PUBLISH with QoS 1 or 2 that is too large to read, and is skipped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Oversized {
    pub(crate) qos: u8,
    pub(crate) id: u16,
    pub(crate) payload_bytes: usize,
    /// The bytes of the packet that are not skipped yet.
    pub(crate) unread: usize,
}

impl Oversized {
    /// Reads the start of a packet that [`Frame::first`] has refused with `refusal`. Also returns its topic. `None` until its
    /// packet id has arrived.
    pub(crate) fn parse(input: &[u8], refusal: Ending) -> Result<Option<(Self, &[u8])>, Ending> {
        let mut reader = ByteReader::new(input);
        let (Some(flags @ kind::PUBLISH..=kind::PUBLISH_LAST), Some(len)) = (reader.u8(), reader.variable())
        else {
            return Err(refusal);
        };
        let qos @ (1 | 2) = (flags >> 1) & 3 else { return Err(refusal) };
        let unread = input.len() - reader.rest().len() + len;
        let Some(topic) = reader.binary() else { return Ok(None) };
        let Some(id) = reader.u16_be() else { return Ok(None) };
        let payload_bytes = len.checked_sub(topic.len() + 4).filter(|_| id != 0).ok_or(refusal)?;
        Ok(Some((Self { qos, id, payload_bytes, unread }, topic)))
    }
}

/// A property of a PUBLISH packet (section 3.3.2.3).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Property<'a> {
    IsUtf8(bool),
    ExpirySecs(u32),
    ContentType(&'a [u8]),
    ResponseTopic(&'a [u8]),
    Correlation(&'a [u8]),
    /// Only a server sends it.
    SubscriptionId(u32),
    TopicAlias(u16),
    User(&'a [u8], &'a [u8]),
}

impl<'a> Property<'a> {
    /// The properties of a validated packet.
    pub(crate) fn all(encoded: &'a [u8]) -> impl Iterator<Item = Self> {
        let mut reader = ByteReader::new(encoded);
        std::iter::from_fn(move || Self::read(&mut reader))
    }

    pub(crate) fn validate(encoded: &'a [u8]) -> Result<(), Ending> {
        let (mut reader, mut seen) = (ByteReader::new(encoded), 0_u64);
        while let Some(&id) = reader.rest().first() {
            let property = Self::read(&mut reader).ok_or_else(|| {
                Ending::malformed(format!("PUBLISH has an invalid property with identifier {id}"))
            })?;
            if seen & (1 << id) != 0 && !matches!(property, Self::User(..)) {
                return Err(Ending::protocol_error("PUBLISH repeats a property"));
            }
            seen |= 1 << id;
        }
        Ok(())
    }

    fn read(reader: &mut ByteReader<'a>) -> Option<Self> {
        Some(match reader.u8()? {
            0x01 => Self::IsUtf8(reader.u8().filter(|format| *format <= 1)? == 1),
            0x02 => Self::ExpirySecs(reader.u32_be()?),
            0x03 => Self::ContentType(reader.text()?),
            0x08 => Self::ResponseTopic(reader.text()?),
            0x09 => Self::Correlation(reader.binary()?),
            0x23 => Self::TopicAlias(reader.u16_be()?),
            0x26 => Self::User(reader.text()?, reader.text()?),
            _ => return None,
        })
    }

    /// Strings and binary data must have at most 65,535 bytes.
    pub(crate) fn put(self, out: &mut Vec<u8>) {
        let mut put_all = |id, parts: &[&[u8]]| {
            out.push(id);
            parts.iter().for_each(|part| put_binary(out, part));
        };
        match self {
            Self::IsUtf8(is_utf8) => out.extend([0x01, u8::from(is_utf8)]),
            Self::ExpirySecs(secs) => out.extend([0x02].into_iter().chain(secs.to_be_bytes())),
            Self::ContentType(text) => put_all(0x03, &[text]),
            Self::ResponseTopic(topic) => put_all(0x08, &[topic]),
            Self::Correlation(data) => put_all(0x09, &[data]),
            Self::SubscriptionId(id) => {
                out.push(0x0B);
                put_variable(out, id as usize);
            }
            Self::TopicAlias(alias) => out.extend([0x23].into_iter().chain(alias.to_be_bytes())),
            Self::User(name, value) => put_all(0x26, &[name, value]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(bytes: &[u8]) -> Result<Publish<'_>, Ending> {
        Publish::parse(Frame::first(bytes, 1000).unwrap().unwrap(), Version::V5)
    }

    #[test]
    fn a_publish_round_trips_with_its_properties() {
        let given = [
            Property::IsUtf8(true),
            Property::ExpirySecs(0),
            Property::Correlation(b"\0\xFF"),
            Property::TopicAlias(3),
            Property::User(b"a", b"1"),
            Property::User(b"a", b"2"),
        ];
        let (mut properties, mut out) = (Vec::new(), Vec::new());
        given.iter().for_each(|property| property.put(&mut properties));
        let (topic, payload, properties) = (b"a/b", &[7; 200], &properties[..]);
        let publish = Publish { topic, qos: 2, id: 9, is_duplicate: true, retain: true, properties, payload };

        assert!(publish.put(&mut out, Version::V5, usize::MAX));

        assert_eq!(parse(&out), Ok(publish));
        assert!(Property::all(properties).eq(given));
        assert!(publish.put(&mut Vec::new(), Version::V5, out.len()));
        assert!(!publish.put(&mut Vec::new(), Version::V5, out.len() - 1));
    }

    #[test]
    fn invalid_publishes_are_refused() {
        let invalid: [&[u8]; 6] = [
            b"\x36\x06\0\x01a\0\x01\0",
            b"\x32\x06\0\x01a\0\0\0",
            b"\x30\x03\0\x05a",
            b"\x30\x08\0\x01a\x04\x01\x01\x01\x01",
            b"\x30\x06\0\x01a\x02\xFF\x01",
            b"\x30\x08\0\x01a\x04\x03\0\x01\n",
        ];

        for packet in invalid {
            assert!(parse(packet).is_err(), "{packet:?}");
        }
    }
}
