//! `/healthz`: health checks, reported as a status and an error message.

use axum::http::StatusCode;
use levee_jetstream::stream::health::{HealthProblem, HealthQuery};
use serde_json::{Value, json};

use super::{MonitoringSource, Parameters, boolean};

pub(super) fn document(
    source: &dyn MonitoringSource,
    parameters: &Parameters,
) -> Result<(StatusCode, Value), String> {
    let flag = |name: &str| boolean(parameters, name);
    let named = |name: &str| parameters.get(name).cloned();
    let question = HealthQuery {
        only_enabled: flag("js-enabled-only")? || flag("js-enabled")?,
        only_server: flag("js-server-only")?,
        only_meta: flag("js-meta-only")?,
        account: named("account"),
        stream: named("stream"),
        consumer: named("consumer"),
    };
    let details = flag("details")?;
    let lacks = match &question {
        HealthQuery { account: None, stream: Some(_), .. } => Some(("account", "stream")),
        HealthQuery { stream: None, consumer: Some(_), .. } => Some(("stream", "consumer")),
        _ => None,
    };
    if let Some((missing, kind)) = lacks {
        let error = format!("\"{missing}\" must not be empty when checking {kind} health");
        let problem = HealthProblem::new("BAD_REQUEST", error);
        return Ok((StatusCode::BAD_REQUEST, shown("error", &[problem], details)));
    }
    // Every check requires that clients can connect.
    if !source.accepts_clients() {
        let error = "failed to be ready for connections".to_owned();
        let problem = HealthProblem::new("CONNECTION", error);
        return Ok((StatusCode::INTERNAL_SERVER_ERROR, shown("error", &[problem], details)));
    }
    let problems = source.health(&question);
    let status = match problems.first() {
        None => return Ok((StatusCode::OK, json!({ "status": "ok" }))),
        Some(problem) if problem.is_missing => StatusCode::NOT_FOUND,
        Some(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    Ok((status, shown("unavailable", &problems, details)))
}

/// All problems, or the first.
fn shown(status: &str, problems: &[HealthProblem], details: bool) -> Value {
    if details {
        return json!({ "status": "error", "errors": problems });
    }
    json!({ "status": status, "error": problems.first().map(|problem| &problem.error) })
}
