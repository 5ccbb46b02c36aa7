//! The packets other than PUBLISH and its acknowledgments. Those of MQTT 3.1.1 are converted to and from their MQTT 5 form.

use std::num::NonZeroU16;

use bytes::BytesMut;
use levee_protocol::reader::ByteReader;
use rmqtt_codec::error::DecodeError;
use rmqtt_codec::{v3, v5};
use tokio_util::codec::{Decoder, Encoder};

use super::{Frame, ReadMqtt as _, Version, kind, reason};
use crate::ending::Ending;

/// The session expiry interval of a session that never expires.
pub(crate) const NEVER_EXPIRES: u32 = u32::MAX;
/// nats-server's return code for a will with QoS 2 under `reject_qos2_publish`.
const QOS2_WILL_REJECTED: u8 = 0x10;

/// The positions of the protocol level and of the flags in the body of CONNECT.
const LEVEL_AT: usize = 6;
const FLAGS_AT: usize = 7;
/// The bit of the protocol level by which a mosquitto bridge makes itself known.
const BRIDGE: u8 = 0x80;
const CLEAN_START: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_QOS_AND_RETAIN: u8 = 0x38;

/// The version that a CONNECT packet asks for.
pub(crate) fn version(frame: Frame<'_>) -> Result<Version, Ending> {
    if frame.kind() != kind::CONNECT {
        return Err(Ending::protocol_error("the first packet is not CONNECT"));
    }
    let mut reader = ByteReader::new(frame.body);
    match (reader.binary(), reader.u8().map(|level| level & !BRIDGE)) {
        (Some(b"MQTT"), Some(4)) => Ok(Version::V3),
        (Some(b"MQTT"), Some(5)) => Ok(Version::V5),
        (Some(b"MQTT"), Some(level)) => {
            Err(Ending::violation(reason::UNSUPPORTED_VERSION, format!("unsupported protocol level {level}")))
        }
        (Some(b"MQIsdp"), _) => Err(Ending::protocol_error("MQTT 3.1 is not supported; use 3.1.1 or 5")),
        _ => Err(Ending::malformed("unknown protocol name")),
    }
}

/// Decodes a CONNECT packet of this [`version`]. Also returns whether it is from a bridge that has no subscription options
/// to say so.
pub(crate) fn decode_connect(frame: Frame<'_>, version: Version) -> Result<(Box<v5::Connect>, bool), Ending> {
    let Some(&[level, flags]) = frame.body.get(LEVEL_AT..=FLAGS_AT) else {
        return Err(Ending::malformed("CONNECT is truncated"));
    };
    if flags & WILL == 0 && flags & WILL_QOS_AND_RETAIN != 0 {
        return Err(Ending::malformed("CONNECT has a will QoS or Will Retain, but no will"));
    }
    // The codec knows no bridges, and applies to MQTT 5 the rule of 3.1.1 that an empty client id needs a clean session.
    let (mut bytes, body_at) = (frame.bytes.to_vec(), frame.bytes.len() - frame.body.len());
    bytes[body_at + LEVEL_AT] &= !BRIDGE;
    if version == Version::V5 {
        bytes[body_at + FLAGS_AT] |= CLEAN_START;
    }
    let v5::Packet::Connect(mut connect) = decode(Frame { bytes: &bytes, body: &bytes[body_at..] }, version)?
    else {
        return Err(Ending::malformed("invalid CONNECT"));
    };
    connect.clean_start = flags & CLEAN_START != 0;
    Ok((connect, level & BRIDGE != 0 && version == Version::V3))
}

/// Decodes a client's packet.
pub(crate) fn decode(frame: Frame<'_>, version: Version) -> Result<v5::Packet, Ending> {
    if frame.kind() == kind::SUBSCRIBE && has_reserved_options(frame.body, version) == Some(true) {
        return Err(Ending::malformed("SUBSCRIBE has reserved bits in the options of a filter"));
    }
    let refusal = |error| match error {
        DecodeError::InvalidClientId => {
            Ending::violation(reason::CLIENT_ID_INVALID, "an empty client id needs a clean session")
        }
        DecodeError::InvalidTopicFilter => Ending::protocol_error("a topic filter is missing or empty"),
        error => Ending::malformed(format!("packet of type {}: {error}", frame.kind() >> 4)),
    };
    let mut bytes = BytesMut::from(frame.bytes);
    let packet = match version {
        Version::V3 => {
            v3::Codec::default().decode(&mut bytes).map_err(refusal)?.and_then(|(v3, _)| upgrade(v3))
        }
        Version::V5 => v5::Codec::default().decode(&mut bytes).map_err(refusal)?.map(|(packet, _)| packet),
    };
    packet.ok_or_else(|| Ending::protocol_error("a packet that a client must not send"))
}

/// The codec ignores these bits of a SUBSCRIBE packet. `None` if the packet is truncated.
fn has_reserved_options(body: &[u8], version: Version) -> Option<bool> {
    let mut reader = ByteReader::new(body);
    reader.u16_be()?;
    let (properties, reserved) = if version == Version::V5 { (reader.variable()?, 0xC0) } else { (0, 0xFC) };
    reader.take(properties)?;
    let mut options = 0;
    while !reader.is_empty() {
        reader.binary()?;
        options |= reader.u8()?;
    }
    Some(options & reserved != 0)
}

fn upgrade(packet: v3::Packet) -> Option<v5::Packet> {
    Some(match packet {
        v3::Packet::Connect(connect) if connect.username.is_some() || connect.password.is_none() => {
            upgrade_connect(*connect).into()
        }
        v3::Packet::Subscribe { packet_id, topic_filters } => {
            let options = |qos| v5::SubscriptionOptions { qos, ..v5::SubscriptionOptions::default() };
            let topic_filters =
                topic_filters.into_iter().map(|(filter, qos)| (filter, options(qos))).collect();
            v5::Subscribe { packet_id, id: None, user_properties: Vec::new(), topic_filters }.into()
        }
        v3::Packet::Unsubscribe { packet_id, topic_filters } => {
            v5::Unsubscribe { packet_id, user_properties: Vec::new(), topic_filters }.into()
        }
        v3::Packet::Disconnect => v5::Disconnect::default().into(),
        _ => return None,
    })
}

fn upgrade_connect(connect: v3::Connect) -> v5::Connect {
    let last_will = connect.last_will.map(|v3::LastWill { qos, retain, topic, message }| v5::LastWill {
        qos,
        retain,
        topic,
        message,
        will_delay_interval_sec: None,
        correlation_data: None,
        message_expiry_interval: None,
        content_type: None,
        user_properties: Vec::new(),
        is_utf8_payload: None,
        response_topic: None,
    });
    v5::Connect {
        clean_start: connect.clean_session,
        session_expiry_interval_secs: if connect.clean_session { 0 } else { NEVER_EXPIRES },
        keep_alive: connect.keep_alive,
        last_will,
        client_id: connect.client_id,
        username: connect.username,
        password: connect.password,
        ..v5::Connect::default()
    }
}

/// Accepts a connection.
pub(crate) fn put_connack(out: &mut Vec<u8>, version: Version, connack: v5::ConnectAck) {
    match version {
        Version::V3 => put_v3_connack(out, connack.session_present, 0),
        Version::V5 => put(out, v5::Codec::default(), v5::Packet::from(connack)),
    }
}

/// Refuses a connection. MQTT 3.1.1 has no return code for a malformed packet, and nothing is sent then.
pub(crate) fn put_refusal(out: &mut Vec<u8>, version: Version, ending: &Ending) {
    if ending.code == reason::SUCCESS {
        return;
    }
    if version == Version::V5 {
        let reason_code = ending.code.try_into().unwrap_or(v5::ConnectAckReason::ServerUnavailable);
        let reason_string = Some((*ending.text).into());
        return put_connack(
            out,
            version,
            v5::ConnectAck { reason_code, reason_string, ..Default::default() },
        );
    }
    let code = match ending.code {
        reason::UNSUPPORTED_VERSION => 1,
        reason::CLIENT_ID_INVALID => 2,
        reason::SERVER_BUSY
        | reason::SERVER_SHUTTING_DOWN
        | reason::QUOTA_EXCEEDED
        | reason::USE_ANOTHER_SERVER => 3,
        reason::BAD_USER_NAME_OR_PASSWORD => 4,
        reason::NOT_AUTHORIZED => 5,
        reason::QOS_NOT_SUPPORTED => QOS2_WILL_REJECTED,
        _ => return,
    };
    put_v3_connack(out, false, code);
}

fn put_v3_connack(out: &mut Vec<u8>, is_session_present: bool, code: u8) {
    out.extend_from_slice(&[0x20, 2, u8::from(is_session_present), code]);
}

/// Reports why the server closes an accepted connection, which only MQTT 5 can.
pub(crate) fn put_disconnect(out: &mut Vec<u8>, version: Version, ending: &Ending, bytes_max: usize) {
    if version == Version::V5 && ending.code != reason::SUCCESS {
        let reason_code = ending.code.try_into().unwrap_or(v5::DisconnectReasonCode::UnspecifiedError);
        let reason_string = (ending.text.len() + 16 <= bytes_max).then(|| (*ending.text).into());
        let disconnect = v5::Disconnect { reason_code, reason_string, ..v5::Disconnect::default() };
        put(out, v5::Codec::default(), v5::Packet::from(disconnect));
    }
}

/// Each code is a granted QoS or a reason for a refusal.
pub(crate) fn put_suback(out: &mut Vec<u8>, version: Version, packet_id: NonZeroU16, codes: &[u8]) {
    if version == Version::V3 {
        let status = |code: &u8| {
            v3::QoS::try_from(*code)
                .map_or(v3::SubscribeReturnCode::Failure, v3::SubscribeReturnCode::Success)
        };
        let status = codes.iter().map(status).collect();
        return put(out, v3::Codec::default(), v3::Packet::SubscribeAck { packet_id, status });
    }
    let status = |code: &u8| (*code).try_into().unwrap_or(v5::SubscribeAckReason::UnspecifiedError);
    let status = codes.iter().map(status).collect();
    let suback = v5::SubscribeAck { packet_id, properties: Vec::new(), reason_string: None, status };
    put(out, v5::Codec::default(), v5::Packet::from(suback));
}

pub(crate) fn put_unsuback(out: &mut Vec<u8>, version: Version, packet_id: NonZeroU16, codes: &[u8]) {
    if version == Version::V3 {
        return put(out, v3::Codec::default(), v3::Packet::UnsubscribeAck { packet_id });
    }
    let status = |code: &u8| (*code).try_into().unwrap_or(v5::UnsubscribeAckReason::UnspecifiedError);
    let status = codes.iter().map(status).collect();
    let unsuback = v5::UnsubscribeAck { packet_id, properties: Vec::new(), reason_string: None, status };
    put(out, v5::Codec::default(), v5::Packet::from(unsuback));
}

fn put<P>(out: &mut Vec<u8>, mut codec: impl Encoder<P, Error: std::fmt::Display>, packet: P) {
    let mut bytes = BytesMut::new();
    match codec.encode(packet, &mut bytes) {
        Ok(()) => out.extend_from_slice(&bytes),
        Err(error) => tracing::error!("failed to encode an MQTT packet: {error}"),
    }
}
