//! One record out of an encoded block, without reading the rest of it.
//!
//! A stored block may be a megabyte, and a get by subject wants a hundred bytes of it. Where its records
//! begin is read once, from the block's head and its end; then each of them is one short read.

use bytes::Bytes;

use super::{
    BLOCK_HEAD_BYTES, CHECKSUM_BYTES, DamagedBlock, Record, TIME_AT, VERSION, VERSION_PLACED, VERSION_TIMED,
    block_head_bytes, is_timed, record_head_bytes, u16_at, u32_at, u64_at,
};
use crate::ids::Seq;
use crate::time::Timestamp;

/// Where a record has its checksum.
pub(super) const CHECKSUM_AT: usize = 12;
const OFFSET_BYTES: usize = 4;

/// Reads bytes of a block by offset and length; `None` when it is not that long.
pub type ReadPart<'a, E> = dyn FnMut(usize, usize) -> Result<Option<Bytes>, E> + 'a;

/// The sizes needed to locate a block's records.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Layout {
    /// Bytes of the encoded block.
    pub block_bytes: usize,
    /// Bytes of its summary, 0 if it has none.
    pub outline_bytes: usize,
    /// How many records it holds.
    pub count: u32,
}

/// Where the records of one block begin. Cloning shares it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Offsets {
    version: u8,
    record_head_bytes: usize,
    time: Timestamp,
    /// A u32 for each record.
    starts: Bytes,
    records_end: usize,
}

impl Offsets {
    /// Reads them, or gives `None` if blocks of this version must be read whole. The layout is validated as
    /// far as it is read; the outer error is the reader's own.
    pub fn read<E>(
        layout: Layout,
        read: &mut ReadPart<'_, E>,
    ) -> Result<Result<Option<Self>, DamagedBlock>, E> {
        let Some(head) = read(0, BLOCK_HEAD_BYTES)? else { return Ok(Err(DamagedBlock::Short)) };
        let (version @ (VERSION | VERSION_TIMED | VERSION_PLACED), Some(record_head_bytes)) =
            (head[0], record_head_bytes(head[0]))
        else {
            return Ok(Ok(None));
        };
        if u32_at(&head, 4) != layout.count {
            return Ok(Err(DamagedBlock::Layout));
        }
        let time = Timestamp(u64_at(&head, 8).cast_signed());
        let starts_bytes = layout.count as usize * OFFSET_BYTES;
        let starts_at = layout.block_bytes.checked_sub(CHECKSUM_BYTES + starts_bytes);
        let records_end = starts_at.and_then(|at| at.checked_sub(layout.outline_bytes));
        let Some((starts_at, records_end)) = starts_at.zip(records_end) else {
            return Ok(Err(DamagedBlock::Short));
        };
        let Some(starts) = read(starts_at, starts_bytes)? else { return Ok(Err(DamagedBlock::Short)) };
        Ok(Ok(Some(Self { version, record_head_bytes, time, starts, records_end })))
    }

    /// Bytes they take in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.starts.len()
    }

    /// Reads the record at a position of the block, which has this sequence.
    pub fn record<E>(
        &self,
        position: u32,
        seq: Seq,
        read: &mut ReadPart<'_, E>,
    ) -> Result<Result<Record, DamagedBlock>, E> {
        let start = |position: usize| {
            let at = position * OFFSET_BYTES;
            (at < self.starts.len()).then(|| u32_at(&self.starts, at) as usize)
        };
        let position = position as usize;
        let Some(begin) = start(position) else { return Ok(Err(DamagedBlock::Layout)) };
        let end = start(position + 1).unwrap_or(self.records_end);
        let is_within = begin >= block_head_bytes(self.version) && end <= self.records_end;
        if !is_within || begin + self.record_head_bytes > end {
            return Ok(Err(DamagedBlock::Layout));
        }
        let Some(bytes) = read(begin, end - begin)? else { return Ok(Err(DamagedBlock::Short)) };
        Ok(decode(&bytes, self.version, self.record_head_bytes, self.time, seq))
    }
}

fn decode(
    bytes: &Bytes,
    version: u8,
    head_bytes: usize,
    block_time: Timestamp,
    seq: Seq,
) -> Result<Record, DamagedBlock> {
    if checksum(block_time, bytes) != u32_at(bytes, CHECKSUM_AT) {
        return Err(DamagedBlock::Checksum);
    }
    let timestamp =
        if is_timed(version) { Timestamp(u64_at(bytes, TIME_AT).cast_signed()) } else { block_time };
    let header = head_bytes + u16_at(bytes, 2) as usize;
    let payload = header.checked_add(u32_at(bytes, 4) as usize).ok_or(DamagedBlock::Layout)?;
    if payload.checked_add(u32_at(bytes, 8) as usize) != Some(bytes.len()) {
        return Err(DamagedBlock::Layout);
    }
    Ok(Record {
        seq,
        timestamp,
        subject: bytes.slice(head_bytes..header),
        header: bytes.slice(header..payload),
        payload: bytes.slice(payload..),
    })
}

/// Over the block's time and all of the record but the checksum itself.
pub(super) fn checksum(time: Timestamp, record: &[u8]) -> u32 {
    let (head, rest) = record.split_at(CHECKSUM_AT);
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&time.0.to_le_bytes()), head);
    crc32c::crc32c_append(checksum, &rest[CHECKSUM_BYTES..])
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use proptest::prelude::*;

    use super::*;
    use crate::record::{Block, BlockBuilder, RecordFlags, RecordRef};

    type Message = (Vec<u8>, Vec<u8>, Vec<u8>);

    fn block(messages: &[Message], timed: bool) -> Block {
        let mut builder = match timed {
            true if messages.len().is_multiple_of(2) => BlockBuilder::placed(Seq(5), 0),
            true => BlockBuilder::timed(0),
            false => BlockBuilder::default(),
        };
        for (time, (subject, header, payload)) in (1..).zip(messages) {
            if timed {
                let record = RecordRef { timestamp: Timestamp(time), subject, header, payload };
                builder.push_timed(RecordFlags::PUBLISHED, &record);
            } else {
                builder.push(subject, header, payload);
            }
        }
        builder.finish(Timestamp(7))
    }

    fn single(bytes: &Bytes, count: u32, position: u32) -> Result<Option<Record>, DamagedBlock> {
        single_beside(bytes, 0, count, position)
    }

    fn single_beside(
        bytes: &Bytes,
        outline_bytes: usize,
        count: u32,
        position: u32,
    ) -> Result<Option<Record>, DamagedBlock> {
        let layout = Layout { block_bytes: bytes.len(), outline_bytes, count };
        let mut part = |from: usize, len: usize| {
            let end = from.checked_add(len).filter(|end| *end <= bytes.len());
            Ok::<_, Infallible>(end.map(|end| bytes.slice(from..end)))
        };
        let Ok(offsets) = Offsets::read(layout, &mut part);
        let Some(offsets) = offsets? else { return Ok(None) };
        let Ok(record) = offsets.record(position, Seq(9), &mut part);
        record.map(Some)
    }

    fn messages() -> impl Strategy<Value = Vec<Message>> {
        let bytes = |max| prop::collection::vec(any::<u8>(), 0..max);
        prop::collection::vec((prop::collection::vec(1_u8.., 1..40), bytes(60), bytes(300)), 1..20)
    }

    proptest! {
        #[test]
        fn a_record_read_alone_is_the_one_in_the_block(messages in messages(), timed in any::<bool>()) {
            let block = block(&messages, timed);

            for position in 0..block.count() {
                let alone = single(block.as_bytes(), block.count(), position);
                prop_assert_eq!(alone, Ok(Some(block.record_owned(position, Seq(9)))));
            }
        }

        #[test]
        fn damage_is_an_error_or_the_record_is_unharmed(
            messages in messages(), flip in any::<usize>(), timed in any::<bool>(),
        ) {
            let whole = block(&messages, timed);
            let mut flipped = whole.as_bytes().to_vec();
            let at = flip % (flipped.len() * 8);
            flipped[at / 8] ^= 1 << (at % 8);
            let flipped = Bytes::from(flipped);

            for position in 0..whole.count() {
                match single(&flipped, whole.count(), position) {
                    Ok(Some(record)) => prop_assert_eq!(record, whole.record_owned(position, Seq(9))),
                    // A version that must be read whole, which finds the damage.
                    Ok(None) => prop_assert!(Block::parse(flipped.clone()).is_err()),
                    Err(_) => {}
                }
            }
        }

        #[test]
        fn bytes_cut_short_and_wrong_counts_never_panic(
            messages in messages(), cut in any::<usize>(), count in any::<u32>(), position in any::<u32>(),
        ) {
            let whole = block(&messages, true);
            let cut = whole.as_bytes().slice(..cut % whole.as_bytes().len());
            prop_assert!(!matches!(single(&cut, whole.count(), 0), Ok(Some(_)))
                || single(&cut, whole.count(), 0) == single(whole.as_bytes(), whole.count(), 0));
            let _ = single(whole.as_bytes(), count, position);
        }
    }

    #[test]
    fn the_last_record_ends_where_the_summary_begins() {
        let message = (b"a".to_vec(), Vec::new(), vec![7; 2000]);
        let block = block(&vec![message; 40], false);
        let outline_bytes = block.summary().expect("it is large").len();

        for position in [0, 38, 39] {
            let alone = single_beside(block.as_bytes(), outline_bytes, 40, position);
            assert_eq!(alone, Ok(Some(block.record_owned(position, Seq(9)))));
        }
        assert!(single(block.as_bytes(), 40, 39).is_err());
        assert!(single_beside(block.as_bytes(), usize::MAX, 40, 39).is_err());
    }

    /// A block of one message `x` on `a` at time 7, as the first release wrote it.
    const VERSION_1: [u8; 38] = [
        1, 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, //
        0, 0, 1, 0, 0, 0, 0, 0, 1, 0, 0, 0, b'a', b'x', //
        16, 0, 0, 0, 0, 0, 0, 0,
    ];

    #[test]
    fn a_block_without_record_checksums_is_read_whole() {
        let mut bytes = VERSION_1.to_vec();
        let body = bytes.len() - CHECKSUM_BYTES;
        let checksum = crc32c::crc32c(&bytes[..body]);
        bytes[body..].copy_from_slice(&checksum.to_le_bytes());
        let bytes = Bytes::from(bytes);

        assert_eq!(single(&bytes, 1, 0), Ok(None));
        let block = Block::parse(bytes).unwrap();
        assert_eq!((block.record(0).subject, block.record(0).payload), (&b"a"[..], &b"x"[..]));
        assert_eq!(block.timestamp(), Timestamp(7));
    }
}
