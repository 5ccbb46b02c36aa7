//! The progress of repairs, for the caller that knows the names of streams and servers.

use std::collections::BTreeSet;

use levee_protocol::ids::{GroupId, NodeId, Seq};
use levee_storage::Finding;

use crate::group::registry::Groups;

/// A change in the state of some findings of a group.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RepairEvent {
    /// The group.
    pub group: GroupId,
    /// The findings, as they were before the change.
    pub findings: Vec<Finding>,
    /// The change.
    pub outcome: RepairOutcome,
}

/// What has happened to findings.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RepairOutcome {
    /// A second read has confirmed them.
    Found,
    /// They were rewritten with copies from this node, which may be the local one.
    Repaired(NodeId),
    /// They held no live message, and the log was purged past them.
    Purged,
    /// These replicas have not responded, and the others have no good copy. If there are none, the others have
    /// removed messages that this replica has not removed yet.
    Waiting(BTreeSet<NodeId>),
    /// No replica has a good copy.
    NoGoodCopy,
    /// They cannot be repaired in place, and the replica's rebuild was requested.
    Rebuilding,
}

impl RepairEvent {
    /// The sequences of the findings, as ascending ranges that do not touch.
    #[must_use]
    pub fn sequences(&self) -> Vec<(Seq, Seq)> {
        Finding::sequences_of(&self.findings)
    }
}

impl Groups {
    pub(super) fn publish_repair(&self, group: GroupId, findings: Vec<Finding>, outcome: RepairOutcome) {
        if findings.is_empty() {
            return;
        }
        let event = RepairEvent { group, findings, outcome };
        self.repairs.watchers.lock().iter().for_each(|watcher| watcher(&event));
    }
}
