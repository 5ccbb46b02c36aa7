//! Frontends: the protocols by which clients reach the router. None depends on streams or Raft.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod admission;
pub mod callout;
pub mod client;
mod encrypted;
mod gossip;
pub mod leaf;
pub mod listener;
pub mod nats;
pub mod nats_ports;
mod server_link;
pub mod settings;
pub mod super_cluster;
mod websocket;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use levee_config::Config;
use levee_reports::problemz::Problem;
use levee_runtime::tasks;

pub use self::gossip::{gossip_connect_urls, gossip_connected};
use self::websocket::WebSocketAcceptor;

/// The lifecycle of a frontend. Its ports are open before the node's store is, so that a taken port changes nothing.
#[async_trait]
pub trait Frontend: Send + Sync {
    /// Starts accepting clients. Called once, when the node is ready.
    fn start(&mut self, tasks: &tasks::Scope);

    /// Takes the connections to its path on the WebSocket port, if it has one.
    fn websocket_acceptor(&self) -> Option<Arc<dyn WebSocketAcceptor>> {
        None
    }

    /// Stores the settings with which its sessions reauthorize. Called before any frontend's [`Self::reload`], because that of
    /// the NATS ports signals the sessions of all protocols.
    fn prepare_reload(&self, _config: &Config) {}

    /// Applies a validated configuration, and disconnects clients that it no longer authorizes.
    fn reload(&self, config: &Config);

    /// Its part of the server's list of problems. Called every few seconds on a blocking thread, so it only reads local state.
    fn problems(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// Its name and its entry among the `protocols` of `/jsz`. Called on a blocking thread.
    fn report(&self) -> Option<(&'static str, serde_json::Value)> {
        None
    }

    /// Lame duck mode: waits for `grace`, then disconnects the clients over `spread`. The node's
    /// [`listener::AcceptGate`] is closed by then.
    async fn drain(&self, grace: Duration, spread: Duration);

    /// Stores the state of its clients, and may disconnect them for that. Called before [`Self::stop`], while streams still
    /// accept writes.
    async fn save(&self) {}

    /// Disconnects all clients, and waits up to `timeout` for their output to be written.
    async fn stop(&self, timeout: Duration);
}
