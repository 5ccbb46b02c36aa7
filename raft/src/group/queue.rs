//! A set of groups that one task waits for.

use std::collections::BTreeSet;

use levee_protocol::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Groups that are queued for a single consumer. It holds each group at most once, which bounds it.
#[derive(Debug, Default)]
pub(crate) struct GroupQueue {
    groups: Mutex<BTreeSet<GroupId>>,
    non_empty: Notify,
}

impl GroupQueue {
    pub(crate) fn add(&self, group: GroupId) {
        self.groups.lock().insert(group);
        self.non_empty.notify_one();
    }

    /// Waits for at least one group, and returns all. Cancel safe.
    pub(crate) async fn take(&self) -> BTreeSet<GroupId> {
        loop {
            let groups = std::mem::take(&mut *self.groups.lock());
            if !groups.is_empty() {
                return groups;
            }
            self.non_empty.notified().await;
        }
    }
}
