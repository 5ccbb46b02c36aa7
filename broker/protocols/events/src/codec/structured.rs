//! The JSON format of events and batches. JSON data is never re-encoded: it stays the bytes that the sender wrote.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::codec::{DecodeError, decode_base64, is_text};
use crate::event::{CONTENT_TYPE, DataForm};
use crate::json::{check_depth, not_json, without_bom};
use crate::{Event, Invalid};

/// The limit on the events of a batch.
pub(crate) const BATCH_EVENTS_MAX: usize = 1000;

/// Decodes one event. Its data shares the buffer.
pub fn decode(body: &Bytes) -> Result<Event, Invalid> {
    let mut parser = serde_json::Deserializer::from_slice(without_bom(body));
    let event = parser.deserialize_map(OneEvent(body)).map_err(not_json)?;
    parser.end().map_err(not_json)?;
    event
}

/// Decodes a batch. The error names the first invalid event.
pub(crate) fn decode_batch(body: &Bytes) -> Result<Vec<Event>, DecodeError> {
    let mut parser = serde_json::Deserializer::from_slice(without_bom(body));
    let events = parser.deserialize_seq(Batch(body)).map_err(not_json)?;
    parser.end().map_err(not_json)?;
    events
}

struct Batch<'a>(&'a Bytes);

impl<'a> Visitor<'a> for Batch<'a> {
    type Value = Result<Vec<Event>, DecodeError>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an array of events")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut events = Vec::new();
        while let Some(event) = elements.next_element_seed(OneEvent(self.0))? {
            let error = match event {
                Ok(_) if events.len() == BATCH_EVENTS_MAX => DecodeError::BatchTooLong,
                Ok(event) => {
                    events.push(event);
                    continue;
                }
                Err(error) => error.within(events.len()).into(),
            };
            while elements.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(Err(error));
        }
        Ok(Ok(events))
    }
}

struct OneEvent<'a>(&'a Bytes);

/// A JSON string, borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> serde::de::DeserializeSeed<'a> for OneEvent<'a> {
    type Value = Result<Event, Invalid>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'a> Visitor<'a> for OneEvent<'a> {
    type Value = Result<Event, Invalid>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an event, which is an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let (mut event, mut data, mut base64) = (Ok(Event::empty()), None, None);
        while let Some((Text(name), value)) = members.next_entry::<Text<'a>, &'a RawValue>()? {
            match (&*name, value.get()) {
                ("data", value) => data = Some(value),
                (_, "null") => {}
                ("data_base64", value) => base64 = Some(value),
                (name, value) => event = event.and_then(|event| with_attribute(event, name, value)),
            }
        }
        Ok(event.and_then(|event| with_data(event, self.0, data, base64)).and_then(Event::validated))
    }
}

fn string(json: &str) -> Option<Cow<'_, str>> {
    serde_json::from_str::<Text<'_>>(json).ok().map(|text| text.0)
}

fn with_attribute(mut event: Event, name: &str, json: &str) -> Result<Event, Invalid> {
    const STRINGS: [&str; 8] =
        ["specversion", "id", "source", "type", "subject", "time", "dataschema", CONTENT_TYPE];
    match string(json) {
        Some(value) => event.add(name, &value)?,
        None if STRINGS.contains(&name) => return Err(Invalid::at(name, "the attribute has to be a string")),
        None if matches!(json, "true" | "false") || json.parse::<i32>().is_ok() => event.add(name, json)?,
        None => return Err(Invalid::at(name, "an extension is a string, a boolean or a 32-bit integer")),
    }
    Ok(event)
}

fn with_data(
    mut event: Event,
    body: &Bytes,
    data: Option<&str>,
    base64: Option<&str>,
) -> Result<Event, Invalid> {
    event.data = match (data, base64) {
        (None, None) => Bytes::new(),
        // Some senders write every member that they know, and `null` for the one that they do not use.
        (None | Some("null"), Some(json)) => {
            event.data_form = DataForm::Base64;
            let decoded = string(json).and_then(|text| decode_base64(&text));
            decoded.ok_or_else(|| Invalid::at("data_base64", "not a Base64 string"))?.into()
        }
        (Some(_), Some(_)) => {
            return Err(Invalid::at("data_base64", "an event has either data or data_base64"));
        }
        (Some("null"), None) if !event.may_have_json() => {
            event.data_form = DataForm::Null;
            Bytes::new()
        }
        (Some(json), None) => {
            if event.get(CONTENT_TYPE).is_none() {
                // The JSON format implies it, and binary mode has to say it.
                event.add(CONTENT_TYPE, "application/json")?;
            }
            if !event.may_have_json()
                && let Some(text) = string(json)
            {
                if text.is_empty() || !event.get(CONTENT_TYPE).is_some_and(is_text) {
                    event.data_form = DataForm::Text;
                }
                text.into_owned().into()
            } else {
                check_depth(json.as_bytes()).map_err(|error| error.within("data"))?;
                body.slice_ref(json.as_bytes())
            }
        }
    };
    Ok(event)
}

/// Appends an event as one line of JSON, with its data in the member that it was sent in.
pub fn encode(event: &Event, out: &mut Vec<u8>) {
    encode_as(event, event.data_form, out);
}

/// Like [`encode`], but data that is declared to be JSON or text is in `data` even if it was sent in `data_base64`. Otherwise a
/// transform that removes a field would let it through.
pub fn encode_for_transform(event: &Event, out: &mut Vec<u8>) {
    let is_readable = event.data_form == DataForm::Base64 && event.get(CONTENT_TYPE).is_some();
    encode_as(event, if is_readable { DataForm::Inferred } else { event.data_form }, out);
}

fn encode_as(event: &Event, form: DataForm, out: &mut Vec<u8>) {
    out.reserve(event.data.len() + 256);
    let mut separator = b'{';
    for (name, value) in event.attributes() {
        out.extend_from_slice(&[separator, b'"']);
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\":");
        put_string(value, out);
        separator = b',';
    }
    match form {
        DataForm::Base64 => put_base64(event, out),
        DataForm::Null if event.data.is_empty() => out.extend_from_slice(b",\"data\":null"),
        DataForm::Text if !event.may_have_json() => put_text(event, out),
        _ if event.data.is_empty() => {}
        // Any NATS client can store a form that contradicts the data.
        DataForm::Inferred | DataForm::Null | DataForm::Text => put_data(event, out),
    }
    out.push(b'}');
}

fn put_data(event: &Event, out: &mut Vec<u8>) {
    let text = std::str::from_utf8(without_bom(&event.data)).ok();
    let is_json = |text: &&str| {
        check_depth(text.as_bytes()).is_ok() && serde_json::from_str::<IgnoredAny>(text).is_ok()
    };
    if let Some(json) = text.filter(|_| event.may_have_json()).filter(is_json) {
        out.extend_from_slice(b",\"data\":");
        // In valid JSON a line end can only be white space.
        out.extend(json.bytes().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    } else if let Some(text) = text.filter(|_| event.get(CONTENT_TYPE).is_none_or(is_text)) {
        if event.get(CONTENT_TYPE).is_none() {
            // Otherwise the string would be read as JSON data, quotes included.
            out.extend_from_slice(b",\"datacontenttype\":\"text/plain\"");
        }
        out.extend_from_slice(b",\"data\":");
        put_string(text, out);
    } else {
        put_base64(event, out);
    }
}

fn put_text(event: &Event, out: &mut Vec<u8>) {
    let Ok(text) = std::str::from_utf8(&event.data) else { return put_base64(event, out) };
    out.extend_from_slice(b",\"data\":");
    put_string(text, out);
}

fn put_base64(event: &Event, out: &mut Vec<u8>) {
    out.extend_from_slice(b",\"data_base64\":");
    put_string(&STANDARD.encode(&event.data), out);
}

fn put_string(text: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, text).expect("writing to a vector does not fail");
}
