//! Requests that the pages send to the broker's own APIs. They are made as the user, so its account and permissions
//! apply as they do to any NATS client.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use http::{Method, StatusCode, header};
use levee_auth::users::Identity;
use levee_gateway::Problem;
use levee_gateway::over_nats::Management;
use levee_protocol::api::call::SUBJECT_START;
use levee_protocol::api::endpoints::{Caller, Endpoint};
use levee_router::local_client::RequestError;
use levee_stream_handle::{Error, Message};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::access::Actor;
use crate::console::{Console, forbidden, no_response};
use crate::input;

const BODY_BYTES_MAX: usize = 256 << 10;

/// The endpoints that change nothing. None returns messages, because those are checked against subscribe permissions.
const READS: &[Endpoint] = &[
    Endpoint::AccountInfo,
    Endpoint::StreamInfo,
    Endpoint::StreamNames,
    Endpoint::StreamList,
    Endpoint::ConsumerInfo,
    Endpoint::ConsumerLanes,
    Endpoint::StreamAudit,
    Endpoint::ConsumerNames,
    Endpoint::ConsumerList,
    Endpoint::SiteStatus,
    Endpoint::SiteInfo,
    Endpoint::RebalanceStatus,
    Endpoint::TierStatus,
];

/// The endpoints that `read_write` adds.
const WRITES: &[Endpoint] = &[
    Endpoint::StreamCreate,
    Endpoint::StreamUpdate,
    Endpoint::StreamDelete,
    Endpoint::StreamPurge,
    Endpoint::StreamStepDown,
    Endpoint::MessageDelete,
    Endpoint::ConsumerCreate,
    Endpoint::ConsumerDelete,
    Endpoint::ConsumerPause,
    Endpoint::ConsumerReset,
    Endpoint::ServerEvacuate,
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ApiCall {
    endpoint: String,
    #[serde(default)]
    body: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Connection {
    server_id: String,
    cid: u64,
}

pub(crate) async fn jetstream(
    State(console): State<Arc<Console>>,
    actor: Actor,
    body: Body,
) -> Result<Json<Value>, Problem> {
    let call: ApiCall = input::json(body, BODY_BYTES_MAX).await?;
    let subject = format!("{SUBJECT_START}{}", call.endpoint);
    let request = Endpoint::parse(&subject, None)
        .filter(|request| READS.contains(&request.endpoint) || WRITES.contains(&request.endpoint))
        .ok_or_else(|| forbidden("the console does not use this endpoint"))?;
    let endpoint = request.endpoint;
    let is_write = WRITES.contains(&endpoint);
    if is_write {
        console.require_read_write()?;
    }
    let is_for_cluster = endpoint.caller() == Caller::System;
    let client = if is_for_cluster { &actor.own } else { &actor.client };
    // JetStream may ignore such a request.
    if !console.policy().accounts.may_request(
        client.account(),
        client.identity.permissions.is_none(),
        &request,
    ) {
        return Err(needs_system_account());
    }
    client.require(&subject)?;
    if is_write && !is_for_cluster {
        actor.log(format_args!("publish {subject:?}"));
    }
    let client = if is_write { actor.audited(client) } else { Arc::clone(client) };
    let response = client.api(&call.endpoint, &call.body).await;
    if is_write {
        console.inventories.invalidate();
    }
    response.map(Json)
}

/// Reads any of the gateway's resources, writes a trigger or resends an event. The response is the gateway's, with its ETag.
pub(crate) async fn gateway(
    State(console): State<Arc<Console>>,
    actor: Actor,
    request: Request,
) -> Result<Response, Problem> {
    if console.config().frontend::<levee_gateway::GatewayBlock>().is_none() {
        return Err(Problem::new(StatusCode::NOT_FOUND, "this server has no event gateway"));
    }
    let management =
        console.monitor.sessions.router().find_services::<Management>().ok_or_else(not_running)?;
    let (head, body) = request.into_parts();
    let path = head.uri.path().strip_prefix("/gateway").unwrap_or_default();
    let is_trigger = matches!(path.split('/').collect::<Vec<_>>()[..], ["", "v1", "buses", _, "triggers", _]);
    let is_write = [Method::PUT, Method::DELETE].contains(&head.method);
    if is_write && !is_trigger {
        return Err(forbidden("of the gateway's resources, the console changes only triggers"));
    }
    if !head.method.is_safe() {
        actor.log(format_args!("gateway \"{} {}\"", head.method, path.escape_debug()));
    }
    let path = head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut forwarded = http::Request::builder().method(head.method).uri(path);
    for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
        if let Some(tags) = head.headers.get(&name) {
            forwarded = forwarded.header(name, tags);
        }
    }
    let body = Body::from(input::bytes(body, BODY_BYTES_MAX).await?);
    let client = if is_write { actor.audited(&actor.client) } else { actor.client };
    management.send(&client, forwarded.body(body).map_err(Problem::bad_request)?).await
}

pub(crate) async fn disconnect(
    State(console): State<Arc<Console>>,
    Actor { own: mut client, .. }: Actor,
    body: Body,
) -> Result<StatusCode, Problem> {
    let Connection { server_id, cid } = input::json(body, BODY_BYTES_MAX).await?;
    let (policy, monitor) = (console.policy(), &console.monitor);
    if !policy.may_disconnect(&client) {
        return Err(needs_system_account());
    }
    let peers = &monitor.peers;
    if server_id != monitor.id && !peers.peers().iter().any(|peer| peers.server_id(peer.node) == server_id) {
        return Err(Problem::not_found("server", &server_id));
    }
    if !policy.is_system(client.account()) {
        client = policy.connect(Identity::unrestricted(policy.accounts.system().clone(), ""));
    }
    let (subject, payload) = (format!("$SYS.REQ.SERVER.{server_id}.KICK"), json!({ "cid": cid }).to_string());
    let kick = Message { subject: subject.into(), payload: payload.into(), ..Message::default() };
    let response: Value = match client.streams.request(kick).await {
        Ok(response) => serde_json::from_slice(&response.payload).map_err(Problem::unavailable)?,
        Err(Error::Request(RequestError::NoResponders)) => return Err(not_running()),
        Err(Error::Timeout) => return Err(no_response()),
        Err(error) => return Err(error.into()),
    };
    match &response["error"] {
        Value::Null => Ok(StatusCode::NO_CONTENT),
        error => {
            // Apart from a server that is too busy, the only cause is a client that is gone.
            let status =
                if error["code"] == 429 { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::NOT_FOUND };
            Err(Problem::new(status, error["description"].as_str().unwrap_or_default()))
        }
    }
}

fn not_running() -> Problem {
    Problem::unavailable("the server is starting or stopping")
}

fn needs_system_account() -> Problem {
    forbidden("this needs a user of the system account")
}
