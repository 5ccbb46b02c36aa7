//! Requests and responses of `$JS.API.LEVEE.BACKUP.*`, which `levee backup` uses.
//!
//! | subject | caller | request | response |
//! |---|---|---|---|
//! | `CONTENTS` | an account | none | [`Contents`] |
//! | `READ.<stream>` | an account | [`ReadRequest`], protobuf | [`Page`] |
//! | `REPLACE.<stream>` | an account | [`ReplaceRequest`] | success |
//! | `MERGE.<stream>` | an account | a [`Block`](crate::record::Block) of at most [`MERGED_MAX`] messages | [`Merged`] |
//! | `ACCOUNTS` | system | none | [`Accounts`] |
//! | `ACCOUNT.<account>.<request>` | system | that of the request | that of the request |
//! | `RESOURCES.<account>` | system | [`ResourcesRequest`] | [`Resources`] |
//! | `PUT.<account>` | system | [`PutRequest`] | [`Put`] |
//! | `REPORT` | system | [`Report`] | success |
//!
//! A backup reads a *cut* of each stream: its state as of one commit, less what an earlier backup has. A restore fills a
//! standby through [`IMPORT`](super::site), and promotes it. If a stream of that name exists, the standby is *staged* under
//! [`staged_name`] until it is whole, and `REPLACE` then deletes the stream and gives the standby its name
//! (broker/design/backups.md).
//!
//! Backups store [`CutHead`], [`Messages`] and [`BackedUpResource`]: never renumber or reuse a tag.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::call::{self, ResponseError};
use crate::api::schedule::ScheduleMark;
use crate::api::site::IMPORT_SITE;
use crate::api::{ApiError, StreamConfig};
use crate::feed::{ConsumerState, Lineage, RemovedId, Runs, SourcePosition, Sweep, TransactionSummary};
use crate::ids::GroupId;
use crate::time::Timestamp;

/// Metadata of a standby that a restore is filling: the id of the backup, and how much of it the stream gets. Servers refuse
/// to read such a stream.
pub const RESTORING_KEY: &str = "levee.restoring";
/// The most ranges in a [`Base`].
pub const RANGES_MAX: usize = 16_384;
/// The most messages in one request of a merge.
pub const MERGED_MAX: usize = 2048;
/// The longest [`ReadRequest::reader`].
pub const READER_BYTES_MAX: usize = 64;
/// Begins the description of the error with which a standby defers a cut. A reader that then repeats its
/// [`ReadRequest::cut`] waits for the same state of the origin, and not for a later one.
pub const STANDBY_BEHIND: &str = "the standby has not caught up with its origin";
const STAGED_PREFIX: &str = "RESTORING_";
/// The first byte of a response that is a [`Page`]. An error is JSON.
const PAGE_MARK: u8 = 0;

impl StreamConfig {
    /// The backup from which the stream is being restored.
    #[must_use]
    pub fn restoring_from(&self) -> Option<&str> {
        self.standby_of().filter(|site| *site == IMPORT_SITE)?;
        self.metadata.get(RESTORING_KEY).map(String::as_str)
    }

    /// The limit that the stream would exceed with so many messages and bytes.
    #[must_use]
    pub fn exceeded_limit(&self, messages: u64, bytes: u64) -> Option<&'static str> {
        let limits = [("max_msgs", self.max_msgs, messages), ("max_bytes", self.max_bytes, bytes)];
        let mut exceeded =
            limits.into_iter().filter(|(_, limit, size)| *limit > 0 && *size > limit.unsigned_abs());
        exceeded.next().map(|(name, ..)| name)
    }

    /// The stream or partition that this one is to replace, if a restore has staged it.
    #[must_use]
    pub fn staged_for(&self) -> Option<&str> {
        let origin = self.restoring_from().and(self.mirror.as_ref())?;
        self.name.strip_prefix(STAGED_PREFIX).filter(|name| *name == origin.name)
    }
}

/// The name under which a restore fills the replacement of a stream, a partitioned stream or a partition.
#[must_use]
pub fn staged_name(stream: &str) -> String {
    format!("{STAGED_PREFIX}{stream}")
}

/// What an account has.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Contents {
    /// The account's name.
    pub account: String,
    /// In operator mode, where that name is a public key: the name in the account's JWT.
    pub name_tag: String,
    /// Whether its users operate the cluster, because no accounts are configured.
    pub is_operator: bool,
    /// The uid of the cluster.
    pub cluster: String,
    /// Its JetStream domain.
    pub domain: String,
    /// The names of all its streams, except staged ones.
    pub streams: Vec<String>,
    /// How many resources of the event gateway it has.
    pub resources: usize,
    /// Whether all servers know the gap that a restore leaves. Feature level 7.
    pub can_leave_gap: bool,
}

/// Names the staged copy that the caller has checked. Another restore may have staged its own under the same name since.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ReplaceRequest {
    /// The [`group`](super::site::Replication::group) of the staged stream, or of each staged partition.
    pub staged: BTreeSet<GroupId>,
}

/// What became of the messages that a merge has sent. Feature level 8.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Merged {
    /// One for each message, in their order.
    pub messages: Vec<MergedMessage>,
}

/// What became of one of them.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MergedMessage {
    /// The stream has it under this sequence.
    Stored(u64),
    /// The stream has rejected it.
    Rejected(ApiError),
}

/// The accounts that have streams or resources.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Accounts {
    /// The uid of the cluster.
    pub cluster: String,
    /// Its JetStream domain.
    pub domain: String,
    /// Their names.
    pub accounts: Vec<String>,
}

/// Asks for the next page of a cut. A page is sent once: after any failure, the reader begins a new cut.
#[derive(Clone, PartialEq, Message)]
pub struct ReadRequest {
    /// Names the reader. Its new cut of a stream ends its earlier one.
    #[prost(string, tag = "1")]
    pub reader: String,
    /// A number that the reader chose for this cut.
    #[prost(fixed64, tag = "2")]
    pub cut: u64,
    /// Counts the pages from 0, which begins the cut.
    #[prost(uint64, tag = "3")]
    pub page: u64,
    /// For page 0: what the reader has.
    #[prost(message, optional, tag = "4")]
    pub base: Option<Base>,
    /// Always set. Without it, a server of 0.8.0 sends no cut that has [`CutHead::uncommitted`].
    #[prost(bool, tag = "5")]
    pub takes_uncommitted: bool,
    /// Whether the reader stores [`CutHead::sweeps`]. A server refuses one that does not.
    #[prost(bool, tag = "6")]
    pub takes_sweeps: bool,
}

/// The messages of a stream that a reader has from earlier cuts.
#[derive(Clone, PartialEq, Message)]
pub struct Base {
    /// The stream's lineage at those cuts.
    #[prost(message, required, tag = "1")]
    pub lineage: Lineage,
    /// The reader has every message up to this sequence.
    #[prost(uint64, tag = "2")]
    pub through: u64,
    /// None of them was stored later than this, in nanoseconds since the epoch.
    #[prost(sint64, tag = "3")]
    pub newest: i64,
    /// Consecutive ranges from sequence 1 on. There is no message between the last one and `through`.
    #[prost(message, repeated, tag = "4")]
    pub ranges: Vec<BaseRange>,
}

/// A range of sequences that begins after the one before.
#[derive(Clone, Copy, Eq, PartialEq, Message)]
pub struct BaseRange {
    /// Its last sequence.
    #[prost(uint64, tag = "1")]
    pub last: u64,
    /// How many messages it had. A range only loses messages, so an equal count means the same messages.
    #[prost(uint64, tag = "2")]
    pub messages: u64,
}

/// A part of a cut. The fields come in the order of their tags, and each may continue on further pages. Tags 8 and 9 are taken
/// by the stream's log of removals and its list of erasures.
#[derive(Clone, PartialEq, Message)]
pub struct Page {
    /// On page 0.
    #[prost(message, optional, tag = "1")]
    pub head: Option<CutHead>,
    /// On page 0: the [`Base`] still holds. Otherwise the cut has all messages.
    #[prost(bool, tag = "2")]
    pub continues_base: bool,
    /// The base's ranges that have lost messages.
    #[prost(message, repeated, tag = "3")]
    pub shrunk: Vec<ShrunkRange>,
    /// The durable consumers.
    #[prost(message, repeated, tag = "4")]
    pub consumers: Vec<ConsumerState>,
    /// The ids and producers' batches whose messages are removed, by ascending sequence.
    #[prost(message, repeated, tag = "5")]
    pub removed_ids: Vec<RemovedId>,
    /// Messages behind the base.
    #[prost(message, optional, tag = "6")]
    pub messages: Option<Messages>,
    /// The cut is complete.
    #[prost(bool, tag = "7")]
    pub is_last: bool,
}

impl Page {
    /// The response that carries the page.
    #[must_use]
    pub fn to_response(&self) -> Vec<u8> {
        let mut response = Vec::with_capacity(1 + self.encoded_len());
        response.push(PAGE_MARK);
        self.encode(&mut response).expect("a vector grows");
        response
    }

    /// Decodes a response without copying its messages.
    pub fn from_response(response: &Bytes) -> Result<Self, ResponseError> {
        if response.first() == Some(&PAGE_MARK) {
            return Self::decode(response.slice(1..))
                .map_err(|error| ResponseError::Malformed(error.to_string()));
        }
        call::check(response)?;
        Err(ResponseError::Malformed("it is not a page of a backup".to_owned()))
    }
}

/// A stream as a whole, at a cut.
#[derive(Clone, PartialEq, Message)]
pub struct CutHead {
    /// Which stream it is, and its epochs.
    #[prost(message, required, tag = "1")]
    pub lineage: Lineage,
    /// Its [`StreamConfig`] as JSON. A standby has its origin's, or none if it has never reached that.
    #[prost(bytes = "bytes", tag = "2")]
    pub config: Bytes,
    /// If it is a standby or fenced, the site that accepts its messages.
    #[prost(string, tag = "3")]
    pub origin_site: String,
    /// Its last sequence.
    #[prost(uint64, tag = "4")]
    pub last_seq: u64,
    /// How many messages it has.
    #[prost(uint64, tag = "5")]
    pub messages: u64,
    /// Their size.
    #[prost(uint64, tag = "6")]
    pub bytes: u64,
    /// How far it has read its sources.
    #[prost(message, repeated, tag = "7")]
    pub sources: Vec<SourcePosition>,
    /// How far it has fired its schedules.
    #[prost(message, optional, tag = "8")]
    pub schedules: Option<ScheduleMark>,
    /// The id of its last message, or empty. Absent in the backups of earlier releases.
    #[prost(string, optional, tag = "12")]
    pub last_msg_id: Option<String>,
    /// Its messages that belong to open transactions. A restore leaves them out, unless a later cut has them committed.
    #[prost(message, optional, tag = "13")]
    pub uncommitted: Option<Runs>,
    /// Absent if it has never had a transaction.
    #[prost(message, optional, tag = "14")]
    pub transactions: Option<TransactionSummary>,
    /// Its unfinished purges and rollups. The cut has their messages and counts them, and a restore leaves them out.
    #[prost(message, repeated, tag = "18")]
    pub sweeps: Vec<Sweep>,
}

/// What is left of a [`BaseRange`].
#[derive(Clone, PartialEq, Message)]
pub struct ShrunkRange {
    /// Its position in [`Base::ranges`].
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The sequences of its messages.
    #[prost(message, required, tag = "2")]
    pub live: Runs,
}

/// Messages with their sequences.
#[derive(Clone, PartialEq, Message)]
pub struct Messages {
    /// The sequences.
    #[prost(message, required, tag = "1")]
    pub seqs: Runs,
    /// A block with a record for each, whose records have their own times.
    #[prost(bytes = "bytes", tag = "2")]
    pub block: Bytes,
}

/// Which page of an account's resources is wanted.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ResourcesRequest {
    /// How many to skip, in the order of their paths.
    pub offset: usize,
}

/// A page of an account's resources.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Resources {
    /// How many there are.
    pub total: usize,
    /// The highest revision. Pages with the same total and revision are of one state.
    pub revision: u64,
    /// A parent precedes its children.
    pub resources: Vec<BackedUpResource>,
}

/// A resource of the event gateway.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
#[prost(skip_debug)]
pub struct BackedUpResource {
    /// Pairs of a collection and a name.
    #[prost(string, repeated, tag = "1")]
    pub path: Vec<String>,
    /// The stream of its bus. Empty if it belongs to the account as a whole.
    #[prost(string, tag = "2")]
    pub stream: String,
    /// Its stored document, with secrets.
    #[prost(string, tag = "3")]
    pub body: String,
}

impl std::fmt::Debug for BackedUpResource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("BackedUpResource").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Restores one resource.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PutRequest {
    /// The resource.
    pub resource: BackedUpResource,
    /// Replace another document of this path.
    #[serde(default)]
    pub overwrite: bool,
}

/// The result of a [`PutRequest`].
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Put {
    /// The path has another document, which was kept.
    pub is_conflict: bool,
}

/// Tells the cluster about a backup of all its accounts, for `levee_backup_age_seconds`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Report {
    /// The backup is complete. Otherwise it is beginning.
    pub is_complete: bool,
}

/// Tells the cluster about a verification. It is sent in place of a [`Report`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VerificationReport {
    /// The result of reading a backup.
    pub verified: Option<Verification>,
}

/// The result of reading a backup. The meta group stores the latest as JSON.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Verification {
    /// When that backup began.
    pub started: Timestamp,
    /// How many of its objects are missing or corrupt.
    pub damaged: u64,
}
