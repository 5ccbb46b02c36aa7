//! The interface between a node and the protocols besides NATS: each is a crate that implements [`Protocol`]
//! (broker/design/structure.md).
//!
//! Both sides depend on this crate, so neither depends on the other and they compile in parallel.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use levee_cluster::Peers;
use levee_config::frontends::BlockReader;
use levee_config::{Config, Listen};
use levee_frontend::Frontend;
use levee_frontend::listener::{AcceptGate, Port};
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_router::leaf::rules::FrontendSubjects;
use levee_runtime::tasks;
use serde_json::Value;

/// A protocol that a node serves if the configuration has its block.
pub trait Protocol: Send + Sync {
    /// The [key](levee_config::frontends::FrontendBlock::KEY) of its block.
    fn key(&self) -> &'static str;

    /// Parses its block. `None` if a file cannot have it.
    fn block_reader(&self) -> Option<BlockReader>;

    /// Builds its frontend, once the node is ready. `None` if the node lacks a part that the block's validation requires.
    fn frontend(&self, parts: FrontendParts) -> Option<Box<dyn Frontend>>;

    /// The scheme of its URL, under which the log and the ports file list its port.
    fn scheme(&self) -> Option<&'static str> {
        None
    }

    /// Its path on the WebSocket port, without the slash, which is its subprotocol too.
    fn websocket_path(&self) -> Option<&'static str> {
        None
    }

    /// Its member of `/varz`. `bound` is the address of its port, if it is configured.
    fn varz(&self, _config: &Config, _bound: Option<&Listen>) -> Option<(&'static str, Value)> {
        None
    }

    /// Adds the subjects of its streams that leaf links treat specially. Called without its block too, because another server
    /// may serve it.
    fn leaf_subjects(&self, _subjects: &mut FrontendSubjects) {}

    /// Registers its API endpoints and starts its tasks. Called on every server with JetStream, because any may lead.
    fn attach(&self, _jetstream: &Arc<JetStream>, _tasks: &tasks::Scope) {}
}

/// What a node gives a protocol's frontend.
pub struct FrontendParts {
    /// The configuration at the start. It has the protocol's block.
    pub config: Arc<Config>,
    /// The protocol's port. The node watches the files of its certificates.
    pub port: Port,
    /// The ports of its [named listeners](levee_config::frontends::FrontendBlock::named_listeners).
    pub named_ports: BTreeMap<String, Port>,
    /// The addresses of all of the node's TCP ports.
    pub own_addresses: Vec<SocketAddr>,
    /// Closed when the node stops accepting clients.
    pub gate: AcceptGate,
    /// The router, and the limits and authentication of clients.
    pub sessions: Arc<Sessions>,
    /// The other servers of the cluster.
    pub peers: Arc<Peers>,
    /// Streams and the meta state, if this server has JetStream.
    pub jetstream: Option<Arc<JetStream>>,
}
