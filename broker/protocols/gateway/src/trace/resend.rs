//! Sends a stored event to one sink again, by returning it to that trigger's consumer. A trigger skips a returned
//! event like any other, so a resend and a redrive first check that it would not.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use http::{HeaderMap, StatusCode};
use levee_events::Event;
use levee_events::codec::stored::{self, ANNOTATIONS, HOPS};
use levee_events::json::convert;
use levee_events::resource::Trigger;
use levee_protocol::api::consumer_policy::TRIGGER_PREFIX;
use levee_protocol::api::{MessageSelector, call};
use levee_protocol::ids::Seq;
use levee_stream_handle::redrive::DeadLetter;
use serde::Serialize;
use utoipa::ToSchema;

use super::search::Search;
use super::{Position, report, stream_of};
use crate::access::{Caller, Client};
use crate::catalog::{self, Entry};
use crate::gateway::Gateway;
use crate::manage::{read_spec, triggers};
use crate::problem::Problem;
use crate::programs::Failure;
use crate::read::messages::reserve_page;
use crate::trigger::consumer;

#[derive(Serialize, ToSchema)]
pub(crate) struct Resent {
    /// Whether the trigger had not finished the event, so that nothing has changed.
    duplicate: bool,
}

/// Send an event to this trigger's sink again, with new retries. The body is the `position` of its trace.
#[utoipa::path(post, path = "/v1/buses/{bus}/triggers/{name}/resend", tag = "triggers", operation_id = "resend_event",
    request_body = Position, params(("bus" = String, Path), ("name" = String, Path)), responses(
    (status = 202, description = "The trigger has the event", body = Resent),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn post(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<Resent>), Problem> {
    let position: Position = convert(&read_spec(&gateway, &client, &headers, body).await?)?;
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    triggers::require(&client, node, &name)?;
    let trigger = node.triggers.get(&name).ok_or_else(|| Problem::not_found("trigger", &name))?;
    let _permit = reserve_page(&gateway, &client).await?;
    let search = Search { gateway: &gateway, client: &client, bus: &node.bus.value };
    let Some((event, subject)) = search.event_at(position).await? else {
        return Err(Problem::new(StatusCode::NOT_FOUND, "the bus has no event at this position"));
    };
    let is_match = report::matches(&search, trigger, &event, &subject).await;
    if let Some(reason) = skip_reason(&search, trigger, is_match, &event, &subject).await? {
        return Err(Problem::new(StatusCode::CONFLICT, reason));
    }
    let (stream, consumer) = (stream_of(search.bus, position.partition), consumer::name(search.bus, &name));
    let own = gateway.settings().access.own_client(client.account());
    let returned = own.streams.call(&call::consumer_return(&stream, &consumer, position.original())).await?;
    Ok((StatusCode::ACCEPTED, Json(Resent { duplicate: returned.duplicate })))
}

/// Why its trigger would skip the event of this dead letter. `None` also if the message is no dead letter of a trigger that exists.
pub(crate) async fn check_letter(
    gateway: &Arc<Gateway>,
    client: &Client,
    stream: &str,
    seq: u64,
) -> Result<Option<&'static str>, Problem> {
    let Some(message) = client.streams.get(stream, MessageSelector::Seq(Seq(seq))).await? else {
        return Ok(None);
    };
    let catalog = catalog::current(gateway).await?;
    let find = || {
        let letter = DeadLetter::parse(&message.header).ok()?;
        let (bus, name) = letter.trigger()?.strip_prefix(TRIGGER_PREFIX)?.split_once(':')?;
        let node = catalog.find_bus(client.account(), bus)?;
        let event = stored::decode(&message.header, &message.payload)?;
        Some((node, node.triggers.get(name)?, event, letter.subject_text()))
    };
    let Some((node, trigger, mut event, subject)) = find() else { return Ok(None) };
    let search = Search { gateway, client, bus: &node.bus.value };
    // The original may have had attributes with the names of those that a dead letter adds.
    let is_match = report::matches(&search, trigger, &event, &subject).await;
    ANNOTATIONS.into_iter().filter(|name| *name != HOPS).for_each(|name| event.remove(name));
    let is_match = is_match || report::matches(&search, trigger, &event, &subject).await;
    skip_reason(&search, trigger, is_match, &event, &subject).await
}

async fn skip_reason(
    search: &Search<'_>,
    trigger: &Arc<Entry<Trigger>>,
    is_match: bool,
    event: &Event,
    subject: &str,
) -> Result<Option<&'static str>, Problem> {
    if !is_match {
        return Ok(Some("the trigger's filters do not match the event"));
    }
    // A suspended trigger keeps the event.
    let author = search.gateway.settings().access.author(search.client.account(), trigger).await.ok();
    let client = author.as_ref().and_then(|author| author.client.as_ref());
    if client.is_some_and(|client| client.is_denied(subject.as_bytes())) {
        return Ok(Some("the trigger's author may not read the event"));
    }
    let Some(transform) = &trigger.program else { return Ok(None) };
    match transform.apply(event).await {
        Ok(None) => Ok(Some("the trigger's transform drops the event")),
        // An event on which it fails becomes a dead letter again.
        Ok(Some(_)) | Err(Failure::Program(_)) => Ok(None),
        Err(failure @ Failure::Unavailable(_)) => Err(failure.of_event("the trigger's transform")),
    }
}
