//! The feed: how an origin streams its messages to a mirror in another site.
//!
//! ```text
//! reader                          origin
//!   Subscribe    ------------->
//!                <-------------   Update 0, 1, 2, ...   as messages are committed; a heartbeat when there are none
//!   Progress     ------------->                         what is stored, and credit for more
//! ```
//!
//! The origin keeps only soft state. After any error or gap the reader subscribes again from what its log has, and the
//! claim in front of each block keeps a message from being stored twice. A standby also gets [`Changes`], and
//! the [`Cut`]s at which it equals its origin.
//!
//! Tags travel between sites of different releases, and some are in logs: never renumber, never reuse.

mod cut;
pub mod gap;
mod lineage;
mod runs;
mod sweep;
mod transactions;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

pub use self::cut::{Cut, CutState, Erasures};
pub use self::lineage::{Lineage, Promotion};
pub use self::runs::Runs;
pub use self::sweep::Sweep;
pub use self::transactions::{TransactionSummary, TransactionTable};
use crate::api::erasure::ErasureList;
use crate::api::schedule::ScheduleMark;
use crate::api::{ApiError, StreamConfig};
use crate::archive::consumer::ArchivedConsumer;
use crate::history::{History, Position};
use crate::mirror::{FetchAnswer, FetchRequest};
use crate::topic::RunClaim;

/// The first frame of a feed.
#[derive(Clone, PartialEq, Message)]
pub struct Subscribe {
    /// Which stream, from where, with which filters.
    #[prost(message, required, tag = "1")]
    pub request: FetchRequest,
    /// Bytes of updates that may be in flight.
    #[prost(uint64, tag = "2")]
    pub window_bytes: u64,
    /// Set if the reader is a standby.
    #[prost(message, optional, tag = "3")]
    pub standby: Option<StandbyPosition>,
    /// The reader has no connection to the origin's leader, so a server that does not lead must carry the feed.
    #[prost(bool, tag = "4")]
    pub may_tunnel: bool,
}

/// What a standby has when it subscribes.
#[derive(Clone, PartialEq, Message)]
pub struct StandbyPosition {
    /// Absent if it is empty and has never reached an origin.
    #[prost(message, optional, tag = "1")]
    pub lineage: Option<Lineage>,
    /// Its last sequence.
    #[prost(uint64, tag = "2")]
    pub last_seq: u64,
    /// How many messages it has. If the origin has as many up to `last_seq`, no removal was missed.
    #[prost(uint64, tag = "3")]
    pub messages: u64,
    /// Later messages that it can copy locally after a rejoin. The origin lists those instead of sending them.
    #[prost(message, required, tag = "4")]
    pub seeded: Runs,
    /// See [`Progress::confirmed_seq`].
    #[prost(uint64, optional, tag = "5")]
    pub confirmed_seq: Option<u64>,
    /// The [`Erasures::count`] that it has been sent.
    #[prost(uint64, tag = "6")]
    pub erasures: u64,
    /// Its newest message. If the origin has another under that sequence, the origin has gone back in time.
    #[prost(message, optional, tag = "7")]
    pub newest: Option<MessageStamp>,
    /// The highest [`Cut::origin_removed`] that it has been sent.
    #[prost(uint64, tag = "12")]
    pub origin_removed: u64,
    /// Always set. An origin of 0.8.0 refuses a standby without it.
    #[prost(bool, tag = "13")]
    pub takes_state: bool,
    /// See [`Progress::promotion_seq`].
    #[prost(uint64, optional, tag = "16")]
    pub promotion_seq: Option<u64>,
    /// The [`TransactionTable::committed_at`] of its last cut.
    #[prost(sint64, tag = "17")]
    pub committed_at: i64,
    /// Whether it applies [`Cut::sweeps`] and [`Changes::erased`]. An origin refuses a standby that does not.
    #[prost(bool, tag = "18")]
    pub takes_sweeps: bool,
    /// The id of its newest erasure, or 0. It is encoded even then, because an origin of 0.8.0 sends no erasures without it.
    #[prost(fixed64, required, tag = "19")]
    pub newest_erasure: u64,
}

impl StandbyPosition {
    /// See [`Lineage::before_missed_commits`].
    #[must_use]
    pub fn before_missed_commits(&self, origin: &Lineage) -> Option<u64> {
        origin.before_missed_commits(self.lineage.as_ref()?, self.last_seq, self.committed_at)
    }

    /// The state of its origin that it reflects. `None` if it has never reached one.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        Some(self.lineage.as_ref()?.position_of_copy(self.last_seq, self.messages, self.origin_removed))
    }
}

/// Tells a message from another that got the same sequence.
#[derive(Clone, Copy, Eq, PartialEq, Message)]
pub struct MessageStamp {
    /// Its sequence.
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// When it was stored, in nanoseconds since the epoch.
    #[prost(sfixed64, tag = "2")]
    pub at: i64,
}

/// Every later frame of the reader.
#[derive(Clone, PartialEq, Message)]
pub struct Progress {
    /// Bytes of all updates that it has taken.
    #[prost(uint64, tag = "1")]
    pub consumed_bytes: u64,
    /// Bytes that may be in flight beyond those.
    #[prost(uint64, tag = "2")]
    pub window_bytes: u64,
    /// Everything up to this sequence of the origin is committed.
    #[prost(uint64, tag = "3")]
    pub stored_seq: u64,
    /// The incarnation of the origin that `stored_seq` refers to.
    #[prost(string, tag = "4")]
    pub identity: String,
    /// Of a standby: up to this sequence it has each message, or the one that replaced it. If absent, `stored_seq`.
    #[prost(uint64, optional, tag = "5")]
    pub confirmed_seq: Option<u64>,
    /// As in [`Reader::history`](crate::mirror::Reader::history).
    #[prost(message, optional, tag = "9")]
    pub history: Option<History>,
    /// Of a standby: the last sequence that a promotion keeps. If absent, `stored_seq`.
    #[prost(uint64, optional, tag = "16")]
    pub promotion_seq: Option<u64>,
    /// Of a standby: the [`TransactionTable::version`] that a promotion keeps.
    #[prost(uint64, tag = "17")]
    pub transactions: u64,
}

/// One frame of the origin.
#[derive(Clone, PartialEq, Message)]
pub struct Update {
    /// Counts the updates of a feed from 0.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The messages of `from..=through`, or a refusal, which ends the feed. A standby takes a sequence in that range that
    /// has no message for one that the origin has removed.
    #[prost(message, required, tag = "2")]
    pub answer: FetchAnswer,
    /// With `answer.elsewhere`: the server that leads the stream, if it is known.
    #[prost(string, tag = "3")]
    pub leader: String,
    /// The average size of the origin's messages.
    #[prost(uint64, tag = "4")]
    pub average_bytes: u64,
    /// When the origin stored its last message, in nanoseconds since the epoch.
    #[prost(sint64, tag = "5")]
    pub last_time: i64,
    /// The origin mirrors or sources other streams, so the reader must check for a loop.
    #[prost(bool, tag = "6")]
    pub has_origins: bool,
    /// For a standby: the ids and producers' batches whose messages were in `from..=through` and are removed.
    #[prost(message, repeated, tag = "7")]
    pub removed_ids: Vec<RemovedId>,
    /// For a standby: messages of `from..=through` that it is to copy locally.
    #[prost(message, required, tag = "8")]
    pub seeded: Runs,
    /// For a standby: applied before the messages.
    #[prost(message, optional, tag = "9")]
    pub changes: Option<Changes>,
    /// For a standby: applied with the messages.
    #[prost(message, optional, tag = "10")]
    pub cut: Option<Cut>,
}

impl Update {
    /// The last update of a feed that fails.
    #[must_use]
    pub fn refused(error: &ApiError) -> Self {
        Self { answer: FetchAnswer::refused(error), ..Self::default() }
    }
}

/// What a stream needs to recognize the retry of a removed message: its entry in the duplicate window, or its batch.
#[derive(Clone, Copy, Eq, PartialEq, Message)]
pub struct RemovedId {
    /// The sequence that the message had.
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// When it was stored, in nanoseconds since the epoch.
    #[prost(sfixed64, tag = "2")]
    pub at: i64,
    /// The upper half of the id's hash.
    #[prost(fixed64, tag = "3")]
    pub hash_high: u64,
    /// The lower half. Both are 0 if the message had no id.
    #[prost(fixed64, tag = "4")]
    pub hash_low: u64,
    /// The batch of an idempotent producer that began with the message. Feature level 4.
    #[prost(message, optional, tag = "5")]
    pub batch: Option<RunClaim>,
}

/// What changed at the origin besides new messages. Applying it twice does no harm.
#[derive(Clone, PartialEq, Message)]
pub struct Changes {
    /// In the first update, and whenever it changes.
    #[prost(message, optional, tag = "1")]
    pub origin: Option<OriginState>,
    /// Messages to remove at once.
    #[prost(message, optional, tag = "2")]
    pub removals: Option<Removals>,
    /// Durable consumers that are new or have changed.
    #[prost(message, repeated, tag = "3")]
    pub consumers: Vec<ConsumerState>,
    /// If set, consumers that are not listed were deleted.
    #[prost(message, optional, tag = "4")]
    pub consumer_names: Option<ConsumerNames>,
    /// Where the origin's sources go on after a promotion. For the others, the headers of the stored messages decide.
    #[prost(message, repeated, tag = "5")]
    pub sources: Vec<SourcePosition>,
    /// The [`Update::cut`], which the standby copies here so that it commits together with the consumers. Feature level 3.
    #[prost(message, optional, boxed, tag = "6")]
    pub cut: Option<Box<Cut>>,
    /// Secure deletes, ahead of the removal of their messages. Feature level 3.
    #[prost(message, optional, boxed, tag = "7")]
    pub erasures: Option<Box<Erasures>>,
    /// How far the origin had fired its schedules at a cut that the standby has reached. Feature level 3.
    #[prost(message, optional, tag = "8")]
    pub schedules: Option<ScheduleMark>,
    /// From a restore: the id of the last message, which may be removed. Feature level 4.
    #[prost(string, optional, tag = "12")]
    pub last_msg_id: Option<String>,
    /// Erasures whose messages the standby has removed. With `dropped`, it may have missed earlier ones. Feature level 8.
    #[prost(message, optional, boxed, tag = "19")]
    pub erased: Option<Box<ErasureList>>,
}

/// How far an origin has got with one of the streams that it sources.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct SourcePosition {
    /// The [`key`](crate::api::StreamSource::key) of the source. Empty for a mirror's origin, from feature level 4 on.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The origin has everything up to this sequence of that stream.
    #[prost(uint64, tag = "2")]
    pub seq: u64,
    /// The history of that stream that `seq` refers to, if it is known. Feature level 4.
    #[prost(message, optional, tag = "3")]
    pub history: Option<History>,
    /// When that stream stored the newest message up to `seq` that was copied, in nanoseconds, or 0. Feature level 4.
    #[prost(sint64, tag = "4")]
    #[serde(default, skip_serializing_if = "crate::api::stream_config::is_zero")]
    pub witness: i64,
}

/// What a standby knows of its origin as a whole.
#[derive(Clone, PartialEq, Message)]
pub struct OriginState {
    /// Which stream it is. A standby refuses another one than it already follows.
    #[prost(message, required, tag = "1")]
    pub lineage: Lineage,
    /// Its [`StreamConfig`], as JSON.
    #[prost(bytes = "bytes", tag = "2")]
    pub config: Bytes,
    /// Its last sequence, once it is fenced and all its changes are sent.
    #[prost(uint64, optional, tag = "3")]
    pub drained_seq: Option<u64>,
    /// Its home. The site is empty if the stream has never moved. Feature level 4.
    #[prost(message, optional, tag = "15")]
    pub home: Option<Home>,
    /// It acknowledges nothing before the site of this standby has it. Feature level 4.
    #[prost(bool, tag = "16")]
    pub is_zero_loss: bool,
}

/// Where and when a stream was created. The consumers that its mirror and sources keep at their origins are named after that,
/// so a standby that takes over continues with the same ones. See broker/design/failover.md.
#[derive(Clone, Deserialize, Eq, PartialEq, Message, Serialize)]
pub struct Home {
    /// The site.
    #[prost(string, tag = "1")]
    pub site: String,
    /// In nanoseconds since the epoch.
    #[prost(sint64, tag = "2")]
    pub created: i64,
}

impl OriginState {
    /// The state of an origin that accepts writes.
    #[must_use]
    pub fn new(lineage: Lineage, config: &StreamConfig) -> Self {
        let config = serde_json::to_vec(config).expect("a configuration is plain JSON").into();
        Self { lineage, config, drained_seq: None, home: None, is_zero_loss: false }
    }
}

/// Removed messages. Sequences that a standby does not have are ignored.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Removals {
    /// Everything below this sequence.
    #[prost(uint64, tag = "1")]
    pub below: u64,
    /// Single messages and runs of them.
    #[prost(message, required, tag = "2")]
    pub runs: Runs,
}

/// One durable consumer.
#[derive(Clone, PartialEq, Message)]
pub struct ConsumerState {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its [`ArchivedConsumer`], as JSON.
    #[prost(bytes = "bytes", tag = "2")]
    pub document: Bytes,
}

impl ConsumerState {
    /// The state of the consumer `name`.
    #[must_use]
    pub fn new(name: &str, consumer: &ArchivedConsumer) -> Self {
        let document = serde_json::to_vec(consumer).expect("a consumer is plain JSON").into();
        Self { name: name.to_owned(), document }
    }
}

/// The names of all durable consumers.
#[derive(Clone, PartialEq, Message)]
pub struct ConsumerNames {
    /// In any order.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
}

/// A part of an encoded [`Update`] that a client sends to a standby of [`IMPORT_SITE`](crate::api::site::IMPORT_SITE).
///
/// A stream takes one update at a time. Its parts are sent in order, each after the response to the one before; a part at
/// offset 0 starts over. The response to the last part comes when the update is committed. The first update of a stream
/// must carry [`Changes::origin`], and `answer.from` must not be beyond the stream's last sequence plus one.
#[derive(Clone, PartialEq, Message)]
pub struct ImportPart {
    /// Where the part begins in the update.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// The size of the whole update.
    #[prost(uint64, tag = "2")]
    pub total_bytes: u64,
    /// The part.
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
}

/// The largest encoded [`Update`]: a message of the largest `max_payload`, and what travels with it.
pub const UPDATE_BYTES_MAX: usize = 66 << 20;
