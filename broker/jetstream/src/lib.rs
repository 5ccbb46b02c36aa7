//! Streams, consumers and their API. [`JetStream`] assembles the parts, such as [`Replicas`], [`Nodes`],
//! [`Directory`] and [`Quota`]. Code that needs only one or two parts takes those.
//!
//! The message path enters through [`levee_router::Services`], peers through `peer_frames` and `rpcs`.
//!
//! This crate is internal to Levee. A program that embeds a server uses `levee-broker`, whose paths are stable.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod advisory;
mod announcements;
pub mod api;
pub mod api_stats;
pub mod backup;
pub mod balance;
pub mod consumer;
pub mod directory;
pub mod forwarder;
mod identity;
mod lanes;
mod leader_wait;
mod leaf_interest;
pub mod meta;
pub mod mirror;
pub mod nodes;
mod peer_frames;
mod permits;
pub mod proxy;
pub mod quota;
pub mod readiness;
pub mod rebuild;
pub mod recovery;
pub mod remote_api;
mod repair;
pub mod replicas;
pub mod replication;
pub mod resources;
pub mod rpcs;
pub mod scrub;
pub mod services;
mod shutdown;
mod spans;
pub mod stream;
pub mod tiering;
pub mod upgrade;

use std::sync::{Arc, OnceLock};

use arc_swap::{ArcSwap, Guard};
use levee_cluster::Peers;
use levee_cluster::site::Links;
use levee_config::account::Accounts;
use levee_config::stream_limits::Limits;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::Groups;
use levee_router::Router;
use levee_runtime::clock::Clock;
use levee_storage::Storage;
use levee_tier::Tier;

pub use self::api_stats::ApiCalls;
pub use self::identity::Identity;
use crate::api::frontends::FrontendEndpoints;
use crate::api_stats::ApiStats;
use crate::backup::Transfers;
use crate::balance::Balancer;
use crate::consumer::pulls::Pulls;
use crate::directory::Directory;
use crate::forwarder::Forwarder;
use crate::lanes::Lanes;
use crate::meta::Meta;
use crate::meta::bootstrap::Bootstrap;
use crate::nodes::Nodes;
use crate::permits::Permits;
use crate::quota::Quota;
use crate::rebuild::Rebuilds;
use crate::recovery::Recovery;
use crate::replicas::Replicas;
use crate::scrub::Scrubber;
use crate::stream::ingest::barrier::PendingBarriers;
use crate::stream::{LeaderHandle, Replica};

/// The JetStream subsystem of a node.
pub struct JetStream {
    nodes: Nodes,
    clock: Clock,
    storage: Arc<Storage>,
    groups: OnceLock<Arc<Groups>>,
    tier: OnceLock<Arc<Tier>>,
    router: Arc<Router>,
    links: Arc<Links>,
    directory: Arc<Directory>,
    forwarder: Arc<Forwarder>,
    pulls: Pulls,
    /// Forwarded requests that may block on their stream.
    lanes: Lanes,
    replicas: Replicas,
    rebuilds: Rebuilds,
    accounts: ArcSwap<Accounts>,
    quota: Quota,
    limits: Limits,
    transfers: Transfers,
    replication: replication::Shared,
    resources: resources::Shared,
    pending_barriers: PendingBarriers,
    balancer: Balancer,
    recovery: Recovery,
    scrubber: Scrubber,
    permits: Permits,
    api_stats: ApiStats,
    frontend_endpoints: FrontendEndpoints,
}

impl JetStream {
    /// Assembles the subsystem from its parts.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "called once; these are the parts")]
    pub fn new(
        identity: Identity,
        clock: Clock,
        storage: Arc<Storage>,
        router: Arc<Router>,
        peers: Arc<Peers>,
        meta: Arc<Meta>,
        bootstrap: Arc<Bootstrap>,
        accounts: Accounts,
        quota: Quota,
        limits: Limits,
    ) -> Arc<Self> {
        let directory = Arc::new(Directory::new());
        let jetstream = Arc::new_cyclic(|weak| Self {
            forwarder: Forwarder::new(
                identity.node,
                Arc::clone(&router),
                Arc::clone(&peers),
                Arc::clone(&directory),
                weak.clone(),
            ),
            directory,
            pulls: Pulls::new(Arc::clone(&router)),
            lanes: Lanes::default(),
            links: Links::new(&identity.domain, &identity.name, &peers),
            nodes: Nodes { identity, peers, meta, bootstrap },
            clock,
            storage,
            groups: OnceLock::new(),
            tier: OnceLock::new(),
            router,
            accounts: ArcSwap::from_pointee(accounts),
            quota,
            limits,
            transfers: Transfers::default(),
            replication: replication::Shared::default(),
            resources: resources::Shared::default(),
            pending_barriers: PendingBarriers::default(),
            balancer: Balancer::default(),
            recovery: Recovery::default(),
            scrubber: Scrubber::default(),
            permits: Permits::default(),
            replicas: Replicas::default(),
            rebuilds: Rebuilds::default(),
            api_stats: ApiStats::default(),
            frontend_endpoints: FrontendEndpoints::default(),
        });
        jetstream.peers().set_clock(jetstream.clock.clone());
        jetstream.listen_to_peers();
        jetstream
    }

    /// The Raft groups exist once the node belongs to a cluster.
    pub fn attach_groups(&self, groups: Arc<Groups>) {
        assert!(self.groups.set(groups).is_ok(), "groups are attached once");
    }

    /// Sets the object store, before any replica is opened.
    pub fn attach_tier(&self, tier: Arc<Tier>) {
        assert!(self.tier.set(tier).is_ok(), "the tier is attached once");
    }

    /// The object store of tiered streams, if one is configured.
    #[must_use]
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.get()
    }

    /// The endpoints that frontends serve.
    #[must_use]
    pub fn frontend_endpoints(&self) -> &FrontendEndpoints {
        &self.frontend_endpoints
    }

    /// The node's fixed settings.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.nodes.identity
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.nodes.identity.node
    }

    /// The JetStream domain, or empty.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.nodes.identity.domain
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

    /// The current accounts. Do not hold the guard for long.
    #[must_use]
    pub fn accounts(&self) -> Guard<Arc<Accounts>> {
        self.accounts.load()
    }

    /// Replaces the accounts. Data of accounts that lose JetStream is kept but becomes unreachable.
    pub fn change_accounts(&self, accounts: Accounts) {
        quota::change_accounts(self, accounts.quotas());
        let before = self.accounts.swap(Arc::new(accounts));
        for replica in self.replicas.all() {
            let assignment = replica.assignment();
            let (was_served, is_served) = (
                before.may_have_streams(&assignment.account),
                self.accounts().may_have_streams(&assignment.account),
            );
            if let Some(leader) = replica.leader().filter(|_| was_served != is_served) {
                leader.rebuild();
            }
        }
        // Sessions cache whether a stream captures their subjects.
        self.router.invalidate_routes();
    }

    /// The storage quotas.
    #[must_use]
    pub fn quota(&self) -> &Quota {
        &self.quota
    }

    /// Configured limits other than storage.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Snapshots and restores in progress on this node.
    #[must_use]
    pub fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// State shared by the streams that are replicated between sites.
    pub(crate) fn replication(&self) -> &replication::Shared {
        &self.replication
    }

    /// What the meta leader keeps for copying resources between sites.
    fn resources(&self) -> &resources::Shared {
        &self.resources
    }

    /// Barrier requests that await a stream leader's reply.
    #[must_use]
    pub(crate) fn pending_barriers(&self) -> &PendingBarriers {
        &self.pending_barriers
    }

    /// The limits on concurrent work.
    pub fn permits(&self) -> &Permits {
        &self.permits
    }

    /// The state of leader placement.
    pub fn balancer(&self) -> &Balancer {
        &self.balancer
    }

    /// This node's part in recoveries from a lost quorum.
    pub(crate) fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// The state of the scrub.
    pub fn scrubber(&self) -> &Scrubber {
        &self.scrubber
    }

    /// The message router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// The other nodes.
    #[must_use]
    pub fn peers(&self) -> &Arc<Peers> {
        &self.nodes.peers
    }

    /// The links to other sites.
    #[must_use]
    pub fn links(&self) -> &Arc<Links> {
        &self.links
    }

    /// The meta state.
    #[must_use]
    pub fn meta(&self) -> &Arc<Meta> {
        &self.nodes.meta
    }

    /// Which streams exist and who leads them.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The publishes of this node's clients, until a leader has answered them.
    #[must_use]
    pub fn forwarder(&self) -> &Arc<Forwarder> {
        &self.forwarder
    }

    /// The pull requests of this node's clients.
    pub(crate) fn pulls(&self) -> &Pulls {
        &self.pulls
    }

    /// The nodes of the cluster.
    #[must_use]
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// API request counts since startup.
    #[must_use]
    pub fn api_stats(&self) -> &ApiStats {
        &self.api_stats
    }

    /// The replicas that are open on this node.
    #[must_use]
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// The replicas that have lost state.
    pub(crate) fn rebuilds(&self) -> &Rebuilds {
        &self.rebuilds
    }

    /// Shorthand for [`Replicas::get`].
    #[must_use]
    pub fn replica(&self, group: GroupId) -> Option<Arc<Replica>> {
        self.replicas.get(group)
    }

    /// Shorthand for [`Replicas::local_leader`].
    #[must_use]
    pub fn local_leader(&self, group: GroupId) -> Option<LeaderHandle> {
        self.replicas.local_leader(group)
    }
}
