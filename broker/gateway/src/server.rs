//! The gateway's port: TLS, HTTP/1.1 and HTTP/2, and the limits on connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use levee_broker::auth::keyring::Keyring;
use levee_broker::net::certificate::Certificate;
use levee_broker::net::tcp::TcpStream;
use levee_broker::node::GatewayPort;
use levee_broker::runtime::tasks::{self, Stop};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tower_service::Service as _;

use crate::gateway::Gateway;

/// The limit on the request line and headers. Beyond it the status is 431.
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 100;
const HTTP2_STREAMS_MAX: u32 = 256;
/// The time for the TLS handshake, and then for the head of the first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle between requests. HTTP/2 connections are pinged instead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// One client connection, as its requests see it.
pub(crate) struct Connection {
    pub(crate) remote: SocketAddr,
    /// The client's verified certificate.
    pub(crate) certificate: Option<Certificate>,
    /// Closes the connection without waiting for its output to be read.
    pub(crate) abort: Stop,
    has_requested: AtomicBool,
    has_failed: AtomicBool,
}

impl Connection {
    /// Whether this is its first failed authentication. Only that one is logged.
    pub(crate) fn is_first_failure(&self) -> bool {
        !self.has_failed.swap(true, Ordering::Relaxed)
    }
}

pub(crate) struct Server {
    gateway: Arc<Gateway>,
    router: Router,
    http: Builder<TokioExecutor>,
    connections: Arc<Semaphore>,
    connections_max: usize,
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
            .max_header_list_size(HEAD_BYTES_MAX as u32);
        let connections_max = gateway.settings().connections_max();
        let connections = Arc::new(Semaphore::new(connections_max));
        Arc::new(Self { gateway: Arc::clone(gateway), router, http, connections, connections_max })
    }

    pub(crate) fn router(&self) -> Router {
        self.router.clone()
    }

    /// Resolves when no connection is open.
    pub(crate) async fn idle(&self) {
        let _ = self.connections.acquire_many(u32::try_from(self.connections_max).unwrap_or(u32::MAX)).await;
    }

    /// Accepts connections until the node stops accepting clients.
    pub(crate) async fn accept(self: Arc<Self>, port: GatewayPort) {
        let mut was_full = false;
        loop {
            // Cancel safe: both only wait.
            let (stream, remote) = tokio::select! {
                accepted = port.listener.accept() => accepted,
                () = self.gateway.gate.closed() => return,
            };
            let Ok(permit) = Arc::clone(&self.connections).try_acquire_owned() else {
                if !std::mem::replace(&mut was_full, true) {
                    tracing::warn!(
                        "the event gateway has {} connections and closes new ones",
                        self.connections_max
                    );
                }
                continue;
            };
            was_full &= self.connections.available_permits() < self.connections_max / 10;
            let (server, keyring) = (Arc::clone(&self), port.keyring.clone());
            tasks::spawn("gateway connection", async move {
                // It fails only if the client is gone, which the first read shows too.
                let _ = stream.set_nodelay(true);
                match keyring {
                    Some(keyring) => Box::pin(server.serve_encrypted(stream, remote, &keyring)).await,
                    None => server.serve(stream, remote, None).await,
                }
                drop(permit);
            });
        }
    }

    async fn serve_encrypted(&self, stream: TcpStream, remote: SocketAddr, keyring: &Keyring) {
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
        self.serve(stream, remote, certificate).await;
    }

    async fn serve<S>(&self, stream: S, remote: SocketAddr, certificate: Option<Certificate>)
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (has_requested, has_failed) = (AtomicBool::new(false), AtomicBool::new(false));
        let connection =
            Arc::new(Connection { remote, certificate, abort: Stop::new(), has_requested, has_failed });
        let (router, shared) = (self.router(), Arc::clone(&connection));
        let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
            shared.has_requested.store(true, Ordering::Relaxed);
            request.extensions_mut().insert(Arc::clone(&shared));
            router.clone().call(request)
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
