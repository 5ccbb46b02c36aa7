//! Which of openraft's log lines the server should leave out.

/// The modules whose errors only say that their group has stopped. That is normal when a group closes or quiesces, and
/// a group that fails logs the cause itself. An interrupted membership change returns its error to the caller.
const STOPPED_GROUP_TARGETS: [&str; 7] = [
    "openraft::core::sm::handle",
    "openraft::replication::snapshot_transmitter",
    "openraft::raft",
    "openraft::raft::api::management",
    "openraft::core::heartbeat::worker",
    "openraft::raft::raft_inner",
    "openraft::raft::stream_append",
];

/// Whether the errors of this `tracing` target are of interest only when debugging.
#[must_use]
pub fn is_debug_only_target(target: &str) -> bool {
    STOPPED_GROUP_TARGETS.contains(&target)
}
