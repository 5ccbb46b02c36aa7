//! Rejects foreign protocols on the cluster port and logs what they are. Nodes speak HTTP/2, which begins
//! with a fixed preface; other connections are closed before they reach the server. With TLS, the preface
//! follows the handshake. HTTP/2 without TLS is then passed on without a certificate, only to be refused with
//! a reason that the dialer logs.
//!
//! The handshake ends when a node has authenticated and its hello is accepted. Until then a connection has a deadline and counts
//! against a cap ([`admission`](levee_runtime::net::admission)).

mod stream;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use futures::future::BoxFuture;
use levee_raft::GrpcTransport;
use levee_runtime::net::admission::{CappedListener, CappedStream};
use levee_runtime::net::tcp::{HANDSHAKE_TIMEOUT, TcpListener};
use levee_runtime::net::tls::FIRST_BYTE;
use levee_runtime::tasks;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub(super) use self::stream::ClusterConnection;
use self::stream::ClusterStream;
use crate::tls::{RouteTls, TlsError};
use crate::{Peers, Refusals};

/// Serves the links of peers and Raft's transport on the cluster port, until the returned future is dropped.
///
/// Nothing here is generic, so that the server, which every replicated message passes, is compiled in this optimized crate.
pub fn serve(
    listener: TcpListener,
    tls: Option<Arc<RouteTls>>,
    auth_timeout: Box<dyn Fn() -> Duration + Send>,
    peers: &Arc<Peers>,
    transport: &GrpcTransport,
) -> BoxFuture<'static, ()> {
    let server = GrpcTransport::server()
        .http2_keepalive_timeout(Some(peers.timeouts.ping))
        .add_routes(peers.services(transport.service()))
        .serve_with_incoming(accept(listener, tls, auth_timeout));
    Box::pin(async move {
        if let Err(error) = server.await {
            tracing::error!("the cluster port stopped: {error}");
        }
    })
}

/// Accepts connections that may be nodes, for the cluster port's server. An idle one is closed after
/// `auth_timeout`. Ends when the returned stream is dropped.
pub fn accept(
    listener: TcpListener,
    tls: Option<Arc<RouteTls>>,
    auth_timeout: impl Fn() -> Duration + Send + 'static,
) -> impl Stream<Item = io::Result<ClusterStream>> + Send + 'static {
    let (pass, passed) = mpsc::channel(64);
    let refusals = Arc::new(Refusals::default());
    let mut listener = CappedListener::new(listener);
    tasks::spawn("cluster port", async move {
        loop {
            let tls_timeout = tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout());
            let deadline = auth_timeout().saturating_add(tls_timeout).max(HANDSHAKE_TIMEOUT);
            // Accepting is cancelled only when the server has stopped.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept(deadline) => accepted,
                () = pass.closed() => return,
            };
            let (pass, refusals, tls) = (pass.clone(), Arc::clone(&refusals), tls.clone());
            let auth_timeout = auth_timeout().max(tls_timeout);
            tasks::spawn("classify cluster connection", async move {
                if let Some(stream) = classify(stream, remote, tls.as_deref(), auth_timeout, &refusals).await
                {
                    let _ = pass.send(Ok(stream)).await;
                }
            });
        }
    });
    ReceiverStream::new(passed)
}

async fn classify(
    mut stream: CappedStream,
    remote: SocketAddr,
    tls: Option<&RouteTls>,
    auth_timeout: Duration,
    refusals: &Refusals,
) -> Option<ClusterStream> {
    let mut head = [0; 24];
    let peek = async {
        loop {
            let count = stream.peek(&mut head).await?;
            let seen = &head[..count];
            if count == 0 || count >= PREFACE.len() || !PREFACE.starts_with(seen) {
                return io::Result::Ok(count);
            }
            // Peeking does not wait for more than there is.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let seen = tokio::time::timeout(auth_timeout, peek).await;
    let count = match seen {
        Ok(Ok(count)) => count,
        Ok(Err(_)) => return None,
        Err(_) => {
            if refusals.should_log(&format!("{} is silent", remote.ip())) {
                tracing::warn!(
                    "cluster port: {remote} sent nothing; a NATS client that waits for INFO? Clients connect to the client port. Closed"
                );
            }
            refuse(stream).await;
            return None;
        }
    };
    let head = &head[..count];
    let _ = stream.socket().set_nodelay(true);
    if head.starts_with(PREFACE) {
        return Some(ClusterStream::new(ClusterConnection::of(&stream), stream));
    }
    if let Some(tls) = tls.filter(|_| head.first() == Some(&FIRST_BYTE)) {
        return tls_handshake(tls, stream, remote, refusals).await;
    }
    if head.is_empty() {
        tracing::debug!("cluster port: {remote} connected and left");
        return None;
    }
    let what = match head {
        _ if head.len() >= 4
            && (head[..4].eq_ignore_ascii_case(b"CONN") || head[..4].eq_ignore_ascii_case(b"PING")) =>
        {
            "a NATS client or a nats-server route; clients connect to the client port, and only Levee servers form clusters with us"
        }
        _ if head.starts_with(b"INFO") => "a nats-server route; only Levee servers form clusters with us",
        [0x16, 0x03, ..] => {
            "a TLS client; this port speaks without TLS, and either all servers have `cluster { tls }` or none"
        }
        _ => "not a Levee server",
    };
    if refusals.should_log(&format!("{} is {what}", remote.ip())) {
        tracing::warn!("cluster port: {remote} is {what} (it sent \"{}\"). Closed", head.escape_ascii());
    }
    refuse(stream).await;
    None
}

/// The handshake runs on the capped socket, so it holds a slot and ends at the slot's deadline or eviction.
async fn tls_handshake(
    tls: &RouteTls,
    stream: CappedStream,
    remote: SocketAddr,
    refusals: &Refusals,
) -> Option<ClusterStream> {
    let mut connection = ClusterConnection::of(&stream);
    let reason = match tls.accept(stream).await {
        Ok((mut stream, certificate)) => {
            let head = stream.fill_buf().await.ok().filter(|head| !head.is_empty())?;
            if head.starts_with(PREFACE) || PREFACE.starts_with(head) {
                connection.certificate = Some(Arc::new(certificate));
                return Some(ClusterStream::new(connection, stream));
            }
            "it has a valid certificate but is not a Levee server".to_owned()
        }
        Err(TlsError::Io(error)) => {
            tracing::debug!("cluster port: {remote} left during the TLS handshake: {error}");
            return None;
        }
        Err(error) => error.to_string(),
    };
    if refusals.should_log(&format!("{} {reason}", remote.ip())) {
        tracing::error!("cluster port: closed the connection from {remote}: {reason}");
    }
    None
}

async fn refuse(mut stream: CappedStream) {
    // NATS clients show this to their users; for others it does not matter.
    let _ = stream.write_all(b"-ERR 'attempted to connect to route port'\r\n").await;
    let _ = stream.shutdown().await;
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0";
