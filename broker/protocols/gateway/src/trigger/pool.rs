//! The connections to one sink. Each counts against its trigger's share and the process's file descriptors for as long as it
//! is open. A delivery waits for one before its timeout starts, and idle ones are closed for those who wait.

use std::error::Error;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::Connection as _;
use levee_frontend::nats::Sessions;
use levee_runtime::net::descriptors::Descriptor;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tower_service::Service as _;

use super::connector::{self, Connector};
use crate::gateway::Gateway;
use crate::shares::budget::{Permit, Share};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often idle connections are checked while deliveries wait for one, and otherwise.
const PRUNE_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_PRUNE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a delivery checks whether clients have left a file descriptor.
const DESCRIPTOR_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Such a wait has no timeout, so it is reported each time it has lasted this many checks.
const POLLS_PER_REPORT: u32 = 10;
/// A sink may respond before it has read the request. Its connection is reused only if it catches up in this time.
const READY_TIMEOUT: Duration = Duration::from_millis(250);
/// The limit on the head of a response, and on the buffer of a connection.
const BUFFER_BYTES_MAX: usize = 64 << 10;

type Cause = Box<dyn Error + Send + Sync>;

/// The pools of all triggers on this server.
#[derive(Default)]
pub(super) struct Pools(Mutex<Vec<Weak<Pool>>>);

/// Closes idle connections. Runs until dropped.
pub(crate) async fn prune(gateway: Arc<Gateway>) {
    let mut pruned = clock::monotonic();
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        let now = clock::monotonic();
        if gateway.shares.sink_connections.has_waiters() || now >= pruned + IDLE_PRUNE_INTERVAL {
            let mut pools = gateway.triggers.pools.0.lock();
            pools.retain(|pool| pool.upgrade().map(|pool| pool.close_idle(now)).is_some());
            pruned = now;
        }
    }
}

pub(super) struct Pool {
    uri: Uri,
    connector: HttpsConnector<Connector>,
    sessions: Arc<Sessions>,
    share: Share,
    /// With the time of their last use, latest last. An HTTP/2 connection stays here while it is used.
    idle: Mutex<Vec<(Connection, Instant)>>,
    /// Deliveries get their connections in order.
    turn: tokio::sync::Mutex<()>,
    returned: Notify,
}

struct Connection {
    sender: Sender,
    socket: Arc<Socket>,
}

enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

/// What a connection holds. Dropping it closes the connection, whatever the sink does.
struct Socket {
    tasks: tasks::Scope,
    _permit: Permit,
    _descriptor: Descriptor,
}

impl Pool {
    pub(super) fn new(
        gateway: &Gateway,
        uri: Uri,
        connector: HttpsConnector<Connector>,
        share: Share,
    ) -> Arc<Self> {
        let pool = Arc::new(Self {
            uri,
            connector,
            sessions: Arc::clone(&gateway.sessions),
            share,
            idle: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            returned: Notify::new(),
        });
        gateway.triggers.pools.0.lock().push(Arc::downgrade(&pool));
        pool
    }

    /// Waits for an idle connection, or for the right to open one. Calls `report` if the server has no file descriptor for it.
    pub(super) async fn lease(&self, report: &impl Fn(String)) -> Lease<'_> {
        let _turn = self.turn.lock().await;
        loop {
            if let Some(Connection { sender, socket }) = self.reuse() {
                return Lease { pool: self, sender: Some(sender), socket };
            }
            // Cancel safe: both only wait.
            tokio::select! {
                biased;
                () = self.returned.notified() => {}
                socket = self.new_socket(report) => return Lease { pool: self, sender: None, socket },
            }
        }
    }

    fn reuse(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        loop {
            let (connection, _) = idle.pop()?;
            match &connection.sender {
                sender if sender.is_closed() => {}
                Sender::Http1(_) => return Some(connection),
                Sender::Http2(sender) => {
                    let (sender, socket) = (Sender::Http2(sender.clone()), Arc::clone(&connection.socket));
                    idle.push((connection, clock::monotonic()));
                    return Some(Connection { sender, socket });
                }
            }
        }
    }

    async fn new_socket(&self, report: &impl Fn(String)) -> Arc<Socket> {
        let permit = self.share.take(1).await;
        let mut polls = 0_u32;
        loop {
            if let Some(descriptor) = self.sessions.sink_descriptor() {
                return Arc::new(Socket {
                    tasks: tasks::Scope::default(),
                    _permit: permit,
                    _descriptor: descriptor,
                });
            }
            polls = polls.wrapping_add(1);
            if polls.is_multiple_of(POLLS_PER_REPORT) {
                report("deliveries wait: all file descriptors for connections are in use; raise the limit of open files".to_owned());
            }
            tokio::time::sleep(DESCRIPTOR_POLL_INTERVAL).await;
        }
    }

    async fn dial(&self, socket: &Arc<Socket>) -> Result<Sender, Cause> {
        let stream = self.connector.clone().call(self.uri.clone()).await?;
        // The error of a connection also fails its requests, which report it.
        if !stream.connected().is_negotiated_h2() {
            let (mut sender, connection) =
                http1::Builder::new().max_buf_size(BUFFER_BYTES_MAX).handshake(stream).await?;
            socket.tasks.spawn("sink connection", connection);
            sender.ready().await?;
            return Ok(Sender::Http1(sender));
        }
        let (sender, connection) = http2::handshake(Executor(Arc::downgrade(socket)), stream).await?;
        socket.tasks.spawn("sink connection", connection);
        // One connection serves all deliveries. Others that were dialed meanwhile close after their request.
        if !self.idle.lock().iter().any(|(other, _)| matches!(other.sender, Sender::Http2(_))) {
            self.offer(Connection { sender: Sender::Http2(sender.clone()), socket: Arc::clone(socket) });
        }
        Ok(Sender::Http2(sender))
    }

    fn offer(&self, connection: Connection) {
        self.idle.lock().push((connection, clock::monotonic()));
        self.returned.notify_one();
    }

    fn close_idle(&self, now: Instant) {
        let mut idle = self.idle.lock();
        let is_wanted = !idle.is_empty() && self.share.is_wanted();
        idle.retain(|(connection, used)| {
            !is_wanted && !connection.sender.is_closed() && now < *used + IDLE_TIMEOUT
        });
    }
}

impl Sender {
    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(sender) => sender.is_closed(),
            Self::Http2(sender) => sender.is_closed(),
        }
    }
}

/// A connection for one request. Unless it is finished, an HTTP/1.1 connection is closed.
pub(super) struct Lease<'a> {
    pool: &'a Pool,
    /// `None` until it is dialed.
    sender: Option<Sender>,
    socket: Arc<Socket>,
}

impl Lease<'_> {
    /// Sends a request to the pool's URL. `None` if the sink had closed an idle connection, so that nothing was sent.
    pub(super) async fn send(
        &mut self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Option<Response<Incoming>>, Cause> {
        let (uri, is_reused) = (&self.pool.uri, self.sender.is_some());
        let sender = match self.sender.take() {
            Some(sender) => sender,
            None => Box::pin(self.pool.dial(&self.socket)).await?,
        };
        let sent = match self.sender.insert(sender) {
            Sender::Http1(sender) => {
                *request.uri_mut() = origin_form(uri)?;
                request.headers_mut().insert(header::HOST, host(uri)?);
                sender.try_send_request(request).await
            }
            Sender::Http2(sender) => {
                *request.uri_mut() = uri.clone();
                sender.try_send_request(request).await
            }
        };
        match sent {
            Ok(response) => Ok(Some(response)),
            Err(mut error) => match error.take_message() {
                Some(_) if is_reused => Ok(None),
                _ => Err(error.into_error().into()),
            },
        }
    }

    /// Whether the sink was reached.
    pub(super) fn is_connected(&self) -> bool {
        self.sender.is_some()
    }

    /// Keeps further requests off a connection that may be dead. With HTTP/2, it closes when its other requests have ended.
    pub(super) fn discard(self) {
        self.pool.idle.lock().retain(|(connection, _)| !Arc::ptr_eq(&connection.socket, &self.socket));
    }

    /// Keeps the connection for the next request. Call it after the response is dropped.
    pub(super) async fn finish(self) {
        let Self { pool, sender: Some(Sender::Http1(mut sender)), socket } = self else { return };
        let is_ready = matches!(tokio::time::timeout(READY_TIMEOUT, sender.ready()).await, Ok(Ok(())));
        if is_ready && !pool.share.is_wanted() {
            pool.offer(Connection { sender: Sender::Http1(sender), socket });
        }
    }
}

/// The target of an HTTP/1.1 request. Its path is never empty.
fn origin_form(uri: &Uri) -> Result<Uri, http::uri::InvalidUri> {
    match uri.path_and_query().filter(|target| target.as_str().starts_with('/')) {
        Some(target) => Ok(target.clone().into()),
        None => PathAndQuery::try_from(format!("/?{}", uri.query().unwrap_or_default())).map(Uri::from),
    }
}

/// The `Host` header, which leaves out a default port.
fn host(uri: &Uri) -> Result<HeaderValue, header::InvalidHeaderValue> {
    let has_port = uri.port_u16().is_some_and(|port| port != connector::default_port(uri));
    let host = if has_port { uri.authority().map(http::uri::Authority::as_str) } else { uri.host() };
    HeaderValue::from_str(host.unwrap_or_default())
}

/// Runs the tasks of an HTTP/2 connection until its socket is dropped.
#[derive(Clone)]
struct Executor(Weak<Socket>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        if let Some(socket) = self.0.upgrade() {
            socket.tasks.spawn("sink connection", task);
        }
    }
}
