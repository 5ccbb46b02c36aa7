//! Finds the replicas that may have a copy, also for a group whose findings keep it from opening.

use std::collections::BTreeSet;

use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::EntryLog;
use levee_storage::kind::MEMBERSHIP;

use crate::group::GroupCore;
use crate::group::registry::Groups;
use crate::quiesce::instance::ServerMetrics;
use crate::repair::Repairs;
use crate::replication::codec::Reader;
use crate::store::state_machine::read_applied_row;
use crate::types::{Membership, SnapshotMeta};

/// The bytes of log that are read at once in search of a membership.
const READ_BYTES: usize = 4 << 20;

/// The stored state from which a group's membership is derived until openraft has loaded it.
#[derive(Clone)]
pub(super) struct OpeningGroup {
    log: EntryLog,
    checkpoint: SnapshotMeta,
    has_failed: bool,
}

impl OpeningGroup {
    fn members(&self) -> Option<BTreeSet<NodeId>> {
        let mut members = nodes(self.checkpoint.last_membership.membership());
        let mut next = self.checkpoint.last_log_id.map_or(0, |id| id.index + 1);
        loop {
            let entries = self.log.read_past_corruption(next, u64::MAX, READ_BYTES).ok()?;
            if entries.is_empty() {
                return Some(members);
            }
            next += entries.len() as u64;
            for entry in entries.iter().filter(|entry| entry.kind == MEMBERSHIP) {
                members = nodes(&Reader::new(&entry.payload).membership().ok()?);
            }
        }
    }
}

impl Repairs {
    /// Called before openraft replays the group's log, which may meet a finding or wait for its repair.
    pub(crate) fn begin_opening(&self, core: &GroupCore) {
        let checkpoint = read_applied_row(&core.storage, core.id).ok().flatten().unwrap_or_default();
        let opening = OpeningGroup { log: core.log.clone(), checkpoint, has_failed: false };
        self.opening.lock().insert(core.id, opening);
        if core.storage.is_corrupt(core.id) {
            self.reported.add(core.id);
        }
    }

    pub(crate) fn end_opening(&self, core: &GroupCore, has_failed: bool) {
        let mut opening = self.opening.lock();
        match opening.get_mut(&core.id) {
            Some(group) if has_failed && core.storage.is_corrupt(core.id) => group.has_failed = true,
            _ => drop(opening.remove(&core.id)),
        }
    }

    pub(super) fn forget_failed_opening(&self, id: GroupId) {
        let mut opening = self.opening.lock();
        if opening.get(&id).is_some_and(|group| group.has_failed) {
            opening.remove(&id);
        }
    }
}

impl Groups {
    /// The other voters and learners. `None` until the group has been opened or has failed to open.
    pub(super) fn other_members(&self, id: GroupId) -> Option<BTreeSet<NodeId>> {
        let of_server = |server: &ServerMetrics| nodes(server.membership_config.membership());
        let mut members = match self.group(id) {
            Some(group) => group.0.instance.server(of_server)?,
            None => {
                let opening = self.repairs.opening.lock().get(&id).cloned();
                opening?.members()?
            }
        };
        // openraft reports no membership until its first round has run.
        if members.is_empty() {
            return None;
        }
        members.remove(&self.node());
        Some(members)
    }
}

fn nodes(membership: &Membership) -> BTreeSet<NodeId> {
    membership.nodes().map(|(node, _)| *node).collect()
}
