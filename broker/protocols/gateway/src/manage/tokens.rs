//! Issuing tokens for browsers. It needs the permission to follow the bus or stream.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use levee_events::Invalid;
use levee_events::delivery::parse_duration;
use levee_events::json::convert;
use levee_protocol::ids::StreamName;
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::read_spec;
use crate::access::Caller;
use crate::access::token::{self, COOKIE, Scope};
use crate::catalog::{self, BUSES};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::read::CONSUMER;

const TTL_DEFAULT: Duration = Duration::from_secs(300);
const TTL_MAX: Duration = Duration::from_secs(3600);
/// Browsers drop a cookie beyond 4096 bytes, and proxies refuse URLs of twice that.
const TOKEN_BYTES_MAX: usize = 4000;

/// What a token is for: either a bus or a stream.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TokenSpec {
    /// The bus to follow.
    bus: Option<String>,
    /// The stream to follow.
    stream: Option<String>,
    /// The `subject` parameter that the reader must use.
    subject: Option<String>,
    /// How long it is valid, up to `1h`. By default `5m`.
    ttl: Option<String>,
    /// Sets the token as a cookie instead of returning it.
    #[serde(default)]
    cookie: bool,
}

/// A token.
#[derive(Serialize, ToSchema)]
struct IssuedToken {
    /// The value of `access_token`. Absent if it is a cookie.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// When it and its readers end, in RFC 3339.
    expires: String,
}

/// Issue a short-lived token with which a browser follows one bus or stream as this user.
#[utoipa::path(post, path = "/v1/tokens", tag = "read", operation_id = "issue_token", request_body = TokenSpec, responses(
    (status = 201, description = "The token", body = IssuedToken),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn issue(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let spec: TokenSpec = convert(&read_spec(&gateway, &client, &headers, body).await?)?;
    let expires = expiry(spec.ttl.as_deref(), gateway.sessions.now()).map_err(|error| error.within("ttl"))?;
    spec.subject.as_deref().map(Filter::parse).transpose().map_err(|error| Invalid::at("subject", error))?;
    let (collection, name, stream, of_bus) = match (spec.bus, spec.stream) {
        (Some(bus), None) => {
            let node = catalog::bus(&gateway, client.account(), &bus).await?;
            let rules = &node.bus.value.rules;
            (BUSES, bus, rules.stream.clone(), Some(rules.template.filter()))
        }
        (None, Some(stream)) => {
            StreamName::parse(&stream).map_err(|error| Invalid::at("stream", error))?;
            ("streams", stream.clone(), stream, None)
        }
        _ => return Err(Problem::bad_request("a token is for either a bus or a stream")),
    };
    client.require_consumer(&stream, CONSUMER, spec.subject.as_deref().or(of_bus.as_deref()))?;
    let path = spec.cookie.then(|| cookie_path(collection, &name)).transpose()?;
    let scope = Scope { collection: collection.to_owned(), name, subject: spec.subject };
    let token = token::issue(&gateway, &client, scope, expires).await?;
    if token.len() > TOKEN_BYTES_MAX {
        return Err(Problem::bad_request(format_args!(
            "the subject and the user's JWT need a token of more than {TOKEN_BYTES_MAX} bytes"
        )));
    }
    let mut headers = HeaderMap::from_iter([(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))]);
    if let Some(path) = &path {
        // Requests of pages that `allowed_origins` does not list are refused, whatever cookies they carry.
        let site = if gateway.settings().options.tls.is_some() { "None; Secure" } else { "Strict" };
        // Without a cookie a browser would ask for a password, so the cookie outlives its token.
        let cookie = format!("{COOKIE}={token}; Path={path}; HttpOnly; SameSite={site}");
        headers.insert(header::SET_COOKIE, HeaderValue::try_from(cookie).map_err(Problem::unavailable)?);
    }
    let issued = IssuedToken { token: path.is_none().then_some(token), expires: expires.to_string() };
    Ok((StatusCode::CREATED, headers, Json(issued)).into_response())
}

fn expiry(ttl: Option<&str>, now: Timestamp) -> Result<Timestamp, Invalid> {
    let ttl = ttl.map_or(Ok(TTL_DEFAULT), parse_duration)?;
    if ttl.is_zero() || ttl > TTL_MAX {
        return Err(Invalid::new("expected a duration above zero and up to one hour"));
    }
    Ok(Timestamp(now.0.saturating_add(ttl.as_nanos() as i64)))
}

/// A browser compares the path as it is encoded, and other characters have several encodings.
fn cookie_path(collection: &str, name: &str) -> Result<String, Invalid> {
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
        return Err(Invalid::at("cookie", "this needs a name of letters, digits, hyphens and underscores"));
    }
    Ok(format!("/v1/{collection}/{name}/events"))
}
