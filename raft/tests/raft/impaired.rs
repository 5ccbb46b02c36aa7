//! Nodes that are neither well nor dead: slow and hung disks, and broken links. All times are virtual.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Error, Leadership};
use levee_storage::kind::INLINE;
use tokio::time::{Instant, sleep};

use crate::groups::{GROUP, leads, settled};
use crate::support::{Cluster, payload, put, put_somewhere, until};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_is_replaced_and_is_not_trusted_at_once() {
    let (cluster, [hung, ..]) = led().await;
    let begun = Instant::now();

    cluster.nodes[&hung].disk.pause();
    load(&cluster, GROUP);

    until("it has stepped down", || (!leads(&cluster, hung)).then_some(())).await;
    let group = cluster.nodes[&cluster.leader(GROUP).await].group(GROUP);
    put(&group, "without it").await.unwrap();
    assert!(begun.elapsed() < 4 * SECOND, "{:?}", begun.elapsed());

    cluster.nodes[&hung].disk.resume();
    cluster.nodes[&hung].storage.step();
    sleep(5 * SECOND).await;
    assert!(matches!(group.transfer(NodeId(hung)).await, Err(Error::Impaired { .. })));
    until("it is trusted again", || group.can_take_over(NodeId(hung)).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn equally_slow_disks_move_no_leader_in_ten_minutes() {
    let (cluster, nodes) = led().await;
    let before = leadership(&cluster, nodes[0]);

    nodes.into_iter().for_each(|node| slow_down(&cluster, node, SECOND));
    load(&cluster, GROUP);
    sleep(600 * SECOND).await;

    assert_eq!(leadership(&cluster, nodes[0]), before);
    let health = cluster.nodes[&1].groups.health(NodeId(2)).unwrap();
    assert!(health.slow_disk.is_some() && !health.is_disk_outlier, "{health:?}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_waits_for_a_commit_for_as_long_as_all_disks_take() {
    let (cluster, nodes) = led().await;
    let before = leadership(&cluster, nodes[0]);

    nodes.into_iter().for_each(|node| slow_down(&cluster, node, 8 * SECOND));
    load(&cluster, GROUP);
    sleep(120 * SECOND).await;

    assert_eq!(leadership(&cluster, nodes[0]).raft_term, before.raft_term);
}

#[tokio::test(start_paused = true)]
async fn a_quorum_with_slow_disks_elects_within_a_few_syncs() {
    let groups = [GROUP, GroupId(21), GroupId(22), GroupId(23)];
    for sync in [SECOND / 2, SECOND, 3 * SECOND] {
        for slow in [&[2][..], &[3], &[2, 3]] {
            let mut cluster = settled(3).await;
            for group in groups {
                if group != GROUP {
                    cluster.found(group).await;
                }
                cluster.nodes[&cluster.leader(group).await].group(group).transfer(NodeId(1)).await.unwrap();
                load(&cluster, group);
            }
            slow.iter().for_each(|node| slow_down(&cluster, *node, sync));
            sleep(SECOND).await;

            cluster.kill(1);
            sleep(2 * SECOND + 14 * sync).await;

            for group in groups {
                let is_led =
                    cluster.nodes.values().any(|node| node.group(group).leadership().borrow().leading);
                assert!(is_led, "group {group} with {sync:?} on {slow:?}");
            }
            cluster.kill(2);
            cluster.kill(3);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_to_the_node_that_reaches_both_ends_of_a_broken_link_and_stays() {
    for blocked in [&[[0, 1]][..], &[[1, 0]], &[[0, 1], [1, 0]]] {
        let (cluster, nodes @ [_, far, between]) = led().await;

        blocked.iter().for_each(|[from, to]| cluster.network.block(NodeId(nodes[*from]), NodeId(nodes[*to])));
        sleep(4 * SECOND).await;

        let moved = leadership(&cluster, between);
        assert!(moved.leading, "{blocked:?}: {moved:?}");
        put_somewhere(&cluster, GROUP, "after").await;
        cluster.converged(GROUP, 2).await;
        sleep(60 * SECOND).await;
        assert_eq!(leadership(&cluster, between), moved);
        let health = cluster.nodes[&between].groups.health(NodeId(far)).unwrap();
        assert_eq!(health.broken_links, [NodeId(nodes[0])].into());
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_hangs_or_is_cut_off_from_all_moves_no_leader() {
    let (cluster, [leader, follower, _]) = led().await;
    let before = leadership(&cluster, leader);
    load(&cluster, GROUP);

    cluster.network.isolate(NodeId(follower));
    sleep(30 * SECOND).await;
    cluster.network.heal();
    cluster.nodes[&follower].disk.pause();
    sleep(5 * SECOND).await;
    for _ in 0..25 {
        assert!(!cluster.nodes[&follower].group(GROUP).keeps_up());
        sleep(SECOND).await;
    }

    assert_eq!(leadership(&cluster, leader), before);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_returns_keeps_up_only_once_its_disk_has_what_it_missed() {
    let (cluster, [leader, follower, _]) = led().await;
    let (returning, group) = (&cluster.nodes[&follower], cluster.nodes[&follower].group(GROUP));
    cluster.network.isolate(returning.id);
    sleep(30 * SECOND).await;
    put(&cluster.nodes[&leader].group(GROUP), "missed").await.unwrap();
    let end = cluster.nodes[&leader].group(GROUP).status().last_index;

    returning.disk.pause();
    cluster.network.heal();
    until("it has applied that", || (group.status().applied >= end && group.is_current()).then_some(()))
        .await;
    assert!(!group.keeps_up());

    returning.disk.resume();
    returning.storage.step();
    until("it keeps up", || group.keeps_up().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_transfer_to_a_node_that_cannot_sync_leaves_the_leader_serving_and_is_not_repeated() {
    let (cluster, [leader, stalled, other]) = led().await;
    let (group, before) = (cluster.nodes[&leader].group(GROUP), leadership(&cluster, leader));
    cluster.nodes[&stalled].disk.pause();
    put(&group, "unsynced there").await.unwrap();

    assert!(matches!(group.transfer(NodeId(stalled)).await, Err(Error::NoQuorum { .. })));

    put(&group, "after").await.unwrap();
    assert_eq!(leadership(&cluster, leader), before);
    assert!(!group.can_take_over(NodeId(stalled)) && group.can_take_over(NodeId(other)));
}

/// A group of three with one entry, and its nodes, the leader first.
async fn led() -> (Cluster, [u64; 3]) {
    let cluster = settled(3).await;
    put_somewhere(&cluster, GROUP, "before").await;
    cluster.converged(GROUP, 1).await;
    let leader = cluster.leader(GROUP).await;
    (cluster, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn leadership(cluster: &Cluster, node: u64) -> Leadership {
    *cluster.nodes[&node].group(GROUP).leadership().borrow()
}

/// Proposes five entries a second on whichever node leads.
fn load(cluster: &Cluster, group: GroupId) {
    let replicas: Vec<_> = cluster.nodes.values().map(|node| node.group(group)).collect();
    tokio::spawn(async move {
        loop {
            let leaders = replicas.iter().filter(|replica| replica.leadership().borrow().leading);
            leaders.for_each(|leader| drop(leader.propose(INLINE, payload("load"))));
            sleep(SECOND / 5).await;
        }
    });
}

/// Lets a node's disk finish one batch of writes in each `sync`.
fn slow_down(cluster: &Cluster, node: u64, sync: Duration) {
    let storage = Arc::clone(&cluster.nodes[&node].storage);
    cluster.nodes[&node].disk.pause();
    tokio::spawn(async move {
        loop {
            sleep(sync).await;
            storage.step();
        }
    });
}
