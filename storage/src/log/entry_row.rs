//! A log entry as a row of `entries`.
//!
//! ```text
//! row := version u8 | kind u8 | raft_term u64 | node u64 | size u32 | checksum u32 | inline payload | crc32c u32
//! ```
//!
//! For a block, size and checksum describe the payload, which is stored only in `blocks`. All other payloads
//! are inline. The checksum of a block is the one at its own end.

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::reader::ByteReader;

use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Cursor, Scan, View};
use crate::error::Error;
use crate::log::group::{LogEntry, LogId};

/// Payload kinds of log entries. Persisted: never renumber, add at the end.
pub mod kind {
    /// No payload; a new leader's first entry.
    pub const BLANK: u8 = 0;
    /// A membership of the Raft group.
    pub const MEMBERSHIP: u8 = 1;
    /// A command that is stored in the log itself.
    pub const INLINE: u8 = 2;
    /// A block of messages, stored separately because it outlives the log entry.
    pub const BLOCK: u8 = 3;
}

const VERSION: u8 = 1;
/// The length of the start of a row that [`EntryRow::id`] reads.
pub(crate) const ID_END: usize = 18;
const HEAD_BYTES: usize = 26;
const BLOCK_CHECKSUM_BYTES: usize = 4;

pub(crate) struct EntryRow<'a> {
    pub(crate) id: LogId,
    pub(crate) kind: u8,
    pub(crate) size: u32,
    pub(crate) checksum: u32,
    inline: &'a [u8],
}

impl<'a> EntryRow<'a> {
    /// Encodes the row of an entry. Its block, if any, must have been verified.
    pub(crate) fn encode(entry: &LogEntry) -> Bytes {
        let (size, checksum, inline) = if entry.kind == kind::BLOCK {
            (entry.payload.len(), block_checksum(&entry.payload).unwrap_or(0), &[][..])
        } else {
            (entry.payload.len(), 0, &entry.payload[..])
        };
        let mut row = Vec::with_capacity(HEAD_BYTES + inline.len() + 4);
        row.extend_from_slice(&[VERSION, entry.kind]);
        row.extend_from_slice(&entry.id.raft_term.to_le_bytes());
        row.extend_from_slice(&entry.id.node.0.to_le_bytes());
        row.extend_from_slice(
            &u32::try_from(size).expect("payloads are checked when appended").to_le_bytes(),
        );
        row.extend_from_slice(&checksum.to_le_bytes());
        row.extend_from_slice(inline);
        append_checksum(row)
    }

    pub(crate) fn decode(group: GroupId, index: u64, value: &'a [u8]) -> Result<Self, Error> {
        let damaged =
            |reason: &str| Error::corruption(group, Table::Entries, format!("entry {index}"), reason);
        let value = strip_checksum(value).ok_or_else(|| damaged("its checksum does not match"))?;
        if value.first() != Some(&VERSION) {
            return Err(damaged("its version is unknown; it may come from a newer release"));
        }
        Self::fields(index, value).ok_or_else(|| damaged("it does not decode"))
    }

    /// The id in a row, without verifying the row.
    pub(crate) fn id(index: u64, value: &[u8]) -> Option<LogId> {
        let mut fields = ByteReader::new(value.get(2..)?);
        Some(LogId { raft_term: fields.u64_le()?, node: NodeId(fields.u64_le()?), index })
    }

    fn fields(index: u64, value: &'a [u8]) -> Option<Self> {
        let mut fields = ByteReader::new(value);
        fields.u8()?;
        let kind = fields.u8()?;
        let id = LogId { raft_term: fields.u64_le()?, node: NodeId(fields.u64_le()?), index };
        let (size, checksum) = (fields.u32_le()?, fields.u32_le()?);
        let inline = fields.rest();
        let expected = if kind == kind::BLOCK { 0 } else { size as usize };
        (inline.len() == expected).then_some(Self { id, kind, size, checksum, inline })
    }

    pub(crate) fn inline(&self) -> LogEntry {
        LogEntry { id: self.id, kind: self.kind, payload: Bytes::copy_from_slice(self.inline) }
    }

    /// Checks that `block` is intact and is the one this row describes.
    pub(crate) fn check_block(&self, group: GroupId, block: &[u8]) -> Result<(), Error> {
        let damaged = |reason: &str| {
            Err(Error::corruption(group, Table::Blocks, format!("block {}", self.id.index), reason))
        };
        if block.len() != self.size as usize {
            return damaged("its size is not the one in the log");
        }
        match block_checksum(block) {
            Some(checksum) if checksum != self.checksum => damaged("it is not the block that was logged"),
            Some(_) if has_valid_checksum(block) => Ok(()),
            _ => damaged("its checksum does not match"),
        }
    }

    fn missing_block_error(&self, group: GroupId) -> Error {
        Error::corruption(group, Table::Blocks, format!("block {}", self.id.index), "it is missing")
    }
}

/// Reads the blocks of consecutive log entries. It continues after one that is missing or corrupt.
pub(crate) struct LoggedBlocks<'a> {
    view: &'a dyn View,
    space: Keyspace,
    to: u64,
    how: Scan,
    cursor: Option<Box<dyn Cursor + 'a>>,
}

impl<'a> LoggedBlocks<'a> {
    /// A reader of blocks before the index `to`.
    pub(crate) fn new(view: &'a dyn View, space: Keyspace, to: u64, how: Scan) -> Self {
        Self { view, space, to, how, cursor: None }
    }

    /// Passes the next block without reading it.
    pub(crate) fn skip(&mut self) {
        self.cursor = None;
    }

    /// Verifies the block of the next entry that has one, and passes it to `take`.
    pub(crate) fn next<T>(&mut self, row: &EntryRow<'_>, take: impl FnOnce(&[u8]) -> T) -> Result<T, Error> {
        let Self { view, space, to, how, .. } = *self;
        let cursor = self.cursor.get_or_insert_with(|| {
            let range = KeyRange { from: space.numbered(row.id.index), to: space.numbered(to) };
            view.scan(Table::Blocks, &range, how)
        });
        let read = match cursor.next() {
            Ok(Some((key, block))) if keys::trailing_number(key) == Some(row.id.index) => {
                row.check_block(space.group, block).map(|()| take(block))
            }
            Ok(_) => Err(row.missing_block_error(space.group)),
            Err(error) => Err(error),
        };
        read.inspect_err(|_| self.cursor = None)
    }
}

/// The checksum at the end of an encoded block, which covers everything before it.
fn block_checksum(block: &[u8]) -> Option<u32> {
    block.last_chunk::<BLOCK_CHECKSUM_BYTES>().map(|bytes| u32::from_le_bytes(*bytes))
}

/// Whether the bytes match the checksum at their end.
pub(crate) fn has_valid_checksum(block: &[u8]) -> bool {
    strip_checksum(block).is_some()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(kind: u8, payload: Vec<u8>) -> LogEntry {
        LogEntry { id: LogId { raft_term: 3, node: NodeId(9), index: 7 }, kind, payload: payload.into() }
    }

    proptest! {
        #[test]
        fn an_inline_entry_round_trips(kind in 0_u8..3, payload in prop::collection::vec(any::<u8>(), 0..100)) {
            let entry = entry(kind, payload);
            let row = EntryRow::encode(&entry);

            prop_assert_eq!(EntryRow::decode(GroupId(1), 7, &row).unwrap().inline(), entry);
        }

        #[test]
        fn a_block_row_accepts_its_block_and_no_other_bytes(
            payload in prop::collection::vec(any::<u8>(), 1..100), flip in any::<usize>(),
        ) {
            let block = append_checksum(payload);
            let row = EntryRow::encode(&entry(kind::BLOCK, block.to_vec()));
            let row = EntryRow::decode(GroupId(1), 7, &row).unwrap();
            let mut other = block.to_vec();
            let bit = flip % (other.len() * 8);
            other[bit / 8] ^= 1 << (bit % 8);

            prop_assert!(row.check_block(GroupId(1), &block).is_ok());
            prop_assert!(row.check_block(GroupId(1), &other).is_err());
            prop_assert!(row.check_block(GroupId(1), &block[1..]).is_err());
        }

        #[test]
        fn arbitrary_rows_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = EntryRow::decode(GroupId(1), 7, &bytes);
            let mut sealed_row = bytes;
            if let Some(first) = sealed_row.first_mut() {
                *first = VERSION;
            }
            let _ = EntryRow::decode(GroupId(1), 7, &append_checksum(sealed_row));
        }
    }

    #[test]
    fn the_format_of_rows_is_pinned() {
        let row = EntryRow::encode(&entry(kind::INLINE, b"ab".to_vec()));

        let expected =
            [1, 2, 3, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, b'a', b'b'];
        assert_eq!(&row[..28], expected);
    }
}
