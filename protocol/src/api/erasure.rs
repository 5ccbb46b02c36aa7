//! Erasures, which remove messages and overwrite their bytes (broker/design/erasure.md). Feature level 8.
//!
//! `levee erase` makes these requests, below `$JS.API.LEVEE.ERASE`:
//!
//! | subject | caller | request | response |
//! |---|---|---|---|
//! | `PLAN.<account>.<stream>` | system | [`PlanRequest`] | [`Plan`] |
//! | `START.<account>.<stream>` | system | [`Selection`] | [`Started`] |
//! | `STATUS.<account>.<stream>` | system, or that account | [`StatusRequest`] | [`Status`] |
//!
//! Streams and backups store [`Selection`], [`Erasure`] and [`ErasureList`]: never renumber a tag or rename a field.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::ApiError;
use super::bucket::BucketKind;
use super::call::ResponseError;
use crate::command::site::RemoteStream;
use crate::history::History;
use crate::ids::StreamName;
use crate::record::RecordRef;
use crate::subject::{self, Filter};
use crate::time::Timestamp;
use crate::topic::is_or_partition_of;
use crate::wire::headers::HeaderBlock;

/// The longest [`Selection::subject`].
pub const SUBJECT_BYTES_MAX: usize = 1024;
/// The most streams in [`PlanRequest::dead_letters`].
pub const NAMED_STREAMS_MAX: usize = 64;

/// Which messages of a stream an erasure is for.
#[derive(Clone, Deserialize, Eq, Message, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(default)]
pub struct Selection {
    /// The filter for the subject of the original messages.
    #[prost(string, tag = "1")]
    pub subject: String,
    /// If not empty, it selects the dead letters of this stream's matching messages.
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dead_letters_of: String,
    /// It selects the event gateway's records of attempts that have a line about a matching message.
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_attempts: bool,
}

impl Selection {
    /// The messages whose own subjects match.
    #[must_use]
    pub fn of_subject(filter: &str) -> Self {
        Self { subject: filter.to_owned(), ..Self::default() }
    }

    /// Checks a selection that a client has sent, and returns its filter.
    pub fn check(&self) -> Result<Filter, ApiError> {
        if self.subject.len() > SUBJECT_BYTES_MAX {
            return Err(ApiError::erasure_refused(format_args!(
                "the subject is longer than {SUBJECT_BYTES_MAX} bytes"
            )));
        }
        if !self.dead_letters_of.is_empty()
            && (self.is_attempts || StreamName::parse(&self.dead_letters_of).is_err())
        {
            return Err(ApiError::bad_request());
        }
        Filter::parse(&self.subject)
            .map_err(|_| ApiError::erasure_refused(format_args!("{:?} is no subject filter", self.subject)))
    }

    /// Whether a message's own subject decides, so that its contents need not be read.
    #[must_use]
    pub fn is_by_subject(&self) -> bool {
        self.dead_letters_of.is_empty() && !self.is_attempts
    }

    /// Whether it selects this message.
    #[must_use]
    pub fn matches(&self, record: &RecordRef<'_>) -> bool {
        if self.is_attempts {
            return lines(record.payload).any(|line| self.matches_attempt(line));
        }
        if self.dead_letters_of.is_empty() {
            return self.matches_subject(record.subject);
        }
        let header = |name| HeaderBlock(record.header).get_str(name);
        header("Levee-Dead-Stream").is_some_and(|stream| is_or_partition_of(stream, &self.dead_letters_of))
            && header("Levee-Dead-Subject").is_some_and(|subject| self.matches_subject(subject.as_bytes()))
    }

    /// Whether a replica overwrites this message if it is removed. In an object store that includes all chunks, because nothing
    /// says any more which object the chunks of an earlier version belonged to.
    #[must_use]
    pub fn overwrites(&self, record: &RecordRef<'_>) -> bool {
        let prefix = BucketKind::ObjectStore.subject_prefix();
        self.matches(record)
            || (self.subject.starts_with(prefix) && record.subject.starts_with(prefix.as_bytes()))
    }

    /// The lines of a record of attempts that are about other messages. Empty for any other selection.
    #[must_use]
    pub fn other_attempts(&self, payload: &[u8]) -> Vec<u8> {
        lines(payload)
            .filter(|line| self.is_attempts && !self.matches_attempt(line))
            .flatten()
            .copied()
            .collect()
    }

    fn matches_attempt(&self, line: &[u8]) -> bool {
        #[derive(Deserialize)]
        struct Line<'a> {
            #[serde(borrow)]
            subject: Cow<'a, str>,
        }
        serde_json::from_slice(line).is_ok_and(|Line { subject }| self.matches_subject(subject.as_bytes()))
    }

    fn matches_subject(&self, subject: &[u8]) -> bool {
        subject::matches(self.subject.as_bytes(), subject)
    }
}

fn lines(payload: &[u8]) -> impl Iterator<Item = &[u8]> {
    payload.split_inclusive(|byte| *byte == b'\n')
}

/// A stream's record of an erasure.
#[derive(Clone, Deserialize, Eq, Message, PartialEq, Serialize)]
pub struct Erasure {
    /// Random and not 0. It is the same in every site.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The messages.
    #[prost(message, required, tag = "2")]
    pub selection: Selection,
    /// The last sequence that it covers.
    #[prost(uint64, tag = "3")]
    pub last: u64,
    /// The history to which that sequence belongs.
    #[prost(message, required, tag = "4")]
    pub history: History,
    /// When, by the clock that gives the stream's messages their times.
    #[prost(sint64, tag = "5")]
    pub at: i64,
}

impl Erasure {
    /// Whether it has erased this message of its history.
    #[must_use]
    pub fn covers(&self, seq: u64, record: &RecordRef<'_>) -> bool {
        seq <= self.last && self.selection.matches(record)
    }
}

/// The latest erasures of a stream.
#[derive(Clone, Deserialize, Eq, Message, PartialEq, Serialize)]
#[serde(default)]
pub struct ErasureList {
    /// How many earlier ones are no longer listed.
    #[prost(uint64, tag = "1")]
    pub dropped: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "2")]
    #[serde(rename = "erasures")]
    pub entries: Vec<Erasure>,
}

/// A further field of the first [`Page`](super::backup::Page) of a cut.
#[derive(Clone, PartialEq, Message)]
struct InPage {
    #[prost(message, optional, tag = "9")]
    list: Option<ErasureList>,
}

impl ErasureList {
    /// Adds the list to the response that carries the first page of a cut.
    pub fn append_to(self, response: &mut Vec<u8>) {
        let list = (!self.entries.is_empty()).then_some(self);
        InPage { list }.encode(response).expect("a vector grows");
    }

    /// The list in a response that is the first page of a cut.
    pub fn from_response(response: &Bytes) -> Result<Self, ResponseError> {
        let page = InPage::decode(response.get(1..).unwrap_or_default());
        page.map(|page| page.list.unwrap_or_default())
            .map_err(|error| ResponseError::Malformed(error.to_string()))
    }
}

/// Requests a stream's [`ErasureList`].
#[derive(Clone, Copy, Debug)]
pub struct ListRequest;

/// Asks what it takes to erase messages. It changes nothing.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlanRequest {
    /// The filter for their subjects.
    pub subject: String,
    /// Streams to search for dead letters, besides those that consumers and triggers use now.
    pub dead_letters: Vec<String>,
}

/// What it takes, and what stays.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Plan {
    /// The erasures to start, in order.
    pub steps: Vec<Step>,
    /// The account's other streams that may have copies.
    pub copies: Vec<Copies>,
    /// Whether the stream's configuration lets it have such subjects.
    pub is_captured: bool,
    /// When the cluster's last backup was complete.
    pub last_backup: Option<Timestamp>,
}

/// One erasure of a [`Plan`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Step {
    /// A stream or a partition.
    pub stream: String,
    /// Its messages.
    pub selection: Selection,
    /// How many of them it has. Absent if only a search would show that.
    pub messages: Option<u64>,
}

/// A stream that an erasure does not reach.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(default)]
pub struct Copies {
    /// Its name.
    pub stream: String,
    /// How it is related, in words that follow its name, such as `mirrors ORDERS`.
    pub relation: String,
}

/// The messages are removed, and the replicas overwrite them.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Started {
    /// The [`Erasure::id`].
    pub id: u64,
    /// How many messages the stream still had.
    pub removed: u64,
}

/// Asks how far an erasure has got.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StatusRequest {
    /// The [`Erasure::id`].
    pub id: u64,
    /// The linked site that is to respond, or empty for this one.
    pub site: String,
}

/// How far an erasure has got in one site.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Status {
    /// Every server that holds the stream.
    pub replicas: Vec<ReplicaStatus>,
    /// The tier's objects that have yet to be rewritten. Absent if the stream was never tiered.
    pub pending_rewrites: Option<u64>,
    /// The standbys that follow the stream.
    pub standbys: BTreeSet<RemoteStream>,
}

/// How far one replica has got.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ReplicaStatus {
    /// The server's name.
    pub server: String,
    /// Its progress.
    pub progress: Progress,
    /// The name of the store's file system, if that does not overwrite in place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_on_write: Option<String>,
}

/// The stages of a replica.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// The server does not respond, or has not opened the stream.
    #[default]
    Unreachable,
    /// It has yet to learn of the erasure, or to remove the messages.
    Behind,
    /// It is overwriting them.
    Overwriting,
    /// No file of its store has them.
    Done,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::backup::Page;

    fn record<'a>(subject: &'a str, header: &'a str, payload: &'a str) -> RecordRef<'a> {
        let (subject, header, payload) = (subject.as_bytes(), header.as_bytes(), payload.as_bytes());
        RecordRef { timestamp: Timestamp(1), subject, header, payload }
    }

    #[test]
    fn a_dead_letter_is_selected_by_the_stream_and_the_subject_of_its_original() {
        let selection = Selection { dead_letters_of: "S".into(), ..Selection::of_subject("s.ann.*") };

        for (stream, subject, expected) in [
            ("S", "s.ann.1", true),
            ("S~2", "s.ann.1", true),
            ("S", "s.bob.1", false),
            ("T", "s.ann.1", false),
        ] {
            let header =
                format!("NATS/1.0\r\nLevee-Dead-Stream: {stream}\r\nLevee-Dead-Subject: {subject}\r\n\r\n");
            assert_eq!(selection.matches(&record("dead", &header, "")), expected, "{header}");
        }
        assert!(!selection.matches(&record("s.ann.1", "", "")));
    }

    #[test]
    fn a_record_of_attempts_is_selected_by_any_line_and_its_other_lines_are_kept() {
        let selection = Selection { is_attempts: true, ..Selection::of_subject("e.ann") };
        let (ann, bob) =
            ("{\"id\":\"1\",\"subject\":\"e.ann\"}\n", "{\"id\":\"e.ann\",\"subject\":\"e.bob\"}\n");
        let both = [bob, ann, bob].concat();

        assert!(selection.matches(&record("attempts", "", &both)));
        assert!(!selection.matches(&record("e.ann", "", bob)));
        assert_eq!(selection.other_attempts(both.as_bytes()), bob.repeat(2).as_bytes());
    }

    #[test]
    fn a_page_with_a_list_decodes_as_both() {
        let page = Page { continues_base: true, ..Page::default() };
        let list = ErasureList { dropped: 3, entries: vec![Erasure { last: 7, ..Erasure::default() }] };
        let mut response = page.to_response();
        assert_eq!(ErasureList::from_response(&response.clone().into()).unwrap(), ErasureList::default());

        list.clone().append_to(&mut response);

        let response = Bytes::from(response);
        assert_eq!(Page::from_response(&response).unwrap(), page);
        assert_eq!(ErasureList::from_response(&response).unwrap(), list);
    }
}
