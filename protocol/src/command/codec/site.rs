//! The encoding of site commands, and of lease renewals.
//!
//! A renewal is written as `AddStandby` with one more field, which releases before 0.5.0 ignore.

use bytes::Bytes;
use prost::Message;

use super::{Undecodable, framed, message, number};
use crate::command::StreamCommand;
use crate::command::site::{Registration, SiteCommand};
use crate::time::Timestamp;

/// Tags are persisted: never renumber, never reuse.
#[derive(Clone, PartialEq, Message)]
struct SiteBody {
    #[prost(sfixed64, tag = "1")]
    now: i64,
    #[prost(oneof = "SiteCommand", tags = "2, 3, 4, 5, 6, 7, 8, 12, 13")]
    command: Option<SiteCommand>,
    #[prost(uint64, optional, tag = "15")]
    contact_seq: Option<u64>,
}

pub(super) fn encode(now: Timestamp, command: &SiteCommand) -> Bytes {
    framed(number::SITE, &SiteBody { now: now.0, command: Some(command.clone()), contact_seq: None })
}

pub(super) fn encode_renewal(now: Timestamp, registration: &Registration) -> Bytes {
    let command = Some(SiteCommand::AddStandby(registration.standby.clone()));
    framed(number::SITE, &SiteBody { now: now.0, command, contact_seq: Some(registration.contact_seq) })
}

pub(super) fn decode(body: &[u8]) -> Result<StreamCommand, Undecodable> {
    let SiteBody { now, command, contact_seq } = message(body)?;
    let now = Timestamp(now);
    match (command, contact_seq) {
        (Some(SiteCommand::AddStandby(standby)), Some(contact_seq)) => {
            Ok(StreamCommand::RenewLease { now, registration: Registration { standby, contact_seq } })
        }
        (Some(command), _) => Ok(StreamCommand::Site { now, command }),
        (None, _) => Err(Undecodable("unknown site command; it may come from a newer release".into())),
    }
}
