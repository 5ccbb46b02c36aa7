//! A replica's health: whether it has contact with a leader, and whether it is caught up.

use std::time::Duration;

use crate::support::{Cluster, payload, put, quick, until};
use futures::future::join_all;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Config, JoinMode};
use levee_storage::kind::INLINE;

const GROUP: GroupId = GroupId(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_from_before_a_restart_is_not_reported_as_seen() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put(&cluster.nodes[&leader].group(GROUP), "one").await.unwrap();
    cluster.converged(GROUP, 1).await;
    until("all to see who leads", || {
        let mut seen = cluster.nodes.values().map(|node| node.group(GROUP).leader_seen());
        seen.all(|seen| seen == Some(NodeId(leader))).then_some(())
    })
    .await;

    let disks: Vec<_> = (1..=3).map(|number| (number, cluster.kill(number))).collect();
    let (alone, disk) = disks.into_iter().find(|(number, _)| *number != leader).unwrap();
    cluster.start(alone, disk);
    let group = cluster.nodes.get_mut(&alone).unwrap().open(GROUP, JoinMode::Existing).await;

    let read = until("the vote to be read", || group.leadership().borrow().leader).await;
    assert_eq!(read, NodeId(leader));
    assert_eq!((group.leader_seen(), group.is_current()), (None, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_current_once_it_has_applied_earlier_commits_and_stays_so_while_quiesced() {
    let config = Config { quiesce_after: Duration::from_millis(200), ..quick() };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let late = if leader == 1 { 2 } else { 1 };
    let disk = cluster.kill(late);
    let group = cluster.nodes[&leader].group(GROUP);
    let entries = (0..2000).map(|number| group.propose(INLINE, payload(number.to_string())));
    for proposed in join_all(entries).await {
        proposed.unwrap();
    }

    cluster.start(late, disk);
    let group = cluster.nodes.get_mut(&late).unwrap().open(GROUP, JoinMode::Existing).await;
    until("the replica to be current", || group.is_current().then_some(())).await;
    assert_eq!(cluster.nodes[&late].payloads(GROUP).len(), 2000);

    until("all replicas to quiesce", || {
        cluster.nodes.values().all(|node| node.is_at_rest(GROUP)).then_some(())
    })
    .await;
    for node in cluster.nodes.values() {
        let group = node.group(GROUP);
        assert_eq!((group.leader_seen(), group.is_current()), (Some(NodeId(leader)), true));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_was_replaced_makes_no_replica_current() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let old = cluster.leader(GROUP).await;
    put(&cluster.nodes[&old].group(GROUP), "one").await.unwrap();
    cluster.converged(GROUP, 1).await;
    let replaced = cluster.nodes[&old].group(GROUP);
    let term = replaced.leadership().borrow().raft_term;
    cluster.network.isolate(NodeId(old));
    let new = until("another leader", || {
        let leads = |number: &u64| cluster.nodes[number].group(GROUP).leadership().borrow().leading;
        (1..=3).find(|number| *number != old && leads(number))
    })
    .await;

    // The third node voted for the new leader, and reaches only the old one after its restart.
    let third = (1..=3).find(|number| ![old, new].contains(number)).unwrap();
    let disk = cluster.kill(third);
    cluster.network.partition(NodeId(new), NodeId(third));
    cluster.network.unblock(NodeId(old), NodeId(third));
    cluster.network.unblock(NodeId(third), NodeId(old));
    cluster.start(third, disk);
    let group = cluster.nodes.get_mut(&third).unwrap().open(GROUP, JoinMode::Existing).await;
    until("the old leader to learn the new term", || (replaced.status().raft_term > term).then_some(()))
        .await;

    assert!(!group.is_current() || group.leadership().borrow().leading);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_opens_after_its_node_reconnected_is_current_before_the_next_heartbeat() {
    const LATE: GroupId = GroupId(21);
    let mut cluster = Cluster::new(3, Config { group_heartbeat: Duration::from_secs(300), ..quick() });
    cluster.found(GROUP).await;
    cluster.found(LATE).await;
    let leaders = [cluster.leader(GROUP).await, cluster.leader(LATE).await];
    put(&cluster.nodes[&leaders[1]].group(LATE), "one").await.unwrap();
    cluster.converged(LATE, 1).await;
    let back = (1..=3).find(|number| !leaders.contains(number)).unwrap();
    let disk = cluster.kill(back);
    cluster.start(back, disk);
    let node = cluster.nodes.get_mut(&back).unwrap();
    let first = node.open(GROUP, JoinMode::Existing).await;
    until("the first group to be current", || first.is_current().then_some(())).await;
    // Other nodes notice the restart within a second.
    tokio::time::sleep(Duration::from_secs(2)).await;

    let group = node.open(LATE, JoinMode::Existing).await;

    until("the second group to be current", || group.is_current().then_some(())).await;
}
