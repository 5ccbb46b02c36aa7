//! Builds the rules of all accounts from a configuration, and expires reply subjects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use levee_config::Config;
use levee_config::sharing::{
    self, Export, Import, ImportFault, Kind, Renaming, ResolvedImport, ResponseType,
};
use levee_protocol::api::call;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::Trie;
use levee_runtime::clock::{self, Clock};
use levee_runtime::nuid;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::caller::ServerNames;
use super::imported_api::ImportedApi;
use super::latency::{self, Measurement};
use super::replies::{REPLY_PREFIX, ReplyTable};
use super::rules::{AccountRules, ServiceImport, StreamImport};
use crate::{AccountTable, Router};

const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// The stream imports of each account: the exporter, and the subjects.
pub(crate) type StreamImports = BTreeMap<AccountName, Vec<(AccountName, Renaming)>>;

/// The service imports from each account, by exported subject: the importer, and the subjects.
pub(crate) type ServiceImporters = BTreeMap<AccountName, Trie<(AccountName, Renaming)>>;

/// The state of imports that outlives a reload.
pub(crate) struct Registry {
    /// `_R_.<id>.`: the start of the reply subjects that this node resolves.
    prefix: String,
    state: Mutex<State>,
    measurements: Arc<latency::Queue>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The accounts that have rules.
    tables: Vec<Arc<AccountTable>>,
    /// The accounts that import or export a service. Peers know that they have interest in the reply prefix.
    replies: BTreeMap<AccountName, Arc<ReplyTable>>,
    reply_tables_created: u64,
    stream_imports: Arc<StreamImports>,
    /// The inactive imports that were logged.
    faults: BTreeSet<String>,
}

impl Default for Registry {
    fn default() -> Self {
        Self {
            prefix: format!("{}{}.", String::from_utf8_lossy(REPLY_PREFIX), nuid::generate(8)),
            state: Mutex::default(),
            measurements: Arc::default(),
            changed: Notify::new(),
        }
    }
}

/// Rules refer to the tables of accounts, which hold the rules.
impl Drop for Registry {
    fn drop(&mut self) {
        for table in &self.state.get_mut().tables {
            table.rules.store(None);
        }
    }
}

/// The rules of a configuration, while they are built.
struct Draft<'a> {
    router: &'a Router,
    state: &'a mut State,
    server: Arc<ServerNames>,
    rules: BTreeMap<AccountName, AccountRules>,
    replies: BTreeMap<AccountName, Arc<ReplyTable>>,
    stream_imports: StreamImports,
    service_importers: ServiceImporters,
}

impl Router {
    /// Applies the exports, imports and mappings of a configuration. An import that is not authorized is
    /// logged and stays inactive. Requests in flight keep their reply subjects while the two accounts share any
    /// service.
    pub fn set_sharing(&self, config: &Config, server_name: &str) {
        let cluster = config.cluster_name();
        if let Some(gateway) = &config.cluster_gateway {
            self.gateway_name.get_or_init(|| gateway.name.clone());
        }
        let server =
            ServerNames { server: server_name.to_owned(), cluster: cluster.unwrap_or("").to_owned() };
        let mut state = self.crossings.state.lock();
        let mut draft = Draft {
            router: self,
            state: &mut state,
            server: Arc::new(server),
            rules: BTreeMap::new(),
            replies: BTreeMap::new(),
            stream_imports: StreamImports::new(),
            service_importers: ServiceImporters::new(),
        };
        let global = AccountName::global();
        let mappings = config.accounts.iter().map(|account| (&account.name, &account.sharing.mappings));
        for (account, mappings) in mappings.chain([(&global, &config.mappings)]) {
            if !mappings.is_empty() {
                draft.rules_of(account).add_mappings(mappings, cluster);
            }
        }
        for (account, mapping) in config.leafnodes.default_domain_mappings() {
            draft.rules_of(account).add_mappings(&[mapping], cluster);
        }
        let mut faults = BTreeSet::new();
        let accounts = config.accounts.iter().map(|account| (&account.name, &account.sharing));
        for ResolvedImport { importer, import, export } in sharing::resolve(accounts) {
            match export {
                Ok(export) => draft.add_import(importer, import, export),
                Err(ImportFault::Redundant) => {}
                Err(fault) => {
                    let (subject, exporter) = (import.subjects.exported().as_str(), &import.account);
                    faults.insert(format!(
                        "account {importer}: import of {subject:?} from account {exporter} is inactive: {fault}"
                    ));
                }
            }
        }
        draft.add_api(config);
        for fault in faults.difference(&draft.state.faults) {
            tracing::warn!("{fault}");
        }
        draft.state.faults = faults;
        draft.install();
    }

    /// Whether a subject stands for the reply subject of an imported request, which only this node can resolve.
    #[must_use]
    pub fn is_own_import_reply(&self, subject: &[u8]) -> bool {
        subject.starts_with(self.crossings.prefix.as_bytes())
    }

    /// Announces mappings and imports on leaf links, after a link has attached.
    pub(crate) fn announce_imports(&self) {
        let state = self.crossings.state.lock();
        if !state.tables.is_empty() {
            self.announce_to_leaves(&state);
        }
    }

    fn announce_to_leaves(&self, state: &State) {
        let linked: BTreeSet<_> = self.leaves().linked_accounts().into_iter().collect();
        for account in &linked {
            let table = self.account(account);
            let served = || table.rules.load().as_ref().map(|rules| rules.served()).unwrap_or_default();
            self.leaves().serve(account, ("imports", 0), served);
        }
        for (importer, imports) in &*state.stream_imports {
            let has_link = imports.iter().any(|(exporter, _)| linked.contains(exporter));
            if has_link && self.local_interest().track_importer(&self.account(importer)) {
                self.services().announce(importer);
            }
        }
        self.leaves().set_imports(&state.stream_imports);
    }

    /// Expires reply subjects and publishes latency measurements, until it is dropped.
    pub async fn run_imports(self: Arc<Self>, clock: Clock) {
        let (registry, mut batch) = (&self.crossings, self.batch());
        let mut prune_at = clock::monotonic();
        loop {
            let is_idle = registry.state.lock().replies.is_empty();
            // Cancel safe: all only wait.
            tokio::select! {
                () = registry.changed.notified() => {}
                () = registry.measurements.arrival() => {}
                () = tokio::time::sleep_until(prune_at), if !is_idle => {
                    prune_at = clock::monotonic() + PRUNE_INTERVAL;
                    let tables: Vec<_> = registry.state.lock().replies.values().cloned().collect();
                    tables.iter().for_each(|table| table.prune(clock::ticks()));
                }
            }
            registry.measurements.take().iter().for_each(|one| Measurement::publish(one, &mut batch, &clock));
            batch.flush();
            if let Some(room) = batch.capacity() {
                let _ = tokio::time::timeout(PRUNE_INTERVAL, room).await;
            }
        }
    }
}

impl Draft<'_> {
    fn rules_of(&mut self, account: &AccountName) -> &mut AccountRules {
        let router = self.router;
        self.rules.entry(account.clone()).or_insert_with(|| AccountRules::new(router.account(account)))
    }

    fn replies_of(&mut self, account: &AccountName) -> Arc<ReplyTable> {
        let known = self.replies.get(account).or_else(|| self.state.replies.get(account)).cloned();
        let replies = known.unwrap_or_else(|| {
            let registry = &self.router.crossings;
            self.state.reply_tables_created += 1;
            let prefix = format!("{}{}.", registry.prefix, self.state.reply_tables_created);
            ReplyTable::new(self.router.account(account), prefix, Arc::clone(&registry.measurements))
        });
        self.replies.insert(account.clone(), Arc::clone(&replies));
        self.rules_of(account).own_replies = Some(Arc::clone(&replies));
        replies
    }

    fn add_import(&mut self, importer: &AccountName, import: &Import, export: &Export) {
        let (exporter, subjects) = (&import.account, import.subjects.clone());
        if import.kind == Kind::Stream {
            self.stream_imports
                .entry(importer.clone())
                .or_default()
                .push((exporter.clone(), subjects.clone()));
            let active = StreamImport { importer: self.router.account(importer), subjects };
            self.rules_of(exporter).stream_importers.insert(import.subjects.exported().as_bytes(), active);
            return;
        }
        let importers = self.service_importers.entry(exporter.clone()).or_default();
        importers.insert(subjects.exported().as_bytes(), (importer.clone(), subjects.clone()));
        // A response may have a reply subject too, so each account may respond to the other.
        for (requester, responder) in [(importer, exporter), (exporter, importer)] {
            let replies = self.replies_of(requester);
            self.rules_of(responder).requesters.insert(replies.prefix().into(), replies);
        }
        let active = ServiceImport {
            exporter: self.router.account(exporter),
            subjects,
            replies: self.replies_of(importer),
            share: import.share,
            is_singleton: export.response_type == ResponseType::Singleton,
            response_threshold: export.response_threshold,
            latency: export.latency.clone(),
            server: Arc::clone(&self.server),
        };
        self.rules_of(importer).service_imports.insert(import.subjects.local().as_bytes(), Arc::new(active));
    }

    /// Tells the accounts that import services about the server's own JetStream API.
    fn add_api(&mut self, config: &Config) {
        let domain = config.jetstream.as_ref().and_then(|jetstream| jetstream.domain.as_ref());
        let system = config.system_account();
        for account in &config.accounts {
            let rules = self.rules.get_mut(&account.name).filter(|rules| !rules.service_imports.is_empty());
            let Some(rules) = rules else { continue };
            rules.api = ImportedApi {
                domain_prefix: domain
                    .map(|domain| format!("{}.", call::domain_prefix(domain)).into_bytes().into()),
                replaces_own: account.jetstream.is_none() && account.name != system,
            };
        }
    }

    fn install(self) {
        let Self { router, state, rules, replies, stream_imports, service_importers, .. } = self;
        if state.tables.is_empty() && rules.is_empty() {
            return;
        }
        // Announced before the first request uses it, on the same ordered link.
        let filter = format!("{}>", router.crossings.prefix);
        for account in replies.keys().filter(|account| !state.replies.contains_key(*account)) {
            router.local_interest().added(account, filter.as_bytes(), b"");
        }
        for account in state.replies.keys().filter(|account| !replies.contains_key(*account)) {
            router.local_interest().removed(account, filter.as_bytes(), b"");
        }
        state.replies = replies;
        for table in state.tables.drain(..).filter(|table| !rules.contains_key(&table.name)) {
            table.rules.store(None);
        }
        for rules in rules.into_values() {
            let table = Arc::clone(&rules.table);
            table.rules.store(Some(Arc::new(rules)));
            state.tables.push(table);
        }
        state.stream_imports = Arc::new(stream_imports);
        router.watchers().set_imports(Arc::clone(&state.stream_imports), service_importers);
        router.invalidate_routes();
        router.announce_to_leaves(state);
        router.watchers().notify_all();
        router.crossings.changed.notify_one();
    }
}
