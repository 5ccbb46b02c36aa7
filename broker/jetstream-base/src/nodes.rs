//! This node's view of the cluster's nodes. It combines the registrations in the meta state with the
//! connections that are up now.

use std::sync::Arc;

use levee_cluster::Peers;
use levee_protocol::ids::NodeId;

use crate::identity::Identity;
use crate::meta::Meta;
use crate::meta::bootstrap::{Bootstrap, Membership, MembershipAdvert};

/// The nodes of the cluster, this one included.
pub struct Nodes {
    identity: Identity,
    peers: Arc<Peers>,
    meta: Arc<Meta>,
    bootstrap: Arc<Bootstrap>,
}

impl Nodes {
    /// The view of the node with this `identity`.
    #[must_use]
    pub fn new(identity: Identity, peers: Arc<Peers>, meta: Arc<Meta>, bootstrap: Arc<Bootstrap>) -> Self {
        Self { identity, peers, meta, bootstrap }
    }

    /// The node's fixed settings.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.identity.node
    }

    /// The JetStream domain, or empty.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.identity.domain
    }

    /// The other nodes.
    #[must_use]
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The meta state.
    #[must_use]
    pub fn meta(&self) -> &Arc<Meta> {
        &self.meta
    }

    /// The record of this node's membership.
    #[must_use]
    pub fn bootstrap(&self) -> &Bootstrap {
        &self.bootstrap
    }

    /// Whether `node` is this node or a connected peer.
    #[must_use]
    pub fn is_connected(&self, node: NodeId) -> bool {
        node == self.identity.node || self.peers.is_connected(node)
    }

    /// The server name of a node, as far as it is known.
    #[must_use]
    pub fn name(&self, node: NodeId) -> String {
        self.meta
            .read(|machine| machine.node(node).map(|known| known.name.clone()))
            .unwrap_or_else(|| node.to_string())
    }

    /// Nodes that can hold replicas now: this one and the connected ones that the meta state knows.
    #[must_use]
    pub fn alive(&self) -> Vec<NodeId> {
        let mut alive: Vec<NodeId> = self
            .meta
            .read(|machine| machine.nodes().map(|node| node.id).collect::<Vec<_>>())
            .into_iter()
            .filter(|node| self.is_connected(*node))
            .collect();
        alive.sort_unstable();
        alive
    }

    /// The members of the cluster that are not among `online`.
    pub fn members_except(&self, online: &[NodeId]) -> Vec<NodeId> {
        self.meta
            .read(|machine| machine.nodes().map(|node| node.id).filter(|id| !online.contains(id)).collect())
    }

    /// Nodes that can serve replica data now: this one and all connected ones, including removed nodes that
    /// still hold data.
    #[must_use]
    pub fn reachable(&self) -> Vec<NodeId> {
        let others = self.peers.peers().into_iter().filter(|peer| peer.jetstream).map(|peer| peer.node);
        let mut nodes: Vec<NodeId> = others.chain([self.identity.node]).collect();
        nodes.sort_unstable();
        nodes
    }

    /// The cluster this node is bound to, if it is yet.
    #[must_use]
    pub fn cluster_uid(&self) -> Option<String> {
        self.bootstrap.membership().uid().map(str::to_owned)
    }

    /// The cluster membership recorded in the store directory.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.bootstrap.membership()
    }

    /// Advertises this node's membership to all peers after it changed.
    pub fn advertise_membership(&self) {
        let advert = MembershipAdvert {
            uid: self.cluster_uid(),
            tags: self.identity.tags.clone(),
            unique_tag: self.identity.unique_tag.clone(),
        };
        if let Some(uid) = &advert.uid {
            self.peers.set_cluster_uid(uid);
        }
        self.peers.set_meta(advert.encode());
    }
}
