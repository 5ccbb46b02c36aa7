//! Channels between two servers in one process. `tests/sites/links.rs` covers refusals, relays and reloads with real servers.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use levee_auth::keyring::Keyring;
use levee_config::tls::{Pair, Tls};
use levee_config::{Listen, levee};
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::Router;
use levee_runtime::tasks;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::site::{Channel, LinkError, Links, Service, Transport};
use crate::{Peers, PeersConfig};

const PATIENCE: Duration = Duration::from_secs(45);

struct Server {
    links: Arc<Links>,
    config: levee::Links,
    _tasks: tasks::Scope,
}

impl Server {
    fn start(
        site: &str,
        listen: Option<SocketAddr>,
        tls: &Tls,
        remote: &str,
        dial: Option<SocketAddr>,
    ) -> Self {
        let remote = levee::Remote {
            site: remote.to_owned(),
            tls_name: remote.to_owned(),
            urls: dial.iter().map(|at| Listen { host: at.ip().to_string(), port: at.port() }).collect(),
            accounts: [AccountName::global(), shop()].into(),
            max_bandwidth: None,
        };
        let config = levee::Links { listen: None, tls: tls.clone(), remotes: vec![remote] };
        let alone = PeersConfig {
            failure_timeout: levee_raft::Config::default().failure_timeout,
            node: NodeId(1),
            server_name: site.to_owned(),
            cluster_name: None,
            version: String::new(),
            cluster_address: String::new(),
            routes: Vec::new(),
            client_urls: Vec::new(),
            jetstream: true,
        };
        let links = Links::new(site, &format!("{site}-1"), &Peers::new(Router::new(), alone));
        let transport = Transport::open(listen, Keyring::open(tls).unwrap()).unwrap();
        let tasks = tasks::Scope::default();
        tasks.spawn("site links", links.start(transport, &config));
        Self { links, config, _tasks: tasks }
    }

    fn reload(&mut self, change: impl FnOnce(&mut levee::Remote)) {
        change(&mut self.config.remotes[0]);
        self.links.reload(&self.config);
    }

    async fn open(&self, account: &AccountName, service: Service) -> Channel {
        self.links.open(&self.config.remotes[0].site, account, service, None).await.unwrap()
    }

    /// Hands the incoming channels of a service to the test.
    fn accept(&self, service: Service) -> mpsc::Receiver<Channel> {
        let (accepted, channels) = mpsc::channel(16);
        self.links.serve(service, move |incoming| {
            let accepted = accepted.clone();
            Box::pin(async move { drop(accepted.send(incoming.channel).await) })
        });
        channels
    }

    async fn wait_connected(&self) {
        let mut changes = self.links.connected();
        while !self.links.status()[0].connected {
            timeout(PATIENCE, changes.changed()).await.unwrap().unwrap();
        }
    }
}

/// `east` only dials and `west` only listens. `route` maps the listener's address to the one that is dialed.
async fn linked_through(route: impl FnOnce(SocketAddr) -> SocketAddr) -> (Server, Server) {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: String| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let own = rcgen::generate_simple_self_signed(["east".to_owned(), "west".to_owned()]).unwrap();
    let cert_file = file("cert.pem", own.cert.pem());
    let pair =
        Pair { cert_file: cert_file.clone(), key_file: file("key.pem", own.signing_key.serialize_pem()) };
    let tls = Tls { pairs: vec![pair], ca_file: Some(cert_file), verify: true, ..Tls::default() };
    let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let west = Server::start("west", Some(address), &tls, "east", None);
    let east = Server::start("east", None, &tls, "west", Some(route(address)));
    east.wait_connected().await;
    west.wait_connected().await;
    (east, west)
}

async fn linked() -> (Server, Server) {
    linked_through(|address| address).await
}

fn shop() -> AccountName {
    AccountName::parse("SHOP").unwrap()
}

fn frame(bytes: usize) -> Bytes {
    let mut frame = (0..251).collect::<Vec<u8>>().repeat(bytes / 251 + 1);
    frame.truncate(bytes);
    frame.into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_up_to_the_limit_reach_the_dialer_in_order_and_end_cleanly() {
    let (east, west) = linked().await;
    let mut accepted = east.accept(Service::Feed);
    let limit = Service::Feed.frame_bytes_max();
    let frames = [frame(0), frame(10), frame(limit), frame(5000)];

    let Channel { mut sender, server, .. } = west.open(&shop(), Service::Feed).await;
    assert_eq!(server, "east-1");
    assert_eq!(
        sender.send(frame(limit + 1)).await,
        Err(LinkError::FrameTooLarge { site: "east".to_owned() })
    );
    let send = async {
        for frame in &frames {
            sender.send(frame.clone()).await.unwrap();
        }
        drop(sender);
    };
    let receive = async {
        let mut receiver = accepted.recv().await.unwrap().receiver;
        for frame in &frames {
            assert!(receiver.recv().await.unwrap().as_ref() == Some(frame));
        }
        assert_eq!(receiver.recv().await, Ok(None));
    };
    tokio::join!(send, receive);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_channel_without_a_handler_gets_a_retryable_refusal() {
    let (east, _west) = linked().await;

    let error = east.open(&shop(), Service::Api).await.receiver.recv().await.unwrap_err();

    assert_eq!(error, LinkError::NotReady { site: "west".to_owned() });
    assert!(error.is_retryable());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_an_account_fails_its_open_channels_and_no_others() {
    let (east, mut west) = linked().await;
    let mut accepted = west.accept(Service::Feed);
    let mut removed = east.open(&shop(), Service::Feed).await;
    let mut removed_far = accepted.recv().await.unwrap();
    let mut kept = east.open(&AccountName::global(), Service::Feed).await;
    let mut kept_far = accepted.recv().await.unwrap();
    removed.sender.send(frame(1)).await.unwrap();

    west.reload(|east| east.accounts = [AccountName::global()].into());

    let refusal = |site: &str, by_remote| LinkError::AccountNotAllowed {
        site: site.to_owned(),
        account: shop(),
        by_remote,
    };
    assert_eq!(removed_far.receiver.recv().await, Err(refusal("east", false)));
    drop(removed_far);
    assert_eq!(removed.receiver.recv().await, Err(refusal("west", true)));
    kept.sender.send(frame(2)).await.unwrap();
    assert_eq!(kept_far.receiver.recv().await, Ok(Some(frame(2))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_reader_stops_its_sender_and_no_other_channel() {
    let (east, west) = linked().await;
    let mut accepted = west.accept(Service::Feed);
    let mut stalled = east.open(&shop(), Service::Feed).await;
    let mut stalled_far = accepted.recv().await.unwrap();
    let (block, mut queued) = (frame(1 << 20), 0);
    while timeout(Duration::from_millis(200), stalled.sender.send(block.clone())).await.is_ok() {
        queued += 1;
        assert!(queued <= 24, "more than the channel's window was accepted");
    }

    let mut other = east.open(&shop(), Service::Feed).await;
    other.sender.send(frame(3)).await.unwrap();
    assert_eq!(accepted.recv().await.unwrap().receiver.recv().await, Ok(Some(frame(3))));

    // The cancelled frame is completed before the next one.
    let receive = async {
        for _ in 0..=queued {
            assert!(stalled_far.receiver.recv().await.unwrap().as_ref() == Some(&block));
        }
        assert_eq!(stalled_far.receiver.recv().await, Ok(Some(frame(4))));
    };
    tokio::join!(stalled.sender.send(frame(4)), receive).0.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_channels_are_open_at_once() {
    let (east, west) = linked().await;
    west.links.serve(Service::Feed, |incoming| {
        let Channel { mut sender, mut receiver, .. } = incoming.channel;
        Box::pin(async move {
            while let Ok(Some(frame)) = receiver.recv().await {
                sender.send(frame).await.unwrap();
            }
        })
    });

    let mut channels = Vec::new();
    for number in 0..10_000 {
        let mut channel = east.open(&shop(), Service::Feed).await;
        channel.sender.send(number.to_string().into()).await.unwrap();
        channels.push(channel);
    }

    for (number, channel) in channels.iter_mut().enumerate() {
        assert_eq!(channel.receiver.recv().await, Ok(Some(number.to_string().into())));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limited_channels_take_turns_and_api_frames_do_not_wait() {
    let (mut east, west) = linked().await;
    east.reload(|west| west.max_bandwidth = Some(10_000));
    let (mut feeds, mut requests) = (west.accept(Service::Feed), west.accept(Service::Api));
    let (mut large, mut small) =
        (east.open(&shop(), Service::Feed).await, east.open(&shop(), Service::Feed).await);
    let _far = (feeds.recv().await, feeds.recv().await);

    // At this limit each of the large frames would take 100 s.
    let others = async {
        small.sender.send(frame(2000)).await.unwrap();
        let mut request = east.open(&shop(), Service::Api).await;
        request.sender.send(frame(1_000_000)).await.unwrap();
        requests.recv().await.unwrap().receiver.recv().await.unwrap()
    };
    tokio::select! {
        biased;
        sent = large.sender.send(frame(1_000_000)) => panic!("the large frame went first: {sent:?}"),
        received = others => assert!(received == Some(frame(1_000_000))),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_server_says_so_to_open_channels() {
    let (east, west) = linked().await;
    let _accepted = (west.accept(Service::Api), west.accept(Service::Feed));
    let mut channels =
        join_all([Service::Api, Service::Feed].map(async |service| east.open(&shop(), service).await)).await;

    west.links.close().await;

    for channel in &mut channels {
        let error = channel.receiver.recv().await.unwrap_err().to_string();
        assert_eq!(error, "site west is unreachable: closed by the remote server: the server is stopping");
    }
}
