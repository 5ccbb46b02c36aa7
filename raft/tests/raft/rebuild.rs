//! A replica that has lost state is rebuilt, and meanwhile helps no election, commit or read that it would
//! have refused before. The clock is paused, so the long waits for something not to happen cost nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Error, Group, JoinMode, RebuildError};
use levee_storage::{MemoryDisk, Sync};

use crate::support::{Cluster, ListMachine, ids, payload, put, put_somewhere, quick, until};

const GROUP: GroupId = GroupId(20);
/// Many election timeouts.
const A_WHILE: Duration = Duration::from_secs(20);

/// Three nodes that hold one entry. Returns the leader and the followers.
async fn three() -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put_somewhere(&cluster, GROUP, "first").await;
    cluster.converged(GROUP, 1).await;
    (cluster, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

/// The running replica loses its data, and keeps its vote and the end of its log.
async fn lose_rows(cluster: &Cluster, number: u64) {
    cluster.nodes[&number].groups.mark_lost(GROUP, None).await.unwrap();
}

/// The node restarts with an empty store.
async fn lose_store(cluster: &mut Cluster, number: u64) {
    cluster.kill(number);
    cluster.start(number, MemoryDisk::new());
    cluster.nodes[&number].groups.mark_lost(GROUP, None).await.unwrap();
}

async fn prepare(cluster: &Cluster, number: u64) -> Result<(), RebuildError> {
    cluster.nodes[&number].groups.prepare_rebuild(GROUP, &ids(1..=3)).await
}

/// Opens the group as a founder would, which must not bootstrap it again.
async fn open(cluster: &mut Cluster, number: u64) -> Group {
    cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Bootstrap(ids(1..=3))).await
}

fn leads(cluster: &Cluster, number: u64) -> bool {
    cluster.nodes[&number].groups.group(GROUP).is_some_and(|group| group.leadership().borrow().leading)
}

async fn is_refused(cluster: &Cluster, number: u64) -> bool {
    let node = &cluster.nodes[&number];
    let (machine, _) = ListMachine::load(&node.storage, GROUP);
    let opened = node.groups.open(GROUP, Sync::Always, machine, JoinMode::Bootstrap(ids(1..=3))).await;
    matches!(opened, Err(Error::Lost(GROUP)))
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_refills_a_follower_which_then_counts_again() {
    let (mut cluster, [leader, damaged, other]) = three().await;
    tokio::time::sleep(A_WHILE * 2).await;
    assert!(cluster.nodes[&leader].is_at_rest(GROUP));

    lose_rows(&cluster, damaged).await;
    prepare(&cluster, damaged).await.unwrap();
    let group = open(&mut cluster, damaged).await;

    until("it is rebuilt", || (group.is_current() && !group.is_below_vote_floor()).then_some(())).await;
    assert!(leads(&cluster, leader));
    cluster.kill(other);
    put_somewhere(&cluster, GROUP, "second").await;
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("first"), payload("second")]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_its_data_is_replaced_and_rebuilt() {
    let (mut cluster, [leader, ..]) = three().await;

    lose_rows(&cluster, leader).await;
    prepare(&cluster, leader).await.unwrap();
    open(&mut cluster, leader).await;

    assert_ne!(cluster.leader(GROUP).await, leader);
    assert_eq!(cluster.converged(GROUP, 1).await, [payload("first")]);
}

#[tokio::test(start_paused = true)]
async fn an_emptied_replica_elects_no_log_that_lacks_what_it_acknowledged_even_after_crashes() {
    for has_bounds in [true, false] {
        let (mut cluster, [leader, damaged, stale]) = three().await;
        cluster.network.isolate(NodeId(stale));
        put(&cluster.nodes[&leader].group(GROUP), "second").await.unwrap();
        if has_bounds {
            lose_rows(&cluster, damaged).await;
        } else {
            lose_store(&mut cluster, damaged).await;
        }
        let disk = cluster.kill(damaged);
        cluster.start(damaged, disk);
        assert!(is_refused(&cluster, damaged).await, "the loss is durable");
        cluster.network.heal();
        cluster.network.partition(NodeId(leader), NodeId(stale));
        prepare(&cluster, damaged).await.unwrap();

        let (leader_disk, disk) = (cluster.kill(leader), cluster.kill(damaged));
        cluster.start(damaged, disk);
        open(&mut cluster, damaged).await;
        tokio::time::sleep(A_WHILE).await;

        assert!(!leads(&cluster, stale) && !leads(&cluster, damaged));
        cluster.network.heal();
        cluster.start(leader, leader_disk);
        open(&mut cluster, leader).await;
        assert_eq!(cluster.converged(GROUP, 2).await, [payload("first"), payload("second")]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_forgot_its_vote_confirms_nothing_to_a_replaced_leader() {
    let (mut cluster, [old, one, other]) = three().await;
    let replaced = cluster.nodes[&old].group(GROUP);
    cluster.network.isolate(NodeId(old));
    let new = until("a new leader", || [one, other].into_iter().find(|node| leads(&cluster, *node))).await;
    let damaged = one + other - new;
    put(&cluster.nodes[&new].group(GROUP), "second").await.unwrap();
    lose_store(&mut cluster, damaged).await;
    let hide_new_leader = |cluster: &Cluster| {
        cluster.network.heal();
        cluster.network.isolate(NodeId(new));
    };

    hide_new_leader(&cluster);
    let blocked = prepare(&cluster, damaged).await;
    assert!(matches!(&blocked, Err(RebuildError::Unanswered(nodes)) if *nodes == ids([new])), "{blocked:?}");
    cluster.network.heal();
    cluster.network.partition(NodeId(old), NodeId(new));
    prepare(&cluster, damaged).await.unwrap();
    hide_new_leader(&cluster);
    let group = open(&mut cluster, damaged).await;

    assert!(replaced.read_barrier().await.is_err());
    tokio::time::sleep(A_WHILE).await;
    assert!(put(&replaced, "stale").await.is_err());
    assert_eq!(group.status().last_index, None);
    cluster.network.heal();
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("first"), payload("second")]);
}

#[tokio::test(start_paused = true)]
async fn two_damaged_replicas_are_rebuilt_from_the_third_if_one_knows_its_position() {
    let (mut cluster, [leader, follower, intact]) = three().await;
    lose_rows(&cluster, leader).await;
    lose_store(&mut cluster, follower).await;

    for damaged in [follower, leader] {
        prepare(&cluster, damaged).await.unwrap();
        open(&mut cluster, damaged).await;
    }

    assert_eq!(cluster.leader(GROUP).await, intact);
    assert_eq!(cluster.converged(GROUP, 1).await, [payload("first")]);
}

#[tokio::test(start_paused = true)]
async fn two_damaged_replicas_keep_their_data_if_the_third_may_lack_a_committed_entry() {
    let (cluster, [leader, follower, stale]) = three().await;
    cluster.network.isolate(NodeId(stale));
    put(&cluster.nodes[&leader].group(GROUP), "second").await.unwrap();
    let last = |number: u64| cluster.nodes[&number].storage.entry_log(GROUP, Sync::Always).unwrap().last();
    let before = last(leader);
    lose_rows(&cluster, leader).await;
    lose_rows(&cluster, follower).await;
    cluster.network.heal();

    for damaged in [leader, follower] {
        assert!(matches!(prepare(&cluster, damaged).await, Err(RebuildError::NoCompleteLog(_))));
        assert_eq!(last(damaged), before);
    }
    tokio::time::sleep(A_WHILE).await;
    assert!(!leads(&cluster, stale));
}

#[tokio::test(start_paused = true)]
async fn two_replicas_that_know_nothing_are_not_rebuilt() {
    let (mut cluster, [leader, follower, _]) = three().await;
    lose_store(&mut cluster, leader).await;
    lose_store(&mut cluster, follower).await;

    let blocked = prepare(&cluster, leader).await;

    assert!(matches!(&blocked, Err(RebuildError::NoCompleteLog(nodes)) if *nodes == ids([follower])));
    assert!(is_refused(&cluster, leader).await);
}

#[tokio::test(start_paused = true)]
async fn the_only_copy_is_neither_discarded_nor_opened() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    put_somewhere(&cluster, GROUP, "first").await;
    lose_rows(&cluster, 1).await;

    let node = &cluster.nodes[&1];
    let blocked = node.groups.prepare_rebuild(GROUP, &BTreeSet::new()).await;

    assert!(matches!(blocked, Err(RebuildError::OnlyCopy)));
    assert!(node.storage.entry_log(GROUP, Sync::Always).unwrap().last().is_some());
    assert!(is_refused(&cluster, 1).await);
}
