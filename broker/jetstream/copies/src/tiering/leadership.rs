//! Keeps the leadership of tiered streams away from a server that cannot read their objects, if a peer can.
//!
//! Such a replica is marked unreadable, like one with a damaged disk (broker/design/raft.md). While no server reads the
//! object store, none is marked: a leader change would not help, and the servers are healthy.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::{GroupId, NodeId};
use levee_replica::stream::Replica;
use levee_replica::stream::replicas::Replicas;
use levee_replica::tier_ownership::Report;

/// Which objects a server cannot read.
pub(super) enum Unreadable {
    None,
    /// All, because its requests fail.
    Outage,
    /// All, because it has no object store or the wrong one.
    NoStore,
    /// It or a peer has the wrong store. Its own has only these directories of streams.
    AllBut(BTreeSet<String>),
}

#[derive(Default)]
pub(super) struct Marks {
    marked: BTreeSet<GroupId>,
    /// Each peer's count of successful checks when this server's outage began.
    checks_before: BTreeMap<NodeId, u64>,
}

impl Marks {
    pub(super) fn update(
        &mut self,
        replicas: &Replicas,
        unreadable: &Unreadable,
        reports: &BTreeMap<NodeId, Report>,
    ) {
        let readers = self.readers(unreadable, reports);
        if matches!(unreadable, Unreadable::None) && self.marked.is_empty() {
            return;
        }
        let was_marked = std::mem::take(&mut self.marked);
        for replica in replicas.all() {
            let (group, assignment) = (replica.group_id(), replica.assignment());
            let has_substitute = assignment.replicas.iter().any(|node| readers.contains(node));
            if has_substitute && cannot_read(&replica, unreadable) {
                replica.group().set_cut_off(true);
                self.marked.insert(group);
            } else if was_marked.contains(&group) {
                replica.group().set_cut_off(false);
            }
        }
        if was_marked.is_empty() && !self.marked.is_empty() {
            tracing::error!(
                "this server can not read the objects of tiered streams, and leaves their leadership to others"
            );
        }
    }

    /// The peers that read the object store. In an outage, that takes a check that began after this server's had failed.
    fn readers(&mut self, unreadable: &Unreadable, reports: &BTreeMap<NodeId, Report>) -> BTreeSet<NodeId> {
        let is_outage = matches!(unreadable, Unreadable::Outage);
        self.checks_before.retain(|node, _| is_outage && reports.contains_key(node));
        let mut readers = BTreeSet::new();
        for (node, peer) in reports {
            let before = self.checks_before.entry(*node).or_insert(peer.checks);
            *before = peer.checks.min(*before);
            if peer.can_read && (!is_outage || peer.checks >= *before + 3) {
                readers.insert(*node);
            }
        }
        if !is_outage {
            self.checks_before.clear();
        }
        readers
    }
}

fn cannot_read(replica: &Replica, unreadable: &Unreadable) -> bool {
    replica.has_tiered_messages()
        && match unreadable {
            Unreadable::None => false,
            Unreadable::Outage | Unreadable::NoStore => true,
            Unreadable::AllBut(present) => {
                replica.read(|machine, _| !present.contains(machine.tier().directory()))
            }
        }
}
