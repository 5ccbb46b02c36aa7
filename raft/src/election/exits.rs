//! Nodes whose process was seen to end. Tracked per node, because one dead process ends the leadership of
//! many groups.

use std::collections::HashMap;
use std::time::Duration;

use levee_protocol::ids::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Nodes whose process this node itself saw end, until they make contact again.
///
/// An exit only lets elections skip the wait for a leader's lease. It never decides who leads: that takes
/// a quorum of votes, and reads confirm leadership with a quorum.
#[derive(Debug, Default)]
pub(crate) struct Exits {
    nodes: Mutex<HashMap<NodeId, Instant>>,
    changed: Notify,
    /// Holds a permit for the election task, which may be busy.
    added: Notify,
}

/// How long frames from a process may still arrive after it has ended.
const LATE: Duration = Duration::from_millis(100);
/// Exits are forgotten after this long, because elections have happened by timeout by then.
const EXPIRE_AFTER: Duration = Duration::from_secs(10);

impl Exits {
    pub(crate) fn add(&self, node: NodeId) {
        self.nodes.lock().insert(node, Instant::now());
        self.changed.notify_waiters();
        self.added.notify_one();
    }

    pub(crate) fn clear(&self, node: NodeId) {
        self.nodes.lock().remove(&node);
    }

    /// Records contact with the node. Frames that were in flight when its process ended arrive shortly after
    /// the exit and do not clear it.
    pub(crate) fn record_contact(&self, node: NodeId) {
        let mut nodes = self.nodes.lock();
        if nodes.get(&node).is_some_and(|since| since.elapsed() > LATE) {
            nodes.remove(&node);
        }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.nodes.lock().get(&node).is_some_and(|since| since.elapsed() < EXPIRE_AFTER)
    }

    pub(crate) fn any(&self) -> bool {
        self.nodes.lock().values().any(|since| since.elapsed() < EXPIRE_AFTER)
    }

    /// Waits until a node has exited since the last call. For a single caller.
    pub(crate) async fn added(&self) {
        self.added.notified().await;
    }

    /// Waits up to `limit` for this node to confirm a peer's report that `node` has died.
    pub(crate) async fn wait_for(&self, node: NodeId, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            let changed = self.changed.notified();
            if self.contains(node) {
                return true;
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return self.contains(node);
            }
        }
    }
}
