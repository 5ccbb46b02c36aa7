//! The stored position of a group that is not open, for tools that read a stopped server's store.

use std::sync::Arc;

use levee_protocol::ids::GroupId;
use levee_storage::Storage;

use crate::Groups;
use crate::error::Error;
use crate::store::state_machine::read_applied_row;

impl Groups {
    /// The last log index that a group's stored state covers. `None` before its first checkpoint.
    pub fn checkpointed_index(storage: &Arc<Storage>, group: GroupId) -> Result<Option<u64>, Error> {
        Ok(read_applied_row(storage, group)?.and_then(|meta| meta.last_log_id).map(|id| id.index))
    }
}
