//! Moves leadership away from a replica whose disk is full or whose data is unreadable (decision 46).
//!
//! Nodes report both conditions in their responses to node heartbeats. An impaired replica yields only to a
//! voter that would serve clients better, so a group in which every replica is impaired keeps its leader, and
//! reads and purges go on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{SpaceClass, Storage};
use openraft::ServerState;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::election::{ACCEPTS_NONE, PROPOSES_NONE};
use crate::group::registry::Groups;
use crate::group::{Group, GroupCore};
use crate::quiesce::instance::ServerMetrics;
use crate::replication::codec::{Reader, Writer as _};
use crate::runtime::tasks::spawn;
use crate::types::is_quorum_of;

/// The shortage of a node that proposes no entries of any kind. The first release reads it as [`ACCEPTS_NONE`].
/// On the wire: never change.
const WRITES_NONE: u8 = 3;
/// Maximum number of unreadable groups that a node reports.
const REPORTED_MAX: usize = 4096;
/// Node heartbeats for which a leader must have had a fitter successor before it steps down. Disks often fill
/// together, and the reports of the other nodes lag by one heartbeat.
const CONFIRMATIONS: u32 = 3;
/// How long a leader waits for a transfer before it leaves its followers to elect.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum lag of a successor, in entries.
const SUCCESSOR_LAG_MAX: u64 = 128;
/// How long an impaired voter lets fitter ones campaign first. They may be unable to win, if its log is the
/// longest.
pub(crate) const CAMPAIGN_DEFERRAL: Duration = Duration::from_secs(5);

/// Where a replica fails to read. Each is set and cleared by its own observer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Unreadable {
    disk: bool,
    elsewhere: bool,
}

/// The groups whose data is unreadable, on this node and on others.
#[derive(Debug, Default)]
pub(crate) struct Impairments {
    own: Mutex<BTreeMap<GroupId, Unreadable>>,
    reported: Mutex<BTreeMap<NodeId, BTreeSet<GroupId>>>,
    /// Set when a leader has resigned, which the next node heartbeat must report.
    has_resigned: AtomicBool,
}

impl Impairments {
    /// This node's response to a node heartbeat: empty if it is fit, else its shortage and then its
    /// unreadable groups. The first release reads only the first byte.
    pub(crate) fn report(&self, storage: &Storage) -> Bytes {
        let (shortage, own) = (shortage(storage), self.own.lock());
        if shortage == 0 && own.is_empty() {
            return Bytes::new();
        }
        let mut report = BytesMut::new();
        report.put_u8(shortage);
        own.keys().take(REPORTED_MAX).for_each(|group| report.put_number(group.0));
        report.freeze()
    }

    /// Records the unreadable groups in another node's report.
    pub(crate) fn record(&self, node: NodeId, report: &[u8]) {
        let mut reader = Reader::new(report.get(1..).unwrap_or_default());
        let groups = std::iter::from_fn(|| reader.number().ok().map(GroupId));
        self.reported.lock().insert(node, groups.take(REPORTED_MAX).collect());
    }

    /// Records whether this node's replica fails to read its disk. Returns whether that changed.
    pub(crate) fn set_unreadable(&self, group: GroupId, is_unreadable: bool) -> bool {
        self.update(group, |unreadable| unreadable.disk = is_unreadable)
    }

    fn update(&self, group: GroupId, change: impl FnOnce(&mut Unreadable)) -> bool {
        let mut own = self.own.lock();
        let before = own.remove(&group).unwrap_or_default();
        let mut after = before;
        change(&mut after);
        if after != Unreadable::default() {
            own.insert(group, after);
        }
        before != after
    }

    /// Whether a leader resigned since the last call.
    pub(crate) fn take_resigned(&self) -> bool {
        self.has_resigned.swap(false, Ordering::AcqRel)
    }
}

fn shortage(storage: &Storage) -> u8 {
    [
        (SpaceClass::Messages, 0),
        (SpaceClass::ProposedMessages, PROPOSES_NONE),
        (SpaceClass::SmallEntries, ACCEPTS_NONE),
    ]
    .into_iter()
    .find(|(room, _)| storage.has_space(*room))
    .map_or(WRITES_NONE, |(_, shortage)| shortage)
}

/// A replica's ability to serve as leader.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Fitness {
    writes: Writes,
    is_unreadable: bool,
}

/// The entries that a node has the disk space to propose, best first.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
enum Writes {
    #[default]
    Everything,
    /// Acks, purges and deletes, but no messages.
    SmallEntries,
    Nothing,
}

impl Writes {
    fn of(shortage: u8) -> Self {
        match shortage {
            0 => Self::Everything,
            PROPOSES_NONE | ACCEPTS_NONE => Self::SmallEntries,
            _ => Self::Nothing,
        }
    }
}

/// The voters that would lead better than a replica with fitness `own`. `others` are the other voters that
/// are alive.
///
/// More disk space helps only if a quorum has it. Each move lowers `(writes, is_unreadable)`, so leadership
/// cannot cycle.
fn fitter_voters(
    own: Fitness,
    others: &BTreeMap<NodeId, Fitness>,
    configs: &[BTreeSet<NodeId>],
) -> BTreeSet<NodeId> {
    let writes_more = |voter| others.get(&voter).is_some_and(|other| other.writes < own.writes);
    let quorum_writes_more = configs.iter().all(|voters| is_quorum_of(voters, writes_more));
    let is_fitter = |other: &Fitness| {
        if quorum_writes_more {
            other.writes < own.writes
        } else {
            // A new leader serves nothing until it has written the first entry of its term.
            own.is_unreadable && !other.is_unreadable && other.writes <= own.writes.min(Writes::SmallEntries)
        }
    };
    others.iter().filter(|(_, other)| is_fitter(other)).map(|(voter, _)| *voter).collect()
}

impl GroupCore {
    fn fitness(&self, node: NodeId) -> Fitness {
        let impairments = &self.election_triggers.impairments;
        if node == self.node {
            let is_unreadable = impairments.own.lock().contains_key(&self.id);
            return Fitness { writes: Writes::of(shortage(&self.storage)), is_unreadable };
        }
        let is_unreadable =
            impairments.reported.lock().get(&node).is_some_and(|groups| groups.contains(&self.id));
        Fitness { writes: Writes::of(self.election_triggers.shortage(node)), is_unreadable }
    }

    /// The voters that would lead better than `node`.
    fn fitter_than(&self, node: NodeId) -> BTreeSet<NodeId> {
        let fitness = self.fitness(node);
        if fitness == Fitness::default() {
            return BTreeSet::new();
        }
        let configs =
            |server: &ServerMetrics| server.membership_config.membership().get_joint_config().clone();
        let configs = self.instance.server(configs).unwrap_or_default();
        let suspects = &self.instance.network.suspects;
        let is_alive =
            |voter| voter == self.node || (self.peers.is_alive(voter) && !suspects.contains(voter));
        let others = configs.iter().flatten().copied().filter(|voter| *voter != node && is_alive(*voter));
        fitter_voters(fitness, &others.map(|voter| (voter, self.fitness(voter))).collect(), &configs)
    }

    /// Ends this leadership without openraft, whose task may be blocked in an append that waits for disk
    /// space.
    fn resign(&self, raft_term: u64) {
        let seen = *self.leadership.borrow();
        if !self.election.lock().resign(raft_term, &seen) {
            return;
        }
        self.election_triggers.mark(self.id);
        self.election_triggers.impairments.has_resigned.store(true, Ordering::Release);
        // Wakes the task that publishes the leadership.
        self.quorum_lost.send_modify(|_| ());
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
        self.0.election_triggers.impairments.set_unreadable(self.0.id, is_unreadable)
    }

    /// Like [`Self::set_unreadable`], for data that the group keeps outside the node's store. Neither clears the other.
    pub fn set_cut_off(&self, is_cut_off: bool) {
        self.0
            .election_triggers
            .impairments
            .update(self.0.id, |unreadable| unreadable.elsewhere = is_cut_off);
    }

    /// Whether this replica is recorded as failing to read its stored data.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        self.0.election_triggers.impairments.own.lock().contains_key(&self.0.id)
    }

    /// Whether `node` would keep the leadership, and not pass it on because its disk is full or its data
    /// unreadable.
    #[must_use]
    pub fn is_fit_to_lead(&self, node: NodeId) -> bool {
        self.0.fitter_than(node).is_empty()
    }

    /// A fitter voter that can take over now, if this node leads.
    fn fitter_successor(&self) -> Option<NodeId> {
        let core = &self.0;
        let election = core.election();
        let leads = |server: &ServerMetrics| {
            server.state == ServerState::Leader && !election.has_resigned(server.vote.leader_id().term)
        };
        if !core.instance.server(leads)? || core.closing.load(Ordering::Acquire) {
            return None;
        }
        let fitter = core.fitter_than(core.node);
        if fitter.is_empty() {
            return None;
        }
        let status = self.status();
        // No follower can get past a corrupt entry that only this leader has, however many queue behind it.
        // The transfer then fails, the leader resigns, and the next one truncates the entry.
        let needed = if self.is_unreadable() { status.committed } else { status.last_index };
        let is_near = |node| {
            let replica = status.replicas.iter().find(|replica| replica.node == node);
            let matched = replica.and_then(|replica| replica.matched);
            matched.is_some_and(|matched| needed.unwrap_or(0).saturating_sub(matched) <= SUCCESSOR_LAG_MAX)
        };
        self.successor(|node| fitter.contains(&node) && is_near(node))
    }

    async fn step_down(self, successor: NodeId) {
        let raft_term = self.0.leadership.borrow().raft_term;
        let reason = if self.is_unreadable() { "cannot read its data" } else { "is short of disk space" };
        tracing::info!(group = %self.0.id, %successor, "the leader {reason} and steps down");
        if !matches!(tokio::time::timeout(TRANSFER_TIMEOUT, self.transfer(successor)).await, Ok(Ok(()))) {
            self.0.resign(raft_term);
        }
    }
}

impl Groups {
    /// Makes impaired leaders step down. Called once per node heartbeat; `due` holds each group's deadline.
    pub(crate) fn step_down_impaired(&self, due: &mut BTreeMap<GroupId, Instant>) {
        let earlier = std::mem::take(due);
        let is_short = shortage(&self.storage) > 0;
        let unreadable = self.election_triggers.impairments.own.lock().clone();
        if !is_short && unreadable.is_empty() {
            return;
        }
        let (now, delay) = (Instant::now(), self.config.heartbeat * CONFIRMATIONS);
        for group in self.groups_where(|id| is_short || unreadable.contains_key(&id)) {
            let Some(successor) = group.fitter_successor() else { continue };
            let at = earlier.get(&group.id()).copied().unwrap_or(now + delay);
            if now < at {
                due.insert(group.id(), at);
            } else {
                due.insert(group.id(), now + TRANSFER_TIMEOUT + delay);
                spawn("stepping down", group.step_down(successor));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_storage::MemoryDisk;

    use super::*;

    const FIT: Fitness = Fitness { writes: Writes::Everything, is_unreadable: false };
    const LOW: Fitness = Fitness { writes: Writes::SmallEntries, ..FIT };
    const FULL: Fitness = Fitness { writes: Writes::Nothing, ..FIT };
    const DAMAGED: Fitness = Fitness { is_unreadable: true, ..FIT };

    /// Node 1 has fitness `own`, and nodes 2 and up have `others`; `None` is a node that is down.
    fn fitter(own: Fitness, others: &[Option<Fitness>]) -> Vec<u64> {
        let voters = (1..=others.len() as u64 + 1).map(NodeId).collect();
        let alive = (2..).zip(others).filter_map(|(node, other)| Some((NodeId(node), (*other)?)));
        fitter_voters(own, &alive.collect(), &[voters]).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_full_replica_yields_only_to_a_quorum_with_more_space() {
        assert_eq!(fitter(LOW, &[Some(FIT), Some(FIT)]), [2, 3]);
        assert_eq!(fitter(FULL, &[Some(LOW), Some(FIT)]), [2, 3], "they can purge");

        assert!(fitter(FULL, &[]).is_empty());
        assert!(fitter(FULL, &[Some(FIT)]).is_empty(), "every quorum of two includes it");
        assert!(fitter(FULL, &[Some(FIT), None]).is_empty());
        assert!(fitter(LOW, &[Some(LOW), Some(FIT)]).is_empty());
        assert!(fitter(FULL, &[Some(FULL), Some(FULL)]).is_empty());
    }

    #[test]
    fn an_unreadable_replica_yields_to_any_voter_that_reads_and_has_as_much_space() {
        assert_eq!(fitter(DAMAGED, &[Some(FIT), None]), [2]);
        assert_eq!(fitter(DAMAGED, &[Some(DAMAGED), Some(FIT)]), [3]);

        assert!(fitter(DAMAGED, &[Some(DAMAGED), Some(LOW)]).is_empty());
        assert!(fitter(Fitness { is_unreadable: true, ..FULL }, &[Some(FULL), Some(FULL)]).is_empty());
    }

    #[test]
    fn a_repaired_disk_does_not_clear_the_mark_for_data_elsewhere() {
        let (impairments, group) = (Impairments::default(), GroupId(7));
        impairments.update(group, |unreadable| unreadable.elsewhere = true);

        assert!(impairments.set_unreadable(group, true) && impairments.set_unreadable(group, false));
        assert!(impairments.own.lock().contains_key(&group));
        impairments.update(group, |unreadable| unreadable.elsewhere = false);
        assert!(impairments.own.lock().is_empty());
    }

    #[test]
    fn a_report_begins_with_the_shortage_and_names_the_unreadable_groups() {
        let disk = MemoryDisk::new();
        disk.set_free(Some(0));
        let (fit, full) = (Storage::in_memory(MemoryDisk::new()), Storage::in_memory(disk));
        let (sender, receiver) = (Impairments::default(), Impairments::default());
        assert!(sender.report(&fit).is_empty());
        assert_eq!(sender.report(&full)[..], [WRITES_NONE]);

        let groups = BTreeSet::from([GroupId(16), GroupId(300)]);
        assert!(groups.iter().all(|group| sender.set_unreadable(*group, true)));
        let report = sender.report(&fit);
        receiver.record(NodeId(2), &report);

        assert_eq!(report[0], 0);
        assert_eq!(receiver.reported.lock()[&NodeId(2)], groups);
    }
}
