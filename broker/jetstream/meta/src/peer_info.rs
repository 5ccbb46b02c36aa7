//! The other members of a Raft group, as responses, advisories and monitoring list them.

use std::time::Duration;

use levee_protocol::api::PeerInfo;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::Group;

use crate::nodes::Nodes;
use crate::server::Server;

/// The nodes of a group, without this one. On a follower, only the leader is known to have everything.
#[must_use]
pub fn others(server: &Server, group: &Group) -> Vec<PeerInfo> {
    let followers = followers(&server.nodes, group);
    if !followers.is_empty() {
        return followers;
    }
    let status = group.status();
    let leader = group.leader_seen();
    let nodes = status.voters.union(&status.learners).filter(|node| **node != server.nodes.node());
    let mut others: Vec<PeerInfo> = nodes
        .map(|node| PeerInfo {
            name: server.nodes.name(*node),
            current: leader == Some(*node),
            offline: !server.nodes.peers().is_connected(*node),
            peer: peer_id(*node),
            ..PeerInfo::default()
        })
        .collect();
    others.sort_by(|a, b| a.name.cmp(&b.name));
    others
}

/// The nodes of a group, without this one. Only its leader knows.
#[must_use]
pub(crate) fn followers(nodes: &Nodes, group: &Group) -> Vec<PeerInfo> {
    let status = group.status();
    let mut voters = group.stable_voters();
    if group.id() == GroupId::META {
        // Its learners are not waiting to become voters.
        voters.extend(&status.learners);
    }
    let mut followers: Vec<PeerInfo> = status
        .replicas
        .iter()
        .filter(|follower| follower.node != nodes.node())
        .map(|follower| {
            let online = nodes.peers().is_connected(follower.node);
            PeerInfo {
                name: nodes.name(follower.node),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_seen_just_now_is_not_shown_as_never_seen() {
        assert_eq!(nanos_ago(Duration::ZERO), 1);
        assert_eq!(nanos_ago(Duration::from_millis(2)), 2_000_000);
    }
}
