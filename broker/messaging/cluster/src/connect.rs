//! Opens the connections of links and of Raft, with TLS if the cluster has it.

use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use levee_protocol::ids::NodeId;
use levee_raft::AddressBook;
use levee_raft::transport::Connecting;
use levee_runtime::net::tcp;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::Service;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::Peers;
use crate::tls::{PeerCertificate, RouteTls};

const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A byte stream to another server.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

/// Opens a connection to `host:port`.
pub type Connector = Box<dyn Fn(&str) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send + Sync>;

impl Peers {
    /// Opens all connections through `connector` in place of TCP. To be called once, before any is opened. It has no
    /// effect in a cluster with TLS.
    pub fn connect_through(&self, connector: Connector) {
        assert!(self.connector.set(connector).is_ok(), "the connector is set once");
    }

    /// Requires TLS on all connections from and to other servers. To be called once, before any is opened.
    pub fn require_tls(&self, tls: Arc<RouteTls>) {
        assert!(self.tls.set(tls).is_ok(), "TLS is set up once");
    }

    /// Connects to `address`. With TLS, also returns the certificate of the server there.
    pub(super) async fn open_channel(
        &self,
        address: &str,
        endpoint: Endpoint,
    ) -> Result<(Channel, Option<PeerCertificate>), BoxError> {
        let timeout = endpoint.get_connect_timeout().unwrap_or(TCP_CONNECT_TIMEOUT);
        let Some(tls) = self.tls.get() else {
            let Some(connector) = self.connector.get() else { return Ok((endpoint.connect().await?, None)) };
            let socket = tokio::time::timeout(timeout, connector(address)).await??;
            return Ok((endpoint.connect_with_connector(Established(Some(socket))).await?, None));
        };
        let socket = tcp::connect(address, timeout).await?;
        socket.set_nodelay(true)?;
        let (stream, certificate) = tls.connect(socket, address).await?;
        Ok((endpoint.connect_with_connector(Established(Some(stream))).await?, Some(certificate)))
    }
}

/// Raft finds other nodes where their streams came from.
impl AddressBook for Peers {
    fn address(&self, node: NodeId) -> Option<String> {
        let state = self.state.lock();
        state.peers.get(&node).map(|peer| peer.address.clone()).filter(|address| !address.is_empty())
    }

    fn credentials(&self, address: &str) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        if let Some(badge) = self.credentials_for(address) {
            badge.insert_into(&mut metadata);
        }
        metadata
    }

    fn connect<'a>(&'a self, node: NodeId, address: &'a str, endpoint: Endpoint) -> Connecting<'a> {
        Box::pin(async move {
            let (channel, certificate) = self.open_channel(address, endpoint).await?;
            // The responses on this connection count as the node's votes and acknowledgements.
            self.authorize_node(certificate.as_ref(), node).map_err(|status| status.message().to_owned())?;
            Ok(channel)
        })
    }
}

/// Hands one authenticated stream to tonic. A channel reconnects by itself, and must not reach a server that was not checked.
struct Established<S>(Option<S>);

impl<S> Service<Uri> for Established<S> {
    type Response = TokioIo<S>;
    type Error = io::Error;
    type Future = Ready<io::Result<TokioIo<S>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(self.0.take().map(TokioIo::new).ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}
