//! Bounds the entries in flight to a node, across all groups.
//!
//! A node that no quorum waits for would otherwise hold megabytes of every busy group in memory. Old entries, with which
//! it catches up, have a window of their own, so that new ones do not wait behind gigabytes. This is no rate limit: a
//! catch-up has to outrun the writes, and a quorum may be waiting for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use levee_protocol::ids::NodeId;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::types::{AppendRequest, Entry};

const OLD_BYTES: u32 = 16 << 20;
/// More than one group has in flight, so that a replica which is stuck does not stop the others.
const NEW_BYTES: u32 = 24 << 20;
/// The scale of a store that this much keeps busy.
const SCALE_PER_WINDOW: usize = 4;
/// A smaller request with new entries is not counted, so quiet groups never wait for busy ones.
const COUNTED_BYTES_MIN: usize = 32 << 10;
/// The bytes in flight that can keep a thin link busy for a noticeable time.
const BACKLOG_BYTES_MIN: usize = 512 << 10;

/// The windows of the other nodes.
#[derive(Debug)]
pub(crate) struct Windows {
    new_bytes: u32,
    /// By node, and by whether they are for old entries.
    open: Mutex<BTreeMap<(NodeId, bool), Arc<Semaphore>>>,
    delivered: AtomicU64,
}

impl Windows {
    /// For a node whose store has this scale. Its peers are taken to be alike.
    pub(crate) fn new(scale: usize) -> Self {
        let new_bytes = NEW_BYTES * scale.div_ceil(SCALE_PER_WINDOW) as u32;
        Self { new_bytes, open: Mutex::default(), delivered: AtomicU64::new(0) }
    }

    /// Waits for capacity. Entries are old once the leader has checkpointed them. The caller keeps the permit until the
    /// response arrives.
    pub(crate) async fn admit(
        &self,
        target: NodeId,
        request: &AppendRequest,
        checkpointed_next: u64,
    ) -> Option<OwnedSemaphorePermit> {
        let is_old = request.entries.last()?.log_id.index < checkpointed_next;
        let bytes: usize = request.entries.iter().map(payload_bytes).sum();
        if !is_old && bytes < COUNTED_BYTES_MIN {
            return None;
        }
        let size = if is_old { OLD_BYTES } else { self.new_bytes };
        let empty = || Arc::new(Semaphore::new(size as usize));
        let window = Arc::clone(self.open.lock().entry((target, is_old)).or_insert_with(empty));
        window.acquire_many_owned(u32::try_from(bytes).unwrap_or(size).min(size)).await.ok()
    }

    /// Records the response to an admitted request.
    pub(crate) fn on_response(&self, permit: &OwnedSemaphorePermit) {
        if permit.num_permits() >= COUNTED_BYTES_MIN {
            self.delivered.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// How many large requests have been answered. While that grows, this node's link may be thin, but it is not stuck.
    pub(crate) fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed)
    }

    /// Whether many bytes are in flight to a node.
    pub(crate) fn has_backlog(&self, target: NodeId) -> bool {
        let windows = self.open.lock();
        [(true, OLD_BYTES), (false, self.new_bytes)].into_iter().any(|(is_old, size)| {
            let window = windows.get(&(target, is_old));
            window.is_some_and(|window| window.available_permits() + BACKLOG_BYTES_MIN <= size as usize)
        })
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
    fn old_and_new_entries_have_a_window_each_and_small_new_ones_pass() {
        let windows = Windows::new(1);
        let admit = |node, index, bytes| {
            let payload = EntryPayload::Normal(Proposed::synced(INLINE, vec![0; bytes].into()));
            let log_id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }, index);
            let (vote, entries) = (Vote::new_committed(1, NodeId(1)), vec![Entry { log_id, payload }]);
            let request = AppendRequest { vote, prev_log_id: None, leader_commit: None, entries };
            windows.admit(NodeId(node), &request, 100).now_or_never()
        };

        let oversized = admit(2, 5, 20 << 20).flatten().unwrap();

        assert!(windows.has_backlog(NodeId(2)) && !windows.has_backlog(NodeId(3)));
        assert!(admit(2, 99, 1).is_none());
        assert!(admit(2, 100, 1).is_some() && admit(3, 99, 1).is_some());
        let _flood = admit(2, 100, 30 << 20).flatten().unwrap();
        assert!(admit(2, 100, 1 << 20).is_none() && admit(2, 100, 1).is_some());
        drop(oversized);
        assert!(admit(2, 99, 1).is_some());
    }
}
