//! Checkpoint rows: the on-disk form of a state machine, with one small row per item that changes
//! independently.
//!
//! The broker stores rows as opaque data. A state machine returns the rows that became dirty since the last
//! call. Loading the newest row of every key reproduces the state exactly.

use levee_protocol::command::Undecodable;
use levee_protocol::command::codec::supported;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::reader::ByteReader;

/// The type of a row, and the first part of its key. Persisted: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[repr(u8)]
pub enum RowKind {
    /// Stream: counters and configuration, under the empty key. From feature level 7 on, also the log of removals and
    /// the replacements of objects.
    State = 1,
    /// Stream: one subject's count, first and last sequence. Key: the subject.
    Subject = 2,
    /// Stream: one consumer's configuration and ledger. Key: its name.
    Consumer = 3,
    /// Stream: one page of the duplicate window. Key: page number, big endian.
    Dedup = 4,
    /// Stream: one page of removed sequences, or a run of fully removed pages. Key: number of the first page,
    /// big endian.
    Deleted = 5,
    /// Stream: one page of messages that expire in the same slot. Key: slot and page number, big endian.
    Expiry = 6,
    /// Stream: messages exempt from `max_age`, paged like removed sequences.
    Exempt = 7,
    /// Stream: a pending delete marker. Key: the subject. Value: the sequence of the expired message; empty
    /// in older rows.
    Marker = 8,
    /// Stream: an active schedule. Key: its subject.
    Schedule = 9,
    /// Stream: the position in one source. Key: the source's key.
    Source = 10,
    /// Stream: subjects that changed between two checkpoints; supersedes their rows. Key: page number, big
    /// endian.
    SubjectPage = 11,
    /// Meta: counters that belong to no single stream or node. One row, empty key.
    Meta = 16,
    /// Meta: one stream's assignment.
    MetaStream = 17,
    /// Meta: one node's registration.
    MetaNode = 18,
    /// Stream and meta: the feature level, absent at level 1. One row, empty key. It is a separate kind so
    /// that the first release rejects it; a new field would be ignored.
    Level = 32,
    /// Stream: its lineage and role between sites. One row, empty key. Feature level 2.
    Site = 33,
    /// Stream: a durable consumer that a promotion reactivates. Key: its name. Feature level 2.
    ParkedConsumer = 34,
    /// Stream: messages that a standby removes at its next cut, paged like removed sequences. Feature level 3.
    DeferredRemoval = 35,
    /// Stream: messages that a promotion has set aside and the store still has, paged like removed sequences. Feature level 4.
    LateArrival = 36,
    /// Meta: one resource. Key: its account and path. Feature level 2.
    MetaResource = 40,
    /// Meta: one partitioned stream. Key: its account and name. Feature level 4.
    MetaPartitioned = 41,
    /// Meta: one record of the audit log. Key: its time, big endian, and its id. Feature level 8.
    MetaAudit = 42,
    /// Stream: the epoch and totals of its manifest. One row, empty key. Feature level 2.
    Tier = 48,
    /// Stream: one object of its manifest. Key: its last sequence, big endian. Feature level 2.
    TierObject = 49,
    /// Stream: the latest batches of an idempotent producer. Key: its id, big endian. Feature level 3.
    Producer = 50,
    /// Stream: the highest record time in a span of sequences. Key: the span's number, big endian. Feature level 3.
    TimeSpan = 51,
    /// Stream: an open transaction. Key: its producer, epoch and number, big endian. Feature level 4.
    Transaction = 52,
    /// Stream: the latest ended transaction of a producer. Key: the producer's id, big endian. Feature level 4.
    TransactionEnd = 53,
    /// Stream: a message that stays past its TTL for a trigger. Key: its sequence, big endian. Feature level 8.
    Overdue = 54,
    /// Stream: progress of a consumer since its ledger was written. Key: its name, and the row's number. Feature level 4.
    ConsumerProgress = 56,
}

impl RowKind {
    /// Every kind, in order of their numbers.
    pub const ALL: [Self; 30] = [
        Self::State,
        Self::Subject,
        Self::Consumer,
        Self::Dedup,
        Self::Deleted,
        Self::Expiry,
        Self::Exempt,
        Self::Marker,
        Self::Schedule,
        Self::Source,
        Self::SubjectPage,
        Self::Meta,
        Self::MetaStream,
        Self::MetaNode,
        Self::Level,
        Self::Site,
        Self::ParkedConsumer,
        Self::DeferredRemoval,
        Self::LateArrival,
        Self::MetaResource,
        Self::MetaPartitioned,
        Self::MetaAudit,
        Self::Tier,
        Self::TierObject,
        Self::Producer,
        Self::TimeSpan,
        Self::Transaction,
        Self::TransactionEnd,
        Self::Overdue,
        Self::ConsumerProgress,
    ];

    /// The kind with this number.
    pub fn from_number(number: u8) -> Result<Self, Undecodable> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == number).ok_or_else(|| {
            Undecodable(format!("state row of unknown kind {number}; it may come from a newer release"))
        })
    }
}

/// One row. Ordered by kind, then key.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct StateRow {
    /// The type of the row.
    pub kind: RowKind,
    /// Its key within the kind.
    pub key: Vec<u8>,
    /// Its value; `None` deletes the row.
    pub value: Option<Vec<u8>>,
}

impl StateRow {
    /// A row to write.
    #[must_use]
    pub fn put(kind: RowKind, key: &[u8], value: Vec<u8>) -> Self {
        Self { kind, key: key.to_vec(), value: Some(value) }
    }

    /// A row to delete.
    #[must_use]
    pub fn delete(kind: RowKind, key: &[u8]) -> Self {
        Self { kind, key: key.to_vec(), value: None }
    }

    /// Deletes all previously written subject rows. Deleting millions individually would stall all other
    /// writes. Must precede the subject rows of the same checkpoint.
    #[must_use]
    pub(crate) fn delete_subjects() -> Self {
        // No subject is empty.
        Self::delete(RowKind::Subject, &[])
    }

    /// Whether this row deletes all rows of its kind.
    #[must_use]
    pub fn deletes_kind(&self) -> bool {
        self.kind == RowKind::Subject && self.key.is_empty() && self.value.is_none()
    }
}

/// The row that records a group's feature level, if the level needs one.
pub(crate) fn level_row(level: FeatureLevel) -> Option<StateRow> {
    (!level.is_v1()).then(|| StateRow::put(RowKind::Level, &[], level.0.to_le_bytes().to_vec()))
}

/// The level in the value of a [`level_row`].
pub(crate) fn level_of_row(value: &[u8]) -> Result<FeatureLevel, Undecodable> {
    supported(FeatureLevel(u32::from_le_bytes(RowReader::new(RowKind::Level, value).bytes()?)))
}

/// Reads the fields of a row with a custom encoding instead of protobuf.
pub(crate) struct RowReader<'a> {
    kind: RowKind,
    fields: ByteReader<'a>,
}

impl<'a> RowReader<'a> {
    pub(crate) fn new(kind: RowKind, row: &'a [u8]) -> Self {
        Self { kind, fields: ByteReader::new(row) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    pub(crate) fn bytes<const N: usize>(&mut self) -> Result<[u8; N], Undecodable> {
        self.fields.array().ok_or_else(|| self.corrupt())
    }

    /// A length-prefixed byte string.
    pub(crate) fn text(&mut self) -> Result<&'a [u8], Undecodable> {
        self.fields.length_prefixed().ok_or_else(|| self.corrupt())
    }

    /// The unread bytes.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.fields.rest()
    }

    /// An unsigned LEB128 number.
    pub(crate) fn number(&mut self) -> Result<u64, Undecodable> {
        self.fields.varint().ok_or_else(|| self.corrupt())
    }

    pub(crate) fn corrupt(&self) -> Undecodable {
        Undecodable(format!("{:?} row does not decode", self.kind))
    }
}

/// The number in a key of eight bytes, big endian so that keys sort as numbers.
pub(crate) fn number_of_key(kind: RowKind, key: &[u8]) -> Result<u64, Undecodable> {
    let bytes =
        key.try_into().map_err(|_| Undecodable(format!("{kind:?} row has a key of {} bytes", key.len())))?;
    Ok(u64::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn row_kinds_are_pinned_and_unique() {
        let numbers: Vec<u8> = RowKind::ALL.into_iter().map(|kind| kind as u8).collect();

        assert_eq!(
            numbers,
            [
                1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 16, 17, 18, 32, 33, 34, 35, 36, 40, 41, 42, 48, 49, 50,
                51, 52, 53, 54, 56
            ]
        );
        assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), numbers.len());
        for kind in RowKind::ALL {
            assert_eq!(RowKind::from_number(kind as u8), Ok(kind));
        }
        assert!(RowKind::from_number(200).is_err());
    }
}
