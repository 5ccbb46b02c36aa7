//! Waits for the links to return after this process has stood still (broker/design/routing.md).

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_protocol::ids::NodeId;
use levee_router::pause_gate::PauseGate;
use levee_runtime::clock;

use crate::Peers;
use crate::round_trip::Echo;

/// Both sides dial again within this time. A peer may also have died meanwhile, and then all clients wait this long.
const WAIT_MAX: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// A call can also fail without an event, as when the peer has too many.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Peers {
    /// Keeps the router's [`PauseGate`] open while this node runs. After a pause, it opens the gate when the peers have responded
    /// again, or have had their time. Dropping the future opens it for good.
    pub async fn watch_for_pauses(self: Arc<Self>) {
        let gate = OpenOnDrop(self.router.pause_gate());
        // No peer closes a link after a shorter pause.
        let harmless = (self.timeouts.ping / 2).as_nanos() as u64;
        let mut responsive = Vec::new();
        loop {
            let mut now = clock::uptime();
            if gate.0.is_closed_at(now) && !responsive.is_empty() {
                tracing::warn!(
                    "this server was paused; its clients wait until the other servers have responded"
                );
                let responses = join_all(responsive.iter().map(|node| self.wait_for_response(*node)));
                let _ = tokio::time::timeout(WAIT_MAX, responses).await;
                now = clock::uptime();
            }
            responsive = self.responsive_peers();
            gate.0.open_until(now + harmless);
            tokio::time::sleep(RENEWAL_INTERVAL).await;
        }
    }

    fn responsive_peers(&self) -> Vec<NodeId> {
        let state = self.state.lock();
        let responsive = state.peers.iter().filter(|(_, peer)| peer.is_up && peer.link.is_responsive());
        responsive.map(|(node, _)| *node).collect()
    }

    /// A response proves that both streams work, and it follows the peer's interest.
    async fn wait_for_response(&self, node: NodeId) {
        let mut events = self.events();
        while self.call(node, Echo, (), WAIT_MAX).await.is_err() {
            let _ = tokio::time::timeout(RETRY_INTERVAL, events.recv()).await;
        }
    }
}

struct OpenOnDrop<'a>(&'a PauseGate);

impl Drop for OpenOnDrop<'_> {
    fn drop(&mut self) {
        self.0.open_until(u64::MAX);
    }
}
