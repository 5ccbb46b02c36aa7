//! Hot path: the rows of an append, which its caller encodes, because all groups share one writer.

use bytes::Bytes;

use crate::engine::keys::{self, Keyspace, Table};
use crate::engine::{Engine, ValueDurability, WriteSet};
use crate::log::entry_row::{EntryRow, kind};
use crate::log::group::LogEntry;

/// An entry that is ready to be written.
pub(crate) struct EncodedEntry {
    pub(crate) index: u64,
    key: Bytes,
    row: Bytes,
    block: Option<EncodedBlock>,
}

enum EncodedBlock {
    /// An encrypted store encrypts it with the rest of its write.
    Plain(Bytes),
    Encrypted(Bytes),
}

impl EncodedEntry {
    /// The entry's block, if any, must have been verified.
    pub(crate) fn new(engine: &dyn Engine, space: Keyspace, entry: &LogEntry) -> Self {
        let index = entry.id.index;
        let block =
            (entry.kind == kind::BLOCK).then(|| match engine.encrypt_block(space, index, &entry.payload) {
                Some(encrypted) => EncodedBlock::Encrypted(encrypted),
                None => EncodedBlock::Plain(entry.payload.clone()),
            });
        Self { index, key: keys::entry(space.group, index).into(), row: EntryRow::encode(entry), block }
    }

    /// Only the writer knows the block's keyspace, because the install of a snapshot may be queued before the append.
    pub(crate) fn add_to(self, set: &mut WriteSet, space: Keyspace, keep: ValueDurability) {
        set.put(Table::Entries, self.key, self.row);
        match self.block {
            Some(EncodedBlock::Plain(block)) => {
                set.put_with_durability(Table::Blocks, space.numbered(self.index), block, keep);
            }
            Some(EncodedBlock::Encrypted(block)) => {
                set.put_encrypted_block(space.numbered(self.index), block, keep)
            }
            None => {}
        }
    }
}
