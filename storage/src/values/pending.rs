//! Protects the values that are in the log while their pointers are still to be written. Cleaning and wipes would take them
//! for garbage.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::{Segment, ValueLog, ValuePointer};

/// A value that was appended. It counts as live while this is held, so hold it until the pointer is written.
#[derive(Clone)]
pub(crate) struct StoredValue {
    pub(crate) pointer: ValuePointer,
    _append: Arc<PendingAppend>,
}

impl fmt::Debug for StoredValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pointer.fmt(f)
    }
}

/// The values of one append.
pub(super) struct PendingAppend {
    segment: Arc<Segment>,
    start: u64,
}

impl PendingAppend {
    /// For the next append to a segment. The caller has its appender.
    pub(super) fn begin(segment: &Arc<Segment>) -> Self {
        let start = segment.bytes();
        segment.pending.lock().push(start);
        Self { segment: Arc::clone(segment), start }
    }

    pub(super) fn into_values(self, pointers: Vec<ValuePointer>) -> Vec<StoredValue> {
        let append = Arc::new(self);
        pointers.into_iter().map(|pointer| StoredValue { pointer, _append: Arc::clone(&append) }).collect()
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        let mut pending = self.segment.pending.lock();
        if let Some(at) = pending.iter().position(|start| *start == self.start) {
            pending.remove(at);
        }
    }
}

impl Segment {
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.lock().is_empty()
    }
}

impl ValueLog {
    /// Whether no value is pending within these lengths of the segments.
    pub(crate) fn is_settled_through(&self, lengths: &BTreeMap<u64, u64>) -> bool {
        let is_pending = |segment: &Segment, bytes| segment.pending.lock().iter().any(|start| *start < bytes);
        !self
            .segments()
            .iter()
            .any(|(number, segment)| lengths.get(number).is_some_and(|bytes| is_pending(segment, *bytes)))
    }
}
