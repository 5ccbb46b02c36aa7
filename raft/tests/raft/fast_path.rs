//! Proposals that run to completion on the proposer's thread. They need a store with a writer thread.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use levee_protocol::ids::NodeId;
use levee_raft::{Group, JoinMode, LocalNetwork};
use levee_storage::kind::INLINE;
use levee_storage::{MemoryDisk, Options, Storage};

use crate::groups::GROUP;
use crate::support::{Node, ids, payload, quick, until};

/// Every write counts as quick, so the tests do not depend on the disk.
fn node(dir: &Path, network: &Arc<LocalNetwork>) -> Node {
    let options =
        Options { prepared_log_bytes: 0, quick_write: Duration::from_secs(60), ..Options::default() };
    let storage = Storage::open(dir, options).unwrap();
    Node::on(NodeId(1), MemoryDisk::new(), storage, network.transport(NodeId(1)), quick())
}

async fn lead(node: &mut Node, mode: JoinMode) -> Group {
    let group = node.open(GROUP, mode).await;
    until("a leader", || group.leadership().borrow().leading.then_some(())).await;
    group
}

/// Proposes the number, and returns whether it was applied within the call.
async fn put(group: &Group, number: usize) -> bool {
    let mut proposal = None;
    group.run_to_completion(|| proposal = Some(group.propose(INLINE, payload(number.to_string()))));
    let mut proposal = proposal.unwrap();
    let within_call = (&mut proposal).now_or_never().map(Result::unwrap).is_some();
    if !within_call {
        proposal.await.unwrap();
    }
    within_call
}

fn numbers(count: usize) -> Vec<bytes::Bytes> {
    (0..count).map(|number| payload(number.to_string())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_replica_applies_proposals_within_the_call_and_finds_them_after_a_restart() {
    let (dir, network) = (tempfile::tempdir().unwrap(), LocalNetwork::new(7));
    let mut first = node(dir.path(), &network);
    let group = lead(&mut first, JoinMode::Bootstrap(ids([1]))).await;

    // A checkpoint or a busy task sends a proposal the usual way.
    let (mut count, mut within_call) = (0, 0);
    while within_call < 50 {
        assert!(count < 5000, "only {within_call} were applied within the call");
        within_call += usize::from(put(&group, count).await);
        count += 1;
    }
    assert_eq!(first.payloads(GROUP), numbers(count));

    first.groups.shutdown().await;
    drop((first, group));
    until("the store to close", || Storage::open(dir.path(), Options::default()).ok().map(drop)).await;
    let mut second = node(dir.path(), &network);
    lead(&mut second, JoinMode::Existing).await;
    assert_eq!(second.payloads(GROUP), numbers(count));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_member_ends_the_fast_path_and_gets_every_entry() {
    let (dir, network) = (tempfile::tempdir().unwrap(), LocalNetwork::new(7));
    let mut leader = node(dir.path(), &network);
    let group = lead(&mut leader, JoinMode::Bootstrap(ids([1]))).await;
    let mut learner = Node::new(NodeId(2), MemoryDisk::new(), network.transport(NodeId(2)), quick());
    learner.open(GROUP, JoinMode::Joining).await;
    let mut count = 0;
    while !group.has_fast_path() {
        assert!(count < 5000, "the fast path is never taken");
        put(&group, count).await;
        count += 1;
    }

    group.add_learner(NodeId(2)).await.unwrap();
    for number in count..count + 20 {
        put(&group, number).await;
        assert!(!group.has_fast_path());
    }

    until("the learner to catch up", || (learner.payloads(GROUP) == numbers(count + 20)).then_some(())).await;
}
