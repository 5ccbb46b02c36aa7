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
mod fitness;
pub(crate) mod leadership;
pub(crate) mod peers;
pub(crate) mod suspects;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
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
use crate::election::fitness::{CAMPAIGN_DEFERRAL, Impairments};
use crate::election::peers::decode_heartbeat;
use crate::election::suspects::Suspects;
use crate::group::registry::Groups;
use crate::group::{GroupCore, Stopping};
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
/// Missed group heartbeats after which a leader counts as failed.
const HEARTBEATS_MISSED: u32 = 3;
/// Rounds between leaders' quorum checks while a node is unresponsive.
const QUORUM_CHECK_EVERY: u32 = 5;
/// The group id of node heartbeats, which belong to no group.
const NO_GROUP: GroupId = GroupId(0);
/// Disk shortage level in a node heartbeat response: the node proposes no messages. On the wire: never
/// change.
pub(crate) const PROPOSES_NONE: u8 = 1;
/// The next shortage level: the node also rejects messages that other nodes proposed.
pub(crate) const ACCEPTS_NONE: u8 = 2;

/// A pending election in a group that has no leader, as far as this node knows.
struct PendingElection {
    raft_term: u64,
    tries: u32,
    since: Instant,
    due: Instant,
    /// Whether this voter has released the last leader's lease and no longer rejects other candidates.
    lease_released: bool,
}

/// Election triggers: groups whose state has changed, and other nodes that are short of disk space.
#[derive(Debug, Default)]
pub(crate) struct ElectionTriggers {
    groups: Mutex<BTreeSet<GroupId>>,
    /// The last shortage level that each such node reported.
    full: Mutex<BTreeMap<NodeId, u8>>,
    is_any_full: AtomicBool,
    pub(crate) impairments: Impairments,
}

impl ElectionTriggers {
    pub(crate) fn mark(&self, group: GroupId) {
        self.groups.lock().insert(group);
    }

    fn take(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.groups.lock())
    }

    /// Whether any other node is short of disk space. Called for every message block.
    pub(crate) fn is_any_full(&self) -> bool {
        self.is_any_full.load(Ordering::Relaxed)
    }

    /// Whether the node's shortage level is at least `shortage`.
    pub(crate) fn is_full(&self, node: NodeId, shortage: u8) -> bool {
        self.shortage(node) >= shortage
    }

    /// The shortage that the node reported last; 0 for none.
    pub(crate) fn shortage(&self, node: NodeId) -> u8 {
        self.full.lock().get(&node).copied().unwrap_or(0)
    }

    /// Records a node's response to a node heartbeat.
    fn record_heartbeat_response(&self, node: NodeId, answer: &Frame) {
        let report = if answer.kind == Kind::NodeHeartbeat as u8 { &answer.head[..] } else { &[] };
        self.impairments.record(node, report);
        let shortage = report.first().copied().filter(|shortage| *shortage > 0);
        if shortage.is_none() && !self.is_any_full() {
            return;
        }
        let mut full = self.full.lock();
        match shortage {
            Some(shortage) => full.insert(node, shortage),
            None => full.remove(&node),
        };
        self.is_any_full.store(!full.is_empty(), Ordering::Relaxed);
    }
}

/// Sends heartbeats and starts elections until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    let mut vacancies = HashMap::new();
    let mut step_downs = BTreeMap::new();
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
        node.peers.discount_stall();
        let turned = node.peers.poll_changes();
        let restless = node.election_triggers.take();
        is_stale |= !restless.is_empty();
        let is_alarmed =
            node.election_triggers.impairments.take_resigned() || died || !turned.unresponsive.is_empty();
        if is_alarmed || (is_stale && round.is_multiple_of(FULL_SCAN_EVERY)) {
            members = node.members();
            stopped = node.stopped();
            is_stale = false;
        } else {
            // A new member needs heartbeats before the next scan, or its silence would look like a failure.
            members.extend(
                restless.iter().filter_map(|id| node.group(*id)).flat_map(|group| group.0.other_members()),
            );
        }
        if now >= next_beat {
            next_beat = now + node.config.heartbeat;
            node.send_node_heartbeats(&members, &stopped);
            if !members.is_empty() {
                node.step_down_impaired(&mut step_downs);
            }
        }
        for peer in turned.recovered {
            tracing::info!(%peer, "server is reachable again");
            node.on_peer_up(peer);
        }
        node.send_group_heartbeats(round);
        let is_calm = !is_majority_lost && !members.iter().any(|member| node.peers.has_failed(*member));
        let calm_every = healthy_scan_every(&node.config);
        let (all_every, majority_every) =
            if is_calm { (calm_every, calm_every) } else { (FULL_SCAN_EVERY, QUORUM_CHECK_EVERY) };
        // While the cluster is healthy, the offset keeps this out of the rounds that do other work for all
        // groups.
        if round % majority_every == majority_every / 4 {
            is_majority_lost = node.check_quorums();
        }
        node.run_elections(&mut vacancies, restless, is_alarmed || round.is_multiple_of(all_every));
        round = round.wrapping_add(1);
        let suspects = Arc::clone(&node.suspects);
        drop(node);
        died = tokio::select! {
            () = tokio::time::sleep_until(now + ROUND) => false,
            () = suspects.added() => true,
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
            if *group.0.stopping.borrow() == Stopping::Stopped || group.0.has_abandoned_leadership() {
                stopped.push(group.0.id);
            }
        });
        stopped
    }

    fn send_node_heartbeats(&self, members: &BTreeSet<NodeId>, stopped: &[GroupId]) {
        let head = self.peers.encode_heartbeat(stopped);
        for member in members.iter().copied() {
            let answer = self.transport.call(member, Lane::Log, heartbeat_frame(head.clone()));
            let (peers, restless) = (Arc::clone(&self.peers), Arc::clone(&self.election_triggers));
            let limit = self.config.append_timeout;
            spawn("beat", async move {
                if let Ok(Ok(answer)) = tokio::time::timeout(limit, answer).await {
                    peers.record_contact(member);
                    restless.record_heartbeat_response(member, &answer);
                }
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
            tracing::info!(peer = %from, "server restarted");
            self.for_each(|group| {
                // Leaderships that the new process has already won remain valid.
                if group.0.leader_known_since.load(Ordering::Relaxed) <= last_heard {
                    group.0.mark_leader_lost(from);
                }
            });
            self.on_peer_up(from);
        }
        for group in stopped.into_iter().filter_map(|id| self.group(id)) {
            group.0.mark_leader_lost(from);
        }
        heartbeat_frame(self.election_triggers.impairments.report(&self.storage))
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
        mut restless: BTreeSet<GroupId>,
        all: bool,
    ) {
        restless.extend(vacancies.keys());
        let candidates = self.groups_where(|id| all || restless.contains(&id));
        let now = Instant::now();
        let mut vacant = HashMap::new();
        for group in candidates {
            let core = &group.0;
            let Some(gone) = self.leader_loss(core) else { continue };
            let raft_term = core.leadership.borrow().raft_term;
            let mut vacancy = match vacancies.remove(&core.id) {
                Some(known) if known.raft_term == raft_term => known,
                // The term has changed, so another node is campaigning or just did. Give it time.
                Some(known) => PendingElection {
                    raft_term,
                    due: now + self.campaign_backoff(core, known.tries),
                    lease_released: false,
                    ..known
                },
                None => {
                    let due = now + self.campaign_delay(core, gone);
                    PendingElection { raft_term, tries: 0, since: now, due, lease_released: false }
                }
            };
            vacancy.lease_released |= gone.releases_lease() && core.release_leader_lease();
            let defers = || now - vacancy.since < CAMPAIGN_DEFERRAL && !group.is_fit_to_lead(core.node);
            if now >= vacancy.due && core.protected_candidate(&self.suspects).is_none() && !defers() {
                let leader = core.leadership.borrow().leader;
                let died = leader.is_some_and(|leader| self.suspects.contains(leader));
                // A node that reaches no quorum may be the partitioned one. Without a pre-vote it would
                // depose a healthy leader.
                let is_certain = died && core.instance.server(|server| self.may_win(server)).unwrap_or(false);
                if core.campaign(if is_certain { CampaignKind::Vote } else { CampaignKind::PreVote }) {
                    vacancy.tries = vacancy.tries.wrapping_add(1);
                    vacancy.due = now + self.campaign_backoff(core, vacancy.tries);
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
        let gone = match seen.leader {
            Some(leader) if leader != core.node => {
                let is_gone = core.has_lost(leader, seen.raft_term, &self.suspects);
                if !is_gone && core.has_leader_contact() {
                    return None;
                }
                if is_gone || core.since_leader_contact().is_some() {
                    LeaderLoss::Known(leader)
                } else {
                    LeaderLoss::NoContact(leader)
                }
            }
            Some(_) | None => LeaderLoss::Unknown,
        };
        let may_stand = |server: &ServerMetrics| {
            server.state != ServerState::Leader && voters(server).contains(&core.node)
        };
        core.instance.server(may_stand).unwrap_or(false).then_some(gone)
    }

    /// Whether a quorum of the voters is reachable, counting this node.
    fn may_win(&self, server: &ServerMetrics) -> bool {
        let is_there =
            |voter| voter == server.id || !(self.peers.has_failed(voter) || self.suspects.contains(voter));
        let mut configs = server.membership_config.membership().get_joint_config().iter();
        configs.all(|voters| is_quorum_of(voters, is_there))
    }

    /// How long this node waits for other voters to campaign first.
    fn campaign_delay(&self, core: &GroupCore, gone: LeaderLoss) -> Duration {
        let (dead, patience) = match gone {
            LeaderLoss::Known(leader) => (Some(leader), Duration::ZERO),
            // This node's streams wait for contact with the meta leader, which a vote request prompts to send
            // a heartbeat.
            LeaderLoss::NoContact(leader) if core.id == GroupId::META => (Some(leader), Duration::ZERO),
            // It most likely still leads, and sends a heartbeat once it notices that this node is back.
            LeaderLoss::NoContact(leader) => (Some(leader), self.config.election_max),
            // A leader may be about to announce itself.
            LeaderLoss::Unknown => (None, self.stagger(core)),
        };
        let mut voters = core.instance.server(voters).unwrap_or_default();
        dead.map(|dead| voters.remove(&dead));
        if voters.len() <= 1 {
            return patience;
        }
        patience + self.stagger(core) * campaign_rank(&voters, core.id, core.node)
    }

    fn stagger(&self, core: &GroupCore) -> Duration {
        let stagger = self.config.candidate_stagger;
        if core.is_new() { stagger / 4 } else { stagger }
    }

    /// Time between two campaigns, different for each voter and attempt.
    fn campaign_backoff(&self, core: &GroupCore, tries: u32) -> Duration {
        let mut hasher = DefaultHasher::new();
        (core.node.0, core.id.0, tries).hash(&mut hasher);
        // A new group has no leader to wait for, only members that have not opened it yet.
        let (shortest, longest) = if core.is_new() {
            (self.config.candidate_stagger, self.config.election_min)
        } else {
            (self.config.election_min, self.config.election_max)
        };
        let share = u32::try_from(hasher.finish() % 1000).unwrap_or(0);
        shortest + longest.saturating_sub(shortest) * share / 1000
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

/// The candidate that a voter voted for, and when, in milliseconds of the `peers` clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantedVote {
    candidate: NodeId,
    at: u64,
}

/// Why a group has no leader.
#[derive(Clone, Copy)]
enum LeaderLoss {
    /// The last leader has failed or stepped down.
    Known(NodeId),
    /// Nothing was received from the leader since this node opened the group.
    NoContact(NodeId),
    /// No leader is known, or this node was the leader before it restarted.
    Unknown,
}

impl LeaderLoss {
    fn releases_lease(self) -> bool {
        matches!(self, Self::Known(_))
    }
}

/// The number of voters that campaign before this one. Each voter is first in some groups.
pub(crate) fn campaign_rank(voters: &BTreeSet<NodeId>, group: GroupId, node: NodeId) -> u32 {
    let count = voters.len().max(1);
    let position = voters.iter().position(|voter| *voter == node).unwrap_or(0);
    let first = usize::try_from(group.0 % count as u64).unwrap_or(0);
    u32::try_from((position + count - first) % count).unwrap_or(u32::MAX)
}

/// The nodes that may campaign: the voters of the latest membership and of the committed one.
fn voters(server: &ServerMetrics) -> BTreeSet<NodeId> {
    server.membership_config.voter_ids().chain(server.committed_membership_config.voter_ids()).collect()
}

impl GroupCore {
    fn other_members(&self) -> Vec<NodeId> {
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

    /// Records that `leader` no longer leads this group. Returns false if it was not the known leader.
    pub(crate) fn mark_leader_lost(&self, leader: NodeId) -> bool {
        let seen = *self.leadership.borrow();
        let did_lead = seen.leader == Some(leader) && leader != self.node;
        if did_lead {
            self.is_leader_loss_tentative.store(false, Ordering::Release);
            self.leader_lost_term.store(seen.raft_term, Ordering::Release);
            self.election_triggers.mark(self.id);
        }
        did_lead
    }

    /// Handles a vote request from the current leader, which shows that it no longer leads, unless the
    /// request predates its leadership.
    pub(crate) fn mark_leader_lost_if_candidate(&self, vote: &Vote) -> bool {
        let candidate = vote.leader_id();
        let raft_term = self.leadership.borrow().raft_term;
        let is_lost = candidate.term > raft_term && self.mark_leader_lost(candidate.node_id);
        if is_lost {
            self.is_leader_loss_tentative.store(true, Ordering::Release);
        }
        is_lost
    }

    /// Handles an append of `raft_term`. Its leader has won after all, if a vote request made it seem lost.
    pub(crate) fn revoke_tentative_loss(&self, raft_term: u64) {
        if self.is_leader_loss_tentative.load(Ordering::Acquire) {
            // Fails for the append of another term, which proves nothing.
            let _ = self.leader_lost_term.compare_exchange(raft_term, 0, Ordering::AcqRel, Ordering::Relaxed);
        }
    }

    /// Time since the leader's last request; `None` if none arrived since this node opened the group.
    fn since_leader_contact(&self) -> Option<Duration> {
        let heard = self.leader_contact_at.load(Ordering::Relaxed);
        (heard > 0).then(|| self.peers.since(heard))
    }

    /// Whether the leader has recently sent a request in this group. This is stronger than its node being
    /// alive.
    pub(crate) fn has_leader_contact(&self) -> bool {
        let limit = self.config.group_heartbeat * HEARTBEATS_MISSED;
        self.since_leader_contact().is_some_and(|silence| silence <= limit)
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
        self.abandoned_term.store(self.leadership.borrow().raft_term, Ordering::Release);
        self.election_triggers.mark(self.id);
    }

    pub(crate) fn has_abandoned_leadership(&self) -> bool {
        let seen = *self.leadership.borrow();
        seen.leader == Some(self.node) && self.abandoned_term.load(Ordering::Acquire) == seen.raft_term
    }

    /// Starts a campaign. Returns false if the call must be retried.
    pub(crate) fn campaign(self: &Arc<Self>, asking: CampaignKind) -> bool {
        let stands = self.try_with_instance(move |raft| {
            poll_once(raft.trigger().elect(asking == CampaignKind::PreVote)).is_some()
        });
        if stands && asking == CampaignKind::Vote {
            self.record_granted_vote(self.node);
        }
        stands
    }

    /// Records a vote for `candidate`, which then has a grace period to announce its leadership.
    pub(crate) fn record_granted_vote(&self, candidate: NodeId) {
        *self.granted_vote.lock() = Some(GrantedVote { candidate, at: self.peers.millis() });
    }

    /// The candidate whose grace period is running. openraft also orders candidates within a term, so without
    /// it a late candidate would replace a newly elected leader whose first entries are already acknowledged.
    pub(crate) fn protected_candidate(&self, suspects: &Suspects) -> Option<NodeId> {
        let promise = self.granted_vote.lock().as_ref().copied()?;
        let GrantedVote { candidate, at } = promise;
        let holds = self.peers.since(at) < self.config.election_min / 2;
        let lives =
            candidate == self.node || (self.peers.is_alive(candidate) && !suspects.contains(candidate));
        (holds && lives).then_some(candidate)
    }

    /// Whether the group has never had a leader, as far as this node knows.
    fn is_new(&self) -> bool {
        self.leadership.borrow().raft_term <= 1
    }
}

pub(crate) fn heartbeat_frame(head: Bytes) -> Frame {
    response_frame(NO_GROUP, Kind::NodeHeartbeat, head)
}
