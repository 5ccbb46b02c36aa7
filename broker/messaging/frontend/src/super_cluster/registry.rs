//! The clusters that a node knows, and its connections with them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use levee_auth::keyring::Keyring;
use levee_cluster::Peers;
use levee_config::account::Accounts;
use levee_config::super_cluster::{CLUSTERS_MAX, ClusterGatewayConfig, RemoteCluster, is_cluster_name};
use levee_config::{Config, Listen};
use levee_router::closing::CloseReason;
use levee_router::leaf::rules::FrontendSubjects;
use levee_router::super_cluster::LocalCluster;
use levee_router::super_cluster::replies::{NameHash, name_hash};
use levee_runtime::net::tcp;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::dial;
use super::documents::Info;
use super::handle::Handle;
use super::settings::Settings;
use super::views::ClusterGatewayTotals;
use crate::encrypted::ClientTlsAcceptor;
use crate::listener::AcceptGate;
use crate::nats::Sessions;
use crate::server_link;
use crate::settings::host_and_port;

/// The most discovered addresses of one cluster.
const ADDRESSES_MAX: usize = 256;

/// The cluster gateway of a node.
pub struct ClusterGateway {
    pub(super) sessions: Arc<Sessions>,
    pub(super) peers: Arc<Peers>,
    pub(super) gate: AcceptGate,
    pub(super) settings: watch::Sender<Arc<Settings>>,
    pub(super) local: Arc<LocalCluster>,
    pub(super) hash: NameHash,
    pub(super) listen: Listen,
    /// This server's address, as it is advertised.
    pub(super) advertised: Listen,
    pub(super) tls: Option<(Arc<Keyring>, Arc<ClientTlsAcceptor>)>,
    pub(super) state: Mutex<State>,
}

/// The parts of a node that its cluster gateway uses.
pub struct ClusterGatewayParts<'a> {
    /// The bound address of the port.
    pub listen: Listen,
    /// The certificates of the port.
    pub keyring: Option<Arc<Keyring>>,
    /// The subjects of the node's frontends.
    pub subjects: FrontendSubjects,
    /// The node's clients, with its router.
    pub sessions: &'a Arc<Sessions>,
    /// The other servers of its cluster.
    pub peers: &'a Arc<Peers>,
    /// Whether it accepts connections.
    pub gate: &'a AcceptGate,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) clusters: BTreeMap<String, Cluster>,
    /// The gateway ports of this cluster, as they are advertised.
    pub(super) urls: Vec<String>,
    /// The servers of this cluster that have no gateway.
    pub(super) servers_without: Vec<String>,
    /// Of the connections that have ended.
    pub(super) closed: ClusterGatewayTotals,
    is_stopped: bool,
}

/// Another cluster.
pub(super) struct Cluster {
    hash: NameHash,
    /// Its entry in the configuration, if it has one.
    pub(super) config: Option<RemoteCluster>,
    /// The addresses that it or other servers have reported.
    pub(super) discovered: Vec<Listen>,
    /// When a server last reported a connection to it.
    pub(super) reported: Instant,
    /// Why the last outbound connection failed or ended.
    pub(super) failure: String,
    pub(super) outbound: Option<Arc<Handle>>,
    pub(super) inbound: BTreeMap<u64, Arc<Handle>>,
    /// Of its connections that have ended.
    pub(super) closed: ClusterGatewayTotals,
    /// Ends the dialer's pause.
    pub(super) is_back: Arc<Notify>,
    /// Dropping it closes the outbound connection.
    dialer: tasks::Scope,
}

impl ClusterGateway {
    /// Starts without connections.
    pub fn new(gateway: &ClusterGatewayConfig, config: &Config, parts: ClusterGatewayParts<'_>) -> Arc<Self> {
        let ClusterGatewayParts { listen, keyring, subjects, sessions, peers, gate } = parts;
        let advertised = advertised(gateway, &listen);
        let this = Arc::new(Self {
            sessions: Arc::clone(sessions),
            peers: Arc::clone(peers),
            gate: gate.clone(),
            settings: watch::Sender::new(Arc::new(Settings::new(gateway, config, sessions))),
            local: LocalCluster::new(
                &gateway.name,
                &sessions.info().server_id,
                config.system_account(),
                Arc::new(subjects),
            ),
            hash: name_hash(&gateway.name),
            tls: keyring.map(|keyring| (Arc::clone(&keyring), ClientTlsAcceptor::new(keyring, false))),
            state: Mutex::new(State { urls: vec![advertised.to_string()], ..State::default() }),
            listen,
            advertised,
        });
        this.create_tables(config);
        this
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.borrow())
    }

    /// Applies a reload. Inbound connections notice it, and authenticate again.
    pub(super) fn configure(self: &Arc<Self>, config: &Config) {
        let Some(gateway) = &config.cluster_gateway else { return };
        self.create_tables(config);
        // In operator mode, every change of an account is a reload.
        self.settings.send_replace(Arc::new(Settings::new(gateway, config, &self.sessions)));
        self.dial_configured();
    }

    /// Interest is announced for the accounts that have a table, and an account with streams may have no client here.
    fn create_tables(&self, config: &Config) {
        for account in Accounts::of(config).names() {
            drop(self.sessions.router().account(account));
        }
    }

    /// Starts and stops dialers to match the settings. A cluster whose entry has changed is dialed anew.
    pub(super) fn dial_configured(self: &Arc<Self>) {
        let (settings, mut state) = (self.settings(), self.state.lock());
        state.clusters.retain(|name, cluster| {
            let config = settings.config.remote(name);
            let is_kept = settings.admits(name)
                && (config.is_some() || cluster.config.is_none() || !cluster.inbound.is_empty());
            if is_kept && cluster.config.as_ref() != config {
                cluster.config = config.cloned();
                cluster.dialer = self.dialer(name);
            }
            is_kept
        });
        for remote in settings.config.remotes() {
            self.cluster(&mut state, &remote.name, Some(remote));
        }
    }

    /// Adds the addresses that a server has reported for a cluster, and dials that if it is new. False if it is not allowed.
    pub(super) fn discover(self: &Arc<Self>, name: &str, urls: &[String]) -> bool {
        let settings = self.settings();
        if name == settings.config.name || !is_cluster_name(name) || !settings.admits(name) {
            return false;
        }
        let mut state = self.state.lock();
        let Some(cluster) = self.cluster(&mut state, name, settings.config.remote(name)) else {
            return false;
        };
        cluster.reported = clock::monotonic();
        for address in addresses(urls) {
            if !cluster.discovered.contains(&address) {
                // The oldest address is the most likely to be gone.
                cluster.discovered.truncate(ADDRESSES_MAX - 1);
                cluster.discovered.insert(0, address);
            }
        }
        true
    }

    /// Replaces the discovered addresses of a cluster with those that one of its own servers lists.
    pub(super) fn set_addresses(&self, name: &str, urls: &[String]) {
        if let Some(cluster) = self.state.lock().clusters.get_mut(name).filter(|_| !urls.is_empty()) {
            cluster.discovered = addresses(urls).collect();
        }
    }

    /// The entry of a cluster, which gets a dialer if it is new. `None` if there are too many, or the node is stopping.
    fn cluster<'a>(
        self: &Arc<Self>,
        state: &'a mut State,
        name: &str,
        config: Option<&RemoteCluster>,
    ) -> Option<&'a mut Cluster> {
        let has_capacity = !state.is_stopped && (config.is_some() || state.clusters.len() < CLUSTERS_MAX);
        if has_capacity && !state.clusters.contains_key(name) {
            let cluster = Cluster {
                hash: name_hash(name),
                config: config.cloned(),
                discovered: Vec::new(),
                reported: clock::monotonic(),
                failure: "it is connecting".to_owned(),
                outbound: None,
                inbound: BTreeMap::new(),
                closed: ClusterGatewayTotals::default(),
                is_back: Arc::default(),
                dialer: self.dialer(name),
            };
            state.clusters.insert(name.to_owned(), cluster);
        }
        state.clusters.get_mut(name)
    }

    fn dialer(self: &Arc<Self>, name: &str) -> tasks::Scope {
        let task = tasks::Scope::default();
        task.spawn("dial a cluster", dial::run(Arc::clone(self), name.to_owned()));
        task
    }

    /// False if its cluster is not known.
    pub(super) fn register(&self, connection: &Arc<Handle>) -> bool {
        let mut state = self.state.lock();
        let Some(cluster) = state.clusters.get_mut(&connection.other.gateway) else { return false };
        if connection.interest.is_some() {
            // The connection of a replaced dialer may still be open, and messages must not cross on both.
            if let Some(former) = cluster.outbound.replace(Arc::clone(connection)) {
                server_link::close(&former.subscriber.outbound, CloseReason::ClientClosed, "");
            }
        } else {
            cluster.inbound.insert(connection.id(), Arc::clone(connection));
            if cluster.outbound.is_none() {
                cluster.is_back.notify_one();
            }
        }
        true
    }

    pub(super) fn unregister(&self, connection: &Handle) {
        let mut state = self.state.lock();
        state.closed.add(connection);
        if let Some(cluster) = state.clusters.get_mut(&connection.other.gateway) {
            cluster.closed.add(connection);
            cluster.inbound.remove(&connection.id());
            cluster.outbound.take_if(|outbound| outbound.id() == connection.id());
        }
    }

    /// The outbound connection to the cluster whose name has this hash.
    pub(super) fn outbound_to(&self, hash: &[u8]) -> Option<Arc<Handle>> {
        self.state.lock().clusters.values().find(|cluster| cluster.hash == hash)?.outbound.clone()
    }

    /// The open inbound connections.
    pub(super) fn inbound(&self) -> Vec<Arc<Handle>> {
        self.state.lock().clusters.values().flat_map(|cluster| cluster.inbound.values()).cloned().collect()
    }

    /// Stops dialing, and closes all connections. Returns them.
    pub(super) fn close_all(&self, reason: CloseReason) -> Vec<Arc<Handle>> {
        let mut state = self.state.lock();
        state.is_stopped = true;
        let open: Vec<_> = state.clusters.values().flat_map(Cluster::connections).cloned().collect();
        open.iter().for_each(|connection| server_link::close(&connection.subscriber.outbound, reason, ""));
        state.clusters.clear();
        open
    }

    /// This server's INFO.
    pub(super) fn info(&self) -> Info {
        let (server, settings) = (self.sessions.info(), self.settings());
        Info {
            server_id: server.server_id,
            server_name: server.server_name,
            version: server.version,
            levee: server.levee,
            host: self.advertised.host.clone(),
            port: self.advertised.port,
            headers: true,
            auth_required: settings.config.authorization.is_some(),
            tls_required: self.tls.is_some(),
            tls_verify: self.tls.is_some(),
            max_payload: server.max_payload,
            gateway: settings.config.name.clone(),
            gateway_url: self.advertised.to_string(),
            gateway_urls: self.state.lock().urls.clone(),
            gateway_cmd: 0,
            gateway_nrp: true,
            gateway_iom: true,
        }
    }

    /// The clusters to which this node has a connection, with their addresses. Those that are gone are not passed on.
    pub(super) fn reachable_clusters(&self) -> BTreeMap<String, Vec<String>> {
        let state = self.state.lock();
        let connected = state.clusters.iter().filter(|(_, cluster)| cluster.outbound.is_some());
        let urls = |cluster: &Cluster| cluster.addresses().iter().map(ToString::to_string).collect();
        connected.map(|(name, cluster)| (name.clone(), urls(cluster))).collect()
    }
}

impl Cluster {
    /// Its configured addresses, and then the discovered ones.
    pub(super) fn addresses(&self) -> Vec<Listen> {
        let configured: Vec<_> =
            self.config.iter().flat_map(|config| &config.urls).map(|url| url.address.clone()).collect();
        let discovered = self.discovered.iter().filter(|address| !configured.contains(address));
        configured.iter().chain(discovered).cloned().collect()
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = &Arc<Handle>> {
        self.outbound.iter().chain(self.inbound.values())
    }
}

/// The valid ones among the first reported addresses.
fn addresses(urls: &[String]) -> impl Iterator<Item = Listen> {
    let addresses = urls.iter().take(ADDRESSES_MAX).map(|url| host_and_port(url, 0));
    addresses.filter(|address| address.port != 0 && ServerName::try_from(address.host.as_str()).is_ok())
}

/// For a wildcard listener, that is the machine's first address, as on nats-server.
fn advertised(gateway: &ClusterGatewayConfig, listen: &Listen) -> Listen {
    if let Some(advertise) = &gateway.advertise {
        return host_and_port(advertise, listen.port);
    }
    let is_wildcard = listen.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    let first = is_wildcard.then(tcp::local_addresses).and_then(|all| all.first().map(ToString::to_string));
    Listen { host: first.unwrap_or_else(|| listen.host.clone()), port: listen.port }
}
