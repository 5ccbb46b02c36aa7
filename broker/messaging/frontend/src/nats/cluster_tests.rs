//! Clients of two and three nodes over real sockets: propagation and delivery.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use levee_cluster::kinds::Forward;
use levee_cluster::testing::{self, Settings};
use levee_cluster::{PeerEvent, PeerGone, Peers};
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::MessageRef;

use crate::gossip_connect_urls;
use crate::nats::testing::{Client, Server, wait_until};

/// A node with clients and without JetStream.
struct Node {
    server: Server,
    peers: Arc<Peers>,
    address: SocketAddr,
    member: testing::Node,
}

impl Node {
    fn start(id: u64, routes: &[SocketAddr]) -> Self {
        Self::with(Settings::new(id, routes))
    }

    fn with(settings: Settings<'_>) -> Self {
        let server = Server::start();
        let (router, client_urls) = (Arc::clone(&server.router), vec![server.address.to_string()]);
        let member = Settings { router, client_urls, ..settings }.start();
        let peers = Arc::clone(&member.peers);
        member
            .tasks
            .spawn("connect urls", gossip_connect_urls(Arc::clone(&peers), Arc::clone(&server.sessions)));
        Self { server, peers, address: member.address, member }
    }

    fn knows(&self, others: &[u64]) -> bool {
        self.member.knows(others)
    }

    fn has_interest(&self, subject: &str) -> bool {
        self.server.router.has_interest(&AccountName::global(), subject.as_bytes())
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

async fn subscriber(node: &Node, lines: &str) -> Client {
    let mut client = node.server.client().await;
    client.send(lines).await;
    client.expect_nothing().await;
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_routed_to_nodes_with_interest() {
    let [one, two, three] = trio().await;
    let mut here = subscriber(&one, "SUB a.* 1\r\n").await;
    let mut there = subscriber(&two, "SUB a.> 1\r\nSUB a.b 2\r\n").await;
    wait_until("interest spread", || three.has_interest("a.b") && one.has_interest("a.b.c")).await;

    let mut publisher = three.server.client().await;
    publisher.send("HPUB a.b r 12 14\r\nNATS/1.0\r\n\r\nhi\r\nPUB c 1\r\nx\r\n").await;
    publisher.expect_nothing().await;

    here.expect("HMSG a.b 1 r 12 14\r\nNATS/1.0\r\n\r\nhi\r\n").await;
    let mut sids = [there.line().await, String::new()];
    there.expect("NATS/1.0\r\n\r\nhi\r\n").await;
    sids[1] = there.line().await;
    there.expect("NATS/1.0\r\n\r\nhi\r\n").await;
    sids.sort();
    assert_eq!(sids, ["HMSG a.b 1 r 12 14\r\n", "HMSG a.b 2 r 12 14\r\n"]);
    here.expect_nothing().await;
    there.expect_nothing().await;
    let sent = |node: &Node| node.peers.peers().iter().map(|peer| peer.sent.msgs).collect::<Vec<_>>();
    assert_eq!(sent(&three), [1, 1]);
    assert_eq!(sent(&one), [0, 0], "one hop only");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interest_that_is_gone_stops_the_messages() {
    let (one, two) = pair().await;
    let mut there = subscriber(&two, "SUB a 1\r\nSUB a 2\r\n").await;
    wait_until("interest spread", || one.has_interest("a")).await;

    there.send("UNSUB 1\r\n").await;
    there.expect_nothing().await;
    assert!(one.has_interest("a"));
    there.send("UNSUB 2\r\n").await;
    there.expect_nothing().await;

    wait_until("interest is gone", || !one.has_interest("a")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_late_learns_all_interest() {
    let one = Node::start(1, &[]);
    let _there = subscriber(&one, "SUB early.* g 1\r\nSUB early.x 2\r\n").await;

    let late = Node::start(2, &[one.address]);

    wait_until("the late one knows", || late.has_interest("early.x")).await;
    wait_until("it is listed", || late.peers.peers().first().is_some_and(|peer| peer.subscriptions == 2))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_group_is_drawn_once_among_the_members_on_all_nodes() {
    let nodes = trio().await;
    let [one, two, three] = &nodes;
    let _near = subscriber(one, "SUB q g 1\r\n").await;
    let _far = subscriber(two, "SUB q g 1\r\n").await;
    let _farther = subscriber(three, "SUB q g 1\r\nSUB q g 3\r\nSUB q 2\r\n").await;
    wait_until("interest spread", || {
        one.peers.peers().iter().map(|peer| peer.subscriptions).sum::<usize>() == 3
    })
    .await;
    let received = |queue: &str| -> Vec<u64> {
        let views = nodes.iter().flat_map(|node| node.server.sessions.subscriptions());
        views.filter(|view| view.queue == queue).map(|view| view.msgs).collect()
    };

    let mut publisher = one.server.client().await;
    publisher.send(&"PUB q 1\r\nx\r\n".repeat(2000)).await;

    wait_until("each was delivered to one", || received("g").iter().sum::<u64>() == 2000).await;
    wait_until("the plain subscription has all", || received("") == [2000]).await;
    assert!(received("g").iter().all(|share| (380..620).contains(share)), "{:?}", received("g"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_a_member_that_has_just_left_goes_to_one_on_a_third_node() {
    check_member_leaves(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_a_member_that_has_just_left_returns_to_one_on_the_senders_node() {
    check_member_leaves(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_reaches_the_last_member_when_those_on_four_nodes_have_had_their_limit() {
    let first = Node::start(1, &[]);
    let mut nodes: Vec<Node> = (2..=5).map(|id| Node::start(id, &[first.address])).collect();
    nodes.push(first);
    let mut limited = Vec::new();
    for node in &nodes[1..] {
        limited.push(subscriber(node, "SUB q g 1\r\nUNSUB 1 5\r\n").await);
    }
    let mut stays = subscriber(&nodes[0], "SUB q g 1\r\n").await;
    let known = |node: &Node| node.peers.peers().iter().map(|peer| peer.subscriptions).sum::<usize>();
    wait_until("interest spread", || nodes.iter().all(|node| known(node) == 4)).await;

    let mut publisher = nodes[1].server.client().await;
    publisher.send(&"PUB q 1\r\nx\r\n".repeat(300)).await;

    stays.expect(&"MSG q 1 1\r\nx\r\n".repeat(280)).await;
    stays.expect_nothing().await;
}

async fn check_member_leaves(node_of_other: usize) {
    const COUNT: usize = 20_000;
    let nodes = trio().await;
    let [one, two, _] = &nodes;
    let mut leaves = subscriber(two, "SUB q g 1\r\n").await;
    let mut stays = subscriber(&nodes[node_of_other], "SUB q g 1\r\n").await;
    let known = |node: &Node| node.peers.peers().iter().map(|peer| peer.subscriptions).sum::<usize>();
    wait_until("interest spread", || nodes.iter().map(known).sum::<usize>() == 4).await;
    let mut publisher = one.server.client().await;

    let sending = async {
        for _ in 0..COUNT / 100 {
            publisher.send(&"PUB q 1\r\nx\r\n".repeat(100)).await;
        }
    };
    let leaving = async {
        for _ in 0..1000 {
            leaves.expect("MSG q 1 1\r\nx\r\n").await;
        }
        leaves.send("UNSUB 1\r\nPING\r\n").await;
        let taken = 1000 + leaves.messages_until_pong().await;
        leaves.expect_nothing().await;
        taken
    };
    let ((), taken) = tokio::join!(sending, leaving);

    assert!(taken < COUNT);
    for _ in taken..COUNT {
        stays.expect("MSG q 1 1\r\nx\r\n").await;
    }
    stays.expect_nothing().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_group_of_any_name_that_clients_may_use_is_known_elsewhere() {
    let (one, two) = pair().await;
    let mut odd = subscriber(&two, "SUB q a\u{c}b 1\r\n").await;
    wait_until("interest spread", || one.has_interest("q")).await;
    let mut publisher = one.server.client().await;

    publisher.send("PUB q 1\r\nx\r\n").await;

    odd.expect("MSG q 1 1\r\nx\r\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_reply_and_no_responders_work_across_nodes_at_once() {
    let (one, two) = pair().await;
    let mut responder = subscriber(&two, "SUB svc g 1\r\n").await;
    wait_until("interest spread", || one.has_interest("svc")).await;
    let mut requestor = one.server.client().await;

    for round in 0..20 {
        let inbox = format!("_INBOX.{round}");
        // The reply subscription and the request, in one write.
        requestor.send(&format!("SUB {inbox} {round}\r\nPUB svc {inbox} 1\r\n?\r\n")).await;
        responder.expect(&format!("MSG svc 1 {inbox} 1\r\n?\r\n")).await;
        responder.send(&format!("PUB {inbox} 1\r\n!\r\n")).await;
        requestor.expect(&format!("MSG {inbox} {round} 1\r\n!\r\n")).await;
    }

    drop(responder);
    wait_until("the responder is gone", || !one.has_interest("svc")).await;
    requestor.send("SUB r r\r\nPUB svc r 0\r\n\r\n").await;
    requestor.expect("HMSG r r 35 35\r\nNATS/1.0 503\r\nNats-Subject: svc\r\n\r\n\r\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_nodes_own_messages_cross_nodes_under_their_own_subject() {
    let (one, two) = pair().await;
    let mut client = subscriber(&two, "SUB _INBOX.a.* 1\r\n").await;
    wait_until("interest spread", || one.has_interest("_INBOX.a.1")).await;

    let message = MessageRef { subject: b"orders.eu", reply: b"ack", header: b"", payload: b"pay" };
    assert_eq!(one.server.router.send_one(&AccountName::global(), b"_INBOX.a.1", message), 1);

    client.expect("MSG orders.eu 1 ack 3\r\npay\r\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_messages_cross_in_order_and_complete() {
    let (one, two) = pair().await;
    let mut client = subscriber(&two, "SUB n.> 1\r\n").await;
    wait_until("interest spread", || one.has_interest("n.1")).await;
    let mut publisher = one.server.client().await;
    let count = 30_000;

    let sending = async {
        for start in (0..count).step_by(1000) {
            let part: String =
                (start..start + 1000).map(|at| format!("PUB n.{} 8\r\n{at:08}\r\n", at % 7)).collect();
            publisher.send(&part).await;
        }
    };
    let receiving = async {
        for at in 0..count {
            client.expect(&format!("MSG n.{} 1 8\r\n{at:08}\r\n", at % 7)).await;
        }
    };
    tokio::join!(sending, receiving);
    assert_eq!(one.peers.peers()[0].dropped, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accounts_do_not_meet_across_nodes_either() {
    let (one, two) = pair().await;
    let _client = subscriber(&two, "SUB a 1\r\n").await;
    wait_until("interest spread", || one.has_interest("a")).await;

    let other = AccountName::parse("OTHER").unwrap();

    assert!(!one.server.router.has_interest(&other, b"a"));
    assert_eq!(
        one.server.router.send_one(&other, b"a", MessageRef { subject: b"a", ..MessageRef::default() }),
        0
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_node_takes_its_interest_along_and_brings_it_back() {
    let one = Node::start(1, &[]);
    let two = Node::start(2, &[one.address]);
    let _client = subscriber(&two, "SUB a 1\r\n").await;
    wait_until("interest spread", || one.has_interest("a") && one.knows(&[2])).await;
    let mut events = one.peers.events();
    let address = two.address;

    two.peers.stop();
    drop(two);
    wait_until("it is gone", || one.knows(&[]) && !one.has_interest("a")).await;
    assert_eq!(events.recv().await.unwrap(), PeerEvent::Down(NodeId(2)));
    assert_eq!(one.peers.forward(NodeId(2), Forward::TrackedPublish, Bytes::new()), Err(PeerGone));

    let again = Node::with(Settings { listen: address, ..Settings::new(2, &[]) });
    // It has no route: the other one dials.
    wait_until("it is back", || one.knows(&[2]) && again.knows(&[1])).await;
    assert_eq!(events.recv().await.unwrap(), PeerEvent::Up(NodeId(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_receive_the_urls_of_all_nodes() {
    let one = Node::start(1, &[]);
    let mut client = one.server.dial().await;
    client.send("CONNECT {\"protocol\":1,\"verbose\":false}\r\nPING\r\n").await;
    client.expect("PONG\r\n").await;
    let info = client.line().await;
    assert!(info.contains("connect_info") && !info.contains("connect_urls"), "a lone node: {info}");

    let two = Node::start(2, &[one.address]);

    let info = client.line().await;
    let expected = format!(r#""connect_urls":["{}","{}"]"#, one.server.address, two.server.address);
    assert!(info.contains(&expected), "{info}");

    two.peers.set_client_urls(Vec::new());

    let info = client.line().await;
    assert!(info.contains(&format!(r#""connect_urls":["{}"]"#, one.server.address)), "{info}");

    one.peers.set_websocket_urls(vec!["one:443".into()]);
    two.peers.set_websocket_urls(vec!["two:443".into()]);
    let told = || one.server.sessions.info().ws_connect_urls;
    wait_until("the ports of WebSocket are known, too", || told() == ["one:443", "two:443"]).await;
}
