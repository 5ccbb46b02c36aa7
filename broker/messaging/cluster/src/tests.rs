//! Two and three nodes over real sockets: discovery, calls and refusals.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::uri::PathAndQuery;
use bytes::Bytes;
use levee_config::Login;
use levee_protocol::ids::NodeId;
use levee_raft::AddressBook;
use levee_runtime::net::tcp::{self, TcpStream};
use levee_runtime::testing::wait_until;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use crate::calls::Call;
use crate::kinds::Forward;
use crate::proto::{Frame, Identity, Welcome};
use crate::rpc::{Json, Rpc};
use crate::testing::{Node, Settings};
use crate::{CallError, Credentials, PeerEvent, Routes, accept, reachable};

impl Node {
    fn start(id: u64, routes: &[SocketAddr]) -> Self {
        Settings::new(id, routes).start()
    }

    fn named(id: u64, name: &str, cluster: &str, routes: &[SocketAddr]) -> Self {
        Settings { name: name.into(), cluster, ..Settings::new(id, routes) }.start()
    }

    /// A node that requires and presents this password.
    fn knowing(password: &str, id: u64, routes: &[SocketAddr]) -> Self {
        let login = Login::unrestricted("node".into(), password.into());
        Settings { credentials: Credentials::new(Some(&login), &[]), ..Settings::new(id, routes) }.start()
    }
}

async fn pair() -> (Node, Node) {
    let one = Node::start(1, &[]);
    let two = Node::start(2, &[one.address]);
    wait_until("both are connected", || one.knows(&[2]) && two.knows(&[1])).await;
    (one, two)
}

/// Three nodes of which only one is in the configuration of the others.
async fn trio() -> [Node; 3] {
    let one = Node::start(1, &[]);
    let two = Node::start(2, &[one.address]);
    let three = Node::start(3, &[one.address]);
    wait_until("all are connected", || one.knows(&[2, 3]) && two.knows(&[1, 3]) && three.knows(&[1, 2]))
        .await;
    [one, two, three]
}

fn second_tells_of_third(listener: &Node) -> bool {
    listener.peers.state.lock().peers[&NodeId(2)].identity.known.iter().any(|known| known.node == 3)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_is_no_longer_gossiped() {
    let [one, two, three] = trio().await;
    let says_so = || second_tells_of_third(&one);
    wait_until("the second has told of the third", says_so).await;

    three.peers.stop();
    drop(three);

    wait_until("the second has told that it is gone", || !says_so()).await;
    assert!(two.knows(&[1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_handshake_does_not_replace_newer_gossip() {
    let [one, two, _three] = trio().await;
    let says_so = || second_tells_of_third(&one);
    wait_until("the second has told of the third", says_so).await;

    one.peers.register_peer(Identity { known: Vec::new(), ..two.peers.identity() }, None);

    assert!(says_so());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_moved_is_dialed_where_it_is_when_its_link_breaks() {
    let (one, two) = pair().await;
    let elsewhere = "127.0.0.1:1".to_owned();
    let is_dialed = || one.peers.state.lock().dialed.contains(&elsewhere);
    one.peers.register_peer(Identity { cluster_address: elsewhere.clone(), ..two.peers.identity() }, None);
    one.peers.dial_discovered([(NodeId(2), elsewhere.clone())]);
    assert!(!is_dialed(), "there is a link still");

    one.peers.link(NodeId(2)).unwrap().push_interest(b"\xFFnot a record at all");

    wait_until("it is dialed there", is_dialed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_address_of_a_node_leaves_its_link_alone() {
    let (one, two) = pair().await;
    one.peers.on_call_raw(Call::Api as u8, Arc::new(|_, payload| Box::pin(async move { payload })));
    let mut events = one.peers.events();
    let dialed = || one.peers.next_connection.load(Ordering::Relaxed);
    let before = dialed();

    two.peers.add_route(&format!("localhost:{}", one.address.port()));
    wait_until("it is dialed there, too", || dialed() > before).await;

    for _ in 0..100 {
        let answer =
            two.peers.call_raw(NodeId(1), Call::Api as u8, Bytes::from("hi"), Duration::from_secs(5)).await;
        assert_eq!(answer.unwrap(), "hi");
    }
    assert!(events.try_recv().is_err(), "it neither left nor came");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwards_arrive_in_order_and_calls_are_answered() {
    let (one, two) = pair().await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&seen);
    let hear = move |from, payload: Bytes| sink.lock().push((from, payload));
    two.peers.on_forward(Forward::TrackedPublish, Arc::new(hear));
    two.peers.on_call_raw(
        Call::Api as u8,
        Arc::new(|from, payload: Bytes| {
            Box::pin(async move {
                if payload.as_ref() == b"slow" {
                    tokio::time::sleep(Duration::from_secs(30)).await;
                }
                Bytes::from(format!("{} said {}", from.0, String::from_utf8_lossy(&payload)))
            })
        }),
    );

    for at in 0..100_u8 {
        one.peers.forward(NodeId(2), Forward::TrackedPublish, Bytes::copy_from_slice(&[at])).unwrap();
    }
    let call = |payload: &'static str, timeout| {
        let (payload, timeout) = (Bytes::from_static(payload.as_bytes()), Duration::from_millis(timeout));
        one.peers.call_raw(NodeId(2), Call::Api as u8, payload, timeout)
    };
    assert_eq!(call("hi", 5000).await.unwrap(), "1 said hi");
    assert_eq!(call("slow", 20).await, Err(CallError::Timeout));
    assert_eq!(
        one.peers.call_raw(NodeId(2), Call::Leave as u8, Bytes::new(), Duration::from_secs(5)).await,
        Err(CallError::NoHandler)
    );
    assert_eq!(
        one.peers.call_raw(NodeId(8), Call::Api as u8, Bytes::new(), Duration::from_secs(5)).await,
        Err(CallError::Gone)
    );
    assert_eq!(
        two.peers
            .call_raw(NodeId(2), Call::Api as u8, Bytes::from("me"), Duration::from_secs(5))
            .await
            .unwrap(),
        "2 said me"
    );

    // The call came behind the forwards.
    let expected: Vec<_> = (0..100_u8).map(|at| (NodeId(1), Bytes::copy_from_slice(&[at]))).collect();
    assert_eq!(*seen.lock(), expected);

    let lost = call("slow", 20_000);
    let stop = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        two.peers.stop();
    };
    assert_eq!(tokio::join!(lost, stop).0, Err(CallError::Lost));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identity_changes_reach_peers() {
    let (one, two) = pair().await;
    let mut events = one.peers.events();

    two.peers.set_meta(Bytes::from_static(b"news"));

    assert_eq!(events.recv().await.unwrap(), PeerEvent::Changed(NodeId(2)));
    assert_eq!(one.peers.peers()[0].meta, "news");
    assert_eq!(one.peers.address(NodeId(2)), Some(two.address.to_string()));
    assert_eq!(one.peers.address(NodeId(9)), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identity_changes_during_the_handshake_reach_peers() {
    for round in 0..30 {
        let one = Node::start(1, &[]);
        let two = Node::start(2, &[one.address]);

        tokio::time::sleep(Duration::from_micros(200 * round)).await;
        one.peers.set_meta(Bytes::from_static(b"one"));
        two.peers.set_meta(Bytes::from_static(b"two"));

        let knows = |node: &Node, meta: &str| node.peers.peers().iter().any(|peer| peer.meta == meta);
        wait_until("each knows of the other", || knows(&one, "two") && knows(&two, "one")).await;
    }
}

/// The reason for which the node is refused.
async fn refusal(node: &Node, mut refused: Node) -> String {
    loop {
        if let PeerEvent::Refused { address, reason } = refused.events.recv().await.unwrap() {
            assert_eq!(address, node.address.to_string());
            return reason;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_do_not_belong_are_refused_with_a_reason() {
    let one = Node::start(1, &[]);
    one.peers.set_cluster_uid("u1");
    let routes = [one.address];

    let stranger = Node::named(2, "n2", "OTHER", &routes);
    assert!(refusal(&one, stranger).await.contains("in cluster 'C'"));
    let twin = Node::named(3, "n1", "C", &routes);
    assert!(refusal(&one, twin).await.contains("names must be unique"));
    let copy = Node::named(1, "n4", "C", &routes);
    assert!(refusal(&one, copy).await.contains("copy of the store directory"));
    let foreign = Node::named(5, "n5", "C", &[]);
    foreign.peers.set_cluster_uid("u2");
    foreign.peers.add_route(&one.address.to_string());
    assert!(refusal(&one, foreign).await.contains("belongs to another cluster"));

    let good = Node::start(6, &routes);
    wait_until("a good one", || good.knows(&[1])).await;
    for name in ["n8", "n6"] {
        let copy = Node::named(6, name, "C", &routes);
        assert!(refusal(&one, copy).await.contains("copy of the store directory of server 'n6'"));
    }
    let second = Node::named(7, "n6", "C", &routes);
    assert!(refusal(&one, second).await.contains("names must be unique"));
    assert!(one.knows(&[6]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_with_the_password_are_accepted() {
    let one = Node::knowing("secret", 1, &[]);
    let routes = [one.address];
    let (two, three) = (Node::knowing("secret", 2, &routes), Node::knowing("secret", 3, &routes));
    wait_until("all are connected", || one.knows(&[2, 3]) && two.knows(&[1, 3]) && three.knows(&[1, 2]))
        .await;

    let wrong = refusal(&one, Node::knowing("Secret", 4, &routes)).await;
    assert!(wrong.starts_with("Authorization Violation: the server there takes another user"), "{wrong}");
    let none = refusal(&one, Node::start(5, &routes)).await;
    assert!(none.starts_with("Authorization Violation: the server there asks for a user"), "{none}");

    assert_eq!(one.peers.all_peers().len(), 2, "nothing else they say is heard");
}

/// How a request to the cluster port ends.
async fn ask(node: &Node, path: &'static str, credentials: &MetadataMap) -> Code {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).unwrap();
    let mut client = Grpc::new(endpoint.connect().await.unwrap());
    client.ready().await.unwrap();
    let mut request = Request::new(Frame::default());
    request.metadata_mut().clone_from(credentials);
    let codec = ProstCodec::<Frame, Welcome>::default();
    client.unary(request, PathAndQuery::from_static(path), codec).await.unwrap_err().code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_on_the_cluster_port_is_for_those_without_the_password() {
    let node = Node::knowing("secret", 1, &[]);
    let credentials = |password| Node::knowing(password, 2, &[]).peers.credentials("");
    let (wrong, right) = (credentials("wrong"), credentials("secret"));

    for (path, otherwise) in [
        ("/levee.peer.Peer/Link", Code::InvalidArgument),
        ("/levee.raft.v1.Raft/Exchange", Code::Unavailable),
        ("/levee/anything", Code::Unimplemented),
    ] {
        assert_eq!(ask(&node, path, &MetadataMap::new()).await, Code::Unauthenticated, "{path}");
        assert_eq!(ask(&node, path, &wrong).await, Code::Unauthenticated, "{path}");
        assert_eq!(ask(&node, path, &right).await, otherwise, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_without_a_cluster_name_agree_on_one() {
    let one = Node::named(1, "n1", "", &[]);
    let two = Node::named(2, "n2", "", &[one.address]);
    let agreed = |nodes: &[&Node], name: &str, made_up| {
        nodes.iter().all(|node| node.peers.cluster_name() == (name.to_owned(), made_up))
    };
    wait_until("two agree", || one.knows(&[2]) && two.knows(&[1]) && agreed(&[&one, &two], "n1", true)).await;

    let three = Node::named(3, "n3", "C", &[two.address]);

    wait_until("all are connected", || one.knows(&[2, 3]) && two.knows(&[1, 3])).await;
    wait_until("all agree", || agreed(&[&one, &two, &three], "C", false)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_route_to_itself_is_silently_ignored() {
    let one = Node::start(1, &[]);
    let mut events = one.peers.events();
    one.peers.add_route(&one.address.to_string());
    let two = Node::start(2, &[one.address]);

    wait_until("the other is found", || one.knows(&[2]) && two.knows(&[1])).await;
    assert_eq!(events.recv().await.unwrap(), PeerEvent::Up(NodeId(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_finds_out_which_route_is_its_own_by_dialing() {
    let free = || tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap().local_addr().unwrap();
    let (own, other) = (free(), free());
    let node = Settings { listen: own, ..Settings::new(1, &[own, other]) }.start();
    // With another port, it can't recognize its own address, as in a container.
    let mut routes = Routes::new(&node.peers, 0);

    let found = async {
        while routes.count_nodes().await != 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };

    tokio::time::timeout(Duration::from_secs(20), found)
        .await
        .expect("the other route counts, its own does not");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_protocols_on_the_cluster_port_are_rejected() {
    let (one, two) = pair().await;

    for hello in [
        "CONNECT {}\r\nPING\r\n",
        "GET / HTTP/1.1\r\n\r\n",
        "\u{16}\u{3}garbage",
        "PRI * HTTP/2.0\r\n\r\ngarbage",
    ] {
        let mut stranger = TcpStream::connect(one.address).await.unwrap();
        stranger.write_all(hello.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        let read = tokio::time::timeout(Duration::from_secs(10), stranger.read_to_end(&mut answer)).await;
        assert!(read.is_ok(), "{hello:?} was not closed");
        if !hello.starts_with("PRI") {
            assert_eq!(String::from_utf8_lossy(&answer), "-ERR 'attempted to connect to route port'\r\n");
        }
    }
    assert!(one.knows(&[2]) && two.knows(&[1]));
}

#[tokio::test]
async fn an_idle_connection_to_the_cluster_port_times_out() {
    let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let _incoming = accept(listener, None, || Duration::from_millis(20));

    let mut answer = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(4), silent.read_to_end(&mut answer)).await;

    assert!(closed.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_from_a_peer_ends_its_link_and_harms_nothing() {
    let (one, two) = pair().await;
    let mut events = one.peers.events();
    let link = two.peers.link(NodeId(1)).unwrap();

    link.push_interest(b"\xFFnot a record at all");

    assert_eq!(events.recv().await.unwrap(), PeerEvent::Down(NodeId(2)));
    wait_until("it reconnects", || one.knows(&[2]) && two.knows(&[1])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_request_and_a_dropped_handler_get_fixed_responses() {
    struct Multiply;
    impl Rpc for Multiply {
        const CALL: Call = Call::Api;
        const IF_MALFORMED: &'static [u8] = b"malformed";
        type Request = Json<u32>;
        type Response = Json<u32>;
    }
    let (one, two) = pair().await;
    let (factor, timeout) = (Arc::new(3_u32), Duration::from_secs(5));
    two.peers.serve(Multiply, &factor, |factor, Json(number)| std::future::ready(Json(number * *factor)));
    let typed = || one.peers.call(NodeId(2), Multiply, Json(7), timeout);
    let raw = |request: &'static str| one.peers.call_raw(NodeId(2), Call::Api as u8, request.into(), timeout);

    assert_eq!(typed().await.unwrap().0, 21);
    assert_eq!(raw("seven").await.unwrap(), "malformed");

    drop(factor);
    assert_eq!(raw("7").await.unwrap(), "");
    assert!(matches!(typed().await, Err(CallError::Malformed(_))));
}

#[test]
fn refusals_are_logged_once_and_few_at_a_time() {
    let refusals = super::Refusals::default();

    assert!(refusals.should_log("one") && !refusals.should_log("one") && refusals.should_log("two"));
    for more in 0..1000 {
        refusals.should_log(&more.to_string());
    }
    assert!(refusals.0.lock().len() <= crate::refusal::REFUSALS_MAX);
}

#[test]
fn a_wildcard_address_means_where_the_node_is() {
    let seen: SocketAddr = "10.0.0.7:40000".parse().unwrap();

    assert_eq!(reachable("0.0.0.0:6222", Some(seen)).as_deref(), Some("10.0.0.7:6222"));
    assert_eq!(reachable("[::]:6222", Some(seen)).as_deref(), Some("10.0.0.7:6222"));
    assert_eq!(reachable(":6222", Some(seen)).as_deref(), Some("10.0.0.7:6222"));
    assert_eq!(reachable("n1.example:6222", Some(seen)).as_deref(), Some("n1.example:6222"));
    assert_eq!(reachable("0.0.0.0:6222", None), None);
    assert_eq!(reachable("", Some(seen)), None);
}
