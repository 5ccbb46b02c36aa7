//! Leader announcements, which keep every node's [`Directory`](levee_meta::directory::Directory) current. A leader
//! announces itself when it is ready to serve, and to each peer that connects.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use levee_cluster::Peers;
use levee_cluster::kinds::Forward;
use levee_meta::directory::FenceState;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::Leadership;

use crate::stream::{Replica, StreamHost};

impl StreamHost {
    /// Handles a leadership change of a local replica.
    pub(crate) fn on_leadership_change(&self, group: GroupId, leadership: &Leadership) {
        match leadership.leader {
            Some(leader) if leadership.leading => {
                self.server.directory().leads(group, leadership.raft_term, leader);
                announce(self.nodes.peers(), &[(group, leadership.raft_term)], None);
            }
            Some(leader) if leader != self.nodes.node() => {
                self.server.directory().elected(group, leadership.raft_term, leader);
            }
            Some(_) | None => {
                self.server.directory().leaderless(group, leadership.raft_term, self.nodes.node());
            }
        }
        self.forwarder().link_changed();
    }

    /// Sends a newly connected peer the groups that this node leads, and their storage usage.
    pub fn on_peer_up(&self, node: NodeId) {
        announce(self.nodes.peers(), &self.replicas().groups_led(), Some(node));
        self.replicas().all().iter().for_each(|replica| self.announce_fence(replica, Some(node)));
        self.quota().schedule_full_report(node);
    }

    /// Reports to one peer, or to all, whether a stream that this node leads is fenced.
    pub(super) fn announce_fence(&self, replica: &Replica, to: Option<NodeId>) {
        let Leadership { leading: true, raft_term, .. } = *replica.group().leadership().borrow() else {
            return;
        };
        // Under the machine's lock, so that reports leave in the order of the changes.
        replica.read(|machine, _| {
            let state = FenceState { raft_term, is_fenced: machine.site().fenced_by().is_some() };
            self.server.directory().report_fence(self.nodes.peers(), replica.group_id(), state, to);
        });
    }

    /// Handles a peer's disconnect. The Raft groups detect by themselves whether its process ended.
    pub fn on_peer_down(&self, node: NodeId) {
        self.server.directory().node_down(node);
        self.pulls().note_disconnect(node);
        self.pulls().on_peer_down();
        self.forwarder().link_changed();
    }

    /// Announces the groups that this node leads to all peers.
    pub fn announce_all(&self) {
        let led = self.replicas().groups_led();
        if !led.is_empty() {
            announce(self.nodes.peers(), &led, None);
        }
    }

    /// Handles a peer's [`Forward::Leads`].
    pub fn on_announcements(&self, node: NodeId, mut frame: Bytes) {
        while frame.remaining() >= 16 {
            let (group, raft_term) = (GroupId(frame.get_u64_le()), frame.get_u64_le());
            self.on_leader_announced(group, raft_term, node);
        }
    }

    /// Another node is ready to lead a group.
    fn on_leader_announced(&self, group: GroupId, raft_term: u64, leader: NodeId) {
        if self.server.directory().leads(group, raft_term, leader) {
            self.pulls().notify_leader_change(group);
            self.forwarder().link_changed();
        }
        // This node may have been the leader until it was removed from the group.
        if let Some(replica) = self.replica(group) {
            replica.group().on_leader_announced(raft_term);
        }
    }
}

/// Sends the groups and their terms to one peer, or to all.
fn announce(peers: &Peers, led: &[(GroupId, u64)], to: Option<NodeId>) {
    let mut frame = BytesMut::with_capacity(led.len() * 16);
    for (group, raft_term) in led {
        frame.put_u64_le(group.0);
        frame.put_u64_le(*raft_term);
    }
    let frame = frame.freeze();
    for peer in peers.peers() {
        if to.is_none_or(|only| only == peer.node) {
            // A disconnected peer catches up when it reconnects.
            let _ = peers.forward(peer.node, Forward::Leads, frame.clone());
        }
    }
}
