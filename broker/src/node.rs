//! Composition root: the one place that builds a node from its parts, in order, and stops it in the reverse.
//!
//! ```text
//!   store ─▶ router, peers ─▶ sessions ─▶ listeners open ─▶ "Server is ready"
//!     └────▶ bootstrap (creates, joins or finds its cluster) ─▶ meta group ─▶ stream groups
//! ```
//!
//! Clients are accepted before a cluster exists: core NATS needs none, and the JetStream API reports that it
//! is not available yet. If a cluster exists, they are accepted once the node has joined it and its streams
//! have leaders. [`clients`] has their authentication and the information advertised to them.

mod clients;
mod cluster_port;
mod links;
mod reload;
mod store;

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::StreamExt;
use futures::future::OptionFuture;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::{Groups, GrpcTransport, JoinMode};
use levee_storage::Storage;

pub use self::reload::Reload;
pub use self::store::unmigrated_streams;
use crate::account::Accounts;
use crate::auth::keyring::{self, Keyring};
use crate::cluster::{Credentials, PeerEvent, Peers, PeersConfig};
use crate::config::stream_limits::Limits;
use crate::config::{ActiveConfig, Addresses, Config, LEVEE_VERSION, Listen};
use crate::frontend;
use crate::frontend::encrypted::ClientTlsAcceptor;
use crate::frontend::listener::{AcceptGate, Handshake};
use crate::frontend::nats::Sessions;
use crate::frontend::websocket::Upgrades;
use crate::jetstream::meta::bootstrap::{Bootstrap, Membership, Origin};
use crate::jetstream::meta::membership::{self, Leaving};
use crate::jetstream::meta::{self, Meta, reconcile};
use crate::jetstream::mirror::orphans;
use crate::jetstream::proxy::Proxy;
use crate::jetstream::quota::{self, Quota};
use crate::jetstream::services::StreamServices;
use crate::jetstream::{Identity, JetStream, balance, readiness, replication, rpcs, upgrade};
use crate::monitor::{Monitor, http};
use crate::net::tcp;
use crate::router::{Router, peer_frames};
use crate::runtime::clock::Clock;
use crate::runtime::rng::Rng;
use crate::runtime::tasks;

const NODE_ID_ROW: &str = "node_id";
/// How long a stopping node waits, after transferring leadership, for work in flight: its groups' entries,
/// and messages to slow clients.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often leaders repeat their announcements, in case one was lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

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
    accept_gate: AcceptGate,
    stop: tasks::Stop,
    leaving: Arc<Leaving>,
    active_config: Arc<ArcSwap<ActiveConfig>>,
    upgrades: Option<Arc<Upgrades>>,
    tasks: tasks::Scope,
}

impl Node {
    /// Opens the store and the ports, and starts accepting clients.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        crate::monitor::prometheus::install();
        let config = Arc::new(config);
        let clock = Clock::system();
        let started = clock.now();
        let in_force = ActiveConfig { config: Arc::clone(&config), since: started };
        let in_force = Arc::new(ArcSwap::from_pointee(in_force));
        let verified = store::verify(&config).await?;
        let max_storage = config.jetstream.as_ref().map_or(0, crate::config::JetStream::max_storage_bytes);
        let server_id = nkeys::KeyPair::new_server().public_key();
        let name = config.server_name.clone().unwrap_or_else(|| server_id.clone());

        let keyring = config.tls.as_ref().map(Keyring::open).transpose().map_err(StartError::Tls)?;
        let of_websocket = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
        let websocket_keyring = of_websocket.map(Keyring::open).transpose().map_err(StartError::Tls)?;
        let route_tls = cluster_port::open_tls(&in_force)?;
        let listeners = Listeners::open(&config)?;
        let site_transport = links::open(&config)?;
        let addresses = listeners.addresses(&config);
        // Last, because it writes: a start that is refused above leaves the store unchanged.
        let storage = store::open(verified).await?;
        let node = node_id(storage.as_deref(), &config)?;

        let router = Router::new();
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
                client_urls: clients::client_urls(&config, &addresses),
                jetstream: storage.is_some(),
            },
        );
        peers.set_server_id(&server_id);
        peers.set_websocket_urls(clients::websocket_urls(&config, &addresses));
        if let Some(cluster) = &config.cluster {
            peers.set_credentials(Credentials::new(cluster.authorization.as_ref(), &cluster.routes));
        }
        let sessions = Sessions::new(
            Arc::clone(&router),
            clock.clone(),
            clients::session_limits(&config),
            clients::auth(&config, config.tls.as_ref(), |types| types.standard),
            clients::server_info(
                &config,
                &addresses,
                &server_id,
                &name,
                cluster_name.as_deref(),
                storage.is_some(),
            ),
        );

        let leaving = Arc::new(Leaving::default());
        let tasks = tasks::Scope::default();
        tasks.spawn("metrics", crate::monitor::prometheus::run_upkeep());
        let stop = tasks::Stop::new();
        let memory = storage.as_ref().map(|storage| Arc::clone(storage.buffer_pool())).unwrap_or_default();
        let addresses_of_peers = Arc::<Peers>::clone(&peers);
        let transport =
            GrpcTransport::new(node, peer_frames::FORMAT, String::new(), addresses_of_peers, memory);
        if let Some(listener) = listeners.cluster {
            cluster_port::serve(listener, route_tls, &in_force, &peers, &transport, &tasks);
        }

        let jetstream = match storage {
            Some(storage) => Some(
                start_jetstream(
                    &config,
                    &clock,
                    storage,
                    &router,
                    &peers,
                    identity(&config, &addresses, node, &server_id, &name, cluster_name.as_deref()),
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
        peers.start();
        tasks.spawn("connect urls", frontend::gossip_connect_urls(Arc::clone(&peers), Arc::clone(&sessions)));

        let connected = frontend::gossip_connected(Arc::clone(&peers), Arc::clone(&sessions));
        tasks.spawn("connected clients", connected);

        for keyring in keyring.iter().chain(&websocket_keyring) {
            tasks.spawn("certificates", Arc::clone(keyring).watch_files(keyring::POLL_INTERVAL));
        }
        let door = AcceptGate::default();
        if let Some(listener) = listeners.monitoring {
            let monitor = Monitor {
                id: server_id.clone(),
                name: name.clone(),
                active_config: Arc::clone(&in_force),
                addresses: addresses.clone(),
                keyring: keyring.clone(),
                websocket_keyring: websocket_keyring.clone(),
                max_storage,
                accept_gate: door.clone(),
                started,
                clock: clock.clone(),
                sessions: Arc::clone(&sessions),
                peers: Arc::clone(&peers),
                jetstream: jetstream.clone(),
            };
            let (stopped, keyring) = (stop.clone(), keyring.clone().filter(|_| config.https.is_some()));
            tasks.spawn("monitoring", async move {
                let until = async move { stopped.stopped().await };
                if let Err(error) = http::serve(listener, keyring, Arc::new(monitor), until).await {
                    tracing::error!("monitoring stopped: {error}");
                }
            });
        }
        announce(&config, max_storage, &addresses, &server_id, &name);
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
        let encrypted = keyring.map(|keyring| ClientTlsAcceptor::new(keyring, config.allow_non_tls));
        let manner = encrypted.map_or(Handshake::Plain, Handshake::Encrypted);
        tasks.spawn(
            "client port",
            door.clone().accept_clients(listeners.client, manner, Arc::clone(&sessions)),
        );
        let (mut upgrades, entrance) =
            (None, clients::websocket_listener_config(&config, &addresses, &sessions));
        if let (Some(listener), Some(websocket), Some(entrance)) =
            (listeners.websocket, &config.websocket, entrance)
        {
            let encrypted = websocket_keyring.map(|keyring| ClientTlsAcceptor::new(keyring, false));
            let upgrades = upgrades.insert(Upgrades::new(websocket, entrance, encrypted, door.clone()));
            let manner = Handshake::WebSocket(Arc::clone(upgrades));
            tasks.spawn(
                "WebSocket port",
                door.clone().accept_clients(listener, manner, Arc::clone(&sessions)),
            );
        }
        tracing::info!("Server is ready");

        Ok(Self {
            addresses,
            sessions,
            peers,
            jetstream,
            proxy,
            accept_gate: door,
            stop,
            leaving,
            active_config: in_force,
            upgrades,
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
        self.accept_gate.close();
        // Other nodes stop advertising it to their clients.
        self.peers.set_client_urls(Vec::new());
        self.peers.set_websocket_urls(Vec::new());
        if let Some(jetstream) = &self.jetstream {
            jetstream.transfer_all_leadership().await;
        }
        let config = Arc::clone(&self.active_config.load().config);
        let grace = config.lame_duck_grace_period;
        self.sessions.lame_duck(grace, config.lame_duck_duration.saturating_sub(grace)).await;
    }

    /// Transfers leadership, closes clients, and checkpoints in-memory state.
    pub async fn stop(&self) {
        tracing::info!("Initiating Shutdown...");
        self.accept_gate.close();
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
        tokio::join!(self.sessions.shutdown(STOP_TIMEOUT), streams);
        self.peers.stop();
        self.tasks.stop();
    }
}

/// The open ports.
struct Listeners {
    client: tcp::TcpListener,
    websocket: Option<tcp::TcpListener>,
    cluster: Option<tcp::TcpListener>,
    monitoring: Option<tcp::TcpListener>,
}

impl Listeners {
    fn open(config: &Config) -> Result<Self, StartError> {
        let websocket = config.websocket.as_ref().map(|websocket| &websocket.listen);
        let cluster = config.cluster.as_ref().map(|cluster| &cluster.listen);
        let monitoring = config.http.as_ref().or(config.https.as_ref());
        Ok(Self {
            client: listen(&config.listen, "clients")?,
            websocket: websocket.map(|at| listen(at, "clients by WebSocket")).transpose()?,
            cluster: cluster.map(|at| listen(at, "other servers")).transpose()?,
            monitoring: monitoring.map(|at| listen(at, "monitoring")).transpose()?,
        })
    }

    /// The configured addresses with the ports actually bound.
    fn addresses(&self, config: &Config) -> Addresses {
        let got = |at: &Listen, listener: &tcp::TcpListener| {
            let port = listener.local_addr().map_or(at.port, |address| address.port());
            Listen { host: at.host.clone(), port }
        };
        let monitoring = |at: &Option<Listen>| Some(got(at.as_ref()?, self.monitoring.as_ref()?));
        let websocket = |is_encrypted| {
            let websocket = config.websocket.as_ref().filter(|port| port.tls.is_some() == is_encrypted)?;
            Some(got(&websocket.listen, self.websocket.as_ref()?))
        };
        let cluster = config.cluster.as_ref().zip(self.cluster.as_ref());
        Addresses {
            client: got(&config.listen, &self.client),
            http: monitoring(&config.http),
            https: monitoring(&config.https),
            ws: websocket(false),
            wss: websocket(true),
            cluster: cluster.map(|(cluster, listener)| got(&cluster.listen, listener)),
        }
    }
}

/// This node's identity for JetStream.
fn identity(
    config: &Config,
    addresses: &Addresses,
    node: NodeId,
    server_id: &str,
    name: &str,
    cluster: Option<&str>,
) -> Identity {
    let jetstream = config.jetstream.as_ref();
    Identity {
        node,
        name: name.to_owned(),
        server_id: server_id.to_owned(),
        cluster: cluster.unwrap_or_default().to_owned(),
        domain: jetstream.and_then(|js| js.domain.clone()).unwrap_or_default(),
        cluster_address: advertised(config, addresses),
        limits: jetstream.map(|js| js.limits).unwrap_or_default(),
        tags: config.server_tags.clone(),
        unique_tag: jetstream.and_then(|js| js.unique_tag.clone()).unwrap_or_default(),
    }
}

#[expect(clippy::too_many_arguments, reason = "called once; these are the parts that exist at that point")]
async fn start_jetstream(
    config: &Arc<Config>,
    clock: &Clock,
    storage: Arc<Storage>,
    router: &Arc<Router>,
    peers: &Arc<Peers>,
    identity: Identity,
    transport: &Arc<GrpcTransport>,
    tasks: &tasks::Scope,
    stop: &tasks::Stop,
    leaving: &Arc<Leaving>,
) -> Result<Arc<JetStream>, StartError> {
    let failed = stop.clone();
    storage.on_failure(Box::new(move |reason| {
        tracing::error!("the store failed and this server stops: {reason}");
        failed.stop();
    }));
    let bootstrap = Bootstrap::open(identity.node, identity.name.clone(), Arc::clone(&storage))?;
    let meta = Meta::load(&storage)?;
    let accounts = Accounts::of(config);
    let quota = quota(config, &accounts);
    let jetstream = JetStream::new(
        identity,
        clock.clone(),
        Arc::clone(&storage),
        Arc::clone(router),
        Arc::clone(peers),
        meta,
        Arc::clone(&bootstrap),
        accounts,
        quota,
        Limits::of(config),
    );
    router.attach_services(StreamServices::new(Arc::clone(&jetstream)));
    rpcs::register(&jetstream, &bootstrap);
    replication::start(&jetstream);
    membership::register_leave_rpc(&jetstream, leaving, stop);
    membership::log_join_refusals(peers, jetstream.identity().name.clone());
    jetstream.nodes().advertise_membership();
    tasks.spawn("feature level", upgrade::follow_level(Arc::clone(&jetstream)));
    tasks.spawn("follow peer events", follow_peers(Arc::clone(&jetstream)));
    if config.cluster.is_some() {
        jetstream.balancer().configure(config);
        tasks.spawn("leader placement", balance::run(Arc::clone(&jetstream)));
        tasks.spawn("discover members", membership::dial_members(Arc::clone(&jetstream)));
    }
    if config.cluster.is_none() && matches!(bootstrap.membership(), Membership::Fresh) {
        bootstrap.bootstrap_alone(generate_uid())?;
    }
    let (config, transport) = (Arc::clone(config), Arc::clone(transport));
    let joining = join(Arc::clone(&jetstream), bootstrap, config, transport, storage);
    tasks.spawn("JetStream", {
        let stop = stop.clone();
        async move {
            if let Err(error) = joining.await {
                tracing::error!("{error}");
                stop.stop();
            }
        }
    });
    Ok(jetstream)
}

/// Finds the node's cluster, then opens the meta group and runs the tasks that depend on it.
async fn join(
    jetstream: Arc<JetStream>,
    bootstrap: Arc<Bootstrap>,
    config: Arc<Config>,
    transport: Arc<GrpcTransport>,
    storage: Arc<Storage>,
) -> Result<(), StartError> {
    let port = config.cluster.as_ref().map_or(0, |cluster| cluster.listen.port);
    let membership = bootstrap.wait_for_membership(jetstream.peers(), port, &generate_uid).await?;
    let Membership::Member { uid, origin } = membership else {
        unreachable!("belonging to a cluster is being a member")
    };
    jetstream.nodes().advertise_membership();
    transport.set_cluster_uid(uid.clone());
    let groups = Groups::new(jetstream.node(), storage, transport, levee_raft::Config::default());
    jetstream.attach_groups(Arc::clone(&groups));

    let birth = match origin {
        Origin::Founded { founders } => JoinMode::Bootstrap(founders),
        Origin::Promised => JoinMode::Promised,
        Origin::Invited => JoinMode::Joining,
    };
    let machine = meta::machine::Machine::new(Arc::clone(jetstream.meta()));
    let group = groups.open(GroupId::META, levee_storage::Sync::Always, Box::new(machine), birth).await?;
    jetstream.meta().attach(group);
    tasks::spawn("meta membership", membership::run(Arc::clone(&jetstream), uid));
    tasks::spawn("limits of the streams", quota::watch(Arc::clone(&jetstream)));
    tasks::spawn("remove orphaned consumers", orphans::run(Arc::downgrade(&jetstream)));
    tasks::spawn("reconcile streams", reconcile::run(Arc::clone(&jetstream)));
    loop {
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        jetstream.announce_all();
    }
}

async fn follow_peers(jetstream: Arc<JetStream>) {
    let mut events = tokio_stream::wrappers::BroadcastStream::new(jetstream.peers().events());
    while let Some(event) = events.next().await {
        match event {
            Ok(PeerEvent::Up(node)) => jetstream.on_peer_up(node),
            Ok(PeerEvent::Down(node)) => jetstream.on_peer_down(node),
            Ok(PeerEvent::Changed(_) | PeerEvent::Refused { .. }) => {}
            // Announcements are repeated, and sends to a lost peer fail.
            Err(_) => {}
        }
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

/// Without `max_file` the limit is the disk; without `max_mem` it is most of the memory.
fn quota(config: &Config, accounts: &Accounts) -> Quota {
    let jetstream = config.jetstream.as_ref();
    Quota::new(
        jetstream.and_then(|jetstream| jetstream.max_storage),
        jetstream.map(crate::config::JetStream::max_memory_bytes),
        accounts.with_streams(),
    )
}

fn generate_uid() -> String {
    let mut chance = Rng::new();
    format!("{:016x}{:016x}", chance.draw(), chance.draw())
}

fn listen(at: &Listen, purpose: &'static str) -> Result<tcp::TcpListener, StartError> {
    tcp::listen(resolve(at, purpose)?).map_err(|error| refused(at, purpose, &error))
}

fn resolve(listen: &Listen, purpose: &'static str) -> Result<SocketAddr, StartError> {
    let found = listen.to_string().to_socket_addrs().map_err(|error| refused(listen, purpose, &error))?;
    preferred(found).ok_or_else(|| StartError::Listen {
        address: listen.to_string(),
        purpose,
        reason: "the host has no address".to_owned(),
    })
}

/// Which of a name's addresses to listen on: the first IPv4 one, or else the first, as nats-server does.
fn preferred(found: impl IntoIterator<Item = SocketAddr>) -> Option<SocketAddr> {
    found.into_iter().min_by_key(SocketAddr::is_ipv6)
}

fn refused(listen: &Listen, purpose: &'static str, error: &std::io::Error) -> StartError {
    StartError::Listen { address: listen.to_string(), purpose, reason: error.to_string() }
}

fn routes(config: &Config) -> Vec<String> {
    config.cluster.iter().flat_map(|cluster| &cluster.routes).map(ToString::to_string).collect()
}

/// The cluster address advertised to other nodes.
fn advertised(config: &Config, addresses: &Addresses) -> String {
    let Some(listen) = &addresses.cluster else { return String::new() };
    match config.cluster.as_ref().and_then(|cluster| cluster.advertise.as_deref()) {
        Some(advertise) => host_and_port(advertise, listen.port).to_string(),
        None => listen.to_string(),
    }
}

/// `host`, `host:port` or `[v6]:port`. An IPv6 address without a port needs no brackets.
fn host_and_port(text: &str, default_port: u16) -> Listen {
    let parts = text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err());
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.unwrap_or((text, default_port));
    Listen { host: host.trim_matches(['[', ']']).to_owned(), port }
}

fn announce(config: &Config, max_storage: u64, addresses: &Addresses, server_id: &str, name: &str) {
    tracing::info!("  Name:     {name}");
    tracing::info!("  ID:       {server_id}");
    if let Some(jetstream) = &config.jetstream {
        tracing::info!("Starting JetStream");
        tracing::info!("  Max Memory:      {} bytes", jetstream.max_memory_bytes());
        tracing::info!("  Max Storage:     {max_storage} bytes");
        tracing::info!("  Store Directory: {:?}", jetstream.data_dir());
        tracing::info!("  API Level:       {}", levee_protocol::api::level::API_LEVEL);
    }
    for (scheme, listen) in [("http", &addresses.http), ("https", &addresses.https)] {
        if let Some(listen) = listen {
            tracing::info!("Starting {scheme} monitor on {listen}");
        }
    }
    tracing::info!("Listening for client connections on {}", addresses.client);
    if config.tls.is_some() {
        let how = if config.allow_non_tls { "available" } else { "required" };
        tracing::info!("TLS {how} for client connections");
    }
    for (scheme, listen) in [("ws", &addresses.ws), ("wss", &addresses.wss)] {
        if let Some(listen) = listen {
            tracing::info!("Listening for websocket clients on {scheme}://{listen}");
        }
    }
    if let Some(cluster) = &addresses.cluster {
        tracing::info!("Listening for route connections on {cluster}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_listened_on_at_its_first_ipv4_address() {
        let [v6, v4, other] = ["[::1]:4222", "127.0.0.1:4222", "127.0.0.2:4222"]
            .map(|text| text.parse::<SocketAddr>().unwrap());

        assert_eq!(preferred([v6, v4, other]), Some(v4));
        assert_eq!(preferred([v6]), Some(v6));
    }

    #[test]
    fn an_ipv6_address_is_advertised_with_the_port_of_the_listener_unless_it_has_one() {
        let check = |text: &str, told: &str| assert_eq!(host_and_port(text, 4222).to_string(), told);

        check("[2001:db8::1]:80", "[2001:db8::1]:80");
        check("[2001:db8::1]", "[2001:db8::1]:4222");
        check("2001:db8::1", "[2001:db8::1]:4222");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_in_lame_duck_mode_is_not_advertised() {
        let local = || Listen { host: "127.0.0.1".to_owned(), port: 0 };
        let cluster = crate::config::Cluster {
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
