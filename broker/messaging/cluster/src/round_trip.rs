//! The round-trip time to each peer, including the queues of both links.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_protocol::ids::NodeId;
use levee_runtime::clock;

use crate::Peers;
use crate::calls::Call;
use crate::rpc::Rpc;

const INTERVAL: Duration = Duration::from_secs(10);
/// A peer that takes longer keeps its last measurement.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Echo;

impl Rpc for Echo {
    const CALL: Call = Call::Echo;
    type Request = ();
    type Response = ();
}

impl Peers {
    /// The last measured round trip to a peer. `None` before the first.
    #[must_use]
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.state.lock().peers.get(&node)?.round_trip
    }

    /// A short timeout for a call, extended so that a distant peer can meet it too.
    #[must_use]
    pub fn timeout_for(&self, node: NodeId, nearby: Duration) -> Duration {
        // The round trip varies, and the last measurement may have been a low one.
        nearby + TIMEOUT.min(2 * self.round_trip(node).unwrap_or_default())
    }

    /// Answers peers' measurements from now on. The future measures periodically and after each change of a peer,
    /// until it is dropped.
    pub fn measure_round_trips(self: &Arc<Self>) -> impl Future<Output = ()> + use<> {
        self.on_call(Echo, |_, ()| async {});
        let (peers, mut events) = (Arc::clone(self), self.events());
        async move {
            loop {
                join_all(peers.peers().iter().map(|peer| peers.measure_round_trip(peer.node))).await;
                let _ = tokio::time::timeout(INTERVAL, events.recv()).await;
            }
        }
    }

    /// Waits until every peer has processed what this node has sent so far, which includes its interest. A peer that is
    /// gone, or does not answer in time, is left out.
    pub async fn flush(&self, timeout: Duration) {
        let mut nodes: Vec<NodeId> = self.state.lock().peers.keys().copied().collect();
        nodes.retain(|node| self.is_connected(*node));
        join_all(nodes.into_iter().map(|node| self.call(node, Echo, (), timeout))).await;
    }

    async fn measure_round_trip(&self, node: NodeId) {
        let started = clock::ticks();
        if self.call(node, Echo, (), TIMEOUT).await.is_ok()
            && let Some(peer) = self.state.lock().peers.get_mut(&node)
        {
            peer.round_trip = Some(clock::since(started));
        }
    }
}
