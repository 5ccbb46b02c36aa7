//! This node's view of the cluster's nodes. It combines the registrations in the meta state with the
//! connections that are up now.

use std::sync::Arc;
use std::time::Duration;

use levee_cluster::Peers;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::{NodeId, REMOVED_SERVER};
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Meta;
use crate::bootstrap::{Bootstrap, Membership, MembershipAdvert};
use crate::identity::Identity;

/// The meta leader repeats a refusal much more often than this, for as long as it has a cause.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(30);

/// The nodes of the cluster, this one included.
pub struct Nodes {
    identity: Identity,
    peers: Arc<Peers>,
    meta: Arc<Meta>,
    bootstrap: Arc<Bootstrap>,
    /// Held while they are advertised, so that an older advertisement never follows a newer one.
    tags: Mutex<Vec<String>>,
    /// Why the meta leader last refused this node, and when.
    join_refusal: Mutex<Option<(String, Instant)>>,
}

impl Nodes {
    /// The view of the node with this `identity`.
    #[must_use]
    pub fn new(identity: Identity, peers: Arc<Peers>, meta: Arc<Meta>, bootstrap: Arc<Bootstrap>) -> Self {
        let tags = Mutex::new(identity.tags.clone());
        Self { identity, peers, meta, bootstrap, tags, join_refusal: Mutex::default() }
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
        // A removed node is no longer registered, but runs until it has transferred its replicas.
        self.meta
            .read(|machine| machine.node(node).map(|known| known.name.clone()))
            .or_else(|| (node == self.node()).then(|| self.identity.name.clone()))
            .or_else(|| self.peers.peers().into_iter().find(|peer| peer.node == node).map(|peer| peer.name))
            .or_else(|| {
                self.meta.read(|machine| machine.was_removed(node)).then(|| REMOVED_SERVER.to_owned())
            })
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

    /// The servers that can hold replicas, including those that are down or still joining.
    #[must_use]
    pub fn cluster_size(&self) -> usize {
        self.meta.read(|machine| machine.nodes().count()).max(self.reachable().len())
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

    /// How this node registers itself, with its current tags.
    #[must_use]
    pub fn registration(&self) -> NodeRegistration {
        NodeRegistration { tags: self.tags.lock().clone(), ..self.identity.registration() }
    }

    /// Changes this node's tags. The meta leader registers them shortly after.
    pub fn set_tags(&self, tags: &[String]) {
        let before = std::mem::replace(&mut *self.tags.lock(), tags.to_vec());
        if before != tags {
            self.advertise_membership();
        }
    }

    /// Records why the meta leader refuses this node. Returns whether the reason is new.
    pub fn record_join_refusal(&self, reason: &str) -> bool {
        let before = self.join_refusal.lock().replace((reason.to_owned(), clock::monotonic()));
        before.is_none_or(|(before, _)| before != reason)
    }

    /// Why the meta leader refuses this node, if it still does.
    #[must_use]
    pub fn join_refusal(&self) -> Option<String> {
        let (reason, _) =
            self.join_refusal.lock().clone().filter(|(_, at)| at.elapsed() < REFUSAL_LIFETIME)?;
        let has_name = |node: &NodeRegistration| node.name == self.identity.name;
        (!self.meta.read(|machine| machine.node(self.node()).is_some_and(has_name))).then_some(reason)
    }

    /// Advertises this node's membership to all peers after it changed.
    pub fn advertise_membership(&self) {
        let tags = self.tags.lock();
        let advert = MembershipAdvert {
            uid: self.cluster_uid(),
            tags: tags.clone(),
            unique_tag: self.identity.unique_tag.clone(),
        };
        if let Some(uid) = &advert.uid {
            self.peers.set_cluster_uid(uid);
        }
        self.peers.set_meta(advert.encode());
    }
}
