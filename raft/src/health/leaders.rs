//! Applies the [fitness rule](super::fitness) to the groups of this node, and makes impaired leaders step down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use openraft::ServerState;
use tokio::time::Instant;

use super::fitness::{Impairment, Lag, Verdict, judge};
use crate::group::registry::Groups;
use crate::group::{Group, GroupCore, GroupStatus};
use crate::quiesce::instance::ServerMetrics;
use crate::runtime::tasks::spawn;

/// Node heartbeats for which a leader must have had a fitter successor before it steps down. Disks often fill
/// together, and the reports of the other nodes lag by one heartbeat.
const CONFIRMATIONS: u32 = 3;
/// The same for a mild impairment. Links are timed once a second, so nodes notice a common delay seconds apart.
const MILD_CONFIRMED_AFTER: Duration = Duration::from_secs(5);
/// How long a leader that cannot serve waits for a transfer before it leaves its followers to elect.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an impaired voter lets fitter ones campaign first. They may be unable to win, if its log is the
/// longest.
pub(crate) const CAMPAIGN_DEFERRAL: Duration = Duration::from_secs(5);

impl Groups {
    /// Makes impaired leaders step down. Called once per node heartbeat; `due` holds each group's deadline, by
    /// whether the impairment is mild, so that a worse one does not inherit the longer wait.
    pub(crate) fn step_down_impaired(&self, due: &mut BTreeMap<(GroupId, bool), Instant>) {
        let earlier = std::mem::take(due);
        let is_impaired = self.is_impaired(self.node());
        let unreadable = self.health.state.lock().unreadable.clone();
        if !is_impaired && unreadable.is_empty() {
            return;
        }
        let now = Instant::now();
        for group in self.groups_where(|id| is_impaired || unreadable.contains_key(&id)) {
            let Some((successor, impairment)) = group.fitter_successor() else { continue };
            let delay = if impairment.is_mild() {
                MILD_CONFIRMED_AFTER
            } else {
                self.config.heartbeat * CONFIRMATIONS
            };
            let key = (group.id(), impairment.is_mild());
            let at = earlier.get(&key).copied().unwrap_or(now + delay);
            if now < at {
                due.insert(key, at);
            } else {
                due.insert(key, now + 2 * self.config.quorum_lost_after + delay);
                spawn("stepping down", group.step_down(successor, impairment));
            }
        }
    }
}

impl Group {
    /// Records whether this replica fails to read its stored data. While it does, it leaves leadership to a
    /// replica that can. Returns whether that changed. A replica that is closing is not marked, because its last
    /// readers may find its data removed.
    pub fn set_unreadable(&self, is_unreadable: bool) -> bool {
        if is_unreadable && self.0.closing.load(Ordering::Acquire) {
            return false;
        }
        self.0.health.set_unreadable(self.0.id, is_unreadable)
    }

    /// Like [`Self::set_unreadable`], for data that the group keeps outside the node's store. Neither clears the other.
    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.0.health.update_unreadable(self.0.id, |unreadable| unreadable.elsewhere = is_cut_off);
    }

    /// Whether this replica is recorded as failing to read its stored data.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        self.0.health.is_unreadable(self.0.id)
    }

    /// Whether `node` would keep the leadership, and not pass it on because of a full or slow disk, unreadable data or a
    /// broken link.
    #[must_use]
    pub fn is_fit_to_lead(&self, node: NodeId) -> bool {
        self.0.judge(node, None).impairment.is_none_or(Impairment::is_mild)
    }

    /// Whether this leader expects a transfer to `node` to succeed at once, and that node to keep the leadership.
    #[must_use]
    pub fn can_take_over(&self, node: NodeId) -> bool {
        let core = &self.0;
        core.judge(node, core.lag(&self.status(), node)).can_take_over() && !core.has_failed_transfer(node)
    }

    /// A fitter voter that can take over now, and what impairs this node, if it leads.
    fn fitter_successor(&self) -> Option<(NodeId, Impairment)> {
        let core = &self.0;
        let election = core.election();
        let leads = |server: &ServerMetrics| {
            server.state == ServerState::Leader && !election.has_resigned(server.vote.leader_id().term)
        };
        if !core.instance.server(leads)? || core.closing.load(Ordering::Acquire) {
            return None;
        }
        let own = core.judge(core.node, None);
        let impairment =
            own.impairment.filter(|impairment| !impairment.is_mild() || core.health.is_delayed())?;
        let status = self.status();
        // A leader that serves no client does not wait for the best successor.
        let is_ready = |node| {
            if own.must_not_lead() {
                core.judge(node, core.lag(&status, node)).is_caught_up
            } else {
                self.can_take_over(node)
            }
        };
        Some((self.successor(|node| own.fitter.contains(&node) && is_ready(node))?, impairment))
    }

    async fn step_down(self, successor: NodeId, impairment: Impairment) {
        let raft_term = self.0.leadership.borrow().raft_term;
        let reason = match impairment {
            Impairment::FullDisk => "is short of disk space",
            Impairment::SlowDisk => "has a slow disk",
            Impairment::Unreadable => "cannot read its data",
            Impairment::BrokenLink => "does not reach all servers",
            Impairment::SaturatedLinks => "has saturated links",
            Impairment::SlowReads => "reads its disk slowly",
        };
        tracing::info!(group = %self.0.id, %successor, "the leader {reason} and steps down");
        let transfer = self.transfer(successor);
        let timeout =
            if impairment.is_mild() { 2 * self.0.config.quorum_lost_after } else { TRANSFER_TIMEOUT };
        if impairment == Impairment::BrokenLink {
            if let Err(error) = transfer.await {
                tracing::debug!("the leader has not stepped down: {error}");
            }
        } else if !matches!(tokio::time::timeout(timeout, transfer).await, Ok(Ok(()))) {
            self.0.resign(raft_term);
        }
    }
}

impl GroupCore {
    /// Whether this voter lets others campaign first. With only a broken link it does not: a transfer after the election
    /// costs less than a delayed election. A suspect voter does, because another may have the entries that it has lost.
    pub(crate) fn defers_campaign(&self) -> bool {
        let has_other_voters = || self.configs().iter().flatten().any(|voter| *voter != self.node);
        (self.log.is_suspect() && has_other_voters()) || self.judge(self.node, None).must_not_lead()
    }

    /// The delay of the slowest other disk that the fastest quorum with this voter needs.
    pub(crate) fn quorum_disk_delay(&self) -> Duration {
        let needed = |voters: &BTreeSet<NodeId>| {
            let others = voters.iter().filter(|voter| **voter != self.node && self.is_alive(**voter));
            let mut delays: Vec<_> = others.map(|voter| self.health.disk_delay(*voter)).collect();
            delays.sort_unstable();
            delays.into_iter().take(voters.len() / 2).max()
        };
        self.configs().iter().filter_map(needed).max().unwrap_or_default()
    }

    fn judge(&self, node: NodeId, lag: Option<Lag>) -> Verdict {
        let configs = self.configs();
        let others =
            configs.iter().flatten().copied().filter(|voter| *voter != node && self.is_alive(*voter));
        let voters = others.chain([node]).map(|id| (id, self.health.voter(&self.storage, id, Some(self.id))));
        judge(node, lag, &voters.collect(), &configs)
    }

    /// `None` unless `node` is a voter that is alive and follows this leader's log.
    fn lag(&self, status: &GroupStatus, node: NodeId) -> Option<Lag> {
        let matched = status.replicas.iter().find(|replica| replica.node == node)?.matched?;
        let committed = status.committed.unwrap_or(0).max(matched);
        let follows = status.voters.contains(&node) && self.is_alive(node) && Some(matched) >= status.purged;
        follows
            .then(|| Lag { entries: committed - matched, bytes: self.log.bytes(matched + 1, committed + 1) })
    }

    pub(super) fn configs(&self) -> Vec<BTreeSet<NodeId>> {
        let configs =
            |server: &ServerMetrics| server.membership_config.membership().get_joint_config().clone();
        self.instance.server(configs).unwrap_or_default()
    }

    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        node == self.node || (self.peers.is_alive(node) && !self.instance.network.exits.contains(node))
    }

    /// Ends this leadership without a write, and without openraft, whose task may be waiting for the disk.
    pub(super) fn resign(&self, raft_term: u64) {
        let seen = *self.leadership.borrow();
        if !self.election.lock().resign(raft_term, &seen) {
            return;
        }
        self.election_triggers.mark_resigned(self.id);
        // Wakes the task that publishes the leadership.
        self.quorum_lost.send_modify(|_| ());
    }
}
