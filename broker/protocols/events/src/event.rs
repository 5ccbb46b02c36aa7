//! A CloudEvent: string attributes and opaque data. Attributes keep their canonical string form, as in binary mode.

use std::ops::Range;

use bytes::Bytes;
use levee_protocol::time::Timestamp;

use crate::Invalid;

/// The limit on the attributes of an event.
pub(crate) const ATTRIBUTES_MAX: usize = 64;
/// The limit on their names and values together.
pub(crate) const ATTRIBUTE_BYTES_MAX: usize = 16 << 10;
/// The attribute with the media type of the data.
pub const CONTENT_TYPE: &str = "datacontenttype";

/// An event. Those from [`crate::codec`] are valid.
#[derive(Clone, Debug, Default)]
pub struct Event {
    /// The names and values of all attributes, so that an event needs two allocations.
    text: String,
    /// For each attribute, where its name starts and where its value is.
    attributes: Vec<(usize, Range<usize>)>,
    /// The payload; empty if there is none.
    pub data: Bytes,
    pub(crate) data_form: DataForm,
}

/// How the JSON format writes an event's data. The bytes do not say how their sender wrote them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum DataForm {
    /// As the media type and the bytes suggest.
    #[default]
    Inferred,
    /// In `data_base64`.
    Base64,
    /// As a string in `data`, although it is empty or its media type is not known to be text.
    Text,
    /// As `null`, although its media type is not JSON. The payload is empty.
    Null,
}

impl PartialEq for Event {
    fn eq(&self, other: &Self) -> bool {
        self.data == other.data
            && self.attributes.len() == other.attributes.len()
            && self.attributes().all(|(name, value)| other.get(name) == Some(value))
    }
}

impl Event {
    /// An event without attributes, which is not valid yet.
    pub(crate) fn empty() -> Self {
        Self { text: String::with_capacity(256), attributes: Vec::with_capacity(8), ..Self::default() }
    }

    /// An event with the required attributes.
    pub fn new(id: &str, source: &str, kind: &str, data: Bytes) -> Result<Self, Invalid> {
        let mut event = Self { data, ..Self::empty() };
        for (name, value) in [("specversion", "1.0"), ("id", id), ("source", source), ("type", kind)] {
            event.add(name, value)?;
        }
        event.validated()
    }

    /// The value of an attribute.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.attributes().find_map(|(known, value)| (known == name).then_some(value))
    }

    /// The names and values of all attributes, in the order of their arrival.
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        self.attributes
            .iter()
            .map(|(name, value)| (&self.text[*name..value.start], &self.text[value.clone()]))
    }

    /// The attribute `id`.
    #[must_use]
    pub fn id(&self) -> &str {
        self.get("id").unwrap_or_default()
    }

    /// The attribute `source`.
    #[must_use]
    pub fn source(&self) -> &str {
        self.get("source").unwrap_or_default()
    }

    /// The attribute `type`.
    #[must_use]
    pub fn kind(&self) -> &str {
        self.get("type").unwrap_or_default()
    }

    /// Adds an attribute that the event does not have yet.
    pub fn add(&mut self, name: &str, value: &str) -> Result<(), Invalid> {
        if self.text.len() + name.len() + value.len() > ATTRIBUTE_BYTES_MAX {
            return Err(Invalid::new(format_args!("the attributes exceed {ATTRIBUTE_BYTES_MAX} bytes")));
        }
        if self.attributes.len() >= ATTRIBUTES_MAX {
            return Err(Invalid::new(format_args!("an event has at most {ATTRIBUTES_MAX} attributes")));
        }
        check_name(name).and_then(|()| check_value(name, value)).map_err(|error| error.within(name))?;
        if self.get(name).is_some() {
            return Err(Invalid::at(name, "the attribute is given twice"));
        }
        self.push(name, value);
        Ok(())
    }

    /// Sets an attribute of the gateway's own, beyond the limits. Control characters become spaces.
    pub fn annotate(&mut self, name: &'static str, value: &str) {
        self.remove(name);
        self.push(name, &value.replace(char::is_control, " "));
    }

    /// Removes an attribute, if the event has it.
    pub fn remove(&mut self, name: &str) {
        self.attributes.retain(|(start, value)| &self.text[*start..value.start] != name);
    }

    pub(crate) fn push(&mut self, name: &str, value: &str) {
        let start = self.text.len();
        self.text.push_str(name);
        self.text.push_str(value);
        self.attributes.push((start, start + name.len()..self.text.len()));
    }

    /// Checks that the required attributes are present.
    pub(crate) fn validated(self) -> Result<Self, Invalid> {
        match ["specversion", "id", "source", "type"].into_iter().find(|name| self.get(name).is_none()) {
            Some(name) => Err(Invalid::at(name, "the attribute is required")),
            None => Ok(self),
        }
    }

    /// Whether the data is declared to be JSON, or its type is not declared.
    #[must_use]
    pub fn may_have_json(&self) -> bool {
        self.get(CONTENT_TYPE).is_none_or(crate::codec::is_json)
    }
}

/// Checks the name of an attribute.
pub fn check_name(name: &str) -> Result<(), Invalid> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
        return Err(Invalid::new("an attribute name consists of lower-case letters and digits"));
    }
    if name == "data" {
        return Err(Invalid::new("data is not an attribute"));
    }
    Ok(())
}

fn check_value(name: &str, value: &str) -> Result<(), Invalid> {
    let problem = match name {
        _ if value.chars().any(char::is_control) => "an attribute can not contain control characters",
        "specversion" if value != "1.0" => "the only supported version is 1.0",
        "id" | "source" | "type" | "subject" | "dataschema" | CONTENT_TYPE if value.is_empty() => {
            "the attribute can not be empty"
        }
        "time" if Timestamp::parse(value).is_err() => "not an RFC 3339 time",
        CONTENT_TYPE if !value.is_ascii() => "a media type consists of ASCII characters",
        _ => return Ok(()),
    };
    Err(Invalid::new(problem))
}
