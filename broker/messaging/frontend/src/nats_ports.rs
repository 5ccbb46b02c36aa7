//! The frontend of NATS clients: the client port and the WebSocket port, which share one set of sessions.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use levee_auth::account_access::AccountAccess;
use levee_config::{Addresses, Config, Listen};
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;

use crate::encrypted::ClientTlsAcceptor;
use crate::leaf::LeafLinks;
use crate::listener::{AcceptGate, Handshake, Port};
use crate::nats::Sessions;
use crate::websocket::{Upgrades, WebSocketAcceptor};
use crate::{Frontend, settings};

/// The ports of NATS clients.
pub struct NatsPorts {
    sessions: Arc<Sessions>,
    addresses: Addresses,
    gate: AcceptGate,
    upgrades: Option<Arc<Upgrades>>,
    /// Until the start.
    waiting: Vec<(&'static str, TcpListener, Handshake)>,
}

impl NatsPorts {
    /// Serves the client port, and the WebSocket port if there is one.
    pub fn new(
        config: &Config,
        addresses: &Addresses,
        sessions: &Arc<Sessions>,
        gate: &AcceptGate,
        client: Port,
        websocket: Option<Port>,
    ) -> Self {
        sessions.account_access.store(Arc::new(AccountAccess::of(config)));
        let encrypted = client.keyring.map(|keyring| ClientTlsAcceptor::new(keyring, config.allow_non_tls));
        let handshake = encrypted.map_or(Handshake::Plain, Handshake::Encrypted);
        let mut waiting = vec![("client port", client.listener, handshake)];
        let mut upgrades = None;
        let listener_config = settings::websocket_listener_config(config, addresses, sessions);
        if let (Some(port), Some(websocket), Some(listener_config)) =
            (websocket, &config.websocket, listener_config)
        {
            let encrypted = port.keyring.map(|keyring| ClientTlsAcceptor::new(keyring, false));
            let upgrades =
                upgrades.insert(Upgrades::new(websocket, listener_config, encrypted, gate.clone()));
            waiting.push(("WebSocket port", port.listener, Handshake::WebSocket(Arc::clone(upgrades))));
        }
        Self {
            sessions: Arc::clone(sessions),
            addresses: addresses.clone(),
            gate: gate.clone(),
            upgrades,
            waiting,
        }
    }

    /// Lets leaf nodes connect to the WebSocket port.
    pub fn accept_leaves(&self, links: &Arc<LeafLinks>) {
        self.upgrades.iter().for_each(|upgrades| upgrades.accept_leaves(links));
    }

    /// Reserves `/<name>` and the subprotocol `name` on the WebSocket port. Without an acceptor, the path is not found.
    pub fn route_websocket(&self, name: &'static str, acceptor: Option<Arc<dyn WebSocketAcceptor>>) {
        if let Some(upgrades) = &self.upgrades {
            upgrades.route(name, acceptor);
        }
    }
}

#[async_trait]
impl Frontend for NatsPorts {
    fn start(&mut self, tasks: &tasks::Scope) {
        for (name, listener, handshake) in self.waiting.drain(..) {
            tasks.spawn(
                name,
                self.gate.clone().accept_clients(listener, handshake, Arc::clone(&self.sessions)),
            );
        }
    }

    fn reload(&self, config: &Config) {
        // First, because the sessions reauthorize with the settings of their port.
        let listener_config = settings::websocket_listener_config(config, &self.addresses, &self.sessions);
        if let Some((upgrades, listener_config)) = self.upgrades.as_ref().zip(listener_config) {
            upgrades.set_listener_config(listener_config);
        }
        let Listen { host, port } = settings::client_address(config, &self.addresses);
        let (info, tls_verify) = (self.sessions.info(), config.tls.as_ref().is_some_and(|tls| tls.verify));
        if (&info.host, info.port, info.tls_verify) != (&host, port, tls_verify) {
            self.sessions
                .change_info(|info| (info.host, info.port, info.tls_verify) = (host, port, tls_verify));
        }
        self.sessions.set_server_tags(&config.server_tags);
        if let Some(tls) = &config.tls {
            self.sessions.close_unpinned(tls);
        }
        let auth = settings::auth(config, config.tls.as_ref(), |types| types.standard);
        self.sessions.account_access.store(Arc::new(AccountAccess::of(config)));
        self.sessions.change(settings::session_limits(config), auth);
    }

    async fn drain(&self, grace: Duration, spread: Duration) {
        self.sessions.lame_duck(grace, spread).await;
    }

    async fn stop(&self, timeout: Duration) {
        self.sessions.shutdown(timeout).await;
    }
}
