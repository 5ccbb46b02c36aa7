//! Identifies the current pair of streams to a peer, for senders that must know whether frames may have been lost.

use levee_protocol::ids::NodeId;

use crate::{Peer, Peers};

/// The two streams between this node and a peer. While it stays the same, frames that were queued in either direction
/// arrive in order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Connection {
    incoming: u64,
    outgoing: u64,
}

impl Peers {
    /// The connection to a peer that is up.
    pub fn connection(&self, node: NodeId) -> Option<Connection> {
        self.state.lock().peers.get(&node)?.connection()
    }

    /// The connection to a peer that is up and has not announced its stop.
    pub fn lasting_connection(&self, node: NodeId) -> Option<Connection> {
        let state = self.state.lock();
        let peer = state.peers.get(&node)?;
        peer.connection().filter(|connection| peer.stops_on != Some(*connection))
    }

    /// Records that a peer has announced its stop. That ends with the current connection.
    pub fn mark_stopping(&self, node: NodeId) {
        if let Some(peer) = self.state.lock().peers.get_mut(&node) {
            peer.stops_on = peer.connection();
            peer.expects_disconnect = true;
        }
    }

    /// The connection to a peer is about to end because one side stops in order, which is not worth a warning.
    pub fn expect_disconnect(&self, node: NodeId) {
        if let Some(peer) = self.state.lock().peers.get_mut(&node) {
            peer.expects_disconnect = true;
        }
    }

    /// Whether a peer is disconnected because of an orderly stop.
    pub fn has_stopped(&self, node: NodeId) -> bool {
        self.state.lock().peers.get(&node).is_some_and(|peer| peer.has_stopped)
    }
}

impl Peer {
    fn connection(&self) -> Option<Connection> {
        self.is_up.then(|| Connection { incoming: self.incoming, outgoing: self.link.connection() })
    }
}
