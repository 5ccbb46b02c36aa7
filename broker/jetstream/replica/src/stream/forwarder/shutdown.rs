//! An orderly stop that loses no publish: the node settles its own batches, and its peers settle those they sent to it,
//! before the links close.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join, join_all};
use levee_cluster::calls::Call;
use levee_cluster::rpc::Rpc;
use levee_protocol::ids::NodeId;
use levee_runtime::clock;

use crate::stream::forward::pending::Pending;
use crate::stream::forwarder::{Forwarder, STALLED_POLL_INTERVAL};

/// How long a stop waits for publishes to settle.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Announces that the caller stops. The response means that no publishes or acks are in flight to it.
struct StoppingRpc;

impl Rpc for StoppingRpc {
    const CALL: Call = Call::Stopping;
    type Request = ();
    type Response = ();
}

impl Forwarder {
    /// Stops reading from clients that publish, and returns when no batch is pending here or in flight to this node.
    /// Called after leadership is handed over.
    pub async fn drain(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let peers: Vec<NodeId> = self.peers.peers().into_iter().map(|peer| peer.node).collect();
        peers.iter().for_each(|node| self.peers.expect_disconnect(*node));
        let calls = peers.into_iter().map(|node| self.peers.call(node, StoppingRpc, (), DRAIN_TIMEOUT));
        join(join_all(calls), self.wait_until_all(Pending::is_empty)).await;
    }

    pub(super) fn register_stopping_rpc(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        self.peers.on_call(StoppingRpc, move |node, ()| {
            let forwarder = weak.upgrade();
            async move {
                if let Some(forwarder) = forwarder {
                    forwarder.peer_stops(node).await;
                }
            }
        });
    }

    /// Answers a peer's [`StoppingRpc`]. From now on publishes and acks for streams that it still leads are held.
    async fn peer_stops(&self, node: NodeId) {
        self.peers.mark_stopping(node);
        if self.peers.connection(node).is_some() {
            self.wait_until_all(|pending| pending.in_flight_to().is_none_or(|to| to.node != node)).await;
        }
    }

    async fn wait_until_all(&self, is_done: impl Fn(&Pending) -> bool) {
        let deadline = clock::monotonic() + DRAIN_TIMEOUT;
        while !self.active().iter().all(|(_, stream)| is_done(&stream.pending.lock()))
            && clock::monotonic() < deadline
        {
            tokio::time::sleep(STALLED_POLL_INTERVAL).await;
        }
    }
}
