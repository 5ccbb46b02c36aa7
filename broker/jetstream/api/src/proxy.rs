//! JetStream for the clients of a cluster node that has none itself.
//!
//! The node keeps a copy of the stream directory ([`catalog`]) and receives leaders' announcements like any other. So
//! publishes, pulls and acks go straight to a stream's leader, on the link that also carries the subscription for the
//! response. API requests and direct gets need the meta state, and are handled by a JetStream node as if the client were
//! its own ([`requests`]). Until a JetStream node has answered, no subject is special here.

pub(crate) mod catalog;
pub(crate) mod requests;

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Buf;
use futures::future::BoxFuture;
use levee_cluster::kinds::Forward;
use levee_cluster::{PeerEvent, Peers};
use levee_meta::directory::Directory;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::subject::has_empty_token;
use levee_replica::consumer::pulls::{Pulls, ServedPullsRpc};
use levee_replica::consumer::subjects::addressee;
use levee_replica::stream::forwarder::Forwarder;
use levee_replica::stream::no_responders::reject_acks;
use levee_replica::stream::remote_info::ReachableRpc;
use levee_router::{
    Arrival, ClientInfo, Inbound, InboundItem, Resolved, Router, Services, Sink, WorkerView, no_responders,
};
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::broadcast::{self, error::RecvError};

use crate::api::denied_dead_letter;
use crate::leaf_interest::LeafInterest;
use crate::proxy::catalog::Catalog;

/// How often the catalog is refreshed periodically. The meta leader also triggers a refresh after each
/// change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting node looks for a JetStream node before it accepts clients.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(300);
/// How long it waits for the catalog once it has found one.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Passes JetStream traffic on to the nodes that have JetStream.
pub struct Proxy {
    weak: Weak<Self>,
    router: Arc<Router>,
    peers: Arc<Peers>,
    directory: Arc<Directory>,
    forwarder: Arc<Forwarder>,
    leaves: Arc<LeafInterest>,
    pulls: Arc<Pulls>,
    catalog: Catalog,
    /// The node that last sent the catalog. It gets the requests that are not about a stream with a known leader.
    source: Mutex<Option<NodeId>>,
}

/// Consecutive messages with the same target travel in one frame.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Target<'a> {
    Ack {
        stream: &'a str,
        consumer: &'a str,
    },
    Pull,
    /// An API request, a direct get, or a message of a snapshot or restore. `stream` may be empty.
    Request {
        stream: &'a str,
    },
}

impl Proxy {
    /// Attaches a proxy to the router. Called before the node dials its peers, so that it misses no announcement.
    pub fn start(node: NodeId, router: &Arc<Router>, peers: &Arc<Peers>, tasks: &tasks::Scope) -> Arc<Self> {
        let directory = Arc::new(Directory::new());
        let proxy = Arc::new_cyclic(|weak| Self {
            weak: weak.clone(),
            router: Arc::clone(router),
            peers: Arc::clone(peers),
            forwarder: Forwarder::new(
                node,
                Arc::clone(router),
                Arc::clone(peers),
                Arc::clone(&directory),
                Weak::new(),
            ),
            leaves: LeafInterest::follow(&directory, router, node, ""),
            pulls: Pulls::new(
                node,
                Arc::clone(router),
                Arc::clone(peers),
                Arc::clone(&directory),
                Weak::new(),
            ),
            directory,
            catalog: Catalog::default(),
            source: Mutex::default(),
        });
        router.attach_services(Arc::<Self>::clone(&proxy));
        proxy.listen_to_peers();
        peers.serve(ServedPullsRpc, &proxy, |proxy, call| {
            ready(proxy.pulls.reply_subjects().on_call(&call.0))
        });
        tasks.spawn("follow peers", Arc::clone(&proxy).follow_peers(peers.events()));
        tasks.spawn("refresh the stream catalog", Arc::clone(&proxy).keep_refreshing(peers.events()));
        proxy
    }

    /// Settles or answers what this node's clients have sent, before they are closed.
    pub async fn drain(&self) {
        self.pulls.recall().await;
        self.forwarder.drain().await;
        self.pulls.answer_stranded();
    }

    /// The pull requests and acks of this node's clients.
    pub fn pulls(&self) -> &Arc<Pulls> {
        &self.pulls
    }

    /// Returns when the streams are known, or no JetStream node answers. Clients that reconnect publish at once.
    pub async fn ready(&self) {
        let began = clock::monotonic();
        while self.source.lock().is_none() {
            let timeout = if self.candidates().is_empty() { DISCOVERY_TIMEOUT } else { CATALOG_TIMEOUT };
            if began.elapsed() >= timeout {
                return;
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    fn listen_to_peers(&self) {
        let directory = Arc::clone(&self.directory);
        self.peers.on_forward(Forward::Fences, Arc::new(move |_, frame| directory.take_fences(frame)));
        let weak = self.weak.clone();
        self.peers.on_forward(
            Forward::Leads,
            Arc::new(move |node, mut frame| {
                let Some(proxy) = weak.upgrade() else { return };
                while frame.remaining() >= 16 {
                    let (group, raft_term) = (GroupId(frame.get_u64_le()), frame.get_u64_le());
                    if proxy.directory.leads(group, raft_term, node) {
                        proxy.pulls.notify_leader_change(group);
                    }
                }
            }),
        );
        let weak = self.weak.clone();
        self.peers.on_call(ReachableRpc, move |node, _| {
            let proxy = weak.upgrade();
            async move {
                if let Some(proxy) = proxy {
                    proxy.refresh_from(node).await;
                }
            }
        });
    }

    async fn follow_peers(self: Arc<Self>, mut events: broadcast::Receiver<PeerEvent>) {
        loop {
            match events.recv().await {
                Ok(PeerEvent::Down(node)) => {
                    self.directory.node_down(node);
                    self.pulls.on_peer_down();
                    self.forwarder.link_changed();
                }
                // Leaders repeat their announcements, and the forwarder polls its links.
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    async fn keep_refreshing(self: Arc<Self>, mut events: broadcast::Receiver<PeerEvent>) {
        loop {
            let _ = tokio::time::timeout(REFRESH_INTERVAL, events.recv()).await;
            for node in self.candidates() {
                if self.refresh_from(node).await {
                    break;
                }
            }
        }
    }

    /// Connected nodes with JetStream, the current source first.
    fn candidates(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> =
            self.peers.peers().into_iter().filter(|peer| peer.jetstream).map(|peer| peer.node).collect();
        let source = *self.source.lock();
        nodes.sort_by_key(|node| Some(*node) != source);
        nodes
    }

    /// False if the node did not answer.
    async fn refresh_from(&self, node: NodeId) -> bool {
        let apply = |group, assignment: Option<&_>| {
            self.directory.adopt(group, assignment);
            if assignment.is_none() {
                self.pulls.remove_stream(group);
            }
        };
        let Some(domain) = self.catalog.refresh(&self.peers, node, self.router.homes(), apply).await else {
            return false;
        };
        self.leaves.learn_domain(&self.directory, &domain);
        if self.source.lock().replace(node).is_none() {
            // Cached routes say that nothing responds on the API's subjects.
            self.router.invalidate_routes();
        }
        true
    }

    /// Sends messages on. Returns the node that got them.
    fn forward_batch(&self, from: &ClientInfo, target: Target<'_>, batch: &Inbound) -> Option<NodeId> {
        let account = &from.account;
        match target {
            Target::Ack { stream, .. } => self.forward_acks(
                account,
                stream,
                self.pulls.name_worker(from, batch).as_ref().unwrap_or(batch),
            ),
            Target::Pull => {
                batch.items.iter().fold(None, |last, item| self.forward_pull(from, batch, item).or(last))
            }
            Target::Request { stream } => {
                self.forward_requests(from, self.directory.group(account, stream), batch)
            }
        }
    }

    fn forward_acks(&self, account: &AccountName, stream: &str, batch: &Inbound) -> Option<NodeId> {
        let Some(group) = self.directory.group(account, stream) else {
            reject_acks(&self.router, account, batch, &batch.items);
            return None;
        };
        self.pulls.route_acks(account, group, batch, Arrival::Client)
    }

    fn forward_pull(&self, from: &ClientInfo, batch: &Inbound, item: &InboundItem) -> Option<NodeId> {
        let request = Endpoint::parse(str::from_utf8(batch.subject(item)).ok()?, self.leaves.domain())?;
        self.pulls.accept_from(Some(from), &from.account, &request, batch, item, Arrival::Client)
    }

    /// Prefers the stream's leader: there a request follows the client's publishes and acks, and takes no second hop.
    fn forward_requests(&self, from: &ClientInfo, group: Option<GroupId>, batch: &Inbound) -> Option<NodeId> {
        let leader = group
            .and_then(|group| self.directory.leader(group))
            .filter(|node| self.peers.connection(*node).is_some());
        let frame = requests::encode(from, group.unwrap_or(GroupId::META), batch);
        let node = leader.or_else(|| self.candidates().first().copied());
        let node = node.filter(|node| self.peers.forward(*node, Forward::Proxied, frame).is_ok());
        if node.is_none() {
            self.refuse(&from.account, batch);
        }
        node
    }

    fn refuse(&self, account: &AccountName, batch: &Inbound) {
        let mut route = self.router.batch();
        for item in batch.items.iter().filter(|item| !batch.reply(item).is_empty()) {
            no_responders(&mut route, account, batch.reply(item), batch.subject(item));
        }
    }
}

impl Services for Proxy {
    fn resolve(&self, account: &AccountName, subject: &[u8]) -> Resolved {
        if subject.starts_with(b"$JS.") {
            // Permissions do not cover subjects with empty tokens, so one must not be treated as another
            // subject.
            if has_empty_token(subject) || self.source.lock().is_none() {
                return Resolved::default();
            }
            if let Some(proxy) = Target::of(subject, self.leaves.domain()).and_then(|_| self.weak.upgrade()) {
                return Resolved { sinks: vec![proxy], responders: true };
            }
        }
        self.directory
            .capturing(account, subject)
            .map(|group| self.forwarder.resolve(group))
            .unwrap_or_default()
    }

    fn is_partition(&self, account: &AccountName, stream: &str) -> bool {
        self.directory.is_partition(account, stream)
    }

    fn learned_domain(&self) -> Option<&str> {
        self.leaves.domain()
    }

    fn defers(&self, account: &AccountName, subject: &[u8]) -> bool {
        self.directory.defers(account, subject)
    }

    fn confirms(&self, account: &AccountName, subject: &[u8]) -> Option<usize> {
        self.directory.confirms(account, subject)
    }

    fn passive_capturing(&self, account: &AccountName, subject: &[u8]) -> Option<String> {
        self.directory.passive_capturing(account, subject)
    }

    fn passive_stream(&self, account: &AccountName, only: Option<&str>) -> Option<String> {
        self.directory.passive_stream(account, only)
    }

    fn generation(&self) -> u64 {
        self.directory.generation()
    }

    fn announce(&self, account: &AccountName) {
        self.leaves.announce(&self.directory, account);
    }

    fn is_worker(&self, cid: u64) -> bool {
        self.pulls.is_worker(cid)
    }

    fn visit_workers(&self, visit: &mut dyn FnMut(WorkerView<'_>)) {
        self.pulls.visit_workers(visit);
    }

    fn on_disconnect(&self, cid: u64) {
        self.pulls.on_disconnect(cid);
    }
}

impl Sink for Proxy {
    /// A request must not overtake acks of the same chunk.
    fn is_flushed_last(&self) -> bool {
        true
    }

    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // The node's own publishes, such as traces, have subjects that a client chose without a permission
        // check.
        if !from.may_request() {
            return None;
        }
        let batch = denied_dead_letter::marked(&self.router, from, batch);
        let target = |item: &InboundItem| Target::of(batch.subject(item), self.leaves.domain());
        let runs = batch.items.chunk_by(|a, b| target(a) == target(b));
        let nodes: BTreeSet<NodeId> = runs
            .filter_map(|items| {
                let run = Inbound { chunk: batch.chunk.clone(), items: items.to_vec() };
                self.forward_batch(from, target(&items[0])?, &run)
            })
            .collect();
        self.peers.wait_for_drain(nodes)
    }
}

impl<'a> Target<'a> {
    fn of(subject: &'a [u8], domain: Option<&str>) -> Option<Self> {
        if let Some((stream, consumer)) = addressee(subject) {
            return Some(Self::Ack { stream, consumer });
        }
        if subject.starts_with(b"$JS.SNAPSHOT.") {
            return Some(Self::Request { stream: "" });
        }
        let request = Endpoint::parse(std::str::from_utf8(subject).ok()?, domain)?;
        let stream = request.stream;
        Some(if request.endpoint == Endpoint::ConsumerNext { Self::Pull } else { Self::Request { stream } })
    }
}
