//! The steps of a node's start, in order.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::future::{BoxFuture, OptionFuture};
use levee_auth::keyring::{self, Keyring};
use levee_cluster::site::Transport;
use levee_cluster::{Credentials, Peers, PeersConfig};
use levee_config::{ActiveConfig, Addresses, Config, LEVEE_VERSION};
use levee_extension::FrontendParts;
use levee_frontend::leaf::{LeafFrontend, LeafLinks};
use levee_frontend::listener::{AcceptGate, Port};
use levee_frontend::nats::Sessions;
use levee_frontend::nats_ports::NatsPorts;
use levee_frontend::super_cluster::{ClusterGateway, ClusterGatewayParts, SuperClusterFrontend};
use levee_frontend::{Frontend, settings};
use levee_jetstream::proxy::Proxy;
use levee_jetstream::{JetStream, health, homes, readiness};
use levee_monitor::system::System;
use levee_monitor::{Monitor, http, otlp, prometheus};
use levee_protocol::ids::NodeId;
use levee_raft::GrpcTransport;
use levee_router::{Router, peer_frames};
use levee_runtime::clock::{Clock, Reading};
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;
use levee_storage::Storage;
use levee_tier::Tier;
use levee_upkeep::failover_log;
use levee_upkeep::membership::Leaving;
use nkeys::KeyPair;

use super::accounts::{self, AccountUpdates};
use super::listeners::{self, ClientPorts, ClusterPort, Listeners};
use super::protocols::{BoundProtocols, Frontends};
use super::{
    ConsoleFactory, Node, Protocols, StartError, advertised, cluster_port, jetstream, links, node_id, routes,
    store,
};

impl Node {
    /// Opens the ports and the store, and starts accepting clients.
    ///
    /// The future is boxed, because the body of an `async fn` is compiled in the crate that awaits it. Every program would
    /// compile this one, and all tasks that it spawns.
    pub fn start_with_protocols(
        config: Config,
        protocols: Protocols,
        console: Option<ConsoleFactory>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let started = Self::start_unless(config, protocols, console, tasks::Stop::new()).await?;
            Ok(started.expect("nothing else holds the signal"))
        })
    }

    /// Like [`Self::start_with_protocols`], but returns `None` if `cancel` is set before clients are accepted. Dropping the future instead would
    /// leave the groups running, and to the peers it would look like a crash.
    pub fn start_unless(
        config: Config,
        protocols: Protocols,
        console: Option<ConsoleFactory>,
        cancel: tasks::Stop,
    ) -> BoxFuture<'static, Result<Option<Self>, StartError>> {
        Box::pin(Self::start_parts(config, protocols, console, cancel))
    }

    async fn start_parts(
        mut config: Config,
        protocols: Protocols,
        console: Option<ConsoleFactory>,
        cancel: tasks::Stop,
    ) -> Result<Option<Self>, StartError> {
        protocols.require_configured(&config)?;
        prometheus::install();
        let clock = Clock::system();
        let (started, since) = (clock.reading(), clock.now());
        if let Some(reason) = crate::passed_over_store(&config) {
            return Err(StartError::PassedOverStore(reason));
        }
        let resolver = accounts::open_resolver(&mut config, since)?;
        let config = Arc::new(config);
        // Both steps of the store can take minutes, and survive a crash at any point.
        let Some(verified) = cancel.unless_stopped(store::verify(&config)).await.transpose()? else {
            return Ok(None);
        };
        let active_config = Arc::new(ArcSwap::from_pointee(ActiveConfig { config, since }));
        let listeners = Listeners::open(&active_config)?;
        let server_key = KeyPair::new_server();
        let base = Base::new(active_config, clock, started, server_key.public_key(), &listeners, protocols);
        base.export_spans()?;
        let tier = base.config.levee.tiering.as_ref().map(Tier::open).transpose()?.map(Arc::new);
        // Last, because it writes: a start that is refused above leaves the store unchanged.
        let Some(storage) = cancel.unless_stopped(store::open(verified, &base.config)).await.transpose()?
        else {
            return Ok(None);
        };

        let Listeners { clients, cluster, monitoring, sites, certificates } = listeners;
        let route_tls = cluster.as_ref().and_then(|port| port.tls.clone());
        let core = base.start_core(storage.as_deref(), cluster)?;
        let streams = base.start_streams(&core, storage, tier, sites)?;
        levee_frontend::callout::start(&base.config, &core.sessions, server_key);
        let account_updates = resolver.map(|resolver| {
            let Core { sessions, peers, .. } = &core;
            AccountUpdates::start(
                resolver,
                &base.active_config,
                sessions,
                peers,
                streams.jetstream.clone(),
                &base.tasks,
            )
        });
        base.dial_peers(&core);
        let monitor = base.monitor(&core, &streams, &clients)?;
        if base.config.cluster.is_some() {
            base.tasks
                .spawn("configurations", Arc::clone(&monitor).compare_configurations(route_tls.clone()));
        }
        let system = base.start_monitoring(&monitor, console, monitoring);
        listeners::announce(&base.config, &monitor, &base.protocols);

        let ready = async {
            base.wait_for_streams(&streams).await;
            if let Some(updates) = &account_updates {
                updates.catch_up(&base.tasks).await;
            }
        };
        let has_waited = cancel.unless_stopped(ready).await.is_some();
        let accounts = if has_waited { base.check_accounts(&streams) } else { Ok(()) };
        let is_ready = has_waited && accounts.is_ok();
        let frontends = if is_ready {
            base.accept_clients(&monitor, clients, account_updates.as_deref())
        } else {
            Frontends::start(Vec::new(), &base.tasks)
        };

        let Base { addresses, protocols, accept_gate, stop, leaving, active_config, tasks, .. } = base;
        let (Core { sessions, peers, .. }, Streams { jetstream, proxy }) = (core, streams);
        let node = Self {
            addresses,
            protocols,
            sessions,
            peers,
            jetstream,
            proxy,
            system,
            accept_gate,
            stop,
            leaving,
            active_config,
            certificates,
            configuration_problems: monitor.configuration_problems(),
            route_tls,
            frontends,
            account_updates,
            tasks,
        };
        if !is_ready {
            node.stop().await;
        }
        accounts.map(|()| is_ready.then_some(node))
    }
}

/// What is known once the ports are open, and what every later step needs.
struct Base {
    /// As of the start.
    config: Arc<Config>,
    active_config: Arc<ArcSwap<ActiveConfig>>,
    clock: Clock,
    started: Reading,
    server_id: String,
    name: String,
    max_storage: u64,
    addresses: Addresses,
    /// Those of all TCP ports.
    own_addresses: Vec<SocketAddr>,
    protocols: BoundProtocols,
    accept_gate: AcceptGate,
    stop: tasks::Stop,
    leaving: Arc<Leaving>,
    tasks: tasks::Scope,
}

/// The parts that carry core messages.
struct Core {
    node: NodeId,
    peers: Arc<Peers>,
    sessions: Arc<Sessions>,
    transport: Arc<GrpcTransport>,
}

/// The node's way to streams: its own JetStream, or in a cluster a proxy.
struct Streams {
    jetstream: Option<Arc<JetStream>>,
    proxy: Option<Arc<Proxy>>,
}

impl Base {
    fn new(
        active_config: Arc<ArcSwap<ActiveConfig>>,
        clock: Clock,
        started: Reading,
        server_id: String,
        listeners: &Listeners,
        protocols: Protocols,
    ) -> Self {
        let config = Arc::clone(&active_config.load().config);
        let protocols = BoundProtocols { protocols, addresses: listeners.protocol_addresses(&config) };
        Self {
            started,
            name: config.server_name.clone().unwrap_or_else(|| server_id.clone()),
            max_storage: config.jetstream.as_ref().map_or(0, levee_config::JetStream::max_storage_bytes),
            addresses: listeners.addresses(&config),
            own_addresses: listeners.bound().collect(),
            accept_gate: AcceptGate::default(),
            stop: tasks::Stop::new(),
            leaving: Arc::default(),
            tasks: tasks::Scope::default(),
            config,
            active_config,
            clock,
            server_id,
            protocols,
        }
    }

    /// A cluster without a name takes that of the server.
    fn cluster_name(&self) -> Option<&str> {
        self.config.cluster.as_ref().map(|cluster| cluster.name.as_deref().unwrap_or(&self.name))
    }

    fn export_spans(&self) -> Result<(), StartError> {
        let Some(export) = &self.config.levee.opentelemetry else { return Ok(()) };
        otlp::start(export, &self.name, &self.tasks)
            .map_err(|error| StartError::OpenTelemetry(error.to_string()))
    }

    /// Builds the router, the peers and the sessions, and serves the cluster port.
    fn start_core(&self, storage: Option<&Storage>, port: Option<ClusterPort>) -> Result<Core, StartError> {
        let (config, tasks, has_store) = (&self.config, &self.tasks, storage.is_some());
        let node = node_id(storage, config)?;
        let router = Router::new();
        router.set_sharing(config, &self.name);
        tasks.spawn("imports", Arc::clone(&router).run_imports(self.clock.clone()));
        let peers = self.peers(&router, node, has_store);
        let sessions = Sessions::new(
            router,
            self.clock.clone(),
            settings::session_limits(config),
            settings::auth(config, config.tls.as_ref(), |types| types.standard),
            settings::server_info(
                config,
                &self.addresses,
                &self.server_id,
                &self.name,
                config.cluster_name().or_else(|| self.cluster_name()),
                has_store,
            ),
        );
        tasks.spawn("send clients away", sessions.follow_homes(&peers));
        tasks.spawn("metrics", prometheus::run_upkeep());
        let memory = storage.map(|storage| Arc::clone(storage.buffer_pool())).unwrap_or_default();
        let addresses_of_peers = Arc::<Peers>::clone(&peers);
        let transport =
            GrpcTransport::new(node, peer_frames::FORMAT, String::new(), addresses_of_peers, memory);
        if let Some(ClusterPort { listener, tls }) = port {
            tasks.spawn("round trips", peers.measure_round_trips());
            tasks.spawn("pauses", Arc::clone(&peers).watch_for_pauses());
            cluster_port::serve(listener, tls, &self.active_config, &peers, &transport, tasks);
        }
        Ok(Core { node, peers, sessions, transport })
    }

    fn peers(&self, router: &Arc<Router>, node: NodeId, has_store: bool) -> Arc<Peers> {
        let (config, addresses) = (&self.config, &self.addresses);
        let peers = Peers::new(
            Arc::clone(router),
            PeersConfig {
                node,
                server_name: self.name.clone(),
                cluster_name: config.cluster_name().map(str::to_owned),
                version: LEVEE_VERSION.to_owned(),
                cluster_address: advertised(config, addresses),
                routes: routes(config),
                client_urls: settings::client_urls(config, addresses),
                jetstream: has_store,
                failure_timeout: config.levee.failure_timeout,
            },
        );
        peers.set_server_id(&self.server_id);
        peers.set_websocket_urls(settings::websocket_urls(config, addresses));
        if let Some(cluster) = &config.cluster {
            peers.set_credentials(Credentials::new(cluster.authorization.as_ref(), &cluster.routes));
        }
        peers
    }

    fn start_streams(
        &self,
        Core { node, peers, sessions, transport }: &Core,
        storage: Option<Arc<Storage>>,
        tier: Option<Arc<Tier>>,
        sites: Option<Transport>,
    ) -> Result<Streams, StartError> {
        let (config, router, tasks) = (&self.config, sessions.router(), &self.tasks);
        let Some(storage) = storage else {
            let proxy = config.cluster.is_some().then(|| Proxy::start(*node, router, peers, tasks));
            return Ok(Streams { jetstream: None, proxy });
        };
        let identity = jetstream::identity(
            config,
            &self.addresses,
            *node,
            &self.server_id,
            &self.name,
            self.cluster_name(),
        );
        let raft = jetstream::RaftParts {
            connections: Arc::clone(transport),
            transport: Arc::<GrpcTransport>::clone(transport),
            config: levee_raft::Config {
                keep_lagging_bytes: config.levee.catch_up_log_bytes,
                keep_lagging_for: config.levee.catch_up_log_age,
                ..levee_raft::Config::with_failure_timeout(config.levee.failure_timeout)
            },
        };
        let jetstream = jetstream::start(jetstream::Parts {
            config,
            clock: &self.clock,
            storage,
            tier,
            router,
            peers,
            identity,
            raft,
            tasks,
            stop: &self.stop,
            leaving: &self.leaving,
        })?;
        self.protocols.protocols.iter().for_each(|protocol| protocol.attach(&jetstream, tasks));
        links::start(config, sites, &jetstream, tasks);
        tasks.spawn("homes of clients", homes::run(Arc::clone(&jetstream.server)));
        Ok(Streams { jetstream: Some(jetstream), proxy: None })
    }

    /// Must follow the registration of every RPC that a peer may call at once.
    fn dial_peers(&self, Core { peers, sessions, .. }: &Core) {
        sessions.trace_across(peers);
        peers.start();
        let urls = levee_frontend::gossip_connect_urls(Arc::clone(peers), Arc::clone(sessions));
        self.tasks.spawn("connect urls", urls);
        let connected = levee_frontend::gossip_connected(Arc::clone(peers), Arc::clone(sessions));
        self.tasks.spawn("connected clients", connected);
    }

    fn monitor(
        &self,
        Core { peers, sessions, .. }: &Core,
        streams: &Streams,
        ports: &ClientPorts,
    ) -> Result<Arc<Monitor>, StartError> {
        for keyring in ports.keyrings() {
            self.tasks
                .spawn("certificates", Arc::<Keyring>::clone(keyring).watch_files(keyring::POLL_INTERVAL));
        }
        let leaves = LeafLinks::new(
            &self.config,
            self.addresses.leafnodes.clone(),
            sessions,
            peers,
            &self.accept_gate,
        );
        let gateway = self.config.cluster_gateway.as_deref().zip(ports.cluster_gateway.as_ref());
        let cluster_gateway = gateway.map(|(gateway, port)| {
            let parts = ClusterGatewayParts {
                listen: listeners::bound(&gateway.listen, &port.listener),
                keyring: port.keyring.clone(),
                subjects: self.protocols.protocols.leaf_subjects(),
                sessions,
                peers,
                gate: &self.accept_gate,
            };
            ClusterGateway::new(gateway, &self.config, parts)
        });
        Ok(Arc::new(Monitor {
            id: self.server_id.clone(),
            name: self.name.clone(),
            active_config: Arc::clone(&self.active_config),
            addresses: self.addresses.clone(),
            keyring: ports.nats.keyring.clone(),
            websocket_keyring: ports.websocket.as_ref().and_then(|port| port.keyring.clone()),
            max_storage: self.max_storage,
            accept_gate: self.accept_gate.clone(),
            started: self.started,
            clock: self.clock.clone(),
            sessions: Arc::clone(sessions),
            leaves: leaves.map_err(StartError::Tls)?,
            cluster_gateway,
            peers: Arc::clone(peers),
            jetstream: streams.jetstream.clone(),
            scraper: prometheus::Scraper::default(),
            problem_tracker: levee_monitor::problems::Tracker::default(),
            configuration: Arc::default(),
        }))
    }

    /// Serves the system account and the monitoring port.
    fn start_monitoring(
        &self,
        monitor: &Arc<Monitor>,
        console: Option<ConsoleFactory>,
        listener: Option<TcpListener>,
    ) -> Arc<System> {
        let console = console.map(|build| build(Arc::clone(monitor))).unwrap_or_default();
        let protocols = self.protocols.clone();
        let varz = Box::new(move |config: &Config| protocols.varz(config));
        let reports = http::Monitoring::with_protocols(Arc::<Monitor>::clone(monitor), console, varz);
        let system = System::start(Arc::clone(monitor), Arc::clone(&reports), &self.tasks);
        if let Some(listener) = listener {
            let (stopped, keyring) =
                (self.stop.clone(), monitor.keyring.clone().filter(|_| self.config.https.is_some()));
            self.tasks.spawn("monitoring", async move {
                let until = async move { stopped.stopped().await };
                if let Err(error) = http::serve(listener, keyring, reports, until).await {
                    tracing::error!("monitoring stopped: {error}");
                }
            });
        }
        system
    }

    async fn wait_for_streams(&self, Streams { jetstream, proxy }: &Streams) {
        let Some(jetstream) = jetstream else {
            return OptionFuture::from(proxy.as_deref().map(Proxy::ready)).await.unwrap_or(());
        };
        // Cancel safe: both only wait. A stopping node need not become ready.
        tokio::select! {
            () = readiness::wait(jetstream) => homes::catch_up(&jetstream.server).await,
            () = self.stop.stopped() => {}
        }
    }

    /// A server that reaches no quorum cannot tell which streams still exist, so it starts, and reports the account later.
    fn check_accounts(&self, Streams { jetstream, .. }: &Streams) -> Result<(), StartError> {
        let current = jetstream.as_ref().filter(|jetstream| readiness::knows_streams(jetstream.nodes.meta()));
        current
            .map_or(Ok(()), |jetstream| {
                jetstream.nodes.meta().read(|meta| health::check_accounts(meta, None, &self.config))
            })
            .map_err(StartError::OrphanedStreams)
    }

    fn accept_clients(
        &self,
        monitor: &Arc<Monitor>,
        ports: ClientPorts,
        account_updates: Option<&AccountUpdates>,
    ) -> Frontends {
        let frontends = self.start_frontends(monitor, ports);
        self.tasks.spawn("problems", Arc::clone(monitor).watch_problems(frontends.downgrade()));
        if let Some(jetstream) = monitor.jetstream.as_ref().filter(|_| self.config.cluster.is_some()) {
            self.tasks
                .spawn("failover log", failover_log::run(Arc::clone(&jetstream.server), self.stop.clone()));
        }
        if let Some(updates) = account_updates {
            updates.attach(frontends.clone());
        }
        tracing::info!("Server is ready");
        frontends
    }

    fn start_frontends(&self, monitor: &Monitor, ports: ClientPorts) -> Frontends {
        let ClientPorts { nats, websocket, leafnodes, cluster_gateway, protocols: mut ports } = ports;
        let protocols = &self.protocols.protocols;
        let nats = NatsPorts::new(
            &self.config,
            &self.addresses,
            &monitor.sessions,
            &self.accept_gate,
            nats,
            websocket,
        );
        nats.accept_leaves(&monitor.leaves);
        let mut others = Vec::new();
        for protocol in protocols.iter() {
            let mut named = ports.remove(protocol.key()).unwrap_or_default();
            let frontend =
                named.remove("").and_then(|port| protocol.frontend(self.parts(monitor, port, named)));
            if let Some(path) = protocol.websocket_path() {
                nats.route_websocket(
                    path,
                    frontend.as_ref().and_then(|frontend| frontend.websocket_acceptor()),
                );
            }
            others.extend(frontend);
        }
        let leaves = LeafFrontend::new(Arc::clone(&monitor.leaves), leafnodes, protocols.leaf_subjects());
        // NATS is first: its start opens the accept gate, and its reload changes the limits that the others read.
        let mut frontends: Vec<Box<dyn Frontend>> = vec![Box::new(nats), Box::new(leaves)];
        if let Some((gateway, port)) = monitor.cluster_gateway.clone().zip(cluster_gateway) {
            frontends.push(Box::new(SuperClusterFrontend::new(gateway, port.listener)));
        }
        frontends.append(&mut others);
        Frontends::start(frontends, &self.tasks)
    }

    fn parts(&self, monitor: &Monitor, port: Port, named_ports: BTreeMap<String, Port>) -> FrontendParts {
        FrontendParts {
            config: Arc::clone(&self.config),
            port,
            named_ports,
            own_addresses: self.own_addresses.clone(),
            gate: self.accept_gate.clone(),
            sessions: Arc::clone(&monitor.sessions),
            peers: Arc::clone(&monitor.peers),
            jetstream: monitor.jetstream.clone(),
        }
    }
}
