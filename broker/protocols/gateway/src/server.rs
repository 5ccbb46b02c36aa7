//! The gateway's port: TLS, HTTP/1.1 and HTTP/2, and the limits on connections.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use levee_auth::keyring::Keyring;
use levee_frontend::listener::Port;
use levee_runtime::clock;
use levee_runtime::net::admission::{CappedListener, CappedStream, Slot};
use levee_runtime::net::certificate::Certificate;
use levee_runtime::net::descriptors::Descriptor;
use levee_runtime::tasks::{self, Stop};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::gateway::Gateway;
use crate::shares::budget::Permit;
use crate::shares::{self, Shares};

/// The limit on the request line and headers. Beyond it the status is 431.
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 100;
const HTTP2_STREAMS_MAX: u32 = 256;
/// The time for the TLS handshake, and then for the head of the first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle between requests. HTTP/2 connections are pinged instead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a connection has to authenticate before it makes room for a new one, if all slots are taken.
const EVICTION_GRACE: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// One type with and without TLS, so that hyper's servers are compiled once.
type Stream = Either<CappedStream, Box<TlsStream<CappedStream>>>;

/// One client connection, as its requests see it.
pub(crate) struct Connection {
    pub(crate) remote: SocketAddr,
    /// The client's verified certificate.
    pub(crate) certificate: Option<Certificate>,
    /// Closes the connection without waiting for its output to be read.
    pub(crate) abort: Stop,
    has_requested: AtomicBool,
    has_failed: AtomicBool,
    socket: Socket,
    /// Its place in the share of an account, once a request has authenticated.
    permit: OnceLock<Permit>,
}

/// What a socket counts against. A reader keeps it beyond an upgrade to WebSocket.
struct Socket {
    /// Its place among the connections that have not authenticated.
    slot: Slot,
    _descriptor: Descriptor,
}

impl Connection {
    pub(crate) fn has_account(&self) -> bool {
        self.permit.get().is_some()
    }

    pub(crate) fn join_account(&self, permit: Permit) {
        self.permit.get_or_init(|| permit);
        self.socket.slot.release();
    }

    /// Whether this is its first failed authentication. Only that one is logged.
    pub(crate) fn is_first_failure(&self) -> bool {
        !self.has_failed.swap(true, Ordering::Relaxed)
    }
}

pub(crate) struct Server {
    gateway: Arc<Gateway>,
    router: Router,
    http: Builder<TokioExecutor>,
    /// Each open connection has a receiver.
    open: watch::Sender<()>,
}

impl Server {
    pub(crate) fn new(gateway: &Arc<Gateway>, router: Router) -> Arc<Self> {
        let mut http = Builder::new(TokioExecutor::new());
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .max_headers(HEADERS_MAX);
        http.http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(IDLE_TIMEOUT)
            .max_concurrent_streams(HTTP2_STREAMS_MAX)
            .max_send_buf_size(HEAD_BYTES_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32);
        Arc::new(Self { gateway: Arc::clone(gateway), router, http, open: watch::Sender::new(()) })
    }

    pub(crate) fn router(&self) -> Router {
        self.router.clone()
    }

    /// Resolves when no connection is open.
    pub(crate) async fn idle(&self) {
        self.open.closed().await;
    }

    /// Accepts connections until the gateway refuses requests.
    pub(crate) async fn accept(self: Arc<Self>, port: Port) {
        let Port { listener, keyring } = port;
        let mut listener =
            CappedListener::with_slots(listener, Shares::anonymous_connections_max(), EVICTION_GRACE);
        let mut logged_at = None;
        loop {
            // The connection's own task has the deadlines. Cancelling drops at most a connection that came too late.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept(Duration::MAX) => accepted,
                () = self.gateway.refusing.stopped() => return,
            };
            let Some(descriptor) = self.gateway.sessions.descriptor() else {
                if logged_at.is_none_or(|at| clock::since(at) >= LOG_INTERVAL) {
                    logged_at = Some(clock::ticks());
                    tracing::warn!(
                        "the event gateway closes new connections: all file descriptors for connections are in use"
                    );
                }
                continue;
            };
            let socket = Socket { slot: stream.slot().clone(), _descriptor: descriptor };
            let (server, keyring, open) = (Arc::clone(&self), keyring.clone(), self.open.subscribe());
            tasks::spawn("gateway connection", async move {
                // It fails only if the client is gone, which the first read shows too.
                let _ = stream.socket().set_nodelay(true);
                match keyring {
                    Some(keyring) => Box::pin(server.serve_encrypted(stream, socket, remote, &keyring)).await,
                    None => server.serve(Either::Left(stream), socket, remote, None).await,
                }
                drop(open);
            });
        }
    }

    async fn serve_encrypted(
        &self,
        stream: CappedStream,
        socket: Socket,
        remote: SocketAddr,
        keyring: &Keyring,
    ) {
        let mut tls = rustls::ServerConfig::clone(&keyring.current().clients);
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let stream =
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(Arc::new(tls)).accept(stream))
                .await
            {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    return tracing::debug!("{remote} - event gateway - TLS handshake error: {error}");
                }
                Err(_) => return tracing::debug!("{remote} - event gateway - TLS handshake timeout"),
            };
        let certificate =
            stream.get_ref().1.peer_certificates().and_then(|chain| Certificate::read(chain.first()?));
        let settings = self.gateway.settings();
        let pinned =
            settings.options.tls.as_ref().map(|tls| &tls.pinned_certs).filter(|pinned| !pinned.is_empty());
        if pinned
            .is_some_and(|pinned| !certificate.as_ref().is_some_and(|own| pinned.contains(&own.key_digest)))
        {
            return tracing::warn!("{remote} - event gateway - TLS handshake error: certificate not pinned");
        }
        drop(settings);
        self.serve(Either::Right(Box::new(stream)), socket, remote, certificate).await;
    }

    async fn serve(
        &self,
        stream: Stream,
        socket: Socket,
        remote: SocketAddr,
        certificate: Option<Certificate>,
    ) {
        let (has_requested, has_failed) = (AtomicBool::new(false), AtomicBool::new(false));
        let (abort, permit) = (Stop::new(), OnceLock::new());
        let connection =
            Arc::new(Connection { remote, certificate, abort, has_requested, has_failed, socket, permit });
        let (gateway, router, shared) = (Arc::clone(&self.gateway), self.router(), Arc::clone(&connection));
        let service = hyper::service::service_fn(move |request: http::Request<Incoming>| {
            shared.has_requested.store(true, Ordering::Relaxed);
            let (gateway, router, connection) = (Arc::clone(&gateway), router.clone(), Arc::clone(&shared));
            async move {
                Ok::<_, Infallible>(
                    shares::request::serve(&gateway.shares, router, connection, request).await,
                )
            }
        });
        let mut served =
            std::pin::pin!(self.http.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let mut aborted = std::pin::pin!(async {
            tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
            if connection.has_requested.load(Ordering::Relaxed) {
                connection.abort.stopped().await;
            }
        });
        // Cancel safe: the connection is polled in place.
        tokio::select! {
            _ = &mut served => return,
            () = &mut aborted => return,
            () = self.gateway.closing.stopped() => served.as_mut().graceful_shutdown(),
        }
        tokio::select! {
            _ = served => {}
            () = aborted => {}
        }
    }
}
