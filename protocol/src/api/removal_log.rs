//! The recent purges and deletes of a stream, which a restore to a time repeats (broker/design/backups.md). Feature level 7.
//!
//! Streams and backups store these: never renumber or reuse a tag.

use bytes::Bytes;
use prost::Message;

use super::call::ResponseError;

/// The latest removals that clients have requested. They are numbered from 0, so two logs of one history show whether any
/// removal fell between them.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct RemovalLog {
    /// The number of the first entry.
    #[prost(uint64, tag = "1")]
    pub start: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<Removal>,
}

/// A purge, or the deletion of one message.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Removal {
    /// When, by the clock that gives the stream's messages their times.
    #[prost(sint64, tag = "1")]
    pub at: i64,
    /// The first sequence that it covers.
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// The last one.
    #[prost(uint64, tag = "3")]
    pub last: u64,
    /// It removes only the messages that match. Empty matches all.
    #[prost(string, tag = "4")]
    pub filter: String,
    /// The stream's first sequence before it. That shows what the limits had evicted while the removed messages took room.
    #[prost(uint64, tag = "5")]
    pub stream_first: u64,
}

/// A further field of the first [`Page`](super::backup::Page) of a cut.
#[derive(Clone, PartialEq, Message)]
struct InPage {
    #[prost(message, optional, tag = "8")]
    log: Option<RemovalLog>,
}

impl RemovalLog {
    /// Whether this log has every removal since an earlier log of the same history.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        self.start <= earlier.start.saturating_add(earlier.entries.len() as u64)
    }

    /// Adds the log to the response that carries the first page of a cut.
    pub fn append_to(self, response: &mut Vec<u8>) {
        InPage { log: Some(self) }.encode(response).expect("a vector grows");
    }

    /// The log in a response that is a page, if it has one.
    pub fn from_response(response: &Bytes) -> Result<Option<Self>, ResponseError> {
        let page = InPage::decode(response.get(1..).unwrap_or_default());
        page.map(|page| page.log).map_err(|error| ResponseError::Malformed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::backup::Page;

    #[test]
    fn a_page_with_a_log_decodes_as_both() {
        let page = Page { continues_base: true, ..Page::default() };
        let log = RemovalLog { start: 3, entries: vec![Removal { last: 7, ..Removal::default() }] };
        let mut response = page.to_response();
        assert_eq!(RemovalLog::from_response(&response.clone().into()).unwrap(), None);

        log.clone().append_to(&mut response);

        let response = Bytes::from(response);
        assert_eq!(Page::from_response(&response).unwrap(), page);
        assert_eq!(RemovalLog::from_response(&response).unwrap(), Some(log));
    }
}
