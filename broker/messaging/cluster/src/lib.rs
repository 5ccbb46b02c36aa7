//! The other nodes of the cluster: discovery, identity, and one ordered stream to each.
//!
//! Each node opens a link to every other node and sends on it. So there is one stream in each direction, and
//! a peer is up while both are. A stream carries the node's interest, routed messages, forwards and calls in
//! the order in which they happened: a request follows the subscription for its reply.
//!
//! | file | contents |
//! |---|---|
//! | [`kinds`], `calls` | the kinds of forwards and calls |
//! | [`rpc`] | typed calls and their encodings |
//! | `levels` | which builds may join at the cluster's feature level |
//! | `generation` | which nodes belong to this cluster, across recoveries |
//! | `outgoing` | turns the queue to a peer into frames |
//! | `connection` | whether the streams to a peer are still the same |
//! | `dial` | dials configured and gossiped addresses, with backoff |
//! | `gossip` | sends this node's identity and known nodes, and dials those of its peers |
//! | `routes` | the configured routes, and how many nodes they imply |
//! | `service` | incoming links |
//! | `urls` | the client URLs of all nodes |
//! | `receive` | processes a peer's records |
//! | `reroute` | sends on a queue group's message that no member here has taken |
//! | `gate` | rejects foreign protocols on the cluster port |
//! | `credentials` | user and password between nodes |
//! | `tls` | mutual TLS between nodes, and which certificates belong to this cluster |
//! | `binding` | which node the holder of a certificate may act as |
//! | `connect` | opens connections for links and Raft |
//! | `round_trip` | the round-trip time to each peer |
//! | `timeouts` | how long a peer may be silent |
//! | `pause` | waits for the links after this process has stood still |
//! | `clock_skew` | clock skew detection |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod binding;
pub mod calls;
pub mod clients;
mod clock_skew;
mod connect;
mod connection;
mod credentials;
mod dial;
mod gate;
pub mod generation;
mod gossip;
pub mod kinds;
mod levels;
mod outgoing;
mod pause;
mod receive;
mod refusal;
mod refused;
mod reroute;
mod round_trip;
pub mod routes;
pub mod rpc;
mod service;
pub mod site;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod timeouts;
mod tls;
mod urls;

#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, reason = "generated")]
pub mod proto {
    tonic::include_proto!("levee.peer");
}

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use foldhash::HashMap;
use futures::future::{BoxFuture, FutureExt, join_all};
use levee_protocol::feature_level::{FeatureLevel, LevelRange};
use levee_protocol::ids::NodeId;
use levee_router::outbound::{Pressure, TrafficCount};
pub(crate) use levee_router::peer_queue::Link;
pub use levee_router::peer_queue::PeerGone;
use levee_router::{Router, peer_frames};
use levee_runtime::clock::Clock;
use levee_runtime::rng::Rng;
use levee_runtime::{clock, names, tasks};
use parking_lot::Mutex;
use proto::Identity;
use tokio::sync::{Notify, broadcast, oneshot};

use self::clock_skew::Clocks;
pub use self::connect::{Connector, Socket};
pub use self::connection::Connection;
pub use self::credentials::Credentials;
use self::credentials::PeerCredentials;
pub use self::gate::{accept, serve};
use self::refusal::{PeerRefusal, Refusals};
pub use self::routes::Routes;
pub use self::service::PeerService;
use self::timeouts::Timeouts;
pub(crate) use self::tls::client_config_by_name;
pub use self::tls::{RouteTls, client_config_for_hub, verifier_by_name};

/// The identity that a node advertises to its peers.
#[derive(Clone, Debug)]
pub struct PeersConfig {
    /// The id from the store directory.
    pub node: NodeId,
    /// The server name; unique in the cluster.
    pub server_name: String,
    /// The cluster's name; peers of other clusters are refused. Without one, it is agreed on with the peers.
    pub cluster_name: Option<String>,
    /// The version of the product.
    pub version: String,
    /// Where peers can dial this node, as `host:port`. A wildcard host means the address we come from. Empty if
    /// this node has no cluster port.
    pub cluster_address: String,
    /// Configured routes, as `host:port`.
    pub routes: Vec<String>,
    /// This node's client listeners, as `host:port`, for `connect_urls`.
    pub client_urls: Vec<String>,
    /// Whether it stores streams.
    pub jetstream: bool,
    /// The time after which an unresponsive leader is replaced. The links' timeouts grow with it.
    pub failure_timeout: Duration,
}

/// A peer, as seen from here.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerView {
    /// Its id.
    pub node: NodeId,
    /// Its server name.
    pub name: String,
    /// Its product version.
    pub version: String,
    /// Where it is dialed.
    pub cluster_address: String,
    /// Its client listeners.
    pub client_urls: Vec<String>,
    /// Whether it stores streams.
    pub jetstream: bool,
    /// The metadata that it advertises; see [`Peers::set_meta`].
    pub meta: Bytes,
    /// The number of subjects and queue groups that its clients subscribe to.
    pub subscriptions: usize,
    /// Whether the configuration names its address.
    pub is_configured: bool,
    /// How long it has been connected.
    pub connected_for: Duration,
    /// Messages routed to it.
    pub sent: TrafficCount,
    /// Messages it routed here.
    pub received: TrafficCount,
    /// Messages not routed to it because it was too far behind.
    pub dropped: u64,
    /// Bytes queued for it.
    pub pending_bytes: usize,
}

/// A change of a peer's state.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PeerEvent {
    /// Both streams are connected.
    Up(NodeId),
    /// One of them ended.
    Down(NodeId),
    /// Its advertised client URLs or metadata changed. After a reload, it may be this node.
    Changed(NodeId),
    /// One side refused the handshake on a configured route: the configuration needs fixing.
    Refused {
        /// The dialed address.
        address: String,
        /// The human-readable reason.
        reason: String,
    },
}

/// The reason why a call failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CallError {
    /// The peer is not connected, and the call was not sent.
    #[error("the peer is not connected")]
    Gone,
    /// The peer disconnected during the call, and may have executed it.
    #[error("the peer was lost before it answered")]
    Lost,
    /// It did not answer in time.
    #[error("the peer did not answer in time")]
    Timeout,
    /// The peer has reached its limit of concurrent calls from this node.
    #[error("the peer is busy")]
    Busy,
    /// The peer has no handler for this kind of call; it may be starting or stopping.
    #[error("the peer has no handler for this call")]
    NoHandler,
    /// The response does not decode.
    #[error(transparent)]
    Malformed(rpc::Malformed),
}

type ForwardHandler = Arc<dyn Fn(NodeId, Bytes) + Send + Sync>;
type CallHandler = Arc<dyn Fn(NodeId, Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// The other nodes.
pub struct Peers {
    weak: Weak<Self>,
    router: Arc<Router>,
    node: NodeId,
    instance: u64,
    /// In clock ticks.
    started: u64,
    timeouts: Timeouts,
    own: Mutex<Identity>,
    /// Held while the identity is sent, so that an older list of known nodes never follows a newer one.
    gossiping: Mutex<()>,
    state: Mutex<State>,
    forward_handlers: ArcSwap<BTreeMap<u8, ForwardHandler>>,
    call_handlers: ArcSwap<BTreeMap<u8, CallHandler>>,
    calls: Mutex<HashMap<u64, Call>>,
    next_call: AtomicU64,
    next_connection: AtomicU64,
    events: broadcast::Sender<PeerEvent>,
    refusals: Refusals,
    refused: refused::RefusedPeers,
    clocks: Clocks,
    configured: ArcSwap<Vec<String>>,
    credentials: ArcSwap<Credentials>,
    tls: OnceLock<Arc<RouteTls>>,
    connector: OnceLock<Connector>,
    /// A node has opened a link to this one, and can be dialed, too.
    arrived: Notify,
    /// A peer has shown that the cluster was recovered without this node.
    left_behind: Notify,
    tasks: tasks::Scope,
    stop: tasks::Stop,
}

levee_runtime::thread_safe! {
    Peers: weak, router, node, instance, started, timeouts, own, gossiping, state, forward_handlers,
    call_handlers, calls, next_call, next_connection, events, refusals, refused, clocks, configured,
    credentials, tls, connector, arrived, left_behind, tasks, stop
}

#[derive(Default)]
struct State {
    peers: BTreeMap<NodeId, Peer>,
    /// The cluster's members and their last addresses; see [`Peers::dial_members`].
    members: Vec<(NodeId, String)>,
    /// The server names that the meta group has registered.
    member_names: BTreeMap<NodeId, String>,
    /// Whether a node that belongs to a cluster has refused this one.
    was_refused_by_member: bool,
    dialed: HashSet<String>,
    answers: routes::Answers,
    /// The cluster's feature level, as far as this node has applied the meta log.
    level: FeatureLevel,
}

struct Peer {
    identity: Identity,
    address: String,
    link: Arc<Link>,
    /// The connection that brings its records; 0 is none.
    incoming: u64,
    is_up: bool,
    /// It or this node is stopping in order, so the end of the connection is no fault.
    expects_disconnect: bool,
    /// Its last connection ended that way, and it has not connected again.
    has_stopped: bool,
    /// The connection on which it has announced its stop.
    stops_on: Option<Connection>,
    is_configured: bool,
    subscriptions: usize,
    /// The credentials that it accepted.
    credentials: Option<PeerCredentials>,
    round_trip: Option<Duration>,
}

impl Peer {
    /// Keeps the newest identity, which can arrive on either connection. Returns whether it is newer.
    fn update_identity(&mut self, identity: Identity) -> bool {
        let known = (self.identity.instance, self.identity.revision);
        let is_newer = identity.instance != known.0 || identity.revision > known.1;
        // Its known nodes can change without a new revision.
        if is_newer || identity.revision == known.1 {
            self.identity = identity;
        }
        is_newer
    }
}

struct Call {
    node: NodeId,
    answer: oneshot::Sender<Result<Bytes, CallError>>,
}

impl Peers {
    /// Starts without peers. [`Self::start`] begins to dial, and [`Self::services`] accepts links.
    #[must_use]
    pub fn new(router: Arc<Router>, config: PeersConfig) -> Arc<Self> {
        names::set_server(config.node, &config.server_name);
        let instance = Rng::new().draw();
        let cluster_name_made_up = config.cluster_name.is_none();
        let own = Identity {
            format: peer_frames::FORMAT,
            node: config.node.0,
            instance,
            cluster_name: config.cluster_name.unwrap_or_else(|| config.server_name.clone()),
            cluster_name_made_up,
            server_name: config.server_name,
            version: config.version,
            cluster_uid: String::new(),
            cluster_address: config.cluster_address,
            client_urls: config.client_urls,
            websocket_urls: Vec::new(),
            jetstream: config.jetstream,
            meta: Bytes::new(),
            revision: 0,
            server_id: String::new(),
            known: Vec::new(),
            survivors: Vec::new(),
            min_level: LevelRange::SUPPORTED.min.0,
            max_level: LevelRange::SUPPORTED.max.0,
        };
        let peers = Arc::new_cyclic(|weak| Self {
            weak: weak.clone(),
            router,
            node: config.node,
            instance,
            started: clock::ticks(),
            timeouts: Timeouts::new(config.failure_timeout),
            own: Mutex::new(own),
            gossiping: Mutex::new(()),
            state: Mutex::new(State::default()),
            forward_handlers: ArcSwap::default(),
            call_handlers: ArcSwap::default(),
            calls: Mutex::new(HashMap::default()),
            next_call: AtomicU64::new(1),
            next_connection: AtomicU64::new(1),
            events: broadcast::channel(256).0,
            refusals: Refusals::default(),
            refused: refused::RefusedPeers::default(),
            clocks: Clocks::default(),
            configured: ArcSwap::from_pointee(config.routes.clone()),
            credentials: ArcSwap::default(),
            tls: OnceLock::new(),
            connector: OnceLock::new(),
            arrived: Notify::new(),
            left_behind: Notify::new(),
            tasks: tasks::Scope::default(),
            stop: tasks::Stop::new(),
        });
        peers.state.lock().dialed.extend(config.routes);
        peers
    }

    /// Ends all links and stops dialing.
    pub fn stop(&self) {
        self.stop.stop();
        self.tasks.stop();
        let links: Vec<Arc<Link>> =
            self.state.lock().peers.values().map(|peer| Arc::clone(&peer.link)).collect();
        for link in links {
            self.router.local_interest().detach(&link);
            link.close();
        }
    }

    /// Peers that are up.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerView> {
        self.state
            .lock()
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_up)
            .map(|(node, peer)| peer.view(*node))
            .collect()
    }

    /// All peers since startup, up or not. Counters continue across reconnects.
    #[must_use]
    pub fn all_peers(&self) -> Vec<PeerView> {
        self.state.lock().peers.iter().map(|(node, peer)| peer.view(*node)).collect()
    }

    /// The server name of a peer that is up.
    #[must_use]
    pub fn name(&self, node: NodeId) -> Option<String> {
        self.state.lock().peers.get(&node).filter(|peer| peer.is_up).map(|peer| peer.view(node).name)
    }

    /// The id in a peer's `/varz`; empty if it advertises none.
    #[must_use]
    pub fn server_id(&self, node: NodeId) -> String {
        let state = self.state.lock();
        state.peers.get(&node).map(|peer| peer.identity.server_id.clone()).unwrap_or_default()
    }

    /// The link to the connected peer whose id `is_it` accepts.
    pub fn link_by_server_id(&self, is_it: impl Fn(&str) -> bool) -> Option<Arc<Link>> {
        let state = self.state.lock();
        state
            .peers
            .values()
            .find(|peer| peer.is_up && is_it(&peer.identity.server_id))
            .map(|peer| Arc::clone(&peer.link))
    }

    /// Whether a peer is up.
    #[must_use]
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.state.lock().peers.get(&node).is_some_and(|peer| peer.is_up)
    }

    /// The time since the last frame from a node. Peers send a heartbeat every second.
    #[must_use]
    pub fn silent_for(&self, node: NodeId) -> Duration {
        self.link(node).map_or(Duration::MAX, |link| link.silent_for())
    }

    /// How long this node has been able to meet others.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        clock::since(self.started)
    }

    /// Subscribes to peer events. A receiver that lags by hundreds of events gets an error and should read
    /// [`Self::peers`].
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<PeerEvent> {
        self.events.subscribe()
    }

    /// Sends a payload to another node's handler for `kind`. It arrives after all earlier subscriptions and
    /// flushed messages, or not at all if the link breaks. For this node, the handler is called directly.
    pub fn forward(&self, node: NodeId, kind: kinds::Forward, payload: Bytes) -> Result<(), PeerGone> {
        if node == self.node {
            self.forwarded(node, kind as u8, payload);
            return Ok(());
        }
        self.link(node).ok_or(PeerGone)?.push(peer_frames::FORWARD, &[&[kind as u8], &payload])
    }

    /// Waits, for a bounded time, until the links to `nodes` have drained; `None` if they keep up. For
    /// callers that forward a client's messages and can stop reading from it.
    #[must_use]
    pub fn wait_for_drain(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<BoxFuture<'static, ()>> {
        let behind = nodes.into_iter().filter_map(|node| {
            let link = self.link(node)?;
            let pressure = link.pressure();
            matches!(pressure, Pressure::Soft | Pressure::Hard)
                .then(|| async move { link.wait_for_drain(pressure).await })
        });
        let behind: Vec<_> = behind.collect();
        (!behind.is_empty()).then(|| join_all(behind).map(drop).boxed())
    }

    /// Calls a node's handler for `kind` and waits for the response.
    fn call_raw(
        &self,
        node: NodeId,
        kind: u8,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            if node == self.node {
                let handler = self.call_handlers.load().get(&kind).cloned().ok_or(CallError::NoHandler)?;
                return tokio::time::timeout(timeout, handler(node, payload))
                    .await
                    .map_err(|_| CallError::Timeout);
            }
            let link = self.link(node).ok_or(CallError::Gone)?;
            let id = self.next_call.fetch_add(1, Ordering::Relaxed);
            let (answer, answered) = oneshot::channel();
            self.calls.lock().insert(id, Call { node, answer });
            let forget = UnregisterOnDrop { peers: self, id };
            // Checked after registering the call, so that a later disconnect fails it.
            if !self.is_connected(node) {
                return Err(CallError::Gone);
            }
            link.push(peer_frames::CALL, &[&id.to_le_bytes(), &[kind], &payload])
                .map_err(|PeerGone| CallError::Gone)?;
            let answer = tokio::time::timeout(timeout, answered).await;
            drop(forget);
            answer.map_err(|_| CallError::Timeout)?.map_err(|_| CallError::Lost)?
        })
    }

    /// Registers the handler for forwards of a kind. It runs on the task that reads from the peer, so it must
    /// be quick and not block.
    pub fn on_forward(&self, kind: kinds::Forward, handler: ForwardHandler) {
        self.forward_handlers.rcu(|handlers| {
            let mut handlers = BTreeMap::clone(handlers);
            handlers.insert(kind as u8, Arc::clone(&handler));
            handlers
        });
    }

    /// Registers the handler for calls of a kind. Its future runs on its own task.
    fn on_call_raw(&self, kind: u8, handler: CallHandler) {
        self.call_handlers.rcu(|handlers| {
            let mut handlers = BTreeMap::clone(handlers);
            handlers.insert(kind, Arc::clone(&handler));
            handlers
        });
    }

    /// The cluster this node's store directory belongs to, once it does. Peers of another one are refused.
    pub fn set_cluster_uid(&self, uid: &str) {
        self.change_identity(|own| uid.clone_into(&mut own.cluster_uid));
    }

    /// Sets the clock that streams use. When it is skewed, it follows the other nodes' time.
    pub fn set_clock(&self, clock: Clock) {
        self.clocks.set_own(clock);
    }

    /// The cluster's name, and whether it was generated.
    #[must_use]
    pub fn cluster_name(&self) -> (String, bool) {
        let own = self.own.lock();
        (own.cluster_name.clone(), own.cluster_name_made_up)
    }

    /// Sets the metadata advertised to all peers; see [`PeerView::meta`].
    pub fn set_meta(&self, meta: Bytes) {
        self.change_identity(|own| own.meta = meta);
    }

    /// The id that this node has in its `/varz`.
    pub fn set_server_id(&self, id: &str) {
        self.change_identity(|own| id.clone_into(&mut own.server_id));
    }

    fn change_identity(&self, change: impl FnOnce(&mut Identity)) {
        {
            let mut own = self.own.lock();
            change(&mut own);
            own.revision += 1;
        }
        self.send_identity(|_| true);
    }

    /// The send queue to a peer that has ever connected.
    #[must_use]
    pub fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.state.lock().peers.get(&node).map(|peer| Arc::clone(&peer.link))
    }

    fn forwarded(&self, from: NodeId, kind: u8, payload: Bytes) {
        match self.forward_handlers.load().get(&kind) {
            Some(handler) => handler(from, payload),
            None => tracing::debug!("server {from}: no handler for forwards of kind {kind}"),
        }
    }

    /// Validates a node's identity. `None` means it is this node.
    fn validate_peer(&self, other: &Identity) -> Result<Option<NodeId>, PeerRefusal> {
        if other.format != peer_frames::FORMAT {
            return Err(PeerRefusal::Format {
                server: other.server_name.clone(),
                version: other.version.clone(),
                format: other.format,
            });
        }
        if other.instance == self.instance {
            return Ok(None);
        }
        let own = self.own.lock().clone();
        let is_made_up = own.cluster_name_made_up || other.cluster_name_made_up;
        if other.cluster_name != own.cluster_name && !is_made_up {
            return Err(PeerRefusal::ClusterName {
                server: other.server_name.clone(),
                cluster: other.cluster_name.clone(),
                own: own.server_name,
                own_cluster: own.cluster_name,
            });
        }
        if other.node == own.node {
            return Err(PeerRefusal::CopiedStore {
                server: other.server_name.clone(),
                original: own.server_name,
            });
        }
        self.check_cluster(&own, other)?;
        if other.server_name == own.server_name {
            return Err(PeerRefusal::DuplicateName(own.server_name));
        }
        let state = self.state.lock();
        levels::check(other, state.level)?;
        // A restarted node has the same name and address, and replaces connections whose end is not yet
        // detected. Any other node with its id must not displace it.
        let same_node = state.peers.get(&NodeId(other.node)).filter(|peer| {
            let known = &peer.identity;
            peer.is_alive()
                && known.instance != other.instance
                && (known.server_name != other.server_name || known.cluster_address != other.cluster_address)
        });
        if let Some(peer) = same_node {
            return Err(PeerRefusal::CopiedStore {
                server: other.server_name.clone(),
                original: peer.identity.server_name.clone(),
            });
        }
        let same_name = state.peers.iter().find(|(node, peer)| {
            node.0 != other.node && peer.is_alive() && peer.identity.server_name == other.server_name
        });
        // A server that took a member's name while that one was down must not keep it out.
        if same_name.is_some() && state.member_names.get(&NodeId(other.node)) != Some(&other.server_name) {
            return Err(PeerRefusal::DuplicateName(other.server_name.clone()));
        }
        Ok(Some(NodeId(other.node)))
    }

    /// A generated cluster name yields to a configured one, or to a lower generated one, so all nodes
    /// converge.
    fn agree_on_cluster_name(&self, other: &Identity) {
        let gives_way = {
            let own = self.own.lock();
            let is_lower = other.cluster_name < own.cluster_name;
            own.cluster_name_made_up && (!other.cluster_name_made_up || is_lower)
        };
        if gives_way {
            self.change_identity(|own| {
                own.cluster_name.clone_from(&other.cluster_name);
                own.cluster_name_made_up = other.cluster_name_made_up;
            });
        }
    }

    /// Records a node's identity. `seen_at` is its observed address, in case it advertises a wildcard.
    fn register_peer(&self, mut other: Identity, seen_at: Option<SocketAddr>) -> Arc<Link> {
        self.agree_on_cluster_name(&other);
        let node = NodeId(other.node);
        names::set_server(node, &other.server_name);
        let address = reachable(&other.cluster_address, seen_at);
        let mut state = self.state.lock();
        let peer = state.peers.entry(node).or_insert_with(|| Peer {
            identity: Identity::default(),
            address: String::new(),
            link: Link::new(node),
            incoming: 0,
            is_up: false,
            expects_disconnect: false,
            has_stopped: false,
            stops_on: None,
            is_configured: false,
            subscriptions: 0,
            credentials: None,
            round_trip: None,
        });
        if let Some(address) = address {
            peer.is_configured = self.is_configured(&address);
            peer.address = address;
        }
        peer.link.set_name(&other.server_name);
        // A handshake may be older than the gossip on the peer's own stream, which always brings the current list.
        if peer.incoming != 0 {
            other.known.clone_from(&peer.identity.known);
        }
        peer.update_identity(other);
        Arc::clone(&peer.link)
    }

    fn spawn_dial(&self, address: String) {
        if let Some(peers) = self.weak.upgrade()
            && !self.stop.is_stopped()
        {
            self.tasks.spawn("dial peer", dial::dial(peers, address));
        }
    }

    /// Updates whether the peer is up, after a stream in either direction opened or closed.
    fn update_peer_status(&self, node: NodeId) {
        let mut state = self.state.lock();
        let Some(peer) = state.peers.get_mut(&node) else { return };
        let is_up = peer.incoming != 0 && peer.link.is_connected();
        if peer.is_up == is_up {
            return;
        }
        peer.is_up = is_up;
        let is_expected = std::mem::take(&mut peer.expects_disconnect);
        peer.has_stopped = is_expected && !is_up;
        let name = peer.identity.server_name.clone();
        // Sent under the lock to keep events in order; receivers wake later.
        let event = if is_up { PeerEvent::Up(node) } else { PeerEvent::Down(node) };
        let _ = self.events.send(event);
        drop(state);
        if is_up {
            tracing::info!("server '{name}' ({node}) is connected");
            // Gossip: all nodes find all nodes from any one route.
            self.send_identity(|other| other != node);
        } else {
            if is_expected {
                tracing::info!("server '{name}' ({node}) is disconnected by an orderly stop");
            } else {
                tracing::warn!("server '{name}' ({node}) is disconnected");
            }
            // Other nodes keep dialing a node while any peer gossips it.
            self.send_identity(|other| other != node);
            let lost: Vec<Call> = {
                let mut calls = self.calls.lock();
                let ids: Vec<u64> =
                    calls.iter().filter(|(_, call)| call.node == node).map(|(id, _)| *id).collect();
                ids.iter().filter_map(|id| calls.remove(id)).collect()
            };
            for call in lost {
                let _ = call.answer.send(Err(CallError::Lost));
            }
        }
    }
}

impl Peer {
    fn is_alive(&self) -> bool {
        self.incoming != 0 || self.link.is_connected()
    }

    fn view(&self, node: NodeId) -> PeerView {
        PeerView {
            node,
            name: self.identity.server_name.clone(),
            version: self.identity.version.clone(),
            cluster_address: self.address.clone(),
            client_urls: self.identity.client_urls.clone(),
            jetstream: self.identity.jetstream,
            meta: self.identity.meta.clone(),
            subscriptions: self.subscriptions,
            is_configured: self.is_configured,
            connected_for: self.link.connected_for(),
            sent: self.link.sent(),
            received: self.link.received(),
            dropped: self.link.dropped(),
            pending_bytes: self.link.pending(),
        }
    }
}

/// Unregisters a call when its caller stops waiting.
struct UnregisterOnDrop<'a> {
    peers: &'a Peers,
    id: u64,
}

impl Drop for UnregisterOnDrop<'_> {
    fn drop(&mut self) {
        self.peers.calls.lock().remove(&self.id);
    }
}

/// A node's dialable address, from its advertised and observed addresses.
fn reachable(advertised: &str, seen_at: Option<SocketAddr>) -> Option<String> {
    let (host, port) = advertised.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let is_wildcard = matches!(host, "" | "0.0.0.0" | "::");
    match seen_at {
        Some(seen_at) if is_wildcard => Some(match seen_at.ip().to_canonical() {
            std::net::IpAddr::V4(ip) => format!("{ip}:{port}"),
            std::net::IpAddr::V6(ip) => format!("[{ip}]:{port}"),
        }),
        None if is_wildcard => None,
        _ => Some(advertised.to_owned()),
    }
}
