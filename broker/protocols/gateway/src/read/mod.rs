//! The routes that read streams. They fetch as mirrors do, without a consumer, so a reader costs no log entry. They need the
//! permission that a NATS client would need to create one.

mod admission;
mod cursor;
mod id;
mod live;
pub(crate) mod messages;
pub(crate) mod page;
mod tail;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts as _, Path, Query, Request, State};
use axum::response::{IntoResponse, Response};
use http::header;
use levee_events::cesql::Expression;
use levee_events::resource::Start;
use levee_protocol::api::ApiError;
use levee_protocol::feed::Lineage;
use levee_protocol::history::Verdict;
use levee_protocol::subject::Filter;
use serde::Deserialize;

use self::admission::Admission;
use self::cursor::{Cursor, Selection};
use self::id::{EventId, Ids};
use self::live::Reader;
pub(crate) use self::live::{MEDIA_TYPE, retry_later};
use self::page::Source;
pub(crate) use self::tail::Tails;
use crate::access::{Caller, Client};
use crate::catalog::{self, BusNode};
use crate::gateway::Gateway;
use crate::problem::Problem;

/// The consumer name in the permission that reading needs.
pub(crate) const CONSUMER: &str = "http";
/// Longer than a deposed leader goes on serving.
const STALE_LEADER_MAX: Duration = Duration::from_secs(2);

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Options {
    /// `new` (the default), `all`, `last`, a sequence, an RFC 3339 time, or an id with a history to continue after.
    /// `Last-Event-ID` takes precedence.
    from: Option<String>,
    /// Whether ids also name the stream's history, so that they hold after a promotion, a recovery or a restore.
    history: Option<bool>,
    /// Only messages whose subject matches this filter.
    subject: Option<String>,
    /// Only events for which this CESQL expression is true.
    cesql: Option<String>,
}

/// Follow a stream.
///
/// Server-Sent Events, whose id is the sequence and whose data is the event as JSON. It also upgrades to WebSocket, with the
/// subprotocol `cloudevents.json`.
#[utoipa::path(get, path = "/v1/streams/{stream}/events", tag = "read", operation_id = "follow_stream",
    params(("stream" = String, Path), Options, ("Last-Event-ID" = Option<String>, Header)), responses(
    (status = 200, description = "The events", body = String, content_type = "text/event-stream"),
    (status = 101, description = "One event per text message"),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn stream_events(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(stream): Path<String>,
    Query(options): Query<Options>,
    request: Request,
) -> Result<Response, Problem> {
    follow(gateway, client, stream, None, options, request).await
}

/// Follow a bus, as a stream is followed.
#[utoipa::path(get, path = "/v1/buses/{bus}/events", tag = "read", operation_id = "follow_bus",
    params(("bus" = String, Path), Options, ("Last-Event-ID" = Option<String>, Header)), responses(
    (status = 200, description = "The events", body = String, content_type = "text/event-stream"),
    (status = 101, description = "One event per text message"),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn bus_events(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(bus): Path<String>,
    Query(options): Query<Options>,
    request: Request,
) -> Result<Response, Problem> {
    let bus = catalog::bus(&gateway, client.account(), &bus).await?;
    follow(gateway, client, bus.bus.value.rules.stream.clone(), Some(bus), options, request).await
}

async fn follow(
    gateway: Arc<Gateway>,
    client: Arc<Client>,
    stream: String,
    bus: Option<Arc<BusNode>>,
    options: Options,
    request: Request,
) -> Result<Response, Problem> {
    let (mut head, settings) = (request.into_parts().0, gateway.settings());
    let of_bus = bus.as_ref().map(|node| node.bus.value.rules.template.filter());
    client.require_consumer(&stream, CONSUMER, options.subject.as_deref().or(of_bus.as_deref()))?;
    let subject = parameter("subject", options.subject.as_deref().map(Filter::parse).transpose())?;
    let of_bus = bus.as_ref().map(|node| node.bus.value.subjects_for(&client, CONSUMER).to_vec());
    let cesql = parameter("cesql", options.cesql.as_deref().map(Expression::parse).transpose())?;
    let from = options.from.as_deref().unwrap_or("new");
    let (start, after) = if from.contains(id::SEPARATOR) {
        (Start::New, Some(parameter("from", from.parse::<EventId>())?))
    } else {
        (parameter("from", Start::parse(from))?, None)
    };
    let last_id = head.headers.get("last-event-id").map(|id| id.to_str().unwrap_or_default().parse());
    let last_id: Option<EventId> = parameter("Last-Event-ID", last_id.transpose())?.or(after);
    let names_history =
        options.history == Some(true) || last_id.as_ref().is_some_and(|id| id.history.is_some());
    let ids = if names_history { Ids::Positions } else { Ids::Sequences };
    let admission = Admission::take(&gateway, &client, &head.extensions, &stream)?;

    let source = source(&gateway, &client, stream).await?;
    let lineage = if names_history { source.lineage().await? } else { None };
    let (next, reset_from) = match last_id {
        Some(id) => resume(&source, id, lineage.as_ref()).await?,
        None => (source.resolve(start).await?, None),
    };
    let stops = [gateway.closing.clone(), settings.revoked.clone()];
    let user = Arc::clone(&client);
    let revoked = Box::pin(async move { settings.access.revoked(&user).await });
    let selection = Selection { client, bus, of_bus, subject, cesql };
    let cursor = Cursor::new(Arc::clone(&gateway), source, selection, next, lineage);
    let reader = Reader::new(cursor, reset_from, ids, stops, revoked, admission);
    if !head.headers.contains_key(header::UPGRADE)
        || head.headers.get(header::UPGRADE).is_some_and(|to| to == "h2c")
    {
        return Ok(reader.into_event_stream());
    }
    Ok(match WebSocketUpgrade::from_request_parts(&mut head, &()).await {
        Ok(upgrade) => reader.into_websocket(upgrade),
        Err(rejection) => rejection.into_response(),
    })
}

/// The sequence at which a reader continues, and the one that it expects if that is another.
async fn resume(
    source: &Source,
    id: EventId,
    lineage: Option<&Lineage>,
) -> Result<(u64, Option<u64>), Problem> {
    let (EventId { seq, history }, expected) = (id, |seq: u64| Some(seq.saturating_add(1)));
    let located = lineage.zip(history).map(|(lineage, history)| lineage.locate(&history.at(seq)));
    match located.unwrap_or(Verdict::Valid) {
        Verdict::Valid if !is_beyond_end(source, seq).await? => Ok((seq + 1, None)),
        Verdict::GoBack { seq: shared, .. } => Ok((shared.saturating_add(1), expected(seq))),
        Verdict::Valid | Verdict::Unrelated => Ok((source.resolve(Start::All).await?, expected(seq))),
    }
}

/// Whether a reader's last sequence is of an earlier stream with this name. It is all that an id without a history tells.
async fn is_beyond_end(source: &Source, id: u64) -> Result<bool, Problem> {
    if id < source.resolve(Start::New).await? {
        return Ok(false);
    }
    tokio::time::sleep(STALE_LEADER_MAX).await;
    Ok(id >= source.resolve(Start::New).await?)
}

/// A stream that exists. One that this server does not know may just have been created through another.
async fn source(gateway: &Arc<Gateway>, client: &Client, stream: String) -> Result<Source, Problem> {
    let source =
        Source { jetstream: Arc::clone(&gateway.jetstream), account: client.account().clone(), stream };
    if !source.exists() {
        catalog::current(gateway).await?;
    }
    if source.exists() {
        Ok(source)
    } else if gateway
        .jetstream
        .nodes
        .meta()
        .read(|meta| meta.partitioned(&source.account, &source.stream).is_some())
    {
        Err(ApiError::needs_one_sequence("a reader over HTTP", &source.stream).into())
    } else {
        Err(Problem::not_found("stream", &source.stream))
    }
}

fn parameter<T>(name: &str, parsed: Result<T, impl std::fmt::Display>) -> Result<T, Problem> {
    parsed.map_err(|error| Problem::bad_request(format_args!("{name}: {error}")))
}
