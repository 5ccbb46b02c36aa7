//! The stream of a snapshot, and the chunks that carry it.
//!
//! ```text
//! stream := (row | offer)* end
//! row    := table u8 | key_len u32 | value_len u32 | key | value      key without group and generation
//! offer  := 0x80 u8 | see `parts.rs`                                  only in a snapshot by difference
//! end    := 0 u8 | rows u64                                           all rows and blocks, sent or not
//! chunk  := number u32 | crc32c u32 | part of the stream, at most CHUNK_BYTES
//! ```

use bytes::{Buf, Bytes, BytesMut};
use levee_protocol::reader::ByteReader;

use super::is_intact;
use super::parts::{OFFER_BYTES, Offer};
use crate::engine::keys::{Scope, Table};
use crate::error::Error;

/// Payload of a chunk: well under the message limits of transports.
pub(super) const CHUNK_BYTES: usize = 512 << 10;
const CHUNK_HEAD_BYTES: usize = 8;
const ROW_HEAD_BYTES: usize = 9;
const END: u8 = 0;
const END_BYTES: usize = 9;
const OFFER: u8 = 0x80;
/// No export produces larger rows. Rejecting them bounds an importer's memory.
const ROW_BYTES_MAX: usize = 256 << 20;

/// Encodes the stream.
#[derive(Default)]
pub(super) struct ChunkWriter {
    pending: BytesMut,
    number: u32,
}

impl ChunkWriter {
    pub(super) fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let sizes = u32::try_from(key.len()).ok().zip(u32::try_from(value.len()).ok());
        let (key_len, value_len) =
            sizes.ok_or_else(|| Error::Snapshot(format!("a row of table {table:?} is too large")))?;
        self.pending.extend_from_slice(&[table as u8]);
        self.pending.extend_from_slice(&key_len.to_le_bytes());
        self.pending.extend_from_slice(&value_len.to_le_bytes());
        self.pending.extend_from_slice(key);
        self.pending.extend_from_slice(value);
        Ok(())
    }

    pub(super) fn offer(&mut self, offer: Offer) {
        self.pending.extend_from_slice(&[OFFER]);
        self.pending.extend_from_slice(&offer.encode());
    }

    pub(super) fn end(&mut self, rows: u64) {
        self.pending.extend_from_slice(&[END]);
        self.pending.extend_from_slice(&rows.to_le_bytes());
    }

    /// Takes the next chunk, if at least `bytes_min` of the stream wait.
    pub(super) fn take(&mut self, bytes_min: usize) -> Option<Bytes> {
        if self.pending.len() < bytes_min {
            return None;
        }
        let payload = &self.pending[..self.pending.len().min(CHUNK_BYTES)];
        let chunk =
            [&self.number.to_le_bytes()[..], &crc32c::crc32c(payload).to_le_bytes(), payload].concat();
        self.pending.advance(chunk.len() - CHUNK_HEAD_BYTES);
        self.number += 1;
        Some(chunk.into())
    }
}

/// An element of the stream. Rows have passed their own checksums.
pub(super) enum Element {
    Row { table: Table, key: Bytes, value: Bytes },
    Offer(Offer),
    End { rows: u64 },
}

/// Decodes the stream.
#[derive(Default)]
pub(super) struct ChunkParser {
    pending: BytesMut,
    chunks: u32,
    has_ended: bool,
}

impl ChunkParser {
    pub(super) fn add(&mut self, chunk: &[u8]) -> Result<(), Error> {
        let refused = |why: &str| Error::Snapshot(format!("chunk {}: {why}", self.chunks));
        let mut head = ByteReader::new(chunk);
        let (number, checksum) =
            head.u32_le().zip(head.u32_le()).ok_or_else(|| refused("it is truncated"))?;
        if number != self.chunks {
            return Err(refused(&format!("it is number {number}")));
        }
        if self.has_ended {
            return Err(refused("it comes after the end"));
        }
        if crc32c::crc32c(head.rest()) != checksum {
            return Err(refused("its checksum does not match"));
        }
        self.chunks += 1;
        self.pending.extend_from_slice(head.rest());
        Ok(())
    }

    pub(super) fn require_end(&self) -> Result<(), Error> {
        if self.has_ended {
            Ok(())
        } else {
            Err(refused(format!("it is truncated after {} chunks", self.chunks)))
        }
    }

    /// Takes one whole element off the stream, if there is one.
    pub(super) fn take(&mut self) -> Result<Option<Element>, Error> {
        let mut head = ByteReader::new(&self.pending);
        match head.u8() {
            None => Ok(None),
            Some(_) if self.has_ended => Err(refused("bytes after the end")),
            Some(END) => {
                let Some(rows) = head.u64_le() else { return Ok(None) };
                self.has_ended = true;
                self.pending.advance(END_BYTES);
                Ok(Some(Element::End { rows }))
            }
            Some(OFFER) => {
                let Some(offer) = head.take(OFFER_BYTES) else { return Ok(None) };
                let offer = Offer::decode(offer).ok_or_else(|| refused("an offer does not decode"))?;
                self.pending.advance(1 + OFFER_BYTES);
                Ok(Some(Element::Offer(offer)))
            }
            Some(table) => match head.u32_le().zip(head.u32_le()) {
                Some((key_len, value_len)) => self.take_row(table, key_len as usize, value_len as usize),
                None => Ok(None),
            },
        }
    }

    fn take_row(&mut self, table: u8, key_len: usize, value_len: usize) -> Result<Option<Element>, Error> {
        if key_len.saturating_add(value_len) > ROW_BYTES_MAX {
            return Err(refused("a row is too large"));
        }
        if self.pending.len() < ROW_HEAD_BYTES + key_len + value_len {
            return Ok(None);
        }
        let table = Table::from_number(table)
            .filter(|table| table.scope() == Scope::Data)
            .ok_or_else(|| refused("a row is of an unknown table; the sender may be of a newer release"))?;
        self.pending.advance(ROW_HEAD_BYTES);
        let key = self.pending.split_to(key_len).freeze();
        // Copied, so that a small row does not keep a whole chunk alive.
        let value = Bytes::copy_from_slice(&self.pending.split_to(value_len));
        if !is_intact(table, &key, &value) {
            return Err(refused(format!("a row of table {table:?} is corrupt")));
        }
        Ok(Some(Element::Row { table, key, value }))
    }
}

pub(super) fn refused(why: impl Into<String>) -> Error {
    Error::Snapshot(why.into())
}
