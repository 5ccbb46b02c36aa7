//! Changes of a group's members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use levee_protocol::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, EmptyNode, EntryPayload, Precondition, RaftMetrics, ServerState};

use crate::error::Error;
use crate::group::{CAUGHT_UP_LAG_MAX, Group, GroupStatus};
use crate::quiesce::instance::ServerMetrics;
use crate::types::{LogId, Membership, Raft, TypeConfig, is_quorum_of};

/// Maximum lag, in entries, at which a voter counts as having the log. In a busy group there is always some
/// lag.
const NEW_VOTER_LAG_MAX: u64 = 1024;

impl Group {
    /// Adds a learner, and returns when it has nearly caught up and its log contains its own membership. An
    /// existing member keeps its role.
    ///
    /// The node must have the group open. The wait has no timeout; if it is cancelled, the learner stays.
    pub fn add_learner(&self, node: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let raft = self.0.raft().await?;
            // Adding it again would write a redundant entry and wait for it.
            if is_caught_up(&raft.metrics().borrow_watched(), node) {
                return self.must_lead();
            }
            // Waits for the entry that added it, too: a voter with an empty log is rejected as having lost it, and
            // one that does not know of its membership may conclude that it was removed.
            let added = raft.add_learner(node, EmptyNode::new(), true).await;
            added.map_err(|error| self.change_refused(error))?;
            self.must_lead()
        })
    }

    /// Makes exactly these nodes the voters, through joint consensus. New voters are added as learners first;
    /// omitted voters leave the group. Fails unless a quorum of the new voters is alive and caught up,
    /// because the group would stall and no later change could undo that.
    pub fn change_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let now = self.status();
            let new: Vec<NodeId> = voters.difference(&now.voters).copied().collect();
            // Let the others catch up while waiting for the first, which may be down.
            for node in new.iter().skip(1) {
                if !now.learners.contains(node) {
                    let added = self.0.raft().await?.add_learner(*node, EmptyNode::new(), false).await;
                    added.map_err(|error| self.change_refused(error))?;
                }
            }
            // A learner that an earlier leader added may still have an empty log.
            for node in new {
                self.add_learner(node).await?;
            }
            self.replace_voters(voters, false).await
        })
    }

    /// Makes exactly these members the voters. Omitted voters stay as learners. The new ones must have caught up.
    pub async fn choose_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), Error> {
        self.replace_voters(voters, true).await
    }

    /// Commits a joint configuration and then the new voters. openraft would skip the first step if all quorums
    /// intersect, but a rebuild relies on a quorum of the old voters having stored every change
    /// (broker/design/recovery.md).
    async fn replace_voters(&self, voters: BTreeSet<NodeId>, keeps_learners: bool) -> Result<(), Error> {
        self.wait_for_quorum_of(&voters).await?;
        let raft = self.0.raft().await?;
        let current = raft.with_raft_state(|state| Arc::clone(state.membership_state.effective())).await;
        let current = current.map_err(|fatal| self.stopped(&fatal))?;
        let mut configs = current.membership().get_joint_config().clone();
        let mut nodes: BTreeMap<_, _> = current.nodes().map(|(node, _)| (*node, EmptyNode::new())).collect();
        let mut last = *current.log_id();
        if !configs.contains(&voters) {
            configs.push(voters.clone());
            last = self.append_members(&raft, configs, nodes.clone(), last).await?;
        }
        let omitted =
            |node: &NodeId| !voters.contains(node) && current.voter_ids().any(|voter| voter == *node);
        nodes.retain(|node, _| keeps_learners || !omitted(node));
        self.append_members(&raft, vec![voters], nodes, last).await.map(drop)
    }

    /// Commits a membership if the latest one is still `last`, and returns its log id.
    async fn append_members(
        &self,
        raft: &Raft,
        configs: Vec<BTreeSet<NodeId>>,
        nodes: BTreeMap<NodeId, EmptyNode>,
        last: Option<LogId>,
    ) -> Result<Option<LogId>, Error> {
        let members = Membership::new(configs, nodes).map_err(|error| self.members(&error))?;
        let unchanged = [Precondition::LastMembershipLogId { last_membership_log_id: last }];
        let appended = raft.append_membership(members, EntryPayload::Blank, unchanged).await;
        appended.map(|appended| Some(appended.log_id)).map_err(|error| self.change_refused(error))
    }

    /// Whether this leader knows that a member is nearly caught up and has the latest membership.
    #[must_use]
    pub fn is_caught_up(&self, node: NodeId) -> bool {
        match self.0.instance.running() {
            Some(raft) => is_caught_up(&raft.metrics().borrow_watched(), node),
            // A leader quiesces only when every member has its whole log.
            None => self.0.has_member(node),
        }
    }

    /// Waits until a quorum of these nodes is alive and has nearly all of the log.
    async fn wait_for_quorum_of(&self, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let core = &self.0;
        let is_so = |metrics: &RaftMetrics<TypeConfig>| {
            // On a non-leader, the membership change that follows returns the error.
            let Some(matched) = &metrics.replication else { return metrics.state != ServerState::Leader };
            let needed = metrics.last_log_index.unwrap_or(0).saturating_sub(NEW_VOTER_LAG_MAX);
            let has_log =
                |voter| matched.get(&voter).is_some_and(|at| at.is_some_and(|at| at.index >= needed));
            let carries = |voter| voter == core.node || (core.peers.is_alive(voter) && has_log(voter));
            is_quorum_of(voters, carries)
        };
        let wait = core.raft().await?.wait(Some(core.config.quorum_lost_after));
        let carried = wait.metrics(is_so, "a quorum of the new voters has the log").await;
        carried.map(drop).map_err(|_| Error::NoQuorum { group: core.id, attempted: "a change of members" })
    }

    /// Voters of the last completed configuration: without nodes that are being added, and with those that
    /// are being removed. Until a change completes, a quorum of these is required too.
    #[must_use]
    pub fn stable_voters(&self) -> BTreeSet<NodeId> {
        let first = |server: &ServerMetrics| {
            server.committed_membership_config.membership().get_joint_config().first().cloned()
        };
        self.0.instance.server(first).flatten().unwrap_or_default()
    }

    /// Whether exactly these nodes are members, all of them voters, and that membership is committed.
    #[must_use]
    pub fn consists_of(&self, voters: &BTreeSet<NodeId>) -> bool {
        let is_so = |server: &ServerMetrics| {
            let mut configs = [&server.membership_config, &server.committed_membership_config].into_iter();
            configs.all(|config| {
                let members = config.membership();
                members.get_joint_config().iter().eq([voters])
                    && members.non_write_voter_ids().next().is_none()
            })
        };
        self.0.instance.server(is_so).unwrap_or(false)
    }

    /// Makes exactly these nodes the members, all of them voters. Like
    /// [`change_voters`](Self::change_voters), but also removes other learners.
    pub async fn set_members(&self, voters: BTreeSet<NodeId>) -> Result<(), Error> {
        let strangers: BTreeSet<NodeId> = self.status().learners.difference(&voters).copied().collect();
        if !strangers.is_empty() {
            self.remove_learners(strangers).await?;
        }
        self.change_voters(voters).await
    }

    /// Removes one voter or learner from the group. The other members keep their roles.
    pub async fn remove_member(&self, node: NodeId) -> Result<(), Error> {
        let GroupStatus { mut voters, learners, .. } = self.status();
        if learners.contains(&node) {
            return self.remove_learners([node].into()).await;
        }
        voters.remove(&node);
        self.change_voters(voters).await
    }

    async fn remove_learners(&self, learners: BTreeSet<NodeId>) -> Result<(), Error> {
        let leave = ChangeMembers::RemoveNodes(learners);
        let raft = self.0.raft().await?;
        raft.change_membership(leave, false).await.map(drop).map_err(|error| self.change_refused(error))
    }

    fn change_refused(&self, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Error {
        match error {
            RaftError::Fatal(fatal) => self.stopped(&fatal),
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to),
            ) => Error::NotLeader { group: self.0.id, leader: to.leader_id },
            RaftError::APIError(error) => self.members(&error),
        }
    }

    fn members(&self, error: &dyn std::fmt::Display) -> Error {
        Error::Membership { group: self.0.id, reason: error.to_string() }
    }
}

/// Whether a member is nearly caught up and has the entry that added it. One that lacks a purged entry is not, however
/// few entries it lacks, because it needs a snapshot.
fn is_caught_up(metrics: &RaftMetrics<TypeConfig>, node: NodeId) -> bool {
    let members_since = metrics.membership_config.log_id().as_ref().map_or(0, |id| id.index);
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node)?.as_ref());
    matched.is_some_and(|matched| {
        let wanted = metrics.last_log_index.unwrap_or(0).saturating_sub(CAUGHT_UP_LAG_MAX);
        let purged = metrics.purged.as_ref().map_or(0, |id| id.index);
        matched.index >= members_since.max(wanted).max(purged)
    })
}
