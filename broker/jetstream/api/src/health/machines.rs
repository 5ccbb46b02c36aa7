//! The problems of disks and of the links between servers, as the Raft heartbeats measure them.

use std::collections::BTreeSet;
use std::time::Duration;

use levee_broker_core::meta::MetaMachine;
use levee_meta::nodes::Nodes;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::NodeId;
use levee_raft::Groups;
use levee_replica::stream::members;
use levee_reports::problemz::{Affected, Problem, inferred, kinds};

use crate::JetStream;

/// The announcement of a leader counts until its server has missed this many seconds of heartbeats.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(3);

/// Distinguishes the servers that are down from those that only this server cannot reach.
pub(super) struct Connectivity<'a> {
    nodes: &'a Nodes,
    broken_links: BTreeSet<NodeId>,
}

impl<'a> Connectivity<'a> {
    pub(super) fn of(jetstream: &'a JetStream) -> Self {
        let own = groups(jetstream).and_then(|groups| groups.health(jetstream.nodes.node()));
        Self {
            nodes: &jetstream.nodes,
            broken_links: own.map(|own| own.broken_links.clone()).unwrap_or_default(),
        }
    }

    pub(super) fn is_behind_broken_link(&self, node: NodeId) -> bool {
        self.broken_links.contains(&node)
    }

    /// A link that drops all packets stays connected for a while.
    fn reaches(&self, node: NodeId) -> bool {
        self.nodes.is_connected(node) && !self.is_behind_broken_link(node)
    }

    fn runs(&self, node: NodeId) -> bool {
        self.nodes.is_connected(node) || self.is_behind_broken_link(node)
    }

    /// The problem of a stream, if this server reaches no quorum of its replicas.
    pub(super) fn missing_quorum(&self, meta: &MetaMachine, stream: &StreamAssignment) -> Option<Problem> {
        let voters = members::voters(stream);
        let is_quorum = |count: usize| 2 * count > voters.len();
        if is_quorum(voters.iter().filter(|node| self.reaches(**node)).count()) {
            return None;
        }
        let affected = Affected::stream(stream.account.as_str(), &stream.config.name);
        Some(if is_quorum(voters.iter().filter(|node| self.runs(**node)).count()) {
            self.cut_off(affected)
        } else if members::holders(stream).any(|node| self.runs(*node)) {
            inferred::no_leader(affected)
        } else if members::holders(stream).all(|node| meta.node(*node).is_none()) {
            inferred::all_replicas_removed(affected)
        } else {
            inferred::all_replicas_offline(affected)
        })
    }

    /// The problem of a stream whose local replica sees no leader. If the other voters can have one behind a broken link,
    /// only they know whether the stream is unavailable.
    ///
    /// A leader that has `announced` itself has the last word: it lists the stream itself once it no longer leads.
    pub(super) fn missing_leader(&self, stream: &StreamAssignment, announced: Option<NodeId>) -> Problem {
        let responds = |node: NodeId| {
            node != self.nodes.node()
                && self.reaches(node)
                && self.nodes.peers().silent_for(node) < LEADER_SILENCE_MAX
        };
        let voters = members::voters(stream);
        let others = voters.iter().filter(|node| **node != self.nodes.node() && self.runs(**node)).count();
        let affected = Affected::stream(stream.account.as_str(), &stream.config.name);
        if 2 * others > voters.len() && voters.iter().any(|node| self.is_behind_broken_link(*node)) {
            self.cut_off(affected)
        } else if announced.is_some_and(responds) {
            inferred::out_of_contact(affected, &self.nodes.identity().name)
        } else {
            inferred::no_leader(affected)
        }
    }

    fn cut_off(&self, stream: Affected) -> Problem {
        let cause = format!("a broken link cuts it off from the clients of {}", self.nodes.identity().name);
        kinds::SERVERS_PARTITIONED.of(stream, cause)
    }
}

/// `None` until the server has joined its cluster.
fn groups(jetstream: &JetStream) -> Option<&Groups> {
    jetstream.nodes.meta().group().map(|_| &**jetstream.server.groups())
}

pub(super) fn add_links(jetstream: &JetStream, connectivity: &Connectivity<'_>, found: &mut Vec<Problem>) {
    let (nodes, own) = (&jetstream.nodes, &jetstream.nodes.identity().name);
    found.extend(connectivity.broken_links.iter().map(|node| inferred::broken_link(own, &nodes.name(*node))));
    for (node, round_trip) in groups(jetstream).map(Groups::saturated_links).unwrap_or_default() {
        if connectivity.reaches(node) {
            let cause =
                format!("its link with {own} is saturated: a round trip takes {} ms", round_trip.as_millis());
            found.push(kinds::LINK_SATURATED.of(Affected::server(&nodes.name(node)), cause));
        }
    }
}

/// Includes the disks of the peers, because a server whose disk hangs may be unable to give its own list.
pub(super) fn add_disks(jetstream: &JetStream, found: &mut Vec<Problem>) {
    for node in jetstream.nodes.reachable() {
        let Some(health) = groups(jetstream).and_then(|groups| groups.health(node)) else { continue };
        let server = || Affected::server(&jetstream.nodes.name(node));
        if let Some(delay) = health.slow_disk {
            let cause = format!("its disk is slow: a synced write takes {} ms", delay.as_millis());
            found.push(kinds::DISK_SLOW.of(server(), cause));
        } else if let Some(delay) = health.read_delay {
            let cause = format!("its disk is slow: a read takes {} ms", delay.as_millis());
            found.push(kinds::DISK_SLOW.of(server(), cause));
        }
        if health.is_disk_outlier {
            let cause = "its disk is much slower than the others, so it gives up its leaderships; stop no other server";
            found.push(kinds::DISK_OUTLIER.of(server(), cause));
        }
    }
}
