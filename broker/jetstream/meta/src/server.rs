//! The facilities of this server that JetStream uses and that know no replica.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, Guard};
use levee_cluster::site::Links;
use levee_config::Config;
use levee_config::account::Accounts;
use levee_config::levee::FsyncPolicy;
use levee_config::stream_limits::{BatchLimits, Limits};
use levee_protocol::api::ServerLimits;
use levee_protocol::api::envelope::Strictness;
use levee_raft::Groups;
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_storage::Storage;
use levee_tier::Tier;

use crate::audit;
use crate::directory::Directory;
use crate::distances::Distances;
use crate::nodes::Nodes;
use crate::permits::Permits;
use crate::site_levels::SiteLevels;

/// This server's store, connections and settings.
pub struct Server {
    /// The nodes of the cluster.
    pub nodes: Arc<Nodes>,
    clock: Clock,
    storage: Arc<Storage>,
    groups: OnceLock<Arc<Groups>>,
    /// Kept for the groups until they are attached.
    snapshot_rate: AtomicU64,
    tier: OnceLock<Arc<Tier>>,
    router: Arc<Router>,
    links: Arc<Links>,
    directory: Arc<Directory>,
    accounts: ArcSwap<Accounts>,
    limits: Limits,
    /// `jetstream { limits }`, as of the last reload.
    stream_limits: ArcSwap<(ServerLimits, BatchLimits)>,
    strictness: ArcSwap<Strictness>,
    fsync_policy: ArcSwap<FsyncPolicy>,
    permits: Permits,
    distances: Distances,
    pub(crate) site_levels: SiteLevels,
    pub(crate) audit: audit::Queue,
}

levee_runtime::thread_safe! {
    Server: nodes, clock, storage, groups, snapshot_rate, tier, router, links, directory, accounts, limits,
    stream_limits, strictness, fsync_policy, permits, distances, site_levels, audit
}

impl Server {
    /// A server without Raft groups or an object store yet.
    pub fn new(
        nodes: Nodes,
        clock: Clock,
        storage: Arc<Storage>,
        router: Arc<Router>,
        accounts: Accounts,
        limits: Limits,
    ) -> Arc<Self> {
        nodes.peers().set_clock(clock.clone());
        Arc::new(Self {
            links: Links::new(nodes.domain(), &nodes.identity().name, nodes.peers()),
            strictness: ArcSwap::default(),
            fsync_policy: ArcSwap::default(),
            stream_limits: ArcSwap::from_pointee((nodes.identity().limits, limits.batches)),
            nodes: Arc::new(nodes),
            clock,
            storage,
            groups: OnceLock::new(),
            snapshot_rate: AtomicU64::new(0),
            tier: OnceLock::new(),
            router,
            directory: Arc::new(Directory::new()),
            accounts: ArcSwap::from_pointee(accounts),
            limits,
            permits: Permits::default(),
            distances: Distances::default(),
            site_levels: SiteLevels::default(),
            audit: audit::Queue::default(),
        })
    }

    /// The Raft groups exist once the node belongs to a cluster.
    pub fn attach_groups(&self, groups: Arc<Groups>) {
        levee_runtime::blocking::set_release(levee_raft::release_local_tasks);
        assert!(self.groups.set(groups).is_ok(), "groups are attached once");
        self.groups().set_snapshot_rate(self.snapshot_rate.load(Ordering::SeqCst));
    }

    /// Limits the snapshots that this server sends and receives, in bytes per second.
    pub fn set_snapshot_rate(&self, rate: u64) {
        self.snapshot_rate.store(rate, Ordering::SeqCst);
        if let Some(groups) = self.groups.get() {
            groups.set_snapshot_rate(rate);
        }
    }

    /// Sets the object store, once.
    pub fn set_tier(&self, tier: Arc<Tier>) {
        assert!(self.tier.set(tier).is_ok(), "the tier is attached once");
    }

    /// The node's clock.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The node's store.
    #[must_use]
    pub fn storage(&self) -> &Arc<Storage> {
        &self.storage
    }

    /// The node's Raft groups. Only called after the node belongs to a cluster.
    #[must_use]
    pub fn groups(&self) -> &Arc<Groups> {
        self.groups.get().expect("groups are attached before anything opens one")
    }

    /// The object store of tiered streams, if one is configured.
    #[must_use]
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.get()
    }

    /// The message router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// The links to other sites.
    #[must_use]
    pub fn links(&self) -> &Arc<Links> {
        &self.links
    }

    /// Which streams exist and who leads them.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The directory, for a part that outlives a borrow of this server.
    #[must_use]
    pub fn shared_directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory)
    }

    /// The current accounts. Do not hold the guard for long.
    #[must_use]
    pub fn accounts(&self) -> Guard<Arc<Accounts>> {
        self.accounts.load()
    }

    /// Configured limits other than storage.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The current bounds for streams and consumers that are created or updated through this server.
    #[must_use]
    pub fn server_limits(&self) -> ServerLimits {
        self.stream_limits.load().0
    }

    /// The current limits of publish batches.
    #[must_use]
    pub fn batch_limits(&self) -> BatchLimits {
        self.stream_limits.load().1
    }

    /// How this server treats unknown fields in the API requests that nats-server has too.
    #[must_use]
    pub fn strictness(&self) -> Strictness {
        **self.strictness.load()
    }

    /// Applies `jetstream { strict }`.
    pub fn set_strictness(&self, config: &Config) {
        self.strictness.store(Arc::new(config.strictness));
    }

    /// Which streams may acknowledge publishes before the sync, and which do so by default.
    #[must_use]
    pub fn fsync_policy(&self) -> Arc<FsyncPolicy> {
        self.fsync_policy.load_full()
    }

    /// Applies `levee { default_fsync, require_fsync }`.
    pub fn set_fsync_policy(&self, config: &Config) {
        self.fsync_policy.store(Arc::new(config.levee.fsync.clone()));
    }

    /// Applies the reloaded limits other than storage.
    pub fn change_limits(&self, config: &Config) {
        self.limits.change(config);
        if let Some(jetstream) = &config.jetstream {
            self.stream_limits.store(Arc::new((jetstream.limits, jetstream.batches)));
        }
    }

    /// The limits on concurrent work.
    pub fn permits(&self) -> &Permits {
        &self.permits
    }

    /// The round trips to the origins of mirrors and sources.
    pub fn distances(&self) -> &Distances {
        &self.distances
    }

    /// Replaces the accounts, and returns the former ones.
    pub fn swap_accounts(&self, accounts: Accounts) -> Arc<Accounts> {
        self.accounts.swap(Arc::new(accounts))
    }

    /// The node's Raft groups, if it belongs to a cluster yet.
    pub fn groups_if_attached(&self) -> Option<&Arc<Groups>> {
        self.groups.get()
    }

    /// Closes all groups, if there are any yet, and checkpoints their in-memory state.
    pub async fn close_groups(&self) {
        if let Some(groups) = self.groups.get() {
            groups.shutdown().await;
        }
    }
}
