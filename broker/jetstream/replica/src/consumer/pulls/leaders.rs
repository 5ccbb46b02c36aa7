//! The way from a request's owner to a stream's leader, and whether reports can still come back on it.

use std::time::Duration;

use levee_cluster::Connection;
use levee_protocol::ids::{GroupId, NodeId};

use super::Pulls;

/// A peer that was silent for this long has missed a heartbeat.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1500);

/// A node that has a request, or is to get one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) node: NodeId,
    group: GroupId,
    /// `None` for this node.
    connection: Option<Connection>,
}

impl Pulls {
    /// A stream's leader, if it is this node or a connected peer.
    pub(super) fn leader(&self, group: GroupId) -> Option<Holder> {
        if self.host.upgrade().is_some_and(|host| host.local_leader(group).is_some()) {
            return Some(Holder { node: self.node, group, connection: None });
        }
        let node = self.directory.leader(group)?;
        Some(Holder { node, group, connection: Some(self.peers.connection(node)?) })
    }

    /// Whether no more reports are expected from a peer: its connection has ended, or it is unresponsive and replaced.
    pub(super) fn is_lost(&self, holder: Holder) -> bool {
        let is_replaced =
            || self.directory.ready_leader(holder.group).is_some_and(|node| node != holder.node);
        holder.connection.is_some()
            && (self.peers.connection(holder.node) != holder.connection
                || (self.is_silent_for(holder, SILENCE_MAX) && is_replaced()))
    }

    pub(super) fn is_silent_for(&self, holder: Holder, span: Duration) -> bool {
        holder.connection.is_some() && self.peers.silent_for(holder.node) >= span
    }
}
