//! The encoding of a standby's registration, which extends that of a site command.

use bytes::Bytes;
use prost::Message;

use super::{framed, message, number};
use crate::command::site::{Registration, RemoteStream};
use crate::time::Timestamp;

/// It decodes as a [`SiteBody`](super::SiteBody) too, so the two share their tags.
#[derive(Clone, PartialEq, Message)]
struct RegistrationBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(message, optional, tag = "6")]
    standby: Option<RemoteStream>,
    #[prost(uint64, optional, tag = "15")]
    contact_seq: Option<u64>,
}

impl Registration {
    /// The bytes of the log entry.
    #[must_use]
    pub fn encode(self, now: Timestamp) -> Bytes {
        let (standby, contact_seq) = (Some(self.standby), Some(self.contact_seq));
        framed(number::SITE, &RegistrationBody { now: now.0, standby, contact_seq })
    }

    /// `None` for any other entry of a stream's log. One without a contact covers all sequences before it.
    #[must_use]
    pub fn decode(entry: &[u8]) -> Option<Self> {
        let body: RegistrationBody = message(entry.strip_prefix(&[number::SITE])?).ok()?;
        Some(Self { standby: body.standby?, contact_seq: body.contact_seq.unwrap_or(u64::MAX) })
    }
}
