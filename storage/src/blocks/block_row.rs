//! One row of `block_index`: where the sequences of a block are, and which of them were removed.
//!
//! ```text
//! row := version u8 | log_index u64 | count u32 | size u32 | outline_size u32 | checksum u32 | plain_size u32
//!        | unused u32 | holes | dead | crc32c u32
//! ```
//!
//! Version 3 describes a compressed block. In the others, `plain_size` is unused.
//!
//! Version 1 has no `outline_size`, because its blocks have no summary. [`Runs`] encodes `holes` and
//! [`Numbers`] encodes `dead`. Holes are positions in the block; dead numbers are offsets from the row's
//! first sequence.

use bytes::Bytes;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::reader::ByteReader;
use levee_protocol::record::{Block, RecordFlags};

use crate::blocks::numbers::{Numbers, Runs};
use crate::checksummed::{append_checksum, strip_checksum};
use crate::error::Error;

const VERSION_WITHOUT_SUMMARY: u8 = 1;
const VERSION: u8 = 2;
const VERSION_COMPRESSED: u8 = 3;

/// Consecutive sequences and the block they are in. At least one record was accepted.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct BlockRow {
    pub(crate) first_seq: u64,
    pub(crate) log_index: u64,
    /// Records in the block, accepted or not.
    pub(crate) count: u32,
    /// The bytes of the stored block.
    pub(crate) size: u32,
    /// Its bytes without compression.
    pub(crate) plain_size: u32,
    /// The bytes of the plain block that its summary takes; 0 if it has none.
    pub(crate) summary_size: u32,
    pub(crate) checksum: u32,
    /// Positions whose record was not accepted.
    pub(crate) holes: Runs,
    /// Accepted records that were removed since.
    pub(crate) dead: Numbers,
}

impl BlockRow {
    /// How many sequences it covers, live or dead.
    pub(crate) fn accepted(&self) -> u32 {
        self.count - self.holes.total()
    }

    pub(crate) fn live(&self) -> u32 {
        self.accepted() - self.dead.total()
    }

    pub(crate) fn last_seq(&self) -> u64 {
        self.next_seq() - 1
    }

    /// The first sequence after this block.
    pub(crate) fn next_seq(&self) -> u64 {
        self.first_seq + u64::from(self.accepted())
    }

    /// The approximate memory footprint.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.holes.encoded_bytes() + self.dead.encoded_bytes()
    }

    pub(crate) fn contains(&self, seq: u64) -> bool {
        self.first_seq <= seq && seq < self.next_seq()
    }

    /// The position in the block of a covered sequence.
    pub(crate) fn position(&self, seq: u64) -> u32 {
        let mut position = self.rank(seq);
        for (start, len) in self.holes.iter() {
            if start > position {
                break;
            }
            position += len;
        }
        position
    }

    /// Whether a covered sequence was removed.
    pub(crate) fn is_dead(&self, seq: u64) -> bool {
        self.dead.contains(self.rank(seq))
    }

    /// Marks covered sequences as removed. Idempotent.
    pub(crate) fn remove(&mut self, first: u64, last: u64) {
        let start = self.rank(first);
        self.dead.insert(start, self.rank(last) - start + 1);
    }

    /// The live sequences from `from` on with their positions, in order.
    pub(crate) fn live_from(&self, from: u64) -> impl Iterator<Item = (u64, u32)> + '_ {
        let from = from.max(self.first_seq);
        let mut position = if from < self.next_seq() { self.position(from) } else { self.count };
        (from..self.next_seq()).filter_map(move |seq| {
            while self.holes.contains(position) {
                position += 1;
            }
            let at = position;
            position += 1;
            (!self.is_dead(seq)).then_some((seq, at))
        })
    }

    /// Whether only a prefix is dead, as in the oldest block of a stream with limits, which will soon die
    /// entirely.
    pub(crate) fn has_only_dead_prefix(&self) -> bool {
        self.dead.is_prefix()
    }

    /// Whether at least half of the accepted records are dead.
    pub(crate) fn is_mostly_dead(&self) -> bool {
        self.live() * 2 <= self.accepted()
    }

    /// A block is compressed only if that makes it smaller.
    pub(crate) fn is_compressed(&self) -> bool {
        self.size != self.plain_size
    }

    /// Whether this is the block that the row was written for.
    pub(crate) fn describes(&self, block: &Block) -> bool {
        block.checksum() == self.checksum && block.count() == self.count
    }

    /// Attributes a failed read to this row's block.
    pub(crate) fn attribute(&self, group: GroupId, error: Error) -> Error {
        error.in_block(group, self.log_index, Some((Seq(self.first_seq), Seq(self.last_seq()))))
    }

    /// The offset of the summary in the plain block. It precedes the record offsets and the checksum.
    pub(crate) fn summary_offset(&self) -> Option<usize> {
        (self.plain_size as usize).checked_sub(self.summary_size as usize + (self.count as usize + 1) * 4)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut row = Vec::with_capacity(56 + self.holes.encoded_bytes() + self.dead.encoded_bytes());
        let (version, plain_size) =
            if self.is_compressed() { (VERSION_COMPRESSED, self.plain_size) } else { (VERSION, 0) };
        row.push(version);
        row.extend_from_slice(&self.log_index.to_le_bytes());
        row.extend_from_slice(&self.count.to_le_bytes());
        row.extend_from_slice(&self.size.to_le_bytes());
        row.extend_from_slice(&self.summary_size.to_le_bytes());
        row.extend_from_slice(&self.checksum.to_le_bytes());
        row.extend_from_slice(&plain_size.to_le_bytes());
        row.extend_from_slice(&0_u32.to_le_bytes());
        self.holes.encode(&mut row);
        self.dead.encode(&mut row);
        append_checksum(row)
    }

    pub(crate) fn decode(first_seq: u64, value: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(strip_checksum(value)?);
        let version = fields.u8()?;
        if !matches!(version, VERSION_WITHOUT_SUMMARY | VERSION | VERSION_COMPRESSED) {
            return None;
        }
        let (log_index, count, size) = (fields.u64_le()?, fields.u32_le()?, fields.u32_le()?);
        let outline_size = if version >= VERSION { fields.u32_le()? } else { 0 };
        let (checksum, plain_size, _unused) = (fields.u32_le()?, fields.u32_le()?, fields.u32_le()?);
        let row = Self {
            first_seq,
            log_index,
            count,
            size,
            plain_size: if version == VERSION_COMPRESSED { plain_size } else { size },
            summary_size: outline_size,
            checksum,
            holes: Runs::decode(&mut fields)?,
            dead: Numbers::decode(&mut fields)?,
        };
        fields.end()?;
        let accepted = row.count.checked_sub(row.holes.end()?.1)?;
        let dead_end = row.dead.end()?;
        let holes_fit = row.holes.end()?.0 <= row.count;
        let fits = accepted > 0 && holes_fit && dead_end <= accepted && row.summary_size <= row.plain_size;
        (fits && first_seq.checked_add(u64::from(accepted)).is_some()).then_some(row)
    }

    fn rank(&self, seq: u64) -> u32 {
        debug_assert!(self.contains(seq));
        u32::try_from(seq - self.first_seq).unwrap_or(u32::MAX)
    }
}

/// Whether rejected records make up so much of a new block that cleaning it reclaims far more than it writes.
/// Half is not enough: that much is rejected when two publishers send the same messages. Claims do not count,
/// because every block of copied or scheduled messages has some.
pub(crate) fn is_mostly_refused(block: &Block, holes: &[u32]) -> bool {
    let refused = holes.iter().filter(|hole| !block.flags(**hole).contains(RecordFlags::CLAIM));
    let bytes: usize = refused.map(|hole| block.record(*hole).framed_bytes()).sum();
    bytes * 4 > block.plain_bytes().len() * 3
}

#[cfg(test)]
mod tests {
    use levee_protocol::record::BlockBuilder;
    use levee_protocol::time::Timestamp;
    use proptest::prelude::*;

    use super::*;

    fn row(count: u32, holes: &[u32], dead: &[u32]) -> BlockRow {
        BlockRow {
            first_seq: 100,
            log_index: 7,
            count,
            size: 1,
            plain_size: 1,
            summary_size: count % 2,
            checksum: 2,
            holes: Runs::from_sorted(holes),
            dead: Numbers::from_sorted(dead),
        }
    }

    #[test]
    fn refused_records_are_weighed_by_their_bytes_and_claims_not_at_all() {
        let block = |flags| {
            let mut block = BlockBuilder::default();
            block.push_flagged(flags, b"s", b"", &[0; 2000]);
            (0..3).for_each(|_| block.push(b"s", b"", &[0; 100]));
            block.finish(Timestamp(1))
        };
        let published = block(RecordFlags::PUBLISHED);

        assert!(is_mostly_refused(&published, &[0]));
        assert!(!is_mostly_refused(&published, &[1, 2, 3]));
        assert!(!is_mostly_refused(&published, &[]));
        assert!(!is_mostly_refused(&block(RecordFlags::CLAIM), &[0]));
    }

    #[test]
    fn a_row_from_before_block_summaries_decodes() {
        let mut bytes = vec![VERSION_WITHOUT_SUMMARY];
        bytes.extend_from_slice(&7_u64.to_le_bytes());
        for number in [4_u32, 1, 2] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&3_i64.to_le_bytes());
        for number in [0_u32, 1, 1, 2] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }

        assert_eq!(BlockRow::decode(100, &append_checksum(bytes)), Some(row(4, &[], &[1, 2])));
    }

    proptest! {
        #[test]
        fn live_sequences_and_their_positions_skip_holes_and_dead(
            holes in prop::collection::btree_set(0_u32..20, 0..19), dead in prop::collection::btree_set(0_u32..20, 0..20),
            from in 90_u64..130,
        ) {
            let accepted: Vec<u32> = (0..20).filter(|position| !holes.contains(position)).collect();
            let dead: Vec<u32> = dead.into_iter().filter(|rank| (*rank as usize) < accepted.len()).collect();
            let row = row(20, &holes.iter().copied().collect::<Vec<_>>(), &dead);
            let expected: Vec<_> = accepted
                .iter()
                .enumerate()
                .map(|(rank, position)| (100 + rank as u64, *position))
                .filter(|(seq, _)| *seq >= from && !dead.contains(&((seq - 100) as u32)))
                .collect();

            prop_assert_eq!(&row.live_from(from).collect::<Vec<_>>(), &expected);
            for (seq, position) in expected {
                prop_assert_eq!(row.position(seq), position);
            }
            prop_assert_eq!(BlockRow::decode(100, &row.encode()), Some(row));
        }

        #[test]
        fn rows_that_do_not_add_up_are_refused_and_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let mut bytes = bytes;
            if let Some(version) = bytes.first_mut() {
                *version = VERSION;
            }
            if let Some(row) = BlockRow::decode(1, &append_checksum(bytes)) {
                prop_assert!(row.live() <= row.accepted());
                prop_assert!(row.live_from(0).take(10).count() <= 10);
            }
        }
    }
}
