//! Leadership transfer, and the choice of a successor.
//!
//! Once openraft has begun a transfer, its leader accepts no more proposals in that term. So the target must first show
//! that it responds and has synced the log, while the leader still serves.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use levee_protocol::ids::{GroupId, NodeId};
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use crate::election::schedule::campaign_rank;
use crate::error::Error;
use crate::group::{CAUGHT_UP_LAG_MAX, Group, GroupCore, GroupStatus, ReplicaStatus};
use crate::types::{Fatal, Raft, TypeConfig};

/// How long the target of a failed transfer is not chosen again.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The successive syncs until the old leader knows the new one: each stores the candidate's vote, and then the leader's.
const ELECTION_SYNCS: u32 = 4;

impl Group {
    /// Chooses this leader's successor for when its node stops: a reachable voter that can take over, or else the one that
    /// lags least. The choice differs per group, so that one node's leaderships are spread over all other nodes.
    #[must_use]
    pub fn successor(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let (status, id) = (self.status(), self.0.id);
        (status.successor(id, |node| is_reachable(node) && self.can_take_over(node)))
            .or_else(|| status.successor(id, |node| is_reachable(node) && self.is_fit_to_lead(node)))
            .or_else(|| status.successor(id, is_reachable))
    }

    /// Transfers leadership to another voter, and returns once that voter is known to lead. If that voter does not respond
    /// or catch up, this leader goes on serving. If it fails after that, the other voters elect a leader.
    pub fn transfer(&self, to: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let (core, mut leadership) = (&self.0, self.leadership());
            if leadership.borrow().leader == Some(to) {
                return Ok(());
            }
            self.prepare_transfer(to).await?;
            let raft = core.raft().await?;
            raft.trigger().transfer_leader(to).await.map_err(|fatal| self.stopped(&fatal))?;
            let delay = core.health.disk_delay(to).max(core.health.disk_delay(core.node));
            let seen = leadership.wait_for(|now| now.leader == Some(to));
            match tokio::time::timeout(core.config.quorum_lost_after + ELECTION_SYNCS * delay, seen).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(self.stopped(&Fatal::Stopped)),
                Err(_) => {
                    core.abandon_leadership();
                    Err(core.fail_transfer(to))
                }
            }
        })
    }

    /// The part of a [transfer](Self::transfer) that changes nothing. A caller that holds back its proposals during the
    /// transfer calls this before, so that a target which is not ready costs no pause.
    pub fn prepare_transfer(&self, to: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.0.leadership.borrow().leader == Some(to) {
                return Ok(());
            }
            self.must_lead()?;
            // The leader refuses writes until the other node campaigns, which a learner never does.
            if !self.status().voters.contains(&to) {
                return Err(Error::NotVoter { group: self.0.id, node: to });
            }
            if !self.is_fit_to_lead(to) {
                return Err(Error::Impaired { group: self.0.id, node: to });
            }
            let raft = self.0.raft().await?;
            self.wait_until_ready(&raft, to).await
        })
    }

    /// Waits until a follower has responded to a new request, and has the entries that were in the log at the call. A
    /// restarted follower also needs that request: it accepts a transfer only after an append, and openraft sends none once
    /// the transfer has begun.
    async fn wait_until_ready(&self, raft: &Raft, follower: NodeId) -> Result<(), Error> {
        let (core, begun, last_index) = (&self.0, Instant::now(), self.status().last_index);
        let is_ready = |metrics: &RaftMetrics<TypeConfig>| {
            let sent = metrics.heartbeat.as_ref().and_then(|acked| *acked.get(&follower)?);
            let matched = metrics.replication.as_ref().and_then(|matched| *matched.get(&follower)?);
            sent.is_some_and(|sent| sent.elapsed() <= begun.elapsed())
                && matched.map(|id| id.index) >= last_index
        };
        let limit = core.config.quorum_lost_after + core.health.disk_delay(follower);
        while begun.elapsed() < limit {
            self.must_lead()?;
            raft.trigger().heartbeat().await.map_err(|fatal| self.stopped(&fatal))?;
            if raft.wait(Some(core.config.heartbeat)).metrics(is_ready, "a successor is ready").await.is_ok()
            {
                return Ok(());
            }
        }
        Err(core.fail_transfer(follower))
    }
}

impl GroupCore {
    /// Whether a transfer to `node` has failed a moment ago.
    pub(crate) fn has_failed_transfer(&self, node: NodeId) -> bool {
        self.failed_transfers.lock().get(&node).is_some_and(|at| at.elapsed() < RETRY_AFTER)
    }

    fn fail_transfer(&self, to: NodeId) -> Error {
        let mut failed = self.failed_transfers.lock();
        failed.retain(|_, at| at.elapsed() < RETRY_AFTER);
        failed.insert(to, Instant::now());
        Error::NoQuorum { group: self.id, attempted: "a leader transfer" }
    }
}

impl GroupStatus {
    fn successor(&self, group: GroupId, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let may_lead =
            |replica: &&ReplicaStatus| self.voters.contains(&replica.node) && is_reachable(replica.node);
        let candidates: Vec<&ReplicaStatus> = self.replicas.iter().filter(may_lead).collect();
        let least = candidates.iter().map(|replica| replica.lag).min()?;
        let near = candidates.iter().filter(|replica| replica.lag <= least + CAUGHT_UP_LAG_MAX);
        let near: BTreeSet<NodeId> = near.map(|replica| replica.node).collect();
        near.iter().copied().find(|node| campaign_rank(&near, group, *node) == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_is_nearly_caught_up_and_differs_per_group() {
        let replica =
            |node, lag| ReplicaStatus { node: NodeId(node), matched: None, lag, since_contact: None };
        let status = GroupStatus {
            voters: [1, 2, 3, 4].map(NodeId).into(),
            replicas: vec![replica(2, 3), replica(3, 0), replica(4, 2000), replica(5, 0)],
            ..GroupStatus::default()
        };
        let successors = |is_reachable: fn(NodeId) -> bool| {
            [16, 17, 18, 19].map(|group| status.successor(GroupId(group), is_reachable).map(|node| node.0))
        };

        assert_eq!(successors(|_| true), [Some(2), Some(3), Some(2), Some(3)]);
        assert_eq!(successors(|node| node != NodeId(3)), [Some(2); 4]);
        assert_eq!(successors(|node| node > NodeId(3)), [Some(4); 4], "better than no successor");
        assert_eq!(successors(|_| false), [None; 4]);
    }
}
