//! Reconciles this node's stream replicas with the meta state: opens new ones, closes and deletes obsolete
//! ones, and passes on changed assignments. It also resets diverged replicas of memory streams, and
//! runs the rebuilds of replicas that have lost state. Runs on every
//! node, driven by changes of the meta state.
//!
//! A replica that meta has moved elsewhere keeps voting until its group's leader removes it, and until then
//! it may have the only copy of the messages. So such a replica is reopened after a restart. It is closed
//! when the leader confirms the removal, and its data is deleted when the leader confirms it a second time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::meta::Touched;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{self, Body, Malformed, Rpc};
use levee_meta::Meta;
use levee_meta::server::Server;
use levee_protocol::api::StorageType;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::JoinMode;
use levee_replica::stream::leader::{self, Leader};
use levee_replica::stream::{Replica, StreamHost};
use levee_runtime::backoff::Backoff;
use levee_runtime::clock;
use levee_runtime::tasks::{self, Scope};
use levee_storage::Storage;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::Instant;

use crate::rebuild::Rebuilds;
use crate::rebuild::stream::Next;
use crate::{rebuild, repair};

/// Retry interval for a replica that failed to open, or that its group may still need.
const RETRY: Duration = Duration::from_secs(1);
/// Maximum backoff for a replica that repeatedly fails to open.
const RETRY_MAX: Duration = Duration::from_secs(300);
/// Maximum number of streams that are opened concurrently.
const OPENING_MAX: usize = 8;
const IS_REMOVED_TIMEOUT: Duration = Duration::from_secs(2);
/// The age of a stream from which a founder that opens it expects a leader, even if none has announced itself yet.
const FOUNDER_LATE_AFTER: Duration = Duration::from_secs(1);

/// What opening and closing a replica needs.
struct Reconciler {
    host: Arc<StreamHost>,
    rebuilds: Arc<Rebuilds>,
}

/// The reconciler's state across groups and passes.
struct ReconcileState {
    openings: Openings,
    /// Background tasks that remove deleted streams.
    removals: Scope,
    /// Groups that are not open but have data here, either from an earlier run of this node or because the
    /// replica was removed from its group.
    leftovers: BTreeSet<GroupId>,
    /// Streams with this group id or higher were created since the last pass, so no run of this node has ever
    /// held them. `None` until that is certain.
    new_from: Option<GroupId>,
    /// Nodes that did not respond in this pass. Other groups do not wait for them again.
    unresponsive: BTreeSet<NodeId>,
    /// Groups to open again if they have stopped on corrupt data, some of which was repaired or skipped since.
    repaired: BTreeSet<GroupId>,
}

/// Follows the meta state for as long as the node runs.
pub async fn run(host: Arc<StreamHost>, rebuilds: Arc<Rebuilds>) {
    let reconciler = Arc::new(Reconciler { host, rebuilds });
    let (mut changes, mut caught_up) =
        (reconciler.host.nodes.meta().changes(), reconciler.host.nodes.meta().caught_up());
    let (meta, tasks) = (Arc::clone(reconciler.host.nodes.meta()), Scope::default());
    tasks.spawn("catch up with meta", async move { meta.catch_up().await });
    repair::log_events(&reconciler.host.server);
    let (openings, mut opened) = Openings::new();
    let mut look = ReconcileState {
        openings,
        removals: Scope::default(),
        leftovers: stored_groups(reconciler.host.server.storage()),
        new_from: None,
        unresponsive: BTreeSet::new(),
        repaired: BTreeSet::new(),
    };
    // Groups to reconcile although meta did not change them: in the next pass, and after a delay.
    let (mut again, mut left) = (BTreeSet::new(), BTreeSet::new());
    loop {
        look.unresponsive.clear();
        // Read first, so that the state in this pass includes every stream that an earlier run may have held.
        let is_current = *caught_up.borrow();
        let (touched, next_group) = reconciler.host.nodes.meta().take_touched();
        let touched = match touched {
            Touched::Groups(groups) => groups,
            Touched::All => all_groups(&reconciler.host).union(&look.leftovers).copied().collect(),
        };
        // Update the directory for all groups before opening any, so that publishes are routed to their
        // leaders. A restored stream takes its name before the one that it replaces goes, so that no client finds it deleted.
        let (staged, others): (Vec<&GroupId>, Vec<&GroupId>) =
            touched.iter().partition(|group| reconciler.host.server.directory().is_staged(**group));
        for group in staged.into_iter().chain(others) {
            look.openings.backoffs.remove(group);
            let assignment = assignment_of(reconciler.host.nodes.meta(), *group);
            let before = reconciler.host.server.directory().literal_subjects(*group);
            reconciler.host.server.directory().adopt(*group, assignment.as_ref());
            // Push consumers may deliver into the stream.
            for (account, subject) in
                before.symmetric_difference(&reconciler.host.server.directory().literal_subjects(*group))
            {
                reconciler.host.server.router().watchers().notify(account, subject.as_bytes());
            }
            if assignment.is_none() {
                reconciler.host.pulls().remove_stream(*group);
            }
        }
        // Retries come last, so that they do not delay other groups.
        for group in touched.iter().chain(std::mem::take(&mut again).difference(&touched)) {
            if !reconcile_group(&reconciler, *group, &mut look).await {
                left.insert(*group);
            }
        }
        look.new_from = is_current.then_some(next_group);
        reconciler.host.replicas().set_reconciled(left.is_empty() && look.openings.groups.is_empty());
        tokio::select! {
            () = tokio::time::sleep(RETRY), if !left.is_empty() => again.append(&mut left),
            changed = changes.changed() => match changed {
                Ok(()) => again.append(&mut left),
                Err(_) => return,
            },
            // Streams created from then on are known to be new.
            caught = caught_up.changed(), if !is_current => if caught.is_err() { return },
            overruled = reconciler.host.server.groups().wait_for_diverged() => again.extend(overruled),
            lost = reconciler.rebuilds.wait_for_streams() => again.extend(lost),
            repaired = reconciler.host.server.groups().wait_for_repaired() => {
                look.openings.backoffs.retain(|group, _| !repaired.contains(group));
                again.extend(&repaired);
                look.repaired.extend(repaired);
            }
            Some((group, is_open)) = opened.recv() => {
                look.openings.ended(group, is_open);
                if reconciler.rebuilds.problem(group).is_some() {
                    look.openings.limit_backoff(group, rebuild::RETRY_MAX);
                }
                if !is_open {
                    // Its data is removed if meta unassigns it.
                    look.leftovers.insert(group);
                }
                // The assignment may have changed meanwhile.
                let is_due = is_open || reconciler.rebuilds.is_requested(group);
                if is_due { &mut again } else { &mut left }.insert(group);
            }
        }
    }
}

/// Streams that are being opened. Several open concurrently, so that one with gigabytes or millions of
/// subjects to read does not delay the others.
struct Openings {
    groups: BTreeSet<GroupId>,
    /// Backoffs of streams that failed to open, until they open or meta changes them.
    backoffs: BTreeMap<GroupId, OpenBackoff>,
    permits: Arc<Semaphore>,
    done: Sender<(GroupId, bool)>,
    tasks: Scope,
}

/// The backoff of a stream that failed to open.
struct OpenBackoff {
    delays: Backoff,
    until: Instant,
}

impl Openings {
    /// Also returns the channel that reports whether each group was opened.
    fn new() -> (Self, Receiver<(GroupId, bool)>) {
        let (done, opened) = mpsc::channel(OPENING_MAX);
        let turns = Arc::new(Semaphore::new(OPENING_MAX));
        let (groups, pauses) = (BTreeSet::new(), BTreeMap::new());
        (Self { groups, backoffs: pauses, permits: turns, done, tasks: Scope::default() }, opened)
    }

    /// Starts opening a stream. Returns false if it is in backoff and must be retried later.
    fn start(&mut self, reconciler: &Arc<Reconciler>, assignment: StreamAssignment) -> bool {
        let group = assignment.group;
        if self.is_backing_off(group) {
            return false;
        }
        let (reconciler, turns, done) =
            (Arc::clone(reconciler), Arc::clone(&self.permits), self.done.clone());
        self.groups.insert(group);
        self.tasks.spawn("open a stream", async move {
            let is_open = open_or_rebuild(&reconciler, assignment, &turns).await;
            // The receiver is gone when the node stops.
            let _ = done.send((group, is_open)).await;
        });
        true
    }

    fn ended(&mut self, group: GroupId, is_open: bool) {
        self.groups.remove(&group);
        let last = self.backoffs.remove(&group);
        if !is_open {
            let mut delays = last.map_or_else(|| Backoff::new(RETRY, RETRY_MAX), |last| last.delays);
            let until = clock::monotonic() + delays.next_delay();
            self.backoffs.insert(group, OpenBackoff { delays, until });
        }
    }

    fn limit_backoff(&mut self, group: GroupId, length_max: Duration) {
        let until = clock::monotonic() + length_max;
        if let Some(pause) = self.backoffs.get_mut(&group).filter(|pause| pause.until > until) {
            *pause = OpenBackoff { delays: Backoff::new(length_max, RETRY_MAX), until };
        }
    }

    fn is_backing_off(&self, group: GroupId) -> bool {
        self.backoffs.get(&group).is_some_and(|pause| clock::monotonic() < pause.until)
    }
}

fn assignment_of(meta: &Meta, group: GroupId) -> Option<StreamAssignment> {
    meta.read(|machine| machine.stream_of_group(group).cloned())
}

/// Groups with data from an earlier run of this node.
fn stored_groups(storage: &Storage) -> BTreeSet<GroupId> {
    let stored = storage.groups().unwrap_or_else(|error| {
        tracing::error!("can't list leftover data of streams that are no longer on this server: {error}");
        Vec::new()
    });
    stored.into_iter().filter(|group| *group != GroupId::META).collect()
}

/// Groups of the streams that are in meta, in the directory, or open on this node.
fn all_groups(host: &StreamHost) -> BTreeSet<GroupId> {
    let mut groups: BTreeSet<_> =
        host.nodes.meta().read(|machine| machine.all_streams().map(|assignment| assignment.group).collect());
    groups.extend(host.server.directory().groups());
    groups.extend(host.replicas().all().iter().map(|replica| replica.group_id()));
    groups
}

/// Reconciles one group with the meta state. Returns false if it must be retried.
async fn reconcile_group(reconciler: &Arc<Reconciler>, group: GroupId, look: &mut ReconcileState) -> bool {
    if look.openings.groups.contains(&group) {
        // It is reconciled again once it is open.
        return true;
    }
    if reconciler.rebuilds.is_requested(group) {
        let is_stored = reconciler.host.replica(group).is_some() || look.leftovers.contains(&group);
        match assignment_of(reconciler.host.nodes.meta(), group).filter(|_| is_stored) {
            Some(assignment) => {
                look.openings.backoffs.remove(&group);
                return look.openings.start(reconciler, assignment);
            }
            None => reconciler.rebuilds.forget(group),
        }
    }
    if look.repaired.remove(&group) && close_if_stopped(&reconciler.host, group).await {
        look.leftovers.insert(group);
    }
    if !close_if_moved(&reconciler.host, group, look).await {
        return false;
    }
    let node = reconciler.host.nodes.node();
    let assignment = assignment_of(reconciler.host.nodes.meta(), group);
    let replica = reconciler.host.replica(group);
    if replica.is_some() {
        look.leftovers.remove(&group);
    }
    let is_new = look.new_from.is_some_and(|first| group >= first) && !look.leftovers.contains(&group);
    if is_new
        && replica.is_none()
        && let Some(founded) = assignment.as_ref().and_then(|assignment| initial_assignment(node, assignment))
    {
        return look.openings.start(reconciler, founded);
    }
    let elsewhere = assignment.clone().filter(|assignment| !assignment.replicas.contains(&node));
    match (assignment.filter(|assignment| assignment.replicas.contains(&node)), replica) {
        (None, None) if look.leftovers.contains(&group) => {
            reconcile_leftover(reconciler, group, elsewhere, look).await
        }
        (None, None) => true,
        // Meta has just moved it.
        (None, Some(_)) if elsewhere.is_some() => false,
        (None, Some(deleted)) => {
            close(reconciler, &deleted, &look.removals);
            true
        }
        (Some(assignment), Some(replica)) if replica.group().is_diverged() => {
            let name = assignment.config.name.clone();
            let started = reset_replica(reconciler, &replica, assignment).await;
            match &started {
                Ok(()) => tracing::warn!(
                    "stream '{name}', in memory: this server's replica diverged from the leader and was reset; resyncing"
                ),
                Err(error) => tracing::error!(
                    "stream '{name}', in memory: this server's replica diverged from the leader and can't be reset yet: {error}"
                ),
            }
            started.is_ok()
        }
        (Some(assignment), Some(replica)) => {
            update_assignment(&replica, assignment);
            true
        }
        (Some(assignment), None) => look.openings.start(reconciler, assignment),
    }
}

/// The stream's original assignment, if this node was a founder. The stream may have been moved before this
/// node saw it, but the new nodes wait for a member that has it. So it is still bootstrapped here, and then
/// moves.
fn initial_assignment(node: NodeId, assignment: &StreamAssignment) -> Option<StreamAssignment> {
    assignment.founders.contains(&node).then(|| StreamAssignment {
        replicas: assignment.founders.clone(),
        added: BTreeSet::new(),
        moving: None,
        ..assignment.clone()
    })
}

/// Closes a replica that has stopped, so that it is opened again from its last checkpoint. Returns whether it did.
async fn close_if_stopped(host: &StreamHost, group: GroupId) -> bool {
    let Some(replica) = host.replica(group).filter(|replica| replica.group().has_stopped()) else {
        return false;
    };
    host.replicas().remove(&replica, Leader::leadership_lost);
    host.server.groups().close(group).await;
    true
}

/// Closes a replica that is now assigned to other nodes, once its group has removed it. Its data stays.
/// Returns false while the replica is still needed.
async fn close_if_moved(host: &StreamHost, group: GroupId, look: &mut ReconcileState) -> bool {
    let Some(replica) = host.replica(group) else { return true };
    let is_elsewhere = |assignment: &StreamAssignment| !assignment.replicas.contains(&host.nodes.node());
    let Some(elsewhere) = assignment_of(host.nodes.meta(), group).filter(is_elsewhere) else { return true };
    // If it leads, it carries out the move to the other nodes.
    update_assignment(&replica, elsewhere);
    if !is_removed_from_group(&host.server, group, Some(&replica), look).await {
        return false;
    }
    // The response may be stale: this replica may have been added back since, and acknowledged entries that
    // few others have. From here on it acknowledges nothing, so the next response stays true.
    host.replicas().set_reconciled(false);
    host.replicas().remove(&replica, Leader::leadership_lost);
    host.server.groups().close(group).await;
    look.leftovers.insert(group);
    true
}

/// Reconciles the stored data of a group that is now assigned to other nodes, or whose stream was deleted.
/// Returns false if it must be retried.
async fn reconcile_leftover(
    reconciler: &Arc<Reconciler>,
    group: GroupId,
    elsewhere: Option<StreamAssignment>,
    look: &mut ReconcileState,
) -> bool {
    if !reconciler.host.nodes.meta().read(|machine| machine.was_allocated(group)) {
        // This node's meta state does not have the stream yet. Its arrival triggers another pass.
        return false;
    }
    let Some(assignment) = elsewhere else {
        remove_deleted(reconciler, group, "a deleted stream".to_owned(), &look.removals);
        look.leftovers.remove(&group);
        return true;
    };
    let name = assignment.config.name.clone();
    if !is_removed_from_group(&reconciler.host.server, group, None, look).await {
        let is_started = look.openings.start(reconciler, assignment);
        if is_started {
            tracing::info!("stream '{name}' is moving to other servers, which have not taken it over yet");
        }
        return is_started;
    }
    // Restarting from an older meta state, this node would bootstrap the stream again, empty and as a voter.
    if let Some(meta) = reconciler.host.nodes.meta().group()
        && let Err(error) = meta.checkpoint().await
    {
        tracing::warn!("stream '{name}' is on other servers now; its replica here stays for now: {error}");
        return false;
    }
    // Awaited, because the stream may be assigned to this node again.
    remove(reconciler, group, &format!("stream '{name}', which is on other servers now,")).await;
    look.leftovers.remove(&group);
    true
}

/// Whether this node has been removed from the group. Only the leader knows: a log that is catching up may
/// end before the entry that added this node, and the leader relies on this node's acknowledgements.
async fn is_removed_from_group(
    server: &Server,
    group: GroupId,
    replica: Option<&Replica>,
    look: &mut ReconcileState,
) -> bool {
    let node = server.nodes.node();
    if replica.is_some_and(|replica| replica.group().leadership().borrow().leading) {
        tracing::debug!(%group, "this server still leads a group that is assigned to other servers");
        return false;
    }
    let Some(leader) = server.directory().leader(group).filter(|leader| *leader != node) else {
        tracing::debug!(%group, "the group's leader is unknown; keeping the local replica for now");
        return false;
    };
    if look.unresponsive.contains(&leader) {
        return false;
    }
    let request = IsRemovedRequest { group, node };
    let answer = server.nodes.peers().call(leader, IsRemovedRpc, request, IS_REMOVED_TIMEOUT).await;
    tracing::debug!(%group, %leader, ?answer, "queried whether this server was removed from the group");
    if answer.is_err() {
        look.unresponsive.insert(leader);
    }
    answer.unwrap_or(false)
}

/// Queries a group's leader whether a node has been removed from the group.
struct IsRemovedRpc;

impl Rpc for IsRemovedRpc {
    const CALL: Call = Call::IsRemoved;
    type Request = IsRemovedRequest;
    type Response = bool;
}

/// `group u64 | node u64`.
#[derive(Clone, Debug, PartialEq)]
struct IsRemovedRequest {
    group: GroupId,
    node: NodeId,
}

impl Body for IsRemovedRequest {
    fn into_wire(self) -> Bytes {
        rpc::pack_pair(self.group.0, self.node.0)
    }

    fn from_wire(bytes: Bytes) -> Result<Self, Malformed> {
        rpc::unpack_pair(bytes).map(|(group, node)| Self { group: GroupId(group), node: NodeId(node) })
    }
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(host: &Arc<StreamHost>) {
    host.nodes.peers().serve(IsRemovedRpc, host, handle_is_removed);
}

async fn handle_is_removed(
    host: Arc<StreamHost>,
    IsRemovedRequest { group, node }: IsRemovedRequest,
) -> bool {
    host.local_leader(group).is_some_and(|led| {
        let is_wanted = led.replica.assignment().replicas.contains(&node);
        !is_wanted && led.replica.group().has_left(node)
    })
}

fn update_assignment(replica: &Replica, assignment: StreamAssignment) {
    if *replica.assignment() != assignment {
        replica.assign(assignment);
        if let Some(leader) = replica.leader() {
            leader.assignment_changed();
        }
    }
}

/// Opens a replica, after emptying it if it has lost state. Returns whether it is open.
async fn open_or_rebuild(
    reconciler: &Arc<Reconciler>,
    assignment: StreamAssignment,
    turns: &Semaphore,
) -> bool {
    let opened = match rebuild::stream::prepare(&reconciler.rebuilds, &assignment).await {
        Ok(Next::Open) => {
            let _turn = turns.acquire().await;
            open(reconciler, assignment.clone()).await
        }
        Ok(Next::Keep) => return true,
        Ok(Next::Retry) => return false,
        Err(error) => Err(error.into()),
    };
    let Err(error) = opened else { return true };
    tracing::error!("stream '{}' can't be opened on this server: {error}", assignment.config.name);
    let error = match error {
        OpenFailed::Storage(error) => levee_raft::Error::from(error),
        OpenFailed::Raft(error) => error,
        OpenFailed::Load(_) => return false,
    };
    rebuild::stream::request_if_lost(&reconciler.rebuilds, &assignment, &error);
    false
}

async fn open(reconciler: &Arc<Reconciler>, assignment: StreamAssignment) -> Result<(), OpenFailed> {
    let birth = match join_mode(reconciler.host.nodes.node(), &assignment) {
        JoinMode::Bootstrap(founders)
            if founders.len() > 1 && may_have_leader(&reconciler.host.server, &assignment) =>
        {
            JoinMode::BootstrapLate(founders)
        }
        birth => birth,
    };
    let storage = Arc::clone(reconciler.host.server.storage());
    let replica = tasks::offload(move || Replica::load(&storage, assignment))
        .await
        .map_err(|error| OpenFailed::Load(error.to_string()))??;
    reconciler.host.open_replica(&replica, birth).await?;
    rebuild::stream::follow_progress(&reconciler.rebuilds, &replica);
    leader::watch(&reconciler.host, replica);
    Ok(())
}

/// How this node joins the group of a stream for which it has no data yet.
fn join_mode(node: NodeId, assignment: &StreamAssignment) -> JoinMode {
    let is_founder = assignment.founders.contains(&node) && !assignment.added.contains(&node);
    // A memory stream's log may be lost along with every record of it. It must not bootstrap a group again
    // that other nodes have taken over.
    let is_sure = assignment.config.storage == StorageType::File
        || (assignment.added.is_empty() && assignment.replicas.len() == assignment.founders.len());
    if is_founder && is_sure {
        JoinMode::Bootstrap(assignment.founders.iter().copied().collect())
    } else {
        JoinMode::Joining
    }
}

/// Whether the other founders may have elected a leader without this node, for example while it was offline.
fn may_have_leader(server: &Server, assignment: &StreamAssignment) -> bool {
    server.directory().leader(assignment.group).is_some()
        || server.clock().now().since(assignment.created).to_std() > FOUNDER_LATE_AFTER
}

async fn reset_replica(
    reconciler: &Arc<Reconciler>,
    replica: &Arc<Replica>,
    assignment: StreamAssignment,
) -> Result<(), OpenFailed> {
    // Unregistered until it is open again.
    reconciler.host.replicas().remove(replica, Leader::leadership_lost);
    reconciler.host.server.groups().reset(replica.group_id()).await?;
    open(reconciler, assignment).await
}

fn close(reconciler: &Arc<Reconciler>, replica: &Replica, removals: &Scope) {
    reconciler.host.replicas().remove(replica, Leader::stream_deleted);
    replica.group().prepare_removal();
    let what = format!("stream '{}', which is deleted,", replica.assignment().config.name);
    remove_deleted(reconciler, replica.group_id(), what, removals);
}

/// Removes a deleted stream's data in the background. This is safe while other streams open, because group
/// ids are never reused.
fn remove_deleted(reconciler: &Arc<Reconciler>, group: GroupId, what: String, removals: &Scope) {
    let reconciler = Arc::clone(reconciler);
    removals.spawn("remove a deleted stream", async move {
        let _place = reconciler.host.server.permits().removals.acquire().await;
        remove(&reconciler, group, &what).await;
        tracing::debug!(%group, "removed the local data of {what}");
    });
}

async fn remove(reconciler: &Reconciler, group: GroupId, what: &str) {
    reconciler.rebuilds.forget(group);
    if let Err(error) = reconciler.host.server.groups().remove(group).await {
        tracing::error!("data of {what} could not be removed and still takes space: {error}");
    }
}

#[derive(Debug, thiserror::Error)]
enum OpenFailed {
    #[error("{0}")]
    Load(String),
    #[error(transparent)]
    Storage(#[from] levee_storage::Error),
    #[error(transparent)]
    Raft(#[from] levee_raft::Error),
}

#[cfg(test)]
mod tests;
