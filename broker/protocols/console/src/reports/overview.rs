//! `/overview`: the servers, and the list of problems.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_protocol::time::Timestamp;
use levee_reports::problemz::condition::Conditions;
use levee_reports::problemz::{self, Affected, Severity};
use serde::Serialize;

use super::inventory::{self, Detail};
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
    let (own, mut reports, inventory) = tokio::join!(
        blocking(move || ServerReport::of(&monitor)),
        ask_peers::<ServerReport>(&console, reach, Query::Server),
        inventory::get(&console, scope.reach(), Detail::Streams),
    );
    let (own, inventory) = (own?, inventory?);
    reports.push(own);

    let view = &inventory.view;
    let known = view.servers.iter().map(|(name, online)| Server {
        name: name.clone(),
        online: *online,
        report: None,
    });
    let reported = reports.into_iter().map(|report| Server {
        name: report.name.clone(),
        online: true,
        report: Some(report),
    });
    let mut servers = BTreeMap::new();
    servers.extend(known.chain(reported).map(|server| (server.name.clone(), server)));
    let mut found: Vec<_> =
        view.problems.iter().filter_map(|problem| scope.view_of(problem.clone())).collect();
    problemz::normalize(&mut found);
    let streams = view.whole_streams().filter(|stream| scope.shows_stream(&stream.account, &stream.name));
    Ok(Json(Overview {
        now: console.monitor.clock.now(),
        scope: reach,
        cluster: console.cluster_name(),
        meta_leader: view.meta_leader.clone(),
        problems: problemz::first_of_each_kind(&found, FINDINGS_PER_KIND_MAX).map(Finding::of).collect(),
        problems_total: found.len(),
        stream_conditions: streams.map(|stream| stream.condition).collect(),
        servers: servers.into_values().collect(),
    }))
}

impl Finding {
    fn of(problem: &problemz::Problem) -> Self {
        let Affected { server, account, stream, .. } = problem.affected.clone();
        let (kind, runbook) = (problem.kind.clone(), problem.runbook.clone());
        let (severity, since) = (problem.severity, problem.since);
        Self { severity, text: problem.text(), server, account, stream, kind, since, runbook }
    }
}
