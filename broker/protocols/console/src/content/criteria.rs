//! What a search looks for in the headers and payload of a message.

use levee_events::budget::Budget;
use levee_events::codec::stored;
use levee_events::filter::{Candidate, Filter};
use levee_gateway::Problem;
use levee_protocol::record::Record;
use levee_protocol::subject::is_valid_filter;
use levee_protocol::topic::PartitionName;
use levee_protocol::wire::headers::HeaderBlock;
use levee_stream_handle::redrive::is_selected;
use serde::Deserialize;
use serde_json::Value;

use super::text::Text;

const TEXT_BYTES_MAX: usize = 1024;
const FILTERS_BYTES_MAX: usize = 2048;
/// The work that filters may spend on a message, and on each of its bytes. It is far below a trigger's limit, because a scan
/// checks its deadline only between fetches.
const WORK_PER_MESSAGE: usize = 32 << 10;
const WORK_PER_BYTE: usize = 64;

/// The query parameters of a search. An empty one matches everything.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Wanted {
    /// A part of the payload.
    payload: String,
    /// The name of a header.
    header: String,
    /// A part of that header's value, or of any header's.
    value: String,
    /// The filters of a trigger, as JSON.
    filters: String,
    /// The stream that a dead letter is from.
    dead_stream: String,
    /// The consumer that a dead letter is from.
    dead_consumer: String,
    /// A filter for a dead letter's own subject or its original subject.
    dead_subject: String,
}

#[derive(Clone)]
pub(super) struct Criteria {
    payload: Text,
    header: String,
    value: Text,
    filter: Option<Filter>,
    dead_stream: String,
    dead_consumer: String,
    dead_subject: String,
}

impl Criteria {
    /// `None` if every message matches.
    pub(super) fn of(wanted: Wanted) -> Result<Option<Self>, Problem> {
        let Wanted { payload, header, value, filters, dead_stream, dead_consumer, dead_subject } = wanted;
        let texts = [
            ("payload", &payload, TEXT_BYTES_MAX),
            ("header", &header, TEXT_BYTES_MAX),
            ("value", &value, TEXT_BYTES_MAX),
            ("filters", &filters, FILTERS_BYTES_MAX),
            ("dead_stream", &dead_stream, TEXT_BYTES_MAX),
            ("dead_consumer", &dead_consumer, TEXT_BYTES_MAX),
            ("dead_subject", &dead_subject, TEXT_BYTES_MAX),
        ];
        if let Some((name, _, bytes_max)) = texts.iter().find(|(_, text, bytes_max)| text.len() > *bytes_max)
        {
            return Err(Problem::bad_request(format_args!("{name}: expected at most {bytes_max} bytes")));
        }
        if header.contains(':') {
            return Err(Problem::bad_request("header: a name has no colon; give the rest as the value"));
        }
        if !dead_subject.is_empty() && !is_valid_filter(dead_subject.as_bytes()) {
            return Err(Problem::bad_request("dead_subject: expected a subject filter, such as jobs.acme.>"));
        }
        if texts.iter().all(|(_, text, _)| text.is_empty()) {
            return Ok(None);
        }
        let filter = (!filters.is_empty()).then(|| parse_filters(&filters)).transpose()?;
        let (payload, value) = (Text::new(&payload), Text::new(&value));
        Ok(Some(Self { payload, header, value, filter, dead_stream, dead_consumer, dead_subject }))
    }

    /// The records of `stream` that match.
    pub(super) fn select<'a>(
        &mut self,
        stream: &str,
        records: Vec<&'a Record>,
    ) -> Result<Vec<&'a Record>, Problem> {
        let mut selected = Vec::new();
        for record in records {
            if self.has_origin(&record.header)
                && (self.dead_subject.is_empty()
                    || is_selected(&self.dead_subject, &record.subject, &record.header))
                && self.has_header(&record.header)
                && self.payload.is_in(&record.payload)
                && self.passes_filter(stream, record)?
            {
                selected.push(record);
            }
        }
        Ok(selected)
    }

    fn has_origin(&self, headers: &[u8]) -> bool {
        let header = |name| HeaderBlock(headers).get_str(name);
        let is_stream = |name: &str| {
            name == self.dead_stream
                || PartitionName::parse(name).is_some_and(|part| part.stream == self.dead_stream)
        };
        (self.dead_stream.is_empty() || header("Levee-Dead-Stream").is_some_and(is_stream))
            && (self.dead_consumer.is_empty() || header("Levee-Dead-Consumer") == Some(&self.dead_consumer))
    }

    fn has_header(&mut self, headers: &[u8]) -> bool {
        let is_any_header = self.header.is_empty();
        (is_any_header && self.value.is_empty())
            || HeaderBlock(headers).iter().any(|(name, text)| {
                (is_any_header || name.eq_ignore_ascii_case(self.header.as_bytes())) && self.value.is_in(text)
            })
    }

    /// A message that is no CloudEvent is wrapped in one, as for a trigger.
    fn passes_filter(&self, stream: &str, record: &Record) -> Result<bool, Problem> {
        let Some(filter) = &self.filter else { return Ok(true) };
        let Record { seq, timestamp, subject, header, payload } = record;
        let subject = str::from_utf8(subject).unwrap_or_default();
        let event =
            stored::Message { stream, seq: seq.0, time: *timestamp, subject, header, payload }.to_event(None);
        let budget = Budget::new(WORK_PER_MESSAGE + WORK_PER_BYTE * (header.len() + payload.len()));
        filter.evaluate(&Candidate::new(&event, subject), &budget).map_err(|_| {
            Problem::bad_request(format_args!(
                "filters: they take too much work on message {} of {stream}; use fewer values or shorter wildcards",
                seq.0
            ))
        })
    }
}

fn parse_filters(text: &str) -> Result<Filter, Problem> {
    let filters: Vec<Value> =
        serde_json::from_str(text).map_err(|error| Problem::bad_request(format_args!("filters: {error}")))?;
    Ok(crate::filter::parse(&filters)?)
}
