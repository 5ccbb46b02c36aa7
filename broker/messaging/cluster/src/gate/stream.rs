//! A connection that passed the gate, with or without TLS, as the HTTP/2 server and its request handlers see it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use levee_protocol::ids::NodeId;
use levee_runtime::net::admission::{CappedStream, Slot};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::refusal::PeerRefusal;
use crate::tls::PeerCertificate;

/// The connection of a request to the cluster port, among the request's extensions.
#[derive(Clone, Debug)]
pub struct ClusterConnection {
    pub(crate) tcp: TcpConnectInfo,
    pub(crate) slot: Slot,
    /// `None` without TLS.
    pub(crate) certificate: Option<Arc<PeerCertificate>>,
    node: Arc<OnceLock<NodeId>>,
}

impl ClusterConnection {
    pub(super) fn of(stream: &CappedStream) -> Self {
        let (tcp, slot) = (stream.socket().connect_info(), stream.slot().clone());
        Self { tcp, slot, certificate: None, node: Arc::default() }
    }

    /// Binds a TLS connection to the node of its first hello, and refuses hellos of any other node.
    pub(crate) fn bind(&self, node: NodeId) -> Result<(), PeerRefusal> {
        match *self.node.get_or_init(|| node) {
            bound if bound == node || self.certificate.is_none() => Ok(()),
            bound => Err(PeerRefusal::BoundConnection { bound, node }),
        }
    }
}

trait Io: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Io for T {}

/// The byte stream of a connection that passed the gate.
pub struct ClusterStream {
    connection: ClusterConnection,
    io: Pin<Box<dyn Io>>,
}

impl ClusterStream {
    pub(super) fn new(
        connection: ClusterConnection,
        io: impl AsyncRead + AsyncWrite + Send + 'static,
    ) -> Self {
        Self { connection, io: Box::pin(io) }
    }
}

impl Connected for ClusterStream {
    type ConnectInfo = ClusterConnection;

    fn connect_info(&self) -> ClusterConnection {
        self.connection.clone()
    }
}

impl AsyncRead for ClusterStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, into)
    }
}

impl AsyncWrite for ClusterStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}
