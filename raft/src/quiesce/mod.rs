//! Decides when a replica quiesces, and sends and handles heartbeats while it has no openraft
//! [instance](crate::quiesce::instance).
//!
//! A replica quiesces only if it can resume without recovery: everything is applied and checkpointed, and a
//! leader also knows that every member has all entries.

pub(crate) mod instance;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::LogId as StoredLogId;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use crate::group::registry::Groups;
use crate::group::{Group, GroupCore, ReplicaStatus, Stopping};
use crate::quiesce::instance::ServerMetrics;
use crate::replication::network::Link;
use crate::runtime::tasks::spawn;
use crate::types::{AppendRequest, log_id};

/// Idle checks per `rest_after` interval.
const IDLE_CHECKS: u32 = 4;

/// A debug assertion of openraft forbids what a resumed leader does: to lead a second time in one term. This workspace
/// builds openraft without debug assertions, except in `deploy/test --raft-assertions`. The debug build of a program that
/// embeds Levee may have them.
const MAY_LEADERS_QUIESCE: bool = !cfg!(debug_assertions)
    || (option_env!("LEVEE_WORKSPACE").is_some() && option_env!("LEVEE_RAFT_ASSERTIONS").is_none());

/// Quiesces idle groups until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    // Each log's last entry, and since when it has been the last.
    let mut seen: BTreeMap<GroupId, (Option<StoredLogId>, Instant)> = BTreeMap::new();
    loop {
        let Some(node) = groups.upgrade() else { return };
        let rest_after = node.config.quiesce_after;
        let now = Instant::now();
        let mut ends = BTreeMap::new();
        node.for_each(|group| {
            if group.0.instance.running().is_none() {
                return;
            }
            let last = group.0.log.last();
            let since =
                seen.get(&group.id()).filter(|(end, _)| *end == last).map_or(now, |(_, since)| *since);
            ends.insert(group.id(), (last, since));
        });
        seen = ends;
        for (id, (_, since)) in &seen {
            if now - *since >= rest_after
                && !node.dirty.is_marked(*id)
                && let Some(group) = node.group(*id)
            {
                group.quiesce_if_idle().await;
            }
        }
        drop(node);
        tokio::time::sleep(rest_after / IDLE_CHECKS).await;
    }
}

impl Group {
    async fn quiesce_if_idle(&self) {
        let core = &self.0;
        let last = core.log.last();
        if core.may_quiesce() {
            core.quiesce(|| core.pending_proposals.is_empty() && core.log.last() == last).await;
        }
    }
}

impl GroupCore {
    /// Whether the group is idle, as far as this replica knows.
    fn may_quiesce(&self) -> bool {
        let (Some(raft), Some(last)) = (self.instance.running(), self.log.last()) else { return false };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let server = raft.server_metrics();
        let server = server.borrow_watched();
        let seen = *self.leadership.borrow();
        let is_written = [&self.applied.next, &self.applied.checkpointed_next]
            .into_iter()
            .all(|next| next.load(Ordering::Acquire) == last.index + 1);
        let members = server.membership_config.membership();
        let is_settled = server.vote.is_committed()
            && server.membership_config == server.committed_membership_config
            && members.get_joint_config().len() == 1;
        let is_led = match server.state {
            ServerState::Leader => {
                let mut replicas = metrics.replication.iter().flatten();
                MAY_LEADERS_QUIESCE
                    && seen.leading
                    && replicas.all(|(_, matched)| matched.as_ref().is_some_and(|id| id.index == last.index))
            }
            ServerState::Follower | ServerState::Learner => {
                seen.leader.is_some_and(|leader| leader != self.node) && self.has_leader_contact()
            }
            ServerState::Candidate | ServerState::Shutdown => false,
        };
        let mut nodes = members.nodes().map(|(node, _)| *node);
        is_written
            && is_settled
            && is_led
            && nodes.all(|node| node == self.node || self.peers.is_alive(node))
            && *self.stopping.borrow() == Stopping::No
            && !*self.quorum_lost.borrow()
            && !self.awaiting_first_append.load(Ordering::Acquire)
            && self.election().is_settled(&seen)
            && self.transfer.lock().is_none()
    }

    /// Reconstructs the leader's last heartbeat for a quiesced group. On the leader, this is also the
    /// heartbeat to send.
    pub(crate) fn last_heartbeat(&self, known: &ServerMetrics) -> AppendRequest {
        AppendRequest {
            vote: known.vote,
            prev_log_id: self.log.last().map(log_id),
            leader_commit: self.log.committed().map(log_id),
            entries: Vec::new(),
        }
    }

    /// Whether this replica is quiesced and the request is a heartbeat that matches its vote and log.
    pub(crate) fn matches_quiesced_state(&self, request: &AppendRequest) -> bool {
        if !request.entries.is_empty() {
            return false;
        }
        let last = self.log.last().map(log_id);
        let is_same = |known: &ServerMetrics| {
            known.vote == request.vote
                && request.prev_log_id.is_none_or(|previous| Some(previous) == last)
                && request.leader_commit <= last
        };
        self.instance.read_quiesced(is_same).unwrap_or(false)
    }

    /// Sends a quiesced leader's heartbeats. The leader resumes if a follower rejects one, or is alive and
    /// fails to respond.
    pub(crate) fn send_quiesced_heartbeat(self: &Arc<Self>) {
        let call = |known: &ServerMetrics| {
            let leads = known.state == ServerState::Leader;
            leads.then(|| (others(known, self.node), self.last_heartbeat(known)))
        };
        let Some((followers, heartbeat)) = self.instance.read_quiesced(call).flatten() else { return };
        for target in followers {
            let answer = Link::new(&self.instance.network, target).append(heartbeat.clone());
            let core = Arc::clone(self);
            spawn("heartbeat of a quiesced group", async move {
                let why = match answer.await {
                    Ok(Ok(_)) => return,
                    Ok(Err(refused)) => format!("{refused:?}"),
                    // Node heartbeats handle a node that is down.
                    Err(_) if !core.peers.is_alive(target) => return,
                    Err(unanswered) => unanswered.to_string(),
                };
                tracing::debug!(group = %core.id, follower = %target, "heartbeat to a follower failed; resuming the quiesced leader: {why}");
                core.with_instance(
                    |raft| drop(crate::runtime::tasks::poll_once(raft.trigger().heartbeat())),
                    drop,
                );
            });
        }
    }

    /// Resumes a quiesced leader whose quorum is unresponsive, so that it detects the loss.
    pub(crate) fn resume_if_quorum_lost(self: &Arc<Self>) {
        let is_alone = |known: &ServerMetrics| {
            known.state == ServerState::Leader
                && self.is_quorum_unresponsive(known.membership_config.membership())
        };
        if self.instance.read_quiesced(is_alone).unwrap_or(false) {
            self.with_instance(|_| (), drop);
        }
    }

    /// The other members as a quiesced leader sees them.
    pub(crate) fn quiesced_replicas(&self) -> Vec<ReplicaStatus> {
        let matched = self.log.last().map(|id| id.index);
        let status = |node| ReplicaStatus {
            node,
            matched,
            lag: 0,
            since_contact: Some(self.peers.since_contact(node)),
        };
        let leads = |known: &ServerMetrics| known.state == ServerState::Leader;
        let others = self.instance.server(|known| leads(known).then(|| others(known, self.node)));
        others.flatten().into_iter().flatten().map(status).collect()
    }
}

fn others(known: &ServerMetrics, node: NodeId) -> Vec<NodeId> {
    known.membership_config.nodes().map(|(member, _)| *member).filter(|member| *member != node).collect()
}
