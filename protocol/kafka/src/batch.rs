//! Record batches of magic 2.
//!
//! The codec of `kafka-protocol` is not used: it loses repeated headers and decompresses without a limit.
//!
//! Hot path: no allocation per record. An uncompressed batch is read in place.

mod compression;
mod header;
mod record;
#[cfg(test)]
mod tests;
mod writer;

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;

pub use self::compression::Codec;
use self::header::{BatchHeader, CODEC_MASK, CONTROL, HEADER_BYTES, LOG_APPEND_TIME, TRANSACTIONAL};
pub use self::record::{Headers, HeadersBuilder, Record};
pub use self::writer::BatchWriter;
use crate::reader::Reader;

/// The limit on the records of one batch, after decompression if it is compressed.
pub const RECORD_BYTES_MAX: usize = 8 << 20;

/// A producer's batch, decompressed and validated. It has at least one record.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The producer's id, negative unless the producer is idempotent.
    pub producer_id: i64,
    /// The epoch of an idempotent producer.
    pub producer_epoch: i16,
    /// The sequence of the first record, never negative for an idempotent producer.
    pub base_sequence: i32,
    /// Whether it belongs to a transaction. It then has a producer id.
    pub is_transactional: bool,
    base_timestamp: i64,
    count: usize,
    records: Bytes,
}

impl Batch {
    /// Decodes one partition's `records` of a Produce request, which must be exactly one batch.
    pub fn decode(records: Bytes) -> Result<Self, BatchError> {
        let header = BatchHeader::read(&records)?;
        check_producer_header(&header)?;
        let batch = Self {
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
            is_transactional: header.attributes & TRANSACTIONAL != 0,
            base_timestamp: header.base_timestamp,
            count: header.count as usize,
            records: compression::decompress(header.attributes & CODEC_MASK, records.slice(HEADER_BYTES..))?,
        };
        batch.check_records()?;
        Ok(batch)
    }

    /// The id, epoch and sequence of an idempotent producer, without checking the batch.
    #[must_use]
    pub fn producer(records: &[u8]) -> Option<(u64, u32, u32)> {
        let mut fields = records.get(header::PRODUCER_AT..HEADER_BYTES)?;
        Some((fields.get_i64().try_into().ok()?, fields.get_u16().into(), fields.get_u32()))
    }

    /// The number of records.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The uncompressed size of the records, without the batch header.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.records.len()
    }

    /// The records in order.
    pub fn records(&self) -> impl ExactSizeIterator<Item = Record<'_>> + Clone {
        let mut reader = Reader(&self.records);
        (0..self.count)
            .map(move |_| Record::read(&mut reader, self.base_timestamp).expect("validated by decode").1)
    }

    fn check_records(&self) -> Result<(), BatchError> {
        let mut reader = Reader(&self.records);
        for index in 0..self.count {
            if reader.0.is_empty() {
                return Err(BatchError::Count);
            }
            let (offset_delta, _) = Record::read(&mut reader, self.base_timestamp)
                .filter(|(_, record)| record.headers.is_well_formed())
                .ok_or(BatchError::MalformedRecord(index))?;
            if offset_delta != index as i64 {
                return Err(BatchError::OffsetDelta(index));
            }
        }
        if reader.0.is_empty() { Ok(()) } else { Err(BatchError::Count) }
    }
}

fn check_producer_header(header: &BatchHeader) -> Result<(), BatchError> {
    if header.attributes & CONTROL != 0 {
        Err(BatchError::Control)
    } else if header.attributes & TRANSACTIONAL != 0 && header.producer_id < 0 {
        Err(BatchError::Transactional)
    } else if header.attributes & LOG_APPEND_TIME != 0 {
        Err(BatchError::LogAppendTime)
    } else if header.count < 1 || header.last_offset_delta != header.count - 1 {
        Err(BatchError::Count)
    } else if header.producer_id >= 0 && header.base_sequence < 0 {
        Err(BatchError::NegativeSequence)
    } else {
        Ok(())
    }
}

/// The reason why a producer's batch is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum BatchError {
    #[error("a Produce request must have exactly one record batch for each partition")]
    NotOneBatch,
    #[error("the record batch is truncated or has an invalid length")]
    Length,
    #[error("the record batch has magic {0}; only 2 is supported")]
    Magic(u8),
    #[error("the record batch does not match its CRC")]
    Checksum,
    #[error("clients may not write control batches")]
    Control,
    #[error("a transactional batch needs a producer id")]
    Transactional,
    #[error("producers may not set the timestamp type LogAppendTime")]
    LogAppendTime,
    #[error("the record count must be positive, and match the records and the last offset delta")]
    Count,
    #[error("the record batch has a producer id and a negative sequence")]
    NegativeSequence,
    #[error("compression type {0} is unknown")]
    UnknownCodec(i16),
    #[error("the records are not valid {0} data")]
    Decompression(&'static str),
    #[error("the uncompressed records exceed {RECORD_BYTES_MAX} bytes")]
    TooLarge,
    #[error("record {0} of the batch is malformed")]
    MalformedRecord(usize),
    #[error("the offset delta of record {0} is not its position in the batch")]
    OffsetDelta(usize),
}

impl BatchError {
    /// The error code for the partition. Clients retry CORRUPT_MESSAGE, so it is reserved for faults that can
    /// arise in transit.
    #[must_use]
    pub fn code(&self) -> ResponseError {
        match self {
            Self::Length | Self::Checksum => ResponseError::CorruptMessage,
            Self::LogAppendTime => ResponseError::InvalidTimestamp,
            Self::UnknownCodec(_) => ResponseError::UnsupportedCompressionType,
            Self::TooLarge => ResponseError::MessageTooLarge,
            Self::NotOneBatch
            | Self::Magic(_)
            | Self::Control
            | Self::Transactional
            | Self::Count
            | Self::NegativeSequence
            | Self::Decompression(_)
            | Self::MalformedRecord(_)
            | Self::OffsetDelta(_) => ResponseError::InvalidRecord,
        }
    }
}
