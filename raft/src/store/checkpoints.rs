//! Schedules checkpoints and log purges. A group is checkpointed about a second after its first unwritten
//! change, which staggers the groups, or as soon as it has applied a lot of data.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use levee_protocol::ids::{GroupId, NodeId};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::group::registry::Groups;
use crate::group::{Group, Stopping};
use crate::store::state_machine::PurgeBounds;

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
/// The log is not retained for a follower that has been unresponsive for longer. It gets a snapshot if it
/// needs one when it returns.
const LIVE_WITHIN: Duration = Duration::from_secs(10);
const SNAPSHOT_KNOWN_WITHIN: Duration = Duration::from_secs(2);

/// Runs until the node's groups are dropped.
pub(crate) async fn run(groups: Weak<Groups>) {
    loop {
        let Some(node) = groups.upgrade() else { return };
        let (dirty, age) = (Arc::clone(&node.dirty), node.config.checkpoint_after);
        let due = dirty.due(age).into_iter().filter_map(|id| node.group(id));
        futures::stream::iter(due)
            .for_each_concurrent(CONCURRENT_CHECKPOINTS_MAX, |group| maintain(group, &dirty))
            .await;
        drop(node);
        dirty.wait(age).await;
    }
}

async fn maintain(group: Group, dirty: &DirtyGroups) {
    if *group.0.stopping.borrow() != Stopping::No {
        return;
    }
    match group.start_checkpoint().await {
        Ok(Some(floors)) => purge(&group, floors, dirty).await,
        Ok(None) => {}
        Err(error) => {
            if *group.0.stopping.borrow() == Stopping::No {
                tracing::error!(group = %group.id(), "a checkpoint failed, the log keeps growing: {error}");
            }
        }
    }
}

async fn purge(group: &Group, mut floors: PurgeBounds, dirty: &DirtyGroups) {
    let wanted = group.0.applied.purge_wanted.load(Ordering::Relaxed);
    floors.ordinary = floors.ordinary.max(wanted);
    let purged = group.0.log.purged().map_or(0, |id| id.index);
    let (upto, needed) = purge_to(group, floors, purged);
    assert!(upto <= floors.checkpointed, "only entries that a written checkpoint covers are purged");
    let config = &group.0.config;
    // Entries may be small and many, or few and large.
    let worth_it = upto >= purged + config.purge_batch || floors.unpurged_bytes >= 2 * config.keep_bytes;
    if upto <= purged || !(worth_it || wanted > purged) {
        return;
    }
    let Some(raft) = group.0.instance.running() else { return };
    // openraft only purges entries that it knows to be in a snapshot, so report the checkpoint first.
    let mut known = raft.data_metrics();
    if raft.trigger().snapshot().await.is_err() {
        return;
    }
    let seen = known.wait_until(|data| data.snapshot.as_ref().is_some_and(|id| id.index >= upto));
    if !matches!(tokio::time::timeout(SNAPSHOT_KNOWN_WITHIN, seen).await, Ok(Ok(_))) {
        return;
    }
    if raft.trigger().purge_log(upto).await.is_ok() {
        if upto > needed {
            group.0.instance.network.sent_from.fetch_max(upto + 1, Ordering::Relaxed);
        }
        // The next round notifies the machine, which then frees the data that it kept only for the log.
        dirty.mark(group.id());
    }
}

/// Returns the last index that may be purged, and the last index that all live followers have. Entries that
/// followers still need are retained, up to a bound.
fn purge_to(group: &Group, floors: PurgeBounds, purged: u64) -> (u64, u64) {
    let ordinary = floors.ordinary.min(floors.checkpointed);
    let Some(raft) = group.0.instance.running() else { return (ordinary, u64::MAX) };
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Leader {
        return (ordinary, u64::MAX);
    }
    let replicas = metrics.replication.iter().flatten();
    let followers: BTreeMap<NodeId, u64> = replicas
        .filter(|(node, _)| **node != group.0.node && group.0.peers.since_contact(**node) < LIVE_WITHIN)
        .map(|(node, matched)| (*node, matched.as_ref().map_or(0, |id| id.index)))
        .collect();
    let needed = followers.values().copied().min().unwrap_or(u64::MAX);
    let filled_to = group.0.instance.network.catch_up_purge_limit(floors, purged, &followers);
    (ordinary.min(needed).max(floors.forced.min(filled_to).min(ordinary)), needed)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_storage::kind::INLINE;
    use levee_storage::{Batch, MemoryDisk, Storage, Sync};

    use super::*;
    use crate::config::Config;
    use crate::group::registry::JoinMode;
    use crate::machine::{CommittedEntry, ReplicatedMachine, Reply};
    use crate::transport::LocalNetwork;

    /// A machine without state, so its snapshots are small.
    struct Forgetful;

    impl ReplicatedMachine for Forgetful {
        fn apply(&mut self, _: CommittedEntry) -> Result<Reply, levee_storage::Error> {
            Ok(Box::new(()))
        }

        fn checkpoint(&mut self, _: &mut Batch) -> Result<(), levee_storage::Error> {
            Ok(())
        }

        fn reload(&mut self) -> Result<(), levee_storage::Error> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_slow_but_responsive_follower_does_not_make_the_log_grow_forever() {
        let config = Config {
            checkpoint_after: Duration::from_millis(100),
            append_entries: 1,
            appends_in_flight: 1,
            keep_entries: 10,
            keep_lagging_bytes: 1000,
            purge_batch: 20,
            ..Config::default()
        };
        let network = LocalNetwork::new(7);
        let open = async |node: NodeId, birth: JoinMode| {
            let storage = Storage::in_memory(MemoryDisk::new());
            let groups = Groups::new(node, storage, network.transport(node), config.clone());
            let group = groups.open(GroupId(16), Sync::Always, Box::new(Forgetful), birth).await.unwrap();
            (groups, group)
        };
        let (_first, leader) = open(NodeId(1), JoinMode::Bootstrap([NodeId(1)].into())).await;
        drop(leader.leadership().wait_for(|now| now.leading).await.unwrap());
        let (_second, follower) = open(NodeId(2), JoinMode::Joining).await;
        leader.add_learner(NodeId(2)).await.unwrap();

        // The follower receives fifty entries a second, while twenty times as many are written.
        network.set_delay(Duration::from_millis(10), Duration::from_millis(10));
        let written = async {
            while leader.status().purged < Some(2000) {
                for _ in 0..10 {
                    drop(leader.propose(INLINE, Bytes::from_static(&[0; 100])));
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(15), written).await.expect("the log is purged");

        network.set_delay(Duration::ZERO, Duration::ZERO);
        let filled = async {
            while follower.applied_next() < leader.applied_next() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(15), filled).await.expect("the follower gets everything");
    }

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
