//! The account resolver of operator mode: keeps the account JWTs, the same on every server (broker/design/accounts.md).
//!
//! ```text
//!   preload, directory ─────▶ ┐
//!   push (requests) ────────▶ │
//!   url, lookup (fetcher) ──▶ ├─▶ store ─▶ convert ─▶ the node applies them like a reload
//!   leaf links (leaf_sync) ─▶ ┘    ▲ ▼
//!                             other servers (replication)
//! ```
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod convert;
mod directory;
mod error;
mod fetcher;
mod inbox;
mod leaf_sync;
mod lookup;
mod pack;
mod replication;
mod requests;
mod store;
mod url;

use std::sync::Arc;

use levee_cluster::Peers;
use levee_config::operator::{self, Operator};
use levee_frontend::nats::Sessions;
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;

pub use self::convert::ActiveAccounts;
pub use self::error::Error;
use self::fetcher::{Fetcher, Source};
use self::leaf_sync::LeafSync;
use self::lookup::LookupSource;
use self::replication::Replication;
pub use self::store::Store;

/// The resolver of a node, before it has peers.
pub struct Resolver {
    /// The accounts that it knows.
    pub store: Arc<Store>,
    http: Option<url::HttpSource>,
}

/// The running resolver.
pub struct RunningResolver {
    replication: Arc<Replication>,
    fetcher: Option<Arc<Fetcher>>,
}

impl Resolver {
    /// Loads the stored and preloaded accounts.
    pub fn open(operator: &Operator) -> Result<Self, Error> {
        let http = match &operator.resolver {
            operator::Resolver::Url(settings) => Some(url::HttpSource::new(settings)?),
            operator::Resolver::Memory | operator::Resolver::Full(_) => None,
        };
        Ok(Self { store: Arc::new(Store::open(operator)?), http })
    }

    /// Serves other servers and the clients of the system account. Call before `peers` starts.
    pub fn start(
        self,
        system: AccountName,
        peers: &Arc<Peers>,
        sessions: &Arc<Sessions>,
        tasks: &tasks::Scope,
    ) -> RunningResolver {
        let replication = Replication::new(self.store, peers, sessions);
        requests::register(system.clone(), &replication);
        tasks.spawn("account sync", Arc::clone(&replication).run());
        let (router, mut source) = (sessions.router(), self.http.map(|http| Source::Http(Box::new(http))));
        if let operator::Resolver::Full(full) = &replication.store.kind {
            if !full.is_cache {
                let packs = pack::serve(Arc::clone(&replication), Arc::clone(router), system.clone());
                tasks.spawn("account packs", packs);
            }
            let sync =
                LeafSync::new(Arc::clone(&replication), Arc::clone(router), system.clone(), full.clone());
            tasks.spawn("account sync over leaf links", sync.run());
            source = Some(Source::Lookup(Box::new(LookupSource::new(router, system, full.lookup_timeout))));
        }
        let fetcher = source.map(|source| Arc::new(Fetcher::new(source, Arc::clone(&replication))));
        if let Some(fetcher) = &fetcher {
            sessions.external_auth().set_fetcher(Arc::<Fetcher>::clone(fetcher));
        }
        RunningResolver { replication, fetcher }
    }
}

impl RunningResolver {
    /// Waits a short time for another server to catch up from.
    pub async fn wait_for_peer(&self) {
        self.replication.wait_for_peer().await;
    }

    /// Takes the updates that this server missed from the connected servers, so that it does not accept revoked users.
    /// From then on, a URL or cache resolver keeps the known and the `wanted` accounts fresh.
    pub async fn catch_up(
        &self,
        wanted: impl Fn() -> Vec<AccountName> + Send + 'static,
        tasks: &tasks::Scope,
    ) {
        self.replication.pull_from_all().await;
        let interval = match &self.replication.store.kind {
            operator::Resolver::Url(_) => Some(url::REFRESH_INTERVAL),
            operator::Resolver::Full(full) => full.is_cache.then_some(full.interval),
            operator::Resolver::Memory => None,
        };
        if let Some((fetcher, interval)) = self.fetcher.as_ref().zip(interval) {
            tasks.spawn("account refresh", Arc::clone(fetcher).refresh(interval, wanted));
        }
    }
}
