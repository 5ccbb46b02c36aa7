//! Gossip: each node sends its peers the nodes that it is connected to, so all nodes find each other from any one route.

use std::sync::Arc;

use levee_protocol::ids::NodeId;
use levee_router::peer_frames;
use levee_router::peer_queue::Link;
use prost::Message as _;

use crate::Peers;
use crate::proto::{Identity, KnownNode};

impl Peers {
    /// Sends the current identity and known nodes to peers.
    pub(crate) fn send_identity(&self, to: impl Fn(NodeId) -> bool) {
        let _in_order = self.gossiping.lock();
        let record = self.identity().encode_to_vec();
        let links: Vec<Arc<Link>> = {
            let state = self.state.lock();
            let peers = state.peers.iter().filter(|(node, _)| to(**node));
            peers.map(|(_, peer)| Arc::clone(&peer.link)).collect()
        };
        for link in links {
            // One that is not connected gets it when it is.
            let _ = link.push(peer_frames::IDENTITY, &[&record]);
        }
    }

    /// This node's identity, with its known nodes.
    pub(crate) fn identity(&self) -> Identity {
        let mut identity = self.own.lock().clone();
        identity.known = self
            .state
            .lock()
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_up)
            .map(|(node, peer)| KnownNode { node: node.0, cluster_address: peer.address.clone() })
            .collect();
        identity
    }

    /// Dials gossiped nodes, and the peer itself, unless a link exists.
    pub(crate) fn dial_discovered(&self, known: impl IntoIterator<Item = (NodeId, String)>) {
        for (node, address) in known {
            if node == self.node
                || address.is_empty()
                || self.link(node).is_some_and(|link| link.is_connected())
            {
                continue;
            }
            if self.state.lock().dialed.insert(address.clone()) {
                self.spawn_dial(address);
            }
        }
    }
}
