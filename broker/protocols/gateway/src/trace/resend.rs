//! Sends a stored event to one sink again, by returning it to that trigger's consumer.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use http::{HeaderMap, StatusCode};
use levee_events::json::convert;
use levee_protocol::api::call;
use serde::Serialize;
use utoipa::ToSchema;

use super::search::Search;
use super::{Position, report, stream_of};
use crate::access::Caller;
use crate::catalog;
use crate::gateway::Gateway;
use crate::manage::{level, read_spec, triggers};
use crate::problem::Problem;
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
    level::require_here(&gateway, "sending an event again")?;
    let _permit = reserve_page(&gateway, &client).await?;
    let search = Search { gateway: &gateway, client: &client, bus: &node.bus.value };
    let Some((event, subject)) = search.event_at(position).await? else {
        return Err(Problem::new(StatusCode::NOT_FOUND, "the bus has no event at this position"));
    };
    if !report::matches(&search, trigger, &event, &subject).await {
        return Err(Problem::new(StatusCode::CONFLICT, "the trigger's filters do not match the event"));
    }
    let (stream, consumer) = (stream_of(search.bus, position.partition), consumer::name(search.bus, &name));
    let own = gateway.settings().access.own_client(client.account());
    let returned = own.streams.call(&call::consumer_return(&stream, &consumer, position.original())).await?;
    Ok((StatusCode::ACCEPTED, Json(Resent { duplicate: returned.duplicate })))
}
