//! Stream creation, deletion and moves, as one node sees them.

use futures::FutureExt as _;
use levee_cluster::{Peers, accept};
use levee_protocol::api::StreamConfig;
use levee_protocol::command::MetaCommand;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::time::Timestamp;
use levee_raft::LocalNetwork;
use levee_replica::testing::{self, create, decide, lonely, peers, serving};
use levee_runtime::net::tcp;
use levee_runtime::testing::wait_until;
use levee_storage::MemoryDisk;
use parking_lot::Mutex;

use super::*;

#[test]
fn a_late_founder_bootstraps_unless_it_was_replaced_meanwhile() {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
    let assigned = |storage, replicas: &[u64], added: &[u64]| {
        let config = StreamConfig { storage, ..StreamConfig::default() };
        let (account, created, founders) = (AccountName::global(), Timestamp::ZERO, nodes(&[1, 2, 3]));
        let founded = StreamAssignment::founded(account, GroupId(16), config, created, founders);
        StreamAssignment { replicas: nodes(replicas), added: nodes(added).into_iter().collect(), ..founded }
    };
    let founding = JoinMode::Bootstrap(nodes(&[1, 2, 3]).into_iter().collect());
    let (file, memory) = (StorageType::File, StorageType::Memory);

    for storage in [file, memory] {
        assert_eq!(join_mode(NodeId(3), &assigned(storage, &[1, 2, 3], &[])), founding);
        assert_eq!(join_mode(NodeId(4), &assigned(storage, &[1, 4, 3], &[4])), JoinMode::Joining);
        assert_eq!(join_mode(NodeId(3), &assigned(storage, &[1, 2, 3], &[3])), JoinMode::Joining);
        let born_as_founded = |node| {
            let founded = initial_assignment(node, &assigned(storage, &[1, 4, 3], &[3, 4]));
            founded.map(|founded| join_mode(node, &founded))
        };
        assert_eq!(born_as_founded(NodeId(2)), Some(founding.clone()));
        assert_eq!(born_as_founded(NodeId(3)), Some(founding.clone()));
        assert_eq!(born_as_founded(NodeId(4)), None);
    }
    assert_eq!(join_mode(NodeId(3), &assigned(file, &[1, 4, 3], &[4])), founding);
    assert_eq!(join_mode(NodeId(3), &assigned(memory, &[1, 4, 3], &[4])), JoinMode::Joining);
    assert_eq!(join_mode(NodeId(1), &assigned(memory, &[1], &[])), JoinMode::Joining);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_fails_to_open_is_retried_with_exponential_backoff() {
    let (mut openings, _opened) = Openings::new();
    let group = GroupId(16);
    let mut pause_after = async |is_open| {
        openings.ended(group, is_open);
        let ended = clock::monotonic();
        while openings.is_backing_off(group) {
            tokio::time::advance(RETRY).await;
        }
        (clock::monotonic() - ended).as_secs()
    };

    for expected in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
        assert_eq!(pause_after(false).await, expected);
    }
    assert_eq!(pause_after(true).await, 0);
    assert_eq!(pause_after(false).await, 1);
}

/// Starts a node's peer connections. Returns them, the listening address and the listener's scope.
fn connected(node: u64, routes: Vec<String>) -> (Arc<Peers>, String, Scope) {
    let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let peers = peers(NodeId(node), &address, routes);
    let port = tonic::transport::Server::builder().add_service(peers.service()).serve_with_incoming(accept(
        listener,
        None,
        || Duration::from_secs(5),
    ));
    let tasks = Scope::default();
    tasks.spawn("cluster port", port);
    peers.start();
    (peers, address, tasks)
}

fn look(openings: Openings) -> ReconcileState {
    let (leftovers, silent) = (BTreeSet::new(), BTreeSet::new());
    ReconcileState {
        openings,
        removals: Scope::default(),
        leftovers,
        new_from: None,
        unresponsive: silent,
        repaired: BTreeSet::new(),
    }
}

fn reconciler(host: &Arc<StreamHost>) -> Arc<Reconciler> {
    Arc::new(Reconciler { host: Arc::clone(host), rebuilds: Rebuilds::new(Arc::clone(host)) })
}

fn delete(host: &Arc<StreamHost>, stream: &str) {
    let name = StreamName::parse(stream).unwrap();
    let delete = MetaCommand::DeleteStream { now: Timestamp(2), account: AccountName::global(), name };
    testing::apply(host.nodes.meta(), 3, &delete);
}

/// Reconciles a replica that is assigned elsewhere, while its leader gives these successive responses on
/// whether it was removed. Returns whether it still has its data, and whether it is reopened.
async fn left_after(answers: [&'static str; 2]) -> (bool, bool) {
    let (leader, address, _leader_port) = connected(1, Vec::new());
    let (peers, _, _port) = connected(2, vec![address]);
    let answers = Mutex::new(answers.into_iter());
    leader.on_call(IsRemovedRpc, move |_, _| std::future::ready(answers.lock().next() == Some("yes")));
    let host = testing::host(NodeId(2), Arc::clone(&peers), &MemoryDisk::new(), &LocalNetwork::new(7));
    wait_until("both are connected", || peers.is_connected(NodeId(1)) && leader.is_connected(NodeId(2)))
        .await;
    let assignment = create(&host, "MOVED", NodeId(1));
    let group = assignment.group;
    open(&reconciler(&host), assignment).await.unwrap();
    host.server.directory().leads(group, 1, NodeId(1));
    let (openings, _opened) = Openings::new();
    let mut look = look(openings);

    assert!(reconcile_group(&reconciler(&host), group, &mut look).await);

    let has_data = host.server.storage().groups().unwrap().contains(&group);
    (has_data, look.openings.groups.contains(&group))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_deleted_only_if_its_removal_is_confirmed_again_after_closing() {
    assert_eq!(left_after(["yes", "yes"]).await, (false, false));
    assert_eq!(left_after(["yes", "no"]).await, (true, true), "it was added back meanwhile");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_is_served_only_when_meta_is_known_to_have_it_still() {
    let host = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
    let [kept, deleted] = ["KEPT", "DELETED"].map(|name| create(&host, name, NodeId(1)));
    let leads = |stream: &StreamAssignment| {
        let replica = host.replica(stream.group);
        replica.is_some_and(|replica| replica.group().leadership().borrow().leading)
    };
    let serves = |stream: &StreamAssignment| {
        host.local_leader(stream.group).is_some()
            && host.server.directory().ready_leader(stream.group).is_some()
    };
    for stream in [&kept, &deleted] {
        open(&reconciler(&host), stream.clone()).await.unwrap();
    }
    wait_until("both are led", || leads(&kept) && leads(&deleted)).await;
    // Longer than it takes to start a stream's leader tasks.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!serves(&kept) && !serves(&deleted));

    delete(&host, "DELETED");
    testing::mark_caught_up(host.nodes.meta());
    assert!(!host.nodes.meta().may_serve(kept.group), "the level is below the floor");
    testing::apply(host.nodes.meta(), 4, &MetaCommand::RaiseLevel { level: FeatureLevel::FLOOR });
    testing::notify_change(host.nodes.meta());

    wait_until("the stream that is there is served", || serves(&kept)).await;
    assert!(leads(&deleted) && !serves(&deleted));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_streams_do_not_wait_until_a_deleted_one_is_removed() {
    let host = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
    let deleted = create(&host, "DELETED", NodeId(1));
    let group = deleted.group;
    open(&reconciler(&host), deleted).await.unwrap();
    delete(&host, "DELETED");
    let (openings, _opened) = Openings::new();
    let mut look = look(openings);

    let settled = reconcile_group(&reconciler(&host), group, &mut look).now_or_never();

    assert_eq!(settled, Some(true));
    let is_removed = || !host.server.storage().groups().unwrap().contains(&group);
    wait_until("its local data is gone", is_removed).await;
}

/// Creates a stream on node 1 and moves it to node 2, only in this node's meta state.
fn create_moved(host: &Arc<StreamHost>) -> GroupId {
    let [from, to] = [1, 2].map(NodeId);
    // This also registers the node in meta.
    create(host, "THERE", to);
    let group = create(host, "MOVED", from).group;
    let (account, name) = (AccountName::global(), StreamName::parse("MOVED").unwrap());
    let command = MetaCommand::MoveReplica { now: Timestamp(2), account, name, from, alive: vec![from, to] };
    testing::apply(host.nodes.meta(), 3, &command);
    assert_eq!(assignment_of(host.nodes.meta(), group).unwrap().replicas, [to]);
    group
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_was_created_and_moved_between_two_passes_gets_a_leader() {
    let (host, account) = (serving().await, AccountName::global());
    tasks::spawn("reconcile", run(Arc::clone(&host), Rebuilds::new(Arc::clone(&host))));
    // Once the first stream has a leader, meta has caught up. The second is reconciled after that.
    for name in ["FIRST", "SECOND"] {
        let (name, subjects) = (name.to_owned(), vec![name.to_owned()]);
        let config = StreamConfig { name, subjects, max_msgs: -1, ..StreamConfig::default() };
        let group = decide(&host, &account, config, false).await.group;
        wait_until("it is led", || host.local_leader(group).is_some()).await;
    }

    let group = create_moved(&host);
    testing::notify_change(host.nodes.meta());

    wait_until("it is led where it was created", || host.local_leader(group).is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_may_have_moved_off_this_node_is_not_bootstrapped_here_again() {
    let host = lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));
    let group = create_moved(&host);
    let (openings, _opened) = Openings::new();
    let mut look = look(openings);

    for (new_from, begins) in [(None, false), (Some(GroupId(group.0 + 1)), false), (Some(group), true)] {
        look.new_from = new_from;
        assert!(reconcile_group(&reconciler(&host), group, &mut look).await);
        assert_eq!(look.openings.groups.contains(&group), begins, "{new_from:?}");
    }
}

#[test]
fn the_is_removed_encoding_is_pinned() {
    let request = IsRemovedRequest { group: GroupId(16), node: NodeId(2) };
    rpc::assert_encoding(request, b"\x10\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0");
}
