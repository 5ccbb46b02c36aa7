//! Hot path: the wire format. PUBLISH and its acknowledgments are read and written in place, because `rmqtt-codec` allocates
//! for each packet. It handles all other packets, in [`control`].

pub(crate) mod control;
pub(crate) mod publish;

use levee_protocol::reader::ByteReader;

use crate::ending::Ending;

/// The first bytes of packets.
pub(crate) mod kind {
    pub(crate) const CONNECT: u8 = 0x10;
    pub(crate) const PUBLISH: u8 = 0x30;
    pub(crate) const PUBLISH_LAST: u8 = 0x3F;
    pub(crate) const PUBACK: u8 = 0x40;
    pub(crate) const PUBREC: u8 = 0x50;
    pub(crate) const PUBREL: u8 = 0x62;
    pub(crate) const PUBCOMP: u8 = 0x70;
    pub(crate) const SUBSCRIBE: u8 = 0x82;
    pub(crate) const UNSUBSCRIBE: u8 = 0xA2;
    pub(crate) const PINGREQ: u8 = 0xC0;
    pub(crate) const PINGRESP: u8 = 0xD0;
}

/// The reason codes of MQTT 5 (section 2.4).
pub(crate) mod reason {
    pub(crate) const SUCCESS: u8 = 0x00;
    pub(crate) const NO_SUBSCRIPTION_EXISTED: u8 = 0x11;
    /// This and all higher codes are failures.
    pub(crate) const UNSPECIFIED_ERROR: u8 = 0x80;
    pub(crate) const MALFORMED_PACKET: u8 = 0x81;
    pub(crate) const PROTOCOL_ERROR: u8 = 0x82;
    pub(crate) const IMPLEMENTATION_SPECIFIC_ERROR: u8 = 0x83;
    pub(crate) const UNSUPPORTED_VERSION: u8 = 0x84;
    pub(crate) const CLIENT_ID_INVALID: u8 = 0x85;
    pub(crate) const BAD_USER_NAME_OR_PASSWORD: u8 = 0x86;
    pub(crate) const NOT_AUTHORIZED: u8 = 0x87;
    pub(crate) const SERVER_BUSY: u8 = 0x89;
    pub(crate) const SERVER_SHUTTING_DOWN: u8 = 0x8B;
    pub(crate) const BAD_AUTHENTICATION_METHOD: u8 = 0x8C;
    pub(crate) const KEEP_ALIVE_TIMEOUT: u8 = 0x8D;
    pub(crate) const SESSION_TAKEN_OVER: u8 = 0x8E;
    pub(crate) const FILTER_INVALID: u8 = 0x8F;
    pub(crate) const TOPIC_INVALID: u8 = 0x90;
    pub(crate) const PACKET_ID_NOT_FOUND: u8 = 0x92;
    pub(crate) const RECEIVE_MAXIMUM_EXCEEDED: u8 = 0x93;
    pub(crate) const TOPIC_ALIAS_INVALID: u8 = 0x94;
    pub(crate) const PACKET_TOO_LARGE: u8 = 0x95;
    pub(crate) const QUOTA_EXCEEDED: u8 = 0x97;
    pub(crate) const QOS_NOT_SUPPORTED: u8 = 0x9B;
    pub(crate) const USE_ANOTHER_SERVER: u8 = 0x9C;
}

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Version {
    /// MQTT 3.1.1.
    V3,
    /// MQTT 5.
    V5,
}

/// One complete packet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Frame<'a> {
    /// All of its bytes.
    pub(crate) bytes: &'a [u8],
    /// What follows the fixed header.
    pub(crate) body: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The packet at the start of `input`; `None` if it is incomplete. An oversized one is refused by its fixed header.
    #[inline]
    pub(crate) fn first(input: &'a [u8], body_bytes_max: usize) -> Result<Option<Self>, Ending> {
        let Some((_, rest)) = input.split_first() else { return Ok(None) };
        let mut reader = ByteReader::new(rest);
        let Some(len) = reader.variable() else {
            return if rest.len() < 4 {
                Ok(None)
            } else {
                Err(Ending::malformed("invalid remaining length"))
            };
        };
        if len > body_bytes_max {
            return Err(Ending::too_large(len, body_bytes_max));
        }
        Ok(reader.take(len).map(|body| Self { bytes: &input[..input.len() - reader.rest().len()], body }))
    }

    /// The first byte: the packet's type and flags.
    pub(crate) fn kind(self) -> u8 {
        self.bytes[0]
    }
}

/// PUBACK, PUBREC, PUBREL or PUBCOMP.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Ack {
    pub(crate) kind: u8,
    pub(crate) id: u16,
    pub(crate) code: u8,
}

impl Ack {
    pub(crate) fn success(kind: u8, id: u16) -> Self {
        Self { kind, id, code: reason::SUCCESS }
    }

    /// Properties are diagnostics for the peer's log, and are skipped.
    pub(crate) fn parse(frame: Frame<'_>, version: Version) -> Result<Self, Ending> {
        let mut reader = ByteReader::new(frame.body);
        let id = reader.u16_be().filter(|id| *id != 0 && (version == Version::V5 || reader.is_empty()));
        let id = id.ok_or_else(|| Ending::malformed("invalid acknowledgment"))?;
        Ok(Self { kind: frame.kind(), id, code: reader.u8().unwrap_or(reason::SUCCESS) })
    }

    pub(crate) fn put(self, out: &mut Vec<u8>, version: Version) {
        let [high, low] = self.id.to_be_bytes();
        if version == Version::V3 || self.code == reason::SUCCESS {
            out.extend_from_slice(&[self.kind, 2, high, low]);
        } else {
            out.extend_from_slice(&[self.kind, 3, high, low, self.code]);
        }
    }
}

/// Reads the data types of section 1.5. `None` if the input ends early or is invalid.
trait ReadMqtt<'a> {
    fn variable(&mut self) -> Option<usize>;
    fn binary(&mut self) -> Option<&'a [u8]>;

    fn text(&mut self) -> Option<&'a [u8]> {
        self.binary().filter(|text| is_text(text))
    }
}

impl<'a> ReadMqtt<'a> for ByteReader<'a> {
    #[inline]
    fn variable(&mut self) -> Option<usize> {
        self.bounded_varint::<4>().map(|value| value as usize)
    }

    #[inline]
    fn binary(&mut self) -> Option<&'a [u8]> {
        let len = self.u16_be()?;
        self.take(len.into())
    }
}

/// Whether these bytes may be sent as a string. Clients may disconnect on control characters and noncharacters (section
/// 1.5.4), so one publisher could otherwise disconnect its subscribers.
#[inline]
pub(crate) fn is_text(bytes: &[u8]) -> bool {
    let is_allowed = |char: char| {
        let code = u32::from(char);
        !char.is_control() && !(0xFDD0..=0xFDEF).contains(&code) && code & 0xFFFE != 0xFFFE
    };
    bytes.len() <= usize::from(u16::MAX)
        && (bytes.iter().all(|byte| (b' '..=b'~').contains(byte))
            || std::str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_allowed)))
}

#[inline]
fn put_variable(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[inline]
fn variable_len(value: usize) -> usize {
    value.max(1).ilog2() as usize / 7 + 1
}

/// The caller has checked that the length fits in two bytes.
#[inline]
fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_round_trip_at_their_boundaries() {
        for value in [0, 127, 128, 16_383, 16_384, 2_097_151, 2_097_152, 268_435_455] {
            let mut out = Vec::new();

            put_variable(&mut out, value);

            assert_eq!((ByteReader::new(&out).variable(), out.len()), (Some(value), variable_len(value)));
        }
    }

    #[test]
    fn a_frame_needs_all_of_its_bytes_unless_its_header_is_refused() {
        let packet = b"\x40\x02\x00\x07\xC0";
        let code = |input| Frame::first(input, 100).unwrap_err().code;

        for len in 0..4 {
            assert_eq!(Frame::first(&packet[..len], 100), Ok(None));
        }
        assert_eq!(Frame::first(packet, 100), Ok(Some(Frame { bytes: &packet[..4], body: &packet[2..4] })));
        assert_eq!(code(b"\x30\x65"), reason::PACKET_TOO_LARGE);
        assert_eq!(code(b"\x30\x80\x80\x80\x80"), reason::MALFORMED_PACKET);
    }
}
