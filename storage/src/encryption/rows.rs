//! What is encrypted or hashed in each table.
//!
//! | table | key | value |
//! |---|---|---|
//! | `blocks`, `kept`, `block_index` | numbers, in the clear | encrypted |
//! | `entries` | numbers, in the clear | kind and log id in the clear, for the redundant rows; the rest encrypted |
//! | `state` | keyspace and kind in the clear, then a keyed hash | the rest of the key and the value, encrypted |
//! | `hard_state`, `node` | in the clear | in the clear: a salvage rewrites them, and they hold no user data |
//!
//! An empty value stays empty.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use levee_protocol::reader::ByteReader;
use parking_lot::Mutex;

use super::Cipher;
use super::frames::{Binding, DataKey, Encryptor, Frames, HASH_BYTES, HEADER_BYTES, stored_len};
use crate::blocks::buffer_pool::BufferPool;
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::engine::{Operation, WriteSet};
use crate::error::Error;
use crate::log::entry_row::ID_END;
use crate::version::FORMAT_LINKED_BLOCKS;

/// The part of a key of `state` that stays in the clear: its keyspace and kind, by which rows are deleted.
pub(super) const STATE_PREFIX_BYTES: usize = Keyspace::PREFIX_BYTES + 1;
/// A larger write gets a buffer of its own.
const RETAINED_BYTES_MAX: usize = 16 << 20;
/// A smaller block shares the key of its write, because a key of its own takes a system call and a derivation.
const OWN_KEY_BYTES_MIN: usize = 16 << 10;

pub(super) const fn is_encrypted(table: Table) -> bool {
    match table {
        Table::Entries | Table::Blocks | Table::BlockIndex | Table::Kept | Table::State => true,
        Table::HardState | Table::Node => false,
    }
}

/// Converts rows to their stored form and back.
pub(super) struct RowCodec {
    data_key: DataKey,
    cipher: Cipher,
    /// Whether the store's format allows blocks that are not bound to their generation.
    writes_linkable: AtomicBool,
    /// Holds the values of a write. The next write reuses its memory, which saves a page fault per 4 KiB.
    buffer: Mutex<BytesMut>,
    memory: Arc<BufferPool>,
}

/// A decrypted row.
pub(super) struct Decrypted {
    /// For a row of `state`, the part of its key that the hash replaces.
    pub(super) name: Bytes,
    pub(super) value: Bytes,
}

impl RowCodec {
    pub(super) fn new(data_key: DataKey, cipher: Cipher, memory: Arc<BufferPool>) -> Self {
        Self { data_key, cipher, writes_linkable: AtomicBool::new(false), buffer: Mutex::default(), memory }
    }

    pub(super) fn use_format(&self, version: u32) {
        self.writes_linkable.store(version >= FORMAT_LINKED_BLOCKS, Ordering::Release);
    }

    pub(super) fn stored_key<'a>(&self, table: Table, key: &'a [u8]) -> Cow<'a, [u8]> {
        if is_hashed(table, key) {
            Cow::Owned([&key[..STATE_PREFIX_BYTES], &self.data_key.hash(key)].concat())
        } else {
            Cow::Borrowed(key)
        }
    }

    /// A bound within a kind of `state` becomes the position of the row with that key.
    pub(super) fn stored_range(&self, table: Table, range: &KeyRange) -> KeyRange {
        let [from, to] = [&range.from, &range.to].map(|key| self.stored_key(table, key).into_owned());
        KeyRange { from, to }
    }

    /// Replaces the keys and values of a set by their stored form.
    pub(super) fn encrypt(&self, set: &mut WriteSet) -> Result<(), Error> {
        let bytes: usize = set.operations.iter().map(buffer_bytes).sum();
        if bytes == 0 {
            return Ok(());
        }
        let mut encryptor = if self.writes_linkable.load(Ordering::Acquire) {
            Encryptor::linkable(&self.data_key, self.cipher)?
        } else {
            Encryptor::new(&self.data_key, self.cipher)?
        };
        // The parts of a round must not wait for each other.
        let (mut retained, mut own) = (self.buffer.try_lock(), BytesMut::new());
        let out = retained.as_deref_mut().filter(|_| bytes <= RETAINED_BYTES_MAX).unwrap_or(&mut own);
        out.reserve(bytes);
        let mut named = Vec::new();
        for operation in &mut set.operations {
            match operation {
                Operation::Put { table, key, value, is_encrypted: false, .. } if is_encrypted(*table) => {
                    let (clear, secret) = if *table == Table::State {
                        let name = key.get(STATE_PREFIX_BYTES..).unwrap_or_default();
                        named.clear();
                        named.extend_from_slice(&(name.len() as u32).to_le_bytes());
                        named.extend_from_slice(name);
                        named.extend_from_slice(value);
                        (&[][..], &named[..])
                    } else if value.is_empty() {
                        continue;
                    } else {
                        value.split_at(clear_bytes(*table).min(value.len()))
                    };
                    self.hash_key(*table, key, out);
                    out.extend_from_slice(clear);
                    encryptor.encrypt(Binding { table: *table, key, clear }, secret, out);
                    set.bytes += out.len() - value.len();
                    *value = out.split().freeze();
                }
                Operation::Delete { table, key } => self.hash_key(*table, key, out),
                Operation::DeleteRange { table, range } => debug_assert!(!is_hashed(*table, &range.from)),
                // Moves and links refer to stored values.
                Operation::Put { .. }
                | Operation::Move { .. }
                | Operation::MoveInline { .. }
                | Operation::Link { .. } => {}
            }
        }
        Ok(())
    }

    /// The stored form of a large block, under a key of its own. `None` leaves the block, and any error, to its write.
    pub(super) fn encrypt_block(&self, space: Keyspace, index: u64, block: &[u8]) -> Option<Bytes> {
        if block.len() < OWN_KEY_BYTES_MIN || !self.writes_linkable.load(Ordering::Acquire) {
            return None;
        }
        let mut encryptor = Encryptor::linkable(&self.data_key, self.cipher).ok()?;
        let (key, mut out) = (space.numbered(index), self.memory.buffer(stored_len(block.len())));
        encryptor.encrypt(Binding { table: Table::Blocks, key: &key, clear: &[] }, block, out.as_mut_vec());
        Some(out.finish())
    }

    fn hash_key(&self, table: Table, key: &mut Bytes, out: &mut BytesMut) {
        if is_hashed(table, key) {
            out.extend_from_slice(&key[..STATE_PREFIX_BYTES]);
            out.extend_from_slice(&self.data_key.hash(key));
            *key = out.split().freeze();
        }
    }

    /// Decrypts a row of an encrypted table, given as it is stored. Returns `None` if it fails authentication.
    pub(super) fn decrypt(&self, table: Table, key: &[u8], stored: &[u8]) -> Option<Decrypted> {
        if stored.is_empty() && table != Table::State {
            return Some(Decrypted { name: Bytes::new(), value: Bytes::new() });
        }
        let (clear, stored) = stored.split_at_checked(clear_bytes(table))?;
        let frames = Frames::new(&self.data_key, Binding { table, key, clear }, stored, stored.len())?;
        let filled = self.memory.fill_with(clear.len() + frames.len(), |out| {
            let (head, rest) = out.split_at_mut(clear.len());
            head.copy_from_slice(clear);
            frames.decrypt(0, &stored[HEADER_BYTES..], rest).ok_or(())
        });
        let plain = filled.ok()?;
        if table != Table::State {
            return Some(Decrypted { name: Bytes::new(), value: plain });
        }
        let mut fields = ByteReader::new(&plain);
        let name_bytes = fields.u32_le()? as usize;
        let (name, value) = fields.rest().split_at_checked(name_bytes)?;
        Some(Decrypted { name: plain.slice_ref(name), value: plain.slice_ref(value) })
    }

    /// Prepares partial reads of a block from its header and its stored size.
    pub(super) fn block_frames(&self, key: &[u8], header: &[u8], stored: usize) -> Option<Frames> {
        Frames::new(&self.data_key, Binding { table: Table::Blocks, key, clear: &[] }, header, stored)
    }
}

fn is_hashed(table: Table, key: &[u8]) -> bool {
    table == Table::State && key.len() > STATE_PREFIX_BYTES
}

fn clear_bytes(table: Table) -> usize {
    if table == Table::Entries { ID_END } else { 0 }
}

/// An upper bound of the buffer space that an operation takes.
fn buffer_bytes(operation: &Operation) -> usize {
    const HASHED_KEY_BYTES: usize = STATE_PREFIX_BYTES + HASH_BYTES;
    match operation {
        Operation::Put { table: Table::State, key, value, .. } => {
            HASHED_KEY_BYTES + stored_len(4 + key.len() + value.len())
        }
        Operation::Put { table, value, is_encrypted: false, .. } if is_encrypted(*table) => {
            stored_len(value.len())
        }
        Operation::Delete { table: Table::State, .. } => HASHED_KEY_BYTES,
        _ => 0,
    }
}
