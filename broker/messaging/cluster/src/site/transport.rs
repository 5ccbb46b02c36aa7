//! The QUIC endpoints of this server and their settings.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use levee_auth::keyring::{self, Keyring};
use levee_runtime::net::udp;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AsyncUdpSocket, ClientConfig, Connecting, Endpoint, EndpointConfig, MtuDiscoveryConfig, Runtime as _,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
};

use super::{Service, congestion};
use crate::client_config_by_name;

const ALPN: &[u8] = b"levee-link";
/// A connection ends after this much silence, which is six keep-alives.
const IDLE_TIMEOUT_MS: u32 = 3000;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Sets the retransmission timer of the first handshake packets.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// MTU discovery stops here: quinn sends ten datagrams in one GSO call, and they must fit into 64 KiB.
const DATAGRAM_BYTES_MAX: u16 = 6400;
/// Replication keeps up to 16 MiB in flight on a channel, and quinn returns credit in eighths of the window.
const CHANNEL_WINDOW_BYTES: u32 = 24 << 20;
/// Leaves 10,000 usable, because quinn also returns stream credit in eighths.
const CHANNELS_MAX: u32 = 12_000;
/// All that a peer can make this server buffer before its hello is accepted.
const HELLO_WINDOW_BYTES: u32 = 16 << 10;
/// Connection attempts that wait for the accept loop.
const BACKLOG: usize = 256;
/// A smaller socket buffer overflows at high rates.
const RECEIVE_BUFFER_BYTES_LOW: usize = 2 << 20;

/// The UDP sockets and certificates of the links.
#[derive(Clone)]
pub struct Transport {
    keyring: Arc<Keyring>,
    /// Has its own socket: the listening address may not have a route to every remote.
    dialer: Endpoint,
    listener: Option<Endpoint>,
    /// Every accepted connection uses a copy with the current certificates.
    accepting: ServerConfig,
}

impl Transport {
    /// Opens the sockets. Without `listen` this server only dials.
    pub fn open(listen: Option<SocketAddr>, keyring: Arc<Keyring>) -> io::Result<Self> {
        let listener = listen.map(|at| TokioRuntime.wrap_udp_socket(udp::bind(at)?)).transpose()?;
        let socket = udp::bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
        let granted = udp::receive_buffer_bytes(&socket)?;
        if granted < RECEIVE_BUFFER_BYTES_LOW {
            tracing::warn!(
                "site links have a UDP receive buffer of only {granted} bytes, which limits their throughput; raise \
                 net.core.rmem_max and net.core.wmem_max to {}",
                udp::BUFFER_BYTES
            );
        }
        Self::with_sockets(listener, TokioRuntime.wrap_udp_socket(socket)?, keyring)
    }

    /// Uses sockets that are open already.
    pub fn with_sockets(
        listener: Option<Arc<dyn AsyncUdpSocket>>,
        dialer: Arc<dyn AsyncUdpSocket>,
        keyring: Arc<Keyring>,
    ) -> io::Result<Self> {
        let mut accepting = ServerConfig::with_crypto(server_crypto(&keyring)?);
        accepting.transport_config(transport_config()).max_incoming(BACKLOG).incoming_buffer_size(64 << 10);
        let listener = listener.map(|socket| endpoint(socket, Some(accepting.clone()))).transpose()?;
        Ok(Self { keyring, dialer: endpoint(dialer, None)?, listener, accepting })
    }

    pub(super) fn listener(&self) -> Option<&Endpoint> {
        self.listener.as_ref()
    }

    /// Starts a handshake with a server whose certificate must have `tls_name`.
    pub(super) fn connect(&self, address: SocketAddr, tls_name: &str) -> io::Result<Connecting> {
        let mut tls = client_config_by_name(&self.keyring.current()).map_err(io::Error::other)?;
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let mut config =
            ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).map_err(io::Error::other)?));
        config.transport_config(transport_config());
        self.dialer.connect_with(config, address, tls_name).map_err(io::Error::other)
    }

    /// The settings for the next accepted connection.
    pub(super) fn server_config(&self) -> io::Result<Arc<ServerConfig>> {
        let mut config = self.accepting.clone();
        config.crypto = server_crypto(&self.keyring)?;
        Ok(Arc::new(config))
    }

    /// Picks up renewed certificates, until dropped.
    pub(super) async fn follow_files(&self) {
        Arc::clone(&self.keyring).watch_files(keyring::POLL_INTERVAL).await;
    }

    pub(super) fn close(&self, reason: &str) {
        for endpoint in self.listener.iter().chain([&self.dialer]) {
            endpoint.close(VarInt::from_u32(0), reason.as_bytes());
        }
    }

    /// Waits until all closed connections have drained.
    pub(super) async fn drained(&self) {
        for endpoint in self.listener.iter().chain([&self.dialer]) {
            endpoint.wait_idle().await;
        }
    }
}

/// Raises the limits of a connection whose peer is authenticated. The windows bound its memory in each direction.
pub(super) fn open_windows(connection: &quinn::Connection, service: Service) {
    let send_window: u32 = match service {
        Service::Api => 32 << 20,
        Service::Feed => 128 << 20,
    };
    connection.set_send_window(send_window.into());
    connection.set_receive_window((2 * send_window).into());
    connection.set_max_concurrent_bi_streams(CHANNELS_MAX.into());
}

fn endpoint(socket: Arc<dyn AsyncUdpSocket>, accepting: Option<ServerConfig>) -> io::Result<Endpoint> {
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(DATAGRAM_BYTES_MAX).map_err(io::Error::other)?;
    Endpoint::new_with_abstract_socket(config, accepting, socket, Arc::new(TokioRuntime))
}

fn server_crypto(keyring: &Keyring) -> io::Result<Arc<QuicServerConfig>> {
    let mut tls = rustls::ServerConfig::clone(&keyring.current().clients);
    tls.alpn_protocols = vec![ALPN.to_vec()];
    QuicServerConfig::try_from(tls).map(Arc::new).map_err(io::Error::other)
}

fn transport_config() -> Arc<TransportConfig> {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(DATAGRAM_BYTES_MAX);
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu))
        .congestion_controller_factory(Arc::new(congestion::Factory))
        .stream_receive_window(CHANNEL_WINDOW_BYTES.into())
        .receive_window(HELLO_WINDOW_BYTES.into())
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    Arc::new(config)
}
