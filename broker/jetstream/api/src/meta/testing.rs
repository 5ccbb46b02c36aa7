//! A node's JetStream for tests, on an in-memory disk and without clients.
#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::Arc;

use levee_broker_core::meta::MetaReply;
use levee_cluster::Peers;
pub use levee_cluster::testing::{peers, peers_beside};
use levee_config::Config;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
pub use levee_jetstream_base::meta::testing::{apply, mark_caught_up, notify_change};
use levee_protocol::api::{AccountLimits, ServerLimits, StreamConfig};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{NodeRegistration, StreamAssignment};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::time::Timestamp;
use levee_raft::{Groups, JoinMode, LocalNetwork};
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_runtime::tasks;
use levee_runtime::testing::wait_until;
use levee_storage::{MemoryDisk, Storage, Sync};

use crate::meta::Meta;
use crate::meta::bootstrap::Bootstrap;
use crate::meta::machine::Machine;
use crate::quota::Quota;
use crate::stream::LeaderHandle;
use crate::{Identity, JetStream, reconcile};

/// A node loaded from `disk`. Its groups are not open yet.
pub fn jetstream(
    node: NodeId,
    peers: Arc<Peers>,
    disk: &MemoryDisk,
    network: &Arc<LocalNetwork>,
) -> Arc<JetStream> {
    let (config, storage) = (Config::default(), Storage::in_memory(disk.clone()));
    let identity = Identity {
        node,
        name: format!("n{node}"),
        server_id: String::new(),
        cluster: "C".to_owned(),
        domain: String::new(),
        cluster_address: String::new(),
        limits: ServerLimits::default(),
        tags: Vec::new(),
        unique_tag: String::new(),
    };
    let jetstream = JetStream::new(
        identity,
        Clock::system(),
        Arc::clone(&storage),
        Router::new(),
        peers,
        Meta::load(&storage).unwrap(),
        Bootstrap::open(node, format!("n{node}"), Arc::clone(&storage)).unwrap(),
        Accounts::of(&config),
        Quota::new(None, None, []),
        Limits::of(&config),
    );
    let transport = network.transport(node);
    jetstream.attach_groups(Groups::new(node, storage, transport, levee_raft::Config::default()));
    jetstream
}

/// A node without peer connections, reachable only through its Raft groups.
pub fn lonely(node: NodeId, disk: &MemoryDisk, network: &Arc<LocalNetwork>) -> Arc<JetStream> {
    jetstream(node, peers(node, "", Vec::new()), disk, network)
}

/// Opens the meta group on a node, with these founders.
pub async fn open_meta(jetstream: &JetStream, founders: &[NodeId]) {
    let machine = Box::new(Machine::new(Arc::clone(jetstream.meta())));
    let birth = JoinMode::Bootstrap(founders.iter().copied().collect());
    let group = jetstream.groups().open(GroupId::META, Sync::Always, machine, birth).await.unwrap();
    jetstream.meta().attach(group);
}

/// Three nodes whose meta group is current, and their disks.
pub async fn three(network: &Arc<LocalNetwork>) -> Vec<(Arc<JetStream>, MemoryDisk)> {
    let founders = [1, 2, 3].map(NodeId);
    let mut nodes = Vec::new();
    for node in founders {
        let disk = MemoryDisk::new();
        let jetstream = lonely(node, &disk, network);
        open_meta(&jetstream, &founders).await;
        nodes.push((jetstream, disk));
    }
    let is_current = |(node, _): &(Arc<JetStream>, MemoryDisk)| {
        node.meta().group().is_some_and(levee_raft::Group::is_current)
    };
    wait_until("all know what meta says", || nodes.iter().all(is_current)).await;
    nodes
}

/// Whether a node leads the meta group.
pub fn leads(node: &JetStream) -> bool {
    node.meta().group().is_some_and(|group| group.leadership().borrow().leading)
}

/// Creates a stream with one replica, only in this node's meta state.
pub fn create(jetstream: &JetStream, name: &str, on: NodeId) -> StreamAssignment {
    let now = Timestamp(1);
    let node = NodeRegistration {
        id: on,
        name: format!("n{on}"),
        cluster_address: String::new(),
        tags: Vec::new(),
        unique_tag: String::new(),
    };
    let config = StreamConfig {
        name: name.to_owned(),
        subjects: vec![name.to_owned()],
        num_replicas: 1,
        ..StreamConfig::default()
    };
    let create = MetaCommand::CreateStream {
        now,
        account: AccountName::global(),
        config: Box::new(config),
        alive: vec![on],
        limits: AccountLimits::default(),
        restoring: false,
    };
    apply(jetstream.meta(), 1, &MetaCommand::RegisterNode { now, node });
    match apply(jetstream.meta(), 2, &create) {
        MetaReply::Created(assignment) => *assignment,
        other => panic!("{other:?}"),
    }
}

/// A single node that leads the meta group and reconciles the streams assigned to it.
pub async fn serving() -> Arc<JetStream> {
    let node = NodeId(1);
    let jetstream = lonely(node, &MemoryDisk::new(), &LocalNetwork::new(7));
    open_meta(&jetstream, &[node]).await;
    // This also registers the node in meta.
    create(&jetstream, "OTHER", node);
    wait_until("the meta group is led", || leads(&jetstream)).await;
    tasks::spawn(
        "reconcile streams",
        reconcile::run(Arc::clone(jetstream.host()), Arc::clone(jetstream.rebuilds())),
    );
    jetstream
}

/// Assigns a stream to a [`serving`] node, with no limit other than `max_msgs`.
pub async fn assign(
    jetstream: &JetStream,
    account: &AccountName,
    config: StreamConfig,
    restoring: bool,
) -> GroupId {
    let config = StreamConfig {
        max_bytes: -1,
        max_msgs_per_subject: -1,
        max_consumers: -1,
        num_replicas: 1,
        ..config
    };
    let command = MetaCommand::CreateStream {
        now: Timestamp(1),
        account: account.clone(),
        config: Box::new(config),
        alive: vec![jetstream.node()],
        limits: AccountLimits::default(),
        restoring,
    };
    match jetstream.meta().propose(&command).await.unwrap() {
        MetaReply::Created(assignment) => assignment.group,
        other => panic!("{other:?}"),
    }
}

/// Like [`assign`], and waits until the node leads the stream.
pub async fn lead(jetstream: &JetStream, account: &AccountName, config: StreamConfig) -> LeaderHandle {
    let group = assign(jetstream, account, config, false).await;
    let is_ready = || {
        let led = jetstream.local_leader(group);
        led.is_some_and(|led| led.replica.read(|machine, _| machine.config().is_some()))
    };
    wait_until("the stream is led", is_ready).await;
    jetstream.local_leader(group).unwrap()
}
