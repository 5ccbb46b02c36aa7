//! Records relocated out of a mostly dead block, one row each.
//!
//! ```text
//! kept := version u8 | timestamp i64 | unused i64 | subject_len u16 | header_len u32 | subject | header | payload
//!         | crc32c u32
//! ```

use bytes::Bytes;
use levee_protocol::ids::Seq;
use levee_protocol::reader::ByteReader;
use levee_protocol::record::{Record, RecordRef};
use levee_protocol::time::Timestamp;

use crate::checksummed::{append_checksum, strip_checksum};

const VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 4;

pub(crate) fn encode(record: RecordRef<'_>) -> Bytes {
    let text = record.subject.len() + record.header.len() + record.payload.len();
    let mut row = Vec::with_capacity(32 + text);
    row.push(VERSION);
    row.extend_from_slice(&record.timestamp.0.to_le_bytes());
    row.extend_from_slice(&0_i64.to_le_bytes());
    row.extend_from_slice(
        &u16::try_from(record.subject.len()).expect("a block stores it as u16").to_le_bytes(),
    );
    row.extend_from_slice(
        &u32::try_from(record.header.len()).expect("a block stores it as u32").to_le_bytes(),
    );
    row.extend_from_slice(record.subject);
    row.extend_from_slice(record.header);
    row.extend_from_slice(record.payload);
    append_checksum(row)
}

/// Decodes a record, which shares the row's bytes.
pub(crate) fn decode(seq: Seq, row: &Bytes) -> Option<Record> {
    let mut fields = ByteReader::new(strip_checksum(row)?);
    if fields.u8()? != VERSION {
        return None;
    }
    let (timestamp, _unused) = (Timestamp(fields.i64_le()?), fields.i64_le()?);
    let (subject_len, header_len) = (usize::from(fields.u16_le()?), fields.u32_le()? as usize);
    let text = row.slice(row.len() - CHECKSUM_BYTES - fields.rest().len()..row.len() - CHECKSUM_BYTES);
    let header_end = subject_len.checked_add(header_len).filter(|end| *end <= text.len())?;
    Some(Record {
        seq,
        timestamp,
        subject: text.slice(..subject_len),
        header: text.slice(subject_len..header_end),
        payload: text.slice(header_end..),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_relocated_record_round_trips(
            subject in prop::collection::vec(any::<u8>(), 0..40),
            header in prop::collection::vec(any::<u8>(), 0..40),
            payload in prop::collection::vec(any::<u8>(), 0..40),
            time in any::<i64>(),
        ) {
            let record = RecordRef {
                timestamp: Timestamp(time), subject: &subject, header: &header, payload: &payload,
            };
            let decoded = decode(Seq(4), &encode(record)).unwrap();

            prop_assert_eq!(decoded.borrowed(), record);
            prop_assert_eq!(decoded.seq, Seq(4));
        }

        #[test]
        fn arbitrary_rows_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let mut bytes = bytes;
            if let Some(version) = bytes.first_mut() {
                *version = VERSION;
            }
            let _ = decode(Seq(1), &append_checksum(bytes));
        }
    }
}
