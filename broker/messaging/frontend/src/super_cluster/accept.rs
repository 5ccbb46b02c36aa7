//! The accepting side of the handshake: TLS, INFO, and then the other server's CONNECT and INFO.

use std::net::SocketAddr;
use std::sync::Arc;

use levee_config::super_cluster::is_cluster_name;
use levee_router::closing::CloseReason;
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::tcp::{self, HANDSHAKE_TIMEOUT, TcpListener, TcpStream};
use levee_runtime::{clock, tasks};
use tokio::time::{timeout, timeout_at};

use super::documents::{Connect, Info};
use super::handle::{Direction, Registration};
use super::registry::ClusterGateway;
use super::settings::Settings;
use super::{gossip, inbound};
use crate::server_link::connection::Connection;
use crate::server_link::decode::{Dialect, Op};
use crate::server_link::ending::Ending;
use crate::server_link::error::{HandshakeError, parse_info};
use crate::server_link::{self, line};

/// Accepts other clusters until the node stops accepting clients.
pub(super) async fn listen(gateway: Arc<ClusterGateway>, listener: TcpListener) {
    let handshakes = server_link::handshake_permits();
    loop {
        let accept = async { (Arc::clone(&handshakes).acquire_owned().await, listener.accept().await) };
        // Cancel safe: both only wait.
        let (permit, (stream, address)) = tokio::select! {
            accepted = accept => accepted,
            () = gateway.gate.closed() => return,
        };
        let gateway = Arc::clone(&gateway);
        let applicant = Applicant {
            settings: gateway.settings(),
            gateway,
            address,
            certificate: None,
            connect: Connect::default(),
        };
        tasks::spawn("cluster gateway", applicant.serve(stream, permit));
    }
}

/// A server that has connected, with what it has presented so far. It is kept for reauthentication.
struct Applicant {
    gateway: Arc<ClusterGateway>,
    /// Those by which it was last authenticated.
    settings: Arc<Settings>,
    address: SocketAddr,
    certificate: Option<Certificate>,
    connect: Connect,
}

impl Applicant {
    /// Runs the handshake, which `handshake_permit` limits, and serves the connection until it ends.
    async fn serve(mut self, stream: TcpStream, handshake_permit: impl Send) {
        let Some(mut connection) = self.greet(stream).await else { return };
        let admitted = self.admit(&mut connection).await;
        let info = match admitted {
            Ok(info) => info,
            Err(ending) if ending.error.is_none() => {
                return tracing::debug!("{} - Gateway connection closed: {}", self.address, ending.cause);
            }
            Err(ending) => {
                tracing::warn!("{} - Gateway connection refused: {}", self.address, ending.cause);
                return connection.refuse(&ending).await;
            }
        };
        drop(handshake_permit);
        let Ok((registration, input)) =
            Registration::open(&self.gateway, connection, info, Direction::Inbound)
        else {
            return;
        };
        gossip::introduce_clusters(&self.gateway, &registration.handle);
        inbound::run(registration, input, self.reauthenticate()).await;
    }

    /// Runs the TLS handshake and sends INFO. `None` if that fails.
    async fn greet(&mut self, stream: TcpStream) -> Option<Connection> {
        let (halves, cipher) = match &self.gateway.tls {
            Some((keyring, acceptor)) => {
                let (label, until) =
                    (self.address.to_string(), clock::monotonic() + keyring.settings().timeout);
                let (halves, encryption) = acceptor.handshake(&label, stream, true, until).await.ok()?;
                self.certificate = encryption.certificates.into_iter().next();
                (halves, Some((encryption.version, encryption.cipher_suite)))
            }
            None => (tcp::split(stream).ok()?, None),
        };
        let mut connection = Connection::new(halves, self.address, Dialect::Gateway);
        connection.cipher = cipher;
        timeout(HANDSHAKE_TIMEOUT, connection.send(&line("INFO", &self.gateway.info()))).await.ok()?.ok()?;
        Some(connection)
    }

    /// Reads CONNECT, authenticates the server, and reads its INFO.
    async fn admit(&mut self, connection: &mut Connection) -> Result<Info, Ending> {
        let until = clock::monotonic() + self.settings.config.auth_timeout;
        let refuse = |error: &str| Ending::error(CloseReason::ProtocolViolation, error);
        let (Op::Connect { json }, bytes) = next(connection, until).await? else {
            return Err(violation().because("it sent no CONNECT".to_owned()));
        };
        // The parser's message could quote a secret.
        self.connect = serde_json::from_slice(json.of(&bytes))
            .map_err(|_| refuse("CONNECT is not valid JSON of a gateway"))?;
        if !is_cluster_name(&self.connect.gateway) {
            return Err(refuse("attempted to connect to gateway port"));
        }
        self.authorize().await?;
        let (Op::Info { json }, bytes) = next(connection, until).await? else {
            return Err(refuse("expected INFO after CONNECT"));
        };
        let info: Info =
            parse_info(json, &bytes).map_err(|_| refuse("INFO is not valid JSON of a gateway"))?;
        match () {
            () if info.gateway != self.connect.gateway => {
                Err(refuse("CONNECT and INFO name different clusters"))
            }
            () if info.gateway == self.settings.config.name => {
                Err(refuse("remote gateway has the same name"))
            }
            () if !info.gateway_iom => Err(refuse(&HandshakeError::NotInterestOnly.to_string())),
            () if !self.gateway.gate.is_open() => {
                Err(Ending::silent(CloseReason::ServerShutdown, "this server is stopping".to_owned()))
            }
            () if !self.gateway.discover(&info.gateway, &info.gateway_urls) => {
                Err(refuse("maximum gateways exceeded"))
            }
            () => Ok(info),
        }
    }

    async fn authorize(&self) -> Result<(), Ending> {
        let (settings, cluster) = (&self.settings, &self.connect.gateway);
        let authenticated = settings.authenticate(&self.connect, self.certificate.as_ref()).await;
        authenticated.map_err(|cause| violation().because(format!("gateway {cluster:?}: {cause}")))?;
        if settings.admits(cluster) {
            return Ok(());
        }
        let error = format!("Connection to gateway {:?} rejected", settings.config.name);
        Err(Ending::error(CloseReason::ProtocolViolation, &error).because(format!(
            "gateway {cluster:?} is not in `gateways`, and `reject_unknown_cluster` is set"
        )))
    }

    /// Resolves when a reload has changed the settings so that they refuse the server.
    async fn reauthenticate(mut self) -> Ending {
        let mut reloads = self.gateway.settings.subscribe();
        loop {
            let changed =
                reloads.wait_for(|now| now.config != self.settings.config).await.map(|now| Arc::clone(&now));
            self.settings = changed.expect("the gateway holds the sender");
            if let Err(ending) = self.authorize().await {
                return ending;
            }
        }
    }
}

fn violation() -> Ending {
    Ending::error(CloseReason::AuthenticationFailure, "Authorization Violation")
}

/// The next operation of the handshake.
async fn next(
    connection: &mut Connection,
    until: tokio::time::Instant,
) -> Result<(Op, bytes::Bytes), Ending> {
    let read = timeout_at(until, connection.next()).await;
    read.map_err(|_| Ending::error(CloseReason::AuthenticationTimeout, "Authentication Timeout"))?.map_err(
        |cause| match cause {
            HandshakeError::Decode(error) => error.into(),
            HandshakeError::LineTooLong => {
                Ending::error(CloseReason::MaximumControlLineExceeded, "maximum control line exceeded")
            }
            cause => Ending::silent(CloseReason::ClientClosed, cause.to_string()),
        },
    )
}
