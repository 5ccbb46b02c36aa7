//! The routes, and what applies to all of them: the mode, the refusal of cross-site requests, and security headers.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{any, get, post};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use levee_config::levee::ConsoleMode;
use levee_gateway::Problem;

use crate::access::login;
use crate::console::{Console, forbidden};
use crate::content::{keys, messages, objects, publish, redrive, watch};
use crate::reports::{
    accounts, backup, clients, clusters, consumers, history, kafka, kafka_group, leaves, overview, settings,
    streams, subscriptions, transactions, users, workers,
};
use crate::{assets, bridge, filter};

/// A page of another origin can send this header only after a CORS preflight, which the console never grants.
const CONSOLE_HEADER: &str = "levee-console";

/// The only routes that `read_only` serves with a method other than GET. `/jetstream` has its own list of endpoints.
const READ_ONLY_PATHS: [&str; 3] = ["/session", "/filter", "/jetstream"];

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
];

pub(crate) fn router(console: Arc<Console>) -> Router {
    let api = Router::new()
        .route("/session", get(login::show).post(login::begin).delete(login::end))
        .route("/overview", get(overview::get))
        .route("/streams", get(streams::list))
        .route("/stream", get(streams::get))
        .route("/consumers", get(consumers::list))
        .route("/workers", get(workers::list))
        .route("/settings", get(settings::get))
        .route("/clients", get(clients::list))
        .route("/subscriptions", get(subscriptions::list))
        .route("/kafka/topics", get(kafka::topics))
        .route("/kafka/topic", get(kafka::topic))
        .route("/kafka/partitions", get(kafka::partitions))
        .route("/kafka/groups", get(kafka::groups))
        .route("/kafka/group", get(kafka_group::get))
        .route("/kafka/reset", post(kafka_group::reset))
        .route("/transactions", get(transactions::list))
        .route("/leaves", get(leaves::list))
        .route("/clusters", get(clusters::list))
        .route("/accounts", get(accounts::list))
        .route("/users", get(users::list))
        .route("/backup", get(backup::get))
        .route("/history/servers", get(history::servers))
        .route("/history/stream", get(history::stream))
        .route("/watch", get(watch::poll).post(watch::begin).delete(watch::end))
        .route("/messages", get(messages::list))
        .route("/message", get(messages::get))
        .route("/publish", post(publish::post))
        .route("/keys", get(keys::list))
        .route("/objects", get(objects::list))
        .route("/object", get(objects::get).put(objects::put).delete(objects::delete))
        .route("/redrive", post(redrive::post))
        .route("/filter", post(filter::post))
        .route("/jetstream", post(bridge::jetstream))
        .route("/disconnect", post(bridge::disconnect))
        .route(
            "/gateway/{*path}",
            get(bridge::gateway).put(bridge::gateway).post(bridge::gateway).delete(bridge::gateway),
        )
        .route("/{*unknown}", any(async || Problem::new(StatusCode::NOT_FOUND, "there is no such route")))
        .route_layer(middleware::from_fn_with_state(Arc::clone(&console), guard_api));
    assets::router()
        // Relative, because a base path or a proxy may have put a prefix before it.
        .route("/console", get(async || Redirect::temporary("console/")))
        .nest("/console/api", api)
        .route_layer(middleware::from_fn_with_state(Arc::clone(&console), surround))
        .with_state(console)
}

async fn surround(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    if console.mode() == ConsoleMode::Off {
        return StatusCode::NOT_FOUND.into_response();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn guard_api(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let mut response = admit(&console, request, next).await.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // With a Basic challenge, the browser would show a password dialog of its own.
    if headers.contains_key(header::WWW_AUTHENTICATE) {
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Levee-Session"));
    }
    response
}

async fn admit(console: &Console, request: Request, next: Next) -> Result<Response, Problem> {
    refuse_cross_site(request.headers())?;
    let is_write = ![Method::GET, Method::HEAD].contains(request.method())
        && !READ_ONLY_PATHS.contains(&request.uri().path());
    if is_write {
        console.require_read_write()?;
    }
    let _permit = console.requests.try_acquire().map_err(|_| {
        Problem::new(StatusCode::TOO_MANY_REQUESTS, "the console has too many requests in progress")
    })?;
    let response = next.run(request).await;
    if is_write && response.status().is_success() {
        console.inventories.invalidate();
    }
    Ok(response)
}

fn refuse_cross_site(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none") {
        return Err(forbidden("the console serves no requests from pages of another origin"));
    }
    if !headers.contains_key(CONSOLE_HEADER) {
        return Err(forbidden("a request to the console needs the header Levee-Console: 1"));
    }
    Ok(())
}
