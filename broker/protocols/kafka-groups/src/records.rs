//! Stored subjects and values. Tags are a format: never renumber or reuse one.
//!
//! Values hold the full names, because a subject can contain a hash instead.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use levee_protocol::history::History;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use prost::{Enumeration, Message};
use sha2::{Digest, Sha256};

use crate::limits::CLASSIC_BYTES_MAX;
use crate::{CommittedOffset, ReadIn};

/// A larger membership is stored compressed. Most of it is the same list of topics, once for each member and assignor.
const COMPRESSED_FROM_BYTES: usize = 64 << 10;
/// With room for the fields that the limit on a membership does not count.
const DECOMPRESSED_BYTES_MAX: usize = CLASSIC_BYTES_MAX + (1 << 20);
const ZSTD_LEVEL: i32 = 1;

/// A change to the stream of groups.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Write {
    /// The subject, which keeps only its last value.
    pub subject: String,
    /// The new value, which is never empty. `None` deletes the subject, which may not exist.
    pub value: Option<Bytes>,
}

impl Write {
    /// An offset that was committed in another cluster.
    pub fn imported_offset(group: &str, commit: CommittedOffset, metadata: &str, now_ms: i64) -> Self {
        let CommittedOffset { topic, topic_id, partition, offset, site_epoch, read_in } = commit;
        let subject = offset_subject(group, &topic, partition);
        let offset = Offset {
            offset,
            leader_epoch: -1,
            metadata: metadata.to_owned(),
            topic_id: topic_id.as_bytes().to_vec(),
            last_fork: site_epoch,
            history: read_in.history,
            born: read_in.born,
            committed_at_ms: now_ms,
        };
        let record = OffsetRecord { group: group.to_owned(), topic, partition, offset };
        Self { subject, value: Some(record.encode_to_vec().into()) }
    }
}

/// A stored message that the coordinator cannot use.
#[derive(Debug, thiserror::Error)]
#[error(
    "{subject} does not hold a valid group, offset or transaction; it is corrupt or from a newer version"
)]
pub struct LoadError {
    /// The message's subject.
    pub subject: String,
}

/// The subject of a group's membership, with a long name as its hash.
pub fn group_subject(group: &str) -> String {
    format!("{GROUP_PREFIX}{}", token(group))
}

pub(crate) fn stored_transaction_subject(name: &str) -> String {
    format!("{TRANSACTIONS_PREFIX}{}", token(name))
}

pub(crate) fn offset_subject(group: &str, topic: &str, partition: i32) -> String {
    format!("$KAFKA.offset.{}.{}.{partition}", token(group), token(topic))
}

pub(crate) fn epochs_subject(topic: &str) -> String {
    format!("{EPOCHS_PREFIX}{}", token(topic))
}

fn token(name: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');
    match name.len() {
        1..=64 => utf8_percent_encode(name, ESCAPED).to_string(),
        _ => format!("~{}", HEXLOWER.encode(&Sha256::digest(name))),
    }
}

pub(crate) const GROUP_PREFIX: &str = "$KAFKA.group.";
/// No group has this token, because `~` is only followed by a hash.
pub(crate) const EPOCHS_PREFIX: &str = "$KAFKA.offset.~epochs.";
/// Among the offsets, because existing streams of groups capture no other subjects.
pub(crate) const TRANSACTIONS_PREFIX: &str = "$KAFKA.offset.~transactions.";

/// A member's number within a consumer group, from 1 to the member limit. It takes at most two stored bytes.
pub(crate) type Slot = i32;

/// The slot of no member.
pub(crate) const UNASSIGNED: Slot = 0;

#[derive(Clone, Copy, Debug, Enumeration, Eq, PartialEq)]
pub(crate) enum Phase {
    Empty = 0,
    Joining = 1,
    Syncing = 2,
    Stable = 3,
}

#[derive(Clone, Copy, Debug, Enumeration, Eq, PartialEq)]
pub(crate) enum Assignor {
    Any = 0,
    Uniform = 1,
    Range = 2,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct OffsetRecord {
    #[prost(string, tag = "1")]
    pub(crate) group: String,
    #[prost(string, tag = "2")]
    pub(crate) topic: String,
    #[prost(int32, tag = "3")]
    pub(crate) partition: i32,
    #[prost(message, required, tag = "4")]
    pub(crate) offset: Offset,
}

impl OffsetRecord {
    pub(crate) fn key(&self) -> (&str, &str, i32) {
        (&self.group, &self.topic, self.partition)
    }
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct Offset {
    #[prost(int64, tag = "1")]
    pub(crate) offset: i64,
    /// As the client sent it.
    #[prost(int32, tag = "2")]
    pub(crate) leader_epoch: i32,
    #[prost(string, tag = "3")]
    pub(crate) metadata: String,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) topic_id: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub(crate) committed_at_ms: i64,
    #[prost(message, required, tag = "7")]
    pub(crate) last_fork: Epoch,
    /// This and `born` are as in [`ReadIn`]. An offset that the third release stored has neither.
    #[prost(message, optional, tag = "8")]
    pub(crate) history: Option<History>,
    #[prost(sint64, tag = "9")]
    pub(crate) born: i64,
}

impl Offset {
    pub(crate) fn read_in(&self) -> ReadIn {
        ReadIn { last_fork: self.last_fork, history: self.history.clone(), born: self.born }
    }

    /// The memory of the parts whose size varies.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.metadata.len() + self.history.as_ref().map_or(0, |history| size_of_val(&history.forks[..]))
    }
}

/// The [`Fork`](levee_protocol::history::Fork) that began a history, in Kafka's numbers. The default is the first history.
#[derive(Clone, Copy, Eq, Message, PartialEq)]
pub struct Epoch {
    /// The leader epoch that clients see. Two histories of a partition can use the same number.
    #[prost(int32, tag = "1")]
    pub number: i32,
    /// The fork's nonce. 0 if only the number is known.
    #[prost(int64, tag = "2")]
    pub began_at: i64,
    /// The offset of its first record, if `began_at` is known.
    #[prost(int64, tag = "3")]
    pub start_offset: i64,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct EpochsRecord {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    /// The history of each partition.
    #[prost(message, repeated, tag = "3")]
    pub(crate) epochs: Vec<Epoch>,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct GroupRecord {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(int64, tag = "2")]
    pub(crate) empty_since_ms: i64,
    /// Selects the protocol. The other one has no members.
    #[prost(bool, tag = "3")]
    pub(crate) is_consumer: bool,
    #[prost(message, required, tag = "4")]
    pub(crate) classic: ClassicRecord,
    #[prost(message, required, tag = "5")]
    pub(crate) consumer: ConsumerRecord,
    /// A whole record as a Zstandard frame, in place of all other fields.
    #[prost(bytes = "vec", tag = "6")]
    pub(crate) compressed: Vec<u8>,
}

impl GroupRecord {
    pub(crate) fn to_value(&self) -> Bytes {
        let plain = self.encode_to_vec();
        if plain.len() < COMPRESSED_FROM_BYTES {
            return plain.into();
        }
        let mut compressed = vec![0; zstd_safe::compress_bound(plain.len())];
        // It fails only without memory, and the plain value is valid too.
        let Ok(length) = zstd_safe::compress(&mut compressed[..], &plain, ZSTD_LEVEL) else {
            return plain.into();
        };
        compressed.truncate(length);
        Self { compressed, ..Self::default() }.encode_to_vec().into()
    }

    pub(crate) fn from_value(value: &[u8]) -> Option<Self> {
        let record = Self::decode(value).ok()?;
        if record.compressed.is_empty() {
            return Some(record);
        }
        let length = usize::try_from(zstd_safe::get_frame_content_size(&record.compressed).ok()??).ok()?;
        let mut plain = (length <= DECOMPRESSED_BYTES_MAX).then(|| vec![0; length])?;
        zstd_safe::decompress(&mut plain[..], &record.compressed).ok()?;
        Self::decode(&plain[..]).ok()
    }
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct ClassicRecord {
    #[prost(enumeration = "Phase", tag = "1")]
    pub(crate) phase: i32,
    #[prost(int32, tag = "2")]
    pub(crate) generation: i32,
    #[prost(string, tag = "3")]
    pub(crate) protocol_type: String,
    #[prost(string, tag = "4")]
    pub(crate) protocol: String,
    #[prost(string, tag = "5")]
    pub(crate) leader: String,
    #[prost(btree_map = "string, message", tag = "6")]
    pub(crate) members: BTreeMap<String, ClassicMember>,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct ClassicMember {
    #[prost(string, optional, tag = "1")]
    pub(crate) instance_id: Option<String>,
    #[prost(string, tag = "2")]
    pub(crate) client_id: String,
    #[prost(string, tag = "3")]
    pub(crate) client_host: String,
    #[prost(int32, tag = "4")]
    pub(crate) session_timeout_ms: i32,
    #[prost(int32, tag = "5")]
    pub(crate) rebalance_timeout_ms: i32,
    /// In the member's order of preference.
    #[prost(message, repeated, tag = "6")]
    pub(crate) protocols: Vec<Protocol>,
    #[prost(bytes = "bytes", tag = "7")]
    pub(crate) assignment: Bytes,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct Protocol {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) metadata: Bytes,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct ConsumerRecord {
    /// The epoch of the group and of its target assignment, which is computed with each change.
    #[prost(int32, tag = "1")]
    pub(crate) epoch: i32,
    #[prost(btree_map = "string, message", tag = "2")]
    pub(crate) members: BTreeMap<String, ConsumerMember>,
    /// By topic name. The topic need not exist.
    #[prost(btree_map = "string, message", tag = "3")]
    pub(crate) subscriptions: BTreeMap<String, Subscribers>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) topics: Vec<AssignedTopic>,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct ConsumerMember {
    #[prost(sint32, tag = "1")]
    pub(crate) slot: Slot,
    #[prost(int32, tag = "2")]
    pub(crate) epoch: i32,
    /// The epoch that the member still has if the response with `epoch` was lost.
    #[prost(int32, tag = "3")]
    pub(crate) previous_epoch: i32,
    #[prost(string, optional, tag = "4")]
    pub(crate) instance_id: Option<String>,
    #[prost(string, optional, tag = "5")]
    pub(crate) rack_id: Option<String>,
    #[prost(string, tag = "6")]
    pub(crate) client_id: String,
    #[prost(string, tag = "7")]
    pub(crate) client_host: String,
    #[prost(int32, tag = "8")]
    pub(crate) rebalance_timeout_ms: i32,
    /// Empty for none.
    #[prost(string, tag = "9")]
    pub(crate) regex: String,
    #[prost(enumeration = "Assignor", tag = "10")]
    pub(crate) assignor: i32,
    /// Set for a member that speaks the classic protocol.
    #[prost(message, optional, tag = "11")]
    pub(crate) classic: Option<ClassicSettings>,
}

/// What only a classic member has, in a group of the consumer protocol.
#[derive(Clone, Message, PartialEq)]
pub(crate) struct ClassicSettings {
    #[prost(int32, tag = "1")]
    pub(crate) session_timeout_ms: i32,
    /// The names of its own assignors, for the time when the group is classic again.
    #[prost(string, repeated, tag = "2")]
    pub(crate) protocols: Vec<String>,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct Subscribers {
    #[prost(sint32, repeated, tag = "1")]
    pub(crate) by_name: Vec<Slot>,
    #[prost(sint32, repeated, tag = "2")]
    pub(crate) by_regex: Vec<Slot>,
}

#[derive(Clone, Message, PartialEq)]
pub(crate) struct AssignedTopic {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) id: Vec<u8>,
    /// The member that should own each partition. Empty once the topic is deleted or has no subscribers.
    #[prost(sint32, repeated, tag = "3")]
    pub(crate) targets: Vec<Slot>,
    /// The member that owns each partition, negated while it is revoking. At least as long as `targets`.
    #[prost(sint32, repeated, tag = "4")]
    pub(crate) owners: Vec<Slot>,
}
