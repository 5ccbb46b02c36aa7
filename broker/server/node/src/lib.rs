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
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod accounts;
mod certificates;
mod cluster_port;
mod error;
pub mod jetstream;
mod links;
mod listeners;
mod passed_over;
mod protocols;
mod reload;
mod start;
mod store;
mod volume;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::{BoxFuture, join_all};
use levee_cluster::{Peers, RouteTls};
use levee_config::{ActiveConfig, Addresses, Config, Listen};
use levee_frontend::listener::AcceptGate;
use levee_frontend::nats::Sessions;
use levee_frontend::settings;
use levee_jetstream::JetStream;
pub use levee_jetstream::health::check_accounts;
use levee_jetstream::proxy::Proxy;
use levee_meta::identity::NODE_ID_ROW;
use levee_monitor::Monitor;
use levee_monitor::configuration::ConfigurationProblems;
use levee_monitor::system::System;
use levee_protocol::ids::NodeId;
use levee_replica::consumer::pulls::Pulls;
use levee_runtime::rng::Rng;
use levee_runtime::tasks;
use levee_storage::Storage;
use levee_upkeep::membership::Leaving;

use self::accounts::AccountUpdates;
use self::certificates::Certificates;
pub use self::error::StartError;
pub use self::passed_over::passed_over_store;
pub use self::protocols::Protocols;
use self::protocols::{BoundProtocols, Frontends};
pub use self::reload::Reload;

/// How long a stopping node waits, after transferring leadership, for work in flight: its groups' entries,
/// and messages to slow clients.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client that is slow to close delays the pull requests of the others.
const CLOSE_GRACE: Duration = Duration::from_millis(250);

/// Builds the web console's routes, which the monitoring port serves below `http_base_path`. It is called on a node without
/// that port too, so that the node reports to the consoles of its peers.
pub type ConsoleFactory = fn(Arc<Monitor>) -> axum::Router;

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
    protocols: BoundProtocols,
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
    certificates: Certificates,
    configuration_problems: Arc<ConfigurationProblems>,
    route_tls: Option<Arc<RouteTls>>,
    frontends: Frontends,
    /// In operator mode.
    account_updates: Option<Arc<AccountUpdates>>,
    tasks: tasks::Scope,
}

impl Node {
    /// The addresses that the node listens on.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.addresses.clone()
    }

    /// The ports of its protocols, each with its [scheme](levee_extension::Protocol::scheme).
    #[must_use]
    pub fn protocol_addresses(&self) -> Vec<(&'static str, Listen)> {
        let urls = self
            .protocols
            .addresses
            .iter()
            .filter_map(|(key, listener, _)| self.protocols.url(key, listener));
        urls.map(|(scheme, address)| (scheme, address.clone())).collect()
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
    /// Those that pull from consumers stay until [`stop`](Self::stop), which waits for their acks.
    pub fn lame_duck(&self) -> BoxFuture<'_, ()> {
        // Boxed for the reason given at `start_with_protocols`.
        Box::pin(self.drain_clients())
    }

    async fn drain_clients(&self) {
        tracing::info!("Entering lame duck mode, stop accepting new clients");
        self.system.announce_lame_duck();
        if let Some(pulls) = self.pulls() {
            pulls.enter_lame_duck_mode();
        }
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
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        // Boxed for the reason given at `start_with_protocols`.
        Box::pin(self.stop_parts())
    }

    async fn stop_parts(&self) {
        tracing::info!("Initiating Shutdown...");
        self.system.announce_shutdown();
        self.accept_gate.close();
        let saved = join_all(self.frontends.iter().map(|frontend| frontend.save()));
        let _ = tokio::time::timeout(STOP_TIMEOUT, saved).await;
        if let Some(jetstream) = &self.jetstream {
            // A group that takes too long recovers from its log at the next start.
            let _ = tokio::time::timeout(STOP_TIMEOUT, jetstream.transfer_all_leadership()).await;
            jetstream.drain().await;
        }
        if let Some(proxy) = &self.proxy {
            proxy.drain().await;
        }
        self.stop.stop();
        let streams = async {
            if let Some(jetstream) = &self.jetstream {
                jetstream.server.links().close().await;
                let _ = tokio::time::timeout(STOP_TIMEOUT, jetstream.shutdown()).await;
            }
        };
        let clients = async {
            let mut closed = join_all(self.frontends.iter().map(|frontend| frontend.stop(STOP_TIMEOUT)));
            let are_closed = tokio::time::timeout(CLOSE_GRACE, &mut closed).await.is_ok();
            self.pass_pulls_and_acks_on().await;
            if !are_closed {
                closed.await;
                // The slow connections may have read more acks meanwhile.
                self.pass_pulls_and_acks_on().await;
            }
        };
        // Streams close while clients drain their pending output.
        tokio::join!(clients, streams);
        self.peers.stop();
        self.tasks.stop();
    }

    async fn pass_pulls_and_acks_on(&self) {
        let Some(pulls) = self.pulls() else { return };
        pulls.pass_all_on().await;
    }

    /// A node has either JetStream or a proxy for it.
    fn pulls(&self) -> Option<&Arc<Pulls>> {
        let own = self.jetstream.as_ref().map(|jetstream| jetstream.host.pulls());
        own.or_else(|| self.proxy.as_ref().map(|proxy| proxy.pulls()))
    }
}

/// The id in the store, generated at the first start. A node without a store gets a new id at every start.
fn node_id(storage: Option<&Storage>, config: &Config) -> Result<NodeId, StartError> {
    let Some(storage) = storage else { return new_node_id(None) };
    match storage.node_row(NODE_ID_ROW)? {
        Some(row) => {
            let bytes: [u8; 8] = row.as_slice().try_into().map_err(|_| {
                let dir = config.jetstream.as_ref().map(|js| js.data_dir().display().to_string());
                StartError::NodeId(dir.unwrap_or_default())
            })?;
            Ok(NodeId(u64::from_be_bytes(bytes)))
        }
        None => new_node_id(Some(storage)),
    }
}

fn new_node_id(storage: Option<&Storage>) -> Result<NodeId, StartError> {
    let drawn = NodeId(Rng::new().draw() | 1);
    if let Some(storage) = storage {
        storage.put_node_row(NODE_ID_ROW, &drawn.0.to_be_bytes())?;
    }
    Ok(drawn)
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
    use super::*;

    #[test]
    fn the_configuration_has_the_defaults_of_raft() {
        let levee = Config::default().levee;

        assert_eq!(levee.failure_timeout, levee_raft::Config::default().failure_timeout);
        assert_eq!(levee.catch_up_log_bytes, levee_raft::Config::default().keep_lagging_bytes);
        assert_eq!(levee.catch_up_log_age, levee_raft::Config::default().keep_lagging_for);
    }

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
        let node = Node::start_with_protocols(config, Protocols::default(), None).await.unwrap();
        assert_eq!(node.peers.client_urls().0, [node.addresses().client.to_string()]);

        node.lame_duck().await;

        assert!(node.peers.client_urls().0.is_empty());
        node.stop().await;
    }
}
