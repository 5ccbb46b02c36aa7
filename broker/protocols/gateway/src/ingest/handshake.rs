//! The validation handshake of the CloudEvents webhook specification: a sender asks whether a URL expects events before it
//! sends any. It protects other sites from that sender, and grants no access. A callback URL in the request is never called.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, header};

use super::hook;
use crate::access::Caller;
use crate::catalog::{self, BusNode};
use crate::gateway::Gateway;
use crate::problem::Problem;

const REQUEST_ORIGIN: &str = "webhook-request-origin";

/// Agree to receive CloudEvents on a bus.
///
/// It needs the credentials of the events that will follow, because they select the account.
#[utoipa::path(
    options, path = "/v1/buses/{bus}", tag = "events", operation_id = "validate_bus",
    params(("bus" = String, Path), ("WebHook-Request-Origin" = Option<String>, Header, description = "The sender's DNS name")),
    responses(
        (status = 200, description = "Agreed, with `WebHook-Allowed-Origin` and `WebHook-Allowed-Rate`"),
        (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
    )
)]
pub(crate) async fn of_bus(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(bus): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let bus = catalog::bus(&gateway, client.account(), &bus).await?;
    Ok(agree(&headers, events_per_minute(&bus)))
}

/// Agree to receive CloudEvents on a hook.
#[utoipa::path(
    options, path = "/v1/hooks/{name}", tag = "events", operation_id = "validate_hook", security(()),
    params(("name" = String, Path), ("WebHook-Request-Origin" = Option<String>, Header, description = "The sender's DNS name")),
    responses(
        (status = 200, description = "Agreed, with `WebHook-Allowed-Origin` and `WebHook-Allowed-Rate`"),
        (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
    )
)]
pub(crate) async fn of_hook(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    // The request has no signature, so it names no account, and the limit of no account's bus applies to it.
    hook::find(&gateway, &name).await?;
    Ok(agree(&headers, None))
}

/// Whether an `Origin` is the bare DNS name that senders of version 1.0 of the specification put there after the handshake. That of
/// a web page has a scheme, or is `null`.
pub(crate) fn is_sender(origin: &HeaderValue) -> bool {
    let name = origin.as_bytes();
    name.contains(&b'.')
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-'))
}

fn events_per_minute(node: &BusNode) -> Option<u64> {
    Some(u64::from(node.bus.value.rules.spec.rate_limit?.events_per_second?.get()) * 60)
}

fn agree(request: &HeaderMap, events_per_minute: Option<u64>) -> Response {
    let mut response = [(header::ALLOW, "GET, POST, PUT, DELETE, OPTIONS")].into_response();
    if let Some(origin) = request.get(REQUEST_ORIGIN) {
        let rate = events_per_minute.map_or_else(|| HeaderValue::from_static("*"), HeaderValue::from);
        response.headers_mut().insert("webhook-allowed-origin", origin.clone());
        response.headers_mut().insert("webhook-allowed-rate", rate);
    }
    response
}
