//! The node's side of the event gateway, which is a crate of its own: its port, and the parts that it works with.

use std::net::SocketAddr;
use std::sync::Arc;

use levee_auth::keyring::Keyring;
use levee_config::Config;
use levee_frontend::Frontend;
use levee_frontend::listener::AcceptGate;
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_runtime::net::tcp::TcpListener;

use super::StartError;
use super::listeners::listen;

/// Builds the frontend for `levee { event_gateway {} }`.
pub type GatewayFactory = fn(GatewayParts) -> Box<dyn Frontend>;

/// What a node gives its event gateway.
pub struct GatewayParts {
    /// The configuration at the start. It has an `event_gateway` block.
    pub config: Arc<Config>,
    /// The gateway's port.
    pub port: GatewayPort,
    /// The addresses of all of the node's TCP ports, which webhooks must not have.
    pub own_addresses: Vec<SocketAddr>,
    /// Closed when the node stops accepting clients.
    pub gate: AcceptGate,
    /// The router, and the limits and authentication of clients.
    pub sessions: Arc<Sessions>,
    /// Streams, and the meta state.
    pub jetstream: Arc<JetStream>,
}

/// The open port of the gateway.
pub struct GatewayPort {
    /// Its socket.
    pub listener: TcpListener,
    /// Its certificates, if it has TLS.
    pub keyring: Option<Arc<Keyring>>,
}

/// Opens the port, if the configuration has one.
pub(super) fn open(
    config: &Config,
    factory: Option<GatewayFactory>,
) -> Result<Option<GatewayPort>, StartError> {
    let Some(settings) = &config.levee.event_gateway else { return Ok(None) };
    factory.ok_or(StartError::NoGateway)?;
    let keyring = settings.tls.as_ref().map(Keyring::open).transpose().map_err(StartError::Tls)?;
    Ok(Some(GatewayPort { listener: listen(&settings.listen, "the event gateway")?, keyring }))
}
