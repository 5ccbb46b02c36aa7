//! The members, leader and connectivity of a stream or other group, as reported in responses, advisories and
//! monitoring.

use std::time::Duration;

use levee_protocol::api::{ClusterInfo, DesiredCluster, DesiredOrigin, DesiredPeer, PeerInfo};
use levee_protocol::command::meta::{Move, StreamAssignment};
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::Group;

use crate::Identity;
use crate::JetStream;
use crate::stream::Replica;

/// The leader and followers; only the leader on a standalone node.
#[must_use]
pub fn cluster_or_leader(jetstream: &JetStream, replica: &Replica) -> ClusterInfo {
    cluster_info(jetstream, replica).unwrap_or_else(|| this_node_leads(jetstream.identity()))
}

/// The cluster info of any stream on a standalone node.
#[must_use]
pub fn this_node_leads(identity: &Identity) -> ClusterInfo {
    ClusterInfo { leader: identity.name.clone(), ..ClusterInfo::default() }
}

/// The leader and followers as this replica sees them. `None` on a standalone node.
#[must_use]
pub fn cluster_info(jetstream: &JetStream, replica: &Replica) -> Option<ClusterInfo> {
    let name = &jetstream.identity().cluster;
    if !jetstream.identity().has_cluster_name() {
        return None;
    }
    let leader = match replica.leader() {
        Some(_) => jetstream.identity().name.clone(),
        None => replica.group().leader_seen().map(|node| jetstream.nodes().name(node)).unwrap_or_default(),
    };
    let mut cluster = ClusterInfo { name: name.clone(), leader, ..ClusterInfo::default() };
    let assignment = replica.assignment();
    cluster.desired = assignment.moving.as_ref().map(|moving| desired(jetstream, &assignment, moving));
    let status = replica.group().status();
    if status.voters.len() > 1 || cluster.desired.is_some() {
        cluster.raft_group = format!("S-R{}-{}", status.voters.len(), replica.group_id());
        cluster.leader_since = replica.leader().map(|leader| leader.since());
        // The account in which nats-server replicates; clients expect these fields.
        cluster.system_account = true;
        jetstream.accounts().system().as_str().clone_into(&mut cluster.traffic_account);
        cluster.replicas = others(jetstream, replica.group());
    }
    Some(cluster)
}

/// The target and origin of a stream's move.
fn desired(jetstream: &JetStream, assignment: &StreamAssignment, moving: &Move) -> DesiredCluster {
    let peer = |node: &NodeId| DesiredPeer { name: jetstream.nodes().name(*node), peer: peer_id(*node) };
    DesiredCluster {
        created: moving.since,
        name: jetstream.identity().cluster.clone(),
        replicas: assignment.replicas.iter().map(peer).collect(),
        origin: moving.origin.as_ref().map(|origin| DesiredOrigin {
            replicas: origin.num_replicas,
            placement: origin.placement.clone(),
            ..DesiredOrigin::default()
        }),
        ..DesiredCluster::default()
    }
}

/// The nodes of a group, without this one. On a follower, only the leader is known to have everything.
#[must_use]
pub fn others(jetstream: &JetStream, group: &Group) -> Vec<PeerInfo> {
    let followers = followers(jetstream, group);
    if !followers.is_empty() {
        return followers;
    }
    let status = group.status();
    let leader = group.leader_seen();
    let nodes = status.voters.union(&status.learners).filter(|node| **node != jetstream.node());
    let mut others: Vec<PeerInfo> = nodes
        .map(|node| PeerInfo {
            name: jetstream.nodes().name(*node),
            current: leader == Some(*node),
            offline: !jetstream.peers().is_connected(*node),
            peer: peer_id(*node),
            ..PeerInfo::default()
        })
        .collect();
    others.sort_by(|a, b| a.name.cmp(&b.name));
    others
}

/// The nodes of a group, without this one. Only its leader knows.
#[must_use]
pub fn followers(jetstream: &JetStream, group: &Group) -> Vec<PeerInfo> {
    let status = group.status();
    let mut voters = group.stable_voters();
    if group.id() == GroupId::META {
        // Its learners are not waiting to become voters.
        voters.extend(&status.learners);
    }
    let mut followers: Vec<PeerInfo> = status
        .replicas
        .iter()
        .filter(|follower| follower.node != jetstream.node())
        .map(|follower| {
            let online = jetstream.peers().is_connected(follower.node);
            PeerInfo {
                name: jetstream.nodes().name(follower.node),
                // A caught-up learner cannot replace a voter yet.
                current: online && voters.contains(&follower.node) && follower.matched >= status.committed,
                offline: !online,
                active: follower.since_contact.map_or(0, nanos_ago),
                lag: follower.lag,
                peer: peer_id(follower.node),
                pending: false,
            }
        })
        .collect();
    followers.sort_by(|a, b| a.name.cmp(&b.name));
    followers
}

/// Time since the last contact, at least 1: clients read 0 as never.
fn nanos_ago(silence: Duration) -> i64 {
    i64::try_from(silence.as_nanos()).unwrap_or(i64::MAX).max(1)
}

/// The short id of a node that peer lists show.
#[must_use]
pub fn peer_id(node: NodeId) -> String {
    node.to_string()[..8].to_owned()
}

/// Whether any node that could lead the stream is connected.
#[must_use]
pub fn may_be_led(jetstream: &JetStream, stream: &StreamAssignment) -> bool {
    holders(stream).any(|node| jetstream.nodes().is_connected(*node))
}

/// Whether a quorum of the stream's nodes is connected.
#[must_use]
pub fn has_quorum(jetstream: &JetStream, stream: &StreamAssignment) -> bool {
    let voters = match &stream.moving {
        Some(moving) if !moving.held_by.is_empty() => &moving.held_by,
        _ => &stream.replicas,
    };
    let here = voters.iter().filter(|node| jetstream.nodes().is_connected(**node)).count();
    2 * here > voters.len()
}

/// The nodes that have its messages, or will.
pub fn holders(stream: &StreamAssignment) -> impl Iterator<Item = &NodeId> {
    stream.replicas.iter().chain(stream.moving.iter().flat_map(|moving| &moving.held_by))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_seen_just_now_is_not_shown_as_never_seen() {
        assert_eq!(nanos_ago(Duration::ZERO), 1);
        assert_eq!(nanos_ago(Duration::from_millis(2)), 2_000_000);
    }
}
