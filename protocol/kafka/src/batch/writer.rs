//! Writes the batches of a Fetch response.
//!
//! Hot path: one copy of each payload, and one CRC pass per batch.

use bytes::Bytes;

use super::Record;
use super::header::{BatchHeader, HEADER_BYTES};
use crate::message::Scratch;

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
            self.open_batch(record.timestamp, 1);
            record.write(0, 0, &mut self.out);
        }
    }

    /// Makes the consumer continue at `offset + 1`, by an empty batch if the records end before `offset`.
    /// Otherwise a consumer would never reach the end of a partition whose last messages were removed.
    pub fn cover_through(&mut self, offset: i64) {
        if offset > self.last_offset {
            self.last_offset = offset;
            self.open_batch(-1, 0);
            self.close_batch();
        }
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
    pub fn finish(mut self) -> Bytes {
        self.close_batch();
        self.out.into()
    }

    /// Starts a batch at `last_offset`.
    fn open_batch(&mut self, timestamp: i64, count: i32) {
        self.close_batch();
        let header = BatchHeader {
            base_offset: self.last_offset,
            leader_epoch: self.leader_epoch,
            attributes: 0,
            last_offset_delta: 0,
            base_timestamp: timestamp,
            max_timestamp: timestamp,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            count,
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
