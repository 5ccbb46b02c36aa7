//! Whether the next server may be restarted: every server is online, and every replica on each is current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::nodes::Nodes;
use levee_protocol::api::StreamInfo;
use levee_protocol::api::upgrade::ServerBuild;
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{GroupId, NodeId};
use levee_replica::stream::{StreamHost, remote_info};
use prost::Message;

use crate::JetStream;
use crate::health::{self, HealthQuery};

/// Short enough for the response to reach a client that waits five seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Reasons in one report. A server that is catching up may have one for each of thousands of streams.
const BLOCKERS_MAX: usize = 10;
/// Log entries that a follower of a busy stream may lack and still count as current. The same bound as in `/healthz`.
const LAG_MAX: u64 = 1024;

/// Fetches what a peer's `/healthz` would report of its streams.
struct HealthRpc;

impl Rpc for HealthRpc {
    const CALL: Call = Call::Health;
    type Request = ();
    type Response = Proto<HealthReport>;
}

/// The response to [`HealthRpc`].
#[derive(Message)]
struct HealthReport {
    /// Set in every report, to distinguish it from the empty response of a server that is stopping.
    #[prost(bool, tag = "1")]
    checked: bool,
    /// The problems that `/healthz` would report.
    #[prost(string, repeated, tag = "2")]
    problems: Vec<String>,
}

pub(super) fn register_rpcs(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(HealthRpc, jetstream, answer_health);
}

async fn answer_health(jetstream: Arc<JetStream>, (): ()) -> Proto<HealthReport> {
    let problems = health::problems(&jetstream, &HealthQuery::default());
    let problems = problems.into_iter().take(BLOCKERS_MAX + 1).map(|problem| problem.error).collect();
    Proto(HealthReport { checked: true, problems })
}

/// The reasons why no server should be stopped now.
pub(super) async fn blockers(host: &StreamHost, servers: &BTreeMap<NodeId, ServerBuild>) -> Vec<String> {
    let offline = servers.values().filter(|server| !server.online);
    let mut blockers: Vec<String> =
        offline.map(|server| format!("server {} is offline", server.name)).collect();
    if !blockers.is_empty() {
        return blockers;
    }
    let (reporting, first_release): (Vec<NodeId>, Vec<NodeId>) =
        host.nodes.alive().into_iter().partition(|node| host.nodes.peers().supports(*node, FeatureLevel::V2));
    let reports = join_all(reporting.iter().map(|node| reported_by(&host.nodes, *node)));
    let (reported, observed) = join(reports, seen_by_leaders(host, &first_release)).await;
    blockers.extend(reported.into_iter().flatten().chain(observed));
    if blockers.len() > BLOCKERS_MAX {
        blockers.truncate(BLOCKERS_MAX);
        blockers.push("and more".to_owned());
    }
    blockers
}

async fn reported_by(nodes: &Nodes, node: NodeId) -> Vec<String> {
    let name = nodes.name(node);
    match nodes.peers().call(node, HealthRpc, (), CHECK_TIMEOUT).await {
        Ok(Proto(HealthReport { checked: true, problems })) => {
            problems.iter().map(|problem| format!("server {name}: {problem}")).collect()
        }
        _ => vec![format!("server {name} does not respond")],
    }
}

/// The first release does not report its health to peers, so the leaders of the streams on `nodes` are asked instead.
async fn seen_by_leaders(host: &StreamHost, nodes: &[NodeId]) -> Vec<String> {
    let streams: BTreeMap<GroupId, String> = host.nodes.meta().read(|machine| {
        let held =
            machine.all_streams().filter(|stream| stream.replicas.iter().any(|node| nodes.contains(node)));
        let served = held.filter(|stream| !stream.restoring);
        served.map(|stream| (stream.group, format!("{} > {}", stream.account, stream.config.name))).collect()
    });
    let wanted = streams.keys().map(|group| (*group, 0)).collect();
    let infos = remote_info::from_leaders(host, wanted, CHECK_TIMEOUT).await;
    let blocker = |(group, name)| Some(format!("stream '{name}' {}", restart_risk(infos.get(group))?));
    streams.iter().filter_map(blocker).collect()
}

/// A condition reported by a stream's leader that a restart could turn into an outage.
fn restart_risk(info: Option<&StreamInfo>) -> Option<String> {
    let Some(info) = info else { return Some("has no leader".to_owned()) };
    let cluster = info.cluster.as_ref()?;
    if cluster.desired.is_some() {
        return Some("is moving to other servers".to_owned());
    }
    let behind = cluster.replicas.iter().find(|replica| replica.offline || replica.lag > LAG_MAX)?;
    Some(format!("is catching up on server {}", behind.name))
}
