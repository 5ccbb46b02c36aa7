//! The node's TCP ports.

use std::net::{SocketAddr, ToSocketAddrs};

use levee_config::{Addresses, Config, Listen};
use levee_runtime::net::tcp;

use super::StartError;

/// The open ports.
pub(super) struct Listeners {
    pub(super) client: tcp::TcpListener,
    pub(super) websocket: Option<tcp::TcpListener>,
    pub(super) mqtt: Option<tcp::TcpListener>,
    pub(super) cluster: Option<tcp::TcpListener>,
    pub(super) leafnodes: Option<tcp::TcpListener>,
    pub(super) monitoring: Option<tcp::TcpListener>,
}

impl Listeners {
    pub(super) fn open(config: &Config) -> Result<Self, StartError> {
        let websocket = config.websocket.as_ref().map(|websocket| &websocket.listen);
        let cluster = config.cluster.as_ref().map(|cluster| &cluster.listen);
        let monitoring = config.http.as_ref().or(config.https.as_ref());
        Ok(Self {
            client: listen(&config.listen, "clients")?,
            websocket: websocket.map(|at| listen(at, "clients by WebSocket")).transpose()?,
            mqtt: config.mqtt.as_ref().map(|mqtt| listen(&mqtt.listen, "MQTT clients")).transpose()?,
            cluster: cluster.map(|at| listen(at, "other servers")).transpose()?,
            leafnodes: config.leafnodes.listen.as_ref().map(|at| listen(at, "leaf nodes")).transpose()?,
            monitoring: monitoring.map(|at| listen(at, "monitoring")).transpose()?,
        })
    }

    /// The addresses that they are bound to.
    pub(super) fn bound(&self) -> impl Iterator<Item = SocketAddr> {
        let optional = [&self.websocket, &self.mqtt, &self.cluster, &self.leafnodes, &self.monitoring]
            .into_iter()
            .flatten();
        optional.chain([&self.client]).filter_map(|listener| listener.local_addr().ok())
    }

    /// The configured addresses with the ports actually bound.
    pub(super) fn addresses(&self, config: &Config) -> Addresses {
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
            mqtt: config.mqtt.as_ref().zip(self.mqtt.as_ref()).map(|(mqtt, port)| got(&mqtt.listen, port)),
            cluster: cluster.map(|(cluster, listener)| got(&cluster.listen, listener)),
            leafnodes: config
                .leafnodes
                .listen
                .as_ref()
                .zip(self.leafnodes.as_ref())
                .map(|(at, listener)| got(at, listener)),
        }
    }
}

pub(super) fn listen(at: &Listen, purpose: &'static str) -> Result<tcp::TcpListener, StartError> {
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

pub(super) fn refused(listen: &Listen, purpose: &'static str, error: &std::io::Error) -> StartError {
    StartError::Listen { address: listen.to_string(), purpose, reason: error.to_string() }
}

/// Logs the server's identity and ports, in nats-server's words.
pub(super) fn announce(
    config: &Config,
    max_storage: u64,
    addresses: &Addresses,
    server_id: &str,
    name: &str,
) {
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
    if let Some((mqtt, listen)) = config.mqtt.as_ref().zip(addresses.mqtt.as_ref()) {
        let scheme = if mqtt.tls.is_some() { "tls" } else { "mqtt" };
        tracing::info!("Listening for MQTT clients on {scheme}://{listen}");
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
