//! The route for load balancers. In lame duck mode it fails for the grace period while all other routes still work.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use serde_json::json;

use crate::gateway::Gateway;
use crate::problem::Problem;

/// Whether to send requests to this server. It needs no credentials.
#[utoipa::path(get, path = "/healthz", tag = "meta", operation_id = "check_health", security(()), responses(
    (status = 200, description = "Ready"),
    (status = 503, description = "Starting, or about to stop", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn check(State(gateway): State<Arc<Gateway>>) -> Result<Response, Problem> {
    if !gateway.gate.is_open() {
        return Err(Problem::unavailable("this server is about to stop"));
    }
    if !*gateway.jetstream.nodes.meta().caught_up().borrow() {
        return Err(Problem::unavailable("this server has not caught up with its cluster"));
    }
    Ok(Json(json!({"status": "ok"})).into_response())
}
