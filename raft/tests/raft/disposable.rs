//! Entries without messages that may commit before their sync.

use std::time::Duration;

use levee_raft::{Group, JoinMode, SyncWaiver};
use levee_storage::{MemoryDisk, Sync};

use crate::groups::GROUP;
use crate::support::{Cluster, ids, memory_storage, payload, put, quick, until};

/// The polls for which each sync is held back, so that a new member has the time to overtake it.
const POLLS_PER_SYNC: u32 = 20;

/// Returns the log index.
async fn put_disposable(group: &Group, text: &str) -> u64 {
    let waiver = SyncWaiver { is_early: false, is_disposable: true };
    group.propose_command(None, payload(text), waiver).await.unwrap().0
}

/// A group that these nodes have founded, on its leader.
async fn founded(count: u64) -> (Cluster, Group) {
    let mut cluster = Cluster::new(count, quick());
    cluster.found(GROUP).await;
    let group = cluster.nodes[&cluster.leader(GROUP).await].group(GROUP);
    (cluster, group)
}

fn survives_power_cut(disk: &MemoryDisk, index: u64) -> bool {
    let log = memory_storage(&disk.image()).entry_log(GROUP, Sync::Always).unwrap();
    log.last().is_some_and(|last| last.index >= index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_takes_only_the_disposable_entries_at_the_end_and_raises_no_suspicion() {
    let (mut cluster, group) = founded(1).await;
    put_disposable(&group, "covered").await;
    put(&group, "synced").await.unwrap();
    put_disposable(&group, "lost").await;

    let disk = cluster.kill(1);
    cluster.start(1, disk);
    let group = cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Existing).await;
    cluster.leader(GROUP).await;

    assert_eq!(cluster.nodes[&1].payloads(GROUP), ["covered", "synced"].map(payload));
    assert!(!group.may_have_lost_entries());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_of_several_members_syncs_a_disposable_entry() {
    let (cluster, group) = founded(3).await;

    let index = put_disposable(&group, "kept").await;

    assert!(cluster.nodes.values().filter(|node| survives_power_cut(&node.disk, index)).count() >= 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_early_entry_without_messages_commits_when_a_voter_is_away_and_the_leader_writes_last() {
    let (mut cluster, group) = founded(3).await;
    put(&group, "before").await.unwrap();
    cluster.converged(GROUP, 1).await;
    let leader = cluster.leader(GROUP).await;
    cluster.kill(leader % 3 + 1);
    let leader = &cluster.nodes[&leader];
    leader.disk.pause();

    let waiver = SyncWaiver { is_early: true, is_disposable: false };
    let mut proposal = group.propose_command(None, payload("progress"), waiver);
    let too_soon = tokio::time::timeout(Duration::from_millis(300), &mut proposal).await;
    assert!(too_soon.is_err(), "acknowledged by one disk of three: {too_soon:?}");
    leader.disk.resume();
    while leader.storage.step() {}

    let outcome = tokio::time::timeout(Duration::from_secs(5), proposal).await.expect("it must not hang");
    outcome.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disposable_entry_is_synced_before_a_copy_is_sent() {
    let (cluster, group) = founded(1).await;
    let (index, disk) = (put_disposable(&group, "copied").await, &cluster.nodes[&1].disk);
    assert!(!survives_power_cut(disk, index));

    group.sync_committed().await.unwrap();

    assert!(survives_power_cut(disk, index));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disposable_entry_is_synced_before_a_new_member_applies_it() {
    let (mut cluster, group) = founded(1).await;
    cluster.start(2, MemoryDisk::new());
    cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Joining).await;
    let (index, leader) = (put_disposable(&group, "shared").await, &cluster.nodes[&1]);
    leader.disk.hold_syncs();

    let growing = tokio::spawn(async move { group.set_members(ids([1, 2])).await });
    let mut polls = 0;
    until("the new member to apply the entry", || {
        polls += 1;
        if polls % POLLS_PER_SYNC == 0 {
            leader.storage.step();
        }
        (!cluster.nodes[&2].payloads(GROUP).is_empty()).then_some(())
    })
    .await;

    assert!(survives_power_cut(&leader.disk, index));
    growing.abort();
}
