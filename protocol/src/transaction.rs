//! Transactions as one stream sees them (broker/design/kafka.md). Feature level 4.
//!
//! The fields of these messages are stored and travel between servers: never renumber or rename, add at the end.

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::{ApiError, RetentionPolicy, StreamConfig, fsync};
use crate::ids::Seq;

/// The length of a transaction's name.
pub const NAME_BYTES_MAX: usize = 512;

/// Identifies a transaction in all its streams. The ids of one producer grow from each transaction to the next.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd, Message, Serialize, Deserialize)]
pub struct TransactionId {
    /// The producer's id.
    #[prost(fixed64, tag = "1")]
    pub producer: u64,
    /// The epoch of its batches.
    #[prost(uint32, tag = "2")]
    pub epoch: u32,
    /// Tells the transactions of one epoch apart.
    #[prost(uint64, tag = "3")]
    pub number: u64,
}

/// The coordinator's permission to write to a stream in a transaction. It is the header of a run's claim.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Ticket {
    /// The transaction.
    #[prost(message, required, tag = "1")]
    pub id: TransactionId,
    /// The name by which the coordinator and operators know the producer.
    #[prost(string, tag = "2")]
    pub name: String,
}

/// How a transaction ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Verdict {
    /// Its records become visible.
    Commit,
    /// Its records are removed.
    Abort,
}

/// The result of ending a transaction in one stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Ended {
    /// The verdict that holds. It differs from the requested one if the stream remembers an earlier end.
    pub verdict: Verdict,
    /// The records that this request committed or aborted. Zero if the transaction was not open.
    pub count: u64,
}

/// A transaction whose records hold back a stream's readers.
#[derive(Clone, Eq, PartialEq, Message, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// The transaction.
    #[prost(message, required, tag = "1")]
    pub id: TransactionId,
    /// See [`Ticket::name`].
    #[prost(string, tag = "2")]
    pub name: String,
    /// When its first record was stored, in nanoseconds.
    #[prost(sint64, tag = "3")]
    pub opened_at: i64,
    /// Its records, ascending and never empty. Limits and purges may have removed some.
    #[prost(message, repeated, tag = "4")]
    pub ranges: Vec<SeqRange>,
    /// The number of its records.
    #[prost(uint64, tag = "5")]
    pub count: u64,
    /// Their stored bytes.
    #[prost(uint64, tag = "6")]
    pub bytes: u64,
    /// It is aborted, and the rest of its records are being removed.
    #[prost(bool, tag = "7")]
    pub is_aborted: bool,
}

impl OpenTransaction {
    /// The sequence of its first record.
    #[must_use]
    pub fn first_seq(&self) -> Seq {
        Seq(self.ranges.first().map_or(0, |range| range.first))
    }

    /// The sequence of its last record.
    #[must_use]
    pub fn last_seq(&self) -> Seq {
        Seq(self.ranges.last().map_or(0, |range| range.last))
    }

    /// A copy for listings, with one range from its first record to its last.
    #[must_use]
    pub fn summary(&self) -> Self {
        let ranges = vec![SeqRange { first: self.first_seq().0, last: self.last_seq().0 }];
        Self { name: self.name.clone(), ranges, ..*self }
    }
}

/// Consecutive sequences.
#[derive(Clone, Copy, Eq, PartialEq, Message, Serialize, Deserialize)]
pub struct SeqRange {
    /// The first.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// The last.
    #[prost(uint64, tag = "2")]
    pub last: u64,
}

/// Fails if a stream may lose acknowledged messages, or is not [undoable](check_undoable). Entries are applied by this rule.
pub fn check(config: &StreamConfig) -> Result<(), ApiError> {
    if fsync::is_background(config) {
        return Err(ApiError::transactions_refused(format_args!(
            "it has {}={}, so a power cut could lose a part of a committed transaction",
            fsync::KEY,
            fsync::BACKGROUND
        )));
    }
    check_undoable(config)
}

/// Fails if a stream has a rule that acts on a message as soon as it is stored, which an abort could not undo.
pub fn check_undoable(config: &StreamConfig) -> Result<(), ApiError> {
    let rules = [
        (config.retention == RetentionPolicy::WorkQueue, "work-queue retention"),
        (config.retention == RetentionPolicy::Interest, "interest retention"),
        (config.max_msgs_per_subject > 0, "max_msgs_per_subject"),
        (config.republish.is_some(), "republish"),
        (config.allow_msg_counter, "allow_msg_counter"),
        (config.allow_msg_schedules, "allow_msg_schedules"),
        (config.allow_rollup_hdrs, "allow_rollup_hdrs"),
        (!config.subject_delete_marker_ttl.is_zero(), "subject_delete_marker_ttl"),
    ];
    rules.into_iter().find(|(is_set, _)| *is_set).map_or(Ok(()), |(_, rule)| {
        Err(ApiError::transactions_refused(format_args!(
            "it has {rule}, which would act on records before their commit"
        )))
    })
}
