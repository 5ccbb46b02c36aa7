//! The event gateway as one of a node's protocols.

use std::net::SocketAddr;
use std::sync::Arc;

use levee_config::Config;
use levee_config::frontends::{BlockReader, FrontendBlock as _};
use levee_extension::{FrontendParts, Protocol};
use levee_frontend::Frontend;
use levee_frontend::listener::AcceptGate;
pub use levee_frontend::listener::Port as GatewayPort;
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_runtime::tasks;

use crate::catalog::Catalog;
use crate::ingest::batches::BusSchemas;

/// Builds the frontend for `levee { event_gateway {} }`.
pub type GatewayFactory = fn(GatewayParts) -> Box<dyn Frontend>;

/// The event gateway, for a program's list of protocols. The default is this crate's [`frontend`](crate::frontend).
#[derive(Clone, Copy, Debug)]
pub struct EventGateway(pub GatewayFactory);

impl Default for EventGateway {
    fn default() -> Self {
        Self(crate::frontend)
    }
}

impl Protocol for EventGateway {
    fn key(&self) -> &'static str {
        levee_config::levee::EventGateway::KEY
    }

    fn block_reader(&self) -> Option<BlockReader> {
        None
    }

    fn frontend(&self, parts: FrontendParts) -> Option<Box<dyn Frontend>> {
        let FrontendParts { config, port, own_addresses, gate, sessions, jetstream, .. } = parts;
        Some((self.0)(GatewayParts { config, port, own_addresses, gate, sessions, jetstream: jetstream? }))
    }

    /// Schemas also hold on a server without the gateway's port. One that has it replaces this catalog with its own.
    fn attach(&self, jetstream: &Arc<JetStream>, tasks: &tasks::Scope) {
        let catalog = Arc::new(Catalog::new(Config::default().max_payload as usize));
        tasks.spawn("idle schema workers", Arc::clone(&catalog.workers).sweep());
        BusSchemas::install(jetstream, &catalog);
        crate::trigger::devices::register_rpc(jetstream);
        tasks.spawn("directory of buses", crate::bus_directory::follow(Arc::clone(jetstream)));
    }
}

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
