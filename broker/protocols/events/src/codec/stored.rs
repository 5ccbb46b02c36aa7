//! An event as a NATS message, in the binary mode of the NATS binding.

use bytes::Bytes;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};

use crate::codec::binary::{self, PREFIX};
use crate::event::{CONTENT_TYPE, DataForm};
use crate::{Event, codec};

/// The type of the event that stands for a message that is no CloudEvent.
pub const WRAPPED_TYPE: &str = "io.nats.message";
/// Attributes that the gateway adds to an event that may already be at the limits.
pub const ANNOTATIONS: [&str; 4] = ["knativeerrordest", "knativeerrorcode", "knativeerrordata", HOPS];
/// The attribute that counts how often an event and its causes were published by triggers.
pub const HOPS: &str = "leveehops";
/// The header that says how the JSON format had the data, and its values. They are stored.
pub const DATA_FORM: &str = "Levee-Data-Form";
const DATA_FORMS: [(DataForm, &str); 3] =
    [(DataForm::Base64, "base64"), (DataForm::Text, "text"), (DataForm::Null, "null")];

/// The headers that carry an event's attributes, and the form of its data.
#[must_use]
pub fn headers(event: &Event) -> HeaderBuilder {
    let (mut headers, mut header) = (HeaderBuilder::new(), String::with_capacity(32));
    for (name, value) in event.attributes() {
        header.clear();
        header.extend([PREFIX, name]);
        headers.push(&header, &*binary::encode_value(value));
    }
    if let Some((name, value)) = data_form_header(event) {
        headers.push(name, value);
    }
    headers
}

/// The header that records the form of an event's data, if the payload does not show it.
#[must_use]
pub fn data_form_header(event: &Event) -> Option<(&'static str, &'static str)> {
    DATA_FORMS.iter().find(|(form, _)| *form == event.data_form).map(|(_, name)| (DATA_FORM, *name))
}

/// The message id that stores a resent event once: its source, a space, its id.
#[must_use]
pub fn message_id(event: &Event) -> String {
    let (source, id) = (event.source(), event.id());
    // The first space must be the separator. A URI has none anyway.
    if source.contains(' ') { [&source.replace(' ', "%20"), id].join(" ") } else { [source, id].join(" ") }
}

/// The event that a message is, in binary or structured mode; `None` if it is no valid one.
#[must_use]
pub fn decode(header: &[u8], payload: &Bytes) -> Option<Event> {
    let content_type = content_type(header);
    if content_type.is_some_and(|found| codec::media_type(found).eq_ignore_ascii_case(codec::STRUCTURED)) {
        return codec::structured::decode(payload).ok();
    }
    let mut annotations = Vec::new();
    let add =
        |event: &mut Event, name: &str, value: &str| match ANNOTATIONS.iter().find(|known| **known == name) {
            Some(name) => {
                annotations.push((*name, value.to_owned()));
                Ok(())
            }
            None => event.add(name, value),
        };
    let mut event =
        binary::decode_with(content_type, HeaderBlock(header).iter(), payload.clone(), add).ok()?;
    for (name, value) in annotations {
        event.annotate(name, &value);
    }
    let stored = HeaderBlock(header).get_str(DATA_FORM);
    if let Some((form, _)) = DATA_FORMS.iter().find(|(_, name)| Some(*name) == stored) {
        event.data_form = *form;
    }
    Some(event)
}

/// A stored message.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// Its stream.
    pub stream: &'a str,
    /// Its sequence there.
    pub seq: u64,
    /// When it was stored.
    pub time: Timestamp,
    /// Its subject.
    pub subject: &'a str,
    /// Its header block.
    pub header: &'a [u8],
    /// Its body.
    pub payload: &'a Bytes,
}

impl Message<'_> {
    /// The event that the message is, or else one that wraps it, with the given type and source or default ones.
    #[must_use]
    pub fn to_event(&self, wrap_as: Option<(&str, &str)>) -> Event {
        self.to_event_in(None, wrap_as)
    }

    /// Like [`Self::to_event`], for a reader of all partitions. A given source does not name the partition, so the id must,
    /// because receivers deduplicate by the two.
    #[must_use]
    pub fn to_event_in(&self, partition: Option<u32>, wrap_as: Option<(&str, &str)>) -> Event {
        decode(self.header, self.payload)
            .map(|event| self.as_firing(event))
            .unwrap_or_else(|| self.wrapped(partition.filter(|_| wrap_as.is_some()), wrap_as))
    }

    /// The event that stands for a message that is none. Its id names the partition, if one is given.
    pub(super) fn wrapped(&self, partition: Option<u32>, wrap_as: Option<(&str, &str)>) -> Event {
        let source = format!("/streams/{}", binary::encode_value(self.stream));
        let (kind, source) = wrap_as.unwrap_or((WRAPPED_TYPE, &source));
        let mut event = Event::empty();
        event.data = self.payload.clone();
        let id = match partition {
            Some(index) => format!("{index}:{}", self.seq),
            None => self.seq.to_string(),
        };
        let time = self.time.to_string();
        for (name, value) in
            [("specversion", "1.0"), ("id", &id), ("source", source), ("type", kind), ("time", &time)]
        {
            event.push(name, value);
        }
        // Both are optional, and left out if they are not valid attributes.
        let _ = event.add("subject", self.subject);
        let _ = event.add(CONTENT_TYPE, content_type(self.header).unwrap_or_default());
        event
    }

    /// A message schedule repeats its headers, so each firing gets an id and a time of its own.
    pub(super) fn as_firing(&self, mut event: Event) -> Event {
        if HeaderBlock(self.header).get("Nats-Scheduler").is_some() {
            event.annotate("id", &format!("{}-{}", event.id(), self.seq));
            event.annotate("time", &self.time.to_string());
        }
        event
    }
}

pub(super) fn content_type(header: &[u8]) -> Option<&str> {
    let (_, value) =
        HeaderBlock(header).iter().find(|(name, _)| name.eq_ignore_ascii_case(b"content-type"))?;
    std::str::from_utf8(value).ok()
}
