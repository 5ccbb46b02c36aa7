//! Triggers. Managing one needs the permission to create its consumer.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use http::HeaderMap;
use levee_events::Invalid;
use levee_events::resource::{Trigger, TriggerSpec, check_name, secrets};
use levee_events::sink::Sink;
use levee_protocol::feature_level::FeatureLevel;
use serde_json::{Value, json};

use super::{Change, check_transform, listed, read_spec, with_etag};
use crate::access::{Caller, Client};
use crate::catalog::{self, BUSES, BusNode, TRIGGERS};
use crate::gateway::Gateway;
use crate::owned_streams;
use crate::problem::Problem;
use crate::trigger::status::{self, Status};
use crate::trigger::{consumer, webhook};

/// A trigger with its state. Secrets are redacted. `PUT` takes it back and ignores `status`.
#[derive(serde::Deserialize, utoipa::ToSchema)]
#[expect(dead_code, reason = "it only describes the response")]
struct TriggerWithStatus {
    #[serde(flatten)]
    spec: TriggerSpec,
    status: Status,
}

/// The query of a `PUT`.
#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PutQuery {
    /// Do not resume a paused trigger.
    #[serde(default)]
    keep_paused: bool,
    /// If another user has written the same, keep that author, and only restore the consumer.
    #[serde(default)]
    keep_author: bool,
}

/// List the triggers of a bus that the user may manage, by name.
#[utoipa::path(get, path = "/v1/buses/{bus}/triggers", tag = "triggers", operation_id = "list_triggers", params(("bus" = String, Path)), responses(
    (status = 200, description = "The triggers", body = BTreeMap<String, TriggerSpec>),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(bus): Path<String>,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    Ok(listed(node.triggers.iter().filter(|(name, _)| require(&client, node, name).is_ok())))
}

/// Read a trigger, with its lag, deliveries in flight and last error.
#[utoipa::path(get, path = "/v1/buses/{bus}/triggers/{name}", tag = "triggers", operation_id = "get_trigger",
    params(("bus" = String, Path), ("name" = String, Path)), responses(
    (status = 200, description = "The trigger, with an ETag", body = TriggerWithStatus),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn get(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    require(&client, node, &name)?;
    let trigger = node.triggers.get(&name).ok_or_else(|| Problem::not_found("trigger", &name))?;
    let mut body = secrets::redacted(&trigger.document.spec);
    body["status"] = json!(status::of(&gateway, client.account(), node, &name).await);
    Ok(with_etag(trigger.revision, body))
}

/// Create or replace a trigger. The user becomes its author, and a paused or suspended one resumes.
#[utoipa::path(put, path = "/v1/buses/{bus}/triggers/{name}", tag = "triggers", operation_id = "put_trigger", request_body = TriggerSpec,
    params(("bus" = String, Path), ("name" = String, Path), ("If-Match" = Option<String>, Header), PutQuery), responses(
    (status = 201, description = "Created", body = TriggerSpec),
    (status = 200, description = "Replaced", body = TriggerSpec),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((bus, name)): Path<(String, String)>,
    Query(query): Query<PutQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    check_name(&name)?;
    let mut spec = read_spec(&gateway, &client, &headers, body).await?;
    let catalog = catalog::current(&gateway).await?;
    let node = catalog.bus(client.account(), &bus)?;
    require(&client, node, &name)?;
    let (path, existing) = ([BUSES, &bus, TRIGGERS, &name], node.triggers.get(&name));
    let change = Change::begin(&gateway, &client, &path, existing, &headers)?.with_author()?;
    change.check_writable(&node.bus.value.rules.stream).await?;
    secrets::restore(&mut spec, existing.map(|existing| &existing.document.spec))?;
    let own = gateway.settings().access.own_client(client.account());
    if let Some((same, kept)) = change.same_of_other_author(&spec).filter(|_| query.keep_author).zip(existing)
        && let Ok(author) = gateway.settings().access.on_behalf_of(client.account(), kept).await
    {
        consumer::provide(&gateway, &own, &node.bus.value, &name, &kept.value, &author).await?;
        return Ok(same);
    }
    let trigger = parse(&gateway, &client, &spec).await?;
    trigger.check_filter_size()?;
    check_transform(&gateway, &client, trigger.spec.transform.as_deref()).await?;
    check_sinks(&gateway, &client, &trigger, &|bus| catalog.find_bus(client.account(), bus).is_some())?;
    if trigger.sink == Sink::Bus(bus.clone()) && trigger.transform.is_none() {
        return Err(Invalid::at(
            "sink",
            "without a transform, the bus would drop each event as a duplicate of itself",
        )
        .into());
    }
    if trigger.dead_letter_sink.is_none() {
        owned_streams::check_dead_letters(&gateway, node, &name, &client)?;
    }
    let is_paused = consumer::provide(&gateway, &own, &node.bus.value, &name, &trigger, &client).await?;
    let response = change.write(spec).await?;
    // Events that follow the response, and those that a pause held back, must not go by the old filter to the old sink.
    let written = gateway
        .catalog
        .snapshot()
        .find_bus(client.account(), &bus)
        .and_then(|node| Some(node.triggers.get(&name)?.revision));
    if let Some(revision) = existing.and(written) {
        status::wait_for_revision(&gateway, client.account(), &node.bus.value, &name, revision).await;
    }
    if is_paused && !query.keep_paused {
        consumer::resume(&own, &node.bus.value, &name).await?;
    }
    Ok(response)
}

/// Delete a trigger and its position. Its dead letters stay.
#[utoipa::path(delete, path = "/v1/buses/{bus}/triggers/{name}", tag = "triggers", operation_id = "delete_trigger",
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
    require(&client, node, &name)?;
    let existing = node.triggers.get(&name).ok_or_else(|| Problem::not_found("trigger", &name))?;
    let path = [BUSES, &bus, TRIGGERS, &name];
    let change = Change::begin(&gateway, &client, &path, Some(existing), &headers)?;
    if node.has_as_conflict(existing) {
        return change.delete().await;
    }
    change.check_writable(&node.bus.value.rules.stream).await?;
    let own = gateway.settings().access.own_client(client.account());
    consumer::delete(&own, &node.bus.value, &name).await?;
    change.delete().await
}

pub(crate) fn require(client: &Client, node: &BusNode, name: &str) -> Result<(), Problem> {
    let bus = &node.bus.value;
    client.require_consumer(&bus.rules.stream, &consumer::name(bus, name), Some(&bus.rules.template.filter()))
}

/// Validates a trigger that is to be written. A server of an earlier release would ignore one that has later settings.
pub(super) async fn parse(gateway: &Gateway, client: &Client, document: &Value) -> Result<Trigger, Problem> {
    let spec = TriggerSpec::parse(document)?;
    let auth = spec.auth.as_ref();
    if auth.and_then(|auth| auth.aws.as_ref()).is_some_and(|aws| aws.credentials.is_some()) {
        let feature = "a trigger with aws.credentials";
        super::level::require_level_in_all_sites(gateway, client.account(), feature, FeatureLevel::V7)
            .await?;
    } else if spec.delivery.on_outage.is_some()
        || auth.is_some_and(|auth| auth.oauth2.is_some() || auth.aws.is_some())
    {
        let feature = "a trigger with onOutage, oauth2 or aws";
        super::level::require_in_all_sites(gateway, client.account(), feature).await?;
    }
    Ok(Trigger::deferred(spec)?)
}

/// Refuses now what would fail at every delivery. Deliveries check addresses and permissions again.
pub(super) fn check_sinks(
    gateway: &Gateway,
    client: &Client,
    trigger: &Trigger,
    bus_exists: &dyn Fn(&str) -> bool,
) -> Result<(), Invalid> {
    let settings = gateway.settings();
    let check = |sink: &Sink| match sink {
        Sink::Url(url) => webhook::check_url(url, &settings.sinks),
        Sink::Bus(bus) if bus_exists(bus) => Ok(()),
        Sink::Bus(_) => Err(Invalid::new("there is no such bus")),
        Sink::Subject(subject) if client.may_publish(subject) => Ok(()),
        Sink::Subject(_) => Err(Invalid::new("the user may not publish to this subject")),
    };
    check(&trigger.sink).map_err(|error| error.within("sink"))?;
    trigger
        .dead_letter_sink
        .iter()
        .try_for_each(check)
        .map_err(|error| error.within("deadLetterSink").within("delivery"))?;
    webhook::check_auth(&trigger.spec, &settings, client.account()).map_err(|error| error.within("auth"))
}
