//! The services on `$SYS.REQ` and the events on `$SYS.SERVER` and `$SYS.ACCOUNT` (broker/design/operations.md).
//!
//! ```text
//!   system account ─▶ listener (subscriptions on every node) ─┐
//!                                                             ├─▶ lane ─▶ respond ─▶ reports of `http`
//!   other accounts ─▶ relay (a service; forwards to peers) ───┘
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `subjects` | the table of request subjects |
//! | `options` | a request's JSON options, as a server filter and report parameters |
//! | `listener`, `relay` | how requests arrive |
//! | `lane` | the limits on waiting and running requests |
//! | `respond` | one request's response |
//! | `encoding` | compressed responses |
//! | `events` | heartbeats and events |

mod encoding;
mod events;
mod lane;
mod listener;
mod options;
mod relay;
mod respond;
mod subjects;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use levee_protocol::ids::AccountName;
use levee_reports::system::Server;
use levee_router::Router;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::lane::Lane;
use crate::Monitor;
use crate::http::Monitoring;

/// Reloads that may wait for the program.
const RELOADS_MAX: usize = 4;

/// A node's system services and events.
pub struct System {
    monitor: Arc<Monitor>,
    reports: Arc<Monitoring>,
    /// The system account, which a reload cannot change.
    account: AccountName,
    /// Requests of operators. Other accounts have their own lane, so that they cannot delay these.
    operators: Lane,
    tenants: Lane,
    reloads: mpsc::Sender<ReloadRequest>,
    requested_reloads: tokio::sync::Mutex<mpsc::Receiver<ReloadRequest>>,
    /// Numbers this server's responses and events.
    seq: AtomicU64,
    /// Accounts whose changed connection count is still to be published.
    changed_accounts: Mutex<BTreeSet<AccountName>>,
}

/// A request to reload the configuration, which only the program that read it can do.
#[derive(Debug)]
pub struct ReloadRequest(oneshot::Sender<Result<(), String>>);

impl ReloadRequest {
    /// Responds with the outcome of the reload.
    pub fn respond(self, outcome: Result<(), String>) {
        // The request may have timed out.
        let _ = self.0.send(outcome);
    }
}

impl System {
    /// Serves requests and publishes events until `tasks` is stopped.
    pub fn start(monitor: Arc<Monitor>, reports: Arc<Monitoring>, tasks: &tasks::Scope) -> Arc<Self> {
        let (reloads, requested_reloads) = mpsc::channel(RELOADS_MAX);
        let account = monitor.active_config.load().config.system_account();
        let system = Arc::new(Self {
            monitor,
            reports,
            account,
            operators: Lane::new(4),
            tenants: Lane::new(2),
            reloads,
            requested_reloads: tokio::sync::Mutex::new(requested_reloads),
            seq: AtomicU64::new(0),
            changed_accounts: Mutex::default(),
        });
        relay::register(&system);
        system.monitor.sessions.observe(Arc::<Self>::downgrade(&system));
        tasks.spawn("system requests", listener::listen(Arc::clone(&system)));
        tasks.spawn("system heartbeats", events::send_heartbeats(Arc::clone(&system)));
        tasks.spawn("account connections", events::send_connection_counts(Arc::clone(&system)));
        system
    }

    /// Waits for the next request to reload the configuration. Cancel safe.
    pub async fn reload_requested(&self) -> ReloadRequest {
        self.requested_reloads.lock().await.recv().await.expect("`self` holds a sender")
    }

    fn router(&self) -> &Arc<Router> {
        self.monitor.sessions.router()
    }

    /// The `server` object of a response or event.
    fn server(&self) -> Server {
        let config = &self.monitor.active_config.load().config;
        Server {
            seq: self.seq.fetch_add(1, Ordering::Relaxed) + 1,
            tags: config.server_tags.clone(),
            metadata: config.server_metadata.iter().cloned().collect(),
            ..self.monitor.sessions.server_summary()
        }
    }
}
