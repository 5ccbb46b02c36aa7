//! The units of a snapshot by difference: ranges of rows that the exporter offers and the importer requests.
//!
//! ```text
//! part  := section u8 | first u64 | last u64
//! offer := part | digest [16]
//! ```

use levee_protocol::reader::ByteReader;
use ring::digest::{Context, SHA256};

use crate::blocks::block_index::{TAG_ROW, TAG_SUMMARY};
use crate::engine::keys::{KeyRange, Keyspace, Table};

const PART_BYTES: usize = 17;
const DIGEST_BYTES: usize = 16;
pub(super) const OFFER_BYTES: usize = PART_BYTES + DIGEST_BYTES;
/// The bytes of rows at which an offer is complete. Records are removed one by one, and one change resends the whole part.
pub(super) const RECORDS_PART_BYTES: usize = 256;
pub(super) const INDEX_PART_BYTES: usize = 4 << 10;

/// Rows whose keys end in a sequence. On the wire: never renumber, add at the end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(super) enum Section {
    /// Relocated records.
    Records = 1,
    /// The rows of the block index that describe blocks.
    Index = 2,
    /// Summaries of tiered messages.
    Summaries = 3,
    /// Blocks, by the keys of their rows in the index. Those rows take the place of an offer.
    Blocks = 4,
}

impl Section {
    /// The sections that are offered, in that order.
    pub(super) const OFFERED: [Self; 3] = [Self::Records, Self::Index, Self::Summaries];

    pub(super) const fn table(self) -> Table {
        match self {
            Self::Records => Table::Kept,
            Self::Index | Self::Summaries | Self::Blocks => Table::BlockIndex,
        }
    }

    /// All keys of the section.
    pub(super) fn range(self, space: Keyspace) -> KeyRange {
        Part { section: self, first: 0, last: u64::MAX }.range(space)
    }

    fn key(self, space: Keyspace, seq: u64) -> Vec<u8> {
        match self {
            Self::Records => space.numbered(seq),
            Self::Index | Self::Blocks => space.tagged(TAG_ROW, seq),
            Self::Summaries => space.tagged(TAG_SUMMARY, seq),
        }
    }
}

/// The rows of a section with the keys in `first..=last`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Part {
    pub(super) section: Section,
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Part {
    pub(super) fn range(self, space: Keyspace) -> KeyRange {
        let mut to = self.section.key(space, self.last);
        to.push(0);
        KeyRange { from: self.section.key(space, self.first), to }
    }

    pub(super) fn encode_all(parts: &[Self]) -> Vec<u8> {
        parts.iter().flat_map(|part| part.encode()).collect()
    }

    pub(super) fn decode_all(bytes: &[u8]) -> Option<Vec<Self>> {
        bytes.chunks(PART_BYTES).map(|part| Self::decode(&mut ByteReader::new(part))).collect()
    }

    fn encode(self) -> [u8; PART_BYTES] {
        let mut part = [self.section as u8; PART_BYTES];
        part[1..9].copy_from_slice(&self.first.to_le_bytes());
        part[9..].copy_from_slice(&self.last.to_le_bytes());
        part
    }

    fn decode(fields: &mut ByteReader<'_>) -> Option<Self> {
        let number = fields.u8()?;
        let mut sections = Section::OFFERED.into_iter().chain([Section::Blocks]);
        let section = sections.find(|section| *section as u8 == number)?;
        let part = Self { section, first: fields.u64_le()?, last: fields.u64_le()? };
        (part.first <= part.last).then_some(part)
    }
}

/// A part of the export, with the digest of its rows.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Offer {
    pub(super) part: Part,
    pub(super) digest: [u8; DIGEST_BYTES],
}

impl Offer {
    pub(super) fn encode(self) -> [u8; OFFER_BYTES] {
        let mut offer = [0; OFFER_BYTES];
        offer[..PART_BYTES].copy_from_slice(&self.part.encode());
        offer[PART_BYTES..].copy_from_slice(&self.digest);
        offer
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(bytes);
        let part = Part::decode(&mut fields).filter(|part| part.section != Section::Blocks)?;
        Some(Self { part, digest: fields.array()? })
    }
}

/// A truncated SHA-256 of rows. A CRC would not do: each row ends in its own, so rows of equal length would collide.
pub(super) struct RowDigest(Context);

impl RowDigest {
    pub(super) fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub(super) fn add(&mut self, seq: u64, value: &[u8]) {
        self.0.update(&seq.to_le_bytes());
        self.0.update(&(value.len() as u64).to_le_bytes());
        self.0.update(value);
    }

    pub(super) fn finish(self) -> [u8; DIGEST_BYTES] {
        *self.0.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }
}
