//! The steps of a graceful shutdown, in the order in which the node takes them.

use std::time::Duration;

use futures::future::{OptionFuture, join, join_all};
use levee_protocol::ids::NodeId;
use levee_raft::Group;
use levee_upkeep::balance;

use crate::JetStream;

/// How long a stop waits for the consumer progress of streams that are still led here. They may have no quorum.
const PROGRESS_COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Settles or answers what clients have sent, while they are still connected.
    pub async fn drain(&self) {
        let leaders: Vec<_> =
            self.host.replicas().all().iter().filter_map(|replica| replica.leader()).collect();
        leaders.iter().for_each(|leader| leader.consumers.begin_stop());
        self.host.pulls().recall().await;
        self.host.forwarder().drain().await;
        let mut commits = Vec::new();
        for leader in &leaders {
            commits.push(async move {
                leader.consumers.commit_all().await;
                leader.stop_consumers();
                leader.progress.acks_applied().await;
            });
        }
        if tokio::time::timeout(PROGRESS_COMMIT_TIMEOUT, join_all(commits)).await.is_err() {
            tracing::warn!("stopping before all acks are committed; messages may be delivered again");
        }
        self.stop_consumers();
        self.host.pulls().answer_stranded();
        levee_meta::audit::flush(&self.server).await;
    }

    /// Ends the locally led consumers, whose waiting pulls return to the nodes of their clients.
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
