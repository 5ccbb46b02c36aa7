//! Schedules checkpoints. A group is checkpointed about a second after its first unwritten
//! change, which staggers the groups, or as soon as it has applied a lot of data.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use levee_protocol::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::group::registry::Groups;
use crate::group::{Group, Stopping};

/// Groups with changes that are in memory only, oldest first.
#[derive(Debug, Default)]
pub(crate) struct DirtyGroups {
    queue: Mutex<Queue>,
    /// Notified when the queue becomes non-empty.
    non_empty: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    order: VecDeque<(Instant, GroupId)>,
    members: HashSet<GroupId>,
}

impl DirtyGroups {
    /// Marks the group as having unwritten changes. Cheap if it is already marked.
    pub(crate) fn mark(&self, group: GroupId) {
        let mut queue = self.queue.lock();
        if !queue.members.insert(group) {
            return;
        }
        let was_empty = queue.order.is_empty();
        queue.order.push_back((Instant::now(), group));
        drop(queue);
        if was_empty {
            self.non_empty.notify_one();
        }
    }

    /// Clears the mark before a checkpoint. Entries applied from now on mark the group again.
    pub(crate) fn clean(&self, group: GroupId) {
        self.queue.lock().members.remove(&group);
    }

    pub(crate) fn is_marked(&self, group: GroupId) -> bool {
        self.queue.lock().members.contains(&group)
    }

    /// Waits until a group may be due, so that an idle node does not poll frequently.
    async fn wait(&self, age: Duration) {
        let oldest = self.queue.lock().order.front().map(|(since, _)| *since);
        match oldest {
            Some(since) => tokio::time::sleep_until((since + age).max(Instant::now() + ROUND)).await,
            // The timeout lets the loop end when the node stops.
            None => drop(tokio::time::timeout(IDLE_POLL_INTERVAL, self.non_empty.notified()).await),
        }
    }

    fn due(&self, age: Duration) -> Vec<GroupId> {
        let mut queue = self.queue.lock();
        let mut due = Vec::new();
        while let Some((since, group)) = queue.order.front().copied() {
            if since.elapsed() < age {
                break;
            }
            queue.order.pop_front();
            // If the group has checkpointed itself since, the mark is gone, or a newer one is further back.
            if queue.members.remove(&group) {
                due.push(group);
            }
        }
        due
    }
}

/// Minimum time between two rounds.
const ROUND: Duration = Duration::from_millis(50);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
const CONCURRENT_CHECKPOINTS_MAX: usize = 8;

/// Runs until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    loop {
        let Some(node) = groups.upgrade() else { return };
        let (dirty, age) = (Arc::clone(&node.dirty), node.config.checkpoint_after);
        let due = dirty.due(age).into_iter().filter_map(|id| node.group(id));
        futures::stream::iter(due).for_each_concurrent(CONCURRENT_CHECKPOINTS_MAX, checkpoint).await;
        drop(node);
        dirty.wait(age).await;
    }
}

async fn checkpoint(group: Group) {
    let is_running = || *group.0.stopping.borrow() == Stopping::No;
    if is_running()
        && let Err(error) = group.start_checkpoint().await
        && is_running()
    {
        tracing::error!(group = %group.id(), "a checkpoint failed, the log keeps growing: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_group_is_due_once_an_age_after_its_first_mark() {
        let dirty = DirtyGroups::default();
        let age = Duration::from_secs(1);

        dirty.mark(GroupId(1));
        tokio::time::advance(Duration::from_millis(600)).await;
        dirty.mark(GroupId(1));
        dirty.mark(GroupId(2));
        tokio::time::advance(Duration::from_millis(600)).await;

        assert_eq!(dirty.due(age), [GroupId(1)]);
        assert_eq!(dirty.due(age), []);
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!(dirty.due(age), [GroupId(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_that_wrote_by_itself_waits_for_its_next_change() {
        let dirty = DirtyGroups::default();
        dirty.mark(GroupId(1));

        dirty.clean(GroupId(1));
        tokio::time::advance(Duration::from_secs(2)).await;

        assert_eq!(dirty.due(Duration::from_secs(1)), []);
    }
}
