//! A server's process: the product's router, peers, site links and JetStream, on the simulated disk, network and object
//! store. It has no frontends and no monitoring.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use levee_auth::keyring::Keyring;
use levee_cluster::{Peers, PeersConfig, site};
use levee_jetstream::{JetStream, readiness};
use levee_meta::Identity;
use levee_node::jetstream::{Parts, RaftParts};
use levee_protocol::api::ServerLimits;
use levee_protocol::ids::AccountName;
use levee_raft::GrpcTransport;
use levee_router::{Router, peer_frames};
use levee_runtime::clock::Clock;
use levee_runtime::tasks::{Scope, Stop};
use levee_storage::{Options, Storage};
use levee_tier::Tier;
use tokio::task::JoinHandle;

use crate::bit_rot;
use crate::faults::FaultKind;
use crate::host::{CLUSTER_PORT, Host, LINK_PORT};
use crate::network::raft::FaultyTransport;
use crate::replica::NodeProbe;
use crate::scheduler::Executor;
use crate::streams::Stream;
use crate::world::World;

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Process {
    pub(crate) host: Arc<Host>,
    pub(crate) executor: Executor,
    pub(crate) jetstream: Arc<JetStream>,
    /// Set when the server gives up, for example because its store has failed.
    pub(crate) stop: Stop,
    readiness: JoinHandle<()>,
    _tasks: Scope,
}

impl Process {
    /// Takes the steps of `broker/server/node/src/start.rs`.
    pub(crate) fn start(world: &Arc<World>, host: &Arc<Host>) -> Result<Arc<Self>, Box<dyn Error>> {
        let executor = world.scheduler.add(host.name);
        let _runtime = executor.handle.enter();
        let (config, tasks, stop, router) = (&host.config, Scope::default(), Stop::new(), Router::new());
        let options =
            if world.plan.injects(FaultKind::BitRot) { bit_rot::uncached() } else { Options::default() };
        let storage = Storage::open_memory(host.disk(), Options { cores: world.plan.cores, ..options })?;

        let identity = identity(host);
        let peers = peers(host, &identity, &router);
        peers.connect_through(world.network.connector(host.ip));
        let connections = GrpcTransport::new(
            identity.node,
            peer_frames::FORMAT,
            String::new(),
            Arc::<Peers>::clone(&peers),
            Arc::clone(storage.buffer_pool()),
        );
        let server = GrpcTransport::server().add_routes(peers.services(connections.service()));
        tasks.spawn(
            "cluster port",
            server.serve_with_incoming(world.network.listen(host.address(CLUSTER_PORT))),
        );

        let name = format!("{host}.{}", world.next_id());
        let transport =
            FaultyTransport::new(Arc::clone(&connections), Arc::clone(&world.fault_rates), world.seed, name);
        let tier = |settings| Arc::new(Tier::with_store(settings, Arc::new(world.bucket.clone())));
        let machine = Arc::clone(host);
        let jetstream = levee_node::jetstream::start(Parts {
            config,
            clock: &Clock::scripted(Arc::new(move || machine.now())),
            storage,
            tier: config.levee.tiering.as_ref().map(tier),
            router: &router,
            peers: &peers,
            identity,
            raft: RaftParts { connections, transport, config: world.plan.raft.clone() },
            tasks: &tasks,
            stop: &stop,
            leaving: &Arc::default(),
        })?;
        jetstream.host.attach_probe(Box::new(NodeProbe::new(world, host, &jetstream)));
        if let Some(links) = &config.levee.links {
            let [listener, dialer] =
                [LINK_PORT, LINK_PORT + 1].map(|port| world.network.bind(host.address(port)));
            let transport =
                site::Transport::with_sockets(Some(listener), dialer, Keyring::open(&links.tls)?)?;
            tasks.spawn("site links", jetstream.server.links().start(transport, links));
        }
        peers.start();

        let starting = Arc::clone(&jetstream);
        let readiness = tokio::spawn(async move { readiness::wait(&starting).await });
        Ok(Arc::new(Self {
            host: Arc::clone(host),
            executor: executor.clone(),
            jetstream,
            stop,
            readiness,
            _tasks: tasks,
        }))
    }

    /// Whether it accepts clients.
    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.is_finished()
    }

    /// Runs a task in the process. `None` if the process ends first.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        self.executor.handle.spawn(task).await.ok()
    }

    /// Takes the steps of a graceful shutdown.
    pub(crate) async fn shut_down(&self) {
        let jetstream = Arc::clone(&self.jetstream);
        let steps = async move {
            let _ = tokio::time::timeout(STOP_TIMEOUT, jetstream.transfer_all_leadership()).await;
            jetstream.drain().await;
            jetstream.host.pulls().pass_all_on().await;
            jetstream.server.links().close().await;
            let _ = tokio::time::timeout(STOP_TIMEOUT, jetstream.shutdown()).await;
            jetstream.nodes.peers().stop();
        };
        self.run(steps).await;
    }

    /// Its replica of a stream, if that is open.
    pub(crate) fn stream(self: &Arc<Self>, name: &str) -> Option<Stream> {
        let group = self.jetstream.server.directory().group(&AccountName::global(), name)?;
        Some(Stream { process: Arc::clone(self), replica: self.jetstream.host.replica(group)? })
    }
}

fn identity(host: &Host) -> Identity {
    let cluster = host.config.cluster.as_ref();
    Identity {
        node: host.node(),
        name: host.name.to_owned(),
        server_id: host.name.to_uppercase(),
        cluster: cluster.and_then(|cluster| cluster.name.clone()).unwrap_or_default(),
        domain: host.site.name().to_owned(),
        cluster_address: cluster.map(|cluster| cluster.listen.to_string()).unwrap_or_default(),
        limits: ServerLimits::default(),
        tags: Vec::new(),
        unique_tag: String::new(),
    }
}

fn peers(host: &Host, identity: &Identity, router: &Arc<Router>) -> Arc<Peers> {
    let cluster = host.config.cluster.as_ref();
    let config = PeersConfig {
        node: identity.node,
        server_name: identity.name.clone(),
        cluster_name: cluster.and_then(|cluster| cluster.name.clone()),
        version: levee_config::LEVEE_VERSION.to_owned(),
        cluster_address: identity.cluster_address.clone(),
        routes: cluster.iter().flat_map(|cluster| &cluster.routes).map(ToString::to_string).collect(),
        client_urls: Vec::new(),
        jetstream: true,
        failure_timeout: host.config.levee.failure_timeout,
    };
    let peers = Peers::new(Arc::clone(router), config);
    peers.set_bound_address(host.ip);
    peers
}
