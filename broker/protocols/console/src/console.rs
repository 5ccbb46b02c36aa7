//! The state that the console's routes share.

use std::sync::Arc;

use levee_config::Config;
use levee_config::levee::ConsoleMode;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_runtime::net::tcp;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::access::{Attempts, Policy, Sessions};
use crate::content::watch::Watches;
use crate::reports::history::Recorder;
use crate::reports::{Censuses, Inventories};
use crate::slots::Slots;

/// The search requests that one account may have in progress.
const SEARCHES_MAX: usize = 2;

pub(crate) struct Console {
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) sessions: Sessions,
    pub(crate) attempts: Attempts,
    pub(crate) inventories: Inventories,
    pub(crate) censuses: Censuses,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) watches: Watches,
    pub(crate) searches: Slots,
    /// API requests in progress. They may take half of the port's connections, so health checks and scrapes always get one.
    pub(crate) requests: Semaphore,
    /// The requests among them that wait for a message.
    followers: Semaphore,
    /// Built at the first request after a reload.
    policy: Mutex<Option<Arc<Policy>>>,
}

impl Console {
    pub(crate) fn new(monitor: Arc<Monitor>) -> Arc<Self> {
        let connections_max = tcp::handshakes_max();
        Arc::new(Self {
            recorder: Recorder::start(&monitor),
            monitor,
            sessions: Sessions::default(),
            attempts: Attempts::default(),
            inventories: Inventories::default(),
            censuses: Censuses::default(),
            watches: Watches::default(),
            searches: Slots::new("searches", SEARCHES_MAX),
            requests: Semaphore::new(connections_max / 2),
            followers: Semaphore::new(connections_max / 4),
            policy: Mutex::default(),
        })
    }

    pub(crate) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.monitor.active_config.load().config)
    }

    pub(crate) fn mode(&self) -> ConsoleMode {
        self.config().levee.console
    }

    /// `None` for a server on its own.
    pub(crate) fn cluster_name(&self) -> Option<String> {
        self.config().cluster.as_ref().map(|_| self.monitor.peers.cluster_name().0)
    }

    /// The access rules of the active configuration.
    pub(crate) fn policy(&self) -> Arc<Policy> {
        let mut policy = self.policy.lock();
        let config = self.config();
        policy.take_if(|policy| !Arc::ptr_eq(&policy.config, &config));
        Arc::clone(policy.get_or_insert_with(|| Arc::new(Policy::new(config, &self.monitor.sessions))))
    }

    /// Admits a request that waits for a message.
    pub(crate) fn follow(&self) -> Result<SemaphorePermit<'_>, Problem> {
        self.followers.try_acquire().map_err(|_| {
            let detail = "too many browsers are following streams or subjects on this server";
            Problem::new(http::StatusCode::TOO_MANY_REQUESTS, detail)
        })
    }

    /// Fails unless the console may change anything.
    pub(crate) fn require_read_write(&self) -> Result<(), Problem> {
        if self.mode() == ConsoleMode::ReadWrite {
            return Ok(());
        }
        Err(forbidden("the console is read-only; set levee { console: read_write } to allow changes"))
    }
}

pub(crate) fn forbidden(detail: &str) -> Problem {
    Problem::new(http::StatusCode::FORBIDDEN, detail)
}

pub(crate) fn no_jetstream() -> Problem {
    Problem::new(
        http::StatusCode::NOT_FOUND,
        "this server has no JetStream; open the console of one that has",
    )
}

pub(crate) fn no_response() -> Problem {
    Problem::unavailable("there was no response in time; the request may have had its effect")
}

/// Runs slow work on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    tasks::offload(work).await.map_err(Problem::unavailable)
}
