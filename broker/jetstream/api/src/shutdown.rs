//! The steps of a graceful shutdown, in the order in which the node takes them.

use futures::future::{OptionFuture, join, join_all};
use levee_protocol::ids::NodeId;
use levee_raft::Group;
use levee_upkeep::balance;

use crate::JetStream;

impl JetStream {
    /// Transfers leadership of every group to another voter, if there is one, so that a shutdown causes no
    /// outage.
    pub async fn transfer_all_leadership(&self) {
        balance::stop(&self.balancer).await;
        let streams = self.host.replicas().all().into_iter().filter_map(|replica| {
            let to = self.successor(replica.group())?;
            let to = balance::successor_by_tags(&self.nodes, &replica).unwrap_or(to);
            Some(async move { replica.transfer_leadership(to).await })
        });
        let meta = self.nodes.meta().group().and_then(|group| Some(group.transfer(self.successor(group)?)));
        let (streams, meta) = join(join_all(streams), OptionFuture::from(meta)).await;
        for error in streams.into_iter().chain(meta).filter_map(Result::err) {
            tracing::debug!("leadership transfer failed: {error}");
        }
    }

    /// Notifies the waiting clients of locally led consumers that this node is stopping.
    pub fn stop_consumers(&self) {
        self.host.replicas().stop_consumers();
    }

    /// Closes all groups and checkpoints their in-memory state.
    pub async fn shutdown(&self) {
        self.host.replicas().stop_leaders();
        self.server.close_groups().await;
    }

    /// The node to transfer leadership to, if this node leads the group.
    fn successor(&self, group: &Group) -> Option<NodeId> {
        let leads = group.leadership().borrow().leading;
        if leads { group.successor(|node| self.nodes.peers().is_connected(node)) } else { None }
    }
}
