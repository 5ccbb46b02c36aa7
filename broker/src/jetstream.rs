//! Everything this node knows of streams, in one place to ask: the meta state, the replicas it holds, who leads
//! what. The message path meets it through [`crate::router::Services`], the API handlers through `Arc`.

mod lanes;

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

use crate::accounts::Accounts;
use crate::api;
use crate::balance::{self, Balancer};
use crate::consumer::pulls::Pulls;
use crate::jetstream::lanes::Lanes;
use crate::limits::Limits;
use crate::meta::Meta;
use crate::meta::bootstrap::{Bootstrap, Membership, Standing};
use crate::proxy::requests;
use crate::replication;
use crate::router::peers::Peers;
use crate::router::peers::kinds::Forward;
use crate::router::{Arrival, Inbound, InboundItem, Router};
use crate::runtime::clock::Clock;
use crate::sinks;
use crate::sinks::forwarder::Forwarder;
use crate::site::Links;
use crate::stream::directory::Directory;
use crate::stream::quota::{self, Quota};
use crate::stream::told::{self, Questions};
use crate::stream::{Led, Replica, forward, ingest, unanswered};
use crate::transfer::{self, Transfers};

/// So many readers of a node wait at origins for something to come; others look once a second. Each is a call that is
/// under way, and a peer takes a bounded number of those.
const WAITING_READERS_MAX: usize = 256;

/// What is fixed for as long as the process runs.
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
    /// What streams may ask of the nodes that hold them.
    pub tags: Vec<String>,
    /// What tags begin with that are to differ between a stream's replicas, or empty.
    pub unique_tag: String,
}

impl Identity {
    /// Whether a cluster's name is configured: only then can there be other nodes, and answers tell of them.
    #[must_use]
    pub fn has_cluster_name(&self) -> bool {
        !self.cluster.is_empty()
    }
}

/// The stream side of a node.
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
    /// What came in at other nodes and may have to wait for its stream.
    lanes: Lanes,
    replicas: RwLock<BTreeMap<GroupId, Arc<Replica>>>,
    /// Whether the replicas are what meta says, as of when that was last looked at.
    is_settled: AtomicBool,
    accounts: ArcSwap<Accounts>,
    quota: Quota,
    limits: Limits,
    transfers: Transfers,
    replication: replication::Shared,
    /// Atomic batches that are open in the streams that this node leads.
    open_batches: Arc<AtomicUsize>,
    waiting_readers: Arc<Semaphore>,
    open_fast_batches: Arc<AtomicUsize>,
    questions: Questions,
    balancer: Balancer,
    api_calls: Mutex<BTreeMap<AccountName, ApiCalls>>,
}

/// Calls since the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct ApiCalls {
    /// All of them.
    pub total: u64,
    /// Those that were answered with an error.
    pub errors: u64,
}

impl JetStream {
    /// The parts of a node's stream side, tied together.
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
            questions: Questions::default(),
            balancer: Balancer::default(),
            replicas: RwLock::new(BTreeMap::new()),
            is_settled: AtomicBool::new(false),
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

    /// What is fixed.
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

    /// Who may have streams. Not to be kept.
    #[must_use]
    pub fn accounts(&self) -> Guard<Arc<Accounts>> {
        self.accounts.load()
    }

    /// Who may have streams from now on. What others have stored stays, and nobody reaches it.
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
                leader.build_again();
            }
        }
        // Publishers remember whether a stream takes their messages.
        self.router.moved();
    }

    /// What the streams of this node may hold.
    #[must_use]
    pub fn quota(&self) -> &Quota {
        &self.quota
    }

    /// What the configuration bounds besides storage.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Streams on their way out of or into this node.
    #[must_use]
    pub fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// What the streams that are replicated between sites share.
    pub(crate) fn replication(&self) -> &replication::Shared {
        &self.replication
    }

    /// How many atomic batches are open in the streams that this node leads.
    #[must_use]
    pub fn open_batches(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.open_batches)
    }

    /// What this node has asked leaders of streams and was not told yet.
    #[must_use]
    pub(crate) fn questions(&self) -> &Questions {
        &self.questions
    }

    /// The state of leader placement.
    pub(crate) fn balancer(&self) -> &Balancer {
        &self.balancer
    }

    /// Places for readers of other streams that wait at an origin.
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

    /// Whose pull requests came in at this node.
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

    /// Nodes that replicas can be had from now: this one and all connected ones, those that were removed and still hold
    /// something among them.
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
    pub fn led(&self, group: GroupId) -> Option<Led> {
        let replica = self.replica(group)?;
        let leader = replica.leader()?;
        Some(Led { replica, leader })
    }

    /// All streams this node has a copy of.
    #[must_use]
    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().cloned().collect()
    }

    /// Whether the replicas of this node are what meta says now.
    pub fn note_settled(&self, settled: bool) {
        self.is_settled.store(settled, Ordering::Release);
    }

    /// Whether this node has no copy of any stream, not even one that somebody else is about to take over.
    #[must_use]
    pub fn holds_nothing(&self) -> bool {
        self.is_settled.load(Ordering::Acquire) && self.replicas.read().is_empty()
    }

    /// A replica opened.
    pub fn insert_replica(&self, replica: Arc<Replica>) {
        self.replicas.write().insert(replica.group_id(), replica);
    }

    /// A replica closes.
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

    /// The same for each account that made any.
    #[must_use]
    pub fn api_counts_by_account(&self) -> BTreeMap<AccountName, ApiCalls> {
        self.api_calls.lock().clone()
    }

    /// The leadership of a local replica moved.
    pub fn leadership_moved(&self, group: GroupId, leadership: &Leadership) {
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
    fn leads(&self, group: GroupId, raft_term: u64, leader: NodeId) {
        if self.directory.leads(group, raft_term, leader) {
            self.pulls.tell(group);
        }
        // This node may have led it until it was taken out.
        if let Some(replica) = self.replica(group) {
            replica.group().led_elsewhere(raft_term);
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
                // A peer that is gone asks again when it is back.
                let _ = self.peers.forward(peer.node, Forward::Leads, frame.clone());
            }
        }
    }

    /// A peer connected: tell it what we lead, and how much that holds.
    pub fn greet(&self, node: NodeId) {
        self.announce(&self.groups_led(), Some(node));
        self.quota.greet(node);
    }

    /// Tells everybody what we lead.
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
            // Who has just lost the lead still has a leader, and the term is that of the next one.
            let now = *replica.group().leadership().borrow();
            now.leading.then_some((replica.group_id(), now.raft_term))
        });
        led.collect()
    }

    /// Hands every group this node leads to another voter, if there is one. For a stop without a pause.
    pub async fn hand_over(&self) {
        balance::stop(self).await;
        let streams = self.replicas().into_iter().filter_map(|replica| {
            let to = self.successor(replica.group())?;
            let to = balance::successor_by_tags(self, &replica).unwrap_or(to);
            Some(async move { replica.hand_over(to).await })
        });
        let meta = self.meta.group().and_then(|group| Some(group.transfer(self.successor(group)?)));
        let (streams, meta) = join(join_all(streams), OptionFuture::from(meta)).await;
        for error in streams.into_iter().chain(meta).filter_map(Result::err) {
            tracing::debug!("not handed over: {error}");
        }
    }

    /// Who is to take a group over that this node leads, if it does.
    fn successor(&self, group: &Group) -> Option<NodeId> {
        let leads = group.leadership().borrow().leading;
        if leads { group.successor(|node| self.peers.is_connected(node)) } else { None }
    }

    /// Tells whoever waits for messages of what this node leads that it stops.
    pub fn stop_consumers(&self) {
        for leader in self.replicas().iter().filter_map(|replica| replica.leader()) {
            leader.stop_consumers();
        }
    }

    /// Closes all groups; what they hold in memory is checkpointed.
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

    /// What this node's store directory knows of its cluster.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.bootstrap.membership()
    }

    /// Tells every peer where this node stands, after that changed.
    pub fn tell_standing(&self) {
        let standing = Standing {
            uid: self.cluster_uid(),
            tags: self.identity.tags.clone(),
            unique_tag: self.identity.unique_tag.clone(),
        };
        if let Some(uid) = &standing.uid {
            self.peers.set_cluster_uid(uid);
        }
        self.peers.set_meta(standing.encode());
    }

    /// A peer went away, or only the link to it broke. Whether its process ended, the groups see for themselves.
    pub fn farewell(&self, node: NodeId) {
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
                jetstream.take_apart(node, &account, group, &batch, move |jetstream, _, batch| {
                    requests::take(jetstream, &Arc::new(client), batch);
                });
            }
            Err(error) => tracing::error!("from server {}: {error}", jetstream.node_name(node)),
        });
        on(Forward::Transfer, |jetstream, node, frame| match forward::decode(frame) {
            Ok((account, _, batch)) => transfer::take_forwarded(jetstream, &account, &batch),
            Err(error) => tracing::error!("from server {}: {error}", jetstream.node_name(node)),
        });
        on(Forward::Usage, |jetstream, _, frame| jetstream.quota.take_report(frame));
        on(Forward::LeaderPinned, balance::on_pinned);
        on(Forward::Asked, told::on_asked);
        on(Forward::Told, |jetstream, _, frame| told::on_told(jetstream, frame));
        on(Forward::Leads, |jetstream, node, mut frame| {
            while frame.remaining() >= 16 {
                let (group, raft_term) = (GroupId(frame.get_u64_le()), frame.get_u64_le());
                jetstream.leads(group, raft_term, node);
            }
        });
    }

    /// Pull requests and direct gets that came in at another node.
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
        // Much may have to be read for a direct get.
        let may_wait = |item: &InboundItem| {
            api::parse(self, batch.subject(item)).is_some_and(|request| {
                request.endpoint == Endpoint::DirectGet || self.lacks_driver(group, request.consumer)
            })
        };
        if batch.items.iter().any(may_wait) {
            self.take_apart(from, account, group, batch, take);
        } else {
            take(self, account, batch);
        }
    }

    /// Acks and flow control answers that came in at another node, all for one consumer.
    pub(crate) fn take_acks(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
    ) {
        let take = |jetstream: &Arc<Self>, account: &AccountName, batch: &Inbound| {
            sinks::take_acks(jetstream, account, batch, Arrival::Forwarded);
        };
        let addressee = batch.items.first().and_then(|item| sinks::addressee(batch.subject(item)));
        if addressee.is_some_and(|(_, consumer)| self.lacks_driver(group, consumer)) {
            self.take_apart(from, account, group, batch, take);
        } else {
            take(self, account, batch);
        }
    }

    /// Whether a stream that is led here has to be asked if there is such a consumer.
    fn lacks_driver(&self, group: GroupId, consumer: &str) -> bool {
        self.led(group).is_some_and(|led| !led.leader.has_driver(consumer))
    }

    /// Takes what may have to wait for its stream apart from the link that brought it.
    fn take_apart(
        self: &Arc<Self>,
        from: NodeId,
        account: &AccountName,
        group: GroupId,
        batch: &Inbound,
        take: impl FnOnce(&Arc<Self>, &AccountName, &Inbound) + Send + 'static,
    ) {
        // Copied: what it came with may be much larger.
        let copy = Inbound { chunk: Bytes::copy_from_slice(&batch.chunk), items: batch.items.clone() };
        let (jetstream, asker) = (Arc::clone(self), account.clone());
        let work = move || take(&jetstream, &asker, &copy);
        if !self.lanes.push((from, group), batch.chunk.len(), work) {
            unanswered::nobody_takes(self, account, batch, &batch.items);
        }
    }
}
