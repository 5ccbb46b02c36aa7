//! Applies the resolver's accounts to the node. A changed JWT takes the same path as a reload of `accounts {}`: the active
//! configuration gets the converted accounts, and each part of the node is given that configuration.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use levee_cluster::Peers;
use levee_config::account::Accounts;
use levee_config::jwt::KeyKind;
use levee_config::{ActiveConfig, Config};
use levee_frontend::nats::Sessions;
use levee_jetstream::JetStream;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_resolver::{ActiveAccounts, Resolver, RunningResolver, Store};
use levee_runtime::tasks;
use parking_lot::{Mutex, MutexGuard};

use super::StartError;
use crate::protocols::Frontends;

/// Opens the resolver, if there is an operator, and puts its accounts into the configuration.
pub(super) fn open_resolver(config: &mut Config, now: Timestamp) -> Result<Option<Resolver>, StartError> {
    let resolver = config
        .operator
        .as_ref()
        .map(Resolver::open)
        .transpose()
        .map_err(|error| StartError::Resolver(error.to_string()))?;
    if let Some(resolver) = &resolver {
        config.accounts = resolver.store.active(&config.system_account(), now).accounts;
    }
    Ok(resolver)
}

/// The parts of a node that depend on the accounts.
pub(super) struct AccountUpdates {
    store: Arc<Store>,
    resolver: RunningResolver,
    active_config: Arc<ArcSwap<ActiveConfig>>,
    sessions: Arc<Sessions>,
    jetstream: Option<Arc<JetStream>>,
    /// Set once they have started.
    frontends: OnceLock<Frontends>,
    /// Keeps updates and reloads from interleaving.
    applying: Mutex<()>,
}

impl AccountUpdates {
    /// Starts the resolver, and applies its changes from now on.
    pub(super) fn start(
        resolver: Resolver,
        active_config: &Arc<ArcSwap<ActiveConfig>>,
        sessions: &Arc<Sessions>,
        peers: &Arc<Peers>,
        jetstream: Option<Arc<JetStream>>,
        tasks: &tasks::Scope,
    ) -> Arc<Self> {
        let system = active_config.load().config.system_account();
        let updates = Arc::new(Self {
            store: Arc::clone(&resolver.store),
            resolver: resolver.start(system, peers, sessions, tasks),
            active_config: Arc::clone(active_config),
            sessions: Arc::clone(sessions),
            jetstream,
            frontends: OnceLock::new(),
            applying: Mutex::new(()),
        });
        tasks.spawn("account updates", Arc::clone(&updates).run());
        updates
    }

    /// Takes the updates that the node has missed. Call before accepting clients.
    pub(super) async fn catch_up(&self, tasks: &tasks::Scope) {
        let (active_config, jetstream) = (Arc::clone(&self.active_config), self.jetstream.clone());
        // Streams and leaf links work without clients, so their accounts are needed before any login.
        let wanted = move || {
            let config = Arc::clone(&active_config.load().config);
            let linked = config.leafnodes.remotes.iter().map(|remote| &remote.account);
            let mut accounts: Vec<AccountName> =
                config.system_account.iter().chain(linked).cloned().collect();
            accounts.retain(|account| KeyKind::Account.is_key(account.as_str()));
            if let Some(jetstream) = &jetstream {
                jetstream
                    .nodes
                    .meta()
                    .read(|meta| accounts.extend(meta.all_streams().map(|stream| stream.account.clone())));
            }
            accounts
        };
        let has_routes =
            self.active_config.load().config.cluster.as_ref().is_some_and(|own| !own.routes.is_empty());
        if has_routes {
            self.resolver.wait_for_peer().await;
        }
        self.resolver.catch_up(wanted, tasks).await;
        self.apply();
    }

    /// Includes the started frontends in updates, beginning with those since the node's start.
    pub(super) fn attach(&self, frontends: Frontends) {
        let _ = self.frontends.set(frontends);
        self.apply();
    }

    /// Takes the preloads of a reloaded configuration, and puts the accounts into it. Updates wait for the guard.
    pub(super) fn begin_reload(&self, config: &mut Config) -> MutexGuard<'_, ()> {
        let guard = self.applying.lock();
        if let Some(Err(error)) =
            config.operator.as_ref().map(|operator| self.store.preload(&operator.preload))
        {
            tracing::error!("resolver_preload: {error}");
        }
        let active = self.store.active(&config.system_account(), self.sessions.now());
        config.accounts = active.accounts;
        self.sessions.external_auth().set_accounts(active.tokens);
        guard
    }

    /// Changes that arrive while one is applied are applied together. Runs until dropped.
    async fn run(self: Arc<Self>) {
        let mut changes = self.store.changes();
        loop {
            let count = *changes.borrow_and_update();
            let valid_until = self.apply();
            self.store.set_applied(count);
            let validity =
                valid_until.map_or(std::time::Duration::MAX, |at| at.since(self.sessions.now()).to_std());
            let _ = tokio::time::timeout(validity, changes.changed()).await;
        }
    }

    /// Returns when the accounts must be applied again, because an activation expires.
    fn apply(&self) -> Option<Timestamp> {
        let _guard = self.applying.lock();
        let before = self.active_config.load_full();
        let ActiveAccounts { accounts, tokens, valid_until } =
            self.store.active(&before.config.system_account(), self.sessions.now());
        let config = Arc::new(Config { accounts, ..Config::clone(&before.config) });
        self.active_config.store(Arc::new(ActiveConfig { config: Arc::clone(&config), since: before.since }));
        self.sessions.router().set_sharing(&config, &self.sessions.info().server_name);
        if let Some(jetstream) = &self.jetstream {
            jetstream.host.change_accounts(Accounts::of(&config));
        }
        // After routing and JetStream, which a new account's first client may use at once, and before the frontends,
        // which check their clients against these.
        self.sessions.external_auth().set_accounts(tokens);
        if let Some(frontends) = self.frontends.get() {
            frontends.reload(&config);
        }
        valid_until
    }
}
