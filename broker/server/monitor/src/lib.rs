//! A node's monitoring: [`Monitor`] gathers data from its components on request, and the [monitoring port](http), [`prometheus`]
//! and the [system account](system) report it. [`otlp`] exports spans.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod configuration;
mod groups;
pub mod http;
pub mod http_port;
mod offline_streams;
pub mod otlp;
pub mod problems;
pub mod prometheus;
pub mod system;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_auth::keyring::Keyring;
use levee_cluster::{PeerView, Peers};
use levee_config::{ActiveConfig, Addresses};
use levee_frontend::leaf::LeafLinks;
use levee_frontend::listener::AcceptGate;
use levee_frontend::nats::{ConnectionView, Sessions, SubscriptionView, Totals};
use levee_frontend::super_cluster::ClusterGateway;
use levee_jetstream::JetStream;
use levee_jetstream::health::{self, HealthProblem, HealthQuery};
use levee_protocol::api::{ClusterInfo, ConsumerInfo, StorageType, StreamInfo, StreamState, level};
use levee_protocol::ids::{AccountName, ConsumerName, NodeId};
use levee_protocol::time::{Nanos, Timestamp};
use levee_replica::consumer::follower;
use levee_replica::stream::usage::{self, AccountUsage};
use levee_replica::stream::{Replica, members};
use levee_reports::healthz::Problem;
use levee_reports::jsz;
use levee_reports::problemz::Problemz;
use levee_reports::statsz::Traffic;
use levee_reports::varz::Varz;
use levee_router::outbound::TrafficCount;
use levee_router::server_traffic::ServerTraffic;
use levee_runtime::clock::{self, Clock};
use serde_json::Value;
use tokio::time::Instant;

use crate::groups::{GroupFacts, QueueFacts, entries_between};
use crate::http::{
    ConnectionFacts, JetStreamFacts, LeafFacts, MetaFacts, MonitoringSource, RouteFacts, ServerFacts,
    StreamDetail, StreamFacts, TrafficFacts,
};

/// How long one request may spend counting consumers' pending messages. Prometheus waits ten seconds.
const PENDING_SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// The part of that time in which followers may count. The nats CLI waits 300 ms between the responses of servers.
const FOLLOWER_SCAN_TIMEOUT: Duration = Duration::from_millis(200);

/// The components that monitoring reads from.
pub struct Monitor {
    /// The server's public nkey.
    pub id: String,
    /// The server's name.
    pub name: String,
    /// The active configuration.
    pub active_config: Arc<ArcSwap<ActiveConfig>>,
    /// The listen addresses.
    pub addresses: Addresses,
    /// Its certificates, if it has any.
    pub keyring: Option<Arc<Keyring>>,
    /// The certificates of the WebSocket listener.
    pub websocket_keyring: Option<Arc<Keyring>>,
    /// Bytes that streams on disk may use, as of the start.
    pub max_storage: u64,
    /// Whether clients are accepted.
    pub accept_gate: AcceptGate,
    /// When it started.
    pub started: clock::Reading,
    /// Its clock.
    pub clock: Clock,
    /// Client connections.
    pub sessions: Arc<Sessions>,
    /// Leaf links.
    pub leaves: Arc<LeafLinks>,
    /// The connections to other clusters, if it has a cluster gateway.
    pub cluster_gateway: Option<Arc<ClusterGateway>>,
    /// Other nodes.
    pub peers: Arc<Peers>,
    /// Streams, if it stores any.
    pub jetstream: Option<Arc<JetStream>>,
    /// What one scrape of `/metrics` keeps for the next.
    pub scraper: prometheus::Scraper,
    /// What one list of problems keeps for the next.
    pub problem_tracker: problems::Tracker,
    /// The problems of the configuration files, which the program reports.
    pub configuration: Arc<configuration::ConfigurationProblems>,
}

impl Monitor {
    /// The problems that `/healthz` finds in JetStream.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        self.health(&HealthQuery::default()).into_iter().map(http::problem).collect()
    }
}

impl MonitoringSource for Monitor {
    fn server(&self) -> ServerFacts {
        let (info, active) = (self.sessions.info(), self.active_config.load());
        ServerFacts {
            id: self.id.clone(),
            name: self.name.clone(),
            config: Arc::clone(&active.config),
            configured: active.since,
            listen: self.addresses.client.clone(),
            http: self.addresses.http.clone(),
            https: self.addresses.https.clone(),
            certificate_not_after: self.keyring.as_ref().and_then(|keyring| keyring.current().not_after),
            websocket: self.addresses.ws.clone().or_else(|| self.addresses.wss.clone()),
            websocket_not_after: self
                .websocket_keyring
                .as_ref()
                .and_then(|keyring| keyring.current().not_after),
            cluster: self.addresses.cluster.clone(),
            connect_urls: info.connect_urls,
            websocket_urls: info.ws_connect_urls,
            start: self.clock.time_of(self.started),
            now: self.clock.now(),
        }
    }

    fn traffic(&self) -> TrafficFacts {
        let totals = self.sessions.totals();
        let (mut received, mut sent) = (totals.received, totals.sent);
        let of_leaves = self.leaves.totals();
        received += of_leaves.received;
        sent += of_leaves.sent;
        if let Some(of_clusters) = self.cluster_gateway().map(ClusterGateway::totals) {
            received += of_clusters.received;
            sent += of_clusters.sent;
        }
        for peer in self.peers.all_peers() {
            received += peer.received;
            sent += peer.sent;
        }
        TrafficFacts {
            total_connections: totals.total_connections,
            in_msgs: received.msgs,
            in_bytes: received.bytes,
            out_msgs: sent.msgs,
            out_bytes: sent.bytes,
            in_client_msgs: totals.received.msgs,
            in_client_bytes: totals.received.bytes,
            out_client_msgs: totals.sent.msgs,
            out_client_bytes: totals.sent.bytes,
            slow_consumers: totals.slow_consumers,
            stalled_clients: totals.stalls,
            stale_connections: totals.stale_connections,
        }
    }

    fn leaves(&self, with_subjects: bool) -> LeafFacts {
        LeafFacts {
            links: self.leaves.views(with_subjects),
            remotes: self.leaves.remotes(),
            totals: self.leaves.totals(),
            listen: self.addresses.leafnodes.clone(),
            certificate_not_after: self.leaves.certificate_not_after(),
        }
    }

    fn cluster_gateway(&self) -> Option<&ClusterGateway> {
        self.cluster_gateway.as_deref()
    }

    fn account_traffic(&self) -> BTreeMap<AccountName, Totals> {
        self.sessions.totals_by_account()
    }

    fn server_traffic(&self, account: &AccountName) -> ServerTraffic {
        self.sessions.router().server_traffic(account)
    }

    fn leaf_connections(&self) -> Vec<ConnectionFacts> {
        let (links, now) = (self.leaves.connections(), self.clock.now());
        links
            .into_iter()
            .map(|view| ConnectionFacts { is_leaf: true, ..connection_facts(view, now) })
            .collect()
    }

    fn leaf_subscriptions(&self) -> Vec<SubscriptionView> {
        self.leaves.subscriptions()
    }

    fn connections(&self) -> Vec<ConnectionFacts> {
        let now = self.clock.now();
        self.sessions.connections().into_iter().map(|view| connection_facts(view, now)).collect()
    }

    fn closed_connections(&self) -> Vec<ConnectionFacts> {
        self.sessions
            .closed_connections()
            .into_iter()
            .map(|view| {
                let stopped = view.stopped.unwrap_or(view.started);
                connection_facts(view, stopped)
            })
            .collect()
    }

    fn routes(&self) -> Vec<RouteFacts> {
        let now = self.clock.now();
        let peers = self.peers.peers();
        let known = self.peers.all_peers();
        peers
            .into_iter()
            .map(|peer| {
                let (ip, port) =
                    peer.cluster_address.rsplit_once(':').unwrap_or((&peer.cluster_address, "0"));
                let connected_for = i64::try_from(peer.connected_for.as_nanos()).unwrap_or(0);
                RouteFacts {
                    rid: route_number(&known, peer.node),
                    remote_id: self.peers.server_id(peer.node),
                    remote_name: peer.name.clone(),
                    // Each node dials each other node.
                    did_solicit: true,
                    is_configured: peer.is_configured,
                    ip: ip.to_owned(),
                    port: port.parse().unwrap_or(0),
                    start: now.plus(Nanos(-connected_for)),
                    last_activity: now,
                    rtt: self.peers.round_trip(peer.node),
                    pending_bytes: peer.pending_bytes as u64,
                    in_msgs: peer.received.msgs,
                    out_msgs: peer.sent.msgs,
                    in_bytes: peer.received.bytes,
                    out_bytes: peer.sent.bytes,
                    subscriptions: u32::try_from(peer.subscriptions).unwrap_or(u32::MAX),
                }
            })
            .collect()
    }

    fn route_subscriptions(&self) -> Vec<SubscriptionView> {
        let known = self.peers.all_peers();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let views = self.sessions.router().remote_interest().into_iter().map(|(account, interest)| {
            let (subject, queue) = (text(&interest.filter), text(&interest.queue));
            SubscriptionView {
                sid: format!("R {account} {subject} {queue}").trim_end().to_owned(),
                cid: route_number(&known, interest.link.node()),
                account,
                subject,
                queue,
                msgs: 0,
                max: 0,
            }
        });
        views.collect()
    }

    fn subscriptions(&self) -> Vec<SubscriptionView> {
        self.sessions.subscriptions()
    }

    fn jetstream(&self, detail: StreamDetail) -> Option<JetStreamFacts> {
        let jetstream = self.jetstream.as_ref()?;
        let config = Arc::clone(&self.active_config.load().config);
        let limits = config.jetstream.as_ref()?;
        let calls = jetstream.api_stats.totals(None);
        let mut facts = JetStreamFacts {
            max_memory: limits.max_memory_bytes(),
            max_storage: limits.max_storage.unwrap_or(self.max_storage),
            api_total: calls.total,
            api_errors: calls.errors,
            api_level: level::API_LEVEL,
            api_of_accounts: jetstream.api_stats.by_account(),
            meta: meta_facts(jetstream),
            ..JetStreamFacts::default()
        };
        if detail != StreamDetail::Sums {
            facts.offline_streams = offline_streams::find(jetstream);
        }
        let started = clock::monotonic();
        for replica in jetstream.host.replicas().all() {
            let (mut stream, state) = stream_sums(&replica);
            if detail != StreamDetail::Sums {
                stream.detail = Some(stream_report(jetstream, &replica, state, detail, started));
            }
            let assignment = replica.assignment();
            let reserved = assignment.config.reserved_local_bytes();
            match assignment.config.storage {
                StorageType::File => {
                    // Tiered messages take no space on this server.
                    facts.storage += replica.bytes();
                    facts.reserved_storage += reserved;
                }
                StorageType::Memory => {
                    facts.memory += stream.bytes;
                    facts.reserved_memory += reserved;
                }
            }
            facts.ha_assets += usize::from(assignment.replicas.len() > 1);
            facts.streams.push(stream);
        }
        Some(facts)
    }

    fn account_usage(&self) -> Option<BTreeMap<AccountName, AccountUsage>> {
        self.jetstream.as_ref().map(|jetstream| usage::by_account(&jetstream.host))
    }

    fn groups(&self) -> Vec<GroupFacts> {
        self.jetstream.as_deref().map_or_else(Vec::new, groups::groups)
    }

    fn queues(&self) -> Vec<QueueFacts> {
        self.jetstream.as_deref().map_or_else(Vec::new, groups::queues)
    }

    fn accepts_clients(&self) -> bool {
        self.accept_gate.is_open()
    }

    fn health(&self, query: &HealthQuery) -> Vec<HealthProblem> {
        // A node without JetStream configured is healthy without it.
        self.jetstream.as_ref().map_or_else(Vec::new, |jetstream| health::problems(jetstream, query))
    }

    fn write_refusal(&self, account: &AccountName, stream: Option<&str>) -> Option<String> {
        http::write_refusal(self, account, stream)
    }

    fn protocol_reports(&self) -> serde_json::Map<String, Value> {
        let frontends = self.frontends().unwrap_or_default();
        let reports = frontends.iter().filter_map(|frontend| frontend.report());
        reports.map(|(name, report)| (name.to_owned(), report)).collect()
    }

    fn problem_list(&self) -> Problemz {
        self.problemz()
    }

    fn metrics(&self, varz: &Value) -> String {
        self.scrape(&levee_reports::decode(varz.clone()).unwrap_or_default())
    }

    fn scrape(&self, varz: &Varz) -> String {
        self.scraper.scrape(self, varz)
    }
}

/// `known` has the disconnected peers too, so that each keeps its number for when it reconnects.
fn route_number(known: &[PeerView], node: NodeId) -> u64 {
    known.iter().take_while(|peer| peer.node <= node).count() as u64
}

fn traffic(TrafficCount { msgs, bytes }: TrafficCount) -> Traffic {
    Traffic { msgs, bytes }
}

/// `until` is the current time, or the time the connection closed.
fn connection_facts(view: ConnectionView, until: Timestamp) -> ConnectionFacts {
    ConnectionFacts {
        cid: view.cid,
        ip: view.remote.ip().to_canonical().to_string(),
        port: view.remote.port(),
        start: view.started,
        last_activity: until.plus(Nanos(-i64::try_from(view.idle.as_nanos()).unwrap_or(0))),
        stop: view.stopped.zip(view.reason),
        rtt: view.round_trip,
        pending_bytes: view.pending_bytes as u64,
        in_msgs: view.received.msgs,
        out_msgs: view.sent.msgs,
        in_bytes: view.received.bytes,
        out_bytes: view.sent.bytes,
        stalls: view.stalls,
        subscriptions: u32::try_from(view.subscriptions).unwrap_or(u32::MAX),
        name: view.client.name.clone(),
        lang: view.client.lang.clone(),
        version: view.client.version.clone(),
        user: view.client.user.clone(),
        account: view.client.account.to_string(),
        encryption: view.encryption,
        kind: view.kind,
        is_leaf: false,
    }
}

fn meta_facts(jetstream: &JetStream) -> Option<MetaFacts> {
    if !jetstream.nodes.identity().has_cluster_name() {
        return None;
    }
    let cluster = jetstream.nodes.identity().cluster.clone();
    let Some(group) = jetstream.nodes.meta().group() else {
        // It is not in the cluster yet.
        return Some(MetaFacts { cluster, ..MetaFacts::default() });
    };
    let status = group.status();
    let mut voters: Vec<String> =
        group.stable_voters().into_iter().map(|node| jetstream.nodes.name(node)).collect();
    voters.sort_unstable();
    let mut replicas = members::others(&jetstream.server, group);
    // Only the leader knows its followers' logs. A follower judges by its own links, and only while it can reach the leader.
    if let Some(leader) = group.leader_seen().filter(|leader| *leader != jetstream.nodes.node()) {
        let is_led = jetstream.nodes.is_connected(leader);
        for peer in &mut replicas {
            peer.current = is_led && !peer.offline;
        }
    }
    let drained: Vec<_> = jetstream
        .nodes
        .meta()
        .read(|meta| meta.nodes().map(|node| node.id).filter(|node| meta.is_drained(*node)).collect());
    Some(MetaFacts {
        cluster,
        drained: drained.into_iter().map(|node| jetstream.nodes.name(node)).collect(),
        leader: group.leader_seen().map(|leader| jetstream.nodes.name(leader)),
        leader_id: group.leader_seen().map(members::peer_id),
        replicas,
        size: status.voters.len() + status.learners.len(),
        voters,
        pending: entries_between(status.applied, status.committed),
        since_checkpoint: entries_between(status.checkpointed, status.applied),
    })
}

/// A stream's part of the totals, and the state that it was read from.
fn stream_sums(replica: &Replica) -> (StreamFacts, StreamState) {
    let assignment = replica.assignment();
    let (state, consumer_count) = replica.read(|machine, _| (machine.state(), machine.consumers().count()));
    let sums = StreamFacts {
        account: assignment.account.to_string(),
        storage: assignment.config.storage,
        num_replicas: assignment.config.num_replicas,
        messages: state.messages,
        bytes: state.bytes,
        consumer_count,
        leading: replica.leader().is_some(),
        detail: None,
    };
    (sums, state)
}

fn stream_report(
    jetstream: &Arc<JetStream>,
    replica: &Arc<Replica>,
    state: StreamState,
    detail: StreamDetail,
    started: Instant,
) -> jsz::Stream {
    let (assignment, leader) = (replica.assignment(), replica.leader());
    let mut info = StreamInfo { config: assignment.config.clone(), ..StreamInfo::default() };
    if let Some(leader) = &leader {
        leader.describe_origins(&jetstream.server, &mut info);
    }
    let cluster = members::cluster_or_leader(&jetstream.server, replica);
    jsz::Stream {
        name: assignment.config.name.clone(),
        created: assignment.created,
        consumer_detail: (detail == StreamDetail::Consumers)
            .then(|| consumers(jetstream, replica, &cluster, started)),
        cluster: Some(cluster),
        config: Some(info.config),
        state,
        exhausted_messages: replica.read(|machine, _| machine.num_exhausted()),
        mirror: info.mirror,
        sources: info.sources,
        ..jsz::Stream::default()
    }
}

/// The consumers of a stream. A follower shows their replicated state, and omits a pending count that takes too
/// long. A leader omits the whole consumer then, because exporters would read a missing count as 0.
fn consumers(
    jetstream: &Arc<JetStream>,
    replica: &Arc<Replica>,
    cluster: &ClusterInfo,
    started: Instant,
) -> Vec<jsz::Consumer> {
    let (leader, assignment) = (replica.leader(), replica.assignment());
    let cluster = jetstream.nodes.identity().has_cluster_name().then_some(cluster);
    let names: Vec<ConsumerName> =
        replica.read(|machine, _| machine.consumers().map(|(name, _)| name.clone()).collect());
    let consumers = names.iter().filter_map(|name| {
        let driver = leader.as_ref().and_then(|leader| leader.driver(name));
        let live = driver.and_then(|driver| driver.info_by(replica, Some(started + PENDING_SCAN_TIMEOUT)));
        if let Some(info) = live {
            return Some(jsz::Consumer {
                info: ConsumerInfo { cluster: cluster.cloned(), ..info },
                is_counted: true,
            });
        }
        if leader.is_some() {
            return None;
        }
        let (stream, now) = (&assignment.config.name, jetstream.server.clock().now());
        let info =
            replica.read(|machine, _| machine.consumer(name).map(|ledger| ledger.info(stream, now)))?;
        let (permits, deadline) = (&jetstream.server.permits().scans, started + FOLLOWER_SCAN_TIMEOUT);
        let pending = follower::num_pending(permits, &**replica, name, now, deadline);
        let info = ConsumerInfo { cluster: cluster.cloned(), num_pending: pending.unwrap_or(0), ..info };
        Some(jsz::Consumer { info, is_counted: pending.is_some() })
    });
    consumers.collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use levee_cluster::accept;
    use levee_config::Listen;
    use levee_frontend::nats::testing::{Server, wait_until};
    use levee_jetstream::testing;
    use levee_protocol::api::{ConsumerConfig, StreamConfig};
    use levee_raft::LocalNetwork;
    use levee_replica::stream::LeaderHandle;
    use levee_replica::stream::testing::create_consumer;
    use levee_runtime::net::tcp;
    use levee_runtime::tasks;
    use levee_storage::MemoryDisk;

    use super::*;

    /// The monitor of a node without a store.
    fn monitor(server: &Server, peers: &Arc<Peers>) -> Monitor {
        let client = Listen { host: "127.0.0.1".to_owned(), port: server.address.port() };
        Monitor {
            id: "N1".to_owned(),
            name: "n1".to_owned(),
            active_config: Arc::default(),
            addresses: Addresses {
                client,
                http: None,
                https: None,
                ws: None,
                wss: None,
                cluster: None,
                leafnodes: None,
            },
            keyring: None,
            websocket_keyring: None,
            max_storage: 0,
            accept_gate: AcceptGate::default(),
            started: Clock::system().reading(),
            clock: Clock::system(),
            sessions: Arc::clone(&server.sessions),
            leaves: LeafLinks::new(
                &Default::default(),
                None,
                &server.sessions,
                peers,
                &AcceptGate::default(),
            )
            .unwrap(),
            cluster_gateway: None,
            peers: Arc::clone(peers),
            jetstream: None,
            scraper: prometheus::Scraper::default(),
            problem_tracker: problems::Tracker::default(),
            configuration: Arc::default(),
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn counters_and_route_ids_survive_a_peer_that_leaves() {
        let (stays, leaves) = (Server::start(), Server::start());
        let tasks = tasks::Scope::default();
        let [(peers, _), (leaving, address)] = [(1, &stays), (2, &leaves)].map(|(node, server)| {
            let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let router = Arc::clone(&server.router);
            let peers = testing::peers_beside(router, NodeId(node), &address, Vec::new());
            let port = tonic::transport::Server::builder().add_service(peers.service());
            tasks.spawn(
                "cluster port",
                port.serve_with_incoming(accept(listener, None, || Duration::from_secs(5))),
            );
            (peers, address)
        });
        leaving.set_server_id("NB");
        peers.add_route(&address);
        wait_until("they are connected", || peers.is_connected(NodeId(2))).await;
        peers.meet_silent(NodeId(3), "n3", Bytes::new());
        let mut reader = leaves.client().await;
        reader.send("SUB a 1\r\n").await;
        reader.expect_nothing().await;
        wait_until("interest spread", || stays.router.has_interest(&AccountName::global(), b"a")).await;
        let mut publisher = stays.client().await;
        publisher.send("PUB a 1\r\nx\r\n").await;
        reader.expect("MSG a 1 1\r\nx\r\n").await;
        let monitor = monitor(&stays, &peers);
        let shown = || {
            let routes = monitor.routes();
            let third = routes.iter().find(|route| route.remote_name == "n3").map(|route| route.rid);
            (monitor.traffic().out_msgs, third)
        };
        assert_eq!(shown(), (1, Some(2)));
        assert_eq!(monitor.routes()[0].remote_id, "NB");

        leaving.stop();
        wait_until("it is gone", || !peers.is_connected(NodeId(2))).await;

        assert_eq!(shown(), (1, Some(2)));
    }

    #[tokio::test]
    async fn a_node_that_is_not_in_its_cluster_yet_does_not_pass_for_one_on_its_own() {
        let jetstream = testing::lonely(NodeId(1), &MemoryDisk::new(), &LocalNetwork::new(7));

        let meta = meta_facts(&jetstream).expect("a cluster is configured");

        assert_eq!((meta.cluster.as_str(), meta.leader), ("C", None));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_consumer_without_live_info_is_omitted_but_counted() {
        let jetstream = testing::serving().await;
        let config = StreamConfig { name: "S".into(), subjects: vec!["S".into()], ..StreamConfig::default() };
        let LeaderHandle { replica, leader } =
            testing::lead(&jetstream.host, &AccountName::global(), config).await;
        let name = ConsumerName::parse("C").unwrap();
        let command = create_consumer(
            replica.now(jetstream.server.clock()),
            &name,
            ConsumerConfig { durable_name: "C".into(), ..ConsumerConfig::default() },
        );
        replica.commit(&command).await.unwrap();
        wait_until("the consumer has begun", || leader.driver(&name).is_some()).await;
        let shown = || -> Vec<(String, u64, bool)> {
            let all = consumers(&jetstream, &replica, &ClusterInfo::default(), clock::monotonic());
            all.into_iter().map(|one| (one.info.name, one.info.num_pending, one.is_counted)).collect()
        };
        assert_eq!(shown(), [("C".to_owned(), 0, true)]);

        jetstream.stop_consumers();

        assert_eq!(shown(), []);
        let (sums, _) = stream_sums(&replica);
        assert_eq!(sums.consumer_count, 1);
    }
}
