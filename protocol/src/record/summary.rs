//! Block summaries: the metadata of a block's messages that retention needs, without their contents.
//!
//! Removing a message requires its subject, size and time. A stream at its limit would have to reread
//! everything it stores to get them, so a large block keeps them in one place, about a hundredth of its size.
//!
//! ```text
//! summary := timestamp i64 | entry* | start u32 * ceil(count / 128) | crc32c u32
//! entry   := what u8 | (shared uvarint, len uvarint, bytes)? | (text uvarint)? | (time uvarint)?
//! ```
//!
//! An entry is a delta from the previous record: the subject, prefix-compressed, and the total bytes of
//! subject, header and payload. If its time differs from the block's, the zigzag-encoded difference follows.
//! Every 128th entry is a full entry (a restart point), and the table at the end holds their offsets.

pub mod page;

use bytes::Bytes;
use prost::encoding::encode_varint;

use super::{CHECKSUM_BYTES, DamagedBlock, RecordRef, stored_text_bytes, u32_at, u64_at};
use crate::api::StorageType;
use crate::reader::ByteReader;
use crate::time::Timestamp;
use crate::wire::headers::is_delete_marker;

/// Smaller blocks have no summary: they are read as quickly.
const RECORDS_BYTES_MIN: usize = 32 << 10;
/// A summary may take at most 1/`SHARE_MAX` of the records' size. For short messages on many different
/// subjects it would cost more than it saves.
const SHARE_MAX: usize = 8;
/// Entries between restart points.
const STRIDE: u32 = 128;
const TIME_BYTES: usize = 8;

const HAS_HEADER: u8 = 1;
const IS_MARKER: u8 = 2;
const HAS_SUBJECT: u8 = 4;
const HAS_SIZE: u8 = 8;
const HAS_TIME: u8 = 16;

/// The summary of records that take `records_bytes` in their block, if it is worth its space.
pub(super) fn write<'a>(
    block_time: Timestamp,
    records: impl ExactSizeIterator<Item = RecordRef<'a>>,
    records_bytes: usize,
) -> Option<Vec<u8>> {
    if records_bytes < RECORDS_BYTES_MIN {
        return None;
    }
    let mut outline = Vec::with_capacity(records.len() * 2 + 256);
    outline.extend_from_slice(&block_time.0.to_le_bytes());
    let mut starts = Vec::with_capacity(records.len() / STRIDE as usize + 1);
    let (mut subject, mut text_bytes): (&[u8], usize) = (b"", 0);
    for (position, record) in records.enumerate() {
        let at = outline.len();
        let is_full = position.is_multiple_of(STRIDE as usize);
        if is_full {
            starts.push(u32::try_from(at).ok()?);
            subject = b"";
        }
        outline.push(0);
        let mut what = header_flags(record.header);
        if is_full || record.subject != subject {
            what |= HAS_SUBJECT;
            write_subject(subject, record.subject, &mut outline);
            subject = record.subject;
        }
        if is_full || record.text_bytes() != text_bytes {
            what |= HAS_SIZE;
            text_bytes = record.text_bytes();
            encode_varint(text_bytes as u64, &mut outline);
        }
        if record.timestamp != block_time {
            what |= HAS_TIME;
            encode_varint(zigzag(record.timestamp.0.wrapping_sub(block_time.0)), &mut outline);
        }
        outline[at] = what;
        if outline.len() > records_bytes / SHARE_MAX {
            return None;
        }
    }
    starts.iter().for_each(|start| outline.extend_from_slice(&start.to_le_bytes()));
    let checksum = crc32c::crc32c(&outline);
    outline.extend_from_slice(&checksum.to_le_bytes());
    Some(outline)
}

#[inline]
fn header_flags(header: &[u8]) -> u8 {
    match header {
        [] => 0,
        _ if is_delete_marker(header) => HAS_HEADER | IS_MARKER,
        _ => HAS_HEADER,
    }
}

/// Writes a subject without the prefix that it shares with the previous one.
#[inline]
fn write_subject(previous: &[u8], subject: &[u8], out: &mut Vec<u8>) {
    let shared = previous.iter().zip(subject).take_while(|(one, other)| one == other).count();
    encode_varint(shared as u64, out);
    encode_varint((subject.len() - shared) as u64, out);
    out.extend_from_slice(&subject[shared..]);
}

/// Turns the previous subject into the one that `write_subject` wrote.
#[inline]
fn read_subject(subject: &mut Vec<u8>, rest: &mut ByteReader<'_>) -> Option<()> {
    let shared = usize::try_from(rest.varint()?).ok()?;
    let text = rest.length_prefixed().filter(|_| shared <= subject.len())?;
    subject.truncate(shared);
    subject.extend_from_slice(text);
    Some(())
}

const fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

const fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

/// The summary of one block. Cloning shares the bytes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BlockSummary {
    bytes: Bytes,
    count: u32,
}

impl BlockSummary {
    /// The summary of a block of `count` records. Verifies the checksum; entries are validated as they are
    /// read.
    pub fn parse(bytes: Bytes, count: u32) -> Result<Self, DamagedBlock> {
        let outline = Self { bytes, count };
        let tables = TIME_BYTES + count.div_ceil(STRIDE) as usize * 4 + CHECKSUM_BYTES;
        if outline.bytes.len() < tables {
            return Err(DamagedBlock::Short);
        }
        let (said, checksum) = outline.bytes.split_at(outline.bytes.len() - CHECKSUM_BYTES);
        if crc32c::crc32c(said) != u32_at(checksum, 0) {
            return Err(DamagedBlock::Checksum);
        }
        Ok(outline)
    }

    /// The encoded summary.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// A reader of the record summaries. Fastest in ascending order.
    #[must_use]
    pub fn reader(&self) -> SummaryReader<'_> {
        let starts = self.bytes.len() - CHECKSUM_BYTES - self.count.div_ceil(STRIDE) as usize * 4;
        let block_time = Timestamp(u64_at(&self.bytes, 0).cast_signed());
        SummaryReader {
            entries: &self.bytes[..starts],
            starts: &self.bytes[starts..],
            count: self.count,
            block_time,
            at: 0,
            read: 0,
            what: 0,
            subject: Vec::new(),
            text_bytes: 0,
            timestamp: block_time,
        }
    }
}

/// A cursor over a block summary.
#[derive(Debug)]
pub struct SummaryReader<'a> {
    entries: &'a [u8],
    starts: &'a [u8],
    count: u32,
    block_time: Timestamp,
    /// Where the next entry begins.
    at: usize,
    /// The next entry's position. The fields below are of the one before it.
    read: u32,
    what: u8,
    subject: Vec<u8>,
    text_bytes: usize,
    timestamp: Timestamp,
}

impl SummaryReader<'_> {
    /// The record at `position`.
    pub fn get(&mut self, position: u32) -> Result<RecordSummary<'_>, DamagedBlock> {
        if position >= self.count {
            return Err(DamagedBlock::Layout);
        }
        if position < self.read.saturating_sub(1) || position / STRIDE > self.read / STRIDE || self.read == 0
        {
            self.read = position - position % STRIDE;
            self.at = u32_at(self.starts, (position / STRIDE) as usize * 4) as usize;
        }
        while self.read <= position {
            self.step().ok_or(DamagedBlock::Layout)?;
        }
        let header = HeaderSummary::Known {
            is_empty: self.what & HAS_HEADER == 0,
            is_marker: self.what & IS_MARKER != 0,
        };
        Ok(RecordSummary {
            timestamp: self.timestamp,
            subject: &self.subject,
            text_bytes: self.text_bytes,
            header,
        })
    }

    fn step(&mut self) -> Option<()> {
        let mut rest = ByteReader::new(self.entries.get(self.at..)?);
        let what = rest.u8()?;
        self.what = what;
        if what & HAS_SUBJECT != 0 {
            read_subject(&mut self.subject, &mut rest)?;
        }
        if what & HAS_SIZE != 0 {
            self.text_bytes = usize::try_from(rest.varint()?).ok()?;
        }
        self.timestamp = self.block_time;
        if what & HAS_TIME != 0 {
            let later = unzigzag(rest.varint()?);
            self.timestamp = Timestamp(self.block_time.0.wrapping_add(later));
        }
        self.at = self.entries.len() - rest.rest().len();
        self.read += 1;
        Some(())
    }
}

/// A stored message's metadata, without its contents.
#[derive(Clone, Copy, Debug)]
pub struct RecordSummary<'a> {
    /// When the leader accepted it.
    pub timestamp: Timestamp,
    /// The subject it was published on.
    pub subject: &'a [u8],
    /// Bytes of subject, header and payload.
    text_bytes: usize,
    header: HeaderSummary<'a>,
}

#[derive(Clone, Copy, Debug)]
enum HeaderSummary<'a> {
    Text(&'a [u8]),
    Known { is_empty: bool, is_marker: bool },
}

impl RecordSummary<'_> {
    /// The bytes this message counts for against limits.
    #[must_use]
    pub fn stored_bytes(&self, storage: StorageType) -> u64 {
        let has_header = match self.header {
            HeaderSummary::Text(header) => !header.is_empty(),
            HeaderSummary::Known { is_empty, .. } => !is_empty,
        };
        stored_text_bytes(storage, self.text_bytes, has_header)
    }

    /// A copy that borrows only this subject, so that it can outlive its block.
    #[must_use]
    pub fn with_subject<'b>(&self, subject: &'b [u8]) -> RecordSummary<'b> {
        let is_empty =
            matches!(self.header, HeaderSummary::Text([]) | HeaderSummary::Known { is_empty: true, .. });
        let header = HeaderSummary::Known { is_empty, is_marker: self.is_delete_marker() };
        RecordSummary { timestamp: self.timestamp, subject, text_bytes: self.text_bytes, header }
    }

    /// Whether it is a delete marker.
    #[must_use]
    pub fn is_delete_marker(&self) -> bool {
        match self.header {
            HeaderSummary::Text(header) => is_delete_marker(header),
            HeaderSummary::Known { is_marker, .. } => is_marker,
        }
    }
}

impl<'a> From<RecordRef<'a>> for RecordSummary<'a> {
    fn from(record: RecordRef<'a>) -> Self {
        Self {
            timestamp: record.timestamp,
            subject: record.subject,
            text_bytes: record.text_bytes(),
            header: HeaderSummary::Text(record.header),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::Seq;
    use crate::record::{Block, BlockBuilder, RecordFlags};

    const MARKER: &[u8] = b"NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\n\r\n";
    const HEADERS: [&[u8]; 3] = [b"", b"NATS/1.0\r\nA: b\r\n\r\n", MARKER];

    /// One record's test input: subject number, header, payload size and time.
    type Told = (u16, usize, usize, i64);

    fn block(told: &[Told], timed: bool) -> Block {
        let payload = [7; 3000];
        let mut builder = if timed { BlockBuilder::placed(Seq(5), 0) } else { BlockBuilder::default() };
        for (subject, header, payload_len, time) in told {
            let subject = format!("orders.{subject}");
            let record = RecordRef {
                timestamp: Timestamp(*time),
                subject: subject.as_bytes(),
                header: HEADERS[*header],
                payload: &payload[..*payload_len],
            };
            if timed {
                builder.push_timed(RecordFlags::PUBLISHED, &record);
            } else {
                builder.push(record.subject, record.header, record.payload);
            }
        }
        builder.finish(Timestamp(7))
    }

    fn is_same(outlined: &RecordSummary<'_>, whole: &RecordSummary<'_>) -> bool {
        let told = |outline: &RecordSummary<'_>| {
            let bytes = [StorageType::File, StorageType::Memory].map(|storage| outline.stored_bytes(storage));
            (outline.timestamp, outline.subject.to_vec(), bytes, outline.is_delete_marker())
        };
        told(outlined) == told(whole)
    }

    fn told() -> impl Strategy<Value = Vec<Told>> {
        let size = prop_oneof![Just(1000_usize), 200..3000_usize];
        prop::collection::vec(
            (prop_oneof![Just(1_u16), any::<u16>()], 0..3_usize, size, any::<i64>()),
            150..400,
        )
    }

    proptest! {
        #[test]
        fn a_summary_matches_the_records(
            told in told(), timed in any::<bool>(), order in prop::collection::vec(any::<u32>(), 0..20),
        ) {
            let block = block(&told, timed);
            let outline = block.summary().expect("a large block has one");
            let outline = BlockSummary::parse(outline, block.count()).expect("just written");

            let mut reader = outline.reader();
            let order = order.iter().map(|position| position % block.count());
            for position in (0..block.count()).chain(order) {
                let whole = RecordSummary::from(block.record(position));
                prop_assert!(is_same(&reader.get(position).expect("just written"), &whole), "{position}");
            }
            prop_assert!(reader.get(block.count()).is_err());
        }

        #[test]
        fn a_corrupt_summary_is_refused_and_never_panics(
            told in told(), flip in any::<usize>(), cut in any::<usize>(), position in any::<u32>(),
        ) {
            let block = block(&told, true);
            let whole = block.summary().expect("a large block has one");
            let mut flipped = whole.to_vec();
            let at = flip % (whole.len() * 8);
            flipped[at / 8] ^= 1 << (at % 8);

            prop_assert!(BlockSummary::parse(flipped.clone().into(), block.count()).is_err());
            prop_assert!(BlockSummary::parse(whole.slice(..cut % whole.len()), block.count()).is_err());
            // As if the checksum had been right.
            let outline = BlockSummary { bytes: flipped.into(), count: block.count() };
            let mut reader = outline.reader();
            let _ = reader.get(position % block.count());
            let _ = (0..block.count()).all(|position| reader.get(position).is_ok());
        }
    }

    #[test]
    fn a_summary_is_small_or_left_out() {
        let same: Vec<Told> = vec![(1, 0, 1000, 0); 1000];
        let same = block(&same, false);
        assert!(same.summary().unwrap().len() < 1300);
        assert_eq!(Block::parse(same.as_bytes().clone()).as_ref(), Ok(&same));

        let few: Vec<Told> = vec![(1, 0, 1000, 0); 10];
        assert_eq!(block(&few, false).summary(), None, "it is read as quickly without");
        let short: Vec<Told> = (0..3000).map(|subject| (subject * 7, 0, 0, 0)).collect();
        assert_eq!(block(&short, false).summary(), None, "it would be a large part of the block");
    }
}
