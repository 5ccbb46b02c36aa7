//! Delete markers: messages that record that a subject's last message expired.
//!
//! A marker is a message, so its content must be in a block before it is applied. The rule that removes a
//! subject's last message therefore only records a pending marker. The leader proposes pending markers, and
//! each replica stores those that are still pending on apply. A new message on the subject cancels its
//! pending marker. Pending markers are replicated, so the next leader writes them if this one fails.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::duration_text::format_duration;
use levee_protocol::command::Undecodable;
use levee_protocol::record::{Block, BlockBuilder, RecordFlags};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBuilder;

use crate::rows::{RowKind, RowReader, StateRow};
use crate::stream::StreamMachine;

/// The most markers in one block.
const MARKERS_MAX: usize = 1024;

/// Subjects with a pending delete marker.
#[derive(Debug, Default)]
pub(crate) struct PendingMarkers {
    /// The sequence of each subject's last removed message.
    subjects: BTreeMap<Box<[u8]>, u64>,
    dirty: BTreeSet<Box<[u8]>>,
}

impl PendingMarkers {
    pub(crate) fn is_empty(&self) -> bool {
        self.subjects.is_empty()
    }

    pub(crate) fn insert(&mut self, subject: Box<[u8]>, last: u64) {
        if self.subjects.insert(subject.clone(), last) != Some(last) {
            self.dirty.insert(subject);
        }
    }

    /// Clears the subject's pending marker. If there was one, returns the sequence of the last removed
    /// message.
    pub(crate) fn remove(&mut self, subject: &[u8]) -> Option<u64> {
        let (subject, last) = self.subjects.remove_entry(subject)?;
        self.dirty.insert(subject);
        Some(last)
    }

    /// Clears all pending markers.
    pub(crate) fn clear(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.subjects).into_keys());
    }

    pub(crate) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        for subject in std::mem::take(&mut self.dirty) {
            let value = self.subjects.get(&subject).map(|last| last.to_le_bytes().to_vec());
            rows.push(StateRow { kind: RowKind::Marker, key: subject.into_vec(), value });
        }
    }

    pub(crate) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        for (subject, last) in &self.subjects {
            rows.push(StateRow::put(RowKind::Marker, subject, last.to_le_bytes().to_vec()));
        }
    }

    pub(crate) fn load_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Undecodable> {
        // Older rows do not record the sequence.
        let last = if value.is_empty() {
            0
        } else {
            u64::from_le_bytes(RowReader::new(RowKind::Marker, value).bytes()?)
        };
        self.subjects.insert(key.into(), last);
        Ok(())
    }
}

impl StreamMachine {
    /// Whether any delete marker is pending.
    #[must_use]
    pub fn has_pending_markers(&self) -> bool {
        !self.pending_markers.is_empty()
    }

    /// A block of pending markers for the leader to propose, not necessarily all. `None` if none are pending.
    #[must_use]
    pub fn pending_markers(&self, now: Timestamp) -> Option<Block> {
        let ttl = self.config()?.subject_delete_marker_ttl;
        if self.pending_markers.is_empty() {
            return None;
        }
        let header = marker_header(ttl);
        let mut block = BlockBuilder::default();
        for subject in self.pending_markers.subjects.keys().take(MARKERS_MAX) {
            block.push_flagged(RecordFlags::MARKER, subject, &header, b"");
        }
        Some(block.finish(now))
    }
}

fn marker_header(ttl: Nanos) -> Vec<u8> {
    let mut header = HeaderBuilder::new();
    header
        .push("Nats-Marker-Reason", "MaxAge")
        .push("Nats-TTL", format_duration(ttl))
        .push("Nats-Rollup", "sub");
    header.finish()
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{DiscardPolicy, StreamConfig};
    use levee_protocol::command::StreamCommand;
    use levee_protocol::feature_level::FeatureLevel;

    use super::*;
    use crate::testing::Bench;

    #[test]
    fn markers_exceed_the_limit_of_a_full_stream_from_level_7_on() {
        for (level, markers) in [(FeatureLevel(6), 1), (FeatureLevel(7), 4)] {
            let (mut bench, now) = (Bench::default(), Timestamp(1));
            let config = Box::new(StreamConfig {
                subjects: vec!["s.*".into()],
                discard: DiscardPolicy::New,
                max_bytes: 150,
                max_age: Nanos::from_secs(1),
                allow_msg_ttl: true,
                subject_delete_marker_ttl: Nanos::from_secs(5),
                ..StreamConfig::default()
            });
            bench.apply(&StreamCommand::RaiseLevel { level });
            bench.apply(&StreamCommand::Configure { now, created: now, revision: 1, config });
            let mut block = BlockBuilder::default();
            (0..4).for_each(|key| block.push(format!("s.{key}").as_bytes(), b"", b"up"));
            bench.apply(&StreamCommand::Publish(block.finish(now)));

            let now = now.plus(Nanos::from_secs(2));
            bench.apply(&StreamCommand::Tick { now });
            bench.apply(&StreamCommand::Publish(bench.machine.pending_markers(now).unwrap()));

            assert_eq!(bench.machine.state().messages, markers, "{level:?}");
        }
    }
}
