//! The management routes for NATS clients, so that `levee apply` needs one connection and one set of credentials. The web
//! console calls the same routes directly.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use futures::future::{BoxFuture, FutureExt as _};
use http::{Method, StatusCode};
use levee_auth::users::Identity;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, StreamName};
use levee_router::{ClientInfo, Inbound, Resolved, Services, Sink};
use levee_runtime::tasks;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower_service::Service as _;

use super::triggers;
use crate::access::{Caller, Client};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::trace::resend;

/// The subject of requests. Only a server with a gateway responds, and only to its own clients.
pub const SUBJECT: &str = "$LEVEE.API.GATEWAY";
/// A `GET` of this path with a trigger as its body asks whether the user may use the trigger's sinks and `auth`. It changes
/// nothing, and assumes that buses exist. The response is `null`, or the `pointer` and `detail` of the refusal.
pub const CHECK_SINKS: &str = "/v1/sinks/check";
/// A `GET` of this path with the `stream` and `seq` of a dead letter as its body asks whether its trigger would still deliver the
/// event. The response is `null`, or the reason why it would not.
pub const CHECK_LETTER: &str = "/v1/letters/check";
/// The path that says whether the `attempts` of the `bus` in the body were written apart from its other settings.
pub const SEPARATE_ATTEMPTS: &str = "/v1/attempts/check";

/// A request to a route that manages resources.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// `GET`, `PUT` or `DELETE`, or `POST` to send an event again.
    pub method: String,
    /// The path, with its query.
    pub path: String,
    /// The resource to write.
    #[serde(default)]
    pub body: Value,
}

/// The route's response.
#[derive(Debug, Deserialize, Serialize)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The JSON body, or `null`.
    pub body: Value,
}

pub(crate) fn register(gateway: &Arc<Gateway>, routes: Router) {
    let bridge = Arc::new(Bridge { gateway: Arc::clone(gateway), routes });
    gateway.sessions.router().register_services(None, SUBJECT.as_bytes(), Arc::new(Management(bridge)));
}

/// The routes that manage resources, for callers inside the server. The router has it once the gateway has started.
pub struct Management(Arc<Bridge>);

impl Management {
    /// Reads a resource, or a list of them, with the permissions that a NATS client would need.
    pub async fn get(&self, client: &Arc<Client>, path: &str) -> Result<Value, Problem> {
        client.require(SUBJECT)?;
        let Response { status, body } =
            self.0.call(client, Method::GET.as_str(), path, Body::empty()).await?;
        match StatusCode::from_u16(status).map_err(Problem::unavailable)? {
            status if status.is_success() => Ok(body),
            status => Err(Problem::new(status, body["detail"].as_str().unwrap_or_default())),
        }
    }

    /// Sends any request, with its preconditions, and returns the route's response. It needs the permissions of [`Self::get`].
    pub async fn send(
        &self,
        client: &Arc<Client>,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Problem> {
        client.require(SUBJECT)?;
        self.0.route(client, request).await
    }

    /// See [`CHECK_LETTER`]. It needs only the permission to read the dead letter.
    pub async fn check_letter(
        &self,
        client: &Client,
        stream: &str,
        seq: u64,
    ) -> Result<Option<&'static str>, Problem> {
        resend::check_letter(&self.0.gateway, client, stream, seq).await
    }
}

impl Services for Management {
    fn resolve(&self, _: &AccountName, subject: &[u8]) -> Resolved {
        if subject != SUBJECT.as_bytes() {
            return Resolved::default();
        }
        Resolved { sinks: vec![Arc::clone(&self.0) as Arc<dyn Sink>], responders: true }
    }
}

#[derive(Clone)]
struct Bridge {
    gateway: Arc<Gateway>,
    routes: Router,
}

impl Sink for Bridge {
    /// The client's socket is not read until its requests are answered, which bounds them.
    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // The server's own publishes have subjects that a client chose without a permission check.
        if !from.may_request() {
            return None;
        }
        // Only the session knows the JWT that a trigger's author is checked by. A request through an import has the
        // importer's connection, and another account.
        let session = self.gateway.sessions.identity(from.cid);
        let session = session.filter(|own| (&own.account, &own.user) == (&from.account, &from.user));
        let identity = Identity {
            permissions: from.permissions.clone(),
            issued: session.and_then(|own| own.issued.clone()),
            ..Identity::unrestricted(from.account.clone(), from.user.clone())
        };
        let (bridge, from) = (self.clone(), Arc::clone(from));
        let task = tasks::spawn("gateway request", async move {
            let client = Client::for_sender(&bridge.gateway.sessions, identity, &from);
            for item in batch.items.iter().filter(|item| !batch.reply(item).is_empty()) {
                let response = bridge.respond(&client, batch.payload(item)).await;
                let response = response
                    .unwrap_or_else(|problem| Response { status: problem.status, body: json!(problem) });
                let mut out = bridge.gateway.sessions.router().batch();
                out.answer(client.account(), batch.reply(item), json!(response).to_string().as_bytes());
            }
        });
        Some(task.map(drop).boxed())
    }
}

impl Bridge {
    async fn respond(&self, client: &Arc<Client>, request: &[u8]) -> Result<Response, Problem> {
        let Request { method, path, body } = serde_json::from_slice(request).map_err(Problem::bad_request)?;
        if method == Method::GET.as_str() && path == CHECK_SINKS {
            let trigger = triggers::parse(&body)?;
            let refusal = triggers::check_sinks(&self.gateway, client, &trigger, &|_| true).await.err();
            return Ok(Response { status: StatusCode::OK.as_u16(), body: json!(refusal) });
        }
        if method == Method::GET.as_str() && path == CHECK_LETTER {
            let letter = body["stream"].as_str().zip(body["seq"].as_u64());
            let (stream, seq) = letter.ok_or_else(|| Problem::bad_request("expected a stream and a seq"))?;
            let stream = StreamName::parse(stream).map_err(Problem::bad_request)?;
            let reason = resend::check_letter(&self.gateway, client, stream.as_str(), seq).await?;
            return Ok(Response { status: StatusCode::OK.as_u16(), body: json!(reason) });
        }
        if method == Method::GET.as_str() && path == SEPARATE_ATTEMPTS {
            let catalog = crate::catalog::current(&self.gateway).await?;
            let node = catalog.bus(client.account(), body["bus"].as_str().unwrap_or_default())?;
            super::buses::require(client, Endpoint::StreamInfo, node)?;
            let body = json!(node.bus.document.has_separate_attempts);
            return Ok(Response { status: StatusCode::OK.as_u16(), body });
        }
        self.call(client, &method, &path, Body::from(body.to_string())).await
    }

    async fn call(
        &self,
        client: &Arc<Client>,
        method: &str,
        path: &str,
        body: Body,
    ) -> Result<Response, Problem> {
        let request = http::Request::builder().method(method).uri(path).body(body);
        let response = self.route(client, request.map_err(Problem::bad_request)?).await?;
        let status = response.status().as_u16();
        let body =
            axum::body::to_bytes(response.into_body(), usize::MAX).await.map_err(Problem::unavailable)?;
        Ok(Response { status, body: serde_json::from_slice(&body).unwrap_or_default() })
    }

    async fn route(
        &self,
        client: &Arc<Client>,
        mut request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Problem> {
        let segments: Vec<&str> = request.uri().path().split('/').collect();
        let is_resend = matches!(segments[..], ["", "v1", "buses", _, "triggers", _, "resend"]);
        let is_management = matches!(
            segments[..],
            ["", "v1", "buses" | "hooks"]
                | ["", "v1", "buses" | "hooks", _]
                | ["", "v1", "buses", _, "triggers" | "types" | "schedules" | "trace", ..]
        );
        if !is_management || (request.method() == Method::POST && !is_resend) {
            return Err(Problem::new(
                StatusCode::NOT_FOUND,
                "only the routes that manage resources are served over NATS",
            ));
        }
        request.extensions_mut().insert(Caller(Arc::clone(client)));
        let Ok(response) = self.routes.clone().call(request).await;
        Ok(response)
    }
}
