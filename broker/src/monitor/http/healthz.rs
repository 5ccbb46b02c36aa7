//! `/healthz`: health checks, reported as a status and an error message.

use axum::http::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};

use super::{MonitoringSource, Parameters, boolean};

/// The scope of a health check.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HealthQuery {
    /// Listeners are ready and JetStream, if it is on, runs. For liveness probes.
    pub only_enabled: bool,
    /// Listeners are ready: clients are served, if not their streams. For readiness probes.
    pub only_server: bool,
    /// As with `only_enabled`, and the meta group has a leader and is current.
    pub only_meta: bool,
    /// Only the streams of this account.
    pub account: Option<String>,
    /// Only this stream of the account.
    pub stream: Option<String>,
    /// Also checks that the stream has this consumer.
    pub consumer: Option<String>,
}

/// A failed health check.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct HealthProblem {
    /// The category: `BAD_REQUEST`, `CONNECTION`, `JETSTREAM`, `ACCOUNT`, `STREAM` or `CONSUMER`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// The account, for streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// The consumer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<String>,
    /// The error message.
    pub error: String,
    /// Whether the requested asset is absent from this node rather than unhealthy.
    #[serde(skip)]
    pub is_missing: bool,
}

impl HealthProblem {
    /// Creates a problem that names no stream.
    #[must_use]
    pub fn new(kind: &'static str, error: String) -> Self {
        Self { kind, account: None, stream: None, consumer: None, error, is_missing: false }
    }

    /// Creates a problem for a requested asset that is not on this node.
    #[must_use]
    pub fn missing(kind: &'static str, error: String) -> Self {
        Self { is_missing: true, ..Self::new(kind, error) }
    }
}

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
