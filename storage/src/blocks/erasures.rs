//! A stream's secure deletes whose message may still be in a block. They are rows of `block_index`, so they
//! are written with the checkpoint that removes the message, and a snapshot carries them with that block.
//!
//! ```text
//! block_index := 0 2   -> crc32c u32                   the stream has had a secure delete
//!              | 4 seq -> log_index u64? | crc32c u32  no index if the record was in `kept`
//!              | 4 number -> log_index u64 | Selections | crc32c u32      a bulk erasure; feature level 8
//! ```

use std::collections::BTreeMap;

use levee_protocol::api::erasure::Selection;
use levee_protocol::reader::ByteReader;
use prost::Message;

use crate::blocks::block_index::{TAG_ERASURE, TAG_META, suffix};
use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::{self, KeyRange, Keyspace, Table};
use crate::engine::{Scan, View};
use crate::error::Error;
use crate::gc::bulk_erasure::Pass;
use crate::write::batch::Batch;

const HAS_ERASED: u64 = 2;
/// A bulk erasure has this number plus the log index of its entry. No message has such a sequence.
pub(crate) const BULK_FROM: u64 = 1 << 63;

/// One message to be overwritten, or a [bulk erasure](crate::gc::bulk_erasure).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Erasure {
    pub(crate) seq: u64,
    /// The log index of its block, unless it was relocated. For a bulk erasure, that of the stream's last block.
    pub(crate) block: Option<u64>,
}

impl Erasure {
    pub(crate) const fn is_bulk(self) -> bool {
        self.seq >= BULK_FROM
    }
}

/// What a bulk erasure overwrites. The tag is persisted.
#[derive(Message)]
struct Selections {
    #[prost(message, repeated, tag = "1")]
    any: Vec<Selection>,
}

#[derive(Default)]
pub(crate) struct Erasures {
    /// Applied since the last checkpoint.
    new: Vec<Erasure>,
    /// In a queued checkpoint, with its generation.
    in_flight: Vec<(u64, Erasure)>,
    /// Covered by a written checkpoint, by sequence. Only these may be carried out.
    written: BTreeMap<u64, Erasure>,
    /// Of each unfinished bulk erasure.
    selections: BTreeMap<u64, Selections>,
    pub(crate) pass: Option<Pass>,
}

impl Erasures {
    pub(crate) fn load(view: &dyn View, space: Keyspace) -> Result<Self, Error> {
        let range = KeyRange { from: space.tagged(TAG_ERASURE, 0), to: space.tagged(TAG_ERASURE + 1, 0) };
        let mut cursor = view.scan(Table::BlockIndex, &range, Scan::Forward);
        let mut erasures = Self::default();
        while let Some((key, value)) = cursor.next()? {
            let seq = keys::trailing_number(key).unwrap_or(0);
            let corrupt = |reason| {
                let what = format!("the secure delete of message {seq}");
                Error::corruption(space.group, Table::BlockIndex, what, reason)
            };
            let value = strip_checksum(value).ok_or_else(|| corrupt("its checksum does not match"))?;
            let mut fields = ByteReader::new(value);
            let erasure = Erasure { seq, block: fields.u64_le() };
            if erasure.is_bulk() {
                let selections =
                    Selections::decode(fields.rest()).map_err(|_| corrupt("it does not decode"))?;
                erasures.selections.insert(seq, selections);
            }
            erasures.written.insert(seq, erasure);
        }
        Ok(erasures)
    }

    pub(crate) fn add(&mut self, erasure: Erasure) {
        self.new.push(erasure);
    }

    pub(crate) fn add_bulk(&mut self, erasure: Erasure, any: Vec<Selection>) {
        self.add(erasure);
        self.selections.insert(erasure.seq, Selections { any });
    }

    /// Whether a bulk erasure is unfinished, whether or not a checkpoint has it.
    pub(crate) fn has_bulk(&self) -> bool {
        !self.selections.is_empty()
    }

    pub(crate) fn selections(&self, seq: u64) -> &[Selection] {
        self.selections.get(&seq).map_or(&[], |selections| &selections.any)
    }

    pub(crate) fn checkpoint(&mut self, batch: &mut Batch, space: Keyspace, generation: u64) {
        let mut put = |tag, number, value| {
            batch.put(space.group, Table::BlockIndex, &suffix(tag, number), &append_checksum(value));
        };
        if !self.new.is_empty() {
            put(TAG_META, HAS_ERASED, Vec::new());
        }
        for erasure in self.new.drain(..) {
            let block = erasure.block.into_iter().flat_map(u64::to_le_bytes);
            let selections = self.selections.get(&erasure.seq).map(Message::encode_to_vec);
            put(TAG_ERASURE, erasure.seq, block.chain(selections.unwrap_or_default()).collect());
            self.in_flight.push((generation, erasure));
        }
    }

    /// Completes the checkpoints up to `generation`.
    pub(crate) fn checkpoint_written(&mut self, generation: u64) {
        let done = self.in_flight.partition_point(|(of, _)| *of <= generation);
        self.written.extend(self.in_flight.drain(..done).map(|(_, erasure)| (erasure.seq, erasure)));
    }

    /// Those that may be carried out, oldest message first.
    pub(crate) fn pending(&self) -> impl Iterator<Item = Erasure> {
        self.written.values().copied()
    }

    pub(crate) fn finish(&mut self, seq: u64) {
        self.written.remove(&seq);
        self.selections.remove(&seq);
    }
}

/// Whether the stream has had a secure delete, as of the keyspace's last checkpoint.
pub(crate) fn has_erased(view: &dyn View, space: Keyspace) -> bool {
    // If the row is unreadable, overwriting is the safe choice.
    !matches!(view.read(Table::BlockIndex, &space.tagged(TAG_META, HAS_ERASED)), Ok(None))
}
