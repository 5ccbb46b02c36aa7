//! Buses. Managing one needs the permission to manage its stream.

use std::sync::Arc;

use axum::response::Response;
use levee_events::Invalid;
use levee_events::resource::{Bus, BusSpec, Order};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{StreamConfig, call};
use serde_json::Value;

use super::description::Description;
use super::kept::KeptParts;
use super::resource::{Named, Resource};
use super::{Change, Request, check_transform, shown};
use crate::access::Client;
use crate::catalog::{BUSES, BusNode, LiveBus};
use crate::ingest::seal;
use crate::problem::Problem;
use crate::trigger::consumer;
use crate::{bus_streams, owned_streams, schedule, trace};

impl Resource for LiveBus {
    type Spec = BusSpec;
    type Shown = BusSpec;
    type Query = KeptParts;

    const DESCRIPTION: Description = Description {
        collection: &[BUSES],
        noun: "bus",
        list: "List the buses that the user may see, by name.",
        get: "Read a bus.",
        put: "Create or replace a bus. An empty body leaves an existing one as it is.",
        delete: "Delete a bus with its triggers and event types, and the streams that it created for its events, dead letters and attempts.",
    };
    const DELETION: Endpoint = Endpoint::StreamDelete;

    fn all(request: &Request) -> Result<impl Iterator<Item = Named<'_, Self>>, Problem> {
        let resources = request.catalog.0.get(request.client.account()).into_iter();
        Ok(resources.flat_map(|resources| &resources.buses).map(|(name, node)| (name, &node.bus)))
    }

    fn require(request: &Request, name: Option<&str>, operation: Endpoint) -> Result<(), Problem> {
        let node = name.and_then(|name| request.catalog.find_bus(request.client.account(), name));
        node.map_or(Ok(()), |node| require(&request.client, operation, node))
    }

    async fn put(request: &Request, kept: KeptParts, mut spec: Value) -> Result<Response, Problem> {
        let (Request { gateway, client, catalog, .. }, name) = (request, request.name());
        let existing = catalog.find_bus(client.account(), name);
        let were_separate = existing.is_some_and(|node| node.bus.document.has_separate_attempts);
        BusSpec::make_storable(&mut spec);
        let only_creates = request.only_creates(&spec);
        let kept = if only_creates { KeptParts::of_entry(&spec) } else { kept };
        if let Some(node) = existing {
            spec = kept.merge(&spec, &node.bus.document.spec, were_separate);
        }
        let bus = Bus::from_json(name, &spec)?;
        let creates_stream = existing.is_none() && bus.spec.stream.is_none();
        let operation = if creates_stream { Endpoint::StreamCreate } else { Endpoint::StreamUpdate };
        client.require_api(operation, &[&bus.stream])?;
        check_transform(gateway, client, bus.spec.transform.as_deref()).await?;
        let change = Change::begin(request, existing.map(|node| &node.bus))?;
        request.check_writable(&bus.stream).await?;
        if let Some(node) = existing {
            bus_streams::check_change(&node.bus.value.rules, &bus, node.triggers.len())
                .map_err(Problem::conflict)?;
            let has_ordered = node.triggers.values().any(|trigger| trigger.value.spec.order == Order::Key);
            if has_ordered && bus.spec.bindings != node.bus.value.rules.spec.bindings {
                let detail =
                    "this changes the keys of events, so first delete the triggers that order by key";
                return Err(Problem::conflict(Invalid::at("bindings", detail)));
            }
        }
        let own = request.client.privileged();
        let config =
            own.streams.call_if_exists(&call::stream_info(&bus.stream)).await?.map(|info| info.config);
        // An operator may have changed the stream's settings.
        if only_creates
            && config.is_some()
            && let Some(node) = existing
        {
            return Ok(shown(&node.bus));
        }
        match (&bus.spec.stream, config) {
            (Some(_), Some(config)) => bus_streams::check_existing(&bus, &config)?,
            (Some(_), None) => return Err(Invalid::at("stream", "there is no such stream").into()),
            (None, config) => {
                if config.as_ref().is_some_and(|config| !owned_streams::is_marked(config, name)) {
                    client.require_api(Endpoint::StreamUpdate, &[&bus.stream])?;
                }
                if let Some((events, count)) = config.as_ref().zip(bus.spec.replicas) {
                    owned_streams::follow_replicas(gateway, &own, name, &bus, events, count.get().into())
                        .await?;
                }
                provide_stream(client, name, &bus, existing, config).await?;
            }
        }
        if let Some(limits) = &bus.spec.attempts {
            trace::provide_stream(gateway, &own, name, &bus.stream, limits).await?;
        }
        let mut change =
            Change { has_separate_attempts: kept.has_separate_attempts(were_separate), ..change };
        if bus.has_rules() {
            change.seal_key =
                Some(seal::key(&gateway.jetstream.nodes, client.account(), change.seal_key).await?);
        }
        let response = change.write(spec).await?;
        request.confirm_rules().await?;
        Ok(response)
    }

    async fn delete(change: Change<'_, Self>) -> Result<Response, Problem> {
        let request @ Request { gateway, client, .. } = change.request;
        let node = request.bus()?;
        let bus = &node.bus.value.rules;
        request.check_writable(&bus.stream).await?;
        // The resource goes last, so that the request can be repeated after a failure.
        let own = request.client.privileged();
        let streams = owned_streams::created_by(gateway, node, client);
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
}

/// Fails unless the user may do this to the bus's stream.
pub(super) fn require(client: &Client, operation: Endpoint, node: &BusNode) -> Result<(), Problem> {
    client.require_api(operation, &[&node.bus.value.rules.stream])
}

/// Creates the bus's own stream, or adjusts the settings that the bus has. Others stay as an operator set them.
async fn provide_stream(
    client: &Client,
    name: &str,
    bus: &Bus,
    before: Option<&Arc<BusNode>>,
    existing: Option<StreamConfig>,
) -> Result<(), Problem> {
    let mut config = existing.clone().unwrap_or_else(|| bus_streams::events(name, bus, 0));
    bus_streams::adjust(&mut config, bus, before.map(|node| &node.bus.value.rules));
    let change = match existing {
        Some(existing) if existing == config => return Ok(()),
        Some(_) => call::stream_update(&config),
        None => call::stream_create(&config),
    };
    client.streams.call(&change).await?;
    Ok(())
}
