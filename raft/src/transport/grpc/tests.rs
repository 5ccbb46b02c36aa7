//! The handshake, and the connections to one peer.

use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;

use super::*;
use crate::transport::hello::{FORMAT, MAX_LEVEL, MIN_LEVEL};

#[test]
fn a_node_with_a_different_or_missing_format_is_rejected() {
    let book = Arc::new(Everywhere(String::new()));
    let service = GrpcTransport::new(NodeId(2), 7, "c1".to_owned(), book, Arc::default()).service();
    let mut metadata = MetadataMap::new();
    let mut check = |format| {
        let cluster_uid = "c1".to_owned();
        let levels = LevelRange::SUPPORTED;
        let hello = Hello { format, levels, cluster_uid, from: NodeId(1), to: NodeId(2), lane: Lane::Log };
        hello.write(&mut metadata).unwrap();
        service.check(&metadata).map(|hello| hello.format).map_err(|error| error.to_string())
    };

    assert_eq!(check(7), Ok(7));
    assert!(check(6).unwrap_err().contains("6 instead of 7"));
    metadata.remove(FORMAT);
    assert!(service.check(&metadata).unwrap_err().to_string().contains("0 instead of 7"));
}

#[test]
fn a_node_is_accepted_only_if_it_shares_a_feature_level() {
    let book = Arc::new(Everywhere(String::new()));
    let service = GrpcTransport::new(NodeId(2), 7, "c1".to_owned(), book, Arc::default()).service();
    let metadata = |min, max| {
        let (levels, cluster_uid) = (LevelRange::from_handshake(min, max), "c1".to_owned());
        let hello = Hello { format: 7, levels, cluster_uid, from: NodeId(1), to: NodeId(2), lane: Lane::Log };
        let mut metadata = MetadataMap::new();
        hello.write(&mut metadata).unwrap();
        metadata
    };
    let newest = LevelRange::SUPPORTED.max.0;

    assert!(service.check(&metadata(newest, newest + 1)).is_ok());
    let mut too_new = metadata(newest + 1, newest + 2);
    assert!(service.check(&too_new).unwrap_err().to_string().contains("none in common"));
    too_new.remove(MIN_LEVEL);
    too_new.remove(MAX_LEVEL);
    assert!(service.check(&too_new).unwrap_err().to_string().contains("none in common"));
}

struct Everywhere(String);

impl AddressBook for Everywhere {
    fn address(&self, _: NodeId) -> Option<String> {
        Some(self.0.clone())
    }
}

#[tokio::test]
async fn a_node_that_is_gone_for_good_is_not_dialed_any_more() {
    let transport = |node, address| {
        let book = Arc::new(Everywhere(address));
        GrpcTransport::new(NodeId(node), 1, "c1".to_owned(), book, Arc::default())
    };
    // Node 2's address now belongs to node 3, or to a server that rejects the credentials.
    let other = transport(3, String::new()).service();
    let deaf = InterceptedService::new(other.clone(), violation);
    for services in [Routes::new(other), Routes::new(deaf)] {
        let port = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let one = transport(1, port.local_addr().unwrap().to_string());
        let server = GrpcTransport::server().add_routes(services).serve_with_incoming(port);
        spawn("server", async move { server.await.unwrap() });

        let peer = one.0.peer(NodeId(2), Purpose::LOG);
        peer.wanted.store(false, Ordering::Relaxed);

        while !one.0.peers.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(!peer.open.load(Ordering::Relaxed));
    }
}

/// Answers requests of kind 1, and no others.
struct Selective;

impl Receiver for Selective {
    fn receive(&self, _: NodeId, frame: Frame) -> crate::transport::HandlerFuture {
        if frame.kind == 1 { Box::pin(ready(frame)) } else { Box::pin(std::future::pending()) }
    }

    fn on_peer_transition(&self, _: NodeId, _: PeerTransition) {}
}

#[tokio::test]
async fn an_urgent_call_is_answered_while_the_log_s_connection_is_not_read() {
    let port = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let [one, two] = [(1, port.local_addr().unwrap().to_string()), (2, String::new())].map(|(node, peer)| {
        GrpcTransport::new(NodeId(node), 1, "c1".to_owned(), Arc::new(Everywhere(peer)), Arc::default())
    });
    let receiver: Arc<dyn Receiver> = Arc::new(Selective);
    two.start(Arc::downgrade(&receiver));
    let server = GrpcTransport::server().add_routes(Routes::new(two.service())).serve_with_incoming(port);
    spawn("server", async move { server.await.unwrap() });
    let frame = |kind| Frame { group: GroupId(16), kind, head: bytes::Bytes::new(), payloads: Vec::new() };
    while !one.0.peer(NodeId(2), Purpose::Urgent).is_established.load(Ordering::Acquire) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    for _ in 0..PENDING_RESPONSES_MAX + 2 * BATCH_FRAMES {
        drop(one.call(NodeId(2), Lane::Log, frame(2)));
    }
    let urgent = one.call_urgently(NodeId(2), frame(1));

    assert_eq!(tokio::time::timeout(Duration::from_secs(30), urgent).await, Ok(Ok(frame(1))));
}

fn violation(_: Request<()>) -> Result<Request<()>, Status> {
    Err(Status::unauthenticated("Authorization Violation"))
}
