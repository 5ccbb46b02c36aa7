//! Raft metrics, recorded per proposal or per event and never per message. The broker describes them.

use metrics::{counter, gauge, histogram};
use tokio::time::Instant;

/// A proposal of this node was committed and applied.
pub(crate) fn committed(proposed_at: Instant) {
    histogram!("levee_raft_commit_seconds").record(proposed_at.elapsed().as_secs_f64());
}

/// A proposal of this node was rejected, or its outcome is unknown.
pub(crate) fn proposals_failed(count: usize) {
    counter!("levee_raft_proposals_failed_total").increment(count as u64);
}

/// A replica on this node saw a new term.
pub(crate) fn election() {
    counter!("levee_raft_elections_total").increment(1);
}

/// A quiesced replica resumes.
pub(crate) fn resumed() {
    counter!("levee_raft_resumes_total").increment(1);
}

/// The bytes of log that this node keeps for members that lack them.
pub(crate) fn log_held(bytes: u64) {
    gauge!("levee_raft_catch_up_log_bytes").set(bytes as f64);
}

/// A chunk of a snapshot has arrived.
pub(crate) fn snapshot_received(bytes: u64) {
    counter!("levee_raft_snapshot_received_bytes_total").increment(bytes);
}

/// Parts of a snapshot were found on this node's disk.
pub(crate) fn snapshot_reused(bytes: u64) {
    counter!("levee_raft_snapshot_reused_bytes_total").increment(bytes);
}
