//! A group on this node: propose, read, watch the leadership, change the members.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::kind::BLOCK;
use levee_storage::{EntryLog, LogEntry, Room, Storage};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, EmptyNode, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::config::Config;
use crate::elections::{PROPOSES_NONE, Promise, Restless, TAKES_NONE, turn};
use crate::error::{Error, ProposeError};
use crate::instance::{Instance, Server};
use crate::leadership::Leadership;
use crate::peers::Peers;
use crate::proposals::{Proposal, Then, Waiting};
use crate::read_index::ReadIndex;
use crate::receive::Transfer;
use crate::starting_over::Overruled;
use crate::state_machine::{Applied, Floors};
use crate::tasks::at_once;
use crate::transport::ENTRY_BYTES_MAX;
use crate::types::{Fatal, LeaderId, LogId, Membership, Proposed, Raft, TypeConfig, Vote, is_majority};

/// Entries that a voter may lack and still count as one that has the log: a busy group is always a little ahead.
const CARRIER_LAG_MAX: u64 = 1024;
/// Entries that a member may lack and have nearly everything.
const NEAR: u64 = 128;

/// A handle to one group of this node. Clones are the same group.
#[derive(Clone)]
pub struct Group(pub(crate) Arc<GroupCore>);

/// How far a group is on its way out.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Stopping {
    No,
    Asked,
    Stopped,
}

pub(crate) struct GroupCore {
    pub(crate) id: GroupId,
    pub(crate) node: NodeId,
    pub(crate) instance: Instance,
    pub(crate) log: EntryLog,
    pub(crate) storage: Arc<Storage>,
    pub(crate) config: Arc<Config>,
    pub(crate) waiting: Arc<Waiting>,
    pub(crate) applied: Arc<Applied>,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) majority_lost: watch::Sender<bool>,
    /// When that was last noticed and not over.
    pub(crate) majority_lost_since: Mutex<Option<tokio::time::Instant>>,
    /// The term in which the leader that is known does not lead any more; 0 for none.
    pub(crate) doubted: AtomicU64,
    /// When something came from the leader last, in milliseconds of `peers`; 0 if nothing did.
    pub(crate) leader_heard: AtomicU64,
    /// The index that this replica applies next when it has come to where its leader was; 0 while that is not known.
    pub(crate) current_from: AtomicU64,
    /// When this node learned who leads, in milliseconds of `peers`.
    pub(crate) led_since: AtomicU64,
    /// Whom this voter was for last.
    pub(crate) promise: Mutex<Option<Promise>>,
    /// The term in which this leader gave up; 0 for none.
    pub(crate) given_up: AtomicU64,
    pub(crate) restless: Arc<Restless>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) stopping: watch::Sender<Stopping>,
    /// Set while this node has not been told, by a leader that knows it as a learner, what the log holds: until
    /// then its empty log must not be counted in an election.
    pub(crate) unborn: AtomicBool,
    /// A power cut may take the end of its log.
    pub(crate) is_volatile: bool,
    /// Set when a leader would have had committed entries truncated.
    pub(crate) taken_back: Arc<AtomicBool>,
    /// The vote of the leader by which this replica is overruled.
    pub(crate) overruled_by: Mutex<Option<Vote>>,
    /// A replica that was started over, or added, does not vote for logs that end before this.
    pub(crate) vote_floor: Mutex<Option<LogId>>,
    pub(crate) overruled: Arc<Overruled>,
    /// Ends a log append that waits for room on the disk.
    pub(crate) closing: Arc<AtomicBool>,
    /// The snapshot that is being received.
    pub(crate) transfer: Mutex<Option<Transfer>>,
    /// Resolves when the machine is gone.
    pub(crate) gone: Mutex<Option<oneshot::Receiver<()>>>,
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
    /// Last index that is gone from this node's log.
    pub purged: Option<u64>,
    /// Members that vote, of all configurations in force.
    pub voters: BTreeSet<NodeId>,
    /// Members that only follow.
    pub learners: BTreeSet<NodeId>,
    /// The other members as the leader sees them; empty on others.
    pub replicas: Vec<ReplicaStatus>,
    /// Why the group stopped on this node, if it did.
    pub stopped: Option<String>,
    /// Nothing happened for a while, and this replica keeps little of itself in memory until something does.
    pub resting: bool,
}

impl GroupStatus {
    fn successor(&self, group: GroupId, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let may_lead =
            |replica: &&ReplicaStatus| self.voters.contains(&replica.node) && is_reachable(replica.node);
        let candidates: Vec<&ReplicaStatus> = self.replicas.iter().filter(may_lead).collect();
        let least = candidates.iter().map(|replica| replica.lag).min()?;
        let near = candidates.iter().filter(|replica| replica.lag <= least + NEAR);
        let near: BTreeSet<NodeId> = near.map(|replica| replica.node).collect();
        near.iter().copied().find(|node| turn(&near, group, *node) == 0)
    }
}

/// One member as its leader sees it.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The member.
    pub node: NodeId,
    /// Last index that the member is known to have, synced.
    pub matched: Option<u64>,
    /// Entries of the leader's log it is not known to have.
    pub lag: u64,
    /// How long nothing came from it; `None` if it never answered in this group.
    pub silent_for: Option<Duration>,
}

impl Group {
    /// The group's number.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.0.id
    }

    /// Proposes an entry. The order of calls is the order in the log; several may be under way.
    ///
    /// Never blocks: when the group's queue is full the proposal is refused.
    pub fn propose(&self, kind: u8, payload: Bytes) -> Proposal {
        let (then, proposal) = Proposal::new();
        self.propose_then(kind, payload, then);
        proposal
    }

    /// Proposes an entry like [`propose`](Self::propose) that makes sense in one leadership of this node only: in any
    /// later one it is refused, however early this node notices that it began.
    pub fn propose_in(&self, raft_term: u64, kind: u8, payload: Bytes) -> Proposal {
        let (then, proposal) = Proposal::new();
        if let Err((then, error)) = self.try_propose(Some(raft_term), kind, payload, then) {
            then(Err(error));
        }
        proposal
    }

    /// Proposes an entry like [`propose`](Self::propose); `then` is called once with what became of it, in the order
    /// of the log for what was applied. It runs where the entry is applied, or within this call if the proposal is
    /// refused: it must not block.
    pub fn propose_then(&self, kind: u8, payload: Bytes, then: Then) {
        if let Err((then, error)) = self.try_propose(None, kind, payload, then) {
            then(Err(error));
        }
    }

    fn try_propose(
        &self,
        raft_term: Option<u64>,
        kind: u8,
        payload: Bytes,
        then: Then,
    ) -> Result<(), (Then, ProposeError)> {
        let core = &*self.0;
        if *core.stopping.borrow() != Stopping::No {
            return Err((then, ProposeError::Stopped));
        }
        if *core.majority_lost.borrow() {
            return Err((then, ProposeError::NotLeader { leader: None }));
        }
        let room = if kind == BLOCK { Room::Messages } else { Room::SmallEntries };
        if core.storage.room(room).is_err() || (kind == BLOCK && core.is_majority_full(PROPOSES_NONE)) {
            return Err((then, ProposeError::NoRoom));
        }
        // Peers close the connection on which more comes, and that is the one of all groups.
        if payload.len() > ENTRY_BYTES_MAX {
            tracing::warn!(
                group = %core.id,
                "an entry of {} bytes is refused: no other node would take it",
                payload.len()
            );
            return Err((then, ProposeError::NoRoom));
        }
        let (answer, ticket) = core.waiting.register(then);
        let proposed = Proposed { kind, payload };
        let leader = raft_term.map(|term| LeaderId { term, node_id: core.node });
        let queue = move |raft: &Arc<Raft>| match leader {
            None => at_once(raft.client_write_ff(proposed, Some(answer))),
            Some(leader) => at_once(raft.write(proposed).responder(answer).with_leader(leader).into_future()),
        };
        let waiting = Arc::clone(&core.waiting);
        self.0.ask(queue, move |queued| match queued {
            Some(Some(Ok(()))) => waiting.queued(ticket),
            Some(Some(Err(_))) | None => waiting.answer(ticket, Err(ProposeError::Stopped)),
            Some(None) => waiting.answer(ticket, Err(ProposeError::Full)),
        });
        Ok(())
    }

    /// Returns when this node has applied every write that was acknowledged anywhere before the call, and was still the
    /// leader after it. This is one round of a [`ReadIndex`].
    pub async fn read_barrier(&self) -> Result<(), Error> {
        ReadIndex::default().confirm(self).await
    }

    /// Who leads, now and from now on. It also moves when a follower has heard how far its leader is, so that
    /// [`is_current`](Self::is_current) may say otherwise.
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
        let Some(raft) = self.0.instance.running() else { return self.status_at_rest() };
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
            learners: members.learner_ids().collect(),
            replicas: replicas
                .map(|(node, matched)| ReplicaStatus {
                    node: *node,
                    matched: matched.as_ref().map(|id| id.index),
                    lag: last
                        .map_or(0, |last| last + 1)
                        .saturating_sub(matched.as_ref().map_or(0, |id| id.index + 1)),
                    silent_for: {
                        let heard = heard.and_then(|heard| heard.get(node)).and_then(|at| *at);
                        let of_node = self.0.peers.silent_for(*node);
                        let answered = matched.is_some().then_some(of_node);
                        heard.map(|at| at.elapsed().min(of_node)).or(answered)
                    },
                })
                .collect(),
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
            resting: false,
        }
    }

    fn status_at_rest(&self) -> GroupStatus {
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
            learners: known.membership_config.membership().learner_ids().collect(),
            replicas: Vec::new(),
            stopped: None,
            resting: true,
        });
        GroupStatus { replicas: core.resting_replicas(), ..status.unwrap_or_default() }
    }

    /// Whether the node is in no configuration that is in force here, nor in one that could come back into force. No node has
    /// left as long as none is known, as when the group was only just opened. What a follower says of itself proves nothing:
    /// its log may end before the entry that made it a member.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        let has_left = |server: &Server| {
            let mut configs = [&server.membership_config, &server.committed_membership_config].into_iter();
            let is_known = server.membership_config.nodes().next().is_some();
            is_known && !configs.any(|members| members.nodes().any(|(member, _)| *member == node))
        };
        self.0.instance.server(has_left).unwrap_or(false)
    }

    /// Whether this node leads the group and was taken out of it.
    pub(crate) fn leads_from_outside(&self) -> bool {
        let leads = |server: &Server| server.state == ServerState::Leader;
        self.0.instance.server(leads).unwrap_or(false) && self.has_left(self.0.node)
    }

    /// Who is to take over from this leader when its node stops: a voter that can be reached and is near the end of the log.
    /// It is another one in each group, so that all of them together get what one node led.
    #[must_use]
    pub fn successor(&self, is_reachable: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let status = self.status();
        let fit = status.successor(self.0.id, |node| is_reachable(node) && self.is_fit_to_lead(node));
        fit.or_else(|| status.successor(self.0.id, is_reachable))
    }

    /// Hands leadership to another voter, and returns when it is seen to lead.
    pub async fn transfer(&self, to: NodeId) -> Result<(), Error> {
        let mut leadership = self.leadership();
        if leadership.borrow().leader == Some(to) {
            return Ok(());
        }
        self.must_lead()?;
        if !self.is_fit_to_lead(to) {
            return Err(Error::Impaired { group: self.0.id, node: to });
        }
        let raft = self.0.raft().await?;
        raft.trigger().transfer_leader(to).await.map_err(|fatal| self.stopped(&fatal))?;
        let seen = leadership.wait_for(|now| now.leader == Some(to));
        match tokio::time::timeout(self.0.config.majority_lost_after, seen).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(self.stopped(&Fatal::Stopped)),
            Err(_) => {
                self.0.give_up();
                Err(Error::NoMajority { group: self.0.id, attempted: "a leader transfer" })
            }
        }
    }

    /// Another node says that it leads the group since this term. A leader that was taken out of the group hears that from none
    /// of its members, and would take itself for the leader for a heartbeat's time.
    pub fn led_elsewhere(&self, raft_term: u64) {
        let is_older =
            |server: &Server| server.state == ServerState::Leader && server.vote.leader_id().term < raft_term;
        if self.0.instance.server(is_older).unwrap_or(false) {
            // Whoever is still a member goes on. Left out when the group's queue is full: then it takes that time.
            self.0.ask(|raft| drop(at_once(raft.trigger().refresh_server_state(None, None))), drop);
        }
    }

    /// Adds a member that follows without a vote, and returns when it has nearly caught up and its log says that it is one. A
    /// node that is a member already stays what it is.
    ///
    /// The node must have the group open. The wait has no limit of its own; what was added stays when it is given up.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), Error> {
        let raft = self.0.raft().await?;
        // Adding it again would write an entry for nothing, and wait for that.
        if is_filled(&raft.metrics().borrow_watched(), node) {
            return self.must_lead();
        }
        let added = raft.add_learner(node, EmptyNode::new(), true).await;
        let added = added.map_err(|error| self.change_refused(error))?.log_id.index;
        // For openraft an empty log has nearly caught up with a short one. A voter whose log is empty lost it, and is
        // refused; one that does not know yet that it is a member may take itself for one that has left. So nobody gets a
        // vote before the entry that added it.
        let knows = |metrics: &RaftMetrics<TypeConfig>| match &metrics.replication {
            // None for who was removed meanwhile.
            Some(matched) => matched.get(&node).is_none_or(|at| at.is_some_and(|at| at.index >= added)),
            None => metrics.state != ServerState::Leader,
        };
        raft.wait(None)
            .metrics(knows, "a learner knows that it is a member")
            .await
            .map_err(|_| self.stopped(&Fatal::Stopped))?;
        self.must_lead()
    }

    /// Makes exactly these nodes the voters, in two steps through a joint majority. New ones are added as learners
    /// first; voters that are left out leave the group. Refused if a majority of them could not carry the group now: it
    /// would stand still, and no later change could undo that.
    pub async fn change_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), Error> {
        let now = self.status();
        let new: Vec<NodeId> = voters.difference(&now.voters).copied().collect();
        // The others are filled while the first is waited for, which may not be there.
        for node in new.iter().skip(1) {
            if !now.learners.contains(node) {
                let added = self.0.raft().await?.add_learner(*node, EmptyNode::new(), false).await;
                added.map_err(|error| self.change_refused(error))?;
            }
        }
        // A learner that an earlier leader added may not have begun.
        for node in new {
            self.add_learner(node).await?;
        }
        self.carried_by(&voters).await?;
        match self.0.raft().await?.change_membership(voters, false).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.change_refused(error)),
        }
    }

    /// Returns when a majority of these nodes lives and has nearly all of the log.
    async fn carried_by(&self, voters: &BTreeSet<NodeId>) -> Result<(), Error> {
        let core = &self.0;
        let is_so = |metrics: &RaftMetrics<TypeConfig>| {
            // Who does not lead is told so when it changes something.
            let Some(matched) = &metrics.replication else { return metrics.state != ServerState::Leader };
            let needed = metrics.last_log_index.unwrap_or(0).saturating_sub(CARRIER_LAG_MAX);
            let has_log =
                |voter| matched.get(&voter).is_some_and(|at| at.is_some_and(|at| at.index >= needed));
            let carries = |voter| voter == core.node || (core.peers.lives(voter) && has_log(voter));
            is_majority(voters, carries)
        };
        let wait = core.raft().await?.wait(Some(core.config.majority_lost_after));
        let carried = wait.metrics(is_so, "a majority of the new voters has the log").await;
        carried.map(drop).map_err(|_| Error::NoMajority { group: core.id, attempted: "a change of members" })
    }

    /// Voters of the last configuration that was completed. Who is on the way in is not among them yet, and who is on the
    /// way out still is: until then, a majority of these is needed, too.
    #[must_use]
    pub fn settled_voters(&self) -> BTreeSet<NodeId> {
        let first = |server: &Server| {
            server.committed_membership_config.membership().get_joint_config().first().cloned()
        };
        self.0.instance.server(first).flatten().unwrap_or_default()
    }

    /// Whether exactly these nodes are members, all of them voters, and nothing of that is still to be committed.
    #[must_use]
    pub fn consists_of(&self, voters: &BTreeSet<NodeId>) -> bool {
        let is_so = |server: &Server| {
            let mut configs = [&server.membership_config, &server.committed_membership_config].into_iter();
            configs.all(|config| {
                let members = config.membership();
                members.get_joint_config().iter().eq([voters]) && members.learner_ids().next().is_none()
            })
        };
        self.0.instance.server(is_so).unwrap_or(false)
    }

    /// Makes exactly these nodes the members, all of them voters: like [`change_voters`](Self::change_voters), and who
    /// follows without a vote leaves, too.
    pub async fn set_members(&self, voters: BTreeSet<NodeId>) -> Result<(), Error> {
        let strangers: BTreeSet<NodeId> = self.status().learners.difference(&voters).copied().collect();
        if !strangers.is_empty() {
            self.remove_learners(strangers).await?;
        }
        self.change_voters(voters).await
    }

    /// Takes one node out of the group, whether it votes or only follows. The others stay what they are.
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

    /// Writes a checkpoint of what is applied now. It is not synced by itself.
    pub async fn checkpoint(&self) -> Result<(), Error> {
        // While a group rests, everything is in its last one.
        let Some(raft) = self.0.instance.running() else { return Ok(()) };
        let done = raft.with_state_machine(|machine| Box::pin(machine.checkpoint())).await;
        Ok(done.map_err(|fatal| self.stopped(&fatal))??)
    }

    /// Begins a checkpoint. Where the log may be cut behind the last one that is written.
    pub(crate) async fn checkpoint_behind(&self) -> Result<Option<Floors>, Error> {
        let Some(raft) = self.0.instance.running() else { return Ok(None) };
        let begun = raft.with_state_machine(|machine| Box::pin(ready(machine.checkpoint_behind()))).await;
        Ok(begun.map_err(|fatal| self.stopped(&fatal))??)
    }

    fn must_lead(&self) -> Result<(), Error> {
        match self.0.instance.server(|server| (server.state, server.current_leader)) {
            Some((ServerState::Leader, _)) => Ok(()),
            seen => Err(Error::NotLeader { group: self.0.id, leader: seen.and_then(|(_, leader)| leader) }),
        }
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

    pub(crate) fn stopped(&self, fatal: &Fatal) -> Error {
        Error::Stopped { group: self.0.id, reason: fatal.to_string() }
    }

    /// Says that the group is about to be removed from this node: it takes no more proposals, and writes no checkpoint when it
    /// is stopped.
    pub fn let_go(&self) {
        self.ask_to_stop();
    }

    /// True for the first who asks.
    fn ask_to_stop(&self) -> bool {
        self.0.stopping.send_if_modified(|stopping| {
            let first = *stopping == Stopping::No;
            if first {
                *stopping = Stopping::Asked;
                self.0.closing.store(true, Ordering::Release);
            }
            first
        })
    }

    /// Stops the group and waits until nothing of it writes any more.
    pub(crate) async fn stop(&self) {
        if self.ask_to_stop() {
            // What is not checkpointed is applied again when the group opens; this only makes that shorter.
            let _ = self.checkpoint().await;
        }
        self.0.close_instance().await;
        let gone = self.0.gone.lock().take();
        if let Some(gone) = gone {
            let _ = gone.await;
        }
        self.0.transfer.lock().take();
        self.0.ended();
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
        self.leadership.send_if_modified(|known| {
            // Between two looks it may have lost the lead and won it again.
            let other_term = known.raft_term != now.raft_term;
            lost = known.leading && (!now.leading || other_term);
            let began = now.leading && (!known.leading || other_term);
            let now = Leadership { epoch: known.epoch + u64::from(began), ..now };
            if (known.leader, known.raft_term) != (now.leader, now.raft_term) {
                self.led_since.store(self.peers.millis(), Ordering::Relaxed);
            }
            let changed = *known != now;
            *known = now;
            changed
        });
        self.restless.mark(self.id);
        if lost {
            // openraft answers these when it learns what became of them, which can be never.
            self.waiting.release_all(now.leader);
        }
    }

    /// Notices when a leader's majority went silent, and when it came back. True while it is lost.
    pub(crate) fn check_majority(self: &Arc<Self>) -> bool {
        let mut since = self.majority_lost_since.lock();
        let lost = self.is_majority_lost(*since);
        if lost && since.is_none() {
            *since = Some(tokio::time::Instant::now());
            tracing::warn!(group = %self.id, "no majority answers; this leader stops serving until one does");
        } else if !lost {
            *since = None;
        }
        drop(since);
        if lost {
            self.ask_followers();
        }
        self.majority_lost.send_if_modified(|known| std::mem::replace(known, lost) != lost);
        lost
    }

    /// Whether nodes that are a majority are silent, or do not answer in this group. Once it was lost, only answers
    /// in this group bring it back: nodes that come back may have another leader by now. And it is not back before
    /// everything is applied that was under way when it was lost: who leads again must not see that come as news.
    fn is_majority_lost(&self, since: Option<tokio::time::Instant>) -> bool {
        let Some(raft) = self.instance.running() else { return false };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return false;
        }
        if metrics.membership_config.voter_ids().all(|voter| voter == self.node) {
            return false;
        }
        let is_silent = self.is_majority_silent(metrics.membership_config.membership());
        let limit = self.config.majority_lost_after;
        let limit = since.map_or(limit + 2 * self.config.group_heartbeat, |since| since.elapsed());
        let is_unanswered = match &metrics.last_quorum_acked {
            Some(at) => at.elapsed() > limit,
            // A woken instance does not know of earlier answers.
            None => since.is_some() || self.instance.woken_for(&metrics.vote).is_some_and(|at| at > limit),
        };
        let applied_next = self.applied.next.load(Ordering::Acquire);
        let is_behind = || metrics.last_log_index.is_some_and(|last| last >= applied_next);
        is_silent || is_unanswered || (since.is_some() && is_behind())
    }

    /// Whether nodes that are a majority of the voters were not heard for long.
    pub(crate) fn is_majority_silent(&self, members: &Membership) -> bool {
        let limit = self.config.majority_lost_after;
        let is_heard = |voter| voter == self.node || self.peers.silent_for(voter) <= limit;
        let mut configs = members.get_joint_config().iter();
        configs.any(|voters| !is_majority(voters, is_heard))
    }

    /// Whether no majority is left without the followers that have so little free space. This node's own is not looked at.
    fn is_majority_full(&self, shortage: u8) -> bool {
        if !self.restless.is_any_full() {
            return false;
        }
        let is_full = |voter| self.restless.is_full(voter, shortage);
        // Who is only silent takes what is in the log when it is back.
        let is_there = |voter| shortage == TAKES_NONE || self.peers.lives(voter);
        let takes = |voter| voter == self.node || (is_there(voter) && !is_full(voter));
        let lacks_room = |server: &Server| {
            let mut configs = server.membership_config.membership().get_joint_config().iter();
            configs.any(|voters| voters.iter().any(|voter| is_full(*voter)) && !is_majority(voters, takes))
        };
        self.instance.server(lacks_room).unwrap_or(false)
    }

    /// Whether this leader has proposed messages that its followers have no room for. Nothing behind them would be
    /// committed, nor the purge that frees some. A leader whose log ends before them goes on.
    pub(crate) fn is_stuck(&self) -> bool {
        if *self.majority_lost.borrow() || !self.is_majority_full(TAKES_NONE) || self.gave_up() {
            return false;
        }
        let Some(raft) = self.instance.running() else { return false };
        let (leads, next) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let next = metrics.local_committed.as_ref().map_or(0, |id| id.index + 1);
            (metrics.state == ServerState::Leader, next)
        };
        // What followers refuse is among what they are sent first.
        let has_messages = |entries: Vec<LogEntry>| entries.iter().any(|entry| entry.kind == BLOCK);
        leads && self.log.read(next, u64::MAX, self.config.append_bytes).is_ok_and(has_messages)
    }

    pub(crate) fn has_member(&self, node: NodeId) -> bool {
        let is_member = |server: &Server| server.membership_config.nodes().any(|(member, _)| *member == node);
        self.instance.server(is_member).unwrap_or(false)
    }
}

/// Whether a member has nearly everything, and the entry that made it one.
fn is_filled(metrics: &RaftMetrics<TypeConfig>, node: NodeId) -> bool {
    let members_since = metrics.membership_config.log_id().as_ref().map_or(0, |id| id.index);
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node)?.as_ref());
    matched.is_some_and(|matched| {
        let wanted = metrics.last_log_index.unwrap_or(0).saturating_sub(NEAR);
        matched.index >= members_since.max(wanted)
    })
}

#[cfg(test)]
mod tests {
    use levee_storage::kind::INLINE;
    use levee_storage::{Batch, MemoryDisk, Sync};

    use super::*;
    use crate::groups::{Birth, Groups};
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
            let group = groups.open(id, Sync::Always, machine, Birth::Founding([node].into())).await.unwrap();
            drop(group.leadership().wait_for(|now| now.leading).await.unwrap());
            group.propose(INLINE, Bytes::from_static(b"one")).await.unwrap();

            if is_let_go {
                group.let_go();
            }
            groups.close(id).await;
            written.load(Ordering::Relaxed)
        };

        assert_eq!(checkpoints(false).await, 1);
        assert_eq!(checkpoints(true).await, 0);
    }

    const GROUP: GroupId = GroupId(16);

    /// So many nodes, which have founded a group.
    async fn founded(network: &Arc<LocalNetwork>, count: u64) -> Vec<Arc<Groups>> {
        let founders: BTreeSet<NodeId> = (1..=count).map(NodeId).collect();
        let mut nodes = Vec::new();
        for node in founders.iter().copied() {
            let storage = Storage::in_memory(MemoryDisk::new());
            let groups = Groups::new(node, storage, network.transport(node), Config::default());
            let machine = Box::new(Counting(Arc::default()));
            let birth = Birth::Founding(founders.clone());
            groups.open(GROUP, Sync::Always, machine, birth).await.unwrap();
            nodes.push(groups);
        }
        nodes
    }

    /// Waits until one of these nodes leads the group, which has to be long before a leader is missed by its heartbeats.
    async fn led(nodes: &[Arc<Groups>]) -> Group {
        let leads = |group: &Group| group.leadership().borrow().leading;
        for _ in 0..1000 {
            if let Some(leader) = nodes.iter().filter_map(|node| node.group(GROUP)).find(leads) {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("nobody leads");
    }

    /// Takes the leader out of the group. The nodes that are left in it.
    async fn take_out(leader: &Group, nodes: &[Arc<Groups>]) -> Vec<Arc<Groups>> {
        let stays = |node: &&Arc<Groups>| node.node() != leader.0.node;
        let left: Vec<Arc<Groups>> = nodes.iter().filter(stays).cloned().collect();
        leader.set_members(left.iter().map(|node| node.node()).collect()).await.unwrap();
        left
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_entry_that_no_other_node_would_take_is_refused() {
        let nodes = founded(&LocalNetwork::new(7), 1).await;
        let group = led(&nodes).await;

        let refused = group.propose(INLINE, Bytes::from(vec![0_u8; ENTRY_BYTES_MAX + 1])).await;

        assert!(matches!(refused, Err(ProposeError::NoRoom)), "{refused:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_that_was_taken_out_leads_no_more_when_it_hears_who_does() {
        let nodes = founded(&LocalNetwork::new(7), 2).await;
        let old = led(&nodes).await;
        old.led_elsewhere(u64::MAX);
        old.propose(INLINE, Bytes::from_static(b"a member goes on")).await.unwrap();
        let left = take_out(&old, &nodes).await;
        let raft_term = led(&left).await.leadership().borrow().raft_term;

        old.led_elsewhere(raft_term);

        let mut leadership = old.leadership();
        let ended = leadership.wait_for(|now| !now.leading);
        assert!(tokio::time::timeout(Duration::from_secs(5), ended).await.is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_can_not_take_over_from_a_leader_that_was_taken_out_keeps_no_other_from_it() {
        let network = LocalNetwork::new(7);
        let nodes = founded(&network, 4).await;
        let old = led(&nodes).await;

        let mut left = take_out(&old, &nodes).await;
        // Of those who have everything, the last one is asked.
        let asked = left.pop().unwrap();
        network.isolate(asked.node());

        led(&left).await;
    }

    #[test]
    fn who_takes_over_is_near_the_end_of_the_log_and_another_one_in_each_group() {
        let replica = |node, lag| ReplicaStatus { node: NodeId(node), matched: None, lag, silent_for: None };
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
        assert_eq!(successors(|node| node > NodeId(3)), [Some(4); 4], "better than nobody");
        assert_eq!(successors(|_| false), [None; 4]);
    }
}
