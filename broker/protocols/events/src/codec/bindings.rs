//! A stored message as an event, by the CloudEvents binding of the protocol that it came through.
//!
//! | protocol | attributes in binary mode | media type |
//! |---|---|---|
//! | HTTP, NATS | `ce-` headers | `content-type` |
//! | Kafka | `ce_` headers, which are stored as `ce-` | `content-type` |
//! | MQTT 5 | user properties, without a prefix or an encoding | the property, which is stored as `Nmqtt-Content-Type` |
//!
//! MQTT 3.1.1 and NATS without headers have only structured mode, and no media type that would announce it.

use std::collections::HashMap;

use levee_protocol::topic::{PartitionName, event_key};
use levee_protocol::wire::headers::HeaderBlock;
use percent_encoding::percent_decode_str;
use serde::de::IgnoredAny;

use super::stored::{self, ANNOTATIONS, Message};
use super::{STRUCTURED, media_type, structured};
use crate::Event;
use crate::event::CONTENT_TYPE;

const KEY: &str = "partitionkey";
/// Headers that do not become extensions, because sinks must not get a publisher's credentials.
const SECRET_HEADERS: [&str; 2] = ["authorization", "cookie"];

impl Message<'_> {
    /// Like [`Self::to_event_in`], for a bus with `bindings`.
    #[must_use]
    pub fn to_event_by_bindings(&self, partition: Option<u32>, wrap_as: Option<(&str, &str)>) -> Event {
        let header = HeaderBlock(self.header);
        let (content_type, is_structured) = self.mode();
        let mut event = self
            .decode_by_bindings()
            .map_or_else(|| self.wrapped_with_headers(partition, wrap_as), |event| self.as_firing(event));
        // Both are optional, and left out if they are not valid attributes.
        if let Some(content_type) =
            content_type.filter(|_| !is_structured && event.get(CONTENT_TYPE).is_none())
        {
            let _ = event.add(CONTENT_TYPE, content_type);
        }
        if event.get(KEY).is_none()
            && let Some(key) = event_key::of(self.subject.as_bytes(), self.header, self.payload)
            && !str::from_utf8(&key).is_ok_and(|key| event.add(KEY, key).is_ok())
            && let Some(encoded) = header.get_str(levee_protocol::topic::KEY_HEADER)
        {
            // A binary key stays in Base64.
            let _ = event.add(KEY, encoded);
        }
        event
    }

    /// The event as its publisher sent it. `None` if the message is no valid event, and is wrapped in one.
    #[must_use]
    pub fn decode_by_bindings(&self) -> Option<Event> {
        let (content_type, is_structured) = self.mode();
        if is_structured {
            return structured::decode(self.payload).ok();
        }
        let unannounced = || content_type.is_none().then(|| structured::decode(self.payload).ok()).flatten();
        stored::decode(self.header, self.payload).or_else(|| self.of_properties()).or_else(unannounced)
    }

    /// Whether it has the marks of an event in any mode, although it may not be a valid one.
    #[must_use]
    pub fn looks_like_event(&self) -> bool {
        let is_version = |name: &[u8]| name.eq_ignore_ascii_case(b"ce-specversion") || name == b"specversion";
        let members = || serde_json::from_slice::<HashMap<String, IgnoredAny>>(self.payload);
        self.mode().1
            || HeaderBlock(self.header).iter().any(|(name, _)| is_version(name))
            || members().is_ok_and(|members| members.contains_key("specversion"))
    }

    /// The content type, and whether it announces a structured event.
    fn mode(&self) -> (Option<&str>, bool) {
        let own = HeaderBlock(self.header).get_str("Nmqtt-Content-Type");
        let content_type = own.or_else(|| stored::content_type(self.header));
        (content_type, content_type.is_some_and(|found| media_type(found).eq_ignore_ascii_case(STRUCTURED)))
    }

    /// The binary mode of MQTT 5.
    fn of_properties(&self) -> Option<Event> {
        HeaderBlock(self.header).get("specversion")?;
        let mut event = Event::empty();
        event.data = self.payload.clone();
        self.add_headers(&mut event);
        event.validated().ok()
    }

    /// All partitions have one source, so that a filter need not know them.
    fn wrapped_with_headers(&self, partition: Option<u32>, wrap_as: Option<(&str, &str)>) -> Event {
        let stream = if partition.is_some() { PartitionName::stream_of(self.stream) } else { self.stream };
        let mut event = Self { stream, ..*self }.wrapped(partition, wrap_as);
        self.add_headers(&mut event);
        event
    }

    /// Adds the headers that are valid as attributes, unless the event has them.
    fn add_headers(&self, event: &mut Event) {
        let mut add = |name: &str, value: &str| {
            if !SECRET_HEADERS.contains(&name) && !ANNOTATIONS.contains(&name) {
                let _ = event.add(name, value);
            }
        };
        for (name, value) in HeaderBlock(self.header).iter() {
            let (Ok(name), Ok(value)) = (str::from_utf8(name), str::from_utf8(value)) else { continue };
            // MQTT stores a value in this form if it starts or ends with a space.
            match value.split_once('=').filter(|_| name == "Nmqtt-Property") {
                Some((name, value)) => add(name, &percent_decode_str(value).decode_utf8_lossy()),
                None => add(name, value),
            }
        }
    }
}
