//! The routes that store events and raw messages. They respond after the commit.

pub(crate) mod admit;
pub(crate) mod handshake;
pub(crate) mod hook;
pub(crate) mod mqtt;
pub(crate) mod rules;
pub(crate) mod seal;
pub(crate) mod store;

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use levee_events::codec::{self, Decoded, binary};
use levee_events::event::CONTENT_TYPE;
use levee_events::{Event, Invalid};
use levee_meta::resources;
use levee_protocol::ids::AccountName;
use levee_protocol::subject::is_valid_literal;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_runtime::nuid;
use levee_stream_handle::Message;
use serde::Serialize;
use utoipa::ToSchema;

use self::store::{Carried, Stored};
use crate::access::{Caller, Client};
use crate::catalog::{self, BusNode};
use crate::gateway::Gateway;
use crate::problem::Problem;

/// The limit on the body of a batch, unless `max_payload` is larger.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// The outcomes of a batch, in its order.
#[derive(Serialize, ToSchema)]
struct StoredBatch {
    events: Vec<Stored>,
}

/// Store an event or a batch.
///
/// The mode follows from `Content-Type`: batch, structured, or else binary with `ce-` headers. An event with the source and
/// id of an earlier one is stored once. A batch is answered with `{"events": [...]}`.
#[utoipa::path(
    post, path = "/v1/buses/{bus}", tag = "events", operation_id = "publish_events",
    params(
        ("bus" = String, Path),
        ("Idempotency-Key" = Option<String>, Header, description = "The id of a request that `wrap_raw` wraps"),
        ("Nats-Expected-Last-Sequence" = Option<u64>, Header, description = "Store only if this is the stream's last sequence"),
    ),
    request_body(content(
        (Object = "application/cloudevents+json"), (Vec<Object> = "application/cloudevents-batch+json"), ("*/*"),
    )),
    responses(
        (status = 202, description = "Committed", body = Stored),
        (status = "default", description = "Not stored; after 503 resending is safe", body = Problem, content_type = "application/problem+json"),
    )
)]
pub(crate) async fn to_bus(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(bus): Path<String>,
    request: Request,
) -> Result<Response, Problem> {
    let bus = catalog::bus(&gateway, client.account(), &bus).await?;
    let response = receive(&gateway, &client, &bus, request).await;
    response.inspect_err(|problem| bus.bus.value.metrics.count_refusal(problem.status))
}

async fn receive(
    gateway: &Gateway,
    client: &Client,
    bus: &Arc<BusNode>,
    request: Request,
) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let (headers, content_type) = (&head.headers, text(&head.headers, "content-type")?);
    let is_batch =
        content_type.is_some_and(|found| codec::media_type(found).eq_ignore_ascii_case(codec::BATCH));
    let limit = if is_batch { client.max_payload.max(BATCH_BYTES_MAX) } else { client.max_payload };
    let body =
        crate::body::read(&gateway.shares, client.account(), body, limit).await?.decoded(headers, limit)?;
    let carried = Carried::of_request(headers)?;
    let event = match decode(headers, &body.bytes)? {
        Decoded::One(event) => event,
        Decoded::Raw => wrap(bus, headers, &body.bytes)?,
        Decoded::Batch(events) => {
            let events = admit::publish(gateway, client, bus, events, &carried, true).await?;
            return Ok(accepted(events.first().and_then(Stored::location), &StoredBatch { events }));
        }
    };
    publish_one(gateway, client, bus, event, &carried).await
}

/// The events of an HTTP request or response.
pub(crate) fn decode(headers: &HeaderMap, body: &Bytes) -> Result<Decoded, Problem> {
    let pairs: Vec<(&[u8], &[u8])> =
        headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes())).collect();
    Ok(codec::decode(text(headers, "content-type")?, pairs.iter().copied(), body)?)
}

async fn publish_one(
    gateway: &Gateway,
    client: &Client,
    bus: &Arc<BusNode>,
    event: Event,
    carried: &Carried,
) -> Result<Response, Problem> {
    let stored = admit::publish(gateway, client, bus, vec![event], carried, false).await?.pop();
    Ok(accepted(stored.as_ref().and_then(Stored::location), &stored))
}

fn wrap(bus: &BusNode, headers: &HeaderMap, body: &Bytes) -> Result<Event, Problem> {
    let (kind, source) = bus.bus.value.rules.wrap_as().ok_or_else(|| {
        let detail = format_args!(
            "not a CloudEvent: it has no ce-specversion header, and its type is not {}",
            codec::STRUCTURED
        );
        Invalid::at("specversion", detail)
    })?;
    let id = text(headers, "idempotency-key")?.map_or_else(fresh_id, str::to_owned);
    let mut event = Event::new(&id, source, kind, body.clone())?;
    if let Some(content_type) = text(headers, "content-type")? {
        event.add(CONTENT_TYPE, content_type)?;
    }
    Ok(event)
}

/// Store a raw message in the stream that captures a subject.
#[utoipa::path(
    post, path = "/v1/subjects/{subject}", tag = "events", operation_id = "publish_message",
    params(
        ("subject" = String, Path),
        ("Idempotency-Key" = Option<String>, Header, description = "The message id, as is `Nats-Msg-Id`"),
        ("Nats-Expected-Last-Sequence" = Option<u64>, Header, description = "Store only if this is the stream's last sequence"),
    ),
    request_body(content(("*/*"))),
    responses(
        (status = 202, description = "Committed", body = Stored),
        (status = "default", description = "Not stored", body = Problem, content_type = "application/problem+json"),
    )
)]
pub(crate) async fn to_subject(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(subject): Path<String>,
    request: Request,
) -> Result<Response, Problem> {
    if !is_valid_literal(subject.as_bytes()) || subject.starts_with("$JS.") || subject.starts_with("$SYS.") {
        return Err(Problem::bad_request("expected a subject without wildcards, outside $JS and $SYS"));
    }
    client.require(&subject)?;
    let is_captured = || {
        gateway
            .jetstream
            .nodes
            .meta()
            .read(|meta| meta.stream_for_subject(client.account(), subject.as_bytes()).is_some())
    };
    if gateway.jetstream.server.directory().capturing(client.account(), subject.as_bytes()).is_none() {
        catalog::current(&gateway).await?;
        if !is_captured() {
            let standby = standby_capturing(&gateway, client.account(), &subject);
            return Err(
                standby.unwrap_or_else(|| Problem::not_found("stream that captures the subject", &subject))
            );
        }
    }
    let (head, body) = request.into_parts();
    let (headers, limit) = (&head.headers, client.max_payload);
    let body =
        crate::body::read(&gateway.shares, client.account(), body, limit).await?.decoded(headers, limit)?;
    let (mut header, carried) = (HeaderBuilder::new(), Carried::of_request(headers)?);
    if let Some(content_type) = text(headers, "content-type")? {
        header.push("Content-Type", content_type);
    }
    if let Some(id) = text(headers, "nats-msg-id")?.or(text(headers, "idempotency-key")?) {
        header.push(store::MESSAGE_ID, id);
    }
    carried.add_to(&mut header, true);
    let message =
        Message { subject: subject.into(), header: header.finish().into(), payload: body.bytes.clone() };
    store::check_size(&client, &message)?;
    client.throttle.try_take(1, message.payload.len() as u64)?;
    let stored = store::one(&client, message).await?;
    Ok(accepted(stored.location(), &stored))
}

/// The refusal for a subject that only a standby's origin captures.
pub(crate) fn standby_capturing(gateway: &Gateway, account: &AccountName, subject: &str) -> Option<Problem> {
    let (stream, site) =
        resources::standby_capturing(&gateway.jetstream.server, account, subject.as_bytes())?;
    let is_captured = gateway.jetstream.server.directory().capturing(account, subject.as_bytes()).is_some();
    (!is_captured).then(|| Problem::standby(&format!("the stream {stream}"), &site))
}

fn accepted(location: Option<HeaderValue>, body: &impl Serialize) -> Response {
    let mut response = (StatusCode::ACCEPTED, Json(body)).into_response();
    response.headers_mut().extend(location.map(|location| (header::LOCATION, location)));
    response
}

impl Stored {
    fn location(&self) -> Option<HeaderValue> {
        let stream = binary::encode_value(&self.stream).replace('?', "%3F").replace('#', "%23");
        (self.seq > 0).then(|| format!("/v1/streams/{stream}/messages/{}", self.seq).try_into().ok())?
    }
}

/// A header that must be ASCII if it is present.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, Problem> {
    let value = headers.get(name).map(HeaderValue::to_str).transpose();
    value
        .map(|value| value.filter(|value| !value.is_empty()))
        .map_err(|_| Problem::bad_request(format_args!("the header {name} is not ASCII")))
}

fn fresh_id() -> String {
    nuid::generate(22)
}
