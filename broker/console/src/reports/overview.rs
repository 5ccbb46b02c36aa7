//! `/overview`: the servers, and the problems of the servers and streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_node::monitor::Monitor;
use levee_protocol::time::Timestamp;
use serde::Serialize;

use super::inventory::{self, Detail, Stream};
use super::server::ServerReport;
use super::{Query, Reach, Scope, ask_peers};
use crate::console::{Console, blocking};

const FINDINGS_MAX: usize = 100;
/// A disk with less than this share free gets a warning.
const DISK_FREE_PERCENT_MIN: u64 = 10;

#[derive(Serialize)]
pub(crate) struct Overview {
    now: Timestamp,
    scope: Reach,
    cluster: Option<String>,
    meta_leader: Option<String>,
    /// The most severe ones.
    problems: Vec<Finding>,
    problems_total: usize,
    servers: Vec<Server>,
}

#[derive(Serialize)]
struct Server {
    name: String,
    online: bool,
    report: Option<ServerReport>,
}

/// A problem of the cluster.
#[derive(Default, Serialize)]
struct Finding {
    severity: Severity,
    text: String,
    server: Option<String>,
    account: Option<String>,
    stream: Option<String>,
}

#[derive(Clone, Copy, Default, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
enum Severity {
    #[default]
    Error,
    Warning,
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    scope: Scope,
) -> Result<Json<Overview>, Problem> {
    // NATS gives the reports of other servers only to operators.
    let reach = if matches!(scope, Scope::Cluster(_)) { Reach::Cluster } else { Reach::Server };
    let monitor = Arc::clone(&console.monitor);
    let (own, mut reports, inventory) = tokio::join!(
        blocking(move || ServerReport::of(&monitor)),
        ask_peers::<ServerReport>(&console, reach, Query::Server),
        inventory::get(&console, scope.reach(), Detail::Streams),
    );
    let (mut own, inventory) = (own?, inventory?);
    // A health check may name the streams of other accounts.
    if matches!(scope, Scope::Account(_)) && !own.problems.is_empty() {
        own.problems = vec!["its health check fails".to_owned()];
    }
    reports.push(own);

    let servers = servers(&console.monitor, reports);
    let jetstream = console.monitor.jetstream.as_ref();
    let meta_leader = jetstream
        .and_then(|jetstream| Some(jetstream.nodes().name(jetstream.meta().group()?.leader_seen()?)));
    let mut findings = Vec::new();
    if jetstream.is_some() && meta_leader.is_none() {
        findings.push(Finding { text: "the cluster has no meta leader".to_owned(), ..Finding::default() });
    }
    findings.extend(servers.iter().flat_map(Server::findings));
    let streams = inventory.values().filter(|stream| scope.shows_stream(&stream.account, &stream.name));
    add_stream_findings(streams, &mut findings);
    findings.sort_by_key(|finding| finding.severity);
    let problems_total = findings.len();
    findings.truncate(FINDINGS_MAX);
    Ok(Json(Overview {
        now: console.monitor.clock.now(),
        scope: reach,
        cluster: console.cluster_name(),
        meta_leader,
        problems: findings,
        problems_total,
        servers,
    }))
}

/// The members of the cluster and the connected servers, sorted by name.
fn servers(monitor: &Monitor, reports: Vec<ServerReport>) -> Vec<Server> {
    let members = monitor.jetstream.iter().flat_map(|jetstream| {
        jetstream.meta().read(|meta| meta.nodes().map(|node| node.name.clone()).collect::<Vec<_>>())
    });
    let offline = members.map(|name| Server { name, online: false, report: None });
    let connected =
        monitor.peers.peers().into_iter().map(|peer| Server { name: peer.name, online: true, report: None });
    let reported = reports.into_iter().map(|report| Server {
        name: report.name.clone(),
        online: true,
        report: Some(report),
    });
    // Later entries know more, and replace earlier ones.
    let mut by_name = BTreeMap::new();
    by_name.extend(offline.chain(connected).chain(reported).map(|server| (server.name.clone(), server)));
    by_name.into_values().collect()
}

impl Server {
    fn findings(&self) -> Vec<Finding> {
        let name = &self.name;
        let finding =
            |severity, text| Finding { severity, text, server: Some(name.clone()), ..Finding::default() };
        if !self.online {
            return vec![finding(Severity::Error, format!("server {name} is offline"))];
        }
        let Some(report) = &self.report else { return Vec::new() };
        let problems = report.problems.iter();
        let mut findings: Vec<_> =
            problems.map(|problem| finding(Severity::Error, format!("server {name}: {problem}"))).collect();
        if report.disk.is_some_and(|disk| disk.free < disk.size / 100 * DISK_FREE_PERCENT_MIN) {
            let text = format!("server {name} has less than {DISK_FREE_PERCENT_MIN}% of its disk free");
            findings.push(finding(Severity::Warning, text));
        }
        findings
    }
}

fn add_stream_findings<'a>(streams: impl Iterator<Item = &'a Stream>, findings: &mut Vec<Finding>) {
    // One finding for each offline server, which may hold thousands of streams.
    let mut offline = BTreeMap::<&str, usize>::new();
    for stream in streams {
        let finding = |severity, problem: &str| Finding {
            severity,
            text: format!("stream {}: {problem}", stream.name),
            server: None,
            account: Some(stream.account.clone()),
            stream: Some(stream.name.clone()),
        };
        findings.extend(stream.outage().map(|outage| finding(Severity::Error, outage)));
        findings.extend(stream.warnings().iter().map(|warning| finding(Severity::Warning, warning)));
        stream.offline_replicas().for_each(|server| *offline.entry(server).or_default() += 1);
    }
    for (server, count) in offline {
        let streams =
            if count == 1 { "1 stream lacks its".to_owned() } else { format!("{count} streams lack their") };
        findings.push(Finding {
            severity: Severity::Warning,
            text: format!("{streams} replica on {server}"),
            server: Some(server.to_owned()),
            ..Finding::default()
        });
    }
}
