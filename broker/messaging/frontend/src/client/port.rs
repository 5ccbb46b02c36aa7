//! The port of a client protocol: TLS, the connection limit, authentication settings, and the WebSocket path. The protocol
//! gets each connection as a [`Client`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use levee_auth::{Authenticator, ConnectionType};
use levee_config::frontends::FrontendBlock;
use levee_config::{Authorization, Config};
use levee_reports::problemz::Problem;
use levee_router::ConnectionKind;
use levee_router::closing::CloseReason;
use levee_runtime::net::tcp::{self, ReadHalf, TcpStream};
use levee_runtime::{clock, tasks};

use super::Client;
use crate::encrypted::ClientTlsAcceptor;
use crate::listener::{AcceptGate, Port};
use crate::nats::{SessionHandle, Sessions};
use crate::websocket::WebSocketAcceptor;
use crate::{Frontend, settings};

/// A protocol whose clients log in with a user name and a password, publish and subscribe.
#[async_trait]
pub trait ClientHandler: Send + Sync + 'static {
    /// Its configuration block.
    type Settings: FrontendBlock + Clone;

    /// How monitoring and advisories show its connections.
    const KIND: ConnectionKind;
    /// What a user must be allowed in order to use its port.
    const CONNECTION_TYPE: ConnectionType = ConnectionType::Standard;
    /// The same for its path on the WebSocket port.
    const WEBSOCKET_TYPE: ConnectionType = ConnectionType::WebSocket;

    /// How its authentication differs from that of the client port, where [`FrontendBlock::login`] does not say so.
    fn auth_overrides(_settings: &Self::Settings) -> AuthOverrides {
        AuthOverrides::default()
    }

    /// Serves a connection from its first byte. Must not block.
    fn serve(&self, client: Client<Self::Settings>, reader: ReadHalf);

    /// See [`Frontend::problems`].
    fn problems(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// See [`Frontend::report`].
    fn report(&self) -> Option<(&'static str, serde_json::Value)> {
        None
    }

    /// Lame duck mode: the port is closed, and the node has transferred its leaderships. Must not block.
    fn on_lame_duck(&self) {}

    /// See [`Frontend::save`].
    async fn save(&self) {}
}

/// The authentication settings of one port. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct AuthOverrides {
    /// Replaces the server's users, unless it is open.
    pub authorization: Authorization,
    /// The user for clients without credentials.
    pub no_auth_user: Option<String>,
    /// Time allowed for the login.
    pub timeout: Option<Duration>,
}

/// The frontend of a [`ClientHandler`]. Its clients are among the node's [`Sessions`], which move them in lame duck mode and
/// close them at the end.
pub struct ClientPort<H: ClientHandler> {
    /// That of the block's first port.
    acceptor: Arc<Acceptor<H>>,
    named: Vec<Arc<Acceptor<H>>>,
    gate: AcceptGate,
    /// Until the start, in the order of the acceptors.
    ports: Vec<Port>,
}

impl<H: ClientHandler> ClientPort<H> {
    /// `handler` builds the protocol from the settings in force, which reloads replace. `None` if the configuration has no such
    /// block.
    pub fn new(
        config: &Config,
        sessions: &Arc<Sessions>,
        port: Port,
        gate: AcceptGate,
        handler: impl FnOnce(&Arc<ArcSwap<H::Settings>>) -> H,
    ) -> Option<Self> {
        let settings = Arc::new(ArcSwap::from_pointee(config.frontend::<H::Settings>()?.clone()));
        let state = PortState::new::<H>(config, sessions, &settings, String::new())?;
        let acceptor = Arc::new(Acceptor { handler: Arc::new(handler(&settings)), state });
        Some(Self { acceptor, named: Vec::new(), gate, ports: vec![port] })
    }

    /// Also serves the ports of the block's [named listeners](FrontendBlock::named_listeners). `None` if it lacks one of them.
    pub fn with_named_ports(mut self, config: &Config, ports: BTreeMap<String, Port>) -> Option<Self> {
        let Acceptor { handler, state: first } = &*self.acceptor;
        for (name, port) in ports {
            let state = PortState::new::<H>(config, &first.sessions, &first.settings, name)?;
            self.named.push(Arc::new(Acceptor { handler: Arc::clone(handler), state }));
            self.ports.push(port);
        }
        Some(self)
    }

    fn acceptors(&self) -> impl Iterator<Item = &Arc<Acceptor<H>>> {
        std::iter::once(&self.acceptor).chain(&self.named)
    }
}

#[async_trait]
impl<H: ClientHandler> Frontend for ClientPort<H> {
    fn start(&mut self, tasks: &tasks::Scope) {
        let ports = std::mem::take(&mut self.ports);
        for (acceptor, port) in self.acceptors().zip(ports) {
            tasks.spawn("frontend port", Arc::clone(acceptor).accept_clients(port, self.gate.clone()));
        }
    }

    fn websocket_acceptor(&self) -> Option<Arc<dyn WebSocketAcceptor>> {
        Some(Arc::<Acceptor<H>>::clone(&self.acceptor))
    }

    fn prepare_reload(&self, config: &Config) {
        let Some(settings) = config.frontend::<H::Settings>() else { return };
        self.acceptor.state.settings.store(Arc::new(settings.clone()));
        for state in self.acceptors().map(|acceptor| &acceptor.state) {
            if let Some(auth) = PortAuth::new::<H>(config, &state.listener, &state.sessions) {
                state.auth.store(Arc::new(auth));
            }
        }
    }

    fn reload(&self, _config: &Config) {}

    fn problems(&self) -> Vec<Problem> {
        self.acceptor.handler.problems()
    }

    fn report(&self) -> Option<(&'static str, serde_json::Value)> {
        self.acceptor.handler.report()
    }

    async fn drain(&self, _grace: Duration, _spread: Duration) {
        self.acceptor.handler.on_lame_duck();
    }

    async fn save(&self) {
        self.acceptor.handler.save().await;
    }

    async fn stop(&self, _timeout: Duration) {}
}

/// What the clients of a port share.
pub(super) struct PortState<S> {
    pub(super) sessions: Arc<Sessions>,
    pub(super) settings: Arc<ArcSwap<S>>,
    pub(super) auth: ArcSwap<PortAuth>,
    /// Empty for the block's first port.
    pub(super) listener: String,
}

impl<S> PortState<S> {
    fn new<H: ClientHandler>(
        config: &Config,
        sessions: &Arc<Sessions>,
        settings: &Arc<ArcSwap<S>>,
        listener: String,
    ) -> Option<Arc<Self>> {
        let auth = ArcSwap::from_pointee(PortAuth::new::<H>(config, &listener, sessions)?);
        Some(Arc::new(Self {
            sessions: Arc::clone(sessions),
            settings: Arc::clone(settings),
            auth,
            listener,
        }))
    }
}

pub(super) struct PortAuth {
    tcp: (Authenticator, ConnectionType),
    websocket: (Authenticator, ConnectionType),
    pub(super) timeout: Duration,
}

impl PortAuth {
    fn new<H: ClientHandler>(config: &Config, listener: &str, sessions: &Sessions) -> Option<Self> {
        let port =
            config.frontend_ports().find(|port| port.key == H::Settings::KEY && port.listener == listener)?;
        let AuthOverrides { authorization, no_auth_user, timeout } = H::auth_overrides(config.frontend()?);
        let guest = port.login.no_auth_user.or(no_auth_user.as_deref());
        let own =
            settings::with_authorization(config, port.login.authorization.unwrap_or(&authorization), guest);
        let of = |tls, connection: ConnectionType| {
            let auth = settings::auth(&own, tls, connection.filter());
            (sessions.authenticator(settings::follow_client_port(auth, config, guest)), connection)
        };
        let websocket_tls = config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref());
        Some(Self {
            tcp: of(port.tls, H::CONNECTION_TYPE),
            websocket: of(websocket_tls, H::WEBSOCKET_TYPE),
            timeout: timeout.unwrap_or(config.auth_timeout),
        })
    }

    /// The authenticator and the connection type of a client's transport.
    pub(super) fn of(&self, handle: &SessionHandle) -> &(Authenticator, ConnectionType) {
        if handle.websocket().is_some() { &self.websocket } else { &self.tcp }
    }
}

/// Accepts clients, from the protocol's own port and from the WebSocket port.
struct Acceptor<H: ClientHandler> {
    handler: Arc<H>,
    state: Arc<PortState<H::Settings>>,
}

impl<H: ClientHandler> Acceptor<H> {
    async fn accept_clients(self: Arc<Self>, Port { listener, keyring }: Port, gate: AcceptGate) {
        let tls = keyring.map(|keyring| ClientTlsAcceptor::new(keyring, false));
        loop {
            // Cancel safe: both only wait.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept() => accepted,
                () = gate.closed() => return,
            };
            tasks::spawn("client handshake", Arc::clone(&self).admit(stream, remote, tls.clone()));
        }
    }

    /// A connection counts against `max_connections` before its TLS handshake.
    async fn admit(
        self: Arc<Self>,
        stream: TcpStream,
        remote: SocketAddr,
        tls: Option<Arc<ClientTlsAcceptor>>,
    ) {
        let sessions = &self.state.sessions;
        let handle = sessions.new_handle(None, remote).with_inbox(H::KIND);
        let halves = match tls {
            _ if !sessions.admit(&handle) => None,
            None => tcp::split(stream).ok(),
            Some(acceptor) => {
                let label = format!("{} - {}", handle.label(), H::KIND.name());
                let agreed = acceptor
                    .handshake(&label, stream, true, clock::monotonic() + acceptor.timeout())
                    .await
                    .ok();
                agreed.map(|(halves, encryption)| {
                    handle.set_encryption(encryption);
                    halves
                })
            }
        };
        let (reader, writer) = halves.unzip();
        handle.outbound.open(writer);
        match reader {
            Some(reader) => self.handler.serve(Client::new(&self.state, handle), reader),
            None => {
                handle.outbound.end(CloseReason::TlsHandshakeFailure, &[]);
                sessions.on_closed(&handle);
            }
        }
    }
}

impl<H: ClientHandler> WebSocketAcceptor for Acceptor<H> {
    fn kind(&self) -> ConnectionKind {
        H::KIND
    }

    fn accept(&self, handle: Arc<SessionHandle>, reader: ReadHalf) {
        if self.state.sessions.admit(&handle) {
            self.handler.serve(Client::new(&self.state, handle), reader);
        }
    }
}
