//! `/overview`: the servers, and the list of problems.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_monitor::Monitor;
use levee_protocol::time::Timestamp;
use levee_reports::problemz::condition::Conditions;
use levee_reports::problemz::{self, Affected, Severity, kinds};
use serde::Serialize;

use super::inventory::{self, Detail, Inventory};
use super::problems::{self, Lists};
use super::server::ServerReport;
use super::{Query, Reach, Scope, ask_peers};
use crate::console::{Console, blocking};

const FINDINGS_PER_KIND_MAX: usize = 100;

#[derive(Serialize)]
pub(crate) struct Overview {
    now: Timestamp,
    scope: Reach,
    cluster: Option<String>,
    meta_leader: Option<String>,
    /// Errors first.
    problems: Vec<Finding>,
    problems_total: usize,
    /// Of the streams that the viewer may see.
    stream_conditions: Conditions,
    servers: Vec<Server>,
}

#[derive(Serialize)]
struct Server {
    name: String,
    online: bool,
    report: Option<ServerReport>,
}

/// A problem as the API shows it.
#[derive(Serialize)]
struct Finding {
    severity: Severity,
    text: String,
    server: Option<String>,
    account: Option<String>,
    stream: Option<String>,
    kind: String,
    since: Option<Timestamp>,
    runbook: String,
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    scope: Scope,
) -> Result<Json<Overview>, Problem> {
    let reach = scope.reach_of_servers();
    let monitor = Arc::clone(&console.monitor);
    let (own, mut reports, lists, inventory) = tokio::join!(
        blocking(move || ServerReport::of(&monitor)),
        ask_peers::<ServerReport>(&console, reach, Query::Server),
        problems::collect(&console, scope.reach()),
        inventory::get(&console, scope.reach(), Detail::Streams),
    );
    let (mut own, lists, inventory) = (own?, lists?, inventory?);
    // A health check may name the streams of other accounts.
    if matches!(scope, Scope::Account(_)) && !own.problems.is_empty() {
        own.problems = vec!["its health check fails".to_owned()];
    }
    reports.push(own);

    let servers = servers(&console.monitor, reports, &lists);
    let jetstream = console.monitor.jetstream.as_ref();
    let meta_leader = jetstream
        .and_then(|jetstream| Some(jetstream.nodes.name(jetstream.nodes.meta().group()?.leader_seen()?)));
    let found = with_inferred(lists, &servers, &inventory);
    let mut found: Vec<_> = found.into_iter().filter_map(|problem| scope.view_of(problem)).collect();
    problemz::normalize(&mut found);
    let streams = inventory.values().filter(|stream| {
        stream.partition_of().is_none() && scope.shows_stream(&stream.account, &stream.name)
    });
    Ok(Json(Overview {
        now: console.monitor.clock.now(),
        scope: reach,
        cluster: console.cluster_name(),
        meta_leader,
        problems: problemz::first_of_each_kind(&found, FINDINGS_PER_KIND_MAX).map(Finding::of).collect(),
        problems_total: found.len(),
        stream_conditions: streams.map(|stream| stream.condition(&inventory)).collect(),
        servers,
    }))
}

/// The members of the cluster and the connected servers, sorted by name.
fn servers(monitor: &Monitor, reports: Vec<ServerReport>, lists: &Lists) -> Vec<Server> {
    let members = monitor.jetstream.iter().flat_map(|jetstream| {
        jetstream.nodes.meta().read(|meta| meta.nodes().map(|node| node.name.clone()).collect::<Vec<_>>())
    });
    let cut_off = problemz::behind_broken_links(&lists.problems);
    let members = members.map(|name| Server { online: cut_off.contains(&name), name, report: None });
    let connected =
        monitor.peers.peers().into_iter().map(|peer| Server { name: peer.name, online: true, report: None });
    let reported = reports.into_iter().map(|report| Server {
        name: report.name.clone(),
        online: true,
        report: Some(report),
    });
    // Later entries know more, and replace earlier ones.
    let mut by_name = BTreeMap::new();
    by_name.extend(members.chain(connected).chain(reported).map(|server| (server.name.clone(), server)));
    by_name.into_values().collect()
}

/// The listed problems, and those of servers that gave no list.
fn with_inferred(lists: Lists, servers: &[Server], inventory: &Inventory) -> Vec<problemz::Problem> {
    let mut found = lists.problems;
    let reports = servers.iter().filter_map(|server| server.report.as_ref());
    for report in reports.filter(|report| !lists.servers.contains(&report.name)) {
        let failures = report.problems.iter();
        found.extend(
            failures.map(|failure| kinds::SERVER_UNHEALTHY.of(Affected::server(&report.name), failure)),
        );
    }
    let of_streams = inventory.values().flat_map(|stream| &stream.problems);
    found.extend(of_streams.filter(|problem| problem.since.is_none()).cloned());
    found
}

impl Finding {
    fn of(problem: &problemz::Problem) -> Self {
        let Affected { server, account, stream, .. } = problem.affected.clone();
        let (kind, runbook) = (problem.kind.clone(), problem.runbook.clone());
        let (severity, since) = (problem.severity, problem.since);
        Self { severity, text: problem.text(), server, account, stream, kind, since, runbook }
    }
}
