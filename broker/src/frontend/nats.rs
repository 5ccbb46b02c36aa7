//! The ports of NATS clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::frontend::encrypted::Encrypted;
use crate::frontend::websocket::Upgrades;
use crate::runtime::net::TcpListener;
use crate::runtime::tasks;
use crate::session::Sessions;

/// The handshake that precedes a session.
pub enum Manner {
    /// Nothing.
    Plain,
    /// TLS, required or optional.
    Encrypted(Arc<Encrypted>),
    /// The WebSocket upgrade, with or without TLS before it.
    WebSocket(Arc<Upgrades>),
}

/// Controls whether clients are accepted: from [`Door::let_in`] until it is closed.
#[derive(Clone, Debug, Default)]
pub struct Door {
    opened: Arc<AtomicBool>,
    closed: tasks::Stop,
}

impl Door {
    /// Whether new clients are accepted.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.opened.load(Ordering::Relaxed) && !self.closed.is_stopped()
    }

    /// Stops accepting clients. Existing connections stay open.
    pub fn close(&self) {
        self.closed.stop();
    }

    /// Accepts clients on a port until [`Door::close`]. Before this call they wait in the listen backlog.
    pub async fn let_in(self, listener: TcpListener, manner: Manner, sessions: Arc<Sessions>) {
        self.opened.store(true, Ordering::Relaxed);
        loop {
            // Cancel safe: both only wait.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.closed.stopped() => return,
            };
            match &manner {
                Manner::Plain => sessions.welcome(stream, remote),
                Manner::Encrypted(encrypted) => encrypted.welcome(&sessions, stream, remote),
                Manner::WebSocket(upgrades) => upgrades.welcome(&sessions, stream, remote),
            }
        }
    }
}
