//! The protocols besides NATS. Each is a crate that implements [`Protocol`], and the program lists them.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use levee_cluster::Peers;
use levee_config::frontends::BlockReader;
use levee_config::{Config, ConfigError, Flags, Listen, Source};
use levee_frontend::Frontend;
use levee_frontend::listener::{AcceptGate, Port};
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_router::leaf::rules::FrontendSubjects;
use levee_runtime::tasks;
use serde_json::{Map, Value};

use super::StartError;

/// A protocol that a node serves if the configuration has its block.
pub trait Protocol: Send + Sync {
    /// The [key](levee_config::frontends::FrontendBlock::KEY) of its block.
    fn key(&self) -> &'static str;

    /// Parses its block. `None` if [`Config::load`] does that.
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

/// The protocols of a program.
#[derive(Clone, Default)]
pub struct Protocols(Vec<Arc<dyn Protocol>>);

impl Protocols {
    /// Adds one.
    #[must_use]
    pub fn with(mut self, protocol: impl Protocol + 'static) -> Self {
        let is_new = self.iter().all(|known| known.key() != protocol.key());
        assert!(is_new, "two protocols have the block {}", protocol.key());
        self.0.push(Arc::new(protocol));
        self
    }

    /// Like [`Config::load`], with the blocks of these protocols.
    pub fn load_config(
        &self,
        base: Config,
        flags: &Flags,
        source: &dyn Source,
    ) -> Result<Config, ConfigError> {
        Config::load_with(base, flags, source, self.iter().filter_map(Protocol::block_reader).collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(dyn Protocol + 'static)> {
        self.0.iter().map(|protocol| &**protocol)
    }

    /// Fails if the configuration has a block that no protocol would serve.
    pub(crate) fn require_configured(&self, config: &Config) -> Result<(), StartError> {
        let unserved =
            config.frontend_ports().find(|port| self.iter().all(|protocol| protocol.key() != port.key));
        unserved.map_or(Ok(()), |port| {
            Err(StartError::Listen {
                address: port.listen.to_string(),
                purpose: port.purpose,
                reason: format!("{} is set, but this program does not have that protocol", port.key),
            })
        })
    }

    pub(crate) fn leaf_subjects(&self) -> FrontendSubjects {
        let mut subjects = FrontendSubjects::default();
        self.iter().for_each(|protocol| protocol.leaf_subjects(&mut subjects));
        subjects
    }
}

/// The protocols of a node, with the addresses that their ports are bound to.
#[derive(Clone, Default)]
pub(crate) struct BoundProtocols {
    pub(crate) protocols: Protocols,
    /// By the key of the block.
    pub(crate) addresses: Vec<(&'static str, Listen)>,
}

impl BoundProtocols {
    pub(crate) fn address(&self, key: &str) -> Option<&Listen> {
        self.addresses.iter().find(|(known, _)| *known == key).map(|(_, address)| address)
    }

    /// The scheme and the address of a port that is to be listed.
    pub(crate) fn url(&self, key: &str) -> Option<(&'static str, &Listen)> {
        self.protocols.iter().find(|protocol| protocol.key() == key)?.scheme().zip(self.address(key))
    }

    /// Their members of `/varz`.
    pub(crate) fn varz(&self, config: &Config) -> Map<String, Value> {
        let members =
            self.protocols.iter().filter_map(|protocol| protocol.varz(config, self.address(protocol.key())));
        members.map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// The started frontends of a node: NATS, leaf links, and the configured protocols.
#[derive(Clone)]
pub(crate) struct Frontends(Arc<[Box<dyn Frontend>]>);

impl Frontends {
    pub(crate) fn start(mut frontends: Vec<Box<dyn Frontend>>, tasks: &tasks::Scope) -> Self {
        for frontend in &mut frontends {
            frontend.start(tasks);
        }
        Self(frontends.into())
    }

    pub(crate) fn downgrade(&self) -> Weak<[Box<dyn Frontend>]> {
        Arc::downgrade(&self.0)
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Box<dyn Frontend>> {
        self.0.iter()
    }

    pub(crate) fn reload(&self, config: &Config) {
        self.iter().for_each(|frontend| frontend.prepare_reload(config));
        self.iter().for_each(|frontend| frontend.reload(config));
    }
}
