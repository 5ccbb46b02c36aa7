//! The cluster gateway: connections to the other clusters of a super-cluster, in nats-server's gateway protocol. What crosses
//! them is decided in [`levee_router::super_cluster`].
//!
//! | file | contents |
//! |---|---|
//! | this one | the frontend: start, reload and shutdown |
//! | [`registry`] | the known clusters and their connections |
//! | [`settings`] | the settings in effect, with authentication |
//! | [`accept`], [`dial`] | the two sides of the handshake |
//! | [`documents`] | INFO and CONNECT |
//! | [`handle`] | what both kinds of open connections share |
//! | [`inbound`], [`outbound`] | their read loops, for messages and for interest |
//! | [`gossip`] | what the servers of this cluster exchange |
//! | [`views`] | monitoring and problems |

mod accept;
mod dial;
mod documents;
mod gossip;
mod handle;
mod inbound;
mod outbound;
mod registry;
mod settings;
mod views;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use levee_config::Config;
use levee_reports::problemz::Problem;
use levee_router::closing::CloseReason;
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;

pub use self::registry::{ClusterGateway, ClusterGatewayParts};
pub use self::views::{ClusterGatewayTotals, ClusterView, ConnectionView};
use crate::Frontend;

/// The gateway port and the dialers of a node.
pub struct SuperClusterFrontend {
    gateway: Arc<ClusterGateway>,
    /// Until the start.
    listener: Option<TcpListener>,
}

impl SuperClusterFrontend {
    /// Accepts other clusters on `listener`, and dials them.
    pub fn new(gateway: Arc<ClusterGateway>, listener: TcpListener) -> Self {
        Self { gateway, listener: Some(listener) }
    }
}

#[async_trait]
impl Frontend for SuperClusterFrontend {
    fn start(&mut self, tasks: &tasks::Scope) {
        if let Some(listener) = self.listener.take() {
            tasks.spawn("cluster gateway port", accept::listen(Arc::clone(&self.gateway), listener));
            tasks.spawn("cluster gateway gossip", gossip::run(Arc::clone(&self.gateway)));
        }
        self.gateway.dial_configured();
    }

    fn reload(&self, config: &Config) {
        self.gateway.configure(config);
    }

    fn problems(&self) -> Vec<Problem> {
        self.gateway.problems()
    }

    /// Connections stay open, because the remaining clients need them. Other clusters learn that this node's address is withdrawn.
    async fn drain(&self, _grace: Duration, _spread: Duration) {}

    async fn stop(&self, timeout: Duration) {
        let open = self.gateway.close_all(CloseReason::ServerShutdown);
        let closed = join_all(open.iter().map(|connection| connection.subscriber.outbound.closed()));
        let _ = tokio::time::timeout(timeout, closed).await;
    }
}

/// The dialers hold the gateway, which holds them.
impl Drop for SuperClusterFrontend {
    fn drop(&mut self) {
        self.gateway.close_all(CloseReason::ServerShutdown);
    }
}
