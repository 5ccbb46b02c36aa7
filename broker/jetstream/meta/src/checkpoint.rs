//! How the state machines of streams and of the meta group keep their state in the store.

use levee_broker_core::rows::{RowKind, StateRow};
use levee_protocol::command::Undecodable;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::GroupId;
use levee_raft::APPLIED_ROW_KIND;
use levee_storage::{Batch, Error, Storage};

/// Gives all checkpointed rows of `group` to `take`, in order.
pub fn read_rows(
    storage: &Storage,
    group: GroupId,
    mut take: impl FnMut(RowKind, &[u8], &[u8]) -> Result<(), Undecodable>,
) -> Result<(), Error> {
    let mut refused = None;
    storage.state_rows(group, &mut |kind, key, value| {
        // Skip the group's own row, the applied index.
        if refused.is_none() && kind != APPLIED_ROW_KIND {
            refused = RowKind::from_number(kind).and_then(|kind| take(kind, key, value)).err();
        }
    })?;
    refused.map_or(Ok(()), |error| Err(undecodable(group, &error)))
}

/// The error for a group's checkpoint that does not decode.
pub fn undecodable(group: GroupId, error: &Undecodable) -> Error {
    Error::Undecodable(format!("state of group {group}: {error}"))
}

/// Adds rows to a checkpoint.
pub fn write_rows(batch: &mut Batch, group: GroupId, rows: Vec<StateRow>) {
    for row in rows {
        match &row.value {
            Some(value) => batch.put_state(group, row.kind as u8, &row.key, value),
            None if row.deletes_kind() => batch.delete_state_rows(group, row.kind as u8),
            None => batch.delete_state(group, row.kind as u8, &row.key),
        }
    }
}

/// Marks the store as unreadable for releases without `level`. Called before state of that level is checkpointed.
pub fn require_store_format(storage: &Storage, level: FeatureLevel) -> Result<(), Error> {
    storage.require_format(level.store_format())
}
