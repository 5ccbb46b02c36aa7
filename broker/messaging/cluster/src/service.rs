//! Links that other nodes open to us.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::Stream;
use levee_protocol::ids::NodeId;
use levee_raft::AddressBook;
use levee_runtime::net::tcp;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::gate::ClusterConnection;
use crate::proto::{Frame, Welcome, frame, peer_server};
use crate::{Peers, receive};

/// The server side of links.
pub struct PeerService {
    peers: Arc<Peers>,
}

impl PeerService {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self { peers }
    }
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<Welcome, Status>> + Send>>;

    async fn link(&self, request: Request<Streaming<Frame>>) -> Result<Response<Self::LinkStream>, Status> {
        let peers = Arc::clone(&self.peers);
        let socket = request.extensions().get::<ClusterConnection>().cloned();
        let remote = socket.as_ref().and_then(|socket| socket.tcp.remote_addr()).map(tcp::canonical);
        let mut frames = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, frames.message())
            .await
            .map_err(|_| Status::deadline_exceeded("no hello in time"))??;
        let Some(Frame { body: Some(frame::Body::Hello(hello)) }) = first else {
            tracing::warn!("cluster port: a link from {remote:?} did not begin with a hello");
            return Err(Status::invalid_argument("a link begins with a hello"));
        };
        let (say, says) = mpsc::channel(1);
        let answer = |refusal: String| Ok(Welcome { identity: Some(peers.identity()), refusal });
        let certificate = socket.as_ref().and_then(|socket| socket.certificate.as_deref());
        let vetted =
            peers.validate_certified_peer(&hello, certificate).and_then(|node| match (node, &socket) {
                (Some(node), Some(socket)) => socket.bind(node).map(|()| Some(node)),
                _ => Ok(node),
            });
        let node = match vetted.map_err(|refusal| refusal.to_string()) {
            Ok(Some(node)) => node,
            Ok(None) => {
                // Ourselves: our own dialer finds that out from the identity.
                let _ = say.try_send(answer(String::new()));
                return Ok(Response::new(Box::pin(ReceiverStream::new(says))));
            }
            Err(reason) => {
                if peers.refusals.should_log(&reason) {
                    let at =
                        remote.map_or_else(|| "an unknown address".to_owned(), |remote| remote.to_string());
                    tracing::error!("cluster port: refused a server at {at}: {reason}");
                }
                let _ = say.try_send(answer(reason));
                return Ok(Response::new(Box::pin(ReceiverStream::new(says))));
            }
        };
        if let Some(socket) = socket {
            socket.slot.release();
        }
        let connection = peers.next_connection.fetch_add(1, Ordering::Relaxed);
        let mut known: Vec<_> =
            hello.known.iter().map(|known| (NodeId(known.node), known.cluster_address.clone())).collect();
        let link = peers.register_peer(hello, remote);
        known.extend(peers.address(node).map(|address| (node, address)));
        let _ = say.try_send(answer(String::new()));
        peers.dial_discovered(known);
        peers.arrived.notify_waiters();
        let stop = peers.stop.clone();
        // Holding `say` keeps the answering half open: the other side sees the link end when this task does.
        levee_runtime::tasks::spawn("peer records", async move {
            let mut receiver = receive::Receiver::new(&peers, node, &link);
            tokio::select! {
                () = receive::receive(&mut receiver, connection, frames) => {}
                () = stop.stopped() => {}
                () = say.closed() => {}
            }
            receiver.end().await;
            receive::on_stream_end(&peers, node, connection);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(says))))
    }
}

const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
