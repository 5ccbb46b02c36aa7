//! Idle groups quiesce, with no visible effect other than on memory use.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::support::{Cluster, Node, payload, put, put_somewhere, quick, until};
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Config, JoinMode, Leadership};
use levee_storage::kind::INLINE;

const GROUP: GroupId = GroupId(20);

fn drowsy() -> Config {
    Config { quiesce_after: Duration::from_millis(200), ..quick() }
}

async fn rests(cluster: &Cluster) {
    until("all replicas to quiesce", || {
        cluster.nodes.values().all(|node| node.is_at_rest(GROUP)).then_some(())
    })
    .await;
}

fn seen(cluster: &Cluster) -> Vec<Leadership> {
    cluster.nodes.values().map(|node| *node.group(GROUP).leadership().borrow()).collect()
}

/// Returns three quiesced replicas with some entries, and their leader.
async fn resting_cluster(config: Config) -> (Cluster, u64) {
    put_to_rest(Cluster::new(3, config)).await
}

async fn put_to_rest(mut cluster: Cluster) -> (Cluster, u64) {
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    for number in 0..40 {
        put(&cluster.nodes[&leader].group(GROUP), format!("{number:02}")).await.unwrap();
    }
    rests(&cluster).await;
    (cluster, leader)
}

/// Proposes one more entry on the current leader, and checks that all replicas have every entry.
async fn goes_on(cluster: &Cluster) {
    put_somewhere(cluster, GROUP, "after").await;
    assert_eq!(cluster.converged(GROUP, 41).await.len(), 41);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_group_quiesces_everywhere_and_resumes_under_the_same_leader() {
    let (cluster, leader) = resting_cluster(drowsy()).await;
    let before = seen(&cluster);
    let status = cluster.nodes[&leader].group(GROUP).status();
    assert_eq!(status.replicas.len(), 2);
    assert!(status.replicas.iter().all(|replica| replica.matched == status.last_index && replica.lag == 0));

    for round in 0..3 {
        let woken = Instant::now();
        put(&cluster.nodes[&leader].group(GROUP), format!("after {round}")).await.unwrap();
        println!("a proposal to a quiesced group took {:?}", woken.elapsed());
        assert_eq!(cluster.converged(GROUP, 41 + round).await.len(), 41 + round);
        rests(&cluster).await;
    }

    assert_eq!(seen(&cluster), before, "there was no election and no new leadership");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_leader_changes_its_members_at_the_first_attempt() {
    let (cluster, leader) = resting_cluster(drowsy()).await;
    let group = cluster.nodes[&leader].group(GROUP);
    let follower = (1..=3).find(|number| *number != leader).unwrap();

    group.remove_member(NodeId(follower)).await.unwrap();

    until("the change to be seen", || group.has_left(NodeId(follower)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_groups_quiesce_despite_late_vote_requests() {
    let mut cluster = Cluster::new(3, drowsy());
    let groups: Vec<_> = (100..400).map(GroupId).collect();

    // A vote request waits for a replica that is not open yet. The group may have a leader by then.
    for group in &groups {
        cluster.found(*group).await;
    }

    let all_rest = |node: &Node| groups.iter().all(|group| node.is_at_rest(*group));
    until("all groups to quiesce", || cluster.nodes.values().all(all_rest).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_memory_replica_that_loses_power_catches_up_from_a_quiesced_leader() {
    let (mut cluster, leader) = put_to_rest(Cluster::volatile(3, drowsy())).await;
    let follower = (1..=3).find(|number| *number != leader).unwrap();

    let disk = cluster.kill(follower);
    cluster.start(follower, disk);
    cluster.nodes.get_mut(&follower).unwrap().open(GROUP, JoinMode::Existing).await;
    put_somewhere(&cluster, GROUP, "after").await;

    assert_eq!(cluster.converged(GROUP, 41).await.len(), 41);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_to_a_quiesced_group_keep_their_order() {
    let (cluster, leader) = resting_cluster(drowsy()).await;
    let group = cluster.nodes[&leader].group(GROUP);

    let proposals: Vec<_> =
        (0..500).map(|number| group.propose(INLINE, payload(format!("woken {number:03}")))).collect();
    for proposal in proposals {
        proposal.await.unwrap();
    }

    let held = cluster.converged(GROUP, 540).await;
    let expected: Vec<_> = (0..500).map(|number| payload(format!("woken {number:03}"))).collect();
    assert_eq!(held[40..], expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiesced_followers_replace_a_quiesced_leader_that_dies() {
    let (mut cluster, leader) = resting_cluster(drowsy()).await;

    let died = Instant::now();
    let disk = cluster.kill(leader);
    put_somewhere(&cluster, GROUP, "after").await;
    println!("failover of a quiesced group: {:?}", died.elapsed());
    cluster.start(leader, disk);
    cluster.nodes.get_mut(&leader).unwrap().open(GROUP, JoinMode::Existing).await;

    assert_eq!(cluster.converged(GROUP, 41).await.len(), 41);
    rests(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_follower_keeps_entries_that_another_one_lacks() {
    let (mut cluster, leader) = resting_cluster(drowsy()).await;
    let late = (1..=3).find(|number| *number != leader).unwrap();
    let other = (1..=3).find(|number| ![leader, late].contains(number)).unwrap();
    let disk = cluster.kill(late);
    // Several entries, because the last one is never purged.
    for number in 0..3 {
        put(&cluster.nodes[&leader].group(GROUP), format!("missed {number}")).await.unwrap();
    }

    // The node is back, but its replica is not open yet when the leader dies.
    cluster.start(late, disk);
    until("the other follower to quiesce", || {
        cluster.nodes[&other].group(GROUP).status().quiesced.then_some(())
    })
    .await;
    cluster.kill(leader);
    cluster.nodes.get_mut(&late).unwrap().open(GROUP, JoinMode::Existing).await;

    assert_eq!(cluster.converged(GROUP, 43).await.len(), 43);
    let loaded = cluster.nodes[&late].reloads[&GROUP].load(Ordering::SeqCst);
    assert_eq!(loaded, 1, "when it was opened, and no snapshot after that");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiesced_followers_purge_their_logs_once_their_leader_is_quiesced() {
    let config = Config { group_heartbeat: Duration::from_millis(300), ..drowsy() };
    let (cluster, _) = resting_cluster(config).await;

    let is_cut = |node: &Node| {
        let status = node.group(GROUP).status();
        status.purged.map(|purged| purged + 1) == status.last_index
    };
    until("all logs to be purged", || cluster.nodes.values().all(is_cut).then_some(())).await;

    goes_on(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_leader_stays_leader_while_its_heartbeats_arrive() {
    // Followers hold an election after three missed group heartbeats.
    let config = Config { group_heartbeat: Duration::from_millis(300), ..drowsy() };
    let (cluster, leader) = resting_cluster(config).await;
    let before = seen(&cluster);

    tokio::time::sleep(Duration::from_secs(3)).await;

    assert_eq!(seen(&cluster), before);
    assert!(cluster.nodes.values().all(|node| node.is_at_rest(GROUP)), "heartbeats resume no replica");
    put(&cluster.nodes[&leader].group(GROUP), "after").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_leader_that_loses_its_quorum_stops_serving() {
    let (cluster, leader) = resting_cluster(drowsy()).await;
    let cut_off = cluster.nodes[&leader].group(GROUP);

    cluster.network.isolate(NodeId(leader));
    cut_off.leadership().wait_for(|now| !now.leading).await.unwrap();
    cluster.network.heal();

    goes_on(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_heartbeat_does_not_restore_a_leader_that_was_replaced_while_quiesced() {
    let (cluster, leader) = resting_cluster(drowsy()).await;
    let cut_off = cluster.nodes[&leader].group(GROUP);
    cluster.network.isolate(NodeId(leader));
    cut_off.leadership().wait_for(|now| !now.leading).await.unwrap();
    put_somewhere(&cluster, GROUP, "after").await;
    let leads = |number: &u64| cluster.nodes[number].group(GROUP).leadership().borrow().leading;
    let follower = (1..=3).find(|number| *number != leader && !leads(number)).unwrap();

    // The old leader sees the follower's node as alive, but gets no response in the group.
    cluster.network.unblock(NodeId(follower), NodeId(leader));
    let mut seen = cut_off.leadership();
    let again = tokio::time::timeout(Duration::from_secs(3), seen.wait_for(|now| now.leading)).await;
    assert!(again.is_err(), "{again:?}");

    cluster.network.heal();
    assert_eq!(cluster.converged(GROUP, 41).await.len(), 41);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_leader_detects_followers_that_are_alive_but_do_not_respond() {
    let config = Config {
        group_heartbeat: Duration::from_millis(300),
        append_timeout: Duration::from_millis(300),
        ..drowsy()
    };
    let (cluster, leader) = resting_cluster(config).await;
    let alone = cluster.nodes[&leader].group(GROUP);
    let followers: Vec<_> = (1..=3).filter(|number| *number != leader).map(NodeId).collect();

    // The only open direction is from one follower to the leader.
    cluster.network.isolate(NodeId(leader));
    cluster.network.partition(followers[0], followers[1]);
    cluster.network.unblock(followers[0], NodeId(leader));
    alone.leadership().wait_for(|now| !now.leading).await.unwrap();

    cluster.network.heal();
    goes_on(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_loses_nothing_however_often_it_quiesces() {
    let config = Config {
        quiesce_after: Duration::from_millis(20),
        checkpoint_after: Duration::from_millis(10),
        ..quick()
    };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.nodes[&leader].group(GROUP);

    for number in 0..300_u64 {
        put(&group, format!("{number:03}")).await.unwrap();
        // Pauses range from zero to longer than it takes to quiesce.
        tokio::time::sleep(Duration::from_micros(number * 7919 % 60_000)).await;
    }

    let expected: Vec<_> = (0..300).map(|number| payload(format!("{number:03}"))).collect();
    assert_eq!(cluster.converged(GROUP, 300).await, expected);
    assert_eq!(group.leadership().borrow().epoch, 1, "its leader led all the while");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiesced_group_can_be_closed_opened_and_moved() {
    let (mut cluster, leader) = resting_cluster(drowsy()).await;
    let follower = (1..=3).find(|number| *number != leader).unwrap();

    cluster.nodes[&follower].groups.close(GROUP).await;
    assert!(cluster.nodes[&follower].groups.group(GROUP).is_none());
    cluster.nodes.get_mut(&follower).unwrap().open(GROUP, JoinMode::Existing).await;
    let heir = cluster.nodes[&follower].group(GROUP);
    until("the heir to follow", || heir.leadership().borrow().leader.filter(|now| *now == NodeId(leader)))
        .await;
    rests(&cluster).await;
    cluster.nodes[&leader].group(GROUP).transfer(NodeId(follower)).await.unwrap();

    goes_on(&cluster).await;
}
