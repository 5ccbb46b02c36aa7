//! The transport between processes: one bidirectional gRPC stream per peer and lane, dialed by the requesting
//! side. Urgent calls have one more, because megabytes of entries may fill the buffers of the log's connection.
//! One task encrypts or decodes all that a connection carries, so a node with many cores spreads its groups over several.
//!
//! A sender batches everything that is queued into one message, so the heartbeats of a thousand groups cost
//! one write. Calls are queued while a connection is being established. If it fails, or breaks later, all of
//! them fail at once, and new calls fail until the next attempt.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::future::{Ready, poll_fn, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use http::header::{self, HeaderMap, HeaderValue};
use levee_protocol::feature_level::LevelRange;
use levee_protocol::ids::{GroupId, NodeId};
use levee_runtime::backoff::Backoff;
use levee_storage::BufferPool;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Status};
use tower_service::Service;

use super::hello::{Hello, HelloError};
use super::wire::{self, Inbound, Outbound};
use super::{Frame, Lane, PeerTransition, Receiver, ResponseFuture, Transport, TransportError};
use crate::pb;
use crate::runtime::tasks::spawn;

/// Resolves nodes to addresses and connects to them.
pub trait AddressBook: Send + Sync + 'static {
    /// `host:port` of a node's cluster port, if known now.
    fn address(&self, node: NodeId) -> Option<String>;

    /// The credentials with which a connection to that address authenticates.
    fn credentials(&self, _address: &str) -> MetadataMap {
        MetadataMap::new()
    }

    /// Opens the connection to `node` at `address`, with the settings of `endpoint`. The default is plain
    /// TCP. An implementation that authenticates the other side fails unless it is `node`.
    fn connect<'a>(&'a self, _node: NodeId, _address: &'a str, endpoint: Endpoint) -> Connecting<'a> {
        Box::pin(async move { Ok(endpoint.connect().await?) })
    }
}

/// A connection attempt. A closed port must show as an [`io::Error`] among the error's sources: that is how a
/// dead peer is detected.
pub type Connecting<'a> = BoxFuture<'a, Result<Channel, Box<dyn std::error::Error + Send + Sync>>>;

/// The path of the only method of the service in `raft.proto`.
pub(super) const EXCHANGE: &str = "/levee.raft.v1.Raft/Exchange";
pub(super) const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");

/// Replication over gRPC.
pub struct GrpcTransport(Arc<Shared>);

struct Shared {
    node: NodeId,
    format: u32,
    cluster_uid: RwLock<String>,
    /// The peers whose connections outlast the latest change of `cluster_uid`.
    kept: watch::Sender<BTreeSet<NodeId>>,
    addresses: Arc<dyn AddressBook>,
    memory: Arc<BufferPool>,
    /// The number of connections to each peer for [`Lane::Log`].
    log_connections: u64,
    receiver: OnceLock<Weak<dyn Receiver>>,
    peers: Mutex<HashMap<(NodeId, Purpose), Arc<Peer>>>,
    stopped: watch::Sender<bool>,
}

/// What a connection carries.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
enum Purpose {
    /// The log of the groups that have this connection number.
    Log(u64),
    Bulk,
    Urgent,
}

impl Purpose {
    /// The connection that detects the end of the peer's process.
    const LOG: Self = Self::Log(0);

    /// The lane in the handshake. Every release accepts more connections for the log, and no further lane.
    fn lane(self) -> Lane {
        match self {
            Self::Bulk => Lane::Bulk,
            Self::Log(_) | Self::Urgent => Lane::Log,
        }
    }
}

/// The outgoing connection to one peer, for one purpose.
struct Peer {
    queue: mpsc::Sender<Outgoing>,
    queued_bytes: AtomicUsize,
    /// Whether calls may be queued: there is a connection, or one is being made.
    open: AtomicBool,
    is_established: AtomicBool,
    /// Whether there were calls since the last attempt to connect.
    wanted: AtomicBool,
    /// Ends the pause between two attempts to connect.
    redial: Notify,
}

struct Outgoing {
    frame: Frame,
    responder: oneshot::Sender<Result<Frame, TransportError>>,
}

/// A node has one connection to each peer's log for this many worker threads.
const WORKERS_PER_CONNECTION: usize = 4;
const LOG_CONNECTIONS_MAX: usize = 8;
/// Maximum frames queued for one peer; further calls are rejected.
const QUEUE_FRAMES: usize = 16_384;
/// Maximum bytes queued for one peer; further calls are rejected.
const QUEUE_BYTES: usize = 64 << 20;
/// Bytes after which a message is full. A single frame may be larger.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_FRAMES: usize = 1024;
/// Maximum requests of one connection whose responses are pending. At the limit the connection is not read.
const PENDING_RESPONSES_MAX: usize = 8192;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// Backoff after a peer has rejected this node as not belonging to its cluster.
const BACKOFF_REFUSED: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(3);
const WINDOW_BYTES: u32 = 8 << 20;
/// Maximum size of an HTTP/2 frame. Each frame costs a system call on both sides.
const FRAME_BYTES: u32 = 256 << 10;

impl GrpcTransport {
    /// Creates the transport of `node`. With an empty `cluster_uid`, no peer is dialed or accepted until
    /// [`set_cluster_uid`](Self::set_cluster_uid). Peers with a different `format`, the version of the
    /// cluster protocol, are always rejected. Received payloads are allocated from `memory`.
    #[must_use]
    pub fn new(
        node: NodeId,
        format: u32,
        cluster_uid: String,
        addresses: Arc<dyn AddressBook>,
        memory: Arc<BufferPool>,
    ) -> Arc<Self> {
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Arc::new(Self(Arc::new(Shared {
            node,
            format,
            cluster_uid: RwLock::new(cluster_uid),
            kept: watch::Sender::default(),
            addresses,
            memory,
            log_connections: (workers / WORKERS_PER_CONNECTION).clamp(1, LOG_CONNECTIONS_MAX) as u64,
            receiver: OnceLock::new(),
            peers: Mutex::default(),
            stopped: watch::Sender::new(false),
        })))
    }

    /// Sets the cluster that this node belongs to, once it is known.
    pub fn set_cluster_uid(&self, cluster_uid: String) {
        *self.0.cluster_uid.write() = cluster_uid;
    }

    /// Moves this node to another cluster, and closes its connections to all peers but `kept`, which move along.
    pub fn change_cluster_uid(&self, cluster_uid: String, kept: BTreeSet<NodeId>) {
        self.set_cluster_uid(cluster_uid);
        self.0.kept.send_replace(kept);
    }

    /// A server for the cluster port, tuned for high throughput from few peers.
    #[must_use]
    pub fn server() -> Server {
        Server::builder()
            .tcp_nodelay(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            // A peer that loses power does not close its connections.
            .http2_keepalive_interval(Some(KEEP_ALIVE))
            .http2_keepalive_timeout(Some(KEEP_ALIVE))
    }

    /// The receiving side, to add to the node's server. Peers are refused until [`Groups`](crate::Groups) has
    /// started the transport.
    #[must_use]
    pub fn service(&self) -> RaftService {
        RaftService(Arc::clone(&self.0))
    }
}

impl Transport for GrpcTransport {
    fn start(&self, receiver: Weak<dyn Receiver>) {
        let _ = self.0.receiver.set(receiver);
    }

    fn call(&self, to: NodeId, lane: Lane, frame: Frame) -> ResponseFuture {
        let GroupId(group) = frame.group;
        let purpose = match lane {
            // Leaders take turns by group id, so the remainder alone could be the same for all that this node leads.
            Lane::Log => Purpose::Log(group.wrapping_add(group / 7) % self.0.log_connections),
            Lane::Bulk => Purpose::Bulk,
        };
        self.0.send(&self.0.peer(to, purpose), frame)
    }

    fn log_connections(&self) -> u64 {
        self.0.log_connections
    }

    fn call_urgently(&self, to: NodeId, frame: Frame) -> ResponseFuture {
        let (urgent, log) = (self.0.peer(to, Purpose::Urgent), self.0.peer(to, Purpose::LOG));
        // Each reconnects on its own schedule, and a peer is reachable with the first.
        self.0.send(if urgent.is_established.load(Ordering::Acquire) { &urgent } else { &log }, frame)
    }

    fn stop(&self) {
        self.0.stopped.send_replace(true);
        self.0.peers.lock().clear();
    }
}

fn refused(error: TransportError) -> ResponseFuture {
    Box::pin(ready(Err(error)))
}

impl Shared {
    fn send(&self, peer: &Peer, frame: Frame) -> ResponseFuture {
        let size = frame.size();
        if !peer.open.load(Ordering::Acquire) || *self.stopped.borrow() {
            return refused(TransportError::Disconnected);
        }
        if peer.queued_bytes.load(Ordering::Relaxed) > QUEUE_BYTES {
            return refused(TransportError::Full);
        }
        let (answer, answered) = oneshot::channel();
        peer.queued_bytes.fetch_add(size, Ordering::Relaxed);
        if peer.queue.try_send(Outgoing { frame, responder: answer }).is_err() {
            peer.queued_bytes.fetch_sub(size, Ordering::Relaxed);
            return refused(TransportError::Full);
        }
        Box::pin(async move { answered.await.unwrap_or(Err(TransportError::Disconnected)) })
    }

    /// Returns the connection to a peer, and starts dialing if there is none.
    fn peer(self: &Arc<Self>, node: NodeId, purpose: Purpose) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        let peer = peers.entry((node, purpose)).or_insert_with(|| {
            let (queue, queued) = mpsc::channel(QUEUE_FRAMES);
            let peer = Arc::new(Peer {
                queue,
                queued_bytes: AtomicUsize::new(0),
                open: AtomicBool::new(true),
                is_established: AtomicBool::new(false),
                wanted: AtomicBool::new(true),
                redial: Notify::new(),
            });
            let dialer = Dialer {
                shared: Arc::clone(self),
                peer: Arc::clone(&peer),
                node,
                purpose,
                first: None,
                queued,
            };
            spawn("raft connection", dialer.run());
            peer
        });
        peer.wanted.store(true, Ordering::Relaxed);
        Arc::clone(peer)
    }

    /// Has the other connections to a peer that is back follow at once, so that it returns in all groups together.
    fn redial(&self, node: NodeId) {
        let peers = self.peers.lock();
        let purposes = (0..self.log_connections).map(Purpose::Log).chain([Purpose::Bulk, Purpose::Urgent]);
        purposes
            .filter_map(|purpose| peers.get(&(node, purpose)))
            .for_each(|peer| peer.redial.notify_waiters());
    }

    /// Resolves when this node moves to another cluster without `peer`. Call it before a handshake reads the uid.
    fn left_behind(&self, peer: NodeId) -> impl Future<Output = ()> + use<> {
        let mut kept = self.kept.subscribe();
        async move { while kept.changed().await.is_ok() && kept.borrow_and_update().contains(&peer) {} }
    }

    fn receiver(&self) -> Option<Arc<dyn Receiver>> {
        self.receiver.get().and_then(Weak::upgrade)
    }

    fn report_transition(&self, node: NodeId, sign: PeerTransition) {
        if let Some(receiver) = self.receiver() {
            receiver.on_peer_transition(node, sign);
        }
    }
}

/// Maintains the connection to one peer.
struct Dialer {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    node: NodeId,
    purpose: Purpose,
    /// The next frame to send, ahead of the queue.
    first: Option<Outgoing>,
    queued: mpsc::Receiver<Outgoing>,
}

/// Why a connection could not be made.
enum DialError {
    /// The address is not known yet.
    NoAddress,
    /// The host refused the connection: nothing listens on the port.
    Refused,
    /// The peer rejected the handshake.
    Rejected(Status),
    /// Anything else.
    Failed(String),
}

impl Dialer {
    async fn run(mut self) {
        let mut stopped = self.shared.stopped.subscribe();
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => {}
            () = self.keep_connected() => {}
        }
        self.shared.peers.lock().remove(&(self.node, self.purpose));
        self.peer.open.store(false, Ordering::Release);
        self.fail_queued();
    }

    /// Reconnects until the node at the peer's address rejects the handshake and there are no more calls, as
    /// after the peer was removed from the cluster. The next call starts a new dialer.
    async fn keep_connected(&mut self) {
        let mut backoff = BACKOFF;
        let mut was_up = false;
        let mut complained = false;
        loop {
            self.peer.open.store(true, Ordering::Release);
            let left_behind = self.shared.left_behind(self.node);
            let error = match self.dial().await {
                Ok((outbound, inbound)) => {
                    if !was_up || complained {
                        tracing::debug!(peer = %self.node, lane = ?self.purpose.lane(), "connected");
                    }
                    (was_up, complained, backoff) = (true, false, BACKOFF);
                    self.shared.redial(self.node);
                    self.shared.report_transition(self.node, PeerTransition::Up);
                    self.peer.is_established.store(true, Ordering::Release);
                    tokio::select! {
                        () = left_behind => {}
                        () = self.exchange(outbound, inbound) => {}
                    }
                    self.peer.is_established.store(false, Ordering::Release);
                    tracing::debug!(peer = %self.node, lane = ?self.purpose.lane(), "connection lost");
                    // Redial at once: the result distinguishes a dead process from a network fault.
                    self.fail_queued();
                    continue;
                }
                Err(error) => error,
            };
            self.peer.open.store(false, Ordering::Release);
            self.fail_queued();
            let mut wait = backoff.next_delay();
            match error {
                DialError::Refused if was_up => {
                    was_up = false;
                    if self.purpose == Purpose::LOG {
                        self.shared.report_transition(self.node, PeerTransition::Died);
                    }
                }
                DialError::NoAddress | DialError::Refused => {}
                DialError::Rejected(_) if !self.peer.wanted.swap(false, Ordering::Relaxed) => return,
                DialError::Rejected(status) => {
                    wait = BACKOFF_REFUSED;
                    if !complained && self.purpose == Purpose::LOG && status.code() != Code::NotFound {
                        complained = true;
                        tracing::warn!(peer = %self.node, "the peer refuses Raft connections of this server: {}", status.message());
                    }
                }
                DialError::Failed(reason) => {
                    if !complained {
                        complained = true;
                        tracing::debug!(peer = %self.node, "no Raft connection yet: {reason}");
                    }
                }
            }
            let _ = tokio::time::timeout(wait, self.peer.redial.notified()).await;
        }
    }

    async fn dial(&self) -> Result<(mpsc::Sender<pb::Batch>, Inbound), DialError> {
        let cluster_uid = self.shared.cluster_uid.read().clone();
        let address = self.shared.addresses.address(self.node).filter(|_| !cluster_uid.is_empty());
        let address = address.ok_or(DialError::NoAddress)?;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| DialError::Failed(format!("address {address}: {error}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);
        let connecting = self.shared.addresses.connect(self.node, &address, endpoint);
        let mut channel = connecting.await.map_err(|error| match refused_by(&*error) {
            true => DialError::Refused,
            false => DialError::Failed(format!("{address}: {error}")),
        })?;
        let (outbound, batches) = mpsc::channel(4);
        let Shared { node, format, .. } = *self.shared;
        let levels = LevelRange::SUPPORTED;
        let hello =
            Hello { format, levels, cluster_uid, from: node, to: self.node, lane: self.purpose.lane() };
        let credentials = self.shared.addresses.credentials(&address);
        let request = hello
            .request(credentials, Body::new(Outbound::new(batches, None)))
            .map_err(|error| DialError::Failed(error.to_string()))?;
        let exchange = async {
            poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let response = match tokio::time::timeout(HANDSHAKE_TIMEOUT, exchange).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(DialError::Failed(format!("{address}: {error}"))),
            Err(_) => return Err(DialError::Failed(format!("{address}: no answer to the handshake"))),
        };
        match Status::from_header_map(response.headers()) {
            Some(status)
                if matches!(
                    status.code(),
                    Code::PermissionDenied | Code::Unauthenticated | Code::NotFound
                ) =>
            {
                Err(DialError::Rejected(status))
            }
            Some(status) if status.code() != Code::Ok => {
                Err(DialError::Failed(format!("{address}: {status}")))
            }
            _ if response.status() != http::StatusCode::OK => {
                Err(DialError::Failed(format!("{address} answers {}", response.status())))
            }
            _ => Ok((outbound, wire::inbound(response.into_body(), Arc::clone(&self.shared.memory)))),
        }
    }

    /// Runs until the connection breaks. Both directions are polled concurrently, because a full outbound
    /// window must not keep responses from being read.
    async fn exchange(&mut self, outbound: mpsc::Sender<pb::Batch>, mut inbound: Inbound) {
        let under_way = Mutex::new(HashMap::new());
        let sending = async {
            let mut next_request = 0u64;
            while let Some(batch) = self.next_batch(&mut next_request, &under_way).await {
                if outbound.send(batch).await.is_err() {
                    return;
                }
            }
        };
        let receiving = async {
            while let Some(frames) = inbound.next().await {
                for frame in frames {
                    let request = frame.request;
                    let answer: Option<oneshot::Sender<_>> = under_way.lock().remove(&request);
                    if let (Some(answer), Some(frame)) = (answer, received(frame)) {
                        let _ = answer.send(Ok(frame));
                    }
                }
            }
        };
        tokio::select! {
            () = sending => {}
            () = receiving => {}
        }
        for answer in under_way.into_inner().into_values() {
            let _ = answer.send(Err(TransportError::Disconnected));
        }
    }

    /// Waits for a frame and batches it with those queued behind it.
    async fn next_batch(
        &mut self,
        next_request: &mut u64,
        under_way: &Mutex<HashMap<u64, oneshot::Sender<Result<Frame, TransportError>>>>,
    ) -> Option<pb::Batch> {
        // Stored in `self`, so that `fail_queued` finds it if the connection breaks meanwhile.
        self.first = Some(self.queued.recv().await?);
        // Let other groups queue their frames first: a message costs more than an extra frame in it.
        tokio::task::yield_now().await;
        let mut next = self.first.take();
        let mut frames = Vec::new();
        let mut bytes = 0;
        let mut waiting = under_way.lock();
        while let Some(Outgoing { frame, responder: answer }) = next.take() {
            let size = frame.size();
            self.peer.queued_bytes.fetch_sub(size, Ordering::Relaxed);
            bytes += size;
            // Sent even if the caller has stopped waiting, because other frames may rely on the order.
            *next_request += 1;
            waiting.insert(*next_request, answer);
            frames.push(sent(frame, *next_request));
            if bytes >= BATCH_BYTES || frames.len() >= BATCH_FRAMES {
                break;
            }
            next = self.queued.try_recv().ok();
        }
        Some(pb::Batch { frames })
    }

    fn fail_queued(&mut self) {
        let first = self.first.take();
        let queued = std::iter::from_fn(|| self.queued.try_recv().ok());
        for Outgoing { frame, responder: answer } in first.into_iter().chain(queued) {
            self.peer.queued_bytes.fetch_sub(frame.size(), Ordering::Relaxed);
            let _ = answer.send(Err(TransportError::Disconnected));
        }
    }
}

fn sent(frame: Frame, request: u64) -> pb::Frame {
    pb::Frame {
        group: frame.group.0,
        kind: u32::from(frame.kind),
        request,
        head: frame.head,
        payloads: frame.payloads,
    }
}

fn received(frame: pb::Frame) -> Option<Frame> {
    let kind = u8::try_from(frame.kind).ok()?;
    Some(Frame { group: GroupId(frame.group), kind, head: frame.head, payloads: frame.payloads })
}

fn refused_by(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>()
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The receiving side of [`GrpcTransport`], to add to the node's server on its cluster port.
#[derive(Clone)]
pub struct RaftService(Arc<Shared>);

impl NamedService for RaftService {
    const NAME: &'static str = "levee.raft.v1.Raft";
}

impl Service<http::Request<Body>> for RaftService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = match request.uri().path() {
            EXCHANGE => self.exchange(Request::from_http(request)),
            other => Err(Status::unimplemented(format!("there is no {other}"))),
        };
        ready(Ok(response.unwrap_or_else(Status::into_http)))
    }
}

impl RaftService {
    /// The node to which this service would attribute all frames of a request, for a server that
    /// authenticates its peers.
    ///
    /// # Errors
    /// When the request has no complete handshake.
    pub fn sender(metadata: &MetadataMap) -> Result<NodeId, String> {
        Hello::read(metadata).map(|hello| hello.from).map_err(|error| error.to_string())
    }

    fn check(&self, metadata: &MetadataMap) -> Result<Hello, HelloError> {
        let hello = Hello::read(metadata)?;
        if hello.format != self.0.format {
            return Err(HelloError::OtherFormat { theirs: hello.format, ours: self.0.format });
        }
        if hello.levels.newest_shared(LevelRange::SUPPORTED).is_none() {
            return Err(HelloError::NoSharedLevel { theirs: hello.levels, ours: LevelRange::SUPPORTED });
        }
        let ours = self.0.cluster_uid.read();
        if hello.cluster_uid != *ours {
            return Err(HelloError::OtherCluster { theirs: hello.cluster_uid, ours: ours.clone() });
        }
        if hello.to != self.0.node {
            return Err(HelloError::OtherNode { wanted: hello.to, ours: self.0.node });
        }
        if hello.from == self.0.node {
            return Err(HelloError::OwnId);
        }
        Ok(hello)
    }

    fn exchange(&self, request: Request<Body>) -> Result<http::Response<Body>, Status> {
        if *self.0.stopped.borrow() {
            // A stream that is accepted and ends at once would be dialed again without a pause.
            return Err(Status::unavailable("this server is stopping"));
        }
        if self.0.cluster_uid.read().is_empty() {
            // This lasts only milliseconds while a cluster bootstraps, and the peer retries at once.
            return Err(Status::unavailable("this server does not know its cluster yet"));
        }
        let left_behind = self.0.left_behind(Self::sender(request.metadata()).unwrap_or(self.0.node));
        let hello = self.check(request.metadata()).map_err(|reason| {
            // Peers dial a replaced node at its old address until it has left their groups.
            if matches!(reason, HelloError::OtherNode { .. }) {
                return Status::not_found(reason.to_string());
            }
            let address = |remote: SocketAddr| SocketAddr::new(remote.ip().to_canonical(), remote.port());
            let remote =
                request.remote_addr().map_or_else(|| "?".to_owned(), |remote| address(remote).to_string());
            tracing::warn!("refused a Raft connection from {remote}: {reason}");
            Status::permission_denied(reason.to_string())
        })?;
        let receiver = self.0.receiver().ok_or_else(|| Status::unavailable("this server is starting"))?;
        // Dial back: this node needs the connection for its own requests, and to detect the end of the peer's
        // process.
        self.0.peer(hello.from, Purpose::LOG);
        let (answers, batches) = mpsc::channel(4);
        let requests = wire::inbound(request.into_inner(), Arc::clone(&self.0.memory));
        let mut stopped = self.0.stopped.subscribe();
        spawn("raft responses", async move {
            tokio::select! {
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = left_behind => {}
                () = serve(hello.from, receiver, requests, answers) => {}
            }
        });
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers)?;
        let mut response = http::Response::new(Body::new(Outbound::new(batches, Some(trailers))));
        response.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
        Ok(response)
    }
}

/// Dispatches requests in order, and sends responses as they become ready, batching those that are ready
/// together.
async fn serve(
    from: NodeId,
    receiver: Arc<dyn Receiver>,
    mut requests: Inbound,
    answers: mpsc::Sender<pb::Batch>,
) {
    // The connection must not keep a stopped node's groups alive.
    let receiver = {
        let weak = Arc::downgrade(&receiver);
        drop(receiver);
        weak
    };
    let mut answering = FuturesUnordered::new();
    loop {
        tokio::select! {
            frames = requests.next(), if answering.len() < PENDING_RESPONSES_MAX => {
                let Some(frames) = frames else { return };
                let Some(receiver) = receiver.upgrade() else { return };
                for frame in frames {
                    let request = frame.request;
                    let Some(frame) = received(frame) else { continue };
                    let answer = receiver.receive(from, frame);
                    answering.push(async move { (request, answer.await) });
                }
            }
            Some((request, frame)) = answering.next(), if !answering.is_empty() => {
                let mut frames = vec![sent(frame, request)];
                tokio::task::yield_now().await;
                while frames.len() < BATCH_FRAMES
                    && let Some(Some((request, frame))) = futures::FutureExt::now_or_never(answering.next())
                {
                    frames.push(sent(frame, request));
                }
                if answers.send(pb::Batch { frames }).await.is_err() {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
