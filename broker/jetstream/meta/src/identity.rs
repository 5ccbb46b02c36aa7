//! The names and settings of a node that are fixed for the life of the process.

use levee_protocol::api::ServerLimits;
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::NodeId;

/// The node row of the store that holds the [`NodeId`], in big-endian order.
pub const NODE_ID_ROW: &str = "node_id";

/// Settings that are fixed for the life of the process.
pub struct Identity {
    /// The node's id, from its store directory.
    pub node: NodeId,
    /// Its server name.
    pub name: String,
    /// Its server id.
    pub server_id: String,
    /// The cluster's name, or empty for a node that runs alone.
    pub cluster: String,
    /// The JetStream domain, or empty.
    pub domain: String,
    /// Where other nodes reach it, or empty.
    pub cluster_address: String,
    /// Bounds for streams and consumers that are created through it, as of the start. See `Server::server_limits`.
    pub limits: ServerLimits,
    /// Tags that stream placement can require, as of the start. See `Nodes::registration`.
    pub tags: Vec<String>,
    /// Prefix of the tags that must differ between a stream's replicas, or empty.
    pub unique_tag: String,
}

impl Identity {
    /// Whether a cluster name is configured. Only then can there be other nodes, and do responses list them.
    #[must_use]
    pub fn has_cluster_name(&self) -> bool {
        !self.cluster.is_empty()
    }

    /// How this node registers itself at the start.
    #[must_use]
    pub fn registration(&self) -> NodeRegistration {
        NodeRegistration {
            id: self.node,
            name: self.name.clone(),
            cluster_address: self.cluster_address.clone(),
            tags: self.tags.clone(),
            unique_tag: self.unique_tag.clone(),
        }
    }
}
