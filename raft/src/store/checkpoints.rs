//! Schedules checkpoints. A group is checkpointed about a second after its first unwritten change, which staggers
//! the groups, or as soon as it has applied a lot of data. When many groups have changes, those that have changed
//! little wait for several seconds, and are then checkpointed together (broker/design/storage.md).

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use levee_protocol::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::group::registry::Groups;
use crate::group::{Group, Stopping};

/// How soon a group needs its next round.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Urgency {
    /// After one interval, or up to [`INTERVALS_MAX`] if many groups are marked.
    Deferrable,
    /// After one interval.
    Prompt,
}

/// Groups that need a round: they have changes that are in memory only, or a checkpoint or purge to complete.
#[derive(Debug)]
pub(crate) struct DirtyGroups {
    interval: Duration,
    queue: Mutex<Queue>,
    /// Notified when the first deadline becomes earlier.
    advanced: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    deadlines: BTreeSet<(Instant, GroupId)>,
    marks: HashMap<GroupId, (Instant, Urgency)>,
}

impl DirtyGroups {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, queue: Mutex::default(), advanced: Notify::new() }
    }

    /// Schedules a round for the group, and never postpones one. Cheap if it is already marked.
    pub(crate) fn mark(&self, group: GroupId, urgency: Urgency) {
        let mut queue = self.queue.lock();
        let before = queue.marks.get(&group).copied();
        if before.is_some_and(|(_, marked)| marked >= urgency) {
            return;
        }
        let mut deadline = self.deadline(&queue, urgency);
        let is_first = queue.deadlines.first().is_none_or(|(first, _)| deadline < *first);
        if let Some((earlier, _)) = before {
            queue.deadlines.remove(&(earlier, group));
            deadline = deadline.min(earlier);
        }
        queue.deadlines.insert((deadline, group));
        queue.marks.insert(group, (deadline, urgency));
        drop(queue);
        if is_first {
            self.advanced.notify_one();
        }
    }

    pub(crate) fn is_marked(&self, group: GroupId) -> bool {
        self.queue.lock().marks.contains_key(&group)
    }

    fn deadline(&self, queue: &Queue, urgency: Urgency) -> Instant {
        let intervals = (queue.marks.len() / GROUPS_PER_INTERVAL).min(INTERVALS_MAX) as u32;
        if urgency == Urgency::Prompt || intervals <= 1 {
            return Instant::now() + self.interval;
        }
        let latest = Instant::now() + self.interval * intervals;
        // Groups with one deadline share their writes and, if they are unsynced, the fsync of their blocks.
        let mut near = queue.deadlines.range((latest - self.interval, GroupId(0))..(latest, GroupId(0)));
        near.next_back().map_or(latest, |(shared, _)| *shared)
    }

    /// Waits until a group may be due, so that an idle node does not poll frequently.
    async fn wait(&self) {
        tokio::time::sleep(ROUND).await;
        let first = self.queue.lock().deadlines.first().map(|(deadline, _)| *deadline);
        // The timeout lets the loop end when the node stops.
        let until = first.unwrap_or_else(|| Instant::now() + IDLE_POLL_INTERVAL);
        let _ = tokio::time::timeout_at(until, self.advanced.notified()).await;
    }

    /// Takes the groups that are due. Entries applied from now on mark them again.
    fn due(&self) -> Vec<GroupId> {
        let (mut queue, now) = (self.queue.lock(), Instant::now());
        let mut due = Vec::new();
        while let Some((deadline, group)) = queue.deadlines.first().copied()
            && deadline <= now
        {
            queue.deadlines.pop_first();
            queue.marks.remove(&group);
            due.push(group);
        }
        due
    }
}

/// A deferrable round waits one interval for each this many marked groups. A few checkpoints a second cost nothing.
const GROUPS_PER_INTERVAL: usize = 16;
/// Bounds the replay after a crash. A checkpoint and the round that completes it end before an idle group quiesces.
const INTERVALS_MAX: usize = 8;
/// Minimum time between two rounds.
const ROUND: Duration = Duration::from_millis(50);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
const CONCURRENT_CHECKPOINTS_MAX: usize = 8;

/// Runs until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    loop {
        let Some(node) = groups.upgrade() else { return };
        let dirty = Arc::clone(&node.dirty);
        let due = dirty.due().into_iter().filter_map(|id| node.group(id));
        futures::stream::iter(due).for_each_concurrent(CONCURRENT_CHECKPOINTS_MAX, checkpoint).await;
        drop(node);
        dirty.wait().await;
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

    const INTERVAL: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn one_of_few_groups_is_due_once_an_interval_after_its_first_mark() {
        let dirty = DirtyGroups::new(INTERVAL);

        dirty.mark(GroupId(1), Urgency::Deferrable);
        tokio::time::advance(Duration::from_millis(600)).await;
        dirty.mark(GroupId(1), Urgency::Prompt);
        dirty.mark(GroupId(2), Urgency::Deferrable);
        tokio::time::advance(Duration::from_millis(600)).await;

        assert_eq!(dirty.due(), [GroupId(1)]);
        assert_eq!(dirty.due(), []);
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!(dirty.due(), [GroupId(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn many_slow_groups_are_checkpointed_rarely_and_together() {
        let dirty = DirtyGroups::new(INTERVAL);
        let (mut checkpoints, mut rounds, mut marked_at) = (0, 0, HashMap::new());

        // A thousand groups change once a second each, at different times, for 80 seconds.
        for step in 0..1600 {
            for group in (0..50).map(|number| GroupId(step % 20 * 50 + number)) {
                dirty.mark(group, Urgency::Deferrable);
                marked_at.entry(group).or_insert_with(Instant::now);
            }
            tokio::time::advance(ROUND).await;
            let due = dirty.due();
            checkpoints += due.len();
            rounds += usize::from(!due.is_empty());
            for group in due {
                assert!(marked_at.remove(&group).unwrap().elapsed() <= 8 * INTERVAL);
            }
        }

        assert!((8_000..=11_000).contains(&checkpoints), "{checkpoints}");
        assert!(rounds <= 100, "{rounds}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_urgent_change_ends_the_wait_of_a_deferred_group() {
        let dirty = DirtyGroups::new(INTERVAL);
        (0..200).for_each(|group| dirty.mark(GroupId(group), Urgency::Deferrable));
        tokio::time::advance(INTERVAL).await;
        assert!(!dirty.due().contains(&GroupId(199)));

        dirty.mark(GroupId(199), Urgency::Prompt);
        dirty.mark(GroupId(199), Urgency::Deferrable);
        tokio::time::advance(INTERVAL).await;

        assert!(dirty.due().contains(&GroupId(199)));
        tokio::time::advance(8 * INTERVAL).await;
        assert!(!dirty.due().contains(&GroupId(199)));
    }
}
