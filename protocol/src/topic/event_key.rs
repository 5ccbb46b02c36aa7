//! The key of an event, wherever its protocol's CloudEvents binding has it. A bus with `bindings` uses it for the partition, for
//! the order of deliveries, and as the attribute `partitionkey`.

use std::borrow::Cow;

use percent_encoding::percent_decode;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{KEY_HEADER, NULL_KEY, decode_key};
use crate::wire::headers::HeaderBlock;

/// A keyed consumer with this key in its metadata orders by [`of`]. It is stored.
pub const CONSUMER_MARK: &str = "io.levee.event_keys";

/// The event's own `partitionkey`, or else the key of its Kafka record, or else its MQTT topic.
#[must_use]
pub fn of<'a>(subject: &'a [u8], header: &'a [u8], payload: &[u8]) -> Option<Cow<'a, [u8]>> {
    let header = HeaderBlock(header);
    if let Some(key) = header.get("ce-partitionkey") {
        return Some(percent_decode(key).into());
    }
    let is_binary = header.get("ce-specversion").or_else(|| header.get("specversion")).is_some();
    if !is_binary && let Some(key) = of_structured(payload) {
        return Some(key.into_bytes().into());
    }
    let own = header.get("partitionkey").map(Cow::Borrowed);
    own.or_else(|| header.get(KEY_HEADER).filter(|key| *key != NULL_KEY).map(decode_key))
        .or_else(|| header.get("Nmqtt-Pub").map(|_| Cow::Borrowed(subject)))
}

fn of_structured(payload: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Members {
        specversion: Option<IgnoredAny>,
        partitionkey: Value,
    }
    memchr::memmem::find(payload, b"\"partitionkey\"")?;
    let event =
        serde_json::from_slice::<Members>(payload).ok().filter(|event| event.specversion.is_some())?;
    match event.partitionkey {
        Value::String(key) => Some(key),
        key @ (Value::Number(_) | Value::Bool(_)) => Some(key.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}
