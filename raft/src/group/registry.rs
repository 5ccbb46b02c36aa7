//! The groups of a node: open, look up, close, remove.

use std::collections::hash_map::Entry as MapEntry;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{
    AppendMode, EntryLog, Error as StorageError, LogEntry, LogId as StoredLogId, Storage, Sync,
};
use openraft::EntryPayload;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot, watch};

use crate::config::Config;
use crate::early::EarlyAcks;
use crate::early::suspicion::Suspicion;
use crate::election::exits::Exits;
use crate::election::peers::Peers;
use crate::election::schedule::campaign_rank;
use crate::election::state::Election;
use crate::election::{self, CampaignKind, ElectionTriggers, leadership};
use crate::error::Error;
use crate::group::proposals::PendingProposals;
use crate::group::queue::GroupQueue;
use crate::group::reset::{read_floor, stored_vote};
use crate::group::{Group, GroupCore, Stopping};
use crate::health::Health;
use crate::machine::ReplicatedMachine;
use crate::quiesce;
use crate::quiesce::instance::{Instance, Opening};
use crate::rebuild::{Rebuilds, read_loss};
use crate::repair::Repairs;
use crate::replication::codec;
use crate::replication::network::Network;
use crate::replication::window::Windows;
use crate::retention;
use crate::runtime::tasks::{run_blocking, spawn, worker_waker};
use crate::snapshot::Snapshots;
use crate::store::checkpoints::{self, DirtyGroups};
use crate::store::state_machine::{self, Applied, Parts, StateMachine};
use crate::transport::{Receiver, Transport};
use crate::types::{Membership, log_id};

/// How this node joins a group. It matters only when the store has no record of the group: an empty log must
/// not vote unless the group itself is new.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum JoinMode {
    /// The group is new, and these are its initial voters, including this node. Every founder passes the same
    /// set. An existing log is left unchanged.
    Bootstrap(BTreeSet<NodeId>),
    /// Like `Bootstrap`, but the other founders may have elected a leader. This node campaigns only after a
    /// pre-vote, because openraft orders candidates within a term, and its first vote could depose that leader.
    BootstrapLate(BTreeSet<NodeId>),
    /// The group is new, and this node promised a founder to be an initial voter. The founder supplies the
    /// membership.
    Promised,
    /// The group exists, and this node is added as a learner. It takes no part in elections until the leader
    /// has replicated to it.
    Joining,
    /// The group existed on this node. If the store lacks it, it was lost, and opening fails.
    Existing,
}

/// All groups of one node.
pub struct Groups {
    node: NodeId,
    pub(crate) storage: Arc<Storage>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) config: Arc<Config>,
    openraft: Arc<openraft::Config>,
    open: RwLock<HashMap<GroupId, Slot>>,
    pub(crate) dirty: Arc<DirtyGroups>,
    pub(crate) exits: Arc<Exits>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) health: Arc<Health>,
    pub(crate) election_triggers: Arc<ElectionTriggers>,
    pub(crate) diverged_groups: Arc<GroupQueue>,
    pub(crate) rebuilds: Rebuilds,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) windows: Arc<Windows>,
    /// Notified when a group has been opened.
    opened: Notify,
    pub(crate) this: Weak<Self>,
}

levee_runtime::thread_safe! {
    Groups: node, storage, transport, config, openraft, open, dirty, exits, peers, health, election_triggers,
    diverged_groups, rebuilds, repairs, snapshots, windows, opened, this
}

enum Slot {
    Opening,
    Open(Group),
}

impl Groups {
    /// Creates the groups of `node`, none of them open. Call within a tokio runtime.
    pub fn new(
        node: NodeId,
        storage: Arc<Storage>,
        network: Arc<dyn Transport>,
        config: Config,
    ) -> Arc<Self> {
        levee_storage::disk_waits::set_hook(|wait| run_blocking(wait));
        if let Some(wake_worker) = worker_waker() {
            storage.allow_caller_writes(Box::new(wake_worker));
        }
        let windows = Arc::new(Windows::new(storage.scale()));
        let groups = Arc::new_cyclic(|this| Self {
            node,
            storage,
            transport: network,
            openraft: Arc::new(config.openraft()),
            config: Arc::new(config.clone()),
            open: RwLock::default(),
            dirty: Arc::new(DirtyGroups::new(config.checkpoint_after)),
            exits: Arc::default(),
            peers: Arc::new(Peers::new(&config)),
            health: Arc::new(Health::new(node, config.clone())),
            election_triggers: Arc::default(),
            diverged_groups: Arc::default(),
            rebuilds: Rebuilds::default(),
            repairs: Arc::default(),
            snapshots: Arc::default(),
            windows,
            opened: Notify::new(),
            this: Weak::clone(this),
        });
        let receiver: Weak<dyn Receiver> = groups.this.clone();
        groups.transport.start(receiver);
        spawn("checkpoints", checkpoints::run(groups.this.clone()));
        spawn("log retention", retention::run(groups.this.clone()));
        spawn("elections", election::run(groups.this.clone()));
        spawn("resting", quiesce::run(groups.this.clone()));
        groups.start_repairs();
        groups
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Opens a group. The caller has loaded `machine` from the last checkpoint. Later log entries that are
    /// known to be committed are replayed before this returns.
    pub async fn open(
        &self,
        group: GroupId,
        sync: Sync,
        machine: Box<dyn ReplicatedMachine>,
        birth: JoinMode,
    ) -> Result<Group, Error> {
        match self.open.write().entry(group) {
            MapEntry::Occupied(_) => return Err(Error::AlreadyOpen(group)),
            MapEntry::Vacant(slot) => slot.insert(Slot::Opening),
        };
        let opened = self.start(group, sync, machine, birth).await;
        let mut open = self.open.write();
        match &opened {
            Ok(group) => open.insert(group.id(), Slot::Open(group.clone())),
            Err(_) => open.remove(&group),
        };
        drop(open);
        self.opened.notify_waiters();
        opened
    }

    async fn start(
        &self,
        group: GroupId,
        sync: Sync,
        machine: Box<dyn ReplicatedMachine>,
        birth: JoinMode,
    ) -> Result<Group, Error> {
        if read_loss(&self.storage, group)?.is_some() {
            return Err(Error::Lost(group));
        }
        let volatile = matches!(sync, Sync::Never);
        let log = self.storage.entry_log(group, sync)?;
        let unborn = self.check_stored_state(group, &log, &birth)?;
        let floor = read_floor(&self.storage, group)?;
        let is_late = matches!(birth, JoinMode::BootstrapLate(_));
        let founders = match birth {
            // A replica that was reset is empty, but its group is not new.
            JoinMode::Bootstrap(founders) | JoinMode::BootstrapLate(founders)
                if log.last().is_none() && log.purged().is_none() && floor.is_none() =>
            {
                Some(founders)
            }
            JoinMode::Bootstrap(_)
            | JoinMode::BootstrapLate(_)
            | JoinMode::Promised
            | JoinMode::Joining
            | JoinMode::Existing => None,
        };
        if let Some(founders) = &founders {
            bootstrap_log(&log, group, self.node, founders)?;
        }
        let applied = Arc::new(Applied::new());
        let (gone, when_gone) = oneshot::channel();
        let is_routine_command = machine.routine_commands();
        let machine = StateMachine::open(Parts {
            group,
            node: self.node,
            storage: Arc::clone(&self.storage),
            log: log.clone(),
            machine,
            config: Arc::clone(&self.config),
            shared: Arc::clone(&applied),
            dirty: Arc::clone(&self.dirty),
            drop_signal: gone,
        })?;
        let members = Arc::default();
        let network = Network {
            node: self.node,
            group,
            transport: Arc::clone(&self.transport),
            config: Arc::clone(&self.config),
            exits: Arc::clone(&self.exits),
            peers: Arc::clone(&self.peers),
            applied: Arc::clone(&applied),
            early: EarlyAcks::new(self.node, log.clone(), Arc::clone(&self.peers), Arc::clone(&members)),
            suspicion: Suspicion::new(log.clone()),
            members,
            catching_up: Mutex::default(),
            is_volatile: volatile,
            is_routine_command,
            rebuilding: Mutex::default(),
            sent_from: AtomicU64::new(0),
            windows: Arc::clone(&self.windows),
            snapshots: Arc::clone(&self.snapshots),
            snapshot_progress: Mutex::default(),
        };
        let core = Arc::new(GroupCore {
            id: group,
            node: self.node,
            instance: Instance::new(machine, network, &self.openraft),
            log,
            storage: Arc::clone(&self.storage),
            config: Arc::clone(&self.config),
            pending_proposals: Arc::new(PendingProposals::default()),
            applied,
            leadership: leadership::channel(),
            quorum_lost: watch::Sender::new(false),
            election: Mutex::new(Election::new(self.node, floor)),
            election_triggers: Arc::clone(&self.election_triggers),
            peers: Arc::clone(&self.peers),
            health: Arc::clone(&self.health),
            follower_lag: Mutex::default(),
            failed_transfers: Mutex::default(),
            stopping: watch::Sender::new(Stopping::No),
            awaiting_first_append: AtomicBool::new(unborn),
            is_volatile: volatile,
            truncated_committed: Arc::new(AtomicBool::new(false)),
            diverged_groups: Arc::clone(&self.diverged_groups),
            closing: Arc::new(AtomicBool::new(false)),
            transfer: Mutex::new(None),
            incoming_next: Mutex::default(),
            machine_dropped: Mutex::new(Some(when_gone)),
        });
        self.repairs.begin_opening(&core);
        let opened = core.open(Opening::Started).await;
        self.repairs.end_opening(&core, opened.is_err());
        opened?;
        core.clear_vote_floor_if_reached();
        self.prompt_leader(&core);
        self.election_triggers.mark(group);
        if !is_late && founders.is_some_and(|founders| campaign_rank(&founders, group, self.node) == 0) {
            core.campaign(CampaignKind::Vote);
        }
        Ok(Group(core))
    }

    /// The log index up to which the last checkpoint of a group is applied, exclusive.
    pub fn checkpointed_next(&self, group: GroupId) -> Result<u64, Error> {
        let applied = state_machine::read_applied_row(&self.storage, group)?.and_then(|row| row.last_log_id);
        Ok(applied.map_or(0, |id| id.index + 1))
    }

    /// Validates the stored state, and returns whether the replica must stay out of elections for now.
    fn check_stored_state(&self, group: GroupId, log: &EntryLog, birth: &JoinMode) -> Result<bool, Error> {
        let vote = stored_vote(group, log)?;
        let applied = state_machine::read_applied_row(&self.storage, group)?.and_then(|row| row.last_log_id);
        let last = log.last().map(log_id);
        let born = is_log_created(&self.storage, group)?;
        if last.is_none() && vote.is_none() && applied.is_none() {
            return match (born, birth) {
                (true, _) | (false, JoinMode::Existing) => {
                    tracing::error!(%group, "the group was in this store and its log is gone; refusing to open it");
                    Err(Error::Lost(group))
                }
                (false, JoinMode::Bootstrap(_) | JoinMode::BootstrapLate(_) | JoinMode::Promised) => {
                    // Nothing of the group was ever written here, so this member never voted. The marker is
                    // stored with the first write, so a founder that crashes before it may bootstrap again.
                    mark_log_created(log, group);
                    Ok(false)
                }
                (false, JoinMode::Joining) => Ok(true),
            };
        }
        // Votes are written before the entries of their term, and entries before the state derived from them.
        // A store that violates either order has lost data, possibly including a vote or acknowledgement that
        // it gave.
        let is_vote_lost = last.as_ref().is_some_and(|last| match &vote {
            Some(vote) => last.leader_id > *vote.leader_id(),
            // The initial membership is written before any vote.
            None => last.leader_id.term > 0,
        });
        if is_vote_lost {
            tracing::error!(%group, "the vote is older than the log or gone; refusing to open the group");
            return Err(Error::Lost(group));
        }
        let next = last.as_ref().map_or(0, |last| last.index + 1);
        if applied.is_some_and(|applied| applied.index >= next) {
            return Err(StorageError::MissingEntry { group, index: next }.into());
        }
        Ok(!born)
    }

    /// Returns the group if it is open on this node.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<Group> {
        match self.open.read().get(&id) {
            Some(Slot::Open(group)) => Some(group.clone()),
            Some(Slot::Opening) | None => None,
        }
    }

    /// Returns the group, waiting briefly for it to open. The first founder to open a group requests votes
    /// from the others, which may be just behind it.
    pub(crate) async fn wait_for_group(&self, id: GroupId) -> Option<Group> {
        let deadline = tokio::time::Instant::now() + OPENING_WAIT;
        loop {
            let opened = self.opened.notified();
            if let Some(group) = self.group(id) {
                return Some(group);
            }
            tokio::time::timeout_at(deadline, opened).await.ok()?;
        }
    }

    /// Stops a group on this node. Its data stays.
    pub async fn close(&self, id: GroupId) {
        let Some(group) = self.group(id) else { return };
        group.stop().await;
        self.open.write().remove(&id);
        // Stops node heartbeats to nodes that shared only this group with this one.
        self.election_triggers.mark(id);
    }

    /// Stops a group on this node and deletes its data. Also works when it is not open.
    pub async fn remove(&self, id: GroupId) -> Result<(), Error> {
        self.close(id).await;
        run_blocking(|| self.storage.remove_group_and_row(id, &log_marker_row(id)))?;
        Ok(())
    }

    /// Stops all groups and the transport.
    pub async fn shutdown(&self) {
        // First, because openraft logs an error for each request or response that reaches an instance while
        // it shuts down.
        self.transport.stop();
        let open: Vec<_> = self.open.read().values().filter_map(Slot::group).collect();
        futures::future::join_all(open.iter().map(Group::stop)).await;
        self.open.write().clear();
    }

    /// Handles the end of `node`'s process: a transport connection broke, and its address refuses new ones.
    /// The groups that it led hold elections at once, one candidate after another.
    ///
    /// Voters skip the dead leader's lease only if they observed this themselves. That another component
    /// cannot reach the node is not enough.
    pub(crate) fn peer_down(&self, node: NodeId) {
        // It may have shut down cleanly. The broker knows, and warns if it has not.
        tracing::debug!(peer = %node, "server is down; electing new leaders for the groups that it led");
        self.exits.add(node);
    }

    /// The open groups whose id satisfies `wanted`.
    pub(crate) fn groups_where(&self, wanted: impl Fn(GroupId) -> bool) -> Vec<Group> {
        let open = self.open.read();
        open.iter().filter(|(id, _)| wanted(**id)).filter_map(|(_, slot)| slot.group()).collect()
    }

    pub(crate) fn for_each(&self, mut visit: impl FnMut(&Group)) {
        for group in self.open.read().values().filter_map(Slot::group) {
            visit(&group);
        }
    }
}

impl Slot {
    fn group(&self) -> Option<Group> {
        match self {
            Self::Opening => None,
            Self::Open(group) => Some(group.clone()),
        }
    }
}

impl std::fmt::Debug for Groups {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Groups").field("node", &self.node).field("open", &self.open.read().len()).finish()
    }
}

/// Key of the node row that records that a group's log was created in this store, and whether it was reset
/// or lost since. Persisted: never change.
pub(crate) fn log_marker_row(group: GroupId) -> String {
    format!("raft/born/{group}")
}

/// Records, along with the log's first write, that the log was created here, so that its loss is detected.
pub(crate) fn mark_log_created(log: &EntryLog, group: GroupId) {
    log.mark_with_first_write(&log_marker_row(group), &[1]);
}

/// Starts the log of a new group with its initial membership. All founders write the same entry, so the
/// elected one finds it in the others' logs. It is synced with the next write.
fn bootstrap_log(
    log: &EntryLog,
    group: GroupId,
    node: NodeId,
    founders: &BTreeSet<NodeId>,
) -> Result<(), Error> {
    let Some(first) = founders.first().filter(|_| founders.contains(&node)) else {
        return Err(Error::Membership { group, reason: format!("{node} is not one of its founders") });
    };
    let membership = Membership::new_with_defaults(vec![founders.clone()], []);
    let (kind, payload) = codec::stored_payload(EntryPayload::Membership(membership));
    let id = StoredLogId { raft_term: 0, node: *first, index: 0 };
    let (sender, mut refused) = oneshot::channel();
    // The vote that follows syncs it, and a founder that loses it writes it again.
    log.append_as(
        vec![LogEntry { id, kind, payload }],
        AppendMode::Disposable,
        Box::new(move |result| {
            let _ = sender.send(result);
        }),
        &|wait| wait(),
    );
    // A rejection is reported before the call returns.
    refused.try_recv().unwrap_or(Ok(())).map_err(Error::from)
}

fn is_log_created(storage: &Storage, group: GroupId) -> Result<bool, levee_storage::Error> {
    Ok(storage.node_row(&log_marker_row(group))?.is_some_and(|row| !row.is_empty()))
}

/// How long a vote request waits for its group to open on this node.
const OPENING_WAIT: Duration = Duration::from_millis(250);

/// How long a voter waits to observe the leader's death itself, after a candidate has reported it.
pub(crate) const EXIT_WAIT: Duration = Duration::from_millis(250);
