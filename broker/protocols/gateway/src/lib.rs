//! The event gateway: CloudEvents over HTTP in, webhooks and live streams out. It is a frontend of the broker, and
//! `levee-events` has its rules.
//!
//! | module | contents |
//! |---|---|
//! | `protocol`, `block` | what the node needs to know of the gateway; its block of the configuration |
//! | `server`, `routes` | connections; the routes, their OpenAPI document, and cross-origin rules |
//! | `access` | authentication, and each user's client inside the broker; authors, and tokens for browsers |
//! | [`policy`] | what a request without credentials may do |
//! | `shares` | each account's share of connections and memory |
//! | `catalog` | this server's compiled copy of the resources in the meta state |
//! | `manage` | creating, reading and deleting resources, over HTTP and over NATS |
//! | `bus_directory` | what other protocols' publishers need to know of buses |
//! | `bus_events` | from a stored message to an event |
//! | `owned_streams` | which streams a bus created |
//! | `ingest` | from a request to a stored event, and the rules of a bus for all protocols |
//! | `keys` | the secret keys of an account |
//! | `schedule` | events on a timer |
//! | `read` | Server-Sent Events, WebSocket and pages |
//! | `programs`, `filters`, `turns` | where users' transforms, schemas and filters run, and each account's share of that |
//! | `trace` | the record of attempts, and what happened to an event |
//! | `trigger` | delivery to sinks, on the leader of a bus's stream |
//!
//! The web console shares [`policy`], [`Client`], [`Problem`] and [`Source`], and calls [`over_nats::Management`].
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod block;
mod body;
mod bus_directory;
mod bus_events;
pub mod bus_streams;
mod catalog;
mod filters;
mod gateway;
mod health;
mod ingest;
mod keys;
mod manage;
mod metrics;
mod owned_streams;
pub mod policy;
mod problem;
mod programs;
mod protocol;
mod read;
mod routes;
mod schedule;
mod server;
mod shares;
mod trace;
mod trigger;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use levee_config::Config;
use levee_extension::FrontendParts;
use levee_frontend::Frontend;
use levee_frontend::listener::Port;
use levee_reports::problemz;
use levee_runtime::tasks;

pub use self::access::Client;
pub use self::block::GatewayBlock;
use self::gateway::Gateway;
pub use self::manage::kept::KeptParts;
pub use self::manage::over_nats;
pub use self::problem::Problem;
pub use self::programs::run_if_worker;
pub use self::protocol::EventGateway;
pub use self::read::page::{Entry, Page, Source};
use self::server::Server;
pub use self::trigger::stored_sinks::forbidden_sinks;

/// Builds the gateway of a node.
fn frontend(parts: FrontendParts) -> Option<Box<dyn Frontend>> {
    metrics::describe();
    let FrontendParts { config, port, own_addresses, gate, sessions, jetstream, .. } = parts;
    let gateway = Gateway::new(&config, own_addresses, gate, sessions, jetstream?);
    let server = Server::new(&gateway, routes::router(&gateway));
    Some(Box::new(GatewayFrontend { gateway, server, port: Some(port) }))
}

struct GatewayFrontend {
    gateway: Arc<Gateway>,
    server: Arc<Server>,
    /// Until the start.
    port: Option<Port>,
}

#[async_trait]
impl Frontend for GatewayFrontend {
    fn start(&mut self, tasks: &tasks::Scope) {
        let Some(port) = self.port.take() else { return };
        if let Ok(address) = port.listener.local_addr() {
            let scheme = if port.keyring.is_some() { "https" } else { "http" };
            tracing::info!("Listening for events on {scheme}://{address}");
        }
        over_nats::register(&self.gateway, self.server.router());
        tasks.spawn("gateway catalog", catalog::follow(Arc::clone(&self.gateway)));
        tasks.spawn("schedules", schedule::supervise(Arc::clone(&self.gateway)));
        tasks.spawn("idle workers", Arc::clone(&self.gateway.catalog.workers).prune());
        tasks.spawn("triggers", trigger::supervise(Arc::clone(&self.gateway)));
        tasks.spawn("returned events", trigger::returns::watch(Arc::clone(&self.gateway)));
        tasks.spawn("trigger leaders", trigger::problems::watch_leaders(Arc::clone(&self.gateway)));
        tasks.spawn("idle sink connections", trigger::pool::prune(Arc::clone(&self.gateway)));
        tasks.spawn("gateway port", Arc::clone(&self.server).accept(port));
    }

    fn reload(&self, config: &Config) {
        self.gateway.reload(config);
    }

    fn problems(&self) -> Vec<problemz::Problem> {
        let mut problems = trigger::problems::list(&self.gateway);
        problems.extend(ingest::mqtt::problems(&self.gateway.catalog.snapshot()));
        problems
    }

    /// HTTP clients hold no state here, and readers resume on another server, so they are all released after the grace.
    async fn drain(&self, grace: Duration, _spread: Duration) {
        tokio::time::sleep(grace).await;
        self.gateway.refusing.stop();
        self.gateway.closing.stop();
    }

    async fn save(&self) {
        self.gateway.refusing.stop();
        self.gateway.triggers.finish().await;
        trace::recorder::finish(&self.gateway).await;
    }

    async fn stop(&self, timeout: Duration) {
        self.gateway.refusing.stop();
        self.gateway.triggers.abort();
        self.gateway.closing.stop();
        let _ = tokio::time::timeout(timeout, self.server.idle()).await;
    }
}
