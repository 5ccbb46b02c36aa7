//! For writers that want more copies of an entry than a quorum.

use std::time::Duration;

use openraft::RaftMetrics;

use crate::group::Group;
use crate::types::TypeConfig;

impl Group {
    /// Waits until `count` members, with this leader, have every entry that it has applied. False after the timeout, and once
    /// this node no longer leads.
    pub async fn wait_for_copies(&self, count: usize, timeout: Duration) -> bool {
        let applied = self.applied_next().checked_sub(1);
        let is_copied = |metrics: &RaftMetrics<TypeConfig>| {
            let matched = metrics.replication.as_ref()?.values();
            Some(matched.filter(|id| id.as_ref().map(|id| id.index) >= applied).count() >= count)
        };
        let Ok(raft) = self.0.raft().await else { return false };
        let wait = raft.wait(Some(timeout));
        let ended = wait.metrics(|metrics| is_copied(metrics) != Some(false), "enough members have the log");
        ended.await.is_ok_and(|metrics| is_copied(&metrics) == Some(true))
    }
}
