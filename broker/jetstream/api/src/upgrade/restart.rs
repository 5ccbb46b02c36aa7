//! Whether the next server may be restarted: every server is online, and every replica on each is current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_meta::nodes::Nodes;
use levee_protocol::api::upgrade::ServerBuild;
use levee_protocol::ids::NodeId;
use prost::Message;

use crate::JetStream;
use crate::health::{self, HealthQuery};

/// Short enough for the response to reach a client that waits five seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Reasons in one report. A server that is catching up may have one for each of thousands of streams.
const BLOCKERS_MAX: usize = 10;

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
pub(super) async fn blockers(nodes: &Nodes, servers: &BTreeMap<NodeId, ServerBuild>) -> Vec<String> {
    let offline = servers.values().filter(|server| !server.online);
    let mut blockers: Vec<String> =
        offline.map(|server| format!("server {} is offline", server.name)).collect();
    if !blockers.is_empty() {
        return blockers;
    }
    let reports = join_all(nodes.alive().into_iter().map(|node| reported_by(nodes, node))).await;
    blockers.extend(reports.into_iter().flatten());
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
