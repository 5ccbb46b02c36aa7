//! Checkpoint rows: how a machine's state lies on disk, one small row per thing that changes on its own.
//!
//! The shell stores rows without looking into them. A machine hands out the rows that became dirty since the last
//! call; loading everything that was ever handed out, newest row per key, gives exactly the same machine.

use levee_protocol::command::Undecodable;
use levee_protocol::command::codec::supported;
use levee_protocol::feature_level::FeatureLevel;

/// What a row holds, and the first half of its key. Persisted: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[repr(u8)]
pub enum RowKind {
    /// Stream: counters and configuration. One row, empty key.
    State = 1,
    /// Stream: one subject's count, first and last sequence. Key: the subject.
    Subject = 2,
    /// Stream: one consumer's configuration and ledger. Key: its name.
    Consumer = 3,
    /// Stream: one page of the duplicate window. Key: page number, big endian.
    Dedup = 4,
    /// Stream: one page of removed sequences, or a run of pages that are wholly removed. Key: number of the first page, big
    /// endian.
    Deleted = 5,
    /// Stream: one page of messages that leave at one time. Key: that time and the page number, big endian.
    Expiry = 6,
    /// Stream: messages that no age removes, in pages as removed sequences are.
    Exempt = 7,
    /// Stream: a subject that expired and is owed a delete marker. Key: the subject. Value: the sequence of the
    /// message that expired; nothing in older rows.
    Marker = 8,
    /// Stream: a schedule in force. Key: its subject.
    Schedule = 9,
    /// Stream: how far it has got with one source. Key: what names the source.
    Source = 10,
    /// Stream: subjects that changed between two checkpoints, newer than their rows. Key: page number, big endian.
    SubjectPage = 11,
    /// Meta: counters that belong to no single stream or node. One row, empty key.
    Meta = 16,
    /// Meta: one stream's assignment.
    MetaStream = 17,
    /// Meta: one node's registration.
    MetaNode = 18,
    /// Stream and meta: the feature level, absent at level 1. One row, empty key. It is a kind of its own so that the first
    /// release refuses it, where it would ignore a new field.
    Level = 32,
    /// Stream: its lineage and role between sites. One row, empty key. Feature level 2.
    Site = 33,
    /// Stream: a durable consumer that a promotion brings back. Key: its name. Feature level 2.
    ParkedConsumer = 34,
}

impl RowKind {
    /// Every kind, in order of their numbers.
    pub const ALL: [Self; 17] = [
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
    /// What it holds.
    pub kind: RowKind,
    /// Which one.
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

    /// Deletes the rows of all subjects that were written before: of millions, one by one would be a write that everybody
    /// waits for. Comes before those that are written with it.
    #[must_use]
    pub fn delete_subjects() -> Self {
        // No subject is empty.
        Self::delete(RowKind::Subject, &[])
    }

    /// Whether it deletes not one row, but all of its kind.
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

/// Reads the fields of a row that was written by hand rather than by prost.
pub(crate) struct RowReader<'a> {
    kind: RowKind,
    rest: &'a [u8],
}

impl<'a> RowReader<'a> {
    pub(crate) fn new(kind: RowKind, rest: &'a [u8]) -> Self {
        Self { kind, rest }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn bytes<const N: usize>(&mut self) -> Result<[u8; N], Undecodable> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or_else(|| self.damaged())?;
        self.rest = rest;
        Ok(*head)
    }

    /// A text behind its length.
    pub(crate) fn text(&mut self) -> Result<&'a [u8], Undecodable> {
        let len = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        let (text, rest) = self.rest.split_at_checked(len).ok_or_else(|| self.damaged())?;
        self.rest = rest;
        Ok(text)
    }

    /// What is left.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// An unsigned LEB128 number.
    pub(crate) fn number(&mut self) -> Result<u64, Undecodable> {
        prost::encoding::decode_varint(&mut self.rest).map_err(|_| self.damaged())
    }

    pub(crate) fn damaged(&self) -> Undecodable {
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

        assert_eq!(numbers, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 16, 17, 18, 32, 33, 34]);
        assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), numbers.len());
        for kind in RowKind::ALL {
            assert_eq!(RowKind::from_number(kind as u8), Ok(kind));
        }
        assert!(RowKind::from_number(200).is_err());
    }
}
