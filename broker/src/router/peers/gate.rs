//! Keeps strangers off the cluster port, with a line in the log that says what they are. Nodes speak HTTP/2 there,
//! which begins with a fixed text; everybody else is turned away before it reaches the server.
//!
//! The handshake ends when a node has authenticated and its hello is accepted. Until then a connection has a deadline and counts
//! against a cap ([`admission`](crate::runtime::admission)).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::router::peers::Refusals;
use crate::runtime::admission::{CappedListener, CappedStream, Slot};
use crate::runtime::net::{HANDSHAKE_TIMEOUT, TcpListener};
use crate::runtime::tasks;

/// The connection of a request to the cluster port, among the request's extensions.
#[derive(Clone, Debug)]
pub struct ClusterConnection {
    pub(super) tcp: TcpConnectInfo,
    pub(super) slot: Slot,
}

impl Connected for CappedStream {
    type ConnectInfo = ClusterConnection;

    fn connect_info(&self) -> ClusterConnection {
        ClusterConnection { tcp: self.socket().connect_info(), slot: self.slot().clone() }
    }
}

/// Connections that may be nodes, for the server of the cluster port. A silent one is closed after `patience`. Ends when the
/// returned stream is dropped.
pub fn incoming(
    listener: TcpListener,
    patience: impl Fn() -> Duration + Send + 'static,
) -> impl Stream<Item = io::Result<CappedStream>> + Send + 'static {
    let (pass, passed) = mpsc::channel(64);
    let told = Arc::new(Refusals::default());
    let mut listener = CappedListener::new(listener);
    tasks::spawn("cluster port", async move {
        loop {
            let deadline = patience().max(HANDSHAKE_TIMEOUT);
            // Accepting is cancelled only when the server has stopped.
            let (stream, remote) = tokio::select! {
                accepted = listener.accept(deadline) => accepted,
                () = pass.closed() => return,
            };
            let (pass, told, patience) = (pass.clone(), Arc::clone(&told), patience());
            tasks::spawn("look at a connection to the cluster port", async move {
                if let Some(stream) = look(stream, remote, patience, &told).await {
                    let _ = pass.send(Ok(stream)).await;
                }
            });
        }
    });
    ReceiverStream::new(passed)
}

async fn look(
    mut stream: CappedStream,
    remote: SocketAddr,
    patience: Duration,
    told: &Refusals,
) -> Option<CappedStream> {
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
    let seen = tokio::time::timeout(patience, peek).await;
    let count = match seen {
        Ok(Ok(count)) => count,
        Ok(Err(_)) => return None,
        Err(_) => {
            if told.is_news(&format!("{} is silent", remote.ip())) {
                tracing::warn!(
                    "cluster port: {remote} says nothing; a NATS client that waits for INFO? Clients connect to the client port. Closed"
                );
            }
            refuse(stream).await;
            return None;
        }
    };
    let head = &head[..count];
    if head.starts_with(PREFACE) {
        let _ = stream.socket().set_nodelay(true);
        return Some(stream);
    }
    if head.is_empty() {
        tracing::debug!("cluster port: {remote} connected and left");
        return None;
    }
    let what = match head {
        _ if head.len() >= 4
            && (head[..4].eq_ignore_ascii_case(b"CONN") || head[..4].eq_ignore_ascii_case(b"PING")) =>
        {
            "a NATS client or a nats-server route; clients connect to the client port, and only Levee nodes form clusters with us"
        }
        _ if head.starts_with(b"INFO") => "a nats-server route; only Levee nodes form clusters with us",
        [0x16, 0x03, ..] => "a TLS client; this port speaks without TLS",
        _ => "not a Levee node",
    };
    if told.is_news(&format!("{} is {what}", remote.ip())) {
        tracing::warn!("cluster port: {remote} is {what} (it sent \"{}\"). Closed", head.escape_ascii());
    }
    refuse(stream).await;
    None
}

async fn refuse(mut stream: CappedStream) {
    // NATS clients show this to their users; for others it does not matter.
    let _ = stream.write_all(b"-ERR 'attempted to connect to route port'\r\n").await;
    let _ = stream.shutdown().await;
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0";
