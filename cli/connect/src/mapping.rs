//! Makes the NATS message of a source's record: its subject, its id, and its CloudEvent attributes.

use anyhow::bail;
use async_nats::Subject;
use bytes::Bytes;
use levee_events::codec::{self, Decoded, binary};
use levee_events::event::CONTENT_TYPE;
use levee_events::{Event, Invalid};
use levee_protocol::time::Timestamp;

use crate::headers::{self, Headers};
use crate::template::{Fields, Template};

/// Well within the server's limit on a protocol line, beyond which it closes the connection.
const SUBJECT_BYTES_MAX: usize = 1024;

/// What a source has read.
#[derive(Default)]
pub(crate) struct Record {
    /// Identifies it within its connector, and is the same whenever it is read again.
    pub(crate) id: String,
    /// Records of one partition are stored in order.
    pub(crate) partition: u64,
    /// Its place in the partition, in the source's own terms.
    pub(crate) offset: i64,
    pub(crate) time: Option<Timestamp>,
    pub(crate) headers: Headers,
    pub(crate) payload: Bytes,
    /// Why it can not be stored, if the source knows already.
    pub(crate) defect: Option<String>,
}

/// A record as it is published.
pub(crate) struct Message {
    /// Its `Nats-Msg-Id`.
    pub(crate) id: String,
    pub(crate) partition: u64,
    pub(crate) offset: i64,
    pub(crate) subject: Option<Subject>,
    pub(crate) headers: Headers,
    pub(crate) payload: Bytes,
    /// Why it is a dead letter. Without a defect it has a subject.
    pub(crate) defect: Option<String>,
    /// The other columns of a row that could not be mapped, as one line of JSON.
    pub(crate) row: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct Mapping {
    pub(crate) connector: String,
    pub(crate) format: Format,
}

#[derive(Clone, Debug)]
pub(crate) enum Format {
    /// Records keep their form.
    Plain { subject: Template },
    /// Records become CloudEvents in binary mode, with the subject that a bus would give them.
    Events { subject: levee_events::template::Template, attributes: Vec<(String, Template)> },
}

impl Mapping {
    /// The fields that the templates refer to.
    pub(crate) fn fields(&self) -> Vec<&str> {
        match &self.format {
            Format::Plain { subject } => subject.fields().collect(),
            Format::Events { attributes, .. } => {
                attributes.iter().flat_map(|(_, template)| template.fields()).collect()
            }
        }
    }

    /// The field that is the whole value of an attribute.
    pub(crate) fn field_of(&self, attribute: &str) -> Option<&str> {
        let Format::Events { attributes, .. } = &self.format else { return None };
        attributes.iter().find(|(name, _)| name == attribute)?.1.sole_field()
    }

    pub(crate) fn message(&self, mut record: Record, fields: &Fields<'_>) -> Message {
        let mut omitted = None;
        let subject = match (record.defect.take(), &self.format) {
            (Some(defect), _) => Err(defect),
            (None, Format::Plain { subject }) => Ok(subject.subject(fields)),
            (None, Format::Events { subject, attributes }) => match self.event(&record, attributes, fields) {
                Ok((event, invalid)) => {
                    omitted = invalid
                        .map(|error| format!("not a valid CloudEvent: {error}; a redrive leaves that out"));
                    (record.headers, record.payload) =
                        (event_headers(&event, &record.headers), event.data.clone());
                    Ok(subject.subject(&event))
                }
                Err(error) => Err(format!("not a valid CloudEvent: {error}")),
            },
        };
        let (subject, defect) = match subject {
            Ok(subject) if subject.len() <= SUBJECT_BYTES_MAX => (Some(subject.into()), omitted),
            Ok(_) => (None, Some(format!("the subject is longer than {SUBJECT_BYTES_MAX} bytes"))),
            Err(defect) => (None, Some(defect)),
        };
        let id = [self.connector.as_str(), &record.id].join(":");
        let Record { partition, offset, headers, payload, .. } = record;
        Message { id, partition, offset, subject, headers, payload, defect, row: None }
    }

    /// The event that the record is already, or else one that wraps it. An optional attribute that is invalid is left out and
    /// reported, so that the dead letter can be redriven.
    fn event(
        &self,
        record: &Record,
        attributes: &[(String, Template)],
        fields: &Fields<'_>,
    ) -> anyhow::Result<(Event, Option<Invalid>)> {
        let content_type = record.headers.find("content-type");
        let pairs = record.headers.pairs().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        match codec::decode(content_type, pairs, &record.payload)? {
            Decoded::One(event) => return Ok((event, None)),
            Decoded::Batch(_) => bail!("it is a batch"),
            Decoded::Raw => {}
        }
        let configured = |wanted: &str| {
            attributes.iter().find(|(name, _)| name == wanted).map(|(_, template)| template.text(fields))
        };
        let id = configured("id").unwrap_or_else(|| record.id.clone());
        let source = configured("source").unwrap_or_else(|| format!("/connectors/{}", self.connector));
        let kind = configured("type").unwrap_or_else(|| format!("io.levee.connect.{}", self.connector));
        let mut event = Event::new(&id, &source, &kind, record.payload.clone())?;
        let configured = attributes.iter().map(|(name, template)| (name.as_str(), template.text(fields)));
        let defaults = [
            ("time", record.time.map(|time| time.to_string()).unwrap_or_default()),
            (CONTENT_TYPE, content_type.unwrap_or_default().to_owned()),
        ];
        let mut invalid = None;
        for (name, value) in configured.chain(defaults) {
            if !value.is_empty() && event.get(name).is_none() {
                let error = event.add(name, &value).err();
                invalid = invalid.or(error);
            }
        }
        Ok((event, invalid))
    }
}

/// The event's attributes, and the record's headers that do not contradict them.
fn event_headers(event: &Event, original: &Headers) -> Headers {
    let mut all = Headers::default();
    for (name, value) in event.attributes() {
        all.append(&[binary::PREFIX, name].concat(), &binary::encode_value(value));
    }
    if let Some((name, value)) = codec::stored::data_form_header(event) {
        all.append(name, value);
    }
    for (name, value) in original.pairs() {
        let attribute = headers::strip_prefix(name, binary::PREFIX).map(str::to_ascii_lowercase);
        let is_replaced = name.eq_ignore_ascii_case("content-type")
            || attribute.is_some_and(|attribute| event.get(&attribute).is_some());
        if !is_replaced {
            all.append(name, value);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_headers_of_an_event_keep_the_form_of_its_data() {
        let sent = r#"{"specversion":"1.0","id":"1","source":"s","type":"t","datacontenttype":"text/plain","data":null}"#;
        let event = codec::structured::decode(&sent.into()).unwrap();

        assert_eq!(event_headers(&event, &Headers::default()).find("levee-data-form"), Some("null"));
    }
}
