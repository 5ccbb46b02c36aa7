//! Cached locations and record offsets of large blocks that single messages were read from, so that the next
//! message costs one short read.

use std::sync::{Arc, Weak};

use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::record::single::Offsets;

use crate::blocks::block_cache::CacheValue;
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
    offsets: Offsets,
}

impl BlockLocation {
    /// Returns `None` for a value that is not in the value log.
    pub(crate) fn new(value: &Value, offsets: Offsets) -> Option<Self> {
        let (segment, pointer, frames) = match value {
            Value::Whole(_) => return None,
            Value::InSegment(segment, place) => (segment, *place, None),
            Value::Encrypted(segment, place, frames) => (segment, *place, Some(Arc::clone(frames))),
        };
        Some(Self { segment: Arc::downgrade(segment), pointer, frames, offsets })
    }

    /// Returns `None` if the record can no longer be read here. The caller then looks the block up again,
    /// which reports any error.
    pub(crate) fn record(&self, position: u32, seq: Seq) -> Option<Record> {
        let value = match &self.frames {
            None => Value::InSegment(self.segment.upgrade()?, self.pointer),
            Some(frames) => Value::Encrypted(self.segment.upgrade()?, self.pointer, Arc::clone(frames)),
        };
        self.offsets.record(position, seq, &mut |from, len| value.part(from, len)).ok()?.ok()
    }
}

impl CacheValue for BlockLocation {
    fn bytes(&self) -> usize {
        self.offsets.bytes() + self.frames.as_deref().map_or(0, size_of_val)
    }
}
