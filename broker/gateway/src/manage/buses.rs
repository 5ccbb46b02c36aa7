//! Buses. Managing one needs the permission to manage its stream.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::Response;
use http::HeaderMap;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{Bus, BusSpec, check_name};
use levee_protocol::subject::is_subset;
use serde_json::{Value, json};

use super::{Change, check_transform, listed, read_spec, shown_with_failure, stream_api};
use crate::access::{Caller, Client};
use crate::catalog::{self, BUSES, BusNode};
use crate::gateway::Gateway;
use crate::owned_streams;
use crate::problem::Problem;
use crate::trigger::consumer;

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
            .filter(|(_, node)| require(&client, "INFO", node).is_ok())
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
    require(&client, "INFO", node)?;
    Ok(shown_with_failure(&node.bus).await)
}

/// Create or replace a bus.
#[utoipa::path(put, path = "/v1/buses/{bus}", tag = "buses", operation_id = "put_bus", request_body = BusSpec,
    params(("bus" = String, Path), ("If-Match" = Option<String>, Header)), responses(
    (status = 201, description = "Created", body = BusSpec),
    (status = 200, description = "Replaced", body = BusSpec),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    check_name(&name)?;
    let spec = read_spec(&gateway, &client, &headers, body).await?;
    let bus = Bus::deferred(&name, convert(&spec)?)?;
    let catalog = catalog::current(&gateway).await?;
    let existing = catalog.find_bus(client.account(), &name);
    let creates_stream = existing.is_none() && bus.spec.stream.is_none();
    client.require(&stream_api(if creates_stream { "CREATE" } else { "UPDATE" }, &bus.stream))?;
    check_transform(&gateway, &client, bus.spec.transform.as_deref()).await?;
    let path = [BUSES, &name];
    let change = Change::begin(&gateway, &client, &path, existing.map(|node| &node.bus), &headers)?;
    change.check_writable(&bus.stream).await?;
    if let Some(node) = existing {
        check_change(node, &bus)?;
    }
    let info = gateway
        .settings()
        .access
        .own_client(client.account())
        .api_if_exists(&format!("STREAM.INFO.{}", bus.stream))
        .await?;
    let config = info.map(|mut info| info["config"].take());
    match (&bus.spec.stream, config) {
        (Some(_), Some(config)) => check_stream(&bus, &config)?,
        (Some(_), None) => return Err(Invalid::at("stream", "there is no such stream").into()),
        (None, config) => {
            if config.as_ref().is_some_and(|config| !owned_streams::is_marked(config, &name)) {
                client.require(&stream_api("UPDATE", &bus.stream))?;
            }
            provide_stream(&gateway, &client, (&name, &bus), existing, config).await?;
        }
    }
    change.write(spec).await
}

/// Delete a bus with its triggers and event types, and the streams that it created for its events and dead letters.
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
    require(&client, "DELETE", node)?;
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
        for trigger in node.triggers.keys() {
            consumer::delete(&own, &node.bus.value, trigger).await?;
        }
    }
    for stream in streams {
        own.api_if_exists(&format!("STREAM.DELETE.{stream}")).await?;
    }
    change.delete().await
}

/// Fails unless the user may do this to the bus's stream.
pub(super) fn require(client: &Client, operation: &str, node: &BusNode) -> Result<(), Problem> {
    client.require(&stream_api(operation, &node.bus.value.rules.stream))
}

/// The consumers of triggers depend on the stream and on the subjects.
fn check_change(node: &BusNode, new: &Bus) -> Result<(), Problem> {
    let old = &node.bus.value.rules;
    if old.spec.stream != new.spec.stream {
        return Err(Problem::conflict(Invalid::at("stream", "the stream of a bus can not be changed")));
    }
    if old.template.filter() != new.template.filter() && !node.triggers.is_empty() {
        return Err(Problem::conflict(Invalid::at(
            "subject",
            "its fixed start can not be changed while the bus has triggers",
        )));
    }
    Ok(())
}

fn check_stream(bus: &Bus, config: &Value) -> Result<(), Invalid> {
    let filter = bus.template.filter();
    let mut subjects = config["subjects"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if !subjects.any(|captured| is_subset(filter.as_bytes(), captured.as_bytes())) {
        return Err(Invalid::at(
            "subject",
            format_args!("the stream captures {}, which does not cover {filter:?}", config["subjects"]),
        ));
    }
    if config["no_ack"] == true {
        return Err(Invalid::at(
            "stream",
            "the stream has no_ack, so the gateway could not tell that an event is stored",
        ));
    }
    Ok(())
}

/// Creates the bus's own stream, or adjusts the settings that the bus has. Others stay as an operator set them.
async fn provide_stream(
    gateway: &Gateway,
    client: &Client,
    (name, bus): (&str, &Bus),
    before: Option<&Arc<BusNode>>,
    existing: Option<Value>,
) -> Result<(), Problem> {
    // The servers of a new cluster are connected before they are registered.
    let registered = gateway.jetstream.meta().read(|meta| meta.nodes().count());
    let servers = registered.max(gateway.jetstream.nodes().reachable().len());
    let replicas = if servers >= 3 { 3 } else { 1 };
    let mut config = existing.clone().unwrap_or_else(|| {
        let metadata = owned_streams::mark(name);
        json!({"name": bus.stream, "num_replicas": replicas, "allow_direct": true, "metadata": metadata})
    });
    let max_age = bus.max_age.map_or(0, |age| i64::try_from(age.as_nanos()).unwrap_or(i64::MAX));
    let own = [Some(bus), before.map(|node| &node.bus.value.rules)]
        .map(|bus| json!(bus.map(|bus| bus.template.filter())));
    let others = config["subjects"].as_array().into_iter().flatten().filter(|subject| !own.contains(subject));
    config["subjects"] = own[..1].iter().chain(others).cloned().collect();
    config["max_age"] = max_age.into();
    config["allow_atomic"] = true.into();
    if let Some(replicas) = bus.spec.replicas {
        config["num_replicas"] = replicas.get().into();
    }
    if max_age > 0 && config["duplicate_window"].as_i64() > Some(max_age) {
        config["duplicate_window"] = max_age.into();
    }
    match existing {
        Some(existing) if existing == config => Ok(()),
        Some(_) => client.api(&format!("STREAM.UPDATE.{}", bus.stream), &config).await.map(drop),
        None => client.api(&format!("STREAM.CREATE.{}", bus.stream), &config).await.map(drop),
    }
}
