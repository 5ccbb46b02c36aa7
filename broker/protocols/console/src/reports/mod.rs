//! Servers, streams, consumers, connections and accounts. Each server builds its part from the data of its monitoring endpoints,
//! so a report resumes no quiesced group. The viewer's [`Scope`] decides which servers are asked and which accounts are shown.

pub(crate) mod accounts;
pub(crate) mod backup;
mod census;
pub(crate) mod clients;
pub(crate) mod clusters;
pub(crate) mod consumers;
mod dead_letters;
mod extras;
pub(crate) mod history;
mod inventory;
pub(crate) mod kafka;
pub(crate) mod kafka_group;
pub(crate) mod leaves;
mod merged;
pub(crate) mod overview;
mod problems;
mod rate;
mod server;
pub(crate) mod settings;
mod stream_document;
pub(crate) mod streams;
pub(crate) mod subscriptions;
pub(crate) mod transactions;
pub(crate) mod users;
mod vitals;
pub(crate) mod workers;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use bytes::Bytes;
use futures::future::join_all;
use http::request::Parts;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Json, Rpc};
use levee_gateway::{Client, Problem};
use levee_monitor::Monitor;
use levee_monitor::http::MonitoringSource as _;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, NodeId};
use levee_reports::view::Stream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::census::Censuses;
use self::history::Recorder;
pub(crate) use self::inventory::Inventories;
use crate::access::{Actor, Viewer};
use crate::console::{Console, blocking};
use crate::input::Listing;

/// Longer than a server may spend counting its consumers' pending messages.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// A peer that has been silent this long is not asked, so that a hung server does not delay every page.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const UNAVAILABLE_MAX: usize = 20;

/// What a viewer's reports cover.
pub(crate) enum Scope {
    /// All accounts on this server, as the monitoring port shows them.
    Server,
    /// All accounts on all servers, as the system account sees them.
    Cluster(Arc<Client>),
    /// The user's account on all servers, as far as its permissions allow.
    Account(Arc<Client>),
}

impl FromRequestParts<Arc<Console>> for Scope {
    type Rejection = Problem;

    async fn from_request_parts(request: &mut Parts, console: &Arc<Console>) -> Result<Self, Problem> {
        let viewer = Viewer::from_request_parts(request, console).await?;
        let Some(own) = viewer.client() else { return Ok(Self::Server) };
        let client = Actor::new(console, request, Arc::clone(own))?.client;
        Ok(if console.policy().is_operator(own) { Self::Cluster(client) } else { Self::Account(client) })
    }
}

impl Scope {
    fn reach(&self) -> Reach {
        match self {
            Self::Server => Reach::Server,
            Self::Cluster(_) | Self::Account(_) => Reach::Cluster,
        }
    }

    /// The reach of reports on servers. NATS gives those of other servers only to operators.
    fn reach_of_servers(&self) -> Reach {
        if matches!(self, Self::Cluster(_)) { Reach::Cluster } else { Reach::Server }
    }

    /// The only account that the viewer sees, which takes the permission to publish to `subject`. `None` if it sees all.
    fn only_account(&self, subject: &str) -> Result<Option<String>, Problem> {
        let Self::Account(client) = self else { return Ok(None) };
        client.require(subject)?;
        Ok(Some(client.account().to_string()))
    }

    /// The account that a request names, or else the viewer's own.
    fn account_or_own(&self, named: String) -> String {
        match self {
            _ if !named.is_empty() => named,
            Self::Server => AccountName::global().to_string(),
            Self::Cluster(client) | Self::Account(client) => client.account().to_string(),
        }
    }

    /// Whether the viewer sees something in `account` that any of these JetStream endpoints would show it.
    fn shows(&self, account: &str, endpoints: &[(Endpoint, &[&str])]) -> bool {
        let Self::Account(client) = self else { return true };
        client.account().as_str() == account
            && endpoints.iter().any(|(endpoint, names)| client.may_publish(&endpoint.target(names).subject()))
    }

    fn shows_stream(&self, account: &str, stream: &str) -> bool {
        self.shows(account, &[(Endpoint::StreamList, &[]), (Endpoint::StreamInfo, &[stream])])
    }

    /// The names of the first of these streams that the viewer sees.
    fn first_names<'a>(&self, streams: impl Iterator<Item = &'a Stream>) -> Vec<String> {
        let shown = streams.filter(|stream| self.shows_stream(&stream.account, &stream.name));
        shown.map(|stream| stream.name.clone()).take(UNAVAILABLE_MAX).collect()
    }

    fn shows_consumer(&self, account: &str, stream: &str, consumer: &str) -> bool {
        self.shows(
            account,
            &[(Endpoint::ConsumerList, &[stream]), (Endpoint::ConsumerInfo, &[stream, consumer])],
        )
    }
}

/// The servers that a report is from.
#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Reach {
    Server,
    Cluster,
}

/// A page of a report.
#[derive(Serialize)]
pub(crate) struct Report<T> {
    scope: Reach,
    #[serde(flatten)]
    listing: Listing<T>,
}

/// A page of a report that depends on the leaders of streams.
#[derive(Serialize)]
pub(crate) struct Incomplete<T> {
    #[serde(flatten)]
    report: Report<T>,
    /// The first streams or partitions that are down or out of reach, whose part may be missing.
    unavailable: Vec<String>,
}

/// What a server is asked for. These names, and the fields of the responses, are part of the protocol between servers.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Query {
    Server,
    Problems,
    Streams(inventory::Selection),
    Clients(clients::Wanted),
    Leaves(merged::Selection),
    Clusters(merged::Selection),
    Subscriptions(subscriptions::Connection, merged::Selection),
    Accounts { only: Option<String> },
    Kafka,
    ServerHistory,
    StreamHistory(history::Target),
    PartitionHistory(history::Target),
    Transactions(transactions::Selection),
    Workers(workers::Target, merged::Selection),
    Presences(Vec<workers::Target>),
}

/// The response is the JSON of the query's part, or empty if the server failed.
struct ReportRpc;

impl Rpc for ReportRpc {
    const CALL: Call = Call::ConsoleReport;
    type Request = Json<Query>;
    type Response = Bytes;
}

pub(crate) fn register_rpc(console: &Arc<Console>) {
    // Holds the monitor, and not the console, which exists only while the server has a monitoring port.
    let (monitor, recorder) = (Arc::downgrade(&console.monitor), Arc::clone(&console.recorder));
    console.monitor.peers.on_call(ReportRpc, move |_, Json(query): Json<Query>| {
        let (monitor, recorder) = (monitor.upgrade(), Arc::clone(&recorder));
        async move {
            let Some(monitor) = monitor else { return Bytes::new() };
            blocking(move || respond(&monitor, &recorder, &query)).await.unwrap_or_default()
        }
    });
}

fn respond(monitor: &Monitor, recorder: &Recorder, query: &Query) -> Bytes {
    let json = match query {
        Query::Server => serde_json::to_vec(&server::ServerReport::of(monitor)),
        Query::Problems => serde_json::to_vec(&monitor.problemz()),
        Query::Streams(selection) => serde_json::to_vec(&inventory::local_streams(monitor, *selection)),
        Query::Clients(wanted) => {
            serde_json::to_vec(&clients::local_clients(monitor, &recorder.clients, wanted))
        }
        Query::Leaves(selection) => serde_json::to_vec(&leaves::local_links(monitor, selection)),
        Query::Clusters(selection) => serde_json::to_vec(&clusters::local_clusters(monitor, selection)),
        Query::Subscriptions(connection, selection) => {
            serde_json::to_vec(&subscriptions::local_subscriptions(monitor, connection, selection))
        }
        Query::Accounts { only } => serde_json::to_vec(&accounts::local_traffic(monitor, only.as_deref())),
        Query::Kafka => serde_json::to_vec(&monitor.protocol_reports().get(levee_kafka_wire::report::KEY)),
        Query::Transactions(selection) => serde_json::to_vec(&transactions::local_holds(monitor, selection)),
        Query::Workers(target, selection) => {
            serde_json::to_vec(&workers::local_workers(monitor, target, selection))
        }
        Query::Presences(targets) => serde_json::to_vec(&workers::local_presences(monitor, targets)),
        Query::ServerHistory => serde_json::to_vec(&recorder.of_server(monitor)),
        Query::StreamHistory(target) => serde_json::to_vec(&recorder.of_stream(monitor, target)),
        Query::PartitionHistory(target) => {
            serde_json::to_vec(&history::of_partitions(monitor, recorder, target))
        }
    };
    json.unwrap_or_default().into()
}

/// The part of this server, and those of [`ask_peers`].
async fn ask_all<T: DeserializeOwned + Send + 'static>(
    console: &Console,
    reach: Reach,
    query: Query,
) -> Result<Vec<T>, Problem> {
    let (monitor, recorder, own) =
        (Arc::clone(&console.monitor), Arc::clone(&console.recorder), query.clone());
    let (own, mut parts) = tokio::join!(
        blocking(move || serde_json::from_slice::<T>(&respond(&monitor, &recorder, &own))),
        ask_peers(console, reach, query),
    );
    parts.push(own?.map_err(Problem::unavailable)?);
    Ok(parts)
}

/// The parts of the peers within reach that respond in time.
async fn ask_peers<T: DeserializeOwned + Send + 'static>(
    console: &Console,
    reach: Reach,
    query: Query,
) -> Vec<T> {
    let peers = &console.monitor.peers;
    let can_respond = |node: &NodeId| reach == Reach::Cluster && peers.silent_for(*node) < SILENCE_MAX;
    let nodes = peers.peers().into_iter().map(|peer| peer.node).filter(can_respond);
    let calls = nodes.map(|node| {
        let query = Json(query.clone());
        async move {
            let json = peers.call(node, ReportRpc, query, PEER_TIMEOUT).await.ok()?;
            blocking(move || serde_json::from_slice(&json).ok()).await.ok()?
        }
    });
    join_all(calls).await.into_iter().flatten().collect()
}
