//! The values of the `block_index` table other than block rows, and their stored format.

use bytes::Bytes;
use levee_protocol::reader::ByteReader;

use crate::checksummed::{append_checksum, strip_checksum};

/// A run of blocks without a live record: their log indexes and the sequences they held.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct DeadBlocks {
    pub(crate) from_index: u64,
    pub(crate) to_index: u64,
    pub(crate) first_seq: u64,
    pub(crate) next_seq: u64,
}

/// The bounds of the index, available without reading any block row.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Meta {
    /// No row starts below this sequence.
    pub(crate) floor: u64,
    /// The newest sequence that was stored.
    pub(crate) last_seq: u64,
    /// The log index of the newest block that was applied, plus one.
    pub(crate) next_index: u64,
}

/// The sequence range in which relocated records can be. Cleaning changes it outside of checkpoints, so it
/// has its own row: `Meta` must never be newer than the checkpoint it belongs to.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct RelocatedBounds {
    /// No relocated record has a lower sequence.
    pub(crate) floor: u64,
    /// No relocated record has a higher sequence. 0 if there is none.
    pub(crate) last: u64,
}

impl DeadBlocks {
    pub(crate) fn encode(self) -> Bytes {
        let mut value = Vec::with_capacity(28);
        for number in [self.to_index, self.first_seq, self.next_seq] {
            value.extend_from_slice(&number.to_le_bytes());
        }
        append_checksum(value)
    }

    pub(super) fn decode(from_index: u64, value: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(strip_checksum(value)?);
        let dead = Self {
            from_index,
            to_index: fields.u64_le()?,
            first_seq: fields.u64_le()?,
            next_seq: fields.u64_le()?,
        };
        fields.end()?;
        (dead.to_index >= from_index).then_some(dead)
    }
}

impl Default for Meta {
    fn default() -> Self {
        Self { floor: 1, last_seq: 0, next_index: 0 }
    }
}

impl Meta {
    pub(super) fn encode(self) -> Bytes {
        let mut value = Vec::with_capacity(36);
        for number in [self.floor, self.last_seq, self.next_index] {
            value.extend_from_slice(&number.to_le_bytes());
        }
        value.extend_from_slice(&0_i64.to_le_bytes());
        append_checksum(value)
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(strip_checksum(value)?);
        let meta = Self { floor: fields.u64_le()?, last_seq: fields.u64_le()?, next_index: fields.u64_le()? };
        let _unused = fields.i64_le()?;
        fields.end()?;
        Some(meta)
    }
}

impl RelocatedBounds {
    pub(crate) fn encode(self) -> Bytes {
        let mut value = Vec::with_capacity(20);
        value.extend_from_slice(&self.floor.to_le_bytes());
        value.extend_from_slice(&self.last.to_le_bytes());
        append_checksum(value)
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(strip_checksum(value)?);
        let bounds = Self { floor: fields.u64_le()?, last: fields.u64_le()? };
        fields.end()?;
        Some(bounds)
    }
}
