//! The routes with their OpenAPI document, and what applies to all of them: origins, draining, and the form of errors.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use levee_config::{LEVEE_VERSION, Origin};
use utoipa::OpenApi;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::access::token;
use crate::gateway::Gateway;
use crate::manage::{self, tokens};
use crate::problem::{self, Problem};
use crate::{ingest, read, trace};

#[derive(OpenApi)]
#[openapi(
    info(title = "Levee event gateway", description = "CloudEvents in; webhooks and live streams out."),
    security((), ("basic" = []), ("bearer" = []))
)]
struct Document;

/// The OpenAPI document, as JSON. It is no extension, whose layer would cost every request several allocations.
static DESCRIPTION: OnceLock<Bytes> = OnceLock::new();

pub(crate) fn router(gateway: &Arc<Gateway>) -> Router {
    let (router, mut document) = OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(ingest::to_bus, ingest::handshake::of_bus))
        .routes(routes!(ingest::to_subject))
        .routes(routes!(ingest::hook::receive, ingest::handshake::of_hook))
        .routes(routes!(trace::report::get))
        .routes(routes!(trace::resend::post))
        .routes(routes!(tokens::issue))
        .routes(routes!(read::stream_events))
        .routes(routes!(read::bus_events))
        .routes(routes!(read::messages::list))
        .routes(routes!(read::messages::get))
        .routes(routes!(describe))
        .routes(routes!(crate::health::check))
        .split_for_parts();
    LEVEE_VERSION.clone_into(&mut document.info.version);
    let components = document.components.get_or_insert_default();
    components.add_security_scheme("basic", SecurityScheme::Http(Http::new(HttpAuthScheme::Basic)));
    components.add_security_scheme("bearer", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    let mut document = serde_json::json!(document);
    let router = router.merge(manage::routes(&mut document));
    DESCRIPTION.get_or_init(|| document.to_string().into());
    router
        .layer(middleware::from_fn_with_state(Arc::clone(gateway), surround))
        .with_state(Arc::clone(gateway))
}

/// This document.
#[utoipa::path(get, path = "/v1/openapi.json", tag = "meta", responses((status = 200, description = "OpenAPI 3.1")))]
async fn describe() -> Response {
    let json = DESCRIPTION.get().expect("it is set with the routes").clone();
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}

async fn surround(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let headers = request.headers();
    let origin = headers.get(header::ORIGIN).filter(|origin| !ingest::handshake::is_sender(origin)).cloned();
    // A browser sends some cross-origin requests without asking first, so they are refused rather than left to CORS.
    if origin.as_ref().is_some_and(|origin| !is_allowed(&gateway, origin, &request)) {
        return Problem::new(StatusCode::FORBIDDEN, "allowed_origins does not list the origin of this page")
            .into_response();
    }
    let is_event_source = headers.get(header::ACCEPT).is_some_and(|accept| accept == read::MEDIA_TYPE);
    let has_token = token::presented(request.method(), request.uri(), headers).is_some();
    let mut response = if request.method() == Method::OPTIONS && origin.is_some() {
        preflight(headers)
    } else if !gateway.refusing.is_stopped() {
        as_problem(next.run(request).await).await
    } else {
        ([(header::CONNECTION, "close")], Problem::unavailable("this server is not accepting requests"))
            .into_response()
    };
    if is_event_source && response.status() == StatusCode::SERVICE_UNAVAILABLE {
        response = read::retry_later();
    }
    if has_token && response.status() == StatusCode::UNAUTHORIZED {
        // A browser would ask its user for a password if Basic were offered.
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("etag, location, retry-after"),
        );
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    response
}

/// Whether an origin is listed, or is the gateway itself, which WebSocket libraries send.
fn is_allowed(gateway: &Gateway, origin: &HeaderValue, request: &Request) -> bool {
    let Some(origin) = origin.to_str().ok().and_then(Origin::parse) else { return false };
    let settings = gateway.settings();
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host =
        host.or_else(|| request.uri().authority().map(http::uri::Authority::as_str)).unwrap_or_default();
    let is_own = |scheme: &str| Origin::parse(&format!("{scheme}://{host}")).is_some_and(|own| own == origin);
    settings.options.allowed_origins.contains(&origin)
        || is_own("https")
        || (settings.options.tls.is_none() && is_own("http"))
}

fn preflight(request: &HeaderMap) -> Response {
    let allowed = [
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, PUT, DELETE"),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    let mut response = (StatusCode::NO_CONTENT, allowed).into_response();
    if let Some(headers) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_HEADERS, headers.clone());
    }
    response
}

/// Gives the errors of axum's router and extractors the form of all others.
async fn as_problem(response: Response) -> Response {
    let status = response.status();
    if status.as_u16() < 400
        || response.headers().get(header::CONTENT_TYPE).is_some_and(|found| found == problem::MEDIA_TYPE)
    {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), 4096).await.unwrap_or_default();
    let detail = match String::from_utf8_lossy(&text) {
        text if text.is_empty() => "there is no such route or method; GET /v1/openapi.json lists them".into(),
        text => text,
    };
    Problem::new(status, detail).into_response()
}
