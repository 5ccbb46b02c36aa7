//! A voter's own judgment of its leader, which decides whether it campaigns and how it answers a pre-vote.

use std::sync::Arc;

use levee_protocol::ids::NodeId;

use crate::election::exits::Exits;
use crate::group::GroupCore;
use crate::group::registry::Groups;

impl Groups {
    /// Whether a node that shares a group with this one has been silent for the failure timeout, or is behind a broken link.
    /// Frames may still arrive over a link that is broken in one direction.
    #[must_use]
    pub fn has_failed(&self, node: NodeId) -> bool {
        self.peers.has_failed(node)
            || self.health(self.node()).is_some_and(|own| own.broken_links.contains(&node))
    }
}

impl GroupCore {
    /// Whether this node has evidence of its own that `leader` no longer leads in `raft_term`.
    fn has_lost(&self, leader: NodeId, raft_term: u64, exits: &Exits) -> bool {
        self.is_down(leader, exits) || self.election().is_leader_lost(raft_term)
    }

    /// Whether a node is unresponsive, or its process was seen to end.
    pub(super) fn is_down(&self, node: NodeId, exits: &Exits) -> bool {
        self.peers.has_failed(node) || exits.contains(node)
    }

    /// Whether this voter refuses a pre-vote because its leader is in contact. openraft's lease is not enough: once released
    /// it stays released for the term, so two voters' mistakes, hours apart, would replace a healthy leader.
    ///
    /// Voters notice a failure up to a heartbeat apart. One that is about to notice it waits for that, so that the first
    /// candidate can win.
    pub(crate) async fn defends_leader(self: &Arc<Self>, exits: &Exits) -> bool {
        let other_leader = || {
            let seen = *self.leadership.borrow();
            seen.leader.filter(|leader| *leader != self.node).map(|leader| (leader, seen.raft_term))
        };
        let Some((leader, raft_term)) = other_leader() else { return false };
        let left = self.peers.until_failed(leader);
        if left <= self.config.heartbeat * 2 && !self.has_lost(leader, raft_term, exits) {
            tokio::time::sleep(left).await;
        }
        let Some((leader, raft_term)) = other_leader() else { return false };
        if self.has_lost(leader, raft_term, exits) || !self.election().has_heard_leader() {
            self.release_leader_lease();
            return false;
        }
        self.has_leader_contact()
    }
}
