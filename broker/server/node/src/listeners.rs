//! The node's ports, which are opened before its store.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use arc_swap::ArcSwap;
use levee_auth::keyring::Keyring;
use levee_cluster::RouteTls;
use levee_cluster::site::Transport;
use levee_config::tls::Tls;
use levee_config::{ActiveConfig, Addresses, Config, Listen};
use levee_frontend::listener::Port;
use levee_monitor::Monitor;
use levee_runtime::net::tcp;

use super::certificates::{Certificates, TlsBlock};
use super::protocols::BoundProtocols;
use super::{StartError, cluster_port, links};

/// The open ports.
pub(super) struct Listeners {
    pub(super) clients: ClientPorts,
    pub(super) cluster: Option<ClusterPort>,
    pub(super) monitoring: Option<tcp::TcpListener>,
    pub(super) sites: Option<Transport>,
    pub(super) certificates: Certificates,
}

/// The ports that frontends serve.
pub(super) struct ClientPorts {
    pub(super) nats: Port,
    pub(super) websocket: Option<Port>,
    pub(super) leafnodes: Option<tcp::TcpListener>,
    pub(super) cluster_gateway: Option<Port>,
    /// By the key of their block and the name of their listener, which is empty for the first.
    pub(super) protocols: BTreeMap<&'static str, BTreeMap<String, Port>>,
}

pub(super) struct ClusterPort {
    pub(super) listener: tcp::TcpListener,
    pub(super) tls: Option<Arc<RouteTls>>,
}

impl Listeners {
    pub(super) fn open(active_config: &Arc<ArcSwap<ActiveConfig>>) -> Result<Self, StartError> {
        let config = Arc::clone(&active_config.load().config);
        let clients = ClientPorts::open(&config)?;
        let tls = cluster_port::open_tls(active_config)?;
        let cluster = config.cluster.as_ref().map(|cluster| listen(&cluster.listen, "other servers"));
        let monitoring = config.http.as_ref().or(config.https.as_ref());
        let mut certificates = clients.certificates(&config);
        certificates.add(TlsBlock::Cluster, tls.as_deref().map(RouteTls::keyring));
        Ok(Self {
            clients,
            cluster: cluster.transpose()?.map(|listener| ClusterPort { listener, tls }),
            monitoring: monitoring.map(|at| listen(at, "monitoring")).transpose()?,
            sites: links::open(&config, &mut certificates)?,
            certificates,
        })
    }

    /// The addresses that the TCP ports are bound to.
    pub(super) fn bound(&self) -> impl Iterator<Item = SocketAddr> {
        let cluster = self.cluster.as_ref().map(|port| &port.listener);
        let others = cluster.into_iter().chain(&self.clients.leafnodes).chain(&self.monitoring);
        let all = self.clients.with_keyrings().map(|port| &port.listener).chain(others);
        all.filter_map(|listener| listener.local_addr().ok())
    }

    /// The addresses of the protocols' ports, with the key of their block and the name of their listener.
    pub(super) fn protocol_addresses(&self, config: &Config) -> Vec<(&'static str, String, Listen)> {
        let ports = config
            .frontend_ports()
            .filter_map(|port| Some((port, self.clients.protocols.get(port.key)?.get(port.listener)?)));
        ports
            .map(|(port, open)| (port.key, port.listener.to_owned(), bound(port.listen, &open.listener)))
            .collect()
    }

    /// The configured addresses with the ports actually bound.
    pub(super) fn addresses(&self, config: &Config) -> Addresses {
        let monitoring = |at: &Option<Listen>| Some(bound(at.as_ref()?, self.monitoring.as_ref()?));
        let websocket = |is_encrypted| {
            let websocket = config.websocket.as_ref().filter(|port| port.tls.is_some() == is_encrypted)?;
            Some(bound(&websocket.listen, &self.clients.websocket.as_ref()?.listener))
        };
        let cluster = config.cluster.as_ref().zip(self.cluster.as_ref());
        let leafnodes = config.leafnodes.listen.as_ref().zip(self.clients.leafnodes.as_ref());
        let client = bound(&config.listen, &self.clients.nats.listener);
        Addresses {
            http: monitoring(&config.http),
            https: monitoring(&config.https),
            ws: websocket(false),
            wss: websocket(true),
            cluster: cluster.map(|(cluster, port)| bound(&cluster.listen, &port.listener)),
            leafnodes: leafnodes.map(|(at, listener)| bound(at, listener)),
            client,
        }
    }
}

impl ClientPorts {
    fn open(config: &Config) -> Result<Self, StartError> {
        let nats = open(&config.listen, config.tls.as_ref(), "clients")?;
        let websocket = config
            .websocket
            .as_ref()
            .map(|port| open(&port.listen, port.tls.as_ref(), "clients by WebSocket"));
        let mut protocols = BTreeMap::<_, BTreeMap<_, _>>::new();
        for port in config.frontend_ports() {
            let opened = open(port.listen, port.tls, port.purpose)?;
            protocols.entry(port.key).or_default().insert(port.listener.to_owned(), opened);
        }
        let leafnodes = config.leafnodes.listen.as_ref().map(|at| listen(at, "leaf nodes")).transpose()?;
        let gateway = config.cluster_gateway.as_ref();
        let gateway = gateway
            .map(|port| open(&port.listen, port.tls.as_ref().map(|tls| &tls.common), "other clusters"));
        Ok(Self {
            nats,
            websocket: websocket.transpose()?,
            leafnodes,
            cluster_gateway: gateway.transpose()?,
            protocols,
        })
    }

    fn certificates(&self, config: &Config) -> Certificates {
        let mut certificates = Certificates::default();
        certificates.add(TlsBlock::Clients, self.nats.keyring.as_ref());
        certificates.add(TlsBlock::WebSocket, self.websocket.as_ref().and_then(|port| port.keyring.as_ref()));
        certificates.add(
            TlsBlock::ClusterGateway,
            self.cluster_gateway.as_ref().and_then(|port| port.keyring.as_ref()),
        );
        for port in config.frontend_ports() {
            let keyring = self.protocols[port.key][port.listener].keyring.as_ref();
            certificates.add(TlsBlock::Frontend(port.path()), keyring);
        }
        certificates
    }

    /// The certificates whose files the node watches. A reload can add TLS to the leaf port, so its frontend has those.
    pub(super) fn keyrings(&self) -> impl Iterator<Item = &Arc<Keyring>> {
        self.with_keyrings().filter_map(|port| port.keyring.as_ref())
    }

    fn with_keyrings(&self) -> impl Iterator<Item = &Port> {
        std::iter::once(&self.nats)
            .chain(&self.websocket)
            .chain(&self.cluster_gateway)
            .chain(self.protocols.values().flat_map(BTreeMap::values))
    }
}

fn open(at: &Listen, tls: Option<&Tls>, purpose: &'static str) -> Result<Port, StartError> {
    let keyring = tls.map(Keyring::open).transpose().map_err(StartError::Tls)?;
    Ok(Port { listener: listen(at, purpose)?, keyring })
}

/// A configured address with the port that was bound.
pub(super) fn bound(at: &Listen, listener: &tcp::TcpListener) -> Listen {
    Listen { host: at.host.clone(), port: listener.local_addr().map_or(at.port, |address| address.port()) }
}

fn listen(at: &Listen, purpose: &'static str) -> Result<tcp::TcpListener, StartError> {
    tcp::listen(resolve(at, purpose)?).map_err(|error| refused(at, purpose, &error))
}

pub(super) fn resolve(listen: &Listen, purpose: &'static str) -> Result<SocketAddr, StartError> {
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

/// Logs the server's identity and ports, in nats-server's words.
pub(super) fn announce(config: &Config, monitor: &Monitor, protocols: &BoundProtocols) {
    let Monitor { id: server_id, name, addresses, max_storage, .. } = monitor;
    tracing::info!("  Name:     {name}");
    tracing::info!("  ID:       {server_id}");
    if let Some(jetstream) = &config.jetstream {
        tracing::info!("Starting JetStream");
        tracing::info!("  Max Memory:      {} bytes", jetstream.max_memory_bytes());
        tracing::info!("  Max Storage:     {max_storage} bytes");
        tracing::info!("  Store Directory: {:?}", jetstream.data_dir());
        if let Some(encryption) = &jetstream.encryption {
            tracing::info!("  Encryption:      {}", encryption.cipher);
        }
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
    if let Some(leafnodes) = &addresses.leafnodes {
        tracing::info!("Listening for leafnode connections on {leafnodes}");
    }
    if let Some((gateway, settings)) = monitor.cluster_gateway.as_ref().zip(config.cluster_gateway.as_ref()) {
        tracing::info!("Gateway name is {}", settings.name);
        tracing::info!("Listening for gateways connections on {}", gateway.listen());
    }
    for port in config.frontend_ports() {
        if let Some((scheme, listen)) = protocols.url(port.key, port.listener) {
            let scheme = if port.tls.is_some() { "tls" } else { scheme };
            tracing::info!("Listening for {} on {scheme}://{listen}", port.purpose);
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
}
