//! The streams of this server, and what their leaders share.

use std::ops::Deref;
use std::sync::Arc;

use levee_config::account::Accounts;
use levee_protocol::ids::GroupId;
use levee_tier::Tier;

use crate::consumer::pulls::Pulls;
use crate::quota::Quota;
use crate::server::Server;
use crate::stream::duty::DutyRegistry;
use crate::stream::forwarder::Forwarder;
use crate::stream::ingest::barrier::PendingBarriers;
use crate::stream::replicas::Replicas;
use crate::stream::{LeaderHandle, Replica, usage};
use crate::tier_ownership::Ownership;

/// The replicas on this server, and the way of publishes and pulls to their leaders. It dereferences to its [`Server`].
pub struct StreamHost {
    server: Arc<Server>,
    replicas: Replicas,
    quota: Quota,
    forwarder: Arc<Forwarder>,
    pulls: Pulls,
    pending_barriers: PendingBarriers,
    tier_ownership: Arc<Ownership>,
    duties: DutyRegistry,
    #[cfg(feature = "testing")]
    pub(crate) probe: std::sync::OnceLock<Box<dyn super::probe::Probe>>,
}

impl StreamHost {
    pub(crate) fn new(server: Arc<Server>, quota: Quota) -> Arc<Self> {
        Arc::new_cyclic(|host| Self {
            forwarder: Forwarder::new(
                server.node(),
                Arc::clone(server.router()),
                Arc::clone(server.peers()),
                server.shared_directory(),
                host.clone(),
            ),
            pulls: Pulls::new(Arc::clone(server.router())),
            server,
            replicas: Replicas::default(),
            quota,
            pending_barriers: PendingBarriers::default(),
            tier_ownership: Arc::default(),
            duties: DutyRegistry::default(),
            #[cfg(feature = "testing")]
            probe: std::sync::OnceLock::new(),
        })
    }

    /// The server that the streams are on.
    #[must_use]
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// The replicas that are open on this node.
    #[must_use]
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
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

    /// The storage quotas.
    #[must_use]
    pub fn quota(&self) -> &Quota {
        &self.quota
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

    /// Barrier requests that await a stream leader's reply.
    #[must_use]
    pub(crate) fn pending_barriers(&self) -> &PendingBarriers {
        &self.pending_barriers
    }

    /// Sets the object store, before any replica is opened.
    pub fn attach_tier(&self, tier: Arc<Tier>) {
        self.tier_ownership.configure(tier.location());
        self.set_tier(tier);
    }

    /// Sets the probe, before any replica is opened.
    #[cfg(feature = "testing")]
    pub fn attach_probe(&self, probe: Box<dyn super::probe::Probe>) {
        assert!(self.probe.set(probe).is_ok(), "a node has one probe");
    }

    /// What this server may do in the object store.
    pub(crate) fn tier_ownership(&self) -> &Arc<Ownership> {
        &self.tier_ownership
    }

    /// The kinds of work that each leader starts.
    pub fn duties(&self) -> &DutyRegistry {
        &self.duties
    }

    /// Replaces the accounts. Data of accounts that lose JetStream is kept but becomes unreachable.
    pub fn change_accounts(&self, accounts: Accounts) {
        usage::change_accounts(self, accounts.quotas());
        let before = self.swap_accounts(accounts);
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
        self.router().invalidate_routes();
    }
}

impl Deref for StreamHost {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}
