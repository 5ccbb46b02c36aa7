//! Cached locations and record offsets of large blocks that single messages were read from, so that the next
//! message costs one short read.

use std::sync::{Arc, Weak};

use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::record::compressed::FrameTable;
use levee_protocol::record::single::Offsets;

use crate::blocks::block_cache::CacheValue;
use crate::blocks::plain_value::PlainValue;
use crate::encryption::Frames;
use crate::engine::Value;
use crate::values::{Segment, ValuePointer};

/// A block in the value log. Cleaning may move it and delete its segment at any time.
#[derive(Clone)]
pub(crate) struct BlockLocation {
    segment: Weak<Segment>,
    pointer: ValuePointer,
    /// Set in an encrypted store.
    frames: Option<Arc<Frames>>,
    /// Set if the block is compressed.
    frame_table: Option<FrameTable>,
    offsets: Offsets,
}

impl BlockLocation {
    /// Returns `None` for a value that is not in the value log.
    pub(crate) fn new(value: &PlainValue, offsets: Offsets) -> Option<Self> {
        let (segment, pointer, frames) = match &value.stored {
            Value::Whole(_) => return None,
            Value::InSegment(segment, place) => (segment, *place, None),
            Value::Encrypted(segment, place, frames) => (segment, *place, Some(Arc::clone(frames))),
        };
        Some(Self {
            segment: Arc::downgrade(segment),
            pointer,
            frames,
            frame_table: value.frame_table.clone(),
            offsets,
        })
    }

    /// Returns `None` if the record can no longer be read here. The caller then looks the block up again,
    /// which reports any error.
    pub(crate) fn record(&self, position: u32, seq: Seq) -> Option<Record> {
        let stored = match &self.frames {
            None => Value::InSegment(self.segment.upgrade()?, self.pointer),
            Some(frames) => Value::Encrypted(self.segment.upgrade()?, self.pointer, Arc::clone(frames)),
        };
        let value = PlainValue { stored, frame_table: self.frame_table.clone() };
        self.offsets.record(position, seq, &mut |from, len| value.part(from, len)).ok()?.ok()
    }
}

impl CacheValue for BlockLocation {
    fn bytes(&self) -> usize {
        self.offsets.bytes()
            + self.frames.as_deref().map_or(0, size_of_val)
            + self.frame_table.as_ref().map_or(0, FrameTable::bytes)
    }
}
