//! Commands that change a stream's manifest of tiered messages (broker/design/tiering.md). Feature level 2.
//!
//! Tags are persisted: never renumber, never reuse.

use std::fmt;

use bytes::Bytes;
use prost::{Message, Oneof};

use crate::command::Undecodable;
use crate::ids::Seq;
use crate::record::summary::page::SummaryPage;

/// One of them.
#[derive(Clone, Debug, PartialEq)]
pub enum TierCommand {
    /// Starts an epoch, which is this entry's log index. Objects of earlier epochs can no longer be committed.
    BeginEpoch {
        /// Where the stream's objects are, relative to the tier's URL. Only the first epoch sets it.
        directory: String,
    },
    /// Commits an object that is durable in the tier.
    Commit(Box<UploadedObject>),
}

/// An object that is ready to be committed.
#[derive(Clone, Debug, PartialEq)]
pub struct UploadedObject {
    /// Its manifest entry.
    pub object: TierObject,
    /// The object that it replaces, whose range includes its own. `None` if its messages were local.
    pub replaces: Option<ObjectId>,
    /// The stream's count of secure deletes before the messages were read.
    pub erasures: u64,
    /// The summaries of its messages.
    pub summary: Vec<SummaryPage>,
}

/// Identifies one attempt to upload an object of a stream.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ObjectId {
    /// The epoch in which it was uploaded.
    pub epoch: u64,
    /// A random number.
    pub nonce: u64,
}

impl ObjectId {
    /// Reads the file name that `Display` writes.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let (epoch, nonce) = name.split_once('-')?;
        let id = Self { epoch: epoch.parse().ok()?, nonce: u64::from_str_radix(nonce, 16).ok()? };
        (id.to_string() == name).then_some(id)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{:016x}", self.epoch, self.nonce)
    }
}

/// An entry of the manifest: the object that holds the messages of a range of sequences.
#[derive(Clone, Eq, PartialEq)]
pub struct TierObject {
    /// Its name within the stream's directory.
    pub id: ObjectId,
    /// The first sequence of the range.
    pub first: Seq,
    /// The last sequence of the range.
    pub last: Seq,
    /// How many messages it holds, including those that were removed since.
    pub messages: u32,
    /// Its size in the tier.
    pub bytes: u64,
    /// Its key and frames, as the tier encodes them. A secret.
    pub layout: Bytes,
}

impl fmt::Debug for TierObject {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "object {} with sequences {} to {}", self.id, self.first, self.last)
    }
}

/// The stored form of a [`TierObject`].
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct ObjectBody {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(fixed64, tag = "2")]
    nonce: u64,
    #[prost(uint64, tag = "3")]
    first: u64,
    #[prost(uint64, tag = "4")]
    last: u64,
    #[prost(uint32, tag = "5")]
    messages: u32,
    #[prost(uint64, tag = "6")]
    bytes: u64,
    #[prost(bytes = "vec", tag = "7")]
    layout: Vec<u8>,
}

impl fmt::Debug for ObjectBody {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        TierObject::from(self.clone()).fmt(out)
    }
}

impl From<&TierObject> for ObjectBody {
    fn from(object: &TierObject) -> Self {
        let TierObject { id: ObjectId { epoch, nonce }, first, last, messages, bytes, .. } = *object;
        Self { epoch, nonce, first: first.0, last: last.0, messages, bytes, layout: object.layout.to_vec() }
    }
}

impl From<ObjectBody> for TierObject {
    fn from(ObjectBody { epoch, nonce, first, last, messages, bytes, layout }: ObjectBody) -> Self {
        let id = ObjectId { epoch, nonce };
        Self { id, first: Seq(first), last: Seq(last), messages, bytes, layout: layout.into() }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TierBody {
    #[prost(sfixed64, tag = "1")]
    pub(super) now: i64,
    #[prost(oneof = "CommandBody", tags = "2, 3")]
    command: Option<CommandBody>,
}

#[derive(Clone, PartialEq, Oneof)]
enum CommandBody {
    #[prost(string, tag = "2")]
    BeginEpoch(String),
    #[prost(message, tag = "3")]
    Commit(CommitBody),
}

#[derive(Clone, PartialEq, Message)]
struct CommitBody {
    #[prost(message, required, tag = "1")]
    object: ObjectBody,
    /// 0 if it replaces none.
    #[prost(uint64, tag = "2")]
    replaced_epoch: u64,
    #[prost(fixed64, tag = "3")]
    replaced_nonce: u64,
    #[prost(uint64, tag = "4")]
    erasures: u64,
    #[prost(message, repeated, tag = "5")]
    summary: Vec<SummaryPage>,
}

impl TierBody {
    pub(super) fn new(now: i64, command: &TierCommand) -> Self {
        let command = match command {
            TierCommand::BeginEpoch { directory } => CommandBody::BeginEpoch(directory.clone()),
            TierCommand::Commit(uploaded) => CommandBody::Commit(CommitBody {
                object: (&uploaded.object).into(),
                replaced_epoch: uploaded.replaces.map_or(0, |id| id.epoch),
                replaced_nonce: uploaded.replaces.map_or(0, |id| id.nonce),
                erasures: uploaded.erasures,
                summary: uploaded.summary.clone(),
            }),
        };
        Self { now, command: Some(command) }
    }

    pub(super) fn into_command(self) -> Result<TierCommand, Undecodable> {
        match self.command {
            Some(CommandBody::BeginEpoch(directory)) => Ok(TierCommand::BeginEpoch { directory }),
            Some(CommandBody::Commit(body)) => {
                let CommitBody { object, replaced_epoch: epoch, replaced_nonce: nonce, erasures, summary } =
                    body;
                let replaces = (epoch > 0).then_some(ObjectId { epoch, nonce });
                let uploaded = UploadedObject { object: object.into(), replaces, erasures, summary };
                Ok(TierCommand::Commit(Box::new(uploaded)))
            }
            None => Err(Undecodable("unknown tier command; it may come from a newer release".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::StreamCommand;
    use crate::record::RecordRef;
    use crate::record::summary::page::SummaryPages;
    use crate::time::Timestamp;

    #[test]
    fn only_the_exact_name_of_an_object_parses() {
        let id = ObjectId { epoch: 12, nonce: 0xab };

        assert_eq!(id.to_string(), "12-00000000000000ab");
        assert_eq!(ObjectId::parse(&id.to_string()), Some(id));
        for name in ["", "12", "12-ab", "+12-00000000000000ab", "12-00000000000000ab.bak"] {
            assert_eq!(ObjectId::parse(name), None, "{name}");
        }
    }

    #[test]
    fn commands_round_trip_and_do_not_print_the_key() {
        let mut pages = SummaryPages::default();
        pages.push(Seq(4), &RecordRef { timestamp: Timestamp(1), subject: b"a", header: b"", payload: b"" });
        let (id, layout) = (ObjectId { epoch: 3, nonce: 9 }, Bytes::from_static(b"secret"));
        let object = TierObject { id, first: Seq(4), last: Seq(5), messages: 1, bytes: 70, layout };
        let uploaded = UploadedObject { object, replaces: None, erasures: 2, summary: pages.finish() };
        let replacing =
            UploadedObject { replaces: Some(ObjectId { epoch: 2, nonce: 0 }), ..uploaded.clone() };

        for command in [
            TierCommand::BeginEpoch { directory: "cluster/16-1".into() },
            TierCommand::Commit(Box::new(uploaded)),
            TierCommand::Commit(Box::new(replacing)),
        ] {
            let command = StreamCommand::Tier { now: Timestamp(7), command };
            assert_eq!(StreamCommand::decode(command.encode().into_bytes()).as_ref(), Ok(&command));
            assert!(!format!("{command:?}").contains("secret"));
        }
    }
}
