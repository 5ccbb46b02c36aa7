//! Removals of lost messages that take effect in front of a log entry which could not be applied without them.
//!
//! They are kept in a node row, because the group is stopped when they are recorded. The entry has never been
//! applied on any replica, so no reply depends on the order. Each replay of the log repeats them.

use std::collections::BTreeMap;

use levee_protocol::api::skip::SeqRange;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::time::Timestamp;
use levee_storage::{Error, Storage};

/// The lost ranges by log index. Persisted as JSON.
pub struct SkipsBeforeEntries(BTreeMap<u64, Vec<SeqRange>>);

impl SkipsBeforeEntries {
    pub(super) fn load(storage: &Storage, group: GroupId) -> Result<Self, Error> {
        let Some(row) = storage.node_row(&row_key(group))? else { return Ok(Self(BTreeMap::new())) };
        let undecodable = |error| Error::Undecodable(format!("skipped messages of group {group}: {error}"));
        serde_json::from_slice(&row).map(Self).map_err(undecodable)
    }

    /// Adds ranges durably. They take effect when the group is next opened.
    pub fn record(storage: &Storage, group: GroupId, index: u64, lost: &[(Seq, Seq)]) -> Result<(), Error> {
        let Self(mut skips) = Self::load(storage, group)?;
        skips.entry(index).or_default().extend(lost.iter().copied().map(SeqRange::from));
        storage.put_node_row(&row_key(group), &serde_json::to_vec(&skips).expect("plain data encodes"))
    }

    /// The command to apply before the entry at this index.
    pub(super) fn before(&self, index: u64) -> Option<StreamCommand> {
        let ranges = self.0.get(&index)?.iter().copied().map(Into::into).collect();
        Some(StreamCommand::SkipLost { now: Timestamp::ZERO, ranges })
    }
}

/// Persisted: never change.
fn row_key(group: GroupId) -> String {
    format!("stream/skips/{group}")
}
