//! Catch-up of new members: all of them concurrently, a few snapshots at a time, and promotion to voter only
//! once their log contains their membership. Catch-up of lagging members from the log that is kept for them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::support::{Cluster, Node, ids, payload, put, put_somewhere, quick, until};
use futures::future::join_all;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::transport::{Frame, Lane, Receiver, ResponseFuture};
use levee_raft::{Config, Group, JoinMode, LocalNetwork, LocalTransport, Transport};
use levee_storage::MemoryDisk;
use levee_storage::kind::INLINE;
use parking_lot::Mutex;

const GROUP: GroupId = GroupId(20);

/// A group of which the node is the only voter.
async fn found_alone(node: &mut Node, group: GroupId) -> Group {
    let founders = BTreeSet::from([node.id]);
    let founder = node.open(group, JoinMode::Bootstrap(founders)).await;
    founder.leadership().wait_for(|now| now.leading).await.unwrap();
    founder
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_absent_new_member_does_not_keep_the_next_from_catching_up() {
    let mut cluster = Cluster::new(3, quick());
    let founder = found_alone(cluster.nodes.get_mut(&1).unwrap(), GROUP).await;
    put(&founder, "one").await.unwrap();
    cluster.nodes.get_mut(&3).unwrap().open(GROUP, JoinMode::Joining).await;

    let change = tokio::spawn({
        let founder = founder.clone();
        async move { founder.change_voters(ids([1, 2, 3])).await }
    });
    until("the third has caught up", || (cluster.nodes[&3].payloads(GROUP).len() == 1).then_some(())).await;
    assert_eq!(founder.status().voters, ids([1]), "the second has no log yet");
    cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Joining).await;
    change.await.unwrap().unwrap();

    assert_eq!(founder.status().voters, ids([1, 2, 3]));
    assert_eq!(cluster.converged(GROUP, 1).await, [payload("one")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_becomes_a_voter_once_its_log_contains_its_membership() {
    // One entry at a time, and each takes a while.
    let config = Config { append_entries: 1, append_bytes: 1, appends_in_flight: 1, ..quick() };
    let mut cluster = Cluster::new(2, config);
    let founder = found_alone(cluster.nodes.get_mut(&1).unwrap(), GROUP).await;
    for number in 0..10 {
        put(&founder, number.to_string()).await.unwrap();
    }
    cluster.network.set_delay(Duration::from_millis(20), Duration::from_millis(20));
    let added = cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Joining).await;

    let change = tokio::spawn({
        let founder = founder.clone();
        async move { founder.change_voters(ids([1, 2])).await }
    });
    until("it is to vote", || founder.status().voters.contains(&NodeId(2)).then_some(())).await;

    assert!(!added.has_left(NodeId(2)), "it would conclude that it was removed");
    change.await.unwrap().unwrap();
}

/// A transport that records how many groups have a snapshot request in flight.
struct Watched {
    way: Arc<LocalTransport>,
    under_way: Arc<Mutex<Vec<GroupId>>>,
    most: AtomicUsize,
}

impl Transport for Watched {
    fn start(&self, receiver: Weak<dyn Receiver>) {
        self.way.start(receiver);
    }

    fn call(&self, to: NodeId, lane: Lane, frame: Frame) -> ResponseFuture {
        let group = frame.group;
        let answer = self.way.call(to, lane, frame);
        if lane == Lane::Log {
            return answer;
        }
        self.under_way.lock().push(group);
        let groups: BTreeSet<GroupId> = self.under_way.lock().iter().copied().collect();
        self.most.fetch_max(groups.len(), Ordering::SeqCst);
        let under_way = Arc::clone(&self.under_way);
        Box::pin(async move {
            let answered = answer.await;
            let mut pieces = under_way.lock();
            let at = pieces.iter().position(|piece| *piece == group).unwrap();
            pieces.swap_remove(at);
            answered
        })
    }

    fn stop(&self) {
        self.way.stop();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_gets_snapshots_of_a_few_groups_at_a_time_and_of_all_in_the_end() {
    let config = purging();
    let network = LocalNetwork::new(7);
    let watched = Arc::new(Watched {
        way: network.transport(NodeId(1)),
        under_way: Arc::default(),
        most: AtomicUsize::new(0),
    });
    let mut full = Node::new(NodeId(1), MemoryDisk::new(), watched.clone(), config.clone());
    let mut empty = Node::new(NodeId(2), MemoryDisk::new(), network.transport(NodeId(2)), config);
    let mut groups = Vec::new();
    for number in 0..12 {
        groups.push(found_alone(&mut full, GroupId(GROUP.0 + number)).await);
    }
    until("all logs are purged", || {
        for group in &groups {
            for number in 0..20 {
                drop(group.propose(INLINE, payload(number.to_string())));
            }
        }
        groups.iter().all(|group| group.status().purged.is_some()).then_some(())
    })
    .await;
    for group in &groups {
        empty.open(group.id(), JoinMode::Joining).await;
    }

    network.set_delay(Duration::from_millis(20), Duration::from_millis(20));
    for added in join_all(groups.iter().map(|group| group.add_learner(NodeId(2)))).await {
        added.unwrap();
    }

    let most = watched.most.load(Ordering::SeqCst);
    assert!((2..=4).contains(&most), "of {most} groups at a time");
}

/// Logs that are purged as soon as the members allow it.
fn purging() -> Config {
    Config { keep_entries: 10, purge_batch: 20, ..quick() }
}

async fn put_many(group: &Group, count: usize) {
    for put in join_all((0..count).map(|number| put(group, format!("{number:0100}")))).await {
        put.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_catches_up_from_the_log_of_a_leader_that_was_a_follower_and_has_restarted() {
    let mut cluster = Cluster::new(3, purging());
    cluster.found(GROUP).await;
    let first = cluster.leader(GROUP).await;
    let (absent, second) = (first % 3 + 1, (first + 1) % 3 + 1);
    let purged_beyond = |cluster: &Cluster, index| {
        cluster.nodes.values().all(|node| node.group(GROUP).status().purged > Some(index)).then_some(())
    };
    put_many(&cluster.nodes[&first].group(GROUP), 100).await;
    cluster.converged(GROUP, 100).await;
    until("a purge", || purged_beyond(&cluster, 60)).await;
    let reloads = Arc::clone(&cluster.nodes[&absent].reloads[&GROUP]);
    let loaded = reloads.load(Ordering::SeqCst);

    cluster.network.isolate(NodeId(absent));
    for round in 0..6 {
        if round == 3 {
            let disk = cluster.kill(second);
            cluster.start(second, disk);
            cluster.nodes.get_mut(&second).unwrap().open(GROUP, JoinMode::Existing).await;
        }
        let mut last = 0;
        for _ in 0..50 {
            last = put_somewhere(&cluster, GROUP, "missed").await;
        }
        let follower = cluster.nodes[&second].group(GROUP);
        until("a checkpoint", || (follower.status().checkpointed >= Some(last)).then_some(())).await;
    }
    let leader = cluster.leader(GROUP).await;
    cluster.nodes[&leader].group(GROUP).transfer(NodeId(second)).await.unwrap();
    cluster.network.heal();

    cluster.converged(GROUP, 400).await;
    assert_eq!(reloads.load(Ordering::SeqCst), loaded, "it needed no snapshot");
    until("all to purge what they kept", || purged_beyond(&cluster, 360)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_but_responsive_follower_does_not_make_the_log_grow_forever() {
    let config = Config { append_entries: 1, appends_in_flight: 1, keep_lagging_bytes: 1000, ..purging() };
    let mut cluster = Cluster::new(2, config);
    let leader = found_alone(cluster.nodes.get_mut(&1).unwrap(), GROUP).await;
    cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Joining).await;
    leader.add_learner(NodeId(2)).await.unwrap();

    // The follower receives fifty entries a second, while twenty times as many are written.
    cluster.network.set_delay(Duration::from_millis(10), Duration::from_millis(10));
    until("the log to be purged", || {
        for _ in 0..10 {
            drop(leader.propose(INLINE, payload("x".repeat(100))));
        }
        leader.status().purged.filter(|purged| *purged >= 2000)
    })
    .await;

    cluster.network.set_delay(Duration::ZERO, Duration::ZERO);
    cluster.converged(GROUP, 1900).await;
}

#[tokio::test(start_paused = true)]
async fn every_replica_keeps_the_log_behind_a_snapshot_and_its_receiver_keeps_up_only_with_that_log() {
    let (second, append_entries) = (Duration::from_secs(1), 1);
    let mut cluster = Cluster::new(3, Config { keep_lagging_for: second, append_entries, ..purging() });
    cluster.found(GROUP).await;
    let first = cluster.leader(GROUP).await;
    let [leader, late, other] = [0, 1, 2].map(|offset| &cluster.nodes[&((first + offset - 1) % 3 + 1)]);
    cluster.network.isolate(late.id);
    put_many(&leader.group(GROUP), 100).await;
    until("a purge", || leader.group(GROUP).status().purged).await;
    late.groups.set_snapshot_rate(1000);
    cluster.network.heal();
    until("a snapshot", || late.group(GROUP).snapshot_progress()).await;
    let snapshot_index = leader.group(GROUP).status().checkpointed;

    put_many(&leader.group(GROUP), 200).await;
    tokio::time::sleep(3 * second).await;

    assert!(late.group(GROUP).snapshot_progress().is_some());
    assert!(other.group(GROUP).status().purged <= snapshot_index);
    cluster.network.set_delay(second / 20, second / 20);
    until("it keeps up", || (late.group(GROUP).is_current() && late.group(GROUP).keeps_up()).then_some(()))
        .await;
    assert!(late.group(GROUP).status().last_index >= Some(300));
}
