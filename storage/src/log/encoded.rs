//! Hot path: the rows of an append, which its caller encodes, because all groups share one writer.

use bytes::Bytes;
use levee_protocol::ids::GroupId;

use crate::engine::keys::{self, Keyspace, Table};
use crate::engine::{BlockValue, Engine, LARGE_BLOCK_BYTES, NewBlock, ValueDurability, WriteSet};
use crate::gc::group_filter::GroupFilter;
use crate::log::entry_row::{EntryRow, kind};
use crate::log::group::LogEntry;

/// An entry that is ready to be written.
pub(crate) struct EncodedEntry {
    pub(crate) index: u64,
    key: Bytes,
    row: Bytes,
    block: Option<BlockValue>,
}

impl EncodedEntry {
    /// The entry's block, if any, must have been verified.
    pub(crate) fn new(engine: &dyn Engine, space: Keyspace, entry: &LogEntry, keep: ValueDurability) -> Self {
        let index = entry.id.index;
        let block = (entry.kind == kind::BLOCK).then(|| {
            // An encrypted store encrypts any other block with the rest of its write.
            let encrypted = engine.encrypt_block(space, index, &entry.payload);
            let is_encrypted = encrypted.is_some();
            BlockValue {
                bytes: encrypted.unwrap_or_else(|| entry.payload.clone()),
                keep,
                is_encrypted,
                stored: None,
            }
        });
        Self { index, key: keys::entry(space.group, index).into(), row: EntryRow::encode(entry), block }
    }

    /// The size of its block, if that is large.
    pub(crate) fn large_bytes(&self) -> usize {
        self.block
            .as_ref()
            .map(|block| block.bytes.len())
            .filter(|bytes| *bytes >= LARGE_BLOCK_BYTES)
            .unwrap_or(0)
    }

    pub(crate) fn new_block(&mut self, group: GroupId) -> Option<NewBlock<'_>> {
        let BlockValue { bytes, keep, is_encrypted, stored } = self.block.as_mut()?;
        Some(NewBlock {
            group: GroupFilter::of(group),
            bytes,
            keep: *keep,
            is_encrypted: *is_encrypted,
            stored,
        })
    }

    /// Only the writer knows the block's keyspace, because the install of a snapshot may be queued before the append.
    pub(crate) fn add_to(self, set: &mut WriteSet, space: Keyspace) {
        set.put(Table::Entries, self.key, self.row);
        if let Some(block) = self.block {
            set.put_block(space.numbered(self.index), block);
        }
    }
}
