//! Fetches an account's JWT on first use, and again at an interval. A fetched JWT goes to the other servers like a pushed
//! one, because they route the account's messages and hold its streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt as _;
use levee_auth::AccountFetcher;
use levee_protocol::ids::AccountName;

use super::error::Error;
use super::lookup::LookupSource;
use super::replication::Replication;
use super::store::{Entry, Offer, Store};
use super::url::HttpSource;

/// Any client can cause a fetch, by naming an unknown account.
pub(super) const FETCHES_MAX: usize = 32;
/// A refresh leaves most permits to logins.
const REFRESHES_MAX: usize = FETCHES_MAX / 4;
/// Responders that come and go cause no more than one refresh in this time.
const REFRESH_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The source of the JWTs.
pub(super) enum Source {
    Http(Box<HttpSource>),
    Lookup(Box<LookupSource>),
}

/// Fetches accounts into the store.
pub(super) struct Fetcher {
    source: Source,
    replication: Arc<Replication>,
}

impl Fetcher {
    pub(super) fn new(source: Source, replication: Arc<Replication>) -> Self {
        Self { source, replication }
    }

    /// Fetches the known and the `wanted` accounts at an interval, and when a responder to lookups arrives. One that fails
    /// keeps its JWT. Runs until dropped.
    pub(super) async fn refresh(self: Arc<Self>, interval: Duration, wanted: impl Fn() -> Vec<AccountName>) {
        let lookups = match &self.source {
            Source::Http(_) => None,
            Source::Lookup(lookups) => Some(lookups),
        };
        let responders = lookups.map(|lookups| lookups.watch_responders());
        loop {
            let known = self.replication.store.live();
            let known = known.iter().map(|account| account.token.key.clone());
            let mut keys: BTreeSet<_> = known.chain(wanted()).collect();
            keys.retain(|key| lookups.is_none_or(|lookups| lookups.can_ask_for(key)));
            let pause = if keys.is_empty() { Duration::ZERO } else { interval.min(REFRESH_PAUSE_MIN) };
            Arc::clone(&self).refresh_all(keys).await;
            tokio::time::sleep(pause).await;
            match &responders {
                Some(responders) => responders.wait(interval.saturating_sub(pause)).await,
                None => tokio::time::sleep(interval.saturating_sub(pause)).await,
            }
        }
    }

    async fn refresh_all(self: Arc<Self>, keys: BTreeSet<AccountName>) {
        let fetches = futures::stream::iter(keys).map(move |key| {
            let fetcher = Arc::clone(&self);
            async move { fetcher.fetch(&key).await.err().map(|error| format!("{key}: {error}")) }
        });
        let outcomes: Vec<_> = fetches.buffer_unordered(REFRESHES_MAX).collect().await;
        let failures: Vec<String> = outcomes.into_iter().flatten().collect();
        if let Some(first) = failures.first() {
            tracing::warn!("{} accounts were not fetched from the resolver, such as {first}", failures.len());
        }
    }

    async fn fetch_one(&self, key: &AccountName) -> Result<Entry, Error> {
        let (own, store) = (&self.replication, &self.replication.store);
        let asked_at = own.now();
        let (token, is_lookup) = match &self.source {
            Source::Http(http) => (store.verify_for(key, &http.get(key).await?)?, false),
            Source::Lookup(lookups) => (lookups.get(key, own).await?, true),
        };
        let (now, is_known) = (own.now(), store.has(key, &token.encoded));
        let keep = move |store: &Store| match (is_known, is_lookup) {
            (true, _) => Ok(None),
            (false, true) => store.adopt(token, Offer { asked_at, wins_ties: true }, now),
            (false, false) => store.accept(token, now).map(Some),
        };
        // Also without a change: a concurrent login may have stored it, and it may not be in effect yet.
        if let Some(changed) = store.change(keep).await? {
            own.push(&[changed]).await;
        }
        store.get(key).filter(|entry| !entry.is_deleted).ok_or(Error::Deleted)
    }
}

#[async_trait]
impl AccountFetcher for Fetcher {
    /// Also fetches the unknown accounts that it imports from, directly or through others.
    async fn fetch(&self, account: &AccountName) -> Result<(), String> {
        let mut fetched = vec![self.fetch_one(account).await.map_err(|error| error.to_string())?];
        let mut tried = BTreeSet::new();
        while let Some(importer) = fetched.pop() {
            let exporters: Vec<_> = importer.account.exporters().cloned().collect();
            for exporter in exporters {
                if self.replication.store.get(&exporter).is_none() && tried.insert(exporter.clone()) {
                    // An import without its exporter is inactive, which the router logs.
                    fetched.extend(self.fetch_one(&exporter).await.ok());
                }
            }
        }
        Ok(())
    }
}
