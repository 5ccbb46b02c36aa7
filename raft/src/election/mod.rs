//! Triggers elections and group heartbeats. openraft's per-group timers for both are disabled, because
//! failures happen to nodes, and so to thousands of groups at once. An election starts when:
//!
//! - the leader's node is unresponsive, or its process was seen to end;
//! - the leader's node has restarted;
//! - the leader's node reports that the group has stopped there, or the leader itself requests votes;
//! - the group has no leader, or its leader has sent nothing in it for a long time.
//!
//! Voters campaign one after another, in an order that differs per group. They run a pre-vote first, so a
//! partitioned node cannot raise the term. Voters reject candidates while they still receive from the leader.

mod defense;
pub(crate) mod exits;
pub(crate) mod leadership;
pub(crate) mod peers;
pub(crate) mod schedule;
pub(crate) mod state;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::Config;
use crate::election::exits::Exits;
use crate::election::peers::decode_heartbeat;
use crate::election::schedule::{Candidate, PendingElection};
use crate::election::state::{Election, LeaderLoss};
use crate::group::registry::Groups;
use crate::group::{GroupCore, Stopping};
use crate::health::Probe;
use crate::health::leaders::CAMPAIGN_DEFERRAL;
use crate::health::stalls::Stalls;
use crate::quiesce::instance::ServerMetrics;
use crate::replication::messages::{Failure, Kind, response_frame};
use crate::runtime::tasks::{poll_once, spawn};
use crate::transport::{Frame, Lane};
use crate::types::{Vote, is_quorum_of};

/// Interval of the election loop.
const ROUND: Duration = Duration::from_millis(50);
/// Rounds between scans of all groups; the other rounds check only marked groups. Work for quiesced groups is
/// batched into such rounds, so thread wakeups and packets do not grow with the number of groups.
const FULL_SCAN_EVERY: u32 = 20;
/// Rounds between leaders' quorum checks while a node is unresponsive.
const QUORUM_CHECK_EVERY: u32 = 5;
/// The group id of node heartbeats, which belong to no group.
const NO_GROUP: GroupId = GroupId(0);

/// The groups whose state has changed since the last round of the election loop.
#[derive(Debug, Default)]
pub(crate) struct ElectionTriggers {
    groups: Mutex<BTreeSet<GroupId>>,
    /// Set when a leader has resigned, which the next node heartbeat must report.
    has_resigned: AtomicBool,
}

impl ElectionTriggers {
    pub(crate) fn mark(&self, group: GroupId) {
        self.groups.lock().insert(group);
    }

    pub(crate) fn mark_resigned(&self, group: GroupId) {
        self.mark(group);
        self.has_resigned.store(true, Ordering::Release);
    }

    fn take(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.groups.lock())
    }

    fn take_resigned(&self) -> bool {
        self.has_resigned.swap(false, Ordering::AcqRel)
    }
}

/// Sends heartbeats and starts elections until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    let mut vacancies = HashMap::new();
    let mut step_downs = BTreeMap::new();
    let mut stalls = Stalls::default();
    let mut members = BTreeSet::new();
    let mut stopped = Vec::new();
    let mut round = 0u32;
    let mut next_beat = Instant::now();
    let mut died = false;
    let mut is_majority_lost = false;
    // Whether any group has changed since `members` and `stopped` were computed.
    let mut is_stale = true;
    loop {
        let Some(node) = groups.upgrade() else { return };
        let now = Instant::now();
        let step = node.peers.discount_stall();
        let turned = node.peers.poll_changes();
        let marked = node.election_triggers.take();
        is_stale |= !marked.is_empty();
        let is_alarmed = node.election_triggers.take_resigned() || died || !turned.unresponsive.is_empty();
        if is_alarmed || (is_stale && round.is_multiple_of(FULL_SCAN_EVERY)) {
            members = node.members();
            stopped = node.stopped();
            is_stale = false;
        } else {
            // A new member needs heartbeats before the next scan, or its silence would look like a failure.
            members.extend(
                marked.iter().filter_map(|id| node.group(*id)).flat_map(|group| group.0.other_members()),
            );
        }
        node.health.measure(&node.storage, &members, step);
        stalls.advance(step);
        if now >= next_beat {
            next_beat = now + node.config.heartbeat;
            // This node may lead one of them again before the next scan.
            stopped.retain(|id| node.group(*id).is_none_or(|group| group.0.is_stopped_or_abandoned()));
            node.send_node_heartbeats(&members, &stopped);
            if !members.is_empty() {
                node.step_down_impaired(&mut step_downs);
            }
        }
        // The end of a process is logged when its connection closes.
        for peer in turned.unresponsive.iter().filter(|peer| !node.exits.contains(**peer)) {
            tracing::info!(%peer, "server does not respond");
        }
        for peer in turned.recovered {
            tracing::info!(%peer, "server is reachable again");
            node.on_peer_up(peer);
        }
        node.send_group_heartbeats(round);
        if round.is_multiple_of(rounds(Duration::from_secs(1))) && !members.is_empty() {
            node.time_links(&members);
            stalls.check(&node);
        }
        let is_calm = !is_majority_lost && !members.iter().any(|member| node.peers.has_failed(*member));
        let calm_every = healthy_scan_every(&node.config);
        let (all_every, majority_every) =
            if is_calm { (calm_every, calm_every) } else { (FULL_SCAN_EVERY, QUORUM_CHECK_EVERY) };
        // While the cluster is healthy, the offset keeps this out of the rounds that do other work for all
        // groups.
        if round % majority_every == majority_every / 4 {
            is_majority_lost = node.check_quorums();
        }
        node.run_elections(&mut vacancies, marked, is_alarmed || round.is_multiple_of(all_every));
        round = round.wrapping_add(1);
        let exits = Arc::clone(&node.exits);
        drop(node);
        died = tokio::select! {
            () = tokio::time::sleep_until(now + ROUND) => false,
            () = exits.added() => true,
        };
    }
}

/// Rounds between scans of all groups while all nodes are alive and no group has lost its quorum. The only
/// failure left to detect is then a single stalled group, which takes several group heartbeats anyway.
fn healthy_scan_every(config: &Config) -> u32 {
    rounds(config.group_heartbeat / 2).max(FULL_SCAN_EVERY)
}

fn rounds(span: Duration) -> u32 {
    u32::try_from(span.as_millis() / ROUND.as_millis()).unwrap_or(u32::MAX)
}

impl Groups {
    /// All nodes that share a group with this one.
    fn members(&self) -> BTreeSet<NodeId> {
        let mut members = BTreeSet::new();
        self.for_each(|group| members.extend(group.0.other_members()));
        members
    }

    /// Groups that failed on this node, or whose leadership it has given up.
    fn stopped(&self) -> Vec<GroupId> {
        let mut stopped = Vec::new();
        self.for_each(|group| {
            if group.0.is_stopped_or_abandoned() {
                stopped.push(group.0.id);
            }
        });
        stopped
    }

    fn send_node_heartbeats(&self, members: &BTreeSet<NodeId>, stopped: &[GroupId]) {
        let head = self.peers.encode_heartbeat(stopped);
        for member in members.iter().copied() {
            let answer = self.transport.call_urgently(member, heartbeat_frame(head.clone()));
            let (peers, health) = (Arc::clone(&self.peers), Arc::clone(&self.health));
            let limit = self.config.append_timeout;
            spawn("beat", async move {
                if let Ok(Ok(answer)) = tokio::time::timeout(limit, answer).await {
                    peers.record_contact(member);
                    health.record(member, &answer);
                }
            });
        }
    }

    /// Measures the round trip that entries have, with a heartbeat that queues behind them. The slowest connection counts.
    fn time_links(&self, members: &BTreeSet<NodeId>) {
        for member in members.iter().copied() {
            let heartbeat = heartbeat_frame(self.peers.encode_heartbeat(&[]));
            let call = |id| {
                self.transport.call(member, Lane::Log, Frame { group: GroupId(id), ..heartbeat.clone() })
            };
            let answer = futures::future::try_join_all((0..self.transport.log_connections()).map(call));
            let (health, sent_at, limit) =
                (Arc::clone(&self.health), Instant::now(), self.config.append_timeout);
            let is_behind_backlog = self.windows.has_backlog(member);
            spawn("time a link", async move {
                let is_answered = matches!(tokio::time::timeout(limit, answer).await, Ok(Ok(_)));
                health.record_round_trip(member, Probe { sent_at, is_behind_backlog, is_answered });
            });
        }
    }

    /// Handles a node heartbeat and returns the response.
    pub(crate) fn on_node_heartbeat(&self, from: NodeId, frame: &Frame) -> Frame {
        let (incarnation, stopped) = match decode_heartbeat(&frame.head) {
            Ok(beat) => beat,
            Err(malformed) => return Failure::frame(NO_GROUP, &malformed),
        };
        if let Some(last_heard) = self.peers.record_heartbeat(from, incarnation) {
            tracing::debug!(peer = %from, "server restarted");
            self.for_each(|group| group.0.on_restart(from, last_heard));
            self.on_peer_up(from);
        }
        for group in stopped.into_iter().filter_map(|id| self.group(id)) {
            group.0.mark_leader_lost(from);
        }
        let mut response = self.health.report(&self.storage);
        if let Some(question) = frame.payloads.first() {
            response.payloads = vec![self.report_positions(question)];
        }
        response
    }

    /// Sends group heartbeats after a node has returned, so that it learns which groups this node leads.
    fn on_peer_up(&self, peer: NodeId) {
        self.for_each(|group| {
            let core = &group.0;
            if core.has_member(peer) {
                core.send_heartbeat();
            }
        });
    }

    /// Sends the heartbeats of the groups that this node leads, once per `group_heartbeat` for each.
    fn send_group_heartbeats(&self, round: u32) {
        let rounds = rounds(self.config.group_heartbeat);
        let every = FULL_SCAN_EVERY.min(rounds).max(1);
        if round % every != every / 2 {
            return;
        }
        let turns = u64::from(rounds / every).max(1);
        let turn = u64::from(round / every) % turns;
        for group in self.groups_where(|id| id.0 % turns == turn) {
            group.0.send_heartbeat();
        }
    }

    /// Returns whether a group led by this node has lost its quorum. Leaders that cannot make progress step
    /// down.
    fn check_quorums(&self) -> bool {
        let mut is_lost = false;
        self.for_each(|group| {
            if group.0.closing.load(Ordering::Acquire) {
                return;
            }
            group.0.resume_if_quorum_lost();
            is_lost |= group.0.check_quorum();
            if group.0.is_stuck() {
                tracing::warn!(
                    group = %group.0.id,
                    "most replicas lack disk space for the proposed messages; stepping down as leader"
                );
                group.0.abandon_leadership();
            }
            // A removed leader makes one attempt in openraft to transfer leadership to one voter. If that
            // fails, the other voters must not wait for this node.
            if !group.0.has_abandoned_leadership() && group.is_removed_leader() {
                group.0.abandon_leadership();
            }
        });
        is_lost
    }

    /// Finds leaderless groups, among all groups or only the marked ones, and campaigns in those where it is
    /// this node's turn.
    fn run_elections(
        &self,
        vacancies: &mut HashMap<GroupId, PendingElection>,
        mut marked: BTreeSet<GroupId>,
        all: bool,
    ) {
        marked.extend(vacancies.keys());
        let candidates = self.groups_where(|id| all || marked.contains(&id));
        let now = Instant::now();
        let mut vacant = HashMap::new();
        for group in candidates {
            let core = &group.0;
            let Some(loss) = self.leader_loss(core) else { continue };
            let raft_term = core.leadership.borrow().raft_term;
            let candidate = Candidate { config: &self.config, group: core.id, node: core.node, raft_term };
            let mut vacancy = match vacancies.remove(&core.id) {
                Some(known) => candidate.on_still_leaderless(known, now),
                None => candidate.on_leader_lost(loss, core.instance.server(voters).unwrap_or_default(), now),
            };
            vacancy.lease_released |= matches!(loss, LeaderLoss::Known(_)) && core.release_leader_lease();
            if core.log.is_saving_vote() {
                candidate.on_saving_vote(&mut vacancy, now);
            }
            let defers = || now - vacancy.since < CAMPAIGN_DEFERRAL && core.defers_campaign();
            let is_due = vacancy.is_due(loss, || core.quorum_disk_delay(), now);
            if is_due && core.protected_candidate(&self.exits).is_none() && !defers() {
                let leader = core.leadership.borrow().leader;
                let died = leader.is_some_and(|leader| self.exits.contains(leader));
                if matches!(loss, LeaderLoss::NoContact(_)) {
                    // Only now, because the lease stays released even if the leader does make contact.
                    core.release_leader_lease();
                }
                // A node that reaches no quorum may be the partitioned one. Without a pre-vote it would
                // depose a healthy leader. So could a repeated campaign that waits behind the first for the disk.
                let is_certain = died
                    && vacancy.is_first_try()
                    && core.instance.server(|server| self.may_win(server)).unwrap_or(false);
                if core.campaign(if is_certain { CampaignKind::Vote } else { CampaignKind::PreVote }) {
                    candidate.on_campaign(&mut vacancy, now);
                }
            }
            vacant.insert(core.id, vacancy);
        }
        *vacancies = vacant;
    }

    /// Returns why the group has no leader, if it has none and this node may campaign in it.
    fn leader_loss(&self, core: &GroupCore) -> Option<LeaderLoss> {
        let seen = *core.leadership.borrow();
        if seen.leading || !core.may_campaign() || *core.stopping.borrow() != Stopping::No {
            return None;
        }
        let is_down = seen.leader.is_some_and(|leader| core.is_down(leader, &self.exits));
        let loss = core.election().leader_loss(&seen, is_down, self.peers.millis(), &self.config)?;
        let may_stand = |server: &ServerMetrics| {
            server.state != ServerState::Leader && voters(server).contains(&core.node)
        };
        core.instance.server(may_stand).unwrap_or(false).then_some(loss)
    }

    /// Whether a quorum of the voters is reachable, counting this node.
    fn may_win(&self, server: &ServerMetrics) -> bool {
        let is_there =
            |voter| voter == server.id || !(self.peers.has_failed(voter) || self.exits.contains(voter));
        let mut configs = server.membership_config.membership().get_joint_config().iter();
        configs.all(|voters| is_quorum_of(voters, is_there))
    }
}

/// How a campaign starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CampaignKind {
    /// With a pre-vote.
    PreVote,
    /// Directly with vote requests, because the group certainly has no leader.
    Vote,
}

/// The nodes that may campaign: the voters of the latest membership and of the committed one.
fn voters(server: &ServerMetrics) -> BTreeSet<NodeId> {
    server.membership_config.voter_ids().chain(server.committed_membership_config.voter_ids()).collect()
}

impl GroupCore {
    pub(crate) fn other_members(&self) -> Vec<NodeId> {
        let others = |server: &ServerMetrics| {
            server
                .membership_config
                .nodes()
                .map(|(node, _)| *node)
                .filter(|node| *node != self.node)
                .collect()
        };
        self.instance.server(others).unwrap_or_default()
    }

    /// A copy of the election state, so that no caller holds its lock.
    pub(crate) fn election(&self) -> Election {
        *self.election.lock()
    }

    /// Handles the restart of a node, whose old process sent its last heartbeat at `last_heartbeat_at`.
    fn on_restart(&self, node: NodeId, last_heartbeat_at: u64) {
        let seen = *self.leadership.borrow();
        if self.election.lock().on_restart(node, last_heartbeat_at, &seen) {
            self.election_triggers.mark(self.id);
        }
    }

    /// Records that `node` does not lead this group.
    pub(crate) fn mark_leader_lost(&self, node: NodeId) {
        let seen = *self.leadership.borrow();
        if self.election.lock().on_not_leading(node, &seen) {
            self.election_triggers.mark(self.id);
        }
    }

    /// Handles a request for a vote or a pre-vote. Returns true if it shows that the leader no longer leads.
    pub(crate) fn mark_leader_lost_if_candidate(&self, vote: &Vote) -> bool {
        let seen = *self.leadership.borrow();
        let is_lost = self.election.lock().on_vote_request(vote.leader_id(), &seen);
        if is_lost {
            self.election_triggers.mark(self.id);
        }
        is_lost
    }

    /// Whether the leader has recently sent a request in this group.
    pub(crate) fn has_leader_contact(&self) -> bool {
        self.election().has_leader_contact(self.peers.millis(), &self.config)
    }

    /// Sends a heartbeat to all followers, if this node leads and has any.
    pub(crate) fn send_heartbeat(self: &Arc<Self>) {
        if self.closing.load(Ordering::Acquire) {
            return;
        }
        let Some(raft) = self.instance.running() else { return self.send_quiesced_heartbeat() };
        let leads = {
            let server = raft.server_metrics();
            let server = server.borrow_watched();
            server.state == ServerState::Leader && server.membership_config.nodes().count() > 1
        };
        if leads {
            // Skipped if the group's queue is full: the followers then get other requests anyway.
            let _ = poll_once(raft.trigger().heartbeat());
        }
    }

    /// Releases the leader's lease, so that this voter no longer rejects other candidates. Returns false if
    /// the call must be retried.
    pub(crate) fn release_leader_lease(self: &Arc<Self>) -> bool {
        let Some(vote) = self.instance.server(|server| server.vote) else { return false };
        let Some(leader) = self.leadership.borrow().leader.filter(|leader| *leader != self.node) else {
            return true;
        };
        if !vote.is_committed() {
            return true;
        }
        // This is all that openraft does with a request to transfer leadership to another node.
        let request = TransferLeaderRequest::new(vote, leader, None);
        self.try_with_instance(move |raft| poll_once(raft.handle_transfer_leader(request)).is_some())
    }

    /// Gives up leadership for this term: the log is stuck, or a leadership transfer failed and openraft
    /// accepts no more proposals.
    pub(crate) fn abandon_leadership(&self) {
        let seen = *self.leadership.borrow();
        self.election.lock().abandon(&seen);
        self.election_triggers.mark(self.id);
    }

    pub(crate) fn has_abandoned_leadership(&self) -> bool {
        let seen = *self.leadership.borrow();
        self.election().has_abandoned(&seen)
    }

    fn is_stopped_or_abandoned(&self) -> bool {
        *self.stopping.borrow() == Stopping::Stopped || self.has_abandoned_leadership()
    }

    /// Starts a campaign. Returns false if the call must be retried.
    pub(crate) fn campaign(self: &Arc<Self>, kind: CampaignKind) -> bool {
        let has_started = self.try_with_instance(move |raft| {
            poll_once(raft.trigger().elect(kind == CampaignKind::PreVote)).is_some()
        });
        if has_started && kind == CampaignKind::Vote {
            self.record_granted_vote(self.node);
        }
        has_started
    }

    /// Records a vote for `candidate`, which then has a grace period to announce its leadership.
    pub(crate) fn record_granted_vote(&self, candidate: NodeId) {
        let now = self.peers.millis();
        self.election.lock().on_vote_granted(candidate, now);
    }

    /// The candidate whose grace period is running, unless its node is down.
    pub(crate) fn protected_candidate(&self, exits: &Exits) -> Option<NodeId> {
        let candidate = self.election().candidate_in_grace(self.peers.millis(), &self.config)?;
        let is_alive =
            candidate == self.node || (self.peers.is_alive(candidate) && !exits.contains(candidate));
        is_alive.then_some(candidate)
    }
}

pub(crate) fn heartbeat_frame(head: Bytes) -> Frame {
    response_frame(NO_GROUP, Kind::NodeHeartbeat, head)
}
