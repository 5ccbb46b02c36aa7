//! The members, leader and connectivity of a stream or other group, as reported in responses, advisories and
//! monitoring.

use levee_meta::Identity;
use levee_meta::nodes::Nodes;
pub use levee_meta::peer_info::{others, peer_id};
use levee_meta::server::Server;
use levee_protocol::api::{ClusterInfo, DesiredCluster, DesiredOrigin, DesiredPeer};
use levee_protocol::command::meta::{Move, StreamAssignment};
use levee_protocol::ids::NodeId;

use crate::stream::Replica;

/// The leader and followers; only the leader on a standalone node.
#[must_use]
pub fn cluster_or_leader(server: &Server, replica: &Replica) -> ClusterInfo {
    cluster_info(server, replica).unwrap_or_else(|| this_node_leads(server.nodes.identity()))
}

/// The cluster info of any stream on a standalone node.
#[must_use]
pub fn this_node_leads(identity: &Identity) -> ClusterInfo {
    ClusterInfo { leader: identity.name.clone(), ..ClusterInfo::default() }
}

/// The leader and followers as this replica sees them. `None` on a standalone node.
#[must_use]
pub fn cluster_info(server: &Server, replica: &Replica) -> Option<ClusterInfo> {
    let name = &server.nodes.identity().cluster;
    if !server.nodes.identity().has_cluster_name() {
        return None;
    }
    let leader = match replica.leader() {
        Some(_) => server.nodes.identity().name.clone(),
        None => replica.group().leader_seen().map(|node| server.nodes.name(node)).unwrap_or_default(),
    };
    let mut cluster = ClusterInfo { name: name.clone(), leader, ..ClusterInfo::default() };
    let assignment = replica.assignment();
    cluster.desired = assignment.moving.as_ref().map(|moving| desired(&server.nodes, &assignment, moving));
    let status = replica.group().status();
    if status.voters.len() > 1 || cluster.desired.is_some() {
        cluster.raft_group = format!("S-R{}-{}", status.voters.len(), replica.group_id());
        cluster.leader_since = replica.leader().map(|leader| leader.since());
        // The account in which nats-server replicates; clients expect these fields.
        cluster.system_account = true;
        server.accounts().system().as_str().clone_into(&mut cluster.traffic_account);
        cluster.replicas = others(server, replica.group());
    }
    Some(cluster)
}

/// The target and origin of a stream's move.
fn desired(nodes: &Nodes, assignment: &StreamAssignment, moving: &Move) -> DesiredCluster {
    let peer = |node: &NodeId| DesiredPeer { name: nodes.name(*node), peer: peer_id(*node) };
    DesiredCluster {
        created: moving.since,
        name: nodes.identity().cluster.clone(),
        replicas: assignment.replicas.iter().map(peer).collect(),
        origin: moving.origin.as_ref().map(|origin| DesiredOrigin {
            replicas: origin.num_replicas,
            placement: origin.placement.clone(),
            ..DesiredOrigin::default()
        }),
        ..DesiredCluster::default()
    }
}

/// Whether any node that could lead the stream is connected.
#[must_use]
pub fn may_be_led(nodes: &Nodes, stream: &StreamAssignment) -> bool {
    holders(stream).any(|node| nodes.is_connected(*node))
}

/// Whether a quorum of the stream's nodes is connected.
#[must_use]
pub fn has_quorum(nodes: &Nodes, stream: &StreamAssignment) -> bool {
    let voters = voters(stream);
    let here = voters.iter().filter(|node| nodes.is_connected(**node)).count();
    2 * here > voters.len()
}

/// The nodes that form the stream's quorum, as far as the meta state knows.
#[must_use]
pub fn voters(stream: &StreamAssignment) -> &[NodeId] {
    match &stream.moving {
        Some(moving) if !moving.held_by.is_empty() => &moving.held_by,
        _ => &stream.replicas,
    }
}

/// The nodes that have its messages, or will.
pub fn holders(stream: &StreamAssignment) -> impl Iterator<Item = &NodeId> {
    stream.replicas.iter().chain(stream.moving.iter().flat_map(|moving| &moving.held_by))
}
