//! The entries and requests that a slow group costs. The clock is paused, so the counts are exact.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use levee_protocol::record::BlockBuilder;
use levee_protocol::time::Timestamp;
use levee_raft::{Config, Group, JoinMode, LocalNetwork, Outbox, Urgency};
use levee_storage::MemoryDisk;
use levee_storage::kind::BLOCK;
use tokio::time::sleep;

use crate::counting::Counting;
use crate::groups::GROUP;
use crate::support::{Node, ids, payload, until};

async fn three_nodes(requests: &Arc<AtomicUsize>) -> (Arc<LocalNetwork>, Vec<Node>, Group) {
    let (network, mut nodes) = (LocalNetwork::new(7), Vec::new());
    for id in ids([1, 2, 3]) {
        let transport = Arc::new(Counting(network.transport(id), Arc::clone(requests)));
        nodes.push(Node::new(id, MemoryDisk::new(), transport, Config::default()));
    }
    for node in &mut nodes {
        node.open(GROUP, JoinMode::Bootstrap(ids([1, 2, 3]))).await;
    }
    sleep(Duration::from_secs(2)).await;
    let leads = |group: &Group| group.leadership().borrow().leading;
    let leader = until("one leads", || nodes.iter().map(|node| node.group(GROUP)).find(leads)).await;
    (network, nodes, leader)
}

#[tokio::test(start_paused = true)]
async fn four_blocks_a_second_need_one_request_to_each_follower_and_the_last_is_applied_too() {
    let requests = Arc::default();
    let (_network, nodes, leader) = three_nodes(&requests).await;
    requests.store(0, Ordering::Relaxed);

    for _ in 0..20 {
        let mut block = BlockBuilder::default();
        block.push(b"s", b"", b"");
        leader.propose(BLOCK, block.finish(Timestamp(1)).as_bytes().clone()).await.unwrap();
        sleep(Duration::from_millis(250)).await;
    }
    sleep(Duration::from_millis(200)).await;

    let requests = requests.load(Ordering::Relaxed);
    assert!(requests <= 2 * (20 + 2), "{requests} for the blocks, the last commit and a heartbeat");
    assert!(nodes.iter().all(|node| node.group(GROUP).applied_next() == leader.applied_next()));
}

#[tokio::test(start_paused = true)]
async fn deferred_reports_share_an_entry_until_they_are_many_or_awaited() {
    let (_network, _nodes, leader) = three_nodes(&Arc::default()).await;
    let (outbox, raft_term) = (Outbox::<(), ()>::default(), leader.status().raft_term);
    let entries_within = async |millis| {
        let before = leader.applied_next();
        sleep(Duration::from_millis(millis)).await;
        leader.applied_next() - before
    };
    let check = async {
        for _ in 0..3 {
            outbox.defer((), 1);
            assert_eq!(entries_within(15).await, 0);
        }
        assert_eq!(entries_within(80).await, 1);

        let ends: [&dyn Fn(); 3] = [&|| outbox.expedite(), &|| outbox.defer((), 32), &|| {
            outbox.report(None, vec![()], Urgency::None)
        }];
        for end in ends {
            outbox.defer((), 1);
            assert_eq!(entries_within(30).await, 0);
            end();
            assert_eq!(entries_within(30).await, 1);
        }
    };

    tokio::select! {
        () = outbox.run(&leader, raft_term, |_| payload("reports"), |_, _| ()) => panic!("an entry is in doubt"),
        () = check => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_report_is_deferred_for_at_most_a_tenth_of_a_second() {
    let (_network, _nodes, leader) = three_nodes(&Arc::default()).await;
    let (outbox, entries) = (Outbox::<(), ()>::default(), AtomicUsize::new(0));
    let raft_term = leader.status().raft_term;
    let encode = |_: Vec<()>| {
        entries.fetch_add(1, Ordering::Relaxed);
        payload("reports")
    };
    let check = async {
        for reports in 1..=25 {
            outbox.defer((), 1);
            // The excess covers the timer's rounding, and shifts each report against the shared instants.
            sleep(Duration::from_millis(102)).await;
            assert_eq!(entries.load(Ordering::Relaxed), reports);
        }
    };

    tokio::select! {
        () = outbox.run(&leader, raft_term, encode, |_, _| ()) => panic!("an entry is in doubt"),
        () = check => {}
    }
}
