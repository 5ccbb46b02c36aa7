//! `/session`: logging in and out, and what the viewer may do.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use http::{HeaderMap, StatusCode};
use levee_config::LEVEE_VERSION;
use levee_gateway::Problem;
use levee_protocol::api::options::{Definition, Scope, Values};
use levee_runtime::clock;
use serde::Deserialize;
use serde_json::{Value, json};

use super::policy::Login;
use super::{SESSION_HEADER, Viewer, peer, unauthorized};
use crate::console::Console;
use crate::input;

/// Enough for a JWT with long permission lists.
const BODY_BYTES_MAX: usize = 64 << 10;
const LOGGED_NAME_CHARS_MAX: usize = 128;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Form {
    user: String,
    password: String,
    token: String,
}

pub(crate) async fn show(State(console): State<Arc<Console>>, viewer: Viewer) -> Json<Value> {
    Json(document(&console, &viewer))
}

pub(crate) async fn begin(
    State(console): State<Arc<Console>>,
    request: Request,
) -> Result<Json<Value>, Problem> {
    let (head, body) = request.into_parts();
    let Form { user, password, token } = input::json(body, BODY_BYTES_MAX).await?;
    let logged_name: String = user.chars().take(LOGGED_NAME_CHARS_MAX).collect();
    let login = match (user.is_empty(), password.is_empty(), token.is_empty()) {
        (false, false, true) => Login::Password { user, password },
        (true, true, false) => Login::Token(token),
        _ => return Err(Problem::bad_request("a login has a user and a password, or a token")),
    };
    let (policy, address) = (console.policy(), peer(&head));
    if !policy.has_logins() {
        return Err(unauthorized(policy.notice(None).unwrap_or("this server has no users")));
    }
    console.attempts.count(address, clock::monotonic()).map_err(|wait| {
        let mut problem =
            Problem::new(StatusCode::TOO_MANY_REQUESTS, "too many failed logins from this address");
        problem.retry_after = Some(wait);
        problem
    })?;
    let identity = policy.authenticate(&login, address, None).await?.map_err(|rejection| {
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        tracing::warn!("{address} - web console - authentication error - User {logged_name:?}: {rejection}");
        unauthorized("the credentials are wrong")
    })?;
    console.attempts.refund(address);
    let client = policy.connect(identity);
    let token = console.sessions.begin(login, address, &policy, Arc::clone(&client));
    let mut session = document(&console, &Viewer::LoggedIn(client));
    session["token"] = token.into();
    Ok(Json(session))
}

pub(crate) async fn end(State(console): State<Arc<Console>>, headers: HeaderMap) -> StatusCode {
    if let Some(token) = headers.get(SESSION_HEADER) {
        console.sessions.end(token.as_bytes());
    }
    StatusCode::NO_CONTENT
}

fn document(console: &Console, viewer: &Viewer) -> Value {
    let (policy, monitor, client) = (console.policy(), &console.monitor, viewer.client());
    let (access, notice) = match viewer {
        Viewer::Anonymous(not_local) => ("anonymous", policy.notice(*not_local)),
        Viewer::Local(_) => ("local", None),
        Viewer::LoggedIn(_) => ("user", None),
    };
    let gateway = client.and_then(|_| policy.config.frontend::<levee_gateway::GatewayBlock>());
    json!({
        "mode": policy.config.levee.console,
        "access": access,
        "user": client.and_then(|client| policy.user_name(client)),
        "account": client.map(|client| client.account()),
        "system_account": client.map(|client| client.account()).filter(|account| policy.is_system(account)),
        "granted_accounts": client.map(|client| policy.granted_accounts(client)).unwrap_or_default(),
        "operator": client.is_some_and(|client| policy.is_operator(client)),
        "may_disconnect": client.is_some_and(|client| policy.may_disconnect(client)),
        "login": policy.has_logins(),
        "notice": notice,
        "server": monitor.name,
        "cluster": console.cluster_name(),
        "version": LEVEE_VERSION,
        "default_replicas": default_replicas(console),
        "options": { "stream": options(Scope::Stream), "consumer": options(Scope::Consumer) },
        "client_port": monitor.addresses.client.port,
        "gateway": gateway.map(|gateway| json!({ "port": gateway.listen.port, "tls": gateway.tls.is_some() })),
    })
}

/// The options that the forms offer.
fn options(scope: Scope) -> Vec<Value> {
    let describe = |option: &Definition| {
        let choices = if let Values::OneOf(words) = option.values { Some(words) } else { None };
        json!({
            "key": option.key,
            "label": option.label,
            "values": option.values.describe(),
            "choices": choices,
            "meaning": option.meaning,
            "protects_data": option.protects_data,
        })
    };
    scope.options().iter().map(describe).collect()
}

/// The replicas that the pages propose for a new stream.
fn default_replicas(console: &Console) -> i32 {
    let monitor = &console.monitor;
    let servers = match &monitor.jetstream {
        Some(jetstream) => jetstream.nodes.meta().read(|meta| meta.nodes().count()),
        None => monitor.peers.peers().len(),
    };
    levee_protocol::api::replicas::default_count(servers)
}
