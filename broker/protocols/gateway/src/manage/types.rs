//! The event types of a bus. Managing one needs the permission to update the bus's stream.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use http::HeaderMap;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{EventType, TypeSpec};
use levee_protocol::api::endpoints::Endpoint;
use serde::Deserialize;

use super::buses::require;
use super::{Change, listed, read_spec, shown_with_failure};
use crate::access::Caller;
use crate::catalog::{self, BUSES, TYPES};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::programs::{Failure, Program};

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Options {
    /// Replace the schema even if it rejects events that were valid.
    #[serde(default)]
    force: bool,
}

/// List the event types of a bus, by name.
#[utoipa::path(get, path = "/v1/buses/{bus}/types", tag = "types", operation_id = "list_types", params(("bus" = String, Path)), responses(
    (status = 200, description = "The event types", body = BTreeMap<String, TypeSpec>),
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
    Ok(listed(node.types.iter()))
}

/// Read an event type.
#[utoipa::path(get, path = "/v1/buses/{bus}/types/{type}", tag = "types", operation_id = "get_type",
    params(("bus" = String, Path), ("type" = String, Path)), responses(
    (status = 200, description = "The event type, with an ETag", body = TypeSpec),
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
    let kind = node.types.get(&name).ok_or_else(|| Problem::not_found("event type", &name))?;
    Ok(shown_with_failure(kind).await)
}

/// Register or replace an event type.
#[utoipa::path(put, path = "/v1/buses/{bus}/types/{type}", tag = "types", operation_id = "put_type", request_body = TypeSpec,
    params(("bus" = String, Path), ("type" = String, Path), Options, ("If-Match" = Option<String>, Header)), responses(
    (status = 201, description = "Created", body = TypeSpec),
    (status = 200, description = "Replaced", body = TypeSpec),
    (status = "default", description = "Refused; 409 if the schema is incompatible", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
    Query(options): Query<Options>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    EventType::check_name(&name)?;
    let spec = read_spec(&gateway, &client, &headers, body).await?;
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    require(&client, Endpoint::StreamUpdate, node)?;
    let (path, existing) = ([BUSES, &bus, TYPES, &name], node.types.get(&name));
    let change = Change::begin(&gateway, &client, &path, existing, &headers)?;
    if let Some(schema) = convert::<TypeSpec>(&spec)?.schema {
        let new = Program::schema(&gateway.catalog.workers, client.account(), &schema);
        new.check().await.map_err(|failure| failure.in_field("schema"))?;
        let old = existing.and_then(|existing| existing.value.schema.as_ref());
        if let Some(old) = old.filter(|_| !options.force) {
            new.check_replaces(old).await.map_err(incompatible)?;
        }
    }
    change.write(spec).await
}

fn incompatible(failure: Failure) -> Problem {
    let Failure::Program(Invalid { pointer, detail }) = failure else { return failure.in_field("schema") };
    let detail = format!("{detail}; force the change to replace the schema anyway");
    Problem::conflict(Invalid { pointer, detail }.within("schema"))
}

/// Delete an event type.
#[utoipa::path(delete, path = "/v1/buses/{bus}/types/{type}", tag = "types", operation_id = "delete_type",
    params(("bus" = String, Path), ("type" = String, Path), ("If-Match" = Option<String>, Header)), responses(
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
    let existing = node.types.get(&name).ok_or_else(|| Problem::not_found("event type", &name))?;
    Change::begin(&gateway, &client, &[BUSES, &bus, TYPES, &name], Some(existing), &headers)?.delete().await
}
