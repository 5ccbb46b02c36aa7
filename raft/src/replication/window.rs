//! Bounds the old entries in flight to a node that catches up from the log, across all groups.
//!
//! They share a connection and the node's disk queue with new entries and heartbeats, which must not wait
//! behind gigabytes. This is no rate limit: a catch-up has to outrun the writes, and a quorum may be waiting
//! for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use levee_protocol::ids::NodeId;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::types::{AppendRequest, Entry};

const WINDOW_BYTES: u32 = 16 << 20;

/// The window of each other node.
#[derive(Debug, Default)]
pub(crate) struct CatchUpWindows(Mutex<BTreeMap<NodeId, Arc<Semaphore>>>);

impl CatchUpWindows {
    /// Waits for capacity if the request holds only entries that the leader has checkpointed. The caller keeps
    /// the permit until the response arrives.
    pub(crate) async fn admit(
        &self,
        target: NodeId,
        request: &AppendRequest,
        checkpointed_next: u64,
    ) -> Option<OwnedSemaphorePermit> {
        if request.entries.last()?.log_id.index >= checkpointed_next {
            return None;
        }
        let bytes: usize = request.entries.iter().map(payload_bytes).sum();
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(WINDOW_BYTES);
        self.of(target).acquire_many_owned(bytes).await.ok()
    }

    fn of(&self, target: NodeId) -> Arc<Semaphore> {
        let mut windows = self.0.lock();
        Arc::clone(windows.entry(target).or_insert_with(|| Arc::new(Semaphore::new(WINDOW_BYTES as usize))))
    }
}

fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposed) => proposed.payload.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use levee_storage::kind::INLINE;

    use super::*;
    use crate::types::{LeaderId, LogId, Proposed, Vote};

    #[test]
    fn old_entries_wait_for_their_node_s_window_and_new_ones_do_not() {
        let windows = CatchUpWindows::default();
        let admit = |node, index, bytes| {
            let payload = EntryPayload::Normal(Proposed { kind: INLINE, payload: vec![0; bytes].into() });
            let log_id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index);
            let (vote, entries) = (Vote::new_committed(1, NodeId(1)), vec![Entry { log_id, payload }]);
            let request = AppendRequest { vote, prev_log_id: None, leader_commit: None, entries };
            windows.admit(NodeId(node), &request, 100).now_or_never()
        };

        let oversized = admit(2, 5, 20 << 20).flatten().unwrap();

        assert!(admit(2, 99, 1).is_none());
        assert!(admit(2, 100, 1).is_some() && admit(3, 99, 1).is_some());
        drop(oversized);
        assert!(admit(2, 99, 1).is_some());
    }
}
