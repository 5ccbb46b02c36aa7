//! The stored replica of a group, before the node's groups are started.

use levee_protocol::ids::GroupId;
use levee_storage::Storage;

use crate::error::Error;
use crate::group::registry::log_marker_row;
use crate::group::reset::read_floor;
use crate::rebuild::read_loss;

/// Whether the replica was lost or reset, so that its log may lack entries that it once had.
pub fn may_lack_entries(storage: &Storage, group: GroupId) -> Result<bool, Error> {
    Ok(read_loss(storage, group)?.is_some() || read_floor(storage, group)?.is_some())
}

/// Deletes the replica in one synced write, as if the node had never had it.
pub fn remove_unopened(storage: &Storage, group: GroupId) -> Result<(), levee_storage::Error> {
    storage.remove_group_and_row(group, &log_marker_row(group))
}
