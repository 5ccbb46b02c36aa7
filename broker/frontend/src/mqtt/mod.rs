//! The broker's side of MQTT: the port, TLS, and the clients' admission and authentication. The protocol is a crate of its
//! own, which gets each connection as a [`Client`].

mod client;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use levee_auth::Authenticator;
use levee_auth::keyring::{self, Keyring};
use levee_cluster::Peers;
use levee_config::{Authorization, Config, Mqtt};
use levee_protocol::feature_level::FeatureLevel;
use levee_router::closing::CloseReason;
use levee_runtime::net::tcp::{self, ReadHalf, TcpListener, TcpStream};
use levee_runtime::{clock, tasks};

pub use self::client::{Client, ClientLimits, Denial, Event, Reservation};
use crate::encrypted::ClientTlsAcceptor;
use crate::listener::AcceptGate;
use crate::nats::{SessionHandle, Sessions};
use crate::nats_ports::Port;
use crate::{Frontend, settings};

/// Builds the protocol for `mqtt {}`.
pub type MqttFactory = fn(MqttParts) -> Arc<dyn MqttProtocol>;

/// What a node gives the MQTT protocol.
pub struct MqttParts {
    /// The router and the clock.
    pub sessions: Arc<Sessions>,
    /// The settings in force.
    pub settings: Arc<ArcSwap<Mqtt>>,
    /// The number of the cluster's servers that can hold replicas.
    pub jetstream_servers: Box<dyn Fn() -> usize + Send + Sync>,
    /// False if this site has no link to another, so that its streams are neither standbys nor fenced.
    pub may_be_linked: Box<dyn Fn() -> bool + Send + Sync>,
    /// The cluster's feature level. A server without JetStream does not know it.
    pub level: Box<dyn Fn() -> Option<FeatureLevel> + Send + Sync>,
    /// The other servers of the cluster.
    pub peers: Arc<Peers>,
}

/// The MQTT protocol of a node.
#[async_trait]
pub trait MqttProtocol: Send + Sync {
    /// Serves an admitted connection from its first MQTT byte. Must not block.
    fn serve(&self, client: Client, reader: ReadHalf);

    /// Closes all connections, and waits until their sessions are saved.
    async fn disconnect_all(&self);
}

/// Accepts MQTT clients, from its own port and from the WebSocket port.
pub struct MqttAcceptor {
    sessions: Arc<Sessions>,
    protocol: Arc<dyn MqttProtocol>,
    settings: Arc<ArcSwap<Mqtt>>,
    auth: ArcSwap<MqttAuth>,
}

struct MqttAuth {
    tcp: Authenticator,
    websocket: Authenticator,
    timeout: Duration,
}

impl MqttAuth {
    fn new(config: &Config, mqtt: &Mqtt, sessions: &Sessions) -> Self {
        let mut own = config.clone();
        if mqtt.authorization != Authorization::Open || mqtt.no_auth_user.is_some() {
            own.no_auth_user.clone_from(&mqtt.no_auth_user);
        }
        if mqtt.authorization != Authorization::Open {
            own.authorization = mqtt.authorization.clone();
        }
        let websocket_tls = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
        Self {
            tcp: sessions.authenticator(settings::auth(&own, mqtt.tls.as_ref(), |types| types.mqtt)),
            websocket: sessions.authenticator(settings::auth(&own, websocket_tls, |types| types.mqtt_ws)),
            timeout: mqtt.auth_timeout.unwrap_or(config.auth_timeout),
        }
    }
}

impl MqttAcceptor {
    /// Serves a connection of the WebSocket port after its upgrade.
    pub(super) fn accept_websocket(self: &Arc<Self>, handle: Arc<SessionHandle>, reader: ReadHalf) {
        if self.sessions.admit(&handle) {
            self.protocol.serve(Client::new(self, handle), reader);
        }
    }

    async fn accept_clients(
        self: Arc<Self>,
        listener: TcpListener,
        keyring: Option<Arc<Keyring>>,
        gate: AcceptGate,
    ) {
        let tls = keyring.map(|keyring| (keyring.settings.timeout, ClientTlsAcceptor::new(keyring, false)));
        loop {
            // Cancel safe: both only wait.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept() => accepted,
                () = gate.closed() => return,
            };
            tasks::spawn("MQTT handshake", Arc::clone(&self).admit(stream, remote, tls.clone()));
        }
    }

    /// A connection counts against `max_connections` before its TLS handshake.
    async fn admit(
        self: Arc<Self>,
        stream: TcpStream,
        remote: SocketAddr,
        tls: Option<(Duration, Arc<ClientTlsAcceptor>)>,
    ) {
        let handle = self.sessions.new_handle(None, remote).into_mqtt();
        let halves = match tls {
            _ if !self.sessions.admit(&handle) => None,
            None => tcp::split(stream).ok(),
            Some((timeout, acceptor)) => {
                let (label, until) = (format!("{} - mqtt", handle.label()), clock::monotonic() + timeout);
                let agreed = acceptor.handshake(&label, stream, true, until).await.ok();
                agreed.map(|(halves, encryption)| {
                    handle.set_encryption(encryption);
                    halves
                })
            }
        };
        let (reader, writer) = halves.unzip();
        handle.outbound.open(writer);
        match reader {
            Some(reader) => self.protocol.serve(Client::new(&self, handle), reader),
            None => {
                handle.outbound.end(CloseReason::TlsHandshakeFailure, &[]);
                self.sessions.on_closed(&handle);
            }
        }
    }
}

/// The MQTT port. Its clients are among the node's [`Sessions`], which move them in lame duck mode.
pub struct MqttPort {
    pub acceptor: Arc<MqttAcceptor>,
    gate: AcceptGate,
    /// Until the start.
    port: Option<Port>,
}

impl MqttPort {
    pub fn new(config: &Config, port: Port, gate: AcceptGate, parts: MqttParts, build: MqttFactory) -> Self {
        let (sessions, settings) = (Arc::clone(&parts.sessions), Arc::clone(&parts.settings));
        let auth = ArcSwap::from_pointee(MqttAuth::new(config, &settings.load(), &sessions));
        Self {
            acceptor: Arc::new(MqttAcceptor { sessions, protocol: build(parts), settings, auth }),
            gate,
            port: Some(port),
        }
    }
}

#[async_trait]
impl Frontend for MqttPort {
    fn start(&mut self, tasks: &tasks::Scope) {
        let Some(Port { listener, keyring }) = self.port.take() else { return };
        if let Some(keyring) = &keyring {
            tasks.spawn("certificates", Arc::clone(keyring).watch_files(keyring::POLL_INTERVAL));
        }
        tasks.spawn(
            "MQTT port",
            Arc::clone(&self.acceptor).accept_clients(listener, keyring, self.gate.clone()),
        );
    }

    /// Must precede [`Sessions::change`], which makes the clients authenticate again.
    fn reload(&self, config: &Config) {
        let (Some(mqtt), acceptor) = (&config.mqtt, &self.acceptor) else { return };
        acceptor.settings.store(Arc::new(mqtt.clone()));
        acceptor.auth.store(Arc::new(MqttAuth::new(config, mqtt, &acceptor.sessions)));
    }

    async fn drain(&self, _grace: Duration, _spread: Duration) {}

    async fn save(&self) {
        self.acceptor.protocol.disconnect_all().await;
    }

    async fn stop(&self, _timeout: Duration) {}
}
