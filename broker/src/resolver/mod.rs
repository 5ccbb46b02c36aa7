//! The account resolver of operator mode: keeps the account JWTs, the same on every server (decision 71).
//!
//! ```text
//!   preload, directory ─▶ ┐
//!   push (requests) ────▶ ├─▶ store ─▶ convert ─▶ the node applies them like a reload
//!   HTTP (url) ─────────▶ ┘    ▲ ▼
//!                         other servers (replication)
//! ```

mod convert;
mod directory;
mod replication;
mod requests;
mod store;
mod url;

use std::sync::Arc;

use levee_protocol::ids::AccountName;

pub(crate) use self::convert::ActiveAccounts;
use self::replication::Replication;
pub(crate) use self::store::Store;
use self::url::UrlFetcher;
use crate::cluster::Peers;
use crate::config::operator::{self, Operator};
use crate::frontend::nats::Sessions;
use crate::runtime::tasks;

/// The resolver of a node, before it has peers.
pub(crate) struct Resolver {
    pub(crate) store: Arc<Store>,
    http: Option<url::HttpSource>,
}

/// The running resolver.
pub(crate) struct RunningResolver {
    replication: Arc<Replication>,
    fetcher: Option<Arc<UrlFetcher>>,
}

impl Resolver {
    /// Loads the stored and preloaded accounts.
    pub(crate) fn open(operator: &Operator) -> Result<Self, String> {
        let http = match &operator.resolver {
            operator::Resolver::Url(settings) => Some(url::HttpSource::new(settings)?),
            operator::Resolver::Memory | operator::Resolver::Full(_) => None,
        };
        Ok(Self { store: Arc::new(Store::open(operator)?), http })
    }

    /// Serves other servers and the clients of the system account. Call before `peers` starts.
    pub(crate) fn start(
        self,
        system: AccountName,
        peers: &Arc<Peers>,
        sessions: &Arc<Sessions>,
        tasks: &tasks::Scope,
    ) -> RunningResolver {
        let replication = Replication::new(self.store, peers, sessions);
        requests::register(system, &replication);
        tasks.spawn("account sync", Arc::clone(&replication).run());
        let fetcher = self.http.map(|http| Arc::new(UrlFetcher::new(http, Arc::clone(&replication))));
        if let Some(fetcher) = &fetcher {
            sessions.external_auth().set_fetcher(Arc::<UrlFetcher>::clone(fetcher));
        }
        RunningResolver { replication, fetcher }
    }
}

impl RunningResolver {
    /// Takes the updates that this server missed from the connected servers, so that it does not accept revoked users.
    /// From then on, a URL resolver keeps the known and the `wanted` accounts fresh.
    pub(crate) async fn catch_up(
        &self,
        wanted: impl Fn() -> Vec<AccountName> + Send + 'static,
        tasks: &tasks::Scope,
    ) {
        self.replication.pull_from_all().await;
        if let Some(fetcher) = &self.fetcher {
            tasks.spawn("account refresh", Arc::clone(fetcher).refresh(wanted));
        }
    }
}
