//! The streams of this server, and what their leaders share.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use levee_config::account::Accounts;
use levee_meta::nodes::Nodes;
use levee_meta::quota::Quota;
use levee_meta::server::Server;
use levee_protocol::api::StorageType;
use levee_protocol::ids::GroupId;
use levee_raft::JoinMode;
use levee_runtime::budget::Budget;
use levee_tier::Tier;
use parking_lot::RwLock;

use crate::consumer::pins::ReceivedPins;
use crate::consumer::pulls::Pulls;
use crate::stream::content::RuleRunner;
use crate::stream::duty::DutyRegistry;
use crate::stream::forwarder::Forwarder;
use crate::stream::ingest::barrier::PendingBarriers;
use crate::stream::ingest::in_flight;
use crate::stream::machine::Machine;
use crate::stream::memory::StateMemory;
use crate::stream::probe::Probe;
use crate::stream::replicas::Replicas;
use crate::stream::{LeaderHandle, Replica, usage};
use crate::tier_ownership::Ownership;

/// The replicas on this server, and the way of publishes and pulls to their leaders.
pub struct StreamHost {
    /// The nodes of the cluster.
    pub nodes: Arc<Nodes>,
    /// The server that the streams are on.
    pub server: Arc<Server>,
    /// The memory of the replicas' state.
    pub memory: StateMemory,
    replicas: Replicas,
    quota: Quota,
    /// For the blocks that the leaders have in flight.
    pub(super) proposals: Arc<Budget>,
    forwarder: Arc<Forwarder>,
    pulls: Arc<Pulls>,
    pub(super) pins: Arc<ReceivedPins>,
    pending_barriers: PendingBarriers,
    tier_ownership: Arc<Ownership>,
    duties: DutyRegistry,
    rule_runner: RwLock<Option<Arc<dyn RuleRunner>>>,
    pub(super) probe: OnceLock<Box<dyn Probe>>,
}

levee_runtime::thread_safe! {
    StreamHost: nodes, server, memory, replicas, quota, proposals, forwarder, pulls, pins, pending_barriers,
    tier_ownership, duties, rule_runner, probe
}

impl StreamHost {
    /// A host without replicas or duties.
    pub fn new(server: Arc<Server>, quota: Quota) -> Arc<Self> {
        Arc::new_cyclic(|host| Self {
            forwarder: Forwarder::new(
                server.nodes.node(),
                Arc::clone(server.router()),
                Arc::clone(server.nodes.peers()),
                server.shared_directory(),
                host.clone(),
            ),
            pulls: Pulls::new(
                server.nodes.node(),
                Arc::clone(server.router()),
                Arc::clone(server.nodes.peers()),
                server.shared_directory(),
                host.clone(),
            ),
            pins: ReceivedPins::listen(server.nodes.peers()),
            nodes: Arc::clone(&server.nodes),
            server,
            replicas: Replicas::default(),
            quota,
            memory: StateMemory::default(),
            proposals: in_flight::budget(),
            pending_barriers: PendingBarriers::default(),
            tier_ownership: Arc::default(),
            duties: DutyRegistry::default(),
            rule_runner: RwLock::default(),
            probe: OnceLock::new(),
        })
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

    /// Opens the Raft group of a loaded replica, and adds the replica to the open ones. The caller then
    /// [watches](super::leader::watch) its leadership.
    pub fn open_replica<'a>(
        &'a self,
        replica: &'a Arc<Replica>,
        birth: JoinMode,
    ) -> BoxFuture<'a, Result<(), levee_raft::Error>> {
        Box::pin(async move {
            let sync = match replica.assignment().config.storage {
                StorageType::File => levee_storage::Sync::Always,
                StorageType::Memory => levee_storage::Sync::Never,
            };
            let checkpointed_next = self.server.groups().checkpointed_next(replica.group_id())?;
            let permits = Arc::clone(&self.server.permits().scans);
            let machine =
                Box::new(Machine::new(Arc::clone(replica)).with_subject_spans(checkpointed_next, permits)?);
            let machine = match self.probe.get() {
                Some(probe) => probe.machine(replica, machine),
                None => machine,
            };
            replica.attach(self.server.groups().open(replica.group_id(), sync, machine, birth).await?);
            if let Some(tier) = self.server.tier() {
                replica.tier_reader.attach(tier);
            }
            self.replicas.insert(Arc::clone(replica));
            Ok(())
        })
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
    pub fn pulls(&self) -> &Arc<Pulls> {
        &self.pulls
    }

    /// Barrier requests that await a stream leader's reply.
    #[must_use]
    pub fn pending_barriers(&self) -> &PendingBarriers {
        &self.pending_barriers
    }

    /// Sets the object store, before any replica is opened.
    pub fn attach_tier(&self, tier: Arc<Tier>) {
        self.tier_ownership.configure(tier.location());
        self.server.set_tier(tier);
    }

    /// Sets the probe, before any replica is opened.
    pub fn attach_probe(&self, probe: Box<dyn Probe>) {
        assert!(self.probe.set(probe).is_ok(), "a node has one probe");
    }

    /// Replaces what runs the [rules](super::content) of streams.
    pub fn set_rule_runner(&self, runner: Arc<dyn RuleRunner>) {
        *self.rule_runner.write() = Some(runner);
    }

    /// See [`Self::set_rule_runner`].
    pub fn rule_runner(&self) -> Option<Arc<dyn RuleRunner>> {
        self.rule_runner.read().clone()
    }

    /// What this server may do in the object store.
    pub fn tier_ownership(&self) -> &Arc<Ownership> {
        &self.tier_ownership
    }

    /// The kinds of work that each leader starts.
    pub fn duties(&self) -> &DutyRegistry {
        &self.duties
    }

    /// Replaces the accounts. Data of accounts that lose JetStream is kept but becomes unreachable.
    pub fn change_accounts(&self, accounts: Accounts) {
        usage::change_accounts(self, accounts.quotas());
        let before = self.server.swap_accounts(accounts);
        for replica in self.replicas.all() {
            let assignment = replica.assignment();
            let (was_served, is_served) = (
                before.may_have_streams(&assignment.account),
                self.server.accounts().may_have_streams(&assignment.account),
            );
            if let Some(leader) = replica.leader().filter(|_| was_served != is_served) {
                leader.rebuild_in_order();
            }
        }
        // Sessions cache whether a stream captures their subjects.
        self.server.router().invalidate_routes();
    }
}
