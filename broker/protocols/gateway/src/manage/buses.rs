//! Buses. Managing one needs the permission to manage its stream.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use http::HeaderMap;
use levee_events::Invalid;
use levee_events::resource::{Bus, BusSpec, Order, check_name};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{StreamConfig, call};

use super::kept::KeptParts;
use super::{Change, check_transform, level, listed, read_spec, shown_with_failure};
use crate::access::{Caller, Client};
use crate::catalog::{self, BUSES, BusNode};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::trigger::consumer;
use crate::{bus_streams, owned_streams, schedule, trace};

/// List the buses that the user may see, by name.
#[utoipa::path(get, path = "/v1/buses", tag = "buses", operation_id = "list_buses", responses(
    (status = 200, description = "The buses", body = BTreeMap<String, BusSpec>),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let buses = catalog.0.get(client.account()).into_iter().flat_map(|resources| &resources.buses);
    Ok(listed(
        buses
            .filter(|(_, node)| require(&client, Endpoint::StreamInfo, node).is_ok())
            .map(|(name, node)| (name, &node.bus)),
    ))
}

/// Read a bus.
#[utoipa::path(get, path = "/v1/buses/{bus}", tag = "buses", operation_id = "get_bus", params(("bus" = String, Path)), responses(
    (status = 200, description = "The bus, with an ETag", body = BusSpec),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn get(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &name)?;
    require(&client, Endpoint::StreamInfo, node)?;
    Ok(shown_with_failure(&node.bus).await)
}

/// Create or replace a bus.
#[utoipa::path(put, path = "/v1/buses/{bus}", tag = "buses", operation_id = "put_bus", request_body = BusSpec,
    params(("bus" = String, Path), ("If-Match" = Option<String>, Header), KeptParts), responses(
    (status = 201, description = "Created", body = BusSpec),
    (status = 200, description = "Replaced", body = BusSpec),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(name): Path<String>,
    Query(kept): Query<KeptParts>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    check_name(&name)?;
    let mut spec = read_spec(&gateway, &client, &headers, body).await?;
    let catalog = catalog::current(&gateway).await?;
    let existing = catalog.find_bus(client.account(), &name);
    let were_separate = existing.is_some_and(|node| node.bus.document.has_separate_attempts);
    if let Some(node) = existing {
        spec = kept.merge(&spec, &node.bus.document.spec, were_separate);
    }
    let bus = Bus::from_json(&name, &spec)?;
    let creates_stream = existing.is_none() && bus.spec.stream.is_none();
    let operation = if creates_stream { Endpoint::StreamCreate } else { Endpoint::StreamUpdate };
    client.require_api(operation, &[&bus.stream])?;
    check_transform(&gateway, &client, bus.spec.transform.as_deref()).await?;
    let path = [BUSES, &name];
    let change = Change::begin(&gateway, &client, &path, existing.map(|node| &node.bus), &headers)?;
    change.check_writable(&bus.stream).await?;
    let differs = |old: &BusSpec| old.attempts != bus.spec.attempts || old.bindings != bus.spec.bindings;
    if differs(&BusSpec::default()) && existing.is_none_or(|node| differs(&node.bus.value.rules.spec)) {
        level::require_in_all_sites(&gateway, client.account(), "this setting of a bus").await?;
    }
    if let Some(node) = existing {
        bus_streams::check_change(&node.bus.value.rules, &bus, node.triggers.len())
            .map_err(Problem::conflict)?;
        let has_ordered = node.triggers.values().any(|trigger| trigger.value.spec.order == Order::Key);
        if has_ordered && bus.spec.bindings != node.bus.value.rules.spec.bindings {
            let detail = "this changes the keys of events, so first delete the triggers that order by key";
            return Err(Problem::conflict(Invalid::at("bindings", detail)));
        }
    }
    let own = gateway.settings().access.own_client(client.account());
    let config = own.streams.call_if_exists(&call::stream_info(&bus.stream)).await?.map(|info| info.config);
    match (&bus.spec.stream, config) {
        (Some(_), Some(config)) => bus_streams::check_existing(&bus, &config)?,
        (Some(_), None) => return Err(Invalid::at("stream", "there is no such stream").into()),
        (None, config) => {
            if config.as_ref().is_some_and(|config| !owned_streams::is_marked(config, &name)) {
                client.require_api(Endpoint::StreamUpdate, &[&bus.stream])?;
            }
            provide_stream(&gateway, &client, (&name, &bus), existing, config).await?;
        }
    }
    if let Some(limits) = &bus.spec.attempts {
        trace::provide_stream(&own, &name, &bus.stream, limits).await?;
    }
    Change { has_separate_attempts: kept.has_separate_attempts(were_separate), ..change }.write(spec).await
}

/// Delete a bus with its triggers and event types, and the streams that it created for its events, dead letters and attempts.
#[utoipa::path(delete, path = "/v1/buses/{bus}", tag = "buses", operation_id = "delete_bus",
    params(("bus" = String, Path), ("If-Match" = Option<String>, Header)), responses(
    (status = 204, description = "Deleted"),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn delete(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &name)?;
    require(&client, Endpoint::StreamDelete, node)?;
    let (bus, path) = (&node.bus.value.rules, [BUSES, &name]);
    let change = Change::begin(&gateway, &client, &path, Some(&node.bus), &headers)?;
    if node.has_as_conflict(&node.bus) {
        return change.delete().await;
    }
    change.check_writable(&bus.stream).await?;
    // The resource goes last, so that the request can be repeated after a failure.
    let own = gateway.settings().access.own_client(client.account());
    let streams = owned_streams::created_by(&gateway, node, &client);
    if !streams.contains(&bus.stream) {
        for name in node.schedules.keys() {
            schedule::delete_consumer(&own, &node.bus.value, name).await?;
        }
        for trigger in node.triggers.keys() {
            consumer::delete(&own, &node.bus.value, trigger).await?;
        }
    }
    for stream in streams {
        own.streams.call_if_exists(&call::stream_delete(&stream)).await?;
    }
    change.delete().await
}

/// Fails unless the user may do this to the bus's stream.
pub(super) fn require(client: &Client, operation: Endpoint, node: &BusNode) -> Result<(), Problem> {
    client.require_api(operation, &[&node.bus.value.rules.stream])
}

/// Creates the bus's own stream, or adjusts the settings that the bus has. Others stay as an operator set them.
async fn provide_stream(
    gateway: &Gateway,
    client: &Client,
    (name, bus): (&str, &Bus),
    before: Option<&Arc<BusNode>>,
    existing: Option<StreamConfig>,
) -> Result<(), Problem> {
    // The servers of a new cluster are connected before they are registered.
    let registered = gateway.jetstream.nodes.meta().read(|meta| meta.nodes().count());
    let servers = registered.max(gateway.jetstream.nodes.reachable().len());
    let replicas = bus_streams::default_replicas(servers);
    let mut config = existing.clone().unwrap_or_else(|| bus_streams::events(name, bus, replicas));
    bus_streams::adjust(&mut config, bus, before.map(|node| &node.bus.value.rules));
    let change = match existing {
        Some(existing) if existing == config => return Ok(()),
        Some(_) => call::stream_update(&config),
        None => call::stream_create(&config),
    };
    client.streams.call(&change).await?;
    Ok(())
}
