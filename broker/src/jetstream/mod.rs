//! A node's JetStream state: the meta state, local replicas and known leaders. The message path reaches it
//! through [`crate::router::Services`], the API handlers through `Arc`.

pub mod advisory;
pub mod api;
pub mod backup;
pub(crate) mod balance;
pub mod consumer;
pub mod directory;
pub mod forwarder;
mod lanes;
pub mod meta;
pub mod mirror;
mod permits;
pub(crate) mod proxy;
pub mod quota;
pub(crate) mod readiness;
pub mod remote_api;
pub mod replication;
pub(crate) mod rpcs;
pub mod services;
pub mod stream;
pub mod upgrade;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::{ArcSwap, Guard};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::{OptionFuture, join, join_all};
use levee_protocol::api::{Endpoint, ServerLimits};
use levee_protocol::command::meta::NodeRegistration;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_raft::{Group, Groups, Leadership};
use levee_storage::Storage;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use crate::account::Accounts;

use crate::config::stream_limits::Limits;
use crate::jetstream::balance::Balancer;
use crate::jetstream::consumer::pulls::Pulls;
use crate::jetstream::lanes::Lanes;
use crate::jetstream::meta::Meta;
use crate::jetstream::meta::bootstrap::{Bootstrap, Membership, MembershipAdvert};
use crate::jetstream::permits::Permits;
use crate::jetstream::proxy::requests;

use crate::cluster::Peers;
use crate::cluster::kinds::Forward;
use crate::router::{Arrival, Inbound, InboundItem, Router};
use crate::runtime::clock::Clock;

use crate::jetstream::backup::Transfers;
use crate::jetstream::directory::Directory;
use crate::jetstream::forwarder::Forwarder;
use crate::jetstream::quota::Quota;
use crate::jetstream::stream::ingest::barrier::{self, PendingBarriers};
use crate::jetstream::stream::{LeaderHandle, Replica, forward, ingest, no_responders};
use crate::site::Links;

/// Limit on a node's readers that long-poll an origin; the others poll once a second. Each is an RPC in
/// flight, and a peer accepts a bounded number of those.
const WAITING_READERS_MAX: usize = 256;

/// Settings that are fixed for the life of the process.
pub struct Identity {
    /// The node's id, from its store directory.
    pub node: NodeId,
    /// Its server name.
    pub name: String,
    /// Its server id.
    pub server_id: String,
    /// The cluster's name, or empty for a node that runs alone.
    pub cluster: String,
    /// The JetStream domain, or empty.
    pub domain: String,
    /// Where other nodes reach it, or empty.
    pub cluster_address: String,
    /// Bounds for streams and consumers that are created through it.
    pub limits: ServerLimits,
    /// Tags that stream placement can require.
    pub tags: Vec<String>,
    /// Prefix of the tags that must differ between a stream's replicas, or empty.
    pub unique_tag: String,
}

impl Identity {
    /// Whether a cluster name is configured. Only then can there be other nodes, and do responses list them.
    #[must_use]
    pub fn has_cluster_name(&self) -> bool {
        !self.cluster.is_empty()
    }
}

/// The JetStream subsystem of a node.
pub struct JetStream {
    identity: Identity,
    clock: Clock,
    storage: Arc<Storage>,
    groups: OnceLock<Arc<Groups>>,
    router: Arc<Router>,
    peers: Arc<Peers>,
    links: Arc<Links>,
    meta: Arc<Meta>,
    bootstrap: Arc<Bootstrap>,
    directory: Arc<Directory>,
    forwarder: Arc<Forwarder>,
    pulls: Pulls,
    /// Forwarded requests that may block on their stream.
    lanes: Lanes,
    replicas: RwLock<BTreeMap<GroupId, Arc<Replica>>>,
    /// Whether the replicas matched the meta state at the last check.
    is_reconciled: AtomicBool,
    accounts: ArcSwap<Accounts>,
    quota: Quota,
    limits: Limits,
    transfers: Transfers,
    replication: replication::Shared,
    /// Atomic batches that are open in the streams that this node leads.
    open_batches: Arc<AtomicUsize>,
    waiting_readers: Arc<Semaphore>,
    open_fast_batches: Arc<AtomicUsize>,
    pending_barriers: PendingBarriers,
    balancer: Balancer,
    permits: Permits,
    api_calls: Mutex<BTreeMap<AccountName, ApiCalls>>,
}

/// API request counts since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApiCalls {
    /// All requests.
    pub total: u64,
    /// Requests that failed.
    pub errors: u64,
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
            identity,
            clock,
            storage,
            groups: OnceLock::new(),
            router,
            peers,
            meta,
            bootstrap,
            accounts: ArcSwap::from_pointee(accounts),
            quota,
            limits,
            transfers: Transfers::default(),
            replication: replication::Shared::default(),
            open_batches: Arc::default(),
            waiting_readers: Arc::new(Semaphore::new(WAITING_READERS_MAX)),
            open_fast_batches: Arc::default(),
            pending_barriers: PendingBarriers::default(),
            balancer: Balancer::default(),
            permits: Permits::default(),
            replicas: RwLock::new(BTreeMap::new()),
            is_reconciled: AtomicBool::new(false),
            api_calls: Mutex::default(),
        });
        jetstream.peers.set_clock(jetstream.clock.clone());
        jetstream.listen_to_peers();
        jetstream
    }

    /// The Raft groups exist once the node belongs to a cluster.
    pub fn attach_groups(&self, groups: Arc<Groups>) {
        assert!(self.groups.set(groups).is_ok(), "groups are attached once");
    }

    /// The node's fixed settings.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.identity.node
    }

    /// The JetStream domain, or empty.
    #[must_use]
    pub fn domain(&self) -> &str {
        &self.identity.domain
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
        quota::change_accounts(self, accounts.with_streams());
        let before = self.accounts.swap(Arc::new(accounts));
        for replica in self.replicas() {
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

    /// How many atomic batches are open in the streams that this node leads.
    #[must_use]
    pub fn open_batches(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.open_batches)
    }

    /// Barrier requests that await a stream leader's reply.
    #[must_use]
    pub(crate) fn pending_barriers(&self) -> &PendingBarriers {
        &self.pending_barriers
    }

    /// The limits on concurrent work.
    pub(crate) fn permits(&self) -> &Permits {
        &self.permits
    }

    /// The state of leader placement.
    pub(crate) fn balancer(&self) -> &Balancer {
        &self.balancer
    }

    /// Permits for readers that long-poll an origin stream.
    #[must_use]
    pub fn waiting_readers(&self) -> Arc<Semaphore> {
        Arc::clone(&self.waiting_readers)
    }

    /// How many fast batches are open in the streams that this node leads.
    #[must_use]
    pub fn open_fast_batches(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.open_fast_batches)
    }

    /// The message router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// The other nodes.
    #[must_use]
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The links to other sites.
    #[must_use]
    pub fn links(&self) -> &Arc<Links> {
        &self.links
    }

    /// The meta state.
    #[must_use]
    pub fn meta(&self) -> &Arc<Meta> {
        &self.meta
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

    /// How this node registers itself.
    #[must_use]
    pub fn registration(&self) -> NodeRegistration {
        NodeRegistration {
            id: self.identity.node,
            name: self.identity.name.clone(),
            cluster_address: self.identity.cluster_address.clone(),
            tags: self.identity.tags.clone(),
            unique_tag: self.identity.unique_tag.clone(),
        }
    }

    /// The server name of a node, as far as it is known.
    #[must_use]
    pub fn node_name(&self, node: NodeId) -> String {
        self.meta
            .read(|machine| machine.node(node).map(|known| known.name.clone()))
            .unwrap_or_else(|| node.to_string())
    }

    /// Nodes that can hold replicas now: this one and the connected ones that the meta state knows.
    #[must_use]
    pub fn alive_nodes(&self) -> Vec<NodeId> {
        let mut alive: Vec<NodeId> = self
            .meta
            .read(|machine| machine.nodes().map(|node| node.id).collect::<Vec<_>>())
            .into_iter()
            .filter(|node| *node == self.identity.node || self.peers.is_connected(*node))
            .collect();
        alive.sort_unstable();
        alive
    }

    /// Nodes that can serve replica data now: this one and all connected ones, including removed nodes that
    /// still hold data.
    #[must_use]
    pub fn reachable_nodes(&self) -> Vec<NodeId> {
        let others = self.peers.peers().into_iter().filter(|peer| peer.jetstream).map(|peer| peer.node);
        let mut nodes: Vec<NodeId> = others.chain([self.identity.node]).collect();
        nodes.sort_unstable();
        nodes
    }

    /// This node's copy of a stream.
    #[must_use]
    pub fn replica(&self, group: GroupId) -> Option<Arc<Replica>> {
        self.replicas.read().get(&group).cloned()
    }

    /// The stream of a group, if it is led here.
    #[must_use]
    pub fn local_leader(&self, group: GroupId) -> Option<LeaderHandle> {
        let replica = self.replica(group)?;
        let leader = replica.leader()?;
        Some(LeaderHandle { replica, leader })
    }

    /// All streams this node has a copy of.
    #[must_use]
    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().cloned().collect()
    }

    /// Records whether the local replicas match the meta state.
    pub fn set_reconciled(&self, settled: bool) {
        self.is_reconciled.store(settled, Ordering::Release);
    }

    /// Whether this node has no replicas, not even one that is moving to another node.
    #[must_use]
    pub fn has_no_replicas(&self) -> bool {
        self.is_reconciled.load(Ordering::Acquire) && self.replicas.read().is_empty()
    }

    /// Registers an opened replica.
    pub fn insert_replica(&self, replica: Arc<Replica>) {
        self.replicas.write().insert(replica.group_id(), replica);
    }

    /// Unregisters a closing replica.
    pub fn take_replica(&self, group: GroupId) {
        self.replicas.write().remove(&group);
    }

    /// Counts an API call.
    pub fn count_api(&self, account: &AccountName, failed: bool) {
        let mut calls = self.api_calls.lock();
        let calls = calls.entry(account.clone()).or_default();
        calls.total += 1;
        calls.errors += u64::from(failed);
    }

    /// API calls since the start, of one account or of all.
    #[must_use]
    pub fn api_counts(&self, account: Option<&AccountName>) -> ApiCalls {
        let calls = self.api_calls.lock();
        let counted = calls.iter().filter(|(name, _)| account.is_none_or(|account| account == *name));
        counted.fold(ApiCalls::default(), |sum, (_, calls)| ApiCalls {
            total: sum.total + calls.total,
            errors: sum.errors + calls.errors,
        })
    }

    /// API request counts since startup, for each account that made any.
    #[must_use]
    pub fn api_counts_by_account(&self) -> BTreeMap<AccountName, ApiCalls> {
        self.api_calls.lock().clone()
    }

    /// Handles a leadership change of a local replica.
    pub fn on_leadership_change(&self, group: GroupId, leadership: &Leadership) {
        match leadership.leader {
            Some(leader) if leadership.leading => {
                self.directory.leads(group, leadership.raft_term, leader);
                self.announce(&[(group, leadership.raft_term)], None);
            }
            Some(leader) if leader != self.identity.node => {
                self.directory.elected(group, leadership.raft_term, leader);
            }
            Some(_) | None => {
                self.directory.leaderless(group, leadership.raft_term, self.identity.node);
            }
        }
    }

    /// Another node is ready to lead a group.
    fn on_leader_announced(&self, group: GroupId, raft_term: u64, leader: NodeId) {
        if self.directory.leads(group, raft_term, leader) {
            self.pulls.notify_leader_change(group);
        }
        // This node may have been the leader until it was removed from the group.
        if let Some(replica) = self.replica(group) {
            replica.group().on_leader_announced(raft_term);
        }
    }

    fn announce(&self, led: &[(GroupId, u64)], to: Option<NodeId>) {
        let mut frame = BytesMut::with_capacity(led.len() * 16);
        for (group, raft_term) in led {
            frame.put_u64_le(group.0);
            frame.put_u64_le(*raft_term);
        }
        let frame = frame.freeze();
        for peer in self.peers.peers() {
            if to.is_none_or(|only| only == peer.node) {
                // A disconnected peer catches up when it reconnects.
                let _ = self.peers.forward(peer.node, Forward::Leads, frame.clone());
            }
        }
    }

    /// Sends a newly connected peer the groups that this node leads, and their storage usage.
    pub fn on_peer_up(&self, node: NodeId) {
        self.announce(&self.groups_led(), Some(node));
        self.quota.schedule_full_report(node);
    }

    /// Announces the groups that this node leads to all peers.
    pub fn announce_all(&self) {
        let led = self.groups_led();
        if !led.is_empty() {
            self.announce(&led, None);
        }
    }

    /// Which streams are led here, and since which term.
    fn groups_led(&self) -> Vec<(GroupId, u64)> {
        let replicas = self.replicas();
        let led = replicas.iter().filter_map(|replica| {
            replica.leader()?;
            // Right after leadership is lost the `Leader` still exists, but the term is its successor's.
            let now = *replica.group().leadership().borrow();
            now.leading.then_some((replica.group_id(), now.raft_term))
        });
        led.collect()
    }

    /// Transfers leadership of every group to another voter, if there is one, so that a shutdown causes no
    /// outage.
    pub async fn transfer_all_leadership(&self) {
        balance::stop(self).await;
        let streams = self.replicas().into_iter().filter_map(|replica| {
            let to = self.successor(replica.group())?;
            let to = balance::successor_by_tags(self, &replica).unwrap_or(to);
            Some(async move { replica.transfer_leadership(to).await })
        });
        let meta = self.meta.group().and_then(|group| Some(group.transfer(self.successor(group)?)));
        let (streams, meta) = join(join_all(streams), OptionFuture::from(meta)).await;
        for error in streams.into_iter().chain(meta).filter_map(Result::err) {
            tracing::debug!("leadership transfer failed: {error}");
        }
    }

    /// The node to transfer leadership to, if this node leads the group.
    fn successor(&self, group: &Group) -> Option<NodeId> {
        let leads = group.leadership().borrow().leading;
        if leads { group.successor(|node| self.peers.is_connected(node)) } else { None }
    }

    /// Notifies the waiting clients of locally led consumers that this node is stopping.
    pub fn stop_consumers(&self) {
        for leader in self.replicas().iter().filter_map(|replica| replica.leader()) {
            leader.stop_consumers();
        }
    }

    /// Closes all groups and checkpoints their in-memory state.
    pub async fn shutdown(&self) {
        for replica in self.replicas() {
            if let Some(leader) = replica.leader() {
                leader.node_stops();
            }
            replica.set_leader(None);
        }
        if let Some(groups) = self.groups.get() {
            groups.shutdown().await;
        }
    }

    /// The cluster this node is bound to, if it is yet.
    #[must_use]
    pub fn cluster_uid(&self) -> Option<String> {
        self.bootstrap.membership().uid().map(str::to_owned)
    }

    /// The cluster membership recorded in the store directory.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.bootstrap.membership()
    }

    /// Advertises this node's membership to all peers after it changed.
    pub fn advertise_membership(&self) {
        let standing = MembershipAdvert {
            uid: self.cluster_uid(),
            tags: self.identity.tags.clone(),
            unique_tag: self.identity.unique_tag.clone(),
        };
        if let Some(uid) = &standing.uid {
            self.peers.set_cluster_uid(uid);
        }
        self.peers.set_meta(standing.encode());
    }

    /// Handles a peer's disconnect. The Raft groups detect by themselves whether its process ended.
    pub fn on_peer_down(&self, node: NodeId) {
        self.directory.node_down(node);
        self.forwarder.link_changed();
    }

    fn listen_to_peers(self: &Arc<Self>) {
        let on = |kind, handle: fn(&Arc<Self>, NodeId, Bytes)| {
            let jetstream: Weak<Self> = Arc::downgrade(self);
            self.peers.on_forward(
                kind,
                Arc::new(move |node, frame| {
                    if let Some(jetstream) = jetstream.upgrade() {
                        handle(&jetstream, node, frame);
                    }
                }),
            );
        };
        on(Forward::Publish, |jetstream, node, frame| {
            if let Err(error) = ingest::take_forwarded(jetstream, frame) {
                tracing::error!("from server {}: {error}", jetstream.node_name(node));
            }
        });
        on(Forward::TrackedPublish, |jetstream, node, frame| {
            if let Err(error) = ingest::take_tracked(jetstream, node, frame) {
                tracing::error!("from server {}: {error}", jetstream.node_name(node));
            }
        });
        on(Forward::Ack, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, group, batch)) => jetstream.take_acks(node, &account, group, &batch),
            Err(error) => tracing::error!("from server {}: {error}", jetstream.node_name(node)),
        });
        on(Forward::Request, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, group, batch)) => jetstream.take_requests(node, &account, group, &batch),
            Err(error) => tracing::error!("from server {}: {error}", jetstream.node_name(node)),
        });
        on(Forward::Proxied, |jetstream, node, frame| match requests::decode(frame) {
            Ok((client, group, batch)) => {
                let account = client.account.clone();
                jetstream.offload(node, &account, group, &batch, move |jetstream, _, batch| {
                    requests::take(jetstream, &Arc::new(client), batch);
                });
            }
            Err(error) => tracing::error!("from server {}: {error}", jetstream.node_name(node)),
        });
        on(Forward::Transfer, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, _, batch)) => backup::take_forwarded(jetstream, &account, &batch),
            Err(error) => tracing::error!("from server {}: {error}", jetstream.node_name(node)),
        });
        on(Forward::Usage, |jetstream, _, frame| jetstream.quota.take_report(frame));
        on(Forward::LeaderPinned, balance::on_pinned);
        on(Forward::BarrierRequest, barrier::on_request);
        on(Forward::BarrierReply, |jetstream, _, frame| barrier::on_reply(jetstream, frame));
        on(Forward::Leads, |jetstream, node, mut frame| {
            while frame.remaining() >= 16 {
                let (group, raft_term) = (GroupId(frame.get_u64_le()), frame.get_u64_le());
                jetstream.on_leader_announced(group, raft_term, node);
            }
        });
    }

    /// Handles forwarded pull requests and direct gets.
    pub(crate) fn take_requests(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
    ) {
        let take = move |jetstream: &Arc<Self>, account: &AccountName, batch: &Inbound| {
            api::stream_requests(jetstream, account, batch, Some(group));
        };
        // A direct get may have to read a lot.
        let may_wait = |item: &InboundItem| {
            api::parse(self, batch.subject(item)).is_some_and(|request| {
                request.endpoint == Endpoint::DirectGet || self.lacks_driver(group, request.consumer)
            })
        };
        if batch.items.iter().any(may_wait) {
            self.offload(from, account, group, batch, take);
        } else {
            take(self, account, batch);
        }
    }

    /// Handles forwarded acks and flow control responses, all for one consumer.
    pub(crate) fn take_acks(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
    ) {
        let take = |jetstream: &Arc<Self>, account: &AccountName, batch: &Inbound| {
            services::take_acks(jetstream, account, batch, Arrival::Forwarded);
        };
        let addressee = batch.items.first().and_then(|item| services::addressee(batch.subject(item)));
        if addressee.is_some_and(|(_, consumer)| self.lacks_driver(group, consumer)) {
            self.offload(from, account, group, batch, take);
        } else {
            take(self, account, batch);
        }
    }

    /// Whether the stream is led here and only its state machine knows if the consumer exists.
    fn lacks_driver(&self, group: GroupId, consumer: &str) -> bool {
        self.local_leader(group).is_some_and(|led| !led.leader.has_driver(consumer))
    }

    /// Moves work that may block on its stream off the peer link's task.
    fn offload(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
        take: impl FnOnce(&Arc<Self>, &AccountName, &Inbound) + Send + 'static,
    ) {
        // Copied, because the frame it arrived in may be much larger.
        let copy = Inbound { chunk: Bytes::copy_from_slice(&batch.chunk), items: batch.items.clone() };
        let (jetstream, asker) = (Arc::clone(self), account.clone());
        let work = move || take(&jetstream, &asker, &copy);
        if !self.lanes.push((from, group), batch.chunk.len(), work) {
            no_responders::reject_all(self, account, batch, &batch.items);
        }
    }
}
