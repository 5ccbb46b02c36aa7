//! The large removals that a stream has yet to complete, as its copies get them (broker/design/streams.md).

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::subject;

/// An unfinished removal. A copy that has the stream's messages as they are stored, and these, has the stream's state.
/// Feature level 8. Field names are persisted, and backups store the tags.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct Sweep {
    /// One of the constants.
    #[prost(uint32, tag = "1")]
    pub rule: u32,
    /// The filter of a purge, or the subject of a rollup.
    #[prost(bytes = "vec", tag = "2")]
    pub subject: Vec<u8>,
    /// It removes no message before this sequence.
    #[prost(uint64, tag = "3")]
    pub first: u64,
    /// Nor any after this one.
    #[prost(uint64, tag = "4")]
    pub last: u64,
}

impl Sweep {
    /// Removes the messages that match its filter.
    pub const PURGE: u32 = 1;
    /// Removes those of its subject.
    pub const ROLLUP: u32 = 2;
    /// Removes those that no consumer needs.
    pub const RELEASE: u32 = 3;

    /// Whether it is a purge or a rollup that has taken this message.
    #[must_use]
    pub fn has_taken(&self, seq: u64, subject: &[u8]) -> bool {
        (self.first..=self.last).contains(&seq)
            && match self.rule {
                Self::PURGE => subject::matches(&self.subject, subject),
                Self::ROLLUP => self.subject == subject,
                _ => false,
            }
    }
}
