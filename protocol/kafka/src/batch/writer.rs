//! Writes the batches of a Fetch response.
//!
//! Hot path: one copy of each payload, and one CRC pass per batch.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::header::{BatchHeader, CONTROL, HEADER_BYTES, TRANSACTIONAL};
use super::{Headers, Record};
use crate::message::Scratch;

/// The Fetch version of Kafka 2.3.
const HIDES_CONTROL_RECORDS_SINCE: i16 = 11;
/// The key has a version and the type, and the value a version and the coordinator's epoch.
const COMMIT_MARKER: Record<'static> =
    Record { timestamp: -1, key: Some(&[0, 0, 0, 1]), value: Some(&[0; 6]), headers: Headers::NONE };

/// Writes one partition's records as uncompressed batches into one buffer, which must stay below 2 GiB.
#[derive(Debug)]
pub struct BatchWriter {
    out: Vec<u8>,
    /// The position and header of the last batch, while it accepts records.
    open: Option<(usize, BatchHeader)>,
    leader_epoch: i32,
    /// The highest offset pushed or covered, or -1.
    last_offset: i64,
    pub(crate) scratch: Scratch,
}

impl BatchWriter {
    /// An empty writer with space for this many bytes. Its leader epoch is -1, which means unknown.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            out: Vec::with_capacity(bytes),
            open: None,
            leader_epoch: -1,
            last_offset: -1,
            scratch: Scratch::default(),
        }
    }

    /// Sets the leader epoch of the following records. A change starts a new batch.
    pub fn set_leader_epoch(&mut self, leader_epoch: i32) {
        if leader_epoch != self.leader_epoch {
            self.close_batch();
            self.leader_epoch = leader_epoch;
        }
    }

    /// Appends a record. Offsets may have gaps.
    ///
    /// # Panics
    ///
    /// If the offset is negative, or not above all that were pushed or covered.
    pub fn push(&mut self, offset: i64, record: &Record<'_>) {
        assert!(offset > self.last_offset, "offset {offset} follows {}", self.last_offset);
        self.last_offset = offset;
        if let Some((_, header)) = &mut self.open
            && let Ok(offset_delta) = i32::try_from(offset - header.base_offset)
            && let Some(timestamp_delta) = record.timestamp.checked_sub(header.base_timestamp)
        {
            header.count += 1;
            header.last_offset_delta = offset_delta;
            header.max_timestamp = header.max_timestamp.max(record.timestamp);
            record.write(offset_delta, timestamp_delta, &mut self.out);
        } else {
            self.open_batch(record.timestamp, 0);
            record.write(0, 0, &mut self.out);
        }
    }

    /// Makes the consumer continue behind a gap that follows the last record, as Kafka does after compaction. Does nothing if the
    /// last batch cannot cover the gap. The consumer's next fetch then gets [`gap`](Self::gap).
    pub fn extend_through(&mut self, offset: i64, leader_epoch: i32) {
        if let Some((_, header)) = &mut self.open
            && offset > self.last_offset
            && leader_epoch == header.leader_epoch
            && let Ok(offset_delta) = i32::try_from(offset - header.base_offset)
        {
            (header.last_offset_delta, self.last_offset) = (offset_delta, offset);
        }
    }

    /// Like [`extend_through`](Self::extend_through), for a gap at the end of the log. librdkafka advances only by records, and
    /// would report the gap as lag. So a client that hides control records gets one at the last offset.
    pub fn end_at(&mut self, offset: i64, leader_epoch: i32, fetch_version: i16) {
        if fetch_version < HIDES_CONTROL_RECORDS_SINCE {
            self.extend_through(offset, leader_epoch);
        } else if offset > self.last_offset {
            self.push_marker(offset, leader_epoch);
        }
    }

    /// The batch for a fetch that finds only these offsets without records. It has a control record, because an empty batch
    /// stalls KafkaJS and sends kafka-go back to offset 1.
    ///
    /// Some clients advance only by records, so the control record has the last offset. But clients of older Fetch versions, such
    /// as kafka-go, may deliver control records. For them it precedes the first offset, where every client skips it.
    #[must_use]
    pub fn gap(offsets: RangeInclusive<i64>, leader_epoch: i32, fetch_version: i16) -> Vec<u8> {
        let (first, last) = offsets.into_inner();
        let base_offset = if fetch_version < HIDES_CONTROL_RECORDS_SINCE { first - 1 } else { last };
        let mut writer = Self::with_capacity(0);
        writer.push_marker(base_offset, leader_epoch);
        writer.extend_through(last.min(base_offset.saturating_add(i32::MAX.into())), leader_epoch);
        writer.into_vec()
    }

    /// Opens a control batch, which no record may follow.
    fn push_marker(&mut self, offset: i64, leader_epoch: i32) {
        (self.last_offset, self.leader_epoch) = (offset, leader_epoch);
        self.open_batch(COMMIT_MARKER.timestamp, TRANSACTIONAL | CONTROL);
        COMMIT_MARKER.write(0, 0, &mut self.out);
    }

    /// The number of bytes that [`finish`](Self::finish) would return.
    #[must_use]
    pub fn len(&self) -> usize {
        self.out.len()
    }

    /// Whether nothing was pushed or covered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Completes the last batch and returns all of them.
    #[must_use]
    pub fn finish(self) -> Bytes {
        self.into_vec().into()
    }

    /// Like [`finish`](Self::finish), for a caller that changes the buffer.
    #[must_use]
    pub fn into_vec(mut self) -> Vec<u8> {
        self.close_batch();
        self.out
    }

    /// Starts a batch whose first record has `last_offset`.
    fn open_batch(&mut self, timestamp: i64, attributes: i16) {
        self.close_batch();
        let header = BatchHeader {
            base_offset: self.last_offset,
            leader_epoch: self.leader_epoch,
            attributes,
            last_offset_delta: 0,
            base_timestamp: timestamp,
            max_timestamp: timestamp,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            count: 1,
        };
        self.open = Some((self.out.len(), header));
        self.out.extend_from_slice(&[0; HEADER_BYTES]);
    }

    fn close_batch(&mut self) {
        if let Some((start, header)) = self.open.take() {
            header.write(&mut self.out[start..]);
        }
    }
}
