//! Monitoring over HTTP: nats-server's monitoring endpoints, and Prometheus metrics.
//!
//! The node implements [`MonitoringSource`]; the submodules turn its data into the reports of
//! `levee-reports`. Fields that Levee has no value for are omitted rather than invented, so readers see a zero
//! value, as with an older server. [`system`](super::system) serves the same documents over NATS.

mod accountz;
mod connz;
mod gatewayz;
mod healthz;
mod ipqueuesz;
mod jsz;
mod leafz;
mod parameters;
mod process;
mod raftz;
mod report;
mod routez;
mod sharing;
mod statsz;
mod subsz;
mod varz;
mod writablez;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Request, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use levee_auth::keyring::Keyring;
use levee_config::levee::ConsoleMode;
use levee_config::{Config, Listen};
use levee_frontend::nats::{Encryption, SubscriptionView, Totals};
use levee_frontend::super_cluster::ClusterGateway;
use levee_jetstream::ApiCalls;
use levee_jetstream::health::{HealthProblem, HealthQuery};
use levee_protocol::api::{PeerInfo, StorageType};
use levee_protocol::ids::AccountName;
use levee_protocol::time::{Nanos, Timestamp};
use levee_replica::stream::usage::AccountUsage;
use levee_reports::problemz::Problemz;
use levee_reports::varz::Varz;
use levee_router::ConnectionKind;
use levee_router::server_traffic::ServerTraffic;
use levee_runtime::net::tcp::TcpListener;
use levee_runtime::tasks;
use quick_xml::escape::partial_escape;
use serde::Serialize;
use serde_json::{Value, json};

pub use self::connz::connection_report;
pub(crate) use self::healthz::problem;
pub use self::leafz::{LeafFacts, leaf_report};
use self::parameters::InvalidParameter;
pub(crate) use self::parameters::Parameters;
pub use self::process::{processor_seconds, resident_bytes};
pub(crate) use self::report::{Document, Report, ReportError};
pub(crate) use self::writablez::write_refusal;
use super::http_port::ConnectionSlot;
use crate::groups::{GroupFacts, QueueFacts};
use crate::http_port::{HttpPort, track_request};
use crate::offline_streams::OfflineStream;

/// Returns the members that the protocols add to `/varz`, given the active configuration.
pub type ProtocolVarz = Box<dyn Fn(&Config) -> serde_json::Map<String, Value> + Send + Sync>;

/// The node's data for monitoring. Except for stream details, all calls are cheap enough to make every
/// second: they hold locks only to copy counters.
pub trait MonitoringSource: Send + Sync + 'static {
    /// The node's identity and configuration.
    fn server(&self) -> ServerFacts;
    /// Counters since the start.
    fn traffic(&self) -> TrafficFacts;
    /// Client traffic since startup, by account. Accounts without any may be missing.
    fn account_traffic(&self) -> BTreeMap<AccountName, Totals>;
    /// An account's messages to and from other servers since startup.
    fn server_traffic(&self, _account: &AccountName) -> ServerTraffic {
        ServerTraffic::default()
    }
    /// Open client connections, in any order.
    fn connections(&self) -> Vec<ConnectionFacts>;
    /// Closed client connections that are still retained, in any order.
    fn closed_connections(&self) -> Vec<ConnectionFacts>;
    /// Links to other nodes, in any order.
    fn routes(&self) -> Vec<RouteFacts>;
    /// The interest that other nodes have announced, each with the number of its link, in any order.
    fn route_subscriptions(&self) -> Vec<SubscriptionView> {
        Vec::new()
    }
    /// Open leaf links as connections, in any order.
    fn leaf_connections(&self) -> Vec<ConnectionFacts> {
        Vec::new()
    }
    /// The interest that was announced on them, in any order.
    fn leaf_subscriptions(&self) -> Vec<SubscriptionView> {
        Vec::new()
    }
    /// Leaf links, with or without the subjects that they have announced.
    fn leaves(&self, _with_subjects: bool) -> LeafFacts {
        LeafFacts::default()
    }
    /// The cluster gateway, if the node has one.
    fn cluster_gateway(&self) -> Option<&ClusterGateway> {
        None
    }
    /// Subscriptions of this node's clients, in any order.
    fn subscriptions(&self) -> Vec<SubscriptionView>;
    /// JetStream state at the requested level of detail. `None` if JetStream is disabled.
    fn jetstream(&self, detail: StreamDetail) -> Option<JetStreamFacts>;
    /// The usage of the accounts in the whole cluster. Without it, reports show that of the replicas here.
    fn account_usage(&self) -> Option<BTreeMap<AccountName, AccountUsage>> {
        None
    }
    /// The Raft groups with a replica here, in any order.
    fn groups(&self) -> Vec<GroupFacts>;
    /// Internal queues, in any order.
    fn queues(&self) -> Vec<QueueFacts>;
    /// Whether clients are accepted: not before their streams are available, and not in lame duck mode.
    fn accepts_clients(&self) -> bool;
    /// The problems found by the requested health check; empty if healthy.
    fn health(&self, query: &HealthQuery) -> Vec<HealthProblem>;
    /// Why this site takes no writes of an account, or to one of its streams, through this node.
    fn write_refusal(&self, _account: &AccountName, _stream: Option<&str>) -> Option<String> {
        None
    }
    /// Everything that the node knows to be wrong. May block on the disk.
    fn problem_list(&self) -> Problemz {
        Problemz::default()
    }
    /// The `protocols` of `/jsz`. May wait for a busy stream.
    fn protocol_reports(&self) -> serde_json::Map<String, Value> {
        serde_json::Map::new()
    }
    /// Metrics in Prometheus' text format, some of them from the `/varz` document. May block on the disk.
    fn metrics(&self, varz: &Value) -> String;
    /// The text of [`Self::metrics`] for a typed `/varz`. `/metrics` serves this.
    fn scrape(&self, varz: &Varz) -> String {
        self.metrics(&json!(varz))
    }
}

/// See [`MonitoringSource::server`].
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// The public id, `N...`.
    pub id: String,
    /// The name.
    pub name: String,
    /// The active configuration.
    pub config: Arc<Config>,
    /// When the configuration was loaded.
    pub configured: Timestamp,
    /// The bound client address.
    pub listen: Listen,
    /// Where it listens for monitoring.
    pub http: Option<Listen>,
    /// Where it listens for monitoring over TLS.
    pub https: Option<Listen>,
    /// Expiry of the client port's certificate.
    pub certificate_not_after: Option<Timestamp>,
    /// The WebSocket address, with or without TLS.
    pub websocket: Option<Listen>,
    /// Expiry of the WebSocket port's certificate.
    pub websocket_not_after: Option<Timestamp>,
    /// Where it listens for other nodes.
    pub cluster: Option<Listen>,
    /// Addresses advertised to clients.
    pub connect_urls: Vec<String>,
    /// Addresses advertised to WebSocket clients.
    pub websocket_urls: Vec<String>,
    /// When it started.
    pub start: Timestamp,
    /// The time of the request.
    pub now: Timestamp,
}

/// See [`MonitoringSource::traffic`]. "Client" counters are about clients alone, the others about nodes too.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrafficFacts {
    /// Connections since the start.
    pub total_connections: u64,
    /// Messages in.
    pub in_msgs: u64,
    /// Payload and header bytes in.
    pub in_bytes: u64,
    /// Messages out.
    pub out_msgs: u64,
    /// Payload and header bytes out.
    pub out_bytes: u64,
    /// Messages in from clients.
    pub in_client_msgs: u64,
    /// Bytes in from clients.
    pub in_client_bytes: u64,
    /// Messages out to clients.
    pub out_client_msgs: u64,
    /// Bytes out to clients.
    pub out_client_bytes: u64,
    /// Clients closed because they did not read.
    pub slow_consumers: u64,
    /// Times that a producer was stalled for a slow client.
    pub stalled_clients: u64,
    /// Clients closed because they did not answer PINGs.
    pub stale_connections: u64,
}

/// See [`MonitoringSource::connections`].
#[derive(Clone, Debug)]
pub struct ConnectionFacts {
    /// Number of the connection.
    pub cid: u64,
    /// Address of the client.
    pub ip: String,
    /// Port of the client.
    pub port: u16,
    /// When it connected.
    pub start: Timestamp,
    /// When it last sent or got something.
    pub last_activity: Timestamp,
    /// When and why it ended; none while it is open.
    pub stop: Option<(Timestamp, &'static str)>,
    /// Round trip of the last PING.
    pub rtt: Option<Duration>,
    /// Bytes waiting to be sent.
    pub pending_bytes: u64,
    /// Messages from the client.
    pub in_msgs: u64,
    /// Messages to the client.
    pub out_msgs: u64,
    /// Bytes from the client.
    pub in_bytes: u64,
    /// Bytes to the client.
    pub out_bytes: u64,
    /// How often it was stalled for being faster than a subscriber.
    pub stalls: u64,
    /// Its subscriptions.
    pub subscriptions: u32,
    /// The name that the client reported.
    pub name: String,
    /// Language of the client library.
    pub lang: String,
    /// Version of the client library.
    pub version: String,
    /// The authenticated user.
    pub user: String,
    /// Its account.
    pub account: String,
    /// TLS details, if encrypted.
    pub encryption: Option<Arc<Encryption>>,
    /// How it is connected.
    pub kind: ConnectionKind,
    /// Whether it is a leaf link, and not a client.
    pub is_leaf: bool,
}

/// See [`MonitoringSource::routes`].
#[derive(Clone, Debug)]
pub struct RouteFacts {
    /// Number of the link.
    pub rid: u64,
    /// Id of the other node.
    pub remote_id: String,
    /// Name of the other node.
    pub remote_name: String,
    /// Whether this node dialed.
    pub did_solicit: bool,
    /// Whether the configuration names it.
    pub is_configured: bool,
    /// Address of the other node.
    pub ip: String,
    /// Port of the other node.
    pub port: u16,
    /// When the link came up.
    pub start: Timestamp,
    /// When it last carried something.
    pub last_activity: Timestamp,
    /// The last measured round trip.
    pub rtt: Option<Duration>,
    /// Bytes waiting to be sent.
    pub pending_bytes: u64,
    /// Messages in.
    pub in_msgs: u64,
    /// Messages out.
    pub out_msgs: u64,
    /// Bytes in.
    pub in_bytes: u64,
    /// Bytes out.
    pub out_bytes: u64,
    /// Subjects that the other node has interest in.
    pub subscriptions: u32,
}

/// The level of detail for each stream.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum StreamDetail {
    /// Only the values needed for totals.
    Sums,
    /// Totals and stream info.
    Stream,
    /// Totals, stream info and consumer info, whose pending counts may require reads.
    Consumers,
}

/// See [`MonitoringSource::jetstream`]. Streams and consumers are those with a replica here.
#[derive(Clone, Debug, Default)]
pub struct JetStreamFacts {
    /// Bytes that memory streams use here.
    pub memory: u64,
    /// Bytes that file streams use here.
    pub storage: u64,
    /// Bytes that the limits of memory streams reserve.
    pub reserved_memory: u64,
    /// Bytes that the limits of file streams reserve.
    pub reserved_storage: u64,
    /// The memory limit, with the default applied.
    pub max_memory: u64,
    /// The storage limit, with the default applied.
    pub max_storage: u64,
    /// Streams and consumers with more than one replica.
    pub ha_assets: usize,
    /// API requests answered here.
    pub api_total: u64,
    /// Those answered with an error.
    pub api_errors: u64,
    /// Highest API level.
    pub api_level: u32,
    /// API requests answered here, by the account that made them.
    pub api_of_accounts: BTreeMap<AccountName, ApiCalls>,
    /// The cluster's meta group as this node sees it. None for a node on its own.
    pub meta: Option<MetaFacts>,
    /// Streams with a replica here.
    pub streams: Vec<StreamFacts>,
    /// Streams whose servers are all offline. Empty unless streams are requested.
    pub offline_streams: Vec<OfflineStream>,
}

/// The meta group.
#[derive(Clone, Debug, Default)]
pub struct MetaFacts {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the leader, if there is one.
    pub leader: Option<String>,
    /// The leader's peer id.
    pub leader_id: Option<String>,
    /// The other nodes. Only the leader knows their lag. A follower shows those that it is connected to as current.
    pub replicas: Vec<PeerInfo>,
    /// The number of voters and learners.
    pub size: usize,
    /// The names of the voters, sorted.
    pub voters: Vec<String>,
    /// The names of the drained servers.
    pub drained: Vec<String>,
    /// Entries committed and not yet applied here.
    pub pending: u64,
    /// Entries applied here since the last checkpoint.
    pub since_checkpoint: u64,
}

/// A stream with a local replica.
#[derive(Clone, Debug, Default)]
pub struct StreamFacts {
    /// Account it is in.
    pub account: String,
    /// Where its messages are kept.
    pub storage: StorageType,
    /// Configured number of replicas.
    pub num_replicas: i32,
    /// Messages in it.
    pub messages: u64,
    /// Bytes in it.
    pub bytes: u64,
    /// Its consumers.
    pub consumer_count: usize,
    /// Whether this node leads it, and its consumers with it.
    pub leading: bool,
    /// Its report with its configuration, and with its consumers if they were requested. `None` for [`StreamDetail::Sums`].
    pub detail: Option<levee_reports::jsz::Stream>,
}

/// The state from which reports are built, shared by the monitoring port and the system account.
pub struct Monitoring {
    source: Arc<dyn MonitoringSource>,
    process: process::Process,
    /// Requests by path, as `/varz` shows them.
    requests: BTreeMap<&'static str, AtomicU64>,
    /// The routes of the web console; none if the program has no console.
    console: Router,
    protocol_varz: ProtocolVarz,
}

impl Monitoring {
    /// Reports on `source`.
    #[must_use]
    pub fn new(source: Arc<dyn MonitoringSource>) -> Arc<Self> {
        Self::with_console(source, Router::new())
    }

    /// Like [`Self::new`], with the routes of the web console.
    #[must_use]
    pub(crate) fn with_console(source: Arc<dyn MonitoringSource>, console: Router) -> Arc<Self> {
        Self::with_protocols(source, console, Box::new(|_| serde_json::Map::new()))
    }

    /// Like [`Self::with_console`], for a node that has protocols besides NATS.
    #[must_use]
    pub fn with_protocols(
        source: Arc<dyn MonitoringSource>,
        console: Router,
        protocol_varz: ProtocolVarz,
    ) -> Arc<Self> {
        let paths = PATHS.iter().map(|(path, _)| *path).chain(["/"]);
        let requests = paths.map(|path| (path, AtomicU64::new(0))).collect();
        Arc::new(Self { source, process: process::Process::default(), requests, console, protocol_varz })
    }

    fn count(&self, path: &str) {
        if let Some(count) = self.requests.get(path) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Paths that are counted and listed on the index page, with what they show.
const PATHS: &[(&str, &str)] = &[
    ("/varz", "General"),
    ("/jsz", "JetStream"),
    ("/connz", "Connections"),
    ("/accountz", "Accounts"),
    ("/accstatz", "Account Stats"),
    ("/subsz", "Subscriptions"),
    ("/routez", "Routes"),
    ("/gatewayz", "Gateways"),
    ("/leafz", "Leafnodes"),
    ("/raftz", "Raft Groups"),
    ("/ipqueuesz", "Queues"),
    ("/healthz", "Health Probe"),
    ("/problemz", "Problems"),
    ("/metrics", "Prometheus"),
];

/// All monitoring routes below `base_path`, for the caller to serve.
pub(crate) fn router(monitoring: Arc<Monitoring>, base_path: &str) -> Router {
    let console = monitoring.console.clone();
    let routes = Router::new()
        .route("/", get(index))
        .route("/varz", report_route("/varz", Report::Varz))
        .route("/connz", report_route("/connz", Report::Connz))
        .route("/routez", report_route("/routez", Report::Routez))
        .route("/subsz", report_route("/subsz", Report::Subsz))
        .route("/subscriptionsz", report_route("/subsz", Report::Subsz))
        .route("/jsz", report_route("/jsz", Report::Jsz))
        .route("/accountz", report_route("/accountz", Report::Accountz))
        .route("/accstatz", report_route("/accstatz", Report::Accstatz))
        .route("/gatewayz", report_route("/gatewayz", Report::Gatewayz))
        .route("/leafz", report_route("/leafz", Report::Leafz))
        .route("/raftz", report_route("/raftz", Report::Raftz))
        .route("/ipqueuesz", report_route("/ipqueuesz", Report::Ipqueuesz))
        .route("/problemz", report_route("/problemz", Report::Problemz))
        .route("/healthz", get(healthz))
        .route("/writablez", get(writablez))
        .route("/metrics", get(metrics))
        .with_state(monitoring)
        .merge(console);
    let base = base_of(base_path);
    let all: Router = if base.is_empty() { routes } else { Router::new().nest(&base, routes) };
    all.fallback(redirect_repeated_slashes)
}

/// The prefix of all paths: empty, or a slash and a name.
fn base_of(base_path: &str) -> String {
    match base_path.trim_matches('/') {
        "" => String::new(),
        base => format!("/{base}"),
    }
}

/// Redirects `//varz` to `/varz`, as nats-server does: tools may append a path to a base URL that ends in a
/// slash.
async fn redirect_repeated_slashes(request: Request<Body>) -> Response {
    let uri = request.uri();
    let mut path = uri.path().to_owned();
    while path.contains("//") {
        path = path.replace("//", "/");
    }
    if path == uri.path() {
        return StatusCode::NOT_FOUND.into_response();
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Redirect::temporary(&format!("{path}{query}")).into_response()
}

/// Serves monitoring on a listener until `stop` resolves, over TLS if there is a keyring. In-flight requests
/// are completed.
pub async fn serve(
    listener: TcpListener,
    keyring: Option<Arc<Keyring>>,
    monitoring: Arc<Monitoring>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let listener = HttpPort::open(listener, keyring)?;
    let base_path = monitoring.source.server().config.http_base_path.clone();
    let router = router(monitoring, &base_path).layer(axum::middleware::from_fn(track_request));
    axum::serve(listener, router.into_make_service_with_connect_info::<ConnectionSlot>())
        .with_graceful_shutdown(stop)
        .await
}

async fn index(State(monitoring): State<Arc<Monitoring>>) -> Response {
    monitoring.count("/");
    let server = monitoring.source.server();
    let base = partial_escape(base_of(&server.config.http_base_path));
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><title>Levee {0}</title></head><body>\
         <h1>Levee</h1><p>{1}, version {2} (nats-server {3})</p><ul>",
        partial_escape(&server.name),
        partial_escape(&server.name),
        levee_config::LEVEE_VERSION,
        levee_config::NATS_VERSION,
    );
    if monitoring.console.has_routes() && server.config.levee.console != ConsoleMode::Off {
        page.push_str(&format!("<li><a href=\"{base}/console/\">Console</a></li>"));
    }
    for (path, title) in PATHS {
        page.push_str(&format!("<li><a href=\"{base}{path}\">{title}</a></li>"));
    }
    page.push_str("</ul></body></html>\n");
    ([(header::CONTENT_TYPE, "text/html; charset=utf-8")], page).into_response()
}

/// A route that serves a report and counts requests under `path`.
fn report_route(path: &'static str, report: Report) -> MethodRouter<Arc<Monitoring>> {
    get(move |State(monitoring): State<Arc<Monitoring>>, Query(parameters): Query<Parameters>| async move {
        monitoring.count(path);
        in_background(move || match monitoring.report(report, &parameters) {
            Ok(document) => document_response(&parameters, StatusCode::OK, &document),
            Err(error) => (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
        })
        .await
    })
}

async fn healthz(
    State(monitoring): State<Arc<Monitoring>>,
    Query(parameters): Query<Parameters>,
) -> Response {
    monitoring.count("/healthz");
    match healthz::document(monitoring.source.as_ref(), &parameters) {
        Ok((status, document)) => document_response(&parameters, status, &document),
        Err(error) => (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
    }
}

async fn writablez(
    State(monitoring): State<Arc<Monitoring>>,
    Query(parameters): Query<Parameters>,
) -> Response {
    let (status, document) = writablez::document(monitoring.source.as_ref(), &parameters);
    document_response(&parameters, status, &document)
}

async fn metrics(State(monitoring): State<Arc<Monitoring>>, headers: HeaderMap) -> Response {
    monitoring.count("/metrics");
    in_background(move || {
        let varz = varz::document(monitoring.source.as_ref(), &monitoring.process, BTreeMap::new());
        super::prometheus::response(&headers, monitoring.source.scrape(&varz))
    })
    .await
}

/// Builds a response on a blocking thread.
async fn in_background(build: impl FnOnce() -> Response + Send + 'static) -> Response {
    let response = tasks::offload(build).await;
    response.unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response())
}

/// Responds with indented JSON that any origin may read, or with JSONP if `callback` names a function.
fn document_response(parameters: &Parameters, status: StatusCode, document: &impl Serialize) -> Response {
    let text = match serde_json::to_string_pretty(document) {
        Ok(text) => text,
        Err(error) => return (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    };
    let anywhere = (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*");
    let callback = parameters.get("callback").filter(|name| is_identifier(name));
    match callback {
        Some(name) => {
            let kind = (header::CONTENT_TYPE, "application/javascript");
            (status, [kind, anywhere], format!("{name}({text})")).into_response()
        }
        None => (status, [(header::CONTENT_TYPE, "application/json"), anywhere], text).into_response(),
    }
}

/// Accepts only function names, to prevent script injection.
fn is_identifier(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'$' | b'.'))
}

/// Reports have Go's signed integers. A larger value saturates.
fn signed(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

pub(super) fn nanos(duration: Duration) -> Nanos {
    Nanos(signed(duration.as_nanos()))
}

/// A span as monitoring shows it: `4d3h2m1s`, without parts that are zero at the front.
fn uptime(start: Timestamp, now: Timestamp) -> String {
    let seconds = now.0.saturating_sub(start.0).max(0) / 1_000_000_000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86400);
    let years = days / 365;
    if years > 0 {
        format!("{years}y{}d{}h{}m{}s", days % 365, hours % 24, minutes % 60, seconds % 60)
    } else if days > 0 {
        format!("{days}d{}h{}m{}s", hours % 24, minutes % 60, seconds % 60)
    } else if hours > 0 {
        format!("{hours}h{}m{}s", minutes % 60, seconds % 60)
    } else if minutes > 0 {
        format!("{minutes}m{}s", seconds % 60)
    } else {
        format!("{seconds}s")
    }
}

#[cfg(test)]
mod tests;
