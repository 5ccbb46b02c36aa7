//! Makes the Kafka record of a stream's message.

use std::borrow::Cow;

use levee_events::codec::binary;
use levee_events::event::CONTENT_TYPE;
use levee_protocol::api::fsync;
use levee_protocol::wire::headers::HeaderBlock;
use percent_encoding::percent_decode;
use rdkafka::message::{Header, OwnedHeaders};

use super::Spec;
use super::consumer::Delivery;
use crate::headers;
use crate::kafka::{ATTRIBUTE_PREFIX, KEY, TIMESTAMP, TOMBSTONE};

/// The server adds it for the idempotent producers of its Kafka port.
const PRODUCER_BATCH: &str = "Kafka-Batch";

/// Which time a record gets.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Time {
    Original,
    /// For a topic that refuses the original.
    Now,
}

pub(super) struct Record<'m> {
    pub(super) key: Option<Cow<'m, [u8]>>,
    pub(super) value: Option<&'m [u8]>,
    pub(super) timestamp_ms: Option<i64>,
    pub(super) headers: OwnedHeaders,
}

impl<'m> Record<'m> {
    pub(super) fn new(message: &'m Delivery, spec: &Spec, time: Time) -> Self {
        let (block, subject) = (HeaderBlock(&message.header), &message.subject[..]);
        let find = |wanted: &str| {
            let mut all = block.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted.as_bytes()));
            all.find_map(|(_, value)| kafka_value(wanted, value))
        };
        let key = [spec.key_header.as_deref(), Some(KEY), Some("ce-partitionkey")]
            .into_iter()
            .flatten()
            .find_map(find);
        // librdkafka takes 0 for the current time.
        let own_ms = block.get_str(TIMESTAMP).and_then(|text| text.parse().ok()).filter(|ms: &i64| *ms > 0);
        let is_own_time = time == Time::Original && own_ms.is_some();

        let mut all = OwnedHeaders::new();
        for (name, value) in block.iter() {
            let name = std::str::from_utf8(name).map_or_else(|_| headers::encode_name(name), Cow::Borrowed);
            let is_for_server = headers::strip_prefix(&name, "nats-").is_some_and(|rest| rest != "Msg-Id");
            if !(is_for_server
                || [KEY, TOMBSTONE, PRODUCER_BATCH, fsync::HEADER].contains(&&*name)
                || (name == TIMESTAMP && is_own_time))
            {
                all = all
                    .insert(Header { key: &kafka_name(&name), value: kafka_value(&name, value).as_deref() });
            }
        }
        let (sequence, stored) = (message.sequence.to_string(), message.time.to_string());
        for (key, value) in [
            ("Nats-Stream", spec.stream.value.as_bytes()),
            ("Nats-Sequence", sequence.as_bytes()),
            ("Nats-Subject", subject),
            ("Nats-Time-Stamp", stored.as_bytes()),
        ] {
            all = all.insert(Header { key, value: Some(value) });
        }
        let is_tombstone = message.payload.is_empty() && block.get(TOMBSTONE).is_some();
        Self {
            // The subject stands in so that its messages share a partition.
            key: key.or_else(|| spec.partition.is_none().then_some(Cow::Borrowed(subject))),
            value: (!is_tombstone).then_some(&message.payload[..]),
            timestamp_ms: (time == Time::Original).then(|| own_ms.unwrap_or(message.time.0 / 1_000_000)),
            headers: all,
        }
    }
}

/// A CloudEvents attribute is translated to the Kafka binding.
fn kafka_name(name: &str) -> Cow<'_, str> {
    match headers::strip_prefix(name, binary::PREFIX) {
        Some(CONTENT_TYPE) => "content-type".into(),
        Some(attribute) => [ATTRIBUTE_PREFIX, attribute].concat().to_ascii_lowercase().into(),
        None if name.eq_ignore_ascii_case("content-type") => "content-type".into(),
        None => name.into(),
    }
}

/// `None` is a null value.
fn kafka_value<'v>(name: &str, value: &'v [u8]) -> Option<Cow<'v, [u8]>> {
    let value = value.trim_ascii();
    match headers::strip_prefix(name, binary::PREFIX) {
        Some(_) => Some(percent_decode(value).into()),
        None => headers::decode_value(value),
    }
}
