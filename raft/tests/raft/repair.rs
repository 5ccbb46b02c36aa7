//! Corrupt blocks in the log are repaired from other replicas.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Timestamp;
use levee_raft::{Config, JoinMode, RepairOutcome};
use levee_storage::kind::{BLOCK, INLINE};
use levee_storage::{MemoryDisk, Options, RepairState, Storage, Sync, Table, VerifyPosition};
use parking_lot::Mutex;

use crate::support::{Cluster, ListMachine, Node, ids, put_somewhere, until};

const GROUP: GroupId = GroupId(16);
const BLOCKS: usize = 6;

/// Starts a node that keeps no block in memory, so that every read meets the corruption on its disk.
fn start(cluster: &mut Cluster, number: u64, disk: MemoryDisk) {
    let (id, options) = (NodeId(number), Options { tail_bytes: 0, ..Options::default() });
    let storage = Storage::open_memory(disk.clone(), options).unwrap();
    let node = Node::on(id, disk, storage, cluster.network.transport(id), cluster.config.clone());
    cluster.nodes.insert(number, node);
}

async fn founded(count: u64) -> Cluster {
    // No checkpoints, so that a restart applies the whole log again.
    let config = Config { checkpoint_after: Duration::from_secs(3600), ..Config::default() };
    let mut cluster = Cluster::new(0, config);
    (1..=count).for_each(|number| start(&mut cluster, number, MemoryDisk::new()));
    cluster.found(GROUP).await;
    cluster
}

async fn publish(cluster: &Cluster) -> Vec<Bytes> {
    let leader = cluster.nodes[&cluster.leader(GROUP).await].group(GROUP);
    for number in 0..BLOCKS {
        let mut block = BlockBuilder::default();
        block.push(b"orders", b"", number.to_string().as_bytes());
        leader.propose(BLOCK, block.finish(Timestamp(1)).as_bytes().clone()).await.unwrap();
    }
    cluster.converged(GROUP, BLOCKS).await
}

fn scrub(node: &Node) -> usize {
    node.storage.verify(GROUP, VerifyPosition::default(), u64::MAX).unwrap().corrupt.len()
}

async fn until_whole(cluster: &Cluster) {
    let is_whole = |node: &Node| !node.storage.is_corrupt(GROUP) && !node.group(GROUP).is_unreadable();
    until("all findings to be repaired", || cluster.nodes.values().all(is_whole).then_some(())).await;
    assert!(cluster.nodes.values().all(|node| scrub(node) == 0));
}

async fn until_state(node: &Node, state: RepairState) {
    until("the state of the repair", || (node.storage.findings(GROUP).first()?.state == state).then_some(()))
        .await;
}

#[tokio::test(start_paused = true)]
async fn each_block_needs_one_good_copy_on_any_replica() {
    let cluster = founded(3).await;
    publish(&cluster).await;
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&outcomes);
    cluster.nodes[&1].groups.on_repair(Box::new(move |event| seen.lock().push(event.outcome.clone())));
    for (number, blocks) in [(1, [0, 1]), (2, [0, 2]), (3, [1, 2])] {
        assert!(blocks.into_iter().all(|block| cluster.nodes[&number].disk.flip_bit(Table::Blocks, block)));
    }

    assert!(cluster.nodes.values().all(|node| scrub(node) == 2));

    until_whole(&cluster).await;
    assert!(outcomes.lock().contains(&RepairOutcome::Found));
    assert!(outcomes.lock().contains(&RepairOutcome::Repaired(NodeId(2))));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_down_may_have_the_good_copy() {
    let mut cluster = founded(3).await;
    let published = publish(&cluster).await;
    let down = cluster.kill(3);
    assert!(cluster.nodes.values().all(|node| node.disk.flip_bit(Table::Blocks, 1)));

    scrub(&cluster.nodes[&1]);
    until_state(&cluster.nodes[&1], RepairState::Waiting).await;
    start(&mut cluster, 3, down);
    cluster.nodes.get_mut(&3).unwrap().open(GROUP, JoinMode::Existing).await;

    until_whole(&cluster).await;
    assert_eq!(cluster.converged(GROUP, BLOCKS).await, published);
}

#[tokio::test(start_paused = true)]
async fn without_a_good_copy_nothing_is_discarded_and_the_group_goes_on() {
    let cluster = founded(3).await;
    publish(&cluster).await;
    assert!(cluster.nodes.values().all(|node| node.disk.flip_bit(Table::Blocks, 1)));

    scrub(&cluster.nodes[&1]);

    for node in cluster.nodes.values() {
        until_state(node, RepairState::NoGoodCopy).await;
    }
    put_somewhere(&cluster, GROUP, "more").await;
    assert!(cluster.nodes[&2].disk.flip_bit(Table::Blocks, 1), "the bit flips back");
    until_whole(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn replicas_that_all_restart_with_corrupt_unapplied_entries_repair_each_other() {
    let mut cluster = founded(3).await;
    let published = publish(&cluster).await;
    for number in 1..=3 {
        let disk = cluster.kill(number);
        // The last block is not known to be committed.
        let block = [0, 2, BLOCKS as u64 - 1][number as usize - 1];
        assert!(disk.flip_bit(Table::Blocks, block));
        start(&mut cluster, number, disk);
    }

    let opening = cluster.nodes.values_mut().map(|node| node.open(GROUP, JoinMode::Existing));
    futures::future::join_all(opening).await;

    assert_eq!(cluster.converged(GROUP, BLOCKS).await, published);
    until_whole(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_group_that_fails_to_open_is_repaired_and_reported_for_reopening() {
    let mut cluster = founded(3).await;
    let published = publish(&cluster).await;
    let disk = cluster.kill(3);
    assert!(disk.flip_bit(Table::Blocks, 0));
    start(&mut cluster, 3, disk);
    cluster.network.isolate(NodeId(3));
    let node = &cluster.nodes[&3];
    let machine = ListMachine::load(&node.storage, GROUP).0;
    assert!(node.groups.open(GROUP, Sync::Always, machine, JoinMode::Existing).await.is_err());

    cluster.network.heal();

    assert_eq!(node.groups.wait_for_repaired().await, [GROUP].into());
    cluster.nodes.get_mut(&3).unwrap().open(GROUP, JoinMode::Existing).await;
    assert_eq!(cluster.converged(GROUP, BLOCKS).await, published);
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_corrupt_block_fills_a_new_member() {
    let mut cluster = founded(2).await;
    let published = publish(&cluster).await;
    let leader = cluster.leader(GROUP).await;
    assert!(cluster.nodes[&leader].disk.flip_bit(Table::Blocks, 2));
    start(&mut cluster, 3, MemoryDisk::new());
    cluster.nodes.get_mut(&3).unwrap().open(GROUP, JoinMode::Joining).await;

    cluster.nodes[&leader].group(GROUP).change_voters(ids(1..=3)).await.unwrap();

    assert_eq!(cluster.converged(GROUP, BLOCKS).await, published);
    until_whole(&cluster).await;
}

/// Makes the leader append a block that reaches no follower and is then corrupted, and `more` entries after it.
async fn strand_corrupt_block(cluster: &Cluster, more: usize) -> u64 {
    let number = cluster.leader(GROUP).await;
    let (node, leader) = (&cluster.nodes[&number], cluster.nodes[&number].group(GROUP));
    let last = leader.status().last_index.unwrap() + 1 + more as u64;
    cluster.network.isolate(NodeId(number));
    let mut block = BlockBuilder::default();
    block.push(b"orders", b"", b"stranded");
    leader.propose_then(BLOCK, block.finish(Timestamp(1)).as_bytes().clone(), Box::new(drop));
    (0..more).for_each(|_| leader.propose_then(INLINE, "behind it".into(), Box::new(drop)));
    until("the entries to be appended", || (leader.status().last_index == Some(last)).then_some(())).await;
    assert!(node.disk.flip_bit(Table::Blocks, BLOCKS as u64));
    number
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_replicate_an_uncommitted_block_steps_down() {
    for more in [0, 200] {
        let mut cluster = founded(3).await;
        publish(&cluster).await;
        let leader = strand_corrupt_block(&cluster, more).await;
        // The restart of the followers drops the appends in flight, which hold the intact block.
        for follower in (1..=3).filter(|number| *number != leader) {
            let disk = cluster.kill(follower);
            start(&mut cluster, follower, disk);
            cluster.nodes.get_mut(&follower).unwrap().open(GROUP, JoinMode::Existing).await;
        }

        cluster.network.heal();

        let stored = put_somewhere(&cluster, GROUP, "more");
        tokio::time::timeout(Duration::from_secs(30), stored).await.expect("the group accepts writes again");
        cluster.converged(GROUP, BLOCKS + 1).await;
        until_whole(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_that_cannot_replicate_an_uncommitted_block_steps_down() {
    let mut cluster = founded(3).await;
    publish(&cluster).await;
    let leader = strand_corrupt_block(&cluster, 0).await;
    let disks: Vec<_> = (1..=3).map(|number| (number, cluster.kill(number))).collect();
    cluster.network.heal();
    let late = leader % 3 + 1;

    // With one node down, only the one with the longest log can win.
    for (number, disk) in disks.iter().filter(|(number, _)| *number != late) {
        start(&mut cluster, *number, disk.clone());
        cluster.nodes.get_mut(number).unwrap().open(GROUP, JoinMode::Existing).await;
    }
    let follower = cluster.nodes[&(late % 3 + 1)].group(GROUP);
    let term = follower.status().raft_term;
    let has_won = || follower.status().raft_term > term && follower.status().leader == Some(NodeId(leader));
    until("the corrupt replica to win", || has_won().then_some(())).await;
    start(&mut cluster, late, disks[late as usize - 1].1.clone());
    cluster.nodes.get_mut(&late).unwrap().open(GROUP, JoinMode::Existing).await;

    let stored = put_somewhere(&cluster, GROUP, "more");
    tokio::time::timeout(Duration::from_secs(30), stored).await.expect("the group accepts writes again");
    cluster.converged(GROUP, BLOCKS + 1).await;
    until_whole(&cluster).await;
}
