//! Triggers. Managing one needs the permission to create its consumer.

use std::sync::Arc;

use axum::response::Response;
use levee_events::Invalid;
use levee_events::resource::{Trigger, TriggerSpec, secrets};
use levee_events::sink::Sink;
use levee_protocol::api::endpoints::Endpoint;
use serde_json::{Value, json};

use super::description::Description;
use super::resource::{Named, Resource};
use super::{Change, Request, check_transform};
use crate::access::Client;
use crate::catalog::{BUSES, BusNode, Entry, TRIGGERS};
use crate::gateway::Gateway;
use crate::owned_streams;
use crate::problem::Problem;
use crate::trigger::status::{self, Status};
use crate::trigger::{consumer, webhook};

/// A trigger with its state. Secrets are redacted. `PUT` takes it back and ignores `status`.
#[derive(serde::Deserialize, utoipa::ToSchema)]
#[expect(dead_code, reason = "it only describes the response")]
pub(super) struct TriggerWithStatus {
    #[serde(flatten)]
    spec: TriggerSpec,
    status: Status,
}

/// The query of a `PUT`.
#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PutQuery {
    /// Do not resume a paused trigger.
    #[serde(default)]
    keep_paused: bool,
    /// `false` makes you the author. By default another user stays it, and only a user without restrictions may change anything.
    keep_author: Option<bool>,
}

impl Resource for Trigger {
    type Spec = TriggerSpec;
    type Shown = TriggerWithStatus;
    type Query = PutQuery;

    const DESCRIPTION: Description = Description {
        collection: &[BUSES, TRIGGERS],
        noun: "trigger",
        list: "List the triggers of a bus that the user may manage, by name.",
        get: "Read a trigger, with its lag, deliveries in flight and last error.",
        put: "Create or replace a trigger. One that exists keeps its author, and resumes if it is paused.",
        delete: "Delete a trigger and its position. Its dead letters stay.",
    };

    fn all(request: &Request) -> Result<impl Iterator<Item = Named<'_, Self>>, Problem> {
        Ok(request.bus()?.triggers.iter())
    }

    fn require(request: &Request, name: Option<&str>, _: Endpoint) -> Result<(), Problem> {
        name.map_or(Ok(()), |name| require(&request.client, request.bus()?, name))
    }

    async fn status(request: &Request, _: &Arc<Entry<Self>>) -> Option<Value> {
        let node = request.bus().ok()?;
        Some(json!(status::of(&request.gateway, request.client.account(), node, request.name()).await))
    }

    async fn put(request: &Request, query: PutQuery, mut spec: Value) -> Result<Response, Problem> {
        let (Request { gateway, client, catalog, .. }, name) = (request, request.name());
        let node = request.bus()?;
        require(client, node, name)?;
        let (bus, existing) = (&node.bus.value.name, node.triggers.get(name));
        let mut change = Change::begin(request, existing)?.with_author()?;
        request.check_writable(&node.bus.value.rules.stream).await?;
        TriggerSpec::make_storable(&mut spec);
        secrets::restore(&mut spec, existing.map(|existing| &existing.document.spec))?;
        let own = request.client.privileged();
        let same = change.keep_author(query.keep_author, &spec)?;
        let author = match change.of_other_author() {
            Some(kept) => gateway.settings().access.on_behalf_of(client.account(), kept).await,
            None => Ok(Arc::clone(client)),
        };
        if let Some((same, kept)) = same.zip(existing) {
            if let Ok(author) = &author
                && consumer::provide(gateway, &own, &node.bus.value, name, &kept.value, author).await?
                && !query.keep_paused
            {
                consumer::resume(&own, &node.bus.value, name).await?;
            }
            return Ok(same);
        }
        let author =
            author.map_err(|suspension| Problem::new(http::StatusCode::FORBIDDEN, suspension.detail))?;
        let trigger = parse(&spec)?;
        trigger.check_filter_size()?;
        check_transform(gateway, client, trigger.spec.transform.as_deref()).await?;
        check_sinks(gateway, &author, &trigger, &|bus| catalog.find_bus(client.account(), bus).is_some())
            .await?;
        if trigger.sink == Sink::Bus(bus.clone()) && trigger.transform.is_none() {
            return Err(Invalid::at(
                "sink",
                "without a transform, the bus would drop each event as a duplicate of itself",
            )
            .into());
        }
        if trigger.dead_letter_sink.is_none() {
            owned_streams::check_dead_letters(gateway, node, name, &author)?;
        }
        let is_paused = consumer::provide(gateway, &own, &node.bus.value, name, &trigger, &author).await?;
        let response = change.write(spec).await?;
        // Events that follow the response, and those that a pause held back, must not go by the old filter to the old sink.
        let written = gateway
            .catalog
            .snapshot()
            .find_bus(client.account(), bus)
            .and_then(|node| Some(node.triggers.get(name)?.revision));
        if let Some(revision) = existing.and(written) {
            status::wait_for_revision(gateway, client.account(), &node.bus.value, name, revision).await;
        }
        if is_paused && !query.keep_paused {
            consumer::resume(&own, &node.bus.value, name).await?;
        }
        Ok(response)
    }

    async fn delete(change: Change<'_, Self>) -> Result<Response, Problem> {
        let request = change.request;
        let bus = &request.bus()?.bus.value;
        request.check_writable(&bus.rules.stream).await?;
        consumer::delete(&request.client.privileged(), bus, request.name()).await?;
        change.delete().await
    }
}

pub(crate) fn require(client: &Client, node: &BusNode, name: &str) -> Result<(), Problem> {
    let bus = &node.bus.value;
    client.require_consumer(&bus.rules.stream, &consumer::name(bus, name), Some(&bus.rules.template.filter()))
}

/// Validates a trigger that is to be written.
pub(super) fn parse(document: &Value) -> Result<Trigger, Problem> {
    Ok(Trigger::deferred(TriggerSpec::parse(document)?)?)
}

/// Refuses now what would fail at every delivery. Deliveries check addresses and permissions again.
pub(super) async fn check_sinks(
    gateway: &Gateway,
    client: &Client,
    trigger: &Trigger,
    bus_exists: &(dyn Fn(&str) -> bool + Sync),
) -> Result<(), Invalid> {
    let sinks =
        [("/sink", Some(&trigger.sink)), ("/delivery/deadLetterSink", trigger.dead_letter_sink.as_ref())];
    for (pointer, sink) in sinks {
        let checked = match sink {
            None => Ok(()),
            Some(Sink::Url(url)) => webhook::check_url(gateway, client.account(), url).await,
            Some(Sink::Bus(bus)) if bus_exists(bus) => Ok(()),
            Some(Sink::Bus(_)) => Err(Invalid::new("there is no such bus")),
            Some(Sink::Subject(subject)) if client.may_publish(subject) => Ok(()),
            Some(Sink::Subject(_)) => Err(Invalid::new("the user may not publish to this subject")),
        };
        checked.map_err(|error| Invalid { pointer: pointer.to_owned(), ..error })?;
    }
    webhook::check_auth(gateway, client.account(), &trigger.spec).await.map_err(|error| error.within("auth"))
}
