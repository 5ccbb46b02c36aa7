//! Changes a copy of the meta state without its Raft group, for the tests of the crates above.

use levee_broker_core::meta::MetaReply;
use levee_protocol::command::MetaCommand;

use crate::Meta;

/// Applies a command to this copy of the meta state only, and notifies nobody.
pub fn apply(meta: &Meta, index: u64, command: &MetaCommand) -> MetaReply {
    meta.write_current(|machine| machine.apply(index, command))
}

/// Wakes the watchers of the meta state.
pub fn notify_change(meta: &Meta) {
    meta.changed.send_modify(|count| *count += 1);
}

/// Makes this copy count as having caught up.
pub fn mark_caught_up(meta: &Meta) {
    meta.caught_up.send_replace(true);
}
