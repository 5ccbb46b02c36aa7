//! Open ports, and the gate that decides whether they accept clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use levee_auth::keyring::Keyring;
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;

use crate::encrypted::ClientTlsAcceptor;
use crate::nats::Sessions;
use crate::websocket::Upgrades;

/// An open port and its certificates.
pub struct Port {
    /// Its socket.
    pub listener: TcpListener,
    /// Its certificates, if it has TLS.
    pub keyring: Option<Arc<Keyring>>,
}

/// The handshake that precedes a session.
pub enum Handshake {
    /// Nothing.
    Plain,
    /// TLS, required or optional.
    Encrypted(Arc<ClientTlsAcceptor>),
    /// The WebSocket upgrade, with or without TLS before it.
    WebSocket(Arc<Upgrades>),
}

/// Controls whether clients are accepted: from [`AcceptGate::accept_clients`] until it is closed.
#[derive(Clone, Debug, Default)]
pub struct AcceptGate {
    opened: Arc<AtomicBool>,
    closed: tasks::Stop,
}

impl AcceptGate {
    /// Whether new clients are accepted.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.opened.load(Ordering::Relaxed) && !self.closed.is_stopped()
    }

    /// Stops accepting clients. Existing connections stay open.
    pub fn close(&self) {
        self.closed.stop();
    }

    /// Resolves when it is closed. Cancel safe.
    pub async fn closed(&self) {
        self.closed.stopped().await;
    }

    /// Accepts clients on a port until [`AcceptGate::close`]. Before this call they wait in the listen backlog.
    ///
    /// The call opens the gate, before its future is polled. The frontends that start later would otherwise take the server
    /// for one that is stopping: they would refuse connections, and withdraw its address.
    pub fn accept_clients(
        self,
        listener: TcpListener,
        handshake: Handshake,
        sessions: Arc<Sessions>,
    ) -> impl Future<Output = ()> {
        self.opened.store(true, Ordering::Relaxed);
        self.accept_until_closed(listener, handshake, sessions)
    }

    async fn accept_until_closed(self, listener: TcpListener, handshake: Handshake, sessions: Arc<Sessions>) {
        loop {
            // Cancel safe: both only wait.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.closed.stopped() => return,
            };
            match &handshake {
                Handshake::Plain => sessions.accept(stream, remote),
                Handshake::Encrypted(encrypted) => encrypted.accept(&sessions, stream, remote),
                Handshake::WebSocket(upgrades) => upgrades.accept(&sessions, stream, remote),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_runtime::net::tcp;

    use super::*;
    use crate::nats::testing::Server;

    #[tokio::test]
    async fn the_gate_is_open_before_the_accept_task_first_runs() {
        let (gate, listener) = (AcceptGate::default(), tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap());
        assert!(!gate.is_open());

        let _not_polled = gate.clone().accept_clients(listener, Handshake::Plain, Server::start().sessions);

        assert!(gate.is_open());
    }
}
