//! Replication, failover, restarts, snapshots and membership.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::support::{Cluster, ListMachine, ids, payload, put, put_somewhere, quick, until};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use levee_protocol::ids::{GroupId, NodeId};
use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Timestamp;
use levee_raft::{Error, Group, JoinMode, ProposeError};
use levee_storage::kind::{BLOCK, INLINE};
use levee_storage::{MemoryDisk, SpaceClass, Sync};
use tokio::sync::oneshot;

pub(crate) const GROUP: GroupId = GroupId(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_voter_applies_and_finds_everything_again_after_a_crash() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    cluster.leader(GROUP).await;
    for number in 0..20 {
        put(&cluster.nodes[&1].group(GROUP), format!("{number}")).await.unwrap();
    }

    let disk = cluster.kill(1);
    cluster.start(1, disk);
    cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Existing).await;
    cluster.leader(GROUP).await;

    let expected: Vec<_> = (0..20).map(|number| payload(format!("{number}"))).collect();
    assert_eq!(cluster.converged(GROUP, 20).await, expected);
    put(&cluster.nodes[&1].group(GROUP), "more").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leading_means_that_everything_before_is_applied() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    cluster.leader(GROUP).await;
    let mut indexes = Vec::new();
    for number in 0..200 {
        indexes.push(put(&cluster.nodes[&1].group(GROUP), format!("{number}")).await.unwrap());
    }
    let disk = cluster.kill(1);
    cluster.start(1, disk);
    let group = cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Existing).await;

    group.leadership().wait_for(|now| now.leading).await.unwrap();

    assert_eq!(cluster.nodes[&1].payloads(GROUP).len(), 200);
    assert!(group.applied_next() > *indexes.last().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_apply_in_call_order_with_many_in_flight() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.nodes[&leader].group(GROUP);

    let proposals: Vec<_> =
        (0..1000).map(|number| group.propose(INLINE, payload(format!("{number:04}")))).collect();
    let mut last = 0;
    for (number, proposal) in proposals.into_iter().enumerate() {
        let (index, reply) = proposal.await.unwrap();
        assert!(index > last);
        last = index;
        assert_eq!(*reply.downcast::<Bytes>().unwrap(), payload(format!("{number:04}")));
    }

    let expected: Vec<_> = (0..1000).map(|number| payload(format!("{number:04}"))).collect();
    assert_eq!(cluster.converged(GROUP, 1000).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_quickly_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::new(3, levee_raft::Config::default());
    cluster.found(GROUP).await;
    let first = cluster.leader(GROUP).await;
    for number in 0..50 {
        put(&cluster.nodes[&first].group(GROUP), format!("a{number:02}")).await.unwrap();
    }

    // The test machine may stall for a moment, but not in every round.
    let mut failovers = Vec::new();
    for round in 1..=3 {
        let leader = cluster.leader(GROUP).await;
        let died = Instant::now();
        let disk = cluster.kill(leader);
        put_somewhere(&cluster, GROUP, &format!("b{round}")).await;
        failovers.push(died.elapsed());
        cluster.start(leader, disk);
        cluster.nodes.get_mut(&leader).unwrap().open(GROUP, JoinMode::Existing).await;
        put_somewhere(&cluster, GROUP, &format!("c{round}")).await;

        let held = cluster.converged(GROUP, 50 + 2 * round).await;
        for number in 0..50 {
            assert!(held.contains(&payload(format!("a{number:02}"))));
        }
    }
    println!("failovers after killed processes: {failovers:?}");
    assert!(
        failovers.iter().any(|failover| *failover < Duration::from_millis(600)),
        "with default timeouts, below the shortest of them: {failovers:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_leader_is_replaced_by_timeout_and_stops_serving() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let old = cluster.leader(GROUP).await;
    let cut_off = cluster.nodes[&old].group(GROUP);
    put(&cut_off, "before").await.unwrap();

    cluster.network.isolate(NodeId(old));
    let stuck = cut_off.propose(INLINE, payload("stuck"));
    let stuck = tokio::time::timeout(Duration::from_secs(5), stuck).await.expect("it must not hang");
    let refused = put(&cut_off, "refused").await;

    assert!(matches!(stuck, Err(ProposeError::Unknown { .. })), "{stuck:?}");
    assert!(matches!(refused, Err(ProposeError::NotLeader { .. })), "{refused:?}");
    assert!(!cut_off.leadership().borrow().leading);
    assert!(matches!(cut_off.read_barrier().await, Err(Error::NoQuorum { .. } | Error::NotLeader { .. })));
    let new = until("another leader", || {
        cluster
            .nodes
            .iter()
            .find(|(_, node)| node.group(GROUP).leadership().borrow().leading)
            .map(|(number, _)| *number)
    })
    .await;
    assert_ne!(new, old);
    put(&cluster.nodes[&new].group(GROUP), "after").await.unwrap();

    cluster.network.heal();
    let held = cluster.converged(GROUP, 2).await;
    assert!(held.contains(&payload("before")) && held.contains(&payload("after")));
    assert!(!held.contains(&payload("stuck")), "the new leader's log wins");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_partition_of_all_nodes_does_not_depose_the_leader_permanently() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put(&cluster.nodes[&leader].group(GROUP), "one").await.unwrap();

    for number in 1..=3 {
        cluster.network.isolate(NodeId(number));
    }
    until("the leader to notice", || {
        (!cluster.nodes[&leader].group(GROUP).leadership().borrow().leading).then_some(())
    })
    .await;
    cluster.network.heal();
    let healed = Instant::now();

    put_somewhere(&cluster, GROUP, "two").await;

    assert!(healed.elapsed() < quick().group_heartbeat, "a leader without a quorum sends heartbeats");
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("two")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_regains_its_quorum_serves_after_applying_in_flight_entries() {
    let config = levee_raft::Config { append_entries: 1, appends_in_flight: 1, ..quick() };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.nodes[&leader].group(GROUP);
    let before = put(&group, "one").await.unwrap();

    for number in 1..=3 {
        cluster.network.isolate(NodeId(number));
    }
    let under_way: Vec<_> =
        (0..50).map(|number| group.propose(INLINE, payload(number.to_string()))).collect();
    until("the leader to notice", || (!group.leadership().borrow().leading).then_some(())).await;
    for proposal in under_way {
        assert!(matches!(proposal.await, Err(ProposeError::Unknown { .. })));
    }
    // The delay keeps the followers from receiving everything at once.
    cluster.network.set_delay(Duration::from_millis(5), Duration::from_millis(5));
    let mut leadership = group.leadership();
    let term = leadership.borrow_and_update().raft_term;
    cluster.network.heal();

    let now = *leadership.wait_for(|now| now.leading || now.raft_term > term).await.unwrap();

    assert_eq!(now.raft_term, term, "no other node campaigns so soon");
    assert!(group.applied_next() > before + 50, "{} of {}", group.applied_next(), before + 50);
}

/// Returns a cluster in which one follower is unreachable and needs a snapshot, that follower, and the number
/// of entries that the others hold.
async fn one_left_behind() -> (Cluster, u64, usize) {
    let config =
        levee_raft::Config { keep_entries: 10, keep_lagging_bytes: 1000, purge_batch: 20, ..quick() };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let behind = (1..=3).find(|number| *number != leader).unwrap();
    put(&cluster.nodes[&leader].group(GROUP), "first").await.unwrap();
    cluster.converged(GROUP, 1).await;

    cluster.network.isolate(NodeId(behind));
    let group = cluster.nodes[&leader].group(GROUP);
    let mut count = 1;
    // Both, because either may lead after the partition.
    until("the others to purge", || {
        for _ in 0..20 {
            drop(group.propose(INLINE, payload(format!("{count:0100}"))));
        }
        count += 20;
        let mut others = cluster.nodes.iter().filter(|(number, _)| **number != behind);
        others.all(|(_, node)| node.group(GROUP).status().purged > Some(50)).then_some(())
    })
    .await;
    until("all to be applied", || (cluster.nodes[&leader].payloads(GROUP).len() == count).then_some(()))
        .await;
    (cluster, behind, count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_the_purge_floor_gets_a_snapshot() {
    let (cluster, behind, count) = one_left_behind().await;

    cluster.network.heal();

    let held = cluster.converged(GROUP, count).await;
    assert_eq!(held.len(), count);
    assert!(cluster.nodes[&behind].group(GROUP).status().purged.is_some(), "it came by snapshot");
    put_somewhere(&cluster, GROUP, "last").await;
    assert_eq!(cluster.converged(GROUP, count + 1).await.len(), count + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_space_for_a_snapshot_stays_behind_and_healthy_until_it_has_some() {
    let (cluster, behind, count) = one_left_behind().await;
    let follower = &cluster.nodes[&behind];
    set_free(&cluster, &[behind], Some(10 << 20));

    cluster.network.heal();
    tokio::time::sleep(Duration::from_secs(2)).await;

    assert_eq!(follower.payloads(GROUP).len(), 1);
    assert_eq!((follower.storage.failed(), follower.group(GROUP).status().stopped), (None, None));

    follower.disk.set_free(None);
    assert_eq!(cluster.converged(GROUP, count).await.len(), count);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_only_the_leader_has_space_for_are_rejected_and_block_nothing() {
    let block = || {
        let mut block = BlockBuilder::default();
        block.push(b"a", b"", b"message");
        block.finish(Timestamp(1)).as_bytes().clone()
    };
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let first = cluster.leader(GROUP).await;
    let group = cluster.nodes[&first].group(GROUP);
    put(&group, "one").await.unwrap();
    let followers_have = |free| {
        let followers = cluster.nodes.iter().filter(|(number, _)| **number != first);
        followers.for_each(|(_, node)| node.disk.set_free(free));
    };

    // The leader must propose before it learns of the followers' disk shortage.
    cluster.network.isolate(NodeId(first));
    followers_have(Some(100 << 20));
    let stuck = group.propose(BLOCK, block());
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.network.heal();
    put_somewhere(&cluster, GROUP, "purge").await;
    assert!(matches!(stuck.await, Err(ProposeError::Unknown { .. })));
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("purge")]);

    let second = cluster.leader(GROUP).await;
    cluster.nodes[&second].group(GROUP).transfer(NodeId(first)).await.unwrap();
    group.leadership().wait_for(|now| now.leading).await.unwrap();
    assert!(matches!(group.propose(BLOCK, block()).await, Err(ProposeError::NoSpace)));
    put(&group, "purge again").await.unwrap();

    followers_have(None);
    let taken = async {
        while group.propose(BLOCK, block()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), taken).await.expect("there is space again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_catches_up_behind_its_snapshot_while_much_is_written() {
    let config = levee_raft::Config {
        keep_entries: 10,
        keep_lagging_for: Duration::from_secs(2),
        purge_batch: 20,
        append_timeout: Duration::from_secs(1),
        ..quick()
    };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let behind = (1..=3).find(|number| *number != leader).unwrap();
    let group = cluster.nodes[&leader].group(GROUP);
    let mut count = 0;
    let mut write = || {
        for _ in 0..10 {
            drop(group.propose(INLINE, payload(format!("{count:0100}"))));
            count += 1;
        }
    };
    cluster.network.isolate(NodeId(behind));
    until("the leader to purge", || {
        write();
        group.status().purged.filter(|purged| *purged > 50)
    })
    .await;
    let reloads = Arc::clone(&cluster.nodes[&behind].reloads[&GROUP]);
    let before = reloads.load(Ordering::SeqCst);

    // A snapshot takes half a second, during which the log would otherwise be purged several times.
    cluster.network.set_delay(Duration::from_millis(80), Duration::from_millis(80));
    cluster.network.heal();
    for _ in 0..500 {
        write();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let snapshots = reloads.load(Ordering::SeqCst) - before;
    assert!((1..=2).contains(&snapshots), "{snapshots} snapshots in five seconds");
    cluster.network.set_delay(Duration::ZERO, Duration::ZERO);
    cluster.converged(GROUP, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_large_entries_are_purged_and_the_machine_is_notified_without_further_writes() {
    let config = levee_raft::Config { keep_bytes: 10_000, ..quick() };
    let mut cluster = Cluster::new(1, config);
    cluster.found(GROUP).await;
    cluster.leader(GROUP).await;
    let group = cluster.nodes[&1].group(GROUP);

    // A purge goes no further than the last checkpoint, and checkpoints are periodic.
    for number in 0..200 {
        if group.status().purged.is_some_and(|purged| purged > 2) {
            break;
        }
        put(&group, format!("{number:05000}")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let told = &cluster.nodes[&1].told_purged[&GROUP];
    until("the machine to be notified", || {
        let purged = group.status().purged.filter(|purged| *purged > 2)?;
        (told.load(Ordering::SeqCst) >= purged).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_grows_from_one_to_three_and_survives_its_founder() {
    let mut cluster = Cluster::new(3, quick());
    let founder = found_alone(&mut cluster).await;
    for number in 0..30 {
        put(&founder, format!("{number:02}")).await.unwrap();
    }

    for number in [2, 3] {
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Joining).await;
        founder.add_learner(NodeId(number)).await.unwrap();
    }
    founder.change_voters(ids([1, 2, 3])).await.unwrap();
    let status = founder.status();
    assert_eq!((status.voters, status.learners), (ids([1, 2, 3]), ids([])));
    assert_eq!(status.replicas.len(), 2);
    put(&founder, "30").await.unwrap();
    cluster.kill(1);
    put_somewhere(&cluster, GROUP, "31").await;

    let expected: Vec<_> = (0..32).map(|number| payload(format!("{number:02}"))).collect();
    assert_eq!(cluster.converged(GROUP, 32).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_replaced_and_the_removed_one_can_be_deleted() {
    let mut cluster = Cluster::new(4, quick());
    for number in 1..=3 {
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Bootstrap(ids([1, 2, 3]))).await;
    }
    put_somewhere(&cluster, GROUP, "one").await;
    let leader = cluster.leader(GROUP).await;
    let leaving = (1..=3).find(|number| *number != leader).unwrap();

    cluster.nodes.get_mut(&4).unwrap().open(GROUP, JoinMode::Joining).await;
    let staying = (1..=4).filter(|number| *number != leaving);
    cluster.nodes[&leader].group(GROUP).change_voters(ids(staying)).await.unwrap();
    cluster.nodes[&leaving].groups.remove(GROUP).await.unwrap();
    cluster.nodes.remove(&leaving);
    put_somewhere(&cluster, GROUP, "two").await;

    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("two")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_set_without_a_live_quorum_is_rejected() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let dead = if leader == 1 { 2 } else { 1 };
    cluster.kill(dead);
    let group = cluster.nodes[&leader].group(GROUP);
    let entries = (0..2000).map(|number| group.propose(INLINE, payload(number.to_string())));
    for proposed in join_all(entries).await {
        proposed.unwrap();
    }

    let refused = group.change_voters(ids([leader, dead])).await;

    assert!(matches!(refused, Err(Error::NoQuorum { .. })), "{refused:?}");
    put(&group, "goes on").await.unwrap();
    assert_eq!(group.status().voters, ids([1, 2, 3]));
}

/// The group on the first node, which is its only voter and leads.
async fn found_alone(cluster: &mut Cluster) -> Group {
    let founder = cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Bootstrap(ids([1]))).await;
    founder.leadership().wait_for(|now| now.leading).await.unwrap();
    founder
}

#[tokio::test]
async fn a_node_that_just_opened_a_group_has_not_left_it() {
    let mut cluster = Cluster::new(1, quick());
    let founder = cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Bootstrap(ids([1]))).await;
    // The runtime has one thread, so no task has run yet that could publish the membership.
    assert!(!founder.has_left(NodeId(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_group_opens_late_gets_its_vote_when_its_log_has_begun() {
    let mut cluster = Cluster::new(2, quick());
    let founder = found_alone(&mut cluster).await;
    put(&founder, "one").await.unwrap();
    // An earlier leader may also have added it without replicating anything to it.
    let early = tokio::time::timeout(Duration::from_secs(1), founder.add_learner(NodeId(2))).await;
    assert!(early.is_err(), "{early:?}");

    let change = tokio::spawn({
        let founder = founder.clone();
        async move { founder.change_voters(ids([1, 2])).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(founder.status().voters, ids([1]), "an empty log has no vote");
    cluster.nodes.get_mut(&2).unwrap().open(GROUP, JoinMode::Joining).await;
    change.await.unwrap().unwrap();

    assert_eq!(founder.status().voters, ids([1, 2]));
    put(&founder, "two").await.unwrap();
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("two")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_members_that_stopped_halfway_is_seen_and_finished() {
    let mut cluster = Cluster::new(3, quick());
    let founder = found_alone(&mut cluster).await;
    for number in [2, 3] {
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Joining).await;
        founder.add_learner(NodeId(number)).await.unwrap();
    }
    let all = ids([1, 2, 3]);
    until("both to have everything", || {
        founder.status().replicas.iter().all(|replica| replica.lag == 0).then_some(())
    })
    .await;

    cluster.network.isolate(NodeId(1));
    let half = tokio::time::timeout(Duration::from_millis(300), founder.change_voters(all.clone())).await;
    assert!(!matches!(half, Ok(Ok(()))), "{half:?}");
    cluster.network.heal();
    put_somewhere(&cluster, GROUP, "one").await;
    assert_eq!(founder.status().voters, all, "all of them vote already");
    assert!(!founder.consists_of(&all), "and so does the founder alone");
    assert_eq!(founder.stable_voters(), ids([1]), "without which nothing is committed");
    cluster.leader(GROUP).await;
    founder.set_members(all.clone()).await.unwrap();
    until("the change to be seen", || founder.consists_of(&all).then_some(())).await;
    assert_eq!(founder.stable_voters(), all);

    cluster.kill(1);
    put_somewhere(&cluster, GROUP, "two").await;
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("two")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_one_voter_needs_a_quorum_of_the_old_ones() {
    let mut cluster = Cluster::new(2, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let group = cluster.nodes[&leader].group(GROUP);
    cluster.kill(3 - leader);

    let change = tokio::time::timeout(Duration::from_millis(300), group.change_voters(ids([leader]))).await;

    assert!(!matches!(change, Ok(Ok(()))), "{change:?}");
    assert_eq!(group.stable_voters(), ids([1, 2]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_is_not_wanted_any_more_leaves() {
    let mut cluster = Cluster::new(2, quick());
    let founder = found_alone(&mut cluster).await;
    // The learner never opens the group.
    let early = tokio::time::timeout(Duration::from_millis(300), founder.add_learner(NodeId(2))).await;
    assert!(early.is_err(), "{early:?}");
    assert!(!founder.consists_of(&ids([1])) && !founder.has_left(NodeId(2)));
    assert!(matches!(founder.transfer(NodeId(2)).await, Err(Error::NotVoter { .. })));

    founder.set_members(ids([1])).await.unwrap();

    until("the change to be seen", || founder.consists_of(&ids([1])).then_some(())).await;
    assert!(founder.has_left(NodeId(2)));
    put(&founder, "one").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_on_request() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let old = cluster.leader(GROUP).await;
    put(&cluster.nodes[&old].group(GROUP), "one").await.unwrap();
    let new = (1..=3).find(|number| *number != old).unwrap();

    cluster.nodes[&old].group(GROUP).transfer(NodeId(new)).await.unwrap();

    assert_eq!(cluster.leader(GROUP).await, new);
    put(&cluster.nodes[&new].group(GROUP), "two").await.unwrap();
    cluster.nodes[&new].group(GROUP).read_barrier().await.unwrap();
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("two")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_reaches_a_restarted_node_that_opens_the_group_late() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let old = cluster.leader(GROUP).await;
    let leader = cluster.nodes[&old].group(GROUP);
    put(&leader, "one").await.unwrap();
    cluster.converged(GROUP, 1).await;
    let new = (1..=3).find(|number| *number != old).unwrap();
    let disk = cluster.kill(new);
    cluster.start(new, disk);

    let open_late = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.nodes.get_mut(&new).unwrap().open(GROUP, JoinMode::Existing).await
    };
    let (transferred, _) = tokio::join!(leader.transfer(NodeId(new)), open_late);

    transferred.unwrap();
    assert_eq!(cluster.leader(GROUP).await, new);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_transfer_target_is_unresponsive_goes_on_serving() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let old = cluster.leader(GROUP).await;
    put(&cluster.nodes[&old].group(GROUP), "before").await.unwrap();
    cluster.converged(GROUP, 1).await;
    let silent = (1..=3).find(|number| *number != old).unwrap();

    cluster.network.isolate(NodeId(silent));
    assert!(cluster.nodes[&old].group(GROUP).transfer(NodeId(silent)).await.is_err());

    put(&cluster.nodes[&old].group(GROUP), "after").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_is_gone_is_refused_and_does_not_vote() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put(&cluster.nodes[&leader].group(GROUP), "kept").await.unwrap();
    cluster.converged(GROUP, 1).await;
    let (lost, other) = {
        let mut followers = (1..=3).filter(|number| *number != leader);
        (followers.next().unwrap(), followers.next().unwrap())
    };

    // The whole directory is gone: the node comes back under the same id with an empty store.
    cluster.kill(lost);
    cluster.start(lost, MemoryDisk::new());
    let storage = cluster.nodes[&lost].storage.clone();
    let (machine, _) = ListMachine::load(&storage, GROUP);
    let refused = cluster.nodes[&lost].groups.open(GROUP, Sync::Always, machine, JoinMode::Existing).await;
    assert!(matches!(refused, Err(Error::Lost(GROUP))), "{refused:?}");
    cluster.nodes.get_mut(&lost).unwrap().open(GROUP, JoinMode::Joining).await;

    // With the leader gone, the other follower has one vote of three. The empty member must not vote for it.
    cluster.kill(leader);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!cluster.nodes[&other].group(GROUP).leadership().borrow().leading);
    assert!(!cluster.nodes[&lost].group(GROUP).leadership().borrow().leading);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_and_readded_member_does_not_vote_for_a_node_that_missed_the_change() {
    let config = levee_raft::Config { append_entries: 1, append_bytes: 1, appends_in_flight: 1, ..quick() };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let (away, anew) = {
        let mut followers = (1..=3).filter(|number| *number != leader);
        (followers.next().unwrap(), followers.next().unwrap())
    };
    put(&cluster.nodes[&leader].group(GROUP), "one").await.unwrap();
    cluster.converged(GROUP, 1).await;

    let missed = cluster.kill(away);
    let group = cluster.nodes[&leader].group(GROUP);
    group.set_members(ids([leader])).await.unwrap();
    cluster.nodes[&anew].groups.remove(GROUP).await.unwrap();
    for number in 0..50 {
        put(&group, format!("acknowledged {number}")).await.unwrap();
    }
    // One slow entry at a time, so the new member has started but not caught up when the leader dies.
    cluster.network.set_delay(Duration::from_millis(100), Duration::from_millis(100));
    let added = cluster.nodes.get_mut(&anew).unwrap().open(GROUP, JoinMode::Joining).await;
    let adding = tokio::spawn(async move { group.add_learner(NodeId(anew)).await });
    until("it has begun", || added.status().last_index.filter(|last| *last > 1)).await;
    let disk = cluster.kill(leader);
    adding.abort();
    cluster.network.set_delay(Duration::ZERO, Duration::ZERO);
    assert!(added.status().last_index < Some(40), "it caught up too soon");
    cluster.start(away, missed);
    cluster.nodes.get_mut(&away).unwrap().open(GROUP, JoinMode::Existing).await;

    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!leads(&cluster, away) && !leads(&cluster, anew), "they would lose what was acknowledged");

    cluster.start(leader, disk);
    let group = cluster.nodes.get_mut(&leader).unwrap().open(GROUP, JoinMode::Existing).await;
    until("the node with all entries leads", || leads(&cluster, leader).then_some(())).await;
    group.set_members(ids([leader, anew])).await.unwrap();
    until("the new one has everything", || (cluster.nodes[&anew].payloads(GROUP).len() == 51).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_remembers_a_group_without_its_log_does_not_open_it() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    cluster.leader(GROUP).await;
    put(&cluster.nodes[&1].group(GROUP), "one").await.unwrap();
    let node = &cluster.nodes[&1];
    node.groups.close(GROUP).await;
    node.storage.remove_group(GROUP).unwrap();

    let (machine, _) = ListMachine::load(&node.storage, GROUP);
    let opened = node.groups.open(GROUP, Sync::Always, machine, JoinMode::Bootstrap(ids([1]))).await;

    assert!(matches!(opened, Err(Error::Lost(GROUP))), "{opened:?}");
    node.groups.remove(GROUP).await.unwrap();
    let (machine, _) = ListMachine::load(&node.storage, GROUP);
    assert!(
        node.groups.open(GROUP, Sync::Always, machine, JoinMode::Bootstrap(ids([1]))).await.is_ok(),
        "removed on purpose"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_machine_stops_its_group_and_fails_all_proposals() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    cluster.leader(GROUP).await;
    let group = cluster.nodes[&1].group(GROUP);
    put(&group, "fine").await.unwrap();

    let proposals = ["poison", "behind it", "and this"].map(|text| group.propose(INLINE, payload(text)));
    for proposal in proposals {
        let outcome = tokio::time::timeout(Duration::from_secs(5), proposal).await.expect("it must not hang");
        assert!(outcome.is_err(), "{outcome:?}");
    }

    until("the group to stop", || group.status().stopped).await;
    until("it to lead no more", || (!group.leadership().borrow().leading).then_some(())).await;
    // The status tells of the stop first. A proposal in between is queued, and fails with an unknown outcome.
    until("proposals to be refused at once", || {
        matches!(group.propose(INLINE, payload("late")).now_or_never(), Some(Err(ProposeError::Stopped)))
            .then_some(())
    })
    .await;
    assert!(group.read_barrier().await.is_err());
}

#[tokio::test]
async fn proposals_that_arrive_while_a_group_stops_fail_without_a_panic() {
    // A callback can run after openraft has closed its queue, and before its task has ended.
    fn propose_again(group: Group, attempts: u32, done: oneshot::Sender<()>) {
        if attempts == 0 {
            return done.send(()).unwrap();
        }
        let again = group.clone();
        let then = move |_| propose_again(again, attempts - 1, done);
        group.propose_then(INLINE, payload("poison"), Box::new(then));
    }
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    cluster.leader(GROUP).await;
    let group = cluster.nodes[&1].group(GROUP);

    let (done, all_failed) = oneshot::channel();
    propose_again(group.clone(), 10, done);

    all_failed.await.expect("every attempt has an outcome");
    let reason = until("the group to stop", || group.status().stopped).await;
    assert!(reason.contains("injected"), "{reason}");
    // openraft's task would hide a panic, which then poisons the lock that this takes.
    cluster.nodes[&1].groups.close(GROUP).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_group_stops_is_replaced_though_its_node_lives() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let old = cluster.leader(GROUP).await;
    put(&cluster.nodes[&old].group(GROUP), "fine").await.unwrap();

    cluster.nodes[&old].broken[&GROUP].store(true, Ordering::SeqCst);
    let lost = Instant::now();
    assert!(put(&cluster.nodes[&old].group(GROUP), "breaks it").await.is_err());
    put_somewhere(&cluster, GROUP, "goes on").await;

    assert!(lost.elapsed() < quick().group_heartbeat, "detected by node heartbeat, not group timeout");
    assert_ne!(cluster.leader(GROUP).await, old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_restarts_unnoticed_loses_its_lease() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put(&cluster.nodes[&leader].group(GROUP), "before").await.unwrap();
    // Long enough for all nodes to receive a heartbeat from the first process.
    tokio::time::sleep(quick().heartbeat * 2).await;

    let disk = cluster.kill(leader);
    cluster.start(leader, disk);
    cluster.nodes.get_mut(&leader).unwrap().open(GROUP, JoinMode::Existing).await;
    let lost = Instant::now();
    put_somewhere(&cluster, GROUP, "after").await;

    assert!(lost.elapsed() < quick().group_heartbeat, "its node reports it, or it requests votes");
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("before"), payload("after")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_followers_do_not_wait_for_the_lease_of_a_leader_that_they_have_not_heard() {
    // The lease outlasts the test.
    let config = levee_raft::Config { group_heartbeat: Duration::from_secs(3600), ..quick() };
    let mut cluster = Cluster::new(3, config);
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put(&cluster.nodes[&leader].group(GROUP), "before").await.unwrap();
    cluster.converged(GROUP, 1).await;

    let disks = [1, 2, 3].map(|number| (number, cluster.kill(number)));
    for (number, disk) in disks {
        cluster.start(number, disk);
    }
    // The leader's node responds, but does not open the group.
    for number in (1..=3).filter(|number| *number != leader) {
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Existing).await;
    }

    assert_ne!(cluster.leader(GROUP).await, leader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_crash_at_once_and_lose_nothing_acknowledged() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    let mut acknowledged = Vec::new();
    for number in 0..100 {
        let text = format!("{number:03}");
        put(&cluster.nodes[&leader].group(GROUP), text.clone()).await.unwrap();
        acknowledged.push(payload(text));
    }

    let disks: Vec<_> = (1..=3).map(|number| (number, cluster.kill(number))).collect();
    for (number, disk) in disks {
        cluster.start(number, disk);
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Existing).await;
    }
    cluster.leader(GROUP).await;

    assert_eq!(cluster.converged(GROUP, 100).await, acknowledged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_groups_elect_and_serve_on_three_nodes() {
    let mut cluster = Cluster::new(3, levee_raft::Config::default());
    let groups: Vec<_> = (100..300).map(GroupId).collect();
    let started = Instant::now();
    for group in &groups {
        for node in cluster.nodes.values_mut() {
            node.open(*group, JoinMode::Bootstrap(ids([1, 2, 3]))).await;
        }
    }
    println!("200 groups on 3 nodes opened in {:?}", started.elapsed());

    for group in &groups {
        put_somewhere(&cluster, *group, "served").await;
    }
    for group in &groups {
        assert_eq!(cluster.converged(*group, 1).await, [payload("served")]);
    }
    println!("and all of them served after {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_group_opens_again_where_it_was() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    put_somewhere(&cluster, GROUP, "one").await;
    let leader = cluster.leader(GROUP).await;
    let follower = (1..=3).find(|number| *number != leader).unwrap();

    cluster.nodes[&follower].groups.close(GROUP).await;
    assert!(cluster.nodes[&follower].groups.group(GROUP).is_none());
    put(&cluster.nodes[&leader].group(GROUP), "two").await.unwrap();
    cluster.nodes.get_mut(&follower).unwrap().open(GROUP, JoinMode::Existing).await;

    assert_eq!(cluster.converged(GROUP, 2).await, [payload("one"), payload("two")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_that_crashes_between_any_two_writes_bootstraps_again_or_continues() {
    for written in 0..5 {
        let mut cluster = Cluster::new(1, quick());
        let disk = cluster.nodes[&1].disk.clone();
        disk.pause();
        cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Bootstrap(ids([1]))).await;
        for _ in 0..written {
            // The bootstrap may finish with fewer writes than `written`.
            for _ in 0..20 {
                if cluster.nodes[&1].storage.step() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }

        let disk = cluster.kill(1);
        cluster.start(1, disk);
        cluster.found(GROUP).await;

        put_somewhere(&cluster, GROUP, "served").await;
        assert_eq!(cluster.converged(GROUP, 1).await, [payload("served")], "after {written} writes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_vote_is_gone_is_refused() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    put_somewhere(&cluster, GROUP, "one").await;

    let disk = cluster.kill(1);
    // The vote is the first row of its group.
    assert!(disk.lose_row(levee_storage::Table::HardState, 0));
    cluster.start(1, disk);

    for birth in [JoinMode::Bootstrap(ids([1])), JoinMode::Promised, JoinMode::Joining, JoinMode::Existing] {
        let node = &cluster.nodes[&1];
        let (machine, _) = ListMachine::load(&node.storage, GROUP);
        let opened = node.groups.open(GROUP, Sync::Always, machine, birth).await;
        assert!(matches!(opened, Err(Error::Lost(GROUP))), "{opened:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_acknowledged_before_a_quorum_has_it_on_disk() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    put(&cluster.nodes[&leader].group(GROUP), "before").await.unwrap();
    cluster.converged(GROUP, 1).await;
    let followers: Vec<_> = (1..=3).filter(|number| *number != leader).collect();
    followers.iter().for_each(|number| cluster.nodes[number].disk.pause());

    let mut proposal = cluster.nodes[&leader].group(GROUP).propose(INLINE, payload("held back"));
    let early = tokio::time::timeout(Duration::from_millis(300), &mut proposal).await;
    assert!(early.is_err(), "acknowledged by one disk of three: {early:?}");
    let one = &cluster.nodes[&followers[0]];
    one.disk.resume();
    while one.storage.step() {}

    let outcome = tokio::time::timeout(Duration::from_secs(5), proposal).await.expect("it must not hang");
    outcome.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_caller_can_wait_for_the_proposals_in_flight_without_a_write() {
    let mut cluster = Cluster::new(1, quick());
    cluster.found(GROUP).await;
    let node = &cluster.nodes[&cluster.leader(GROUP).await];
    let group = node.group(GROUP);
    put(&group, "before").await.unwrap();
    assert!(group.earlier_proposals_applied().await);
    node.disk.pause();
    let proposal = group.propose(INLINE, payload("held back"));

    let mut applied = std::pin::pin!(group.earlier_proposals_applied());
    assert!(tokio::time::timeout(Duration::from_millis(20), &mut applied).await.is_err());
    node.disk.resume();
    while node.storage.step() {}

    assert!(applied.await);
    assert_eq!(proposal.await.unwrap().0 + 1, group.applied_next());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_for_one_term_is_rejected_in_a_later_one() {
    let mut cluster = Cluster::new(3, quick());
    cluster.found(GROUP).await;
    let first = cluster.leader(GROUP).await;
    let group = cluster.nodes[&first].group(GROUP);
    let term = group.leadership().borrow().raft_term;
    group.propose_in(term, INLINE, payload("in time")).await.unwrap();

    let other = (1..=3).find(|number| *number != first).unwrap();
    group.transfer(NodeId(other)).await.unwrap();
    // Until then it takes the first node for the leader, and a transfer to that one does nothing.
    until("the other node knows that it leads", || leads(&cluster, other).then_some(())).await;
    cluster.nodes[&other].group(GROUP).transfer(NodeId(first)).await.unwrap();
    until("the first leader leads again", || group.leadership().borrow().leading.then_some(())).await;
    let late = group.propose_in(term, INLINE, payload("too late")).await;
    put(&group, "after").await.unwrap();

    assert!(matches!(late, Err(ProposeError::NotLeader { .. })), "{late:?}");
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("in time"), payload("after")]);
}

/// A memory group on three nodes. Node 3 has applied entries that nodes 1 and 2 lost in a power failure.
async fn majority_loses_power(config: levee_raft::Config) -> Cluster {
    let mut cluster = Cluster::volatile(3, config);
    cluster.found(GROUP).await;
    put_somewhere(&cluster, GROUP, "synced").await;
    cluster.converged(GROUP, 1).await;
    // A vote syncs what was written before it.
    for number in 1..=2 {
        cluster.nodes[&number].storage.put_node_row("now", b"synced").unwrap();
    }
    for number in 0..20 {
        put_somewhere(&cluster, GROUP, &format!("lost {number}")).await;
    }
    cluster.converged(GROUP, 21).await;
    // Node 3 stays isolated until the other two have a leader.
    cluster.network.isolate(NodeId(3));
    for number in 1..=2 {
        let disk = cluster.kill(number);
        cluster.start(number, disk);
    }
    cluster.network.isolate(NodeId(3));
    for number in 1..=2 {
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Existing).await;
        let last = cluster.nodes[&number].group(GROUP).status().last_index;
        assert!(last < Some(20), "{last:?}");
    }
    cluster
}

pub(crate) fn leads(cluster: &Cluster, number: u64) -> bool {
    cluster.nodes[&number].group(GROUP).leadership().borrow().leading
}

/// Resets a diverged replica as the broker does.
async fn start_over(cluster: &mut Cluster, number: u64) {
    let node = cluster.nodes.get_mut(&number).unwrap();
    let overruled = tokio::time::timeout(Duration::from_secs(20), node.groups.wait_for_diverged()).await;
    assert!(overruled.expect("it has diverged").contains(&GROUP));
    assert!(node.group(GROUP).is_diverged());
    node.groups.reset(GROUP).await.unwrap();
    node.open(GROUP, JoinMode::Bootstrap(ids([1, 2, 3]))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_memory_replica_is_reset_and_rejoins() {
    let mut cluster = majority_loses_power(quick()).await;
    let leader = until("one of the two leads", || (1..=2).find(|number| leads(&cluster, *number))).await;
    let group = cluster.nodes[&leader].group(GROUP);
    put(&group, "while it was away").await.unwrap();

    cluster.network.heal();
    start_over(&mut cluster, 3).await;

    put(&group, "after").await.unwrap();
    let expected = ["synced", "while it was away", "after"].map(payload);
    assert_eq!(cluster.converged(GROUP, 3).await, expected);
    // With the leader gone, the reset replica and the other follower are the quorum.
    cluster.kill(leader);
    put_somewhere(&cluster, GROUP, "without the leader").await;
    assert_eq!(cluster.converged(GROUP, 4).await[..3], expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_memory_replica_that_purged_the_diverged_entries_is_reset() {
    let config = levee_raft::Config { keep_entries: 1, keep_lagging_bytes: 0, purge_batch: 1, ..quick() };
    let mut cluster = majority_loses_power(config).await;
    let leader = until("one of the two leads", || (1..=2).find(|number| leads(&cluster, *number))).await;
    until("the log is purged beyond what they have", || {
        cluster.nodes[&3].group(GROUP).status().purged.filter(|purged| *purged > 10)
    })
    .await;

    cluster.network.heal();
    start_over(&mut cluster, 3).await;

    put(&cluster.nodes[&leader].group(GROUP), "after").await.unwrap();
    assert_eq!(cluster.converged(GROUP, 2).await, ["synced", "after"].map(payload));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_replica_does_not_vote_for_a_log_below_its_vote_floor() {
    let mut cluster = majority_loses_power(quick()).await;
    let leader = until("one of the two leads", || (1..=2).find(|number| leads(&cluster, *number))).await;
    let other = 3 - leader;
    put(&cluster.nodes[&leader].group(GROUP), "kept").await.unwrap();
    cluster.nodes[&leader].storage.put_node_row("now", b"synced").unwrap();
    cluster.network.heal();
    until("node 3 has diverged", || cluster.nodes[&3].group(GROUP).is_diverged().then_some(())).await;
    cluster.network.isolate(NodeId(3));
    start_over(&mut cluster, 3).await;

    // Only the leader still has the entry, and it is down. The other two are a quorum.
    let disk = cluster.kill(other);
    cluster.start(other, disk);
    cluster.nodes.get_mut(&other).unwrap().open(GROUP, JoinMode::Existing).await;
    let disk = cluster.kill(leader);
    cluster.network.heal();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!leads(&cluster, other) && !leads(&cluster, 3), "they would lose what is kept");

    cluster.start(leader, disk);
    cluster.nodes.get_mut(&leader).unwrap().open(GROUP, JoinMode::Existing).await;
    put_somewhere(&cluster, GROUP, "after").await;
    assert_eq!(cluster.converged(GROUP, 3).await, ["synced", "kept", "after"].map(payload));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_founder_in_memory_that_loses_power_still_knows_the_voters_it_added() {
    let mut cluster =
        Cluster::volatile(3, levee_raft::Config { checkpoint_after: Duration::from_secs(3600), ..quick() });
    let founder = found_alone(&mut cluster).await;
    // Large enough for the value log, which a sync of the write-ahead log does not cover.
    let mut block = BlockBuilder::default();
    block.push(b"a", b"", &[0; 4096]);
    founder.propose(BLOCK, block.finish(Timestamp(1)).as_bytes().clone()).await.unwrap();
    for number in 2..=3 {
        cluster.nodes.get_mut(&number).unwrap().open(GROUP, JoinMode::Joining).await;
    }
    founder.change_voters(ids([1, 2, 3])).await.unwrap();

    let disk = cluster.kill(1);
    put_somewhere(&cluster, GROUP, "without the founder").await;
    cluster.start(1, disk);
    cluster.network.isolate(NodeId(1));
    let founder = cluster.nodes.get_mut(&1).unwrap().open(GROUP, JoinMode::Existing).await;

    until("it knows three voters", || (founder.status().voters == ids([1, 2, 3])).then_some(())).await;
    cluster.network.heal();
    assert_eq!(cluster.converged(GROUP, 2).await.last(), Some(&payload("without the founder")));
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_is_full_steps_down_and_leads_again_only_with_space() {
    let cluster = settled(3).await;
    let full = cluster.leader(GROUP).await;
    put_somewhere(&cluster, GROUP, "before").await;

    set_free(&cluster, &[full], Some(200 << 20));
    let begun = tokio::time::Instant::now();
    let next = until("another leads", || (1..=3).find(|node| *node != full && leads(&cluster, *node))).await;

    assert!(begun.elapsed() < Duration::from_secs(3), "in virtual time: {:?}", begun.elapsed());
    let group = cluster.nodes[&next].group(GROUP);
    assert!(matches!(group.transfer(NodeId(full)).await, Err(Error::Impaired { .. })));
    assert_eq!(group.successor(|_| true), Some(NodeId(6 - full - next)));
    set_free(&cluster, &[full], None);
    until("its space is reported", || group.is_fit_to_lead(NodeId(full)).then_some(())).await;
    group.transfer(NodeId(full)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_log_is_blocked_on_a_full_disk_is_replaced() {
    let cluster = settled(3).await;
    let full = cluster.leader(GROUP).await;
    put_somewhere(&cluster, GROUP, "before").await;
    cluster.converged(GROUP, 1).await;

    // The proposal is accepted while there is space, and reaches the log when there is none.
    let blocked = cluster.nodes[&full].group(GROUP).propose(INLINE, payload("blocked"));
    set_free(&cluster, &[full], Some(0));
    let begun = tokio::time::Instant::now();
    until("another leads", || (1..=3).find(|node| *node != full && leads(&cluster, *node))).await;

    assert!(begun.elapsed() < Duration::from_secs(3), "in virtual time: {:?}", begun.elapsed());
    assert!(!leads(&cluster, full));
    assert!(matches!(blocked.await, Err(ProposeError::Unknown { .. })));
    put_somewhere(&cluster, GROUP, "after").await;
    set_free(&cluster, &[full], None);
    assert_eq!(cluster.converged(GROUP, 2).await, ["before", "after"].map(payload));
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_replicas_are_all_impaired_keeps_its_leader() {
    for count in [1, 3] {
        let cluster = settled(count).await;
        let group = cluster.nodes[&cluster.leader(GROUP).await].group(GROUP);
        let before = *group.leadership().borrow();

        set_free(&cluster, &Vec::from_iter(1..=count), Some(200 << 20));
        for node in cluster.nodes.values() {
            node.group(GROUP).set_unreadable(true);
        }
        tokio::time::sleep(Duration::from_secs(10)).await;

        assert_eq!(*group.leadership().borrow(), before);
        put(&group, "purge").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_cannot_read_leaves_an_election_to_one_that_can() {
    for skipped in 0..2 {
        let mut cluster = settled(3).await;
        let old = cluster.leader(GROUP).await;
        put_somewhere(&cluster, GROUP, "before").await;
        cluster.converged(GROUP, 1).await;
        let damaged = (1..=3).filter(|node| *node != old).nth(skipped).unwrap();
        cluster.nodes[&damaged].group(GROUP).set_unreadable(true);

        cluster.kill(old);

        assert_ne!(cluster.leader(GROUP).await, damaged);
    }
}

/// A group on nodes that exchange heartbeats, which they begin within a second.
pub(crate) async fn settled(count: u64) -> Cluster {
    let mut cluster = Cluster::new(count, quick());
    cluster.found(GROUP).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster
}

/// Sets the free space of some disks, and blocks until their stores have measured it, which they do in real
/// time.
fn set_free(cluster: &Cluster, numbers: &[u64], free: Option<u64>) {
    for node in numbers.iter().map(|number| &cluster.nodes[number]) {
        node.disk.set_free(free);
        while node.storage.has_space(SpaceClass::Messages) != free.is_none() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_replica_leads_with_its_whole_log_after_a_crash_and_takes_other_survivors_back() {
    let mut cluster = Cluster::new(5, quick());
    cluster.found(GROUP).await;
    put_somewhere(&cluster, GROUP, "before").await;
    cluster.converged(GROUP, 1).await;
    let leader = cluster.leader(GROUP).await;
    let followers: Vec<u64> = (1..=5).filter(|number| *number != leader).collect();
    let (source, other) = (followers[0], followers[1]);
    for lost in [leader, followers[2], followers[3]] {
        cluster.kill(lost);
    }

    let group = cluster.nodes[&source].group(GROUP);
    group.force_leadership(group.election_state().raft_term + 10).await.unwrap();
    let disk = cluster.kill(source);
    cluster.start(source, disk);
    let group = cluster.nodes.get_mut(&source).unwrap().open(GROUP, JoinMode::Existing).await;

    assert_eq!(cluster.leader(GROUP).await, source);
    group.set_members(ids([source, other])).await.unwrap();
    put(&group, "after").await.unwrap();
    assert_eq!(cluster.converged(GROUP, 2).await, [payload("before"), payload("after")]);
}

#[tokio::test(start_paused = true)]
async fn followers_that_lose_contact_at_different_times_do_not_replace_their_leader() {
    let mut cluster = Cluster::new(3, quick());
    // A contact at time 0 would count as none.
    tokio::time::sleep(quick().heartbeat).await;
    cluster.found(GROUP).await;
    put_somewhere(&cluster, GROUP, "before").await;
    let leader = cluster.leader(GROUP).await;
    let leadership = *cluster.nodes[&leader].group(GROUP).leadership().borrow();

    for follower in (1..=3).filter(|number| *number != leader) {
        cluster.network.partition(NodeId(leader), NodeId(follower));
        tokio::time::sleep(quick().failure_timeout * 4).await;
        cluster.network.heal();
        tokio::time::sleep(quick().failure_timeout).await;
    }

    assert_eq!(*cluster.nodes[&leader].group(GROUP).leadership().borrow(), leadership);
}
