//! `/healthz`: health checks, reported as a status and an error message.

use axum::http::StatusCode;
use levee_jetstream::health::{HealthProblem, HealthQuery};
use levee_reports::healthz::{Healthz, Problem};

use super::{InvalidParameter, MonitoringSource, Parameters};

/// The parameter that also checks the link to each remote of `leafnodes {}`.
pub(super) const LEAVES_CONNECTED: &str = "leaf-remotes-connected";

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<(StatusCode, Healthz), InvalidParameter> {
    let flag = |name| parameters.boolean(name);
    let named = |name: &str| parameters.get(name).cloned();
    let query = HealthQuery {
        only_enabled: flag("js-enabled-only")? || flag("js-enabled")?,
        only_server: flag("js-server-only")?,
        only_meta: flag("js-meta-only")?,
        account: named("account"),
        stream: named("stream"),
        consumer: named("consumer"),
    };
    let (details, needs_leaves) = (flag("details")?, flag(LEAVES_CONNECTED)?);
    let incomplete = match &query {
        HealthQuery { account: None, stream: Some(_), .. } => Some(("account", "stream")),
        HealthQuery { stream: None, consumer: Some(_), .. } => Some(("stream", "consumer")),
        _ => None,
    };
    if let Some((missing, kind)) = incomplete {
        let error = format!("\"{missing}\" must not be empty when checking {kind} health");
        let problem = HealthProblem::new("BAD_REQUEST", error);
        return Ok((StatusCode::BAD_REQUEST, failure("error", vec![problem], details)));
    }
    // Every check requires that clients can connect.
    if !source.accepts_clients() {
        let error = "failed to be ready for connections".to_owned();
        let problem = HealthProblem::new("CONNECTION", error);
        return Ok((StatusCode::INTERNAL_SERVER_ERROR, failure("error", vec![problem], details)));
    }
    let mut problems = if needs_leaves { disconnected_leaves(source) } else { Vec::new() };
    problems.extend(source.health(&query));
    let status = match problems.first() {
        None => return Ok((StatusCode::OK, Healthz { status: "ok".to_owned(), ..Healthz::default() })),
        Some(problem) if problem.is_missing => StatusCode::NOT_FOUND,
        Some(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    Ok((status, failure("unavailable", problems, details)))
}

fn disconnected_leaves(source: &dyn MonitoringSource) -> Vec<HealthProblem> {
    let down = source.leaves(false).remotes.into_iter().filter(|remote| remote.failure.is_some());
    down.map(|remote| {
        let (account, hub) = (remote.account, remote.hub);
        let error = format!("leafnode remote for account \"{account}\" (urls=[{hub:?}]) is not connected");
        HealthProblem::new("CONNECTION", error)
    })
    .collect()
}

/// All problems, or the first.
fn failure(status: &str, problems: Vec<HealthProblem>, details: bool) -> Healthz {
    let mut problems = problems.into_iter().map(problem);
    if details {
        return Healthz { status: "error".to_owned(), errors: problems.collect(), ..Healthz::default() };
    }
    Healthz {
        status: status.to_owned(),
        error: problems.next().map(|first| first.error),
        ..Healthz::default()
    }
}

pub(crate) fn problem(
    HealthProblem { kind, account, stream, consumer, error, .. }: HealthProblem,
) -> Problem {
    Problem { kind: kind.to_owned(), account, stream, consumer, error }
}
