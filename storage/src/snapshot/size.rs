//! The disk space that importing a snapshot takes, depending on how much of the stream the importer has.
//!
//! ```text
//! size := total u64 | (first_seq u64 | bytes_before u64)*
//! ```

use bytes::Bytes;
use levee_protocol::reader::ByteReader;

use super::parts::Section;
use crate::blocks::block_index::decode_row;
use crate::engine::keys::{Keyspace, Table};
use crate::engine::{Engine, Scan, View};
use crate::error::Error;

/// The bytes of blocks between two marks. It doubles whenever there are too many.
const MARK_BYTES_MIN: u64 = 1 << 20;
const MARKS_MAX: usize = 2048;

/// The approximate size of an export.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SnapshotSize {
    total: u64,
    /// The first sequences of some blocks, ascending, each with the bytes of all earlier blocks.
    marks: Vec<(u64, u64)>,
}

impl SnapshotSize {
    /// Counts blocks from their index rows, and estimates other rows from their file sizes.
    pub(super) fn measure(engine: &dyn Engine, view: &dyn View, space: Keyspace) -> Result<Self, Error> {
        let (mut marks, mut blocks, mut spacing) = (Vec::<(u64, u64)>::new(), 0, MARK_BYTES_MIN);
        let mut rows = view.scan(Table::BlockIndex, &Section::Index.range(space), Scan::Bulk);
        while let Some((key, value)) = rows.next()? {
            let row = decode_row(space, key, value)?;
            if blocks >= marks.last().map_or(0, |(_, before)| *before) + spacing {
                marks.push((row.first_seq, blocks));
            }
            if marks.len() > MARKS_MAX {
                marks = marks.into_iter().step_by(2).collect();
                spacing *= 2;
            }
            blocks += u64::from(row.size);
        }
        let others = [Table::BlockIndex, Table::Kept, Table::State];
        let others: u64 = others.map(|table| engine.file_bytes(table, &[space.range()]).0).iter().sum();
        Ok(Self { total: blocks + others, marks })
    }

    /// The bytes of a whole import.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The bytes of an import that has the blocks up to this sequence.
    pub(super) fn after(&self, seq: u64) -> u64 {
        let held = self.marks.iter().take_while(|(first_seq, _)| *first_seq <= seq.saturating_add(1)).last();
        self.total.saturating_sub(held.map_or(0, |(_, before)| *before))
    }

    /// Encodes it for the importer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let marks = self.marks.iter().flat_map(|(first_seq, before)| [*first_seq, *before]);
        std::iter::once(self.total).chain(marks).flat_map(u64::to_le_bytes).collect()
    }

    /// The inverse of `encode`. Returns `None` for malformed bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = ByteReader::new(bytes);
        let mut size = Self { total: fields.u64_le()?, marks: Vec::new() };
        while !fields.is_empty() && size.marks.len() < MARKS_MAX {
            size.marks.push((fields.u64_le()?, fields.u64_le()?));
        }
        fields.end().map(|()| size)
    }
}
