//! A message as JSON.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use levee_events::codec::{stored, structured};
use levee_kafka_wire::encoding;
use levee_kafka_wire::message::TIMESTAMP;
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{KEY_HEADER, KeyRule};
use levee_protocol::wire::headers::HeaderBlock;
use serde::Serialize;
use serde_json::value::RawValue;

/// The part of each payload that a list has.
pub(super) const PREVIEW_BYTES: usize = 16 << 10;

#[derive(Clone, Serialize)]
pub(crate) struct Message {
    pub(super) seq: u64,
    pub(super) time: Timestamp,
    pub(super) subject: String,
    /// Only a core message has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    reply: String,
    headers: Vec<(String, String)>,
    /// Of the whole payload.
    size: usize,
    truncated: bool,
    #[serde(flatten)]
    payload: Payload,
    #[serde(skip_serializing_if = "Option::is_none")]
    event: Option<Box<RawValue>>,
    /// These three only with a [`Topic`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) partition: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

/// What it takes to show a stream's messages as records.
#[derive(Clone)]
pub(super) struct Topic {
    /// Only if the stream is read as a part of a partitioned one.
    pub(super) partition: Option<u32>,
    pub(super) key: KeyRule,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Payload {
    Data(String),
    DataBase64(String),
}

impl Message {
    /// The message with up to `bytes_max` of its payload.
    pub(super) fn of(record: &Record, bytes_max: usize) -> Self {
        let payload = record.payload.slice(..record.payload.len().min(bytes_max));
        Self::of_start(&Record { payload, ..record.clone() }, record.payload.len())
    }

    /// The message whose payload has `size` bytes, of which the record holds the first.
    pub(super) fn of_start(record: &Record, size: usize) -> Self {
        let truncated = record.payload.len() < size;
        Self {
            seq: record.seq.0,
            time: record.timestamp,
            subject: text(&record.subject),
            reply: String::new(),
            headers: HeaderBlock(&record.header)
                .iter()
                .map(|(name, value)| (text(name), text(value)))
                .collect(),
            size,
            truncated,
            payload: Payload::of(&record.payload, size),
            event: if truncated { None } else { event(record) },
            partition: None,
            offset: None,
            key: None,
        }
    }

    /// Adds its place in a topic, and its key.
    pub(super) fn within(self, topic: Option<&Topic>, record: &Record) -> Self {
        let Some(topic) = topic else { return self };
        Self { partition: topic.partition, offset: Some(self.seq - 1), key: key(record, &topic.key), ..self }
    }

    pub(super) fn with_reply(self, reply: &[u8]) -> Self {
        Self { reply: text(reply), ..self }
    }
}

impl Payload {
    /// `part` is the start of a payload of `size` bytes.
    fn of(part: &[u8], size: usize) -> Self {
        match str::from_utf8(part) {
            Ok(text) => Self::Data(text.to_owned()),
            // The cut has split a character.
            Err(error) if error.error_len().is_none() && part.len() < size => {
                Self::Data(String::from_utf8_lossy(&part[..error.valid_up_to()]).into_owned())
            }
            Err(_) => Self::DataBase64(STANDARD.encode(part)),
        }
    }
}

/// The key that a Kafka consumer gets, encoded as in [`KEY_HEADER`]. The rule gives none to a record that was produced without one.
fn key(record: &Record, rule: &KeyRule) -> Option<String> {
    let header = |name| HeaderBlock(&record.header).get(name);
    if let Some(key) = header(KEY_HEADER) {
        return encoding::decode_value(key).map(|key| encoding::encode_value(&key).into_owned());
    }
    let is_produced = header(TIMESTAMP).is_some_and(|millis| text(millis).parse::<i64>().is_ok());
    (!is_produced).then(|| encoding::encode_value(rule.select(&record.subject, &record.header)).into_owned())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn event(record: &Record) -> Option<Box<RawValue>> {
    let mut json = Vec::new();
    structured::encode(&stored::decode(&record.header, &record.payload)?, &mut json);
    serde_json::from_slice(&json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_is_cut_within_a_character_stays_text() {
        assert_eq!(Payload::of(b"a\xc3", 3), Payload::Data("a".to_owned()));
        assert_eq!(Payload::of(b"a\xc3", 2), Payload::DataBase64("YcM=".to_owned()));
    }
}
