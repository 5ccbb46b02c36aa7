//! The schedules of a bus. Managing one needs the permission to update the bus's stream.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use http::HeaderMap;
use levee_events::resource::{Schedule, check_name};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{PurgeRequest, call};
use serde_json::json;

use super::buses::require;
use super::kept::KeptAuthor;
use super::{Change, level, listed, read_spec, with_etag};
use crate::access::Caller;
use crate::catalog::{self, BUSES, SCHEDULES};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::schedule;

/// List the schedules of a bus, by name.
#[utoipa::path(get, path = "/v1/buses/{bus}/schedules", tag = "schedules", operation_id = "list_schedules", params(("bus" = String, Path)), responses(
    (status = 200, description = "The schedules", body = BTreeMap<String, Schedule>),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(bus): Path<String>,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    require(&client, Endpoint::StreamInfo, node)?;
    Ok(listed(node.schedules.iter()))
}

/// Read a schedule. While it is suspended, it has a `status` with the `state`, the `author` and the `reason`.
#[utoipa::path(get, path = "/v1/buses/{bus}/schedules/{name}", tag = "schedules", operation_id = "get_schedule",
    params(("bus" = String, Path), ("name" = String, Path)), responses(
    (status = 200, description = "The schedule, with an ETag", body = Schedule),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn get(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    require(&client, Endpoint::StreamInfo, node)?;
    let found = node.schedules.get(&name).ok_or_else(|| Problem::not_found("schedule", &name))?;
    let mut body = found.document.spec.clone();
    if let Some(reason) =
        schedule::suspension(&gateway, client.account(), &node.bus.value, &name, found).await
    {
        body["status"] = json!({"state": "suspended", "author": found.document.user, "reason": reason});
    }
    Ok(with_etag(found.revision, body))
}

/// Create or replace a schedule, also one that an earlier release stored in the bus's stream. The user becomes its author.
#[utoipa::path(put, path = "/v1/buses/{bus}/schedules/{name}", tag = "schedules", operation_id = "put_schedule", request_body = Schedule,
    params(("bus" = String, Path), ("name" = String, Path), ("If-Match" = Option<String>, Header), KeptAuthor), responses(
    (status = 201, description = "Created", body = Schedule),
    (status = 200, description = "Replaced", body = Schedule),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
    Query(query): Query<KeptAuthor>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    check_name(&name)?;
    let spec = Schedule::parse(&read_spec(&gateway, &client, &headers, body).await?)?;
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    let (live, subject) = (&node.bus.value, Schedule::subject(&bus, &name));
    schedule::require(&client, live, &name)?;
    let (path, existing) = ([BUSES, &bus, SCHEDULES, &name], node.schedules.get(&name));
    let change = Change::begin(&gateway, &client, &path, existing, &headers)?;
    // A request through an import has no user that could be checked later.
    let is_imported = client.identity.user.is_empty() && gateway.settings().access.record(&client).is_err();
    let change = if is_imported { change } else { change.with_author()? };
    change.check_writable(&live.rules.stream).await?;
    if let Some(same) = change.same_of_other_author(&json!(spec)).filter(|_| query.keep_author) {
        return Ok(same);
    }
    let own = gateway.settings().access.own_client(client.account());
    if existing.is_none() {
        level::require_in_all_sites(&gateway, client.account(), "a schedule as a resource").await?;
        schedule::provide(&own, live, &name, &spec, gateway.sessions.now()).await?;
    }
    let response = change.write(json!(spec)).await?;
    if schedule::is_in_stream(&gateway, &own, live, &name).await? {
        let request = PurgeRequest { filter: subject, ..PurgeRequest::default() };
        own.streams.call(&call::stream_purge(&live.rules.stream, &request)).await?;
    }
    Ok(response)
}

/// Delete a schedule.
#[utoipa::path(delete, path = "/v1/buses/{bus}/schedules/{name}", tag = "schedules", operation_id = "delete_schedule",
    params(("bus" = String, Path), ("name" = String, Path), ("If-Match" = Option<String>, Header)), responses(
    (status = 204, description = "Deleted"),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn delete(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    require(&client, Endpoint::StreamUpdate, node)?;
    let existing = node.schedules.get(&name).ok_or_else(|| Problem::not_found("schedule", &name))?;
    let path = [BUSES, &bus, SCHEDULES, &name];
    let response = Change::begin(&gateway, &client, &path, Some(existing), &headers)?.delete().await?;
    // The consumer goes last, because a running schedule would create it again.
    if !node.has_as_conflict(existing) {
        let own = gateway.settings().access.own_client(client.account());
        schedule::delete_consumer(&own, &node.bus.value, &name).await?;
    }
    Ok(response)
}
