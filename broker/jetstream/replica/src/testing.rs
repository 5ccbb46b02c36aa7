//! The streams of a node for tests, on an in-memory disk and without clients.
#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::Arc;

use levee_broker_core::meta::MetaReply;
use levee_cluster::Peers;
pub use levee_cluster::testing::{peers, peers_beside};
use levee_config::Config;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_meta::bootstrap::Bootstrap;
use levee_meta::machine::Machine;
use levee_meta::nodes::Nodes;
use levee_meta::quota::Quota;
use levee_meta::server::Server;
pub use levee_meta::testing::{apply, mark_caught_up, notify_change};
use levee_meta::{Identity, Meta};
use levee_protocol::api::{AccountLimits, ServerLimits, StreamConfig};
use levee_protocol::command::MetaCommand;
use levee_protocol::command::meta::{NodeRegistration, StreamAssignment};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::time::Timestamp;
use levee_raft::{Groups, JoinMode, LocalNetwork};
use levee_router::{Resolved, Router, Services};
use levee_runtime::clock::Clock;
use levee_runtime::testing::wait_until;
use levee_storage::{MemoryDisk, Storage, Sync};

use crate::stream::{LeaderHandle, Replica, StreamHost, leader};

/// A node loaded from `disk`. Its groups are not open yet.
pub fn host(
    node: NodeId,
    peers: Arc<Peers>,
    disk: &MemoryDisk,
    network: &Arc<LocalNetwork>,
) -> Arc<StreamHost> {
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
    let bootstrap = Bootstrap::open(node, format!("n{node}"), Arc::clone(&storage)).unwrap();
    let nodes = Nodes::new(identity, peers, Meta::load(&storage).unwrap(), bootstrap);
    let (accounts, limits) = (Accounts::of(&config), Limits::of(&config));
    let server = Server::new(nodes, Clock::system(), Arc::clone(&storage), Router::new(), accounts, limits);
    let host = StreamHost::new(server, Quota::new(None, None, []));
    let transport = network.transport(node);
    host.server.attach_groups(Groups::new(node, storage, transport, levee_raft::Config::default()));
    host
}

/// A node without peer connections, reachable only through its Raft groups.
pub fn lonely(node: NodeId, disk: &MemoryDisk, network: &Arc<LocalNetwork>) -> Arc<StreamHost> {
    host(node, peers(node, "", Vec::new()), disk, network)
}

/// Opens the meta group on a node, with these founders. Its copy gets the level that the first leader would set.
pub async fn open_meta(host: &StreamHost, founders: &[NodeId]) {
    let machine = Box::new(Machine::new(Arc::clone(host.nodes.meta())));
    let birth = JoinMode::Bootstrap(founders.iter().copied().collect());
    let group = host.server.groups().open(GroupId::META, Sync::Always, machine, birth).await.unwrap();
    host.nodes.meta().attach(group);
    apply(host.nodes.meta(), 0, &MetaCommand::RaiseLevel { level: FeatureLevel::LATEST });
}

/// Three nodes whose meta group is current, and their disks.
pub async fn three(network: &Arc<LocalNetwork>) -> Vec<(Arc<StreamHost>, MemoryDisk)> {
    let founders = [1, 2, 3].map(NodeId);
    let mut nodes = Vec::new();
    for node in founders {
        let disk = MemoryDisk::new();
        let host = lonely(node, &disk, network);
        open_meta(&host, &founders).await;
        nodes.push((host, disk));
    }
    let is_current = |(node, _): &(Arc<StreamHost>, MemoryDisk)| {
        node.nodes.meta().group().is_some_and(levee_raft::Group::is_current)
    };
    wait_until("all know what meta says", || nodes.iter().all(is_current)).await;
    nodes
}

/// Whether a node leads the meta group.
pub fn leads(node: &StreamHost) -> bool {
    node.nodes.meta().group().is_some_and(|group| group.leadership().borrow().leading)
}

/// Creates a stream with one replica, only in this node's meta state.
pub fn create(host: &StreamHost, name: &str, on: NodeId) -> StreamAssignment {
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
        has_default_replicas: false,
    };
    apply(host.nodes.meta(), 1, &MetaCommand::RegisterNode { now, node });
    match apply(host.nodes.meta(), 2, &create) {
        MetaReply::Created(assignment) => *assignment,
        other => panic!("{other:?}"),
    }
}

/// A single node that leads the meta group.
pub async fn serving() -> Arc<StreamHost> {
    let node = NodeId(1);
    let host = lonely(node, &MemoryDisk::new(), &LocalNetwork::new(7));
    open_meta(&host, &[node]).await;
    // This also registers the node in meta.
    create(&host, "OTHER", node);
    wait_until("the meta group is led", || leads(&host)).await;
    host.nodes.meta().catch_up().await;
    host
}

/// Creates a stream in the meta group of a [`serving`] node, with no limit other than `max_msgs`.
pub async fn decide(
    host: &StreamHost,
    account: &AccountName,
    config: StreamConfig,
    restoring: bool,
) -> StreamAssignment {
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
        alive: vec![host.nodes.node()],
        limits: AccountLimits::default(),
        restoring,
        has_default_replicas: false,
    };
    match host.nodes.meta().propose(&command).await.unwrap() {
        MetaReply::Created(assignment) => *assignment,
        other => panic!("{other:?}"),
    }
}

/// Like [`decide`], and opens the stream as the reconciler would.
pub async fn assign(
    host: &Arc<StreamHost>,
    account: &AccountName,
    config: StreamConfig,
    restoring: bool,
) -> GroupId {
    let assignment = decide(host, account, config, restoring).await;
    let (group, founders) = (assignment.group, assignment.founders.iter().copied().collect());
    host.server.directory().adopt(group, Some(&assignment));
    let replica = Replica::load(host.server.storage(), assignment).unwrap();
    host.open_replica(&replica, JoinMode::Bootstrap(founders)).await.unwrap();
    leader::watch(host, replica);
    group
}

/// Like [`assign`], and waits until the node leads the stream.
pub async fn lead(host: &Arc<StreamHost>, account: &AccountName, config: StreamConfig) -> LeaderHandle {
    let group = assign(host, account, config, false).await;
    let is_ready = || {
        let led = host.local_leader(group);
        led.is_some_and(|led| led.replica.read(|machine, _| machine.config().is_some()))
    };
    wait_until("the stream is led", is_ready).await;
    host.local_leader(group).unwrap()
}

/// Routes publishes to the streams of a node. There is no API.
pub struct Publishes(pub Arc<StreamHost>);

impl Services for Publishes {
    fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved {
        let group = self.0.server.directory().capturing(account, subject);
        group.map(|group| self.0.forwarder().resolve(group)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_copy_catches_up_on_contact_with_the_leader_even_without_new_entries() {
        let network = LocalNetwork::new(7);
        let nodes = three(&network).await;
        let (away, disk) = nodes.iter().find(|(node, _)| !leads(node)).unwrap();
        away.server.groups().shutdown().await;

        let back = lonely(away.nodes.node(), disk, &network);
        open_meta(&back, &[1, 2, 3].map(NodeId)).await;
        tokio::time::timeout(Duration::from_secs(10), back.nodes.meta().catch_up()).await.unwrap();

        assert!(*back.nodes.meta().caught_up().borrow());
    }
}
