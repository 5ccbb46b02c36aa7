//! The monitoring port. TLS handshakes run in their own tasks, so a slow client delays no other. The number
//! of connections is capped, and each has a deadline for its first request
//! ([`admission`](levee_runtime::net::admission)).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::middleware::Next;
use axum::response::Response;
use axum::serve::IncomingStream;
use levee_auth::keyring::Keyring;
use levee_runtime::net::admission::{CappedListener, CappedStream, Slot};
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// Connections that wait for the server; more wait in tasks of their own.
const READY_MAX: usize = 16;
/// From accepting a connection to the end of its first request's headers, TLS included. As in nats-server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// One type with and without TLS, so that hyper's servers are compiled once.
type Stream = Either<CappedStream, Box<TlsStream<CappedStream>>>;

/// A port for HTTP, over TLS or not.
pub(crate) struct HttpPort {
    address: SocketAddr,
    ready: Receiver<(Stream, SocketAddr)>,
    _tasks: tasks::Scope,
}

impl HttpPort {
    /// A port that uses TLS if there is a keyring.
    pub(crate) fn open(listener: TcpListener, keyring: Option<Arc<Keyring>>) -> io::Result<Self> {
        Self::new(listener, move |stream| {
            let tls = keyring.as_ref().map(|keyring| Arc::clone(&keyring.current().monitoring));
            async move {
                let Some(tls) = tls else { return Ok(Either::Left(stream)) };
                Ok(Either::Right(Box::new(TlsAcceptor::from(tls).accept(stream).await?)))
            }
        })
    }

    fn new<F>(listener: TcpListener, meet: impl Fn(CappedStream) -> F + Send + 'static) -> io::Result<Self>
    where
        F: Future<Output = io::Result<Stream>> + Send + 'static,
    {
        let address = listener.local_addr()?;
        let mut listener = CappedListener::new(listener);
        let (pass, ready) = mpsc::channel(READY_MAX);
        let tasks = tasks::Scope::default();
        tasks.spawn("monitoring port", async move {
            loop {
                let (stream, remote) = listener.accept(HANDSHAKE_TIMEOUT).await;
                tasks::spawn("monitoring handshake", admit(meet(stream), remote, pass.clone()));
            }
        });
        Ok(Self { address, ready, _tasks: tasks })
    }
}

async fn admit(
    met: impl Future<Output = io::Result<Stream>>,
    remote: SocketAddr,
    pass: Sender<(Stream, SocketAddr)>,
) {
    match met.await {
        // This fails only when the server has stopped.
        Ok(stream) => drop(pass.send((stream, remote)).await),
        Err(error) => tracing::debug!("{remote} - monitoring: {error}"),
    }
}

/// The [`Slot`] of the connection that carries a request.
#[derive(Clone)]
pub struct ConnectionSlot(pub Slot);

/// Middleware that ends a connection's handshake and protects the connection from eviction while it is
/// served.
pub(crate) async fn track_request(
    ConnectInfo(ConnectionSlot(slot)): ConnectInfo<ConnectionSlot>,
    request: Request,
    next: Next,
) -> Response {
    let _in_flight = slot.begin_request();
    next.run(request).await
}

impl Connected<IncomingStream<'_, HttpPort>> for ConnectionSlot {
    fn connect_info(stream: IncomingStream<'_, HttpPort>) -> Self {
        Self(match stream.io() {
            Either::Left(plain) => plain.slot().clone(),
            Either::Right(encrypted) => encrypted.get_ref().0.slot().clone(),
        })
    }
}

impl axum::serve::Listener for HttpPort {
    type Io = Stream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Stream, SocketAddr) {
        match self.ready.recv().await {
            Some(ready) => ready,
            // The accepting task lives as long as this port.
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

#[cfg(test)]
mod tests {
    use axum::serve::Listener as _;
    use levee_runtime::net::tcp::{self, TcpStream};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_request_times_out() {
        let mut port = HttpPort::open(tcp::listen(([127, 0, 0, 1], 0).into()).unwrap(), None).unwrap();
        let mut client = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
        client.write_all(b"G").await.unwrap();

        let read = port.accept().await.0.read_to_end(&mut Vec::new()).await;

        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
