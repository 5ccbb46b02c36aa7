//! Leaf links: connections to servers outside the cluster, in nats-server's leaf protocol. This node accepts them as a
//! hub, and dials its remotes as a leaf. What crosses a link is decided in [`levee_router::leaf`].
//! The wire format, which cluster gateways share, is in `server_link`.
//!
//! | file | contents |
//! |---|---|
//! | this one | the frontend: start, reload and shutdown |
//! | [`registry`] | the open links, and what monitoring shows of them |
//! | [`remotes`] | whether each configured remote has a link |
//! | [`settings`] | the settings in effect, with authentication and certificates |
//! | [`accept`], [`dial`] | the two sides of the handshake |
//! | [`websocket`] | the upgrade of a dialed connection |
//! | [`documents`] | INFO and CONNECT |
//! | [`credentials`] | what a leaf presents to its hub |
//! | [`link`] | an open link: its read loop |
//! | [`gossip`] | the addresses and link counts of the cluster's other nodes |

mod accept;
mod credentials;
mod dial;
mod documents;
mod gossip;
mod link;
mod registry;
mod remotes;
mod settings;
mod websocket;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use levee_config::{Config, LeafRemote};
use levee_reports::problemz::Problem;
use levee_router::closing::CloseReason;
use levee_router::leaf::rules::FrontendSubjects;
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;
use parking_lot::Mutex;

pub use self::registry::{LeafLinks, LeafTotals, LeafView};
pub use self::remotes::RemoteView;
use crate::Frontend;

/// The leaf port and the remotes of a node.
pub struct LeafFrontend {
    links: Arc<LeafLinks>,
    /// Until the start.
    listener: Option<TcpListener>,
    /// One task for each remote. Dropping it closes its link.
    dialers: Mutex<Vec<(LeafRemote, tasks::Scope)>>,
}

impl LeafFrontend {
    /// Accepts leaf nodes on `listener`, if there is one, and dials the configured remotes.
    pub fn new(links: Arc<LeafLinks>, listener: Option<TcpListener>, subjects: FrontendSubjects) -> Self {
        links.frontend_subjects.store(Arc::new(subjects));
        Self { links, listener, dialers: Mutex::default() }
    }

    /// Starts and stops dialers to match the settings. The links of unchanged remotes stay open.
    fn dial_remotes(&self) {
        let (settings, mut dialers) = (self.links.settings(), self.dialers.lock());
        dialers.retain(|(remote, _)| settings.leaf.remotes.contains(remote));
        for remote in &settings.leaf.remotes {
            if dialers.iter().all(|(known, _)| known != remote) {
                let task = tasks::Scope::default();
                task.spawn("dial a hub", dial::run(Arc::clone(&self.links), remote.clone()));
                dialers.push((remote.clone(), task));
            }
        }
    }
}

#[async_trait]
impl Frontend for LeafFrontend {
    fn start(&mut self, tasks: &tasks::Scope) {
        if let Some(listener) = self.listener.take() {
            tasks.spawn("leaf port", accept::listen(Arc::clone(&self.links), listener));
            tasks.spawn("leaf gossip", gossip::run(Arc::clone(&self.links)));
        }
        self.dial_remotes();
    }

    fn reload(&self, config: &Config) {
        self.links.configure(config);
        self.dial_remotes();
    }

    fn problems(&self) -> Vec<Problem> {
        self.links.remotes().into_iter().filter_map(RemoteView::problem).collect()
    }

    /// Links stay open, because the remaining clients need them. Leaves learn that this node's address is withdrawn.
    async fn drain(&self, _grace: Duration, _spread: Duration) {}

    async fn stop(&self, timeout: Duration) {
        let open = self.links.handles();
        for link in &open {
            link.close(CloseReason::ServerShutdown, "");
        }
        self.dialers.lock().clear();
        let closed = join_all(open.iter().map(|link| link.subscriber.outbound.closed()));
        let _ = tokio::time::timeout(timeout, closed).await;
    }
}
