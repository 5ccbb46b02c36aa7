//! Connections that behave like TCP: bytes arrive late and in order, wait during a partition, and are lost by a reset.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use levee_cluster::{Connector, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;
use tokio_util::io::StreamReader;
use tonic::transport::server::Connected;

use super::Network;

const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// Bytes and their time of arrival. An empty segment ends the stream.
type Segment = (Instant, Bytes);

/// What the two ends share. Each array has one element per end.
pub(super) struct Connection {
    network: Arc<Network>,
    hosts: [IpAddr; 2],
    inboxes: [UnboundedSender<Segment>; 2],
    is_reset: AtomicBool,
}

/// One end of a connection.
pub(crate) struct Stream {
    connection: Arc<Connection>,
    end: usize,
    reader: StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>,
}

impl Network {
    /// Accepts connections until the result is dropped.
    pub(crate) fn listen(&self, address: SocketAddr) -> BoxStream<'static, io::Result<Stream>> {
        let (listener, mut accepted) = mpsc::unbounded_channel();
        self.0.lock().listeners.insert(address, listener);
        stream::poll_fn(move |context| accepted.poll_recv(context)).map(Ok).boxed()
    }

    /// Opens the connections of a host.
    pub(crate) fn connector(self: &Arc<Self>, from: IpAddr) -> Connector {
        let network = Arc::clone(self);
        Box::new(move |to| {
            Box::pin(Arc::clone(&network).connect(from, to.parse().expect("routes are addresses")))
        })
    }

    /// Breaks the connections whose hosts `is_chosen` selects.
    pub(crate) fn reset(&self, mut is_chosen: impl FnMut([IpAddr; 2]) -> bool) {
        let open: Vec<_> = self.0.lock().connections.iter().filter_map(std::sync::Weak::upgrade).collect();
        for connection in open.iter().filter(|connection| is_chosen(connection.hosts)) {
            connection.is_reset.store(true, Ordering::Relaxed);
            (0..2).for_each(|end| connection.send(end, Bytes::new()));
        }
    }

    async fn connect(self: Arc<Self>, from: IpAddr, to: SocketAddr) -> io::Result<Box<dyn Socket>> {
        self.travel(from, to.ip(), self.arrival()).await;
        self.travel(to.ip(), from, self.arrival()).await;
        let (near, far) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let connection = Arc::new(Connection {
            network: Arc::clone(&self),
            hosts: [from, to.ip()],
            inboxes: [near.0, far.0],
            is_reset: AtomicBool::new(false),
        });
        self.0.lock().connections.push(Arc::downgrade(&connection));
        let listener = self.0.lock().listeners.get(&to).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
        listener.send(Stream::new(&connection, 1, far.1)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(Stream::new(&connection, 0, near.1)))
    }

    fn arrival(&self) -> Instant {
        let mut state = self.0.lock();
        let (low, high) = state.conditions.delay;
        Instant::now() + state.rng.millis(low, high)
    }

    async fn travel(&self, from: IpAddr, to: IpAddr, arrival: Instant) {
        if arrival > Instant::now() {
            tokio::time::sleep_until(arrival).await;
        }
        while self.is_blocked(from, to) {
            tokio::time::sleep(RETRANSMIT_INTERVAL).await;
        }
    }
}

impl Connection {
    fn send(&self, from_end: usize, bytes: Bytes) {
        let _ = self.inboxes[1 - from_end].send((self.network.arrival(), bytes));
    }
}

impl Stream {
    fn new(connection: &Arc<Connection>, end: usize, inbox: UnboundedReceiver<Segment>) -> Self {
        let segments =
            stream::unfold((Arc::clone(connection), inbox), move |(connection, mut inbox)| async move {
                let (arrival, bytes) = inbox.recv().await?;
                connection.network.travel(connection.hosts[1 - end], connection.hosts[end], arrival).await;
                let is_open = !bytes.is_empty() && !connection.is_reset.load(Ordering::Relaxed);
                is_open.then_some((Ok(bytes), (connection, inbox)))
            });
        Self { connection: Arc::clone(connection), end, reader: StreamReader::new(segments.fuse().boxed()) }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !bytes.is_empty() {
            self.connection.send(self.end, Bytes::copy_from_slice(bytes));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection.send(self.end, Bytes::new());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.connection.send(self.end, Bytes::new());
    }
}

impl Socket for Stream {}

impl Connected for Stream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}
