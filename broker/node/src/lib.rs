//! Composition root: the one place that builds a node from its parts, in order, and stops it in the reverse.
//!
//! ```text
//!   store ─▶ router, peers ─▶ sessions ─▶ frontends start ─▶ "Server is ready"
//!     └────▶ bootstrap (creates, joins or finds its cluster) ─▶ meta group ─▶ stream groups
//! ```
//!
//! Clients are accepted before a cluster exists: core NATS needs none, and the JetStream API reports that it
//! is not available yet. If a cluster exists, they are accepted once the node has joined it and its streams
//! have leaders.
//!
//! This crate is internal to Levee. A program that embeds a server uses `levee-broker`, whose paths are stable.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod accounts;
mod cluster_port;
mod extensions;
mod gateway;
mod jetstream;
mod links;
mod listeners;
pub mod monitor;
mod mqtt;
pub mod offline;
mod reload;
mod resolver;
mod store;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::{OptionFuture, join_all};
use levee_auth::keyring::{self, Keyring};
use levee_cluster::{Credentials, Peers, PeersConfig};
use levee_config::{ActiveConfig, Addresses, Config, LEVEE_VERSION};
use levee_frontend::leaf::{LeafFrontend, LeafLinks};
use levee_frontend::listener::AcceptGate;
use levee_frontend::mqtt::{MqttFactory, MqttPort};
use levee_frontend::nats::Sessions;
use levee_frontend::nats_ports::{NatsPorts, Port};
use levee_frontend::{Frontend, settings};
use levee_jetstream::meta::membership::Leaving;
use levee_jetstream::proxy::Proxy;
use levee_jetstream::{JetStream, readiness};
use levee_protocol::ids::NodeId;
use levee_raft::GrpcTransport;
use levee_router::{Router, peer_frames};
use levee_runtime::clock::Clock;
use levee_runtime::rng::Rng;
use levee_runtime::tasks;
use levee_storage::Storage;

use self::accounts::AccountUpdates;
pub use self::extensions::{ConsoleFactory, Extensions};
pub use self::gateway::{GatewayFactory, GatewayParts, GatewayPort};
use self::listeners::Listeners;
pub use self::reload::Reload;
pub use self::store::unmigrated_streams;
use crate::monitor::system::System;
use crate::monitor::{Monitor, http};

pub(crate) const NODE_ID_ROW: &str = "node_id";
/// How long a stopping node waits, after transferring leadership, for work in flight: its groups' entries,
/// and messages to slow clients.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port can't be opened.
    #[error("can not listen on {address} for {purpose}: {reason}")]
    Listen {
        /// The configured address.
        address: String,
        /// The port's purpose.
        purpose: &'static str,
        /// The operating system's error.
        reason: String,
    },
    /// The certificates can't be used.
    #[error("tls: {0}")]
    Tls(String),
    /// The configuration has an event gateway, and the program that embeds the node has none.
    #[error("levee.event_gateway is set, but this program has no event gateway")]
    NoGateway,
    /// The configuration has an `mqtt` block, and the program that embeds the node has no MQTT.
    #[error("mqtt is set, but this program has no MQTT")]
    NoMqtt,
    /// The exporter of spans can't be built, for example from its environment variables.
    #[error("levee.opentelemetry: {0}")]
    OpenTelemetry(String),
    /// The settings of the object store can't be used.
    #[error("levee.tiering: {0}")]
    Tiering(#[from] levee_tier::InvalidSettings),
    /// The account resolver can't be opened.
    #[error("resolver: {0}")]
    Resolver(String),
    /// The store directory can't be used.
    #[error(transparent)]
    Storage(#[from] levee_storage::Error),
    /// The meta group can't be opened.
    #[error("JetStream can not start: {0}")]
    Raft(#[from] levee_raft::Error),
    /// The store directory holds an invalid node id.
    #[error("store directory {0} holds an invalid server id; it was not written by Levee or is corrupt")]
    NodeId(String),
}

/// Why a node stopped by itself. The log says more.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stopped {
    /// It was removed from the cluster and should not be restarted.
    Removed,
    /// Its store failed, or JetStream could not start. It may be started again.
    Failed,
}

/// A running node.
pub struct Node {
    addresses: Addresses,
    sessions: Arc<Sessions>,
    peers: Arc<Peers>,
    jetstream: Option<Arc<JetStream>>,
    /// On a cluster node without JetStream.
    proxy: Option<Arc<Proxy>>,
    system: Arc<System>,
    accept_gate: AcceptGate,
    stop: tasks::Stop,
    leaving: Arc<Leaving>,
    active_config: Arc<ArcSwap<ActiveConfig>>,
    frontends: Arc<[Box<dyn Frontend>]>,
    /// In operator mode.
    account_updates: Option<Arc<AccountUpdates>>,
    tasks: tasks::Scope,
}

impl Node {
    /// Opens the store and the ports, and starts accepting clients.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::start_with(config, None).await
    }

    /// Like [`Self::start`], for a program that has an event gateway.
    pub async fn start_with(config: Config, gateway: Option<GatewayFactory>) -> Result<Self, StartError> {
        Self::start_with_mqtt(config, gateway, None).await
    }

    /// Like [`Self::start_with`], for a program that has MQTT.
    pub async fn start_with_mqtt(
        config: Config,
        gateway: Option<GatewayFactory>,
        mqtt: Option<MqttFactory>,
    ) -> Result<Self, StartError> {
        Self::start_with_extensions(config, Extensions { gateway, mqtt, console: None }).await
    }

    /// Like [`Self::start`], with the optional parts that the program has.
    pub async fn start_with_extensions(
        mut config: Config,
        extensions: Extensions,
    ) -> Result<Self, StartError> {
        let Extensions { gateway, mqtt, console } = extensions;
        if config.mqtt.is_some() && mqtt.is_none() {
            return Err(StartError::NoMqtt);
        }
        monitor::prometheus::install();
        let clock = Clock::system();
        let started = clock.now();
        let resolver = accounts::open_resolver(&mut config, started)?;
        let config = Arc::new(config);
        let active_config = ActiveConfig { config: Arc::clone(&config), since: started };
        let active_config = Arc::new(ArcSwap::from_pointee(active_config));
        let verified = store::verify(&config).await?;
        let max_storage = config.jetstream.as_ref().map_or(0, levee_config::JetStream::max_storage_bytes);
        let server_key = nkeys::KeyPair::new_server();
        let server_id = server_key.public_key();
        let name = config.server_name.clone().unwrap_or_else(|| server_id.clone());

        let keyring = config.tls.as_ref().map(Keyring::open).transpose().map_err(StartError::Tls)?;
        let of_websocket = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
        let websocket_keyring = of_websocket.map(Keyring::open).transpose().map_err(StartError::Tls)?;
        let of_mqtt = config.mqtt.as_ref().and_then(|mqtt| mqtt.tls.as_ref());
        let mqtt_keyring = of_mqtt.map(Keyring::open).transpose().map_err(StartError::Tls)?;
        let route_tls = cluster_port::open_tls(&active_config)?;
        let listeners = Listeners::open(&config)?;
        let gateway_port = gateway::open(&config, gateway)?;
        let of_gateway = gateway_port.as_ref().and_then(|port| port.listener.local_addr().ok());
        let own_addresses = listeners.bound().chain(of_gateway).collect();
        let site_transport = links::open(&config)?;
        let addresses = listeners.addresses(&config);
        let tasks = tasks::Scope::default();
        if let Some(export) = &config.levee.opentelemetry {
            let started = monitor::otlp::start(export, &name, &tasks);
            started.map_err(|error| StartError::OpenTelemetry(error.to_string()))?;
        }
        let tier = config.levee.tiering.as_ref().map(levee_tier::Tier::open).transpose()?.map(Arc::new);
        // Last, because it writes: a start that is refused above leaves the store unchanged.
        let storage = store::open(verified).await?;
        let node = node_id(storage.as_deref(), &config)?;

        let router = Router::new();
        router.set_sharing(&config, &name);
        tasks.spawn("imports", Arc::clone(&router).run_imports(clock.clone()));
        let cluster_name =
            config.cluster.as_ref().map(|cluster| cluster.name.clone().unwrap_or_else(|| name.clone()));
        let peers = Peers::new(
            Arc::clone(&router),
            PeersConfig {
                node,
                server_name: name.clone(),
                cluster_name: config.cluster.as_ref().and_then(|cluster| cluster.name.clone()),
                version: LEVEE_VERSION.to_owned(),
                cluster_address: advertised(&config, &addresses),
                routes: routes(&config),
                client_urls: settings::client_urls(&config, &addresses),
                jetstream: storage.is_some(),
            },
        );
        peers.set_server_id(&server_id);
        peers.set_websocket_urls(settings::websocket_urls(&config, &addresses));
        if let Some(cluster) = &config.cluster {
            peers.set_credentials(Credentials::new(cluster.authorization.as_ref(), &cluster.routes));
        }
        let sessions = Sessions::new(
            Arc::clone(&router),
            clock.clone(),
            settings::session_limits(&config),
            settings::auth(&config, config.tls.as_ref(), |types| types.standard),
            settings::server_info(
                &config,
                &addresses,
                &server_id,
                &name,
                cluster_name.as_deref(),
                storage.is_some(),
            ),
        );

        let leaving = Arc::new(Leaving::default());
        tasks.spawn("metrics", monitor::prometheus::run_upkeep());
        let stop = tasks::Stop::new();
        let memory = storage.as_ref().map(|storage| Arc::clone(storage.buffer_pool())).unwrap_or_default();
        let addresses_of_peers = Arc::<Peers>::clone(&peers);
        let transport =
            GrpcTransport::new(node, peer_frames::FORMAT, String::new(), addresses_of_peers, memory);
        if let Some(listener) = listeners.cluster {
            tasks.spawn("round trips", peers.measure_round_trips());
            cluster_port::serve(listener, route_tls, &active_config, &peers, &transport, &tasks);
        }

        let jetstream = match storage {
            Some(storage) => Some(
                jetstream::start(
                    &config,
                    &clock,
                    storage,
                    tier,
                    &router,
                    &peers,
                    jetstream::identity(
                        &config,
                        &addresses,
                        node,
                        &server_id,
                        &name,
                        cluster_name.as_deref(),
                    ),
                    &transport,
                    &tasks,
                    &stop,
                    &leaving,
                )
                .await?,
            ),
            None => None,
        };
        links::start(&config, site_transport, jetstream.as_deref(), &tasks);
        let has_proxy = jetstream.is_none() && config.cluster.is_some();
        let proxy = has_proxy.then(|| Proxy::start(node, &router, &peers, &tasks));
        sessions.trace_across(&peers);
        levee_frontend::callout::start(&config, &sessions, server_key);
        let account_updates = resolver.map(|resolver| {
            AccountUpdates::start(resolver, &active_config, &sessions, &peers, jetstream.clone(), &tasks)
        });
        peers.start();
        tasks.spawn(
            "connect urls",
            levee_frontend::gossip_connect_urls(Arc::clone(&peers), Arc::clone(&sessions)),
        );

        let connected = levee_frontend::gossip_connected(Arc::clone(&peers), Arc::clone(&sessions));
        tasks.spawn("connected clients", connected);

        for keyring in keyring.iter().chain(&websocket_keyring) {
            tasks.spawn("certificates", Arc::clone(keyring).watch_files(keyring::POLL_INTERVAL));
        }
        let accept_gate = AcceptGate::default();
        let leaves = LeafLinks::new(&config, addresses.leafnodes.clone(), &sessions, &peers, &accept_gate)
            .map_err(StartError::Tls)?;
        let monitor = Arc::new(Monitor {
            id: server_id.clone(),
            name: name.clone(),
            active_config: Arc::clone(&active_config),
            addresses: addresses.clone(),
            keyring: keyring.clone(),
            websocket_keyring: websocket_keyring.clone(),
            max_storage,
            accept_gate: accept_gate.clone(),
            started,
            clock: clock.clone(),
            sessions: Arc::clone(&sessions),
            leaves: Arc::clone(&leaves),
            peers: Arc::clone(&peers),
            jetstream: jetstream.clone(),
            scraper: monitor::prometheus::Scraper::default(),
        });
        let console = console.map(|build| build(Arc::clone(&monitor))).unwrap_or_default();
        let reports = http::Monitoring::with_console(Arc::<Monitor>::clone(&monitor), console);
        let system = System::start(monitor, Arc::clone(&reports), &tasks);
        if let Some(listener) = listeners.monitoring {
            let (stopped, keyring) = (stop.clone(), keyring.clone().filter(|_| config.https.is_some()));
            tasks.spawn("monitoring", async move {
                let until = async move { stopped.stopped().await };
                if let Err(error) = http::serve(listener, keyring, reports, until).await {
                    tracing::error!("monitoring stopped: {error}");
                }
            });
        }
        listeners::announce(&config, max_storage, &addresses, &server_id, &name);
        match &jetstream {
            // Cancel safe: both only wait. A stopping node need not become ready.
            Some(jetstream) => tokio::select! {
                () = readiness::wait(jetstream) => {}
                () = stop.stopped() => {}
            },
            None => OptionFuture::from(proxy.as_deref().map(Proxy::ready)).await.unwrap_or(()),
        }
        if let Some(jetstream) = &jetstream {
            store::report_unmigrated_streams(&config, jetstream);
        }
        if let Some(updates) = &account_updates {
            updates.catch_up(&tasks).await;
        }
        let client = Port { listener: listeners.client, keyring };
        let websocket = listeners.websocket.map(|listener| Port { listener, keyring: websocket_keyring });
        let nats = NatsPorts::new(&config, &addresses, &sessions, &accept_gate, client, websocket);
        nats.accept_leaves(&leaves);
        let mut frontends: Vec<Box<dyn Frontend>> = Vec::new();
        if let (Some(build), Some(listener), Some(settings)) = (mqtt, listeners.mqtt, &config.mqtt) {
            let parts = mqtt::parts(settings, &sessions, &peers, jetstream.clone());
            let port = MqttPort::new(
                &config,
                Port { listener, keyring: mqtt_keyring },
                accept_gate.clone(),
                parts,
                build,
            );
            nats.serve_mqtt(&port.acceptor);
            // First, because a reload of the NATS ports signals all sessions.
            frontends.push(Box::new(port));
        }
        frontends.push(Box::new(nats));
        frontends.push(Box::new(LeafFrontend::new(leaves, listeners.leafnodes)));
        if let (Some(build), Some(port), Some(jetstream)) = (gateway, gateway_port, jetstream.clone()) {
            let (config, gate, sessions) = (Arc::clone(&config), accept_gate.clone(), Arc::clone(&sessions));
            frontends.push(build(GatewayParts { config, port, own_addresses, gate, sessions, jetstream }));
        }
        for frontend in &mut frontends {
            frontend.start(&tasks);
        }
        let frontends: Arc<[_]> = frontends.into();
        if let Some(updates) = &account_updates {
            updates.attach(&frontends);
        }
        tracing::info!("Server is ready");

        Ok(Self {
            addresses,
            sessions,
            peers,
            jetstream,
            proxy,
            system,
            accept_gate,
            stop,
            leaving,
            active_config,
            frontends,
            account_updates,
            tasks,
        })
    }

    /// The addresses that the node listens on.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.addresses.clone()
    }

    /// Resolves when the node has stopped by itself.
    pub async fn stopped(&self) -> Stopped {
        self.stop.stopped().await;
        if !self.leaving.is_ordered() {
            return Stopped::Failed;
        }
        self.stop().await;
        Stopped::Removed
    }

    /// Stops accepting clients, transfers leadership, and gradually moves clients to other servers.
    pub async fn lame_duck(&self) {
        tracing::info!("Entering lame duck mode, stop accepting new clients");
        self.system.announce_lame_duck();
        self.accept_gate.close();
        // Other nodes stop advertising it to their clients.
        self.peers.set_client_urls(Vec::new());
        self.peers.set_websocket_urls(Vec::new());
        if let Some(jetstream) = &self.jetstream {
            jetstream.transfer_all_leadership().await;
        }
        let config = Arc::clone(&self.active_config.load().config);
        let grace = config.lame_duck_grace_period;
        let spread = config.lame_duck_duration.saturating_sub(grace);
        join_all(self.frontends.iter().map(|frontend| frontend.drain(grace, spread))).await;
    }

    /// Transfers leadership, closes clients, and checkpoints in-memory state.
    pub async fn stop(&self) {
        tracing::info!("Initiating Shutdown...");
        self.system.announce_shutdown();
        self.accept_gate.close();
        let saved = join_all(self.frontends.iter().map(|frontend| frontend.save()));
        let _ = tokio::time::timeout(STOP_TIMEOUT, saved).await;
        if let Some(jetstream) = &self.jetstream {
            // A group that takes too long recovers from its log at the next start.
            let _ = tokio::time::timeout(STOP_TIMEOUT, jetstream.transfer_all_leadership()).await;
            jetstream.forwarder().drain().await;
            // Done while their clients are still reachable.
            jetstream.stop_consumers();
        }
        if let Some(proxy) = &self.proxy {
            proxy.forwarder().drain().await;
        }
        self.stop.stop();
        let streams = async {
            if let Some(jetstream) = &self.jetstream {
                jetstream.links().close().await;
                let _ = tokio::time::timeout(STOP_TIMEOUT, jetstream.shutdown()).await;
            }
        };
        // Streams close while clients drain their pending output.
        tokio::join!(join_all(self.frontends.iter().map(|frontend| frontend.stop(STOP_TIMEOUT))), streams);
        self.peers.stop();
        self.tasks.stop();
    }
}

/// The id in the store, generated at the first start. A node without a store gets a new id at every start.
fn node_id(storage: Option<&Storage>, config: &Config) -> Result<NodeId, StartError> {
    let drawn = NodeId(Rng::new().draw() | 1);
    let Some(storage) = storage else { return Ok(drawn) };
    match storage.node_row(NODE_ID_ROW)? {
        Some(row) => {
            let bytes: [u8; 8] = row.as_slice().try_into().map_err(|_| {
                let dir = config.jetstream.as_ref().map(|js| js.data_dir().display().to_string());
                StartError::NodeId(dir.unwrap_or_default())
            })?;
            Ok(NodeId(u64::from_be_bytes(bytes)))
        }
        None => {
            storage.put_node_row(NODE_ID_ROW, &drawn.0.to_be_bytes())?;
            Ok(drawn)
        }
    }
}

fn routes(config: &Config) -> Vec<String> {
    config.cluster.iter().flat_map(|cluster| &cluster.routes).map(ToString::to_string).collect()
}

/// The cluster address advertised to other nodes.
fn advertised(config: &Config, addresses: &Addresses) -> String {
    let Some(listen) = &addresses.cluster else { return String::new() };
    match config.cluster.as_ref().and_then(|cluster| cluster.advertise.as_deref()) {
        Some(advertise) => settings::host_and_port(advertise, listen.port).to_string(),
        None => listen.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use levee_config::Listen;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_in_lame_duck_mode_is_not_advertised() {
        let local = || Listen { host: "127.0.0.1".to_owned(), port: 0 };
        let cluster = levee_config::Cluster {
            name: None,
            listen: local(),
            routes: Vec::new(),
            authorization: None,
            auth_timeout: Duration::from_secs(2),
            advertise: None,
            no_advertise: false,
            tls: None,
        };
        let config = Config {
            listen: local(),
            cluster: Some(cluster),
            lame_duck_duration: Duration::ZERO,
            lame_duck_grace_period: Duration::ZERO,
            ..Config::default()
        };
        let node = Node::start(config).await.unwrap();
        assert_eq!(node.peers.client_urls().0, [node.addresses().client.to_string()]);

        node.lame_duck().await;

        assert!(node.peers.client_urls().0.is_empty());
        node.stop().await;
    }
}
