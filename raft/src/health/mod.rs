//! The health of this node and of its peers (broker/design/raft.md).
//!
//! Each node measures its [`disk`] and each [`link`], and sends a [`report`] in its responses to node heartbeats. [`fitness`]
//! decides from those which replicas should lead, and [`leaders`] applies that to the groups. [`stalls`] covers the
//! faults that none of them measures.

mod disk;
mod distrust;
mod fitness;
pub(crate) mod leaders;
mod link;
mod report;
pub(crate) mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{Storage, WriteProgress, disk_waits};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::disk::DiskMonitor;
use self::distrust::Distrust;
use self::fitness::{Voter, Writes};
use self::link::LinkMonitor;
pub(crate) use self::link::Probe;
pub use self::report::NodeHealth;
pub(crate) use self::report::{ACCEPTS_NONE, PROPOSES_NONE};
use self::report::{Report, UNREADABLE_MAX, shortage};
use crate::config::Config;
use crate::group::registry::Groups;
use crate::transport::Frame;

/// What a node knows of its own health and of its peers'.
pub(crate) struct Health {
    node: NodeId,
    config: Config,
    state: Mutex<State>,
    is_any_full: AtomicBool,
}

#[derive(Default)]
struct State {
    disk: DiskMonitor,
    reads: DiskMonitor,
    slow_reads: Distrust,
    /// For leaderships that this node has given up because it could not commit.
    stalled: Distrust,
    own: Arc<NodeHealth>,
    unreadable: BTreeMap<GroupId, Unreadable>,
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Default)]
struct Peer {
    link: LinkMonitor,
    /// The last one, however old.
    report: Report,
}

/// Where a replica fails to read. Each is set and cleared by its own observer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Unreadable {
    disk: bool,
    elsewhere: bool,
}

impl Health {
    pub(crate) fn new(node: NodeId, config: Config) -> Self {
        Self { node, config, state: Mutex::default(), is_any_full: AtomicBool::new(false) }
    }

    /// Measures this node, which has run for `step` since the last call and sends heartbeats to `members`.
    pub(crate) fn measure(&self, storage: &Storage, members: &BTreeSet<NodeId>, step: Duration) {
        let (progress, now) = (storage.write_progress(), Instant::now());
        let mut state = self.state.lock();
        state.peers.retain(|node, _| members.contains(node));
        let reports: Vec<_> = self.of_peers(&state).map(|(_, measured)| Arc::clone(measured)).collect();
        let mut delays: Vec<_> = reports.iter().map(|report| report.disk_delay).collect();
        delays.sort_unstable();
        let needs_probe = state.disk.observe(step, progress, &delays);
        // Followers hardly read, so the peers' writes are the measure for reads too.
        state.reads.observe(step, [disk_waits::read_progress(), WriteProgress::default()], &delays);
        if state.reads.is_late_outlier() {
            state.slow_reads.on_fault(now);
        }
        let mut own = NodeHealth {
            read_delay: state.reads.slowness(),
            has_slow_reads: state.slow_reads.holds(now),
            disk_delay: state.disk.delay(),
            slow_disk: state.disk.slowness(),
            is_disk_outlier: state.disk.is_outlier(),
            ..NodeHealth::default()
        };
        for member in members {
            let link = &mut state.peers.entry(*member).or_default().link;
            link.set_witnessed(reports.iter().any(|report| report.reached.contains(member)), now);
            if link.distrust.holds(now) {
                own.saturated_links.insert(*member);
            }
            if link.responds(now, &self.config) {
                own.reached.insert(*member);
            } else if link.is_broken(now, &self.config) {
                own.broken_links.insert(*member);
            }
        }
        disk_waits::set_slow(own.disk_delay.max(state.reads.delay()) >= self.config.heartbeat);
        state.own = Arc::new(own);
        drop(state);
        if needs_probe {
            storage.probe_disk();
        }
    }

    /// This node's response to a node heartbeat.
    pub(crate) fn report(&self, storage: &Storage) -> Frame {
        let (shortage, state) = (shortage(storage), self.state.lock());
        let unreadable = state.unreadable.keys().copied().take(UNREADABLE_MAX).collect();
        Report { shortage, unreadable, measured: Some(Arc::clone(&state.own)) }.encode()
    }

    /// Records a peer's response to a node heartbeat.
    pub(crate) fn record(&self, node: NodeId, response: &Frame) {
        let (report, mut state) = (Report::decode(response), self.state.lock());
        let peer = state.peers.entry(node).or_default();
        peer.link.on_response(Instant::now());
        peer.report = report;
        self.is_any_full.store(state.peers.values().any(|peer| peer.report.shortage > 0), Ordering::Relaxed);
    }

    /// Records the end of a probe.
    pub(crate) fn record_round_trip(&self, node: NodeId, probe: Probe) {
        self.state.lock().peers.entry(node).or_default().link.on_round_trip(probe, Instant::now());
    }

    /// Whether this node has slow reads or a saturated link now, and not only a record of them.
    fn is_delayed(&self) -> bool {
        let (state, now) = (self.state.lock(), Instant::now());
        state.reads.is_late_outlier() || state.peers.values().any(|peer| peer.link.saturation(now).is_some())
    }

    /// Whether any other node is short of disk space. Called for every message block.
    pub(crate) fn is_any_full(&self) -> bool {
        self.is_any_full.load(Ordering::Relaxed)
    }

    /// Whether another node's shortage level is at least `shortage`.
    pub(crate) fn is_full(&self, node: NodeId, shortage: u8) -> bool {
        self.state.lock().peers.get(&node).is_some_and(|peer| peer.report.shortage >= shortage)
    }

    /// The longest time that a write has lately waited on a node; zero if that is unknown.
    pub(crate) fn disk_delay(&self, node: NodeId) -> Duration {
        self.of(node).map_or(Duration::ZERO, |measured| measured.disk_delay)
    }

    /// The last round trip among the entries for a peer.
    fn link_delay(&self, node: NodeId) -> Duration {
        self.state.lock().peers.get(&node).map_or(Duration::ZERO, |peer| peer.link.delay)
    }

    /// Records whether this node's replica fails to read its disk. Returns whether that changed.
    pub(crate) fn set_unreadable(&self, group: GroupId, is_unreadable: bool) -> bool {
        self.update_unreadable(group, |unreadable| unreadable.disk = is_unreadable)
    }

    fn update_unreadable(&self, group: GroupId, change: impl FnOnce(&mut Unreadable)) -> bool {
        let own = &mut self.state.lock().unreadable;
        let before = own.remove(&group).unwrap_or_default();
        let mut after = before;
        change(&mut after);
        if after != Unreadable::default() {
            own.insert(group, after);
        }
        before != after
    }

    fn is_unreadable(&self, group: GroupId) -> bool {
        self.state.lock().unreadable.contains_key(&group)
    }

    /// The health of a node's replica of `group`, or of the node alone.
    fn voter(&self, storage: &Storage, node: NodeId, group: Option<GroupId>) -> Voter {
        let own_shortage = (node == self.node).then(|| shortage(storage));
        let (state, mut voter) = (self.state.lock(), Voter::default());
        if let Some(shortage) = own_shortage {
            voter.writes = Writes::of(shortage);
            voter.is_unreadable = group.is_some_and(|group| state.unreadable.contains_key(&group));
        } else if let Some(Peer { report, .. }) = state.peers.get(&node) {
            voter.writes = Writes::of(report.shortage);
            voter.is_unreadable = group.is_some_and(|group| report.unreadable.contains(&group));
        }
        // Either end may be the one that reports a link.
        for (reporter, measured) in self.of_all(&state) {
            if reporter == node {
                voter.is_slow = measured.is_disk_outlier;
                voter.broken_links.extend(&measured.broken_links);
                voter.saturated_links.extend(&measured.saturated_links);
                voter.has_slow_reads = measured.has_slow_reads;
            } else {
                voter.broken_links.extend(measured.broken_links.contains(&node).then_some(reporter));
                voter.saturated_links.extend(measured.saturated_links.contains(&node).then_some(reporter));
            }
        }
        voter
    }

    fn of(&self, node: NodeId) -> Option<Arc<NodeHealth>> {
        let state = self.state.lock();
        self.of_all(&state).find(|(reporter, _)| *reporter == node).map(|(_, measured)| Arc::clone(measured))
    }

    fn of_all<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (NodeId, &'a Arc<NodeHealth>)> {
        self.of_peers(state).chain([(self.node, &state.own)])
    }

    /// The measurements of the peers that respond.
    fn of_peers<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (NodeId, &'a Arc<NodeHealth>)> {
        let now = Instant::now();
        let responding = state.peers.iter().filter(move |(_, peer)| peer.link.responds(now, &self.config));
        responding.filter_map(|(node, peer)| Some((*node, peer.report.measured.as_ref()?)))
    }
}

impl Groups {
    /// What a node has measured. `None` for a peer that does not respond.
    #[must_use]
    pub fn health(&self, node: NodeId) -> Option<Arc<NodeHealth>> {
        self.health.of(node)
    }

    /// Whether a node is short of disk space, has a much slower disk than its peers, or has broken or saturated links.
    /// This node also knows whether it has lately failed to commit.
    #[must_use]
    pub fn is_impaired(&self, node: NodeId) -> bool {
        let has_stalled = node == self.node() && self.health.state.lock().stalled.holds(Instant::now());
        has_stalled || self.health.voter(&self.storage, node, None).is_impaired()
    }

    /// The peers whose responses have been late for seconds, each with its last round trip.
    #[must_use]
    pub fn saturated_links(&self) -> Vec<(NodeId, Duration)> {
        let (state, now) = (self.health.state.lock(), Instant::now());
        state.peers.iter().filter_map(|(node, peer)| Some((*node, peer.link.saturation(now)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repaired_disk_does_not_clear_the_mark_for_data_elsewhere() {
        let (health, group) = (Health::new(NodeId(1), Config::default()), GroupId(7));
        health.update_unreadable(group, |unreadable| unreadable.elsewhere = true);

        assert!(health.set_unreadable(group, true) && health.set_unreadable(group, false));
        assert!(health.is_unreadable(group));
        health.update_unreadable(group, |unreadable| unreadable.elsewhere = false);
        assert!(!health.is_unreadable(group));
    }
}
