//! The stream replicas that are open on this node. The [reconciler](levee_upkeep::reconcile) adds and removes
//! them; all other code only looks them up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use levee_protocol::ids::GroupId;
use parking_lot::RwLock;

use crate::stream::{Leader, LeaderHandle, Replica};

/// The open replicas, by group.
#[derive(Default)]
pub struct Replicas {
    by_group: RwLock<BTreeMap<GroupId, Arc<Replica>>>,
    /// Whether the replicas matched the meta state at the last check.
    is_reconciled: AtomicBool,
    is_stopping: AtomicBool,
}

impl Replicas {
    /// This node's copy of a stream.
    #[must_use]
    pub fn get(&self, group: GroupId) -> Option<Arc<Replica>> {
        self.by_group.read().get(&group).cloned()
    }

    /// The stream of a group, if it is led here.
    #[must_use]
    pub fn local_leader(&self, group: GroupId) -> Option<LeaderHandle> {
        let replica = self.get(group)?;
        let leader = replica.leader()?;
        Some(LeaderHandle { replica, leader })
    }

    /// All open replicas, in the order of their groups.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Replica>> {
        self.by_group.read().values().cloned().collect()
    }

    /// Which streams are led here, and since which term.
    pub(crate) fn groups_led(&self) -> Vec<(GroupId, u64)> {
        let replicas = self.all();
        let led = replicas.iter().filter_map(|replica| {
            replica.leader()?;
            // Right after leadership is lost the `Leader` still exists, but the term is its successor's.
            let now = *replica.group().leadership().borrow();
            now.leading.then_some((replica.group_id(), now.raft_term))
        });
        led.collect()
    }

    /// Whether this node has no replicas, not even one that is moving to another node.
    #[must_use]
    pub fn holds_none(&self) -> bool {
        self.is_reconciled.load(Ordering::Acquire) && self.by_group.read().is_empty()
    }

    /// Records whether the replicas match the meta state.
    pub fn set_reconciled(&self, is_reconciled: bool) {
        self.is_reconciled.store(is_reconciled, Ordering::Release);
    }

    /// Registers an opened replica.
    pub fn insert(&self, replica: Arc<Replica>) {
        self.by_group.write().insert(replica.group_id(), replica);
    }

    /// Unregisters a closing replica. If it leads, `end` notifies its clients of the reason.
    pub fn remove(&self, replica: &Replica, end: fn(&Leader)) {
        self.by_group.write().remove(&replica.group_id());
        end_leadership(replica, end);
    }

    /// Notifies the waiting clients of locally led consumers that this node is stopping.
    pub fn stop_consumers(&self) {
        for leader in self.all().iter().filter_map(|replica| replica.leader()) {
            leader.stop_consumers();
        }
    }

    /// Whether no leader may start any more, because the groups are being closed.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Drops the leader state of every replica, because this node is stopping.
    pub fn stop_leaders(&self) {
        self.is_stopping.store(true, Ordering::Release);
        for replica in self.all() {
            end_leadership(&replica, Leader::node_stops);
        }
    }
}

fn end_leadership(replica: &Replica, end: fn(&Leader)) {
    if let Some(leader) = replica.leader() {
        end(&leader);
    }
    replica.set_leader(None);
}
