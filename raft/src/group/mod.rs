//! The handle to one group on this node: proposals, reads, leadership and membership changes.

pub(crate) mod confirmation;
mod copies;
mod fast_path;
pub(crate) mod force;
pub(crate) mod health;
mod members;
pub(crate) mod outbox;
pub(crate) mod proposals;
pub(crate) mod queue;
pub(crate) mod read_index;
pub(crate) mod registry;
pub(crate) mod reset;
mod transfer;
pub(crate) mod unopened;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::kind::{BLOCK, INLINE};
use levee_storage::{EntryLog, LogEntry, SpaceClass, Storage};
use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::config::Config;
use crate::early::SyncWaiver;
use crate::election::ElectionTriggers;
use crate::election::leadership::Leadership;
use crate::election::peers::Peers;
use crate::election::state::Election;
use crate::error::{Error, ProposeError};
use crate::group::health::FollowerLag;
use crate::group::proposals::{PendingProposals, Proposal, ProposalCallback};
use crate::group::queue::GroupQueue;
use crate::group::read_index::ReadIndex;
use crate::health::{ACCEPTS_NONE, Health, PROPOSES_NONE};
use crate::quiesce::instance::{Instance, ServerMetrics};
use crate::runtime::tasks::poll_once;
use crate::snapshot::receive::Transfer;
use crate::store::state_machine::Applied;
use crate::transport::ENTRY_BYTES_MAX;
use crate::types::{Fatal, LeaderId, Membership, Proposed, Raft, is_quorum_of};

/// Maximum lag, in entries, at which a member counts as caught up.
pub(crate) const CAUGHT_UP_LAG_MAX: u64 = 128;

/// A handle to one group of this node. Clones are the same group.
#[derive(Clone)]
pub struct Group(pub(crate) Arc<GroupCore>);

/// A group's shutdown state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Stopping {
    No,
    Requested,
    Stopped,
}

pub(crate) struct GroupCore {
    pub(crate) id: GroupId,
    pub(crate) node: NodeId,
    pub(crate) instance: Instance,
    pub(crate) log: EntryLog,
    pub(crate) storage: Arc<Storage>,
    pub(crate) config: Arc<Config>,
    pub(crate) pending_proposals: Arc<PendingProposals>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) quorum_lost: watch::Sender<bool>,
    /// Locked for one transition or one copy, and never while another lock is taken. An append of a durable
    /// group takes it once; a proposal does not take it.
    pub(crate) election: Mutex<Election>,
    pub(crate) election_triggers: Arc<ElectionTriggers>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) health: Arc<Health>,
    follower_lag: Mutex<FollowerLag>,
    /// When this leader's last transfer to each node failed.
    failed_transfers: Mutex<BTreeMap<NodeId, tokio::time::Instant>>,
    pub(crate) stopping: watch::Sender<Stopping>,
    /// Set until the first append or snapshot arrives from a leader that knows this node as a learner. Until
    /// then its empty log must not count in an election. Not part of `election`, because every append reads it first.
    pub(crate) awaiting_first_append: AtomicBool,
    /// Whether a power failure may lose the log tail.
    pub(crate) is_volatile: bool,
    /// Set when a leader requested the truncation of committed entries.
    pub(crate) truncated_committed: Arc<AtomicBool>,
    pub(crate) diverged_groups: Arc<GroupQueue>,
    /// Aborts a log append that is waiting for disk space.
    pub(crate) closing: Arc<AtomicBool>,
    /// The snapshot that is being received.
    pub(crate) transfer: Mutex<Option<Transfer>>,
    /// The index after that snapshot, until it is installed or dropped. Readable while the transfer waits for the disk.
    pub(crate) incoming_next: Mutex<Weak<u64>>,
    /// Resolves when the machine is dropped.
    pub(crate) machine_dropped: Mutex<Option<oneshot::Receiver<()>>>,
}

levee_runtime::thread_safe! {
    GroupCore: id, node, instance, log, storage, config, pending_proposals, applied, leadership, quorum_lost,
    election, election_triggers, peers, health, follower_lag, failed_transfers, stopping,
    awaiting_first_append, is_volatile, truncated_committed, diverged_groups, closing, transfer,
    incoming_next, machine_dropped
}

/// A group as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct GroupStatus {
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub raft_term: u64,
    /// Last index in this node's log.
    pub last_index: Option<u64>,
    /// Last index this node knows to be committed.
    pub committed: Option<u64>,
    /// Last index applied here.
    pub applied: Option<u64>,
    /// Last index that is in a checkpoint here.
    pub checkpointed: Option<u64>,
    /// Last index purged from this node's log.
    pub purged: Option<u64>,
    /// Voters of all configurations in effect.
    pub voters: BTreeSet<NodeId>,
    /// Members that replicate the log without a vote.
    pub learners: BTreeSet<NodeId>,
    /// The other members as the leader sees them; empty on others.
    pub replicas: Vec<ReplicaStatus>,
    /// Why the group stopped on this node, if it did.
    pub stopped: Option<String>,
    /// Whether this replica is quiesced: it is idle and holds little memory until the next request.
    pub quiesced: bool,
}

/// One member as its leader sees it.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The member.
    pub node: NodeId,
    /// Last index that the member is known to have, synced.
    pub matched: Option<u64>,
    /// Entries of the leader's log that the member is not known to have.
    pub lag: u64,
    /// Time since the last contact with the member; `None` if it has never responded in this group.
    pub since_contact: Option<Duration>,
}

impl Group {
    /// The group's id.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.0.id
    }

    /// Proposes an entry. The order of calls is the order in the log; several proposals may be in flight.
    ///
    /// Never blocks: the proposal is rejected if the group's queue is full.
    pub fn propose(&self, kind: u8, payload: Bytes) -> Proposal {
        let (then, proposal) = Proposal::new();
        self.propose_then(kind, payload, then);
        proposal
    }

    /// Like [`propose`](Self::propose), for an entry that is valid only while this node leads in `raft_term`.
    /// In any later term it is rejected, regardless of when this node notices the new term.
    pub fn propose_in(&self, raft_term: u64, kind: u8, payload: Bytes) -> Proposal {
        let (then, proposal) = Proposal::new();
        self.propose_in_then(Some(raft_term), kind, payload, then);
        proposal
    }

    /// Like [`propose`](Self::propose), but calls `then` once with the outcome, in log order for applied
    /// entries. `then` must not block: it runs on the apply task, or within this call if the proposal is
    /// rejected.
    pub fn propose_then(&self, kind: u8, payload: Bytes, then: ProposalCallback) {
        self.propose_in_then(None, kind, payload, then);
    }

    /// Like [`propose_then`](Self::propose_then). With a term, the entry is valid only in that term, as with
    /// [`propose_in`](Self::propose_in).
    pub fn propose_in_then(&self, raft_term: Option<u64>, kind: u8, payload: Bytes, then: ProposalCallback) {
        let room = if kind == BLOCK { SpaceClass::Messages } else { SpaceClass::SmallEntries };
        if let Err((then, error)) = self.try_propose(raft_term, room, Proposed::synced(kind, payload), then) {
            then(Err(error));
        }
    }

    /// Like [`propose_in_then`](Self::propose_in_then), for an entry with so many messages that may commit before its sync, once
    /// every voter has received it. It is lost only if a quorum loses unsynced writes, and the next leader then
    /// [knows that](Self::may_have_lost_entries).
    pub fn propose_early(
        &self,
        raft_term: Option<u64>,
        kind: u8,
        payload: Bytes,
        messages: u32,
        then: ProposalCallback,
    ) {
        debug_assert!(!self.0.is_volatile, "a memory group does not wait for syncs anyway");
        let room = if kind == BLOCK { SpaceClass::Messages } else { SpaceClass::SmallEntries };
        let proposed = Proposed { early_messages: Some(messages), ..Proposed::synced(kind, payload) };
        if let Err((then, error)) = self.try_propose(raft_term, room, proposed, then) {
            then(Err(error));
        }
    }

    /// Like [`propose_in_then`](Self::propose_in_then), for a small block that a full disk takes as long as a follower would.
    pub fn propose_block_from_reserve(&self, raft_term: Option<u64>, payload: Bytes, then: ProposalCallback) {
        if let Err((then, error)) =
            self.try_propose(raft_term, SpaceClass::ProposedMessages, Proposed::synced(BLOCK, payload), then)
        {
            then(Err(error));
        }
    }

    /// Proposes an entry without messages. With a term, it is valid only in that term, as with [`propose_in`](Self::propose_in).
    pub fn propose_command(&self, raft_term: Option<u64>, payload: Bytes, waiver: SyncWaiver) -> Proposal {
        self.propose_inline(raft_term, SpaceClass::SmallEntries, payload, waiver)
    }

    /// Like [`propose_command`](Self::propose_command), for a rare entry that a full disk takes as long as it takes a new leader's.
    pub fn propose_essential(&self, payload: Bytes, waiver: SyncWaiver) -> Proposal {
        self.propose_inline(None, SpaceClass::Essential, payload, waiver)
    }

    fn propose_inline(
        &self,
        raft_term: Option<u64>,
        room: SpaceClass,
        payload: Bytes,
        waiver: SyncWaiver,
    ) -> Proposal {
        let SyncWaiver { is_early, is_disposable } = waiver;
        let proposed =
            Proposed { kind: INLINE, payload, early_messages: is_early.then_some(0), is_disposable };
        let (then, proposal) = Proposal::new();
        if let Err((then, error)) = self.try_propose(raft_term, room, proposed, then) {
            then(Err(error));
        }
        proposal
    }

    fn try_propose(
        &self,
        raft_term: Option<u64>,
        room: SpaceClass,
        proposed: Proposed,
        then: ProposalCallback,
    ) -> Result<(), (ProposalCallback, ProposeError)> {
        let (core, Proposed { kind, payload, .. }) = (&*self.0, &proposed);
        if *core.stopping.borrow() != Stopping::No {
            return Err((then, ProposeError::Stopped));
        }
        if *core.quorum_lost.borrow() {
            return Err((then, ProposeError::NotLeader { leader: None }));
        }
        let shortage = if room == SpaceClass::Messages { PROPOSES_NONE } else { ACCEPTS_NONE };
        if core.storage.check_space(room).is_err()
            || (*kind == BLOCK && core.is_quorum_short_of_space(shortage))
        {
            return Err((then, ProposeError::NoSpace));
        }
        // A peer closes the connection on a larger entry, and all groups share that connection.
        if payload.len() > ENTRY_BYTES_MAX {
            tracing::warn!(
                group = %core.id,
                "rejected an entry of {} bytes: it exceeds the replication size limit",
                payload.len()
            );
            return Err((then, ProposeError::NoSpace));
        }
        let (answer, ticket) = core.pending_proposals.register(then);
        let leader = raft_term.map(|term| LeaderId { term, node_id: core.node });
        let queue = move |raft: &Arc<Raft>| {
            let queued = match leader {
                None => poll_once(raft.client_write_ff(proposed, Some(answer))),
                Some(leader) => {
                    poll_once(raft.write(proposed).responder(answer).with_leader(leader).into_future())
                }
            };
            match queued {
                Some(Ok(())) => Ok(()),
                None if raft.metrics().borrow_watched().running_state.is_ok() => Err(ProposeError::Full),
                None | Some(Err(_)) => Err(ProposeError::Stopped),
            }
        };
        let waiting = Arc::clone(&core.pending_proposals);
        self.0.with_instance(queue, move |queued| match queued.unwrap_or(Err(ProposeError::Stopped)) {
            Ok(()) => waiting.queued(ticket),
            Err(error) => waiting.resolve(ticket, Err(error)),
        });
        Ok(())
    }

    /// Returns when this node has applied every write that was acknowledged anywhere before the call, and was
    /// still the leader after it. This is one round of a [`ReadIndex`].
    pub async fn read_barrier(&self) -> Result<(), Error> {
        ReadIndex::default().confirm(self).await
    }

    /// Waits for the proposals in flight, and returns whether all that were proposed before the call are applied. A reply that
    /// stands in for a proposal then has the place in the order that the proposal would have had.
    pub async fn earlier_proposals_applied(&self) -> bool {
        // An entry stays in the log when its proposal fails with an unknown outcome.
        let logged = self.0.log.last();
        if let Some(applied) = self.0.pending_proposals.watch_newest()
            && applied.await.is_err()
        {
            return false;
        }
        logged.is_none_or(|last| last.index < self.applied_next())
    }

    /// Watches the leadership. The watch also fires when a follower learns its leader's position, because
    /// that may change [`is_current`](Self::is_current).
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.subscribe()
    }

    /// Next index to apply: everything below it is in the machine's state.
    #[must_use]
    pub fn applied_next(&self) -> u64 {
        self.0.applied.next.load(Ordering::Acquire)
    }

    /// The group as this node sees it now.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        let Some(raft) = self.0.instance.running() else { return self.quiesced_status() };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let last = metrics.last_log_index;
        let next = |next: &AtomicU64| next.load(Ordering::Acquire).checked_sub(1);
        let heard = metrics.heartbeat.as_ref();
        let replicas = metrics.replication.iter().flatten().filter(|(node, _)| **node != self.0.node);
        GroupStatus {
            leader: self.0.leadership.borrow().leader,
            raft_term: metrics.current_term,
            last_index: last,
            committed: metrics.local_committed.as_ref().map(|id| id.index),
            applied: next(&self.0.applied.next),
            checkpointed: next(&self.0.applied.checkpointed_next),
            purged: self.0.log.purged().map(|id| id.index),
            voters: members.voter_ids().collect(),
            learners: members.non_write_voter_ids().collect(),
            replicas: replicas
                .map(|(node, matched)| ReplicaStatus {
                    node: *node,
                    matched: matched.as_ref().map(|id| id.index),
                    lag: last
                        .map_or(0, |last| last + 1)
                        .saturating_sub(matched.as_ref().map_or(0, |id| id.index + 1)),
                    since_contact: {
                        let heard = heard.and_then(|heard| heard.get(node)).and_then(|at| *at);
                        let of_node = self.0.peers.since_contact(*node);
                        let answered = matched.is_some().then_some(of_node);
                        heard.map(|at| at.elapsed().min(of_node)).or(answered)
                    },
                })
                .collect(),
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
            quiesced: false,
        }
    }

    fn quiesced_status(&self) -> GroupStatus {
        let core = &self.0;
        let last = core.log.last().map(|id| id.index);
        let status = core.instance.server(|known| GroupStatus {
            leader: core.leadership.borrow().leader,
            raft_term: known.vote.leader_id().term,
            last_index: last,
            committed: last,
            applied: last,
            checkpointed: last,
            purged: core.log.purged().map(|id| id.index),
            voters: known.membership_config.membership().voter_ids().collect(),
            learners: known.membership_config.membership().non_write_voter_ids().collect(),
            replicas: Vec::new(),
            stopped: None,
            quiesced: true,
        });
        GroupStatus { replicas: core.quiesced_replicas(), ..status.unwrap_or_default() }
    }

    /// Whether the node is in neither the effective membership nor one that could take effect again. False
    /// while no membership is known, as in a group that was just opened. A follower's result for itself
    /// proves nothing: its log may end before the entry that added it.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        let has_left = |server: &ServerMetrics| {
            let mut configs = [&server.membership_config, &server.committed_membership_config].into_iter();
            let is_known = server.membership_config.nodes().next().is_some();
            is_known && !configs.any(|members| members.nodes().any(|(member, _)| *member == node))
        };
        self.0.instance.server(has_left).unwrap_or(false)
    }

    /// Whether this node still leads the group although it was removed from it.
    pub(crate) fn is_removed_leader(&self) -> bool {
        let leads = |server: &ServerMetrics| server.state == ServerState::Leader;
        self.0.instance.server(leads).unwrap_or(false) && self.has_left(self.0.node)
    }

    /// Handles another node's announcement that it leads the group as of `raft_term`. No member contacts a
    /// leader that was removed from the group, so it would otherwise consider itself the leader for another
    /// heartbeat interval.
    pub fn on_leader_announced(&self, raft_term: u64) {
        let is_older = |server: &ServerMetrics| {
            server.state == ServerState::Leader && server.vote.leader_id().term < raft_term
        };
        if self.0.instance.server(is_older).unwrap_or(false) {
            // A leader that is still a member is unaffected. Skipped if the group's queue is full, which
            // costs that interval.
            self.0
                .with_instance(|raft| drop(poll_once(raft.trigger().refresh_server_state(None, None))), drop);
        }
    }

    /// Writes a checkpoint of what is applied now. It is not synced by itself.
    pub fn checkpoint(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // The last checkpoint of a quiesced group covers everything.
            let Some(raft) = self.0.instance.running() else { return Ok(()) };
            let done = raft.with_state_machine(|machine| Box::pin(machine.checkpoint())).await;
            Ok(done.map_err(|fatal| self.stopped(&fatal))??)
        })
    }

    /// Starts a checkpoint, and does not wait until it is written.
    pub(crate) async fn start_checkpoint(&self) -> Result<(), Error> {
        let Some(raft) = self.0.instance.running() else { return Ok(()) };
        let begun = raft.with_state_machine(|machine| Box::pin(ready(machine.start_checkpoint()))).await;
        Ok(begun.map_err(|fatal| self.stopped(&fatal))??)
    }

    fn must_lead(&self) -> Result<(), Error> {
        match self.0.instance.server(|server| (server.state, server.current_leader)) {
            Some((ServerState::Leader, _)) => Ok(()),
            seen => Err(Error::NotLeader { group: self.0.id, leader: seen.and_then(|(_, leader)| leader) }),
        }
    }

    pub(crate) fn stopped(&self, fatal: &Fatal) -> Error {
        Error::Stopped { group: self.0.id, reason: fatal.to_string() }
    }

    /// Prepares the group for removal from this node: it accepts no more proposals, and writes no checkpoint
    /// when it stops.
    pub fn prepare_removal(&self) {
        self.request_stop();
    }

    /// Requests a stop. Returns true for the first request.
    fn request_stop(&self) -> bool {
        self.0.stopping.send_if_modified(|stopping| {
            let first = *stopping == Stopping::No;
            if first {
                *stopping = Stopping::Requested;
                self.0.closing.store(true, Ordering::Release);
            }
            first
        })
    }

    /// Stops the group and waits until all its writes have ended.
    pub(crate) async fn stop(&self) {
        if self.request_stop() {
            // Optional: it only shortens the log replay when the group next opens.
            let _ = self.checkpoint().await;
        }
        self.0.close_instance().await;
        let gone = self.0.machine_dropped.lock().take();
        if let Some(gone) = gone {
            let _ = gone.await;
        }
        self.0.instance.network.early.close().await;
        self.0.transfer.lock().take();
        self.0.mark_stopped();
    }
}

impl std::fmt::Debug for Group {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Group")
            .field("id", &self.0.id)
            .field("leadership", &*self.0.leadership.borrow())
            .finish()
    }
}

impl GroupCore {
    pub(crate) fn set_leadership(&self, now: Leadership) {
        let mut lost = false;
        let now_millis = self.peers.millis();
        self.leadership.send_if_modified(|known| {
            // The node may have lost and regained leadership between two updates.
            let other_term = known.raft_term != now.raft_term;
            lost = known.leading && (!now.leading || other_term);
            // Term 0 is a replica that has just been created or opened.
            if known.raft_term != 0 && now.raft_term > known.raft_term {
                crate::metrics::election();
            }
            let began = now.leading && (!known.leading || other_term);
            let now = Leadership { epoch: known.epoch + u64::from(began), ..now };
            if (known.leader, known.raft_term) != (now.leader, now.raft_term) {
                // Before the leader is visible, or its node's restart could be taken to end this leadership.
                self.election.lock().on_new_leader(now_millis);
            }
            let changed = *known != now;
            *known = now;
            changed
        });
        self.election_triggers.mark(self.id);
        if lost {
            // openraft resolves these proposals only when it learns their outcome, which may be never.
            self.pending_proposals.release_all(now.leader);
        }
    }

    /// Detects when a leader loses and regains its quorum. Returns true while the quorum is lost.
    pub(crate) fn check_quorum(self: &Arc<Self>) -> bool {
        // Only the election loop calls this, so the state cannot change between the two steps.
        let lost = self.is_quorum_lost(self.election().quorum_lost_since());
        let now = tokio::time::Instant::now();
        if self.election.lock().on_quorum_checked(lost, now) {
            tracing::debug!(group = %self.id, "quorum lost; not serving until it returns");
        }
        if lost {
            self.send_heartbeat();
        }
        self.quorum_lost.send_if_modified(|known| std::mem::replace(known, lost) != lost);
        lost
    }

    /// Whether no quorum responds, either as nodes or in this group. Once the quorum is lost, only responses
    /// in this group restore it, because returning nodes may have elected another leader. All entries that
    /// were in flight must also be applied first, so that the resumed leadership does not see them arrive
    /// unexpectedly.
    fn is_quorum_lost(&self, since: Option<tokio::time::Instant>) -> bool {
        let Some(raft) = self.instance.running() else { return false };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return false;
        }
        if metrics.membership_config.voter_ids().all(|voter| voter == self.node) {
            return false;
        }
        let is_silent = self.is_quorum_unresponsive(metrics.membership_config.membership());
        let limit = self.config.quorum_lost_after;
        let limit = since.map_or(limit + 2 * self.config.group_heartbeat, |since| since.elapsed());
        let is_unanswered = match &metrics.last_quorum_acked {
            Some(at) => at.elapsed() > limit,
            // A resumed instance has no record of earlier responses.
            None => {
                since.is_some() || self.instance.since_resumed(&metrics.vote).is_some_and(|at| at > limit)
            }
        };
        let applied_next = self.applied.next.load(Ordering::Acquire);
        let is_behind = || metrics.last_log_index.is_some_and(|last| last >= applied_next);
        is_silent || is_unanswered || (since.is_some() && is_behind())
    }

    /// Whether the voters whose nodes responded within `quorum_lost_after` are too few for a quorum.
    pub(crate) fn is_quorum_unresponsive(&self, members: &Membership) -> bool {
        let limit = self.config.quorum_lost_after;
        let is_heard = |voter| voter == self.node || self.peers.since_contact(voter) <= limit;
        let mut configs = members.get_joint_config().iter();
        configs.any(|voters| !is_quorum_of(voters, is_heard))
    }

    /// Whether no quorum remains without the followers at this shortage level or worse. Ignores this node's
    /// own disk space.
    fn is_quorum_short_of_space(&self, shortage: u8) -> bool {
        if !self.health.is_any_full() {
            return false;
        }
        let is_full = |voter| self.health.is_full(voter, shortage);
        // A follower that is merely unresponsive accepts the logged entries when it returns.
        let is_there = |voter| shortage == ACCEPTS_NONE || self.peers.is_alive(voter);
        let takes = |voter| voter == self.node || (is_there(voter) && !is_full(voter));
        let lacks_room = |server: &ServerMetrics| {
            let mut configs = server.membership_config.membership().get_joint_config().iter();
            configs.any(|voters| voters.iter().any(|voter| is_full(*voter)) && !is_quorum_of(voters, takes))
        };
        self.instance.server(lacks_room).unwrap_or(false)
    }

    /// Whether this leader has proposed messages for which its followers lack disk space. No later entry
    /// could then commit, not even a purge that frees space. A leader whose log ends before those messages
    /// can make progress.
    pub(crate) fn is_stuck(&self) -> bool {
        if *self.quorum_lost.borrow()
            || !self.is_quorum_short_of_space(ACCEPTS_NONE)
            || self.has_abandoned_leadership()
        {
            return false;
        }
        let Some(raft) = self.instance.running() else { return false };
        let (leads, next) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let next = metrics.local_committed.as_ref().map_or(0, |id| id.index + 1);
            (metrics.state == ServerState::Leader, next)
        };
        // The rejected entries are in the first append that the followers are sent.
        let has_messages = |entries: Vec<LogEntry>| entries.iter().any(|entry| entry.kind == BLOCK);
        leads && self.log.read(next, u64::MAX, self.config.append_bytes).is_ok_and(has_messages)
    }

    pub(crate) fn has_member(&self, node: NodeId) -> bool {
        let is_member =
            |server: &ServerMetrics| server.membership_config.nodes().any(|(member, _)| *member == node);
        self.instance.server(is_member).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use levee_storage::kind::INLINE;
    use levee_storage::{Batch, MemoryDisk, Sync};

    use super::*;
    use crate::group::registry::{Groups, JoinMode};
    use crate::machine::{CommittedEntry, ReplicatedMachine, Reply};
    use crate::transport::LocalNetwork;

    /// Counts its checkpoints.
    struct Counting(Arc<AtomicU64>);

    impl ReplicatedMachine for Counting {
        fn apply(&mut self, _: CommittedEntry) -> Result<Reply, levee_storage::Error> {
            Ok(Box::new(()))
        }

        fn checkpoint(&mut self, _: &mut Batch) -> Result<(), levee_storage::Error> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }

        fn reload(&mut self) -> Result<(), levee_storage::Error> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_group_that_is_to_be_removed_writes_no_checkpoint_when_it_stops() {
        let checkpoints = async |is_let_go: bool| {
            let (node, id, written) = (NodeId(1), GroupId(16), Arc::new(AtomicU64::new(0)));
            let config = Config { checkpoint_after: Duration::from_secs(3600), ..Config::default() };
            let storage = Storage::in_memory(MemoryDisk::new());
            let groups = Groups::new(node, storage, LocalNetwork::new(7).transport(node), config);
            let machine = Box::new(Counting(Arc::clone(&written)));
            let group =
                groups.open(id, Sync::Always, machine, JoinMode::Bootstrap([node].into())).await.unwrap();
            drop(group.leadership().wait_for(|now| now.leading).await.unwrap());
            group.propose(INLINE, Bytes::from_static(b"one")).await.unwrap();

            if is_let_go {
                group.prepare_removal();
            }
            groups.close(id).await;
            written.load(Ordering::Relaxed)
        };

        assert_eq!(checkpoints(false).await, 1);
        assert_eq!(checkpoints(true).await, 0);
    }

    const GROUP: GroupId = GroupId(16);

    /// Starts `count` nodes that bootstrap a group.
    async fn founded(network: &Arc<LocalNetwork>, count: u64) -> Vec<Arc<Groups>> {
        let founders: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
        let mut nodes = Vec::new();
        for node in founders.iter().copied() {
            let storage = Storage::in_memory(MemoryDisk::new());
            let groups = Groups::new(node, storage, network.transport(node), Config::default());
            let machine = Box::new(Counting(Arc::default()));
            let birth = JoinMode::Bootstrap(founders.clone());
            groups.open(GROUP, Sync::Always, machine, birth).await.unwrap();
            nodes.push(groups);
        }
        nodes
    }

    /// Waits until one of these nodes leads the group. The timeout is well below that for missed group
    /// heartbeats.
    async fn led(nodes: &[Arc<Groups>]) -> Group {
        let leads = |group: &Group| group.leadership().borrow().leading;
        for _ in 0..1000 {
            if let Some(leader) = nodes.iter().filter_map(|node| node.group(GROUP)).find(leads) {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("no leader");
    }

    /// Removes the leader from the group and returns the remaining nodes.
    async fn take_out(leader: &Group, nodes: &[Arc<Groups>]) -> Vec<Arc<Groups>> {
        let stays = |node: &&Arc<Groups>| node.node() != leader.0.node;
        let left: Vec<Arc<Groups>> = nodes.iter().filter(stays).cloned().collect();
        leader.set_members(left.iter().map(|node| node.node()).collect()).await.unwrap();
        left
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_entry_above_the_transport_limit_is_rejected() {
        let nodes = founded(&LocalNetwork::new(7), 1).await;
        let group = led(&nodes).await;

        let refused = group.propose(INLINE, Bytes::from(vec![0_u8; ENTRY_BYTES_MAX + 1])).await;

        assert!(matches!(refused, Err(ProposeError::NoSpace)), "{refused:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_removed_leader_steps_down_when_it_learns_of_the_new_leader() {
        let nodes = founded(&LocalNetwork::new(7), 2).await;
        let old = led(&nodes).await;
        old.on_leader_announced(u64::MAX);
        old.propose(INLINE, Bytes::from_static(b"a member goes on")).await.unwrap();
        let left = take_out(&old, &nodes).await;
        let raft_term = led(&left).await.leadership().borrow().raft_term;

        old.on_leader_announced(raft_term);

        let mut leadership = old.leadership();
        let ended = leadership.wait_for(|now| !now.leading);
        assert!(tokio::time::timeout(Duration::from_secs(5), ended).await.is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_unreachable_successor_of_a_removed_leader_does_not_block_the_election() {
        let network = LocalNetwork::new(7);
        let nodes = founded(&network, 4).await;
        let old = led(&nodes).await;

        let mut left = take_out(&old, &nodes).await;
        // openraft transfers leadership to the last of the caught-up voters.
        let asked = left.pop().unwrap();
        network.isolate(asked.node());

        led(&left).await;
    }
}
