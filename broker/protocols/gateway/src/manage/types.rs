//! The event types of a bus. Managing one needs the permission to update the bus's stream.

use axum::response::Response;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{EventType, TypeSpec};
use levee_protocol::api::endpoints::Endpoint;
use serde::Deserialize;
use serde_json::Value;

use super::description::Description;
use super::resource::{Named, Resource};
use super::{Change, Request, buses};
use crate::catalog::{BUSES, TYPES};
use crate::problem::Problem;
use crate::programs::{Failure, Program};

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Options {
    /// Replace the schema even if it rejects events that were valid.
    #[serde(default)]
    force: bool,
}

impl Resource for TypeSpec {
    type Spec = Self;
    type Shown = Self;
    type Query = Options;

    const DESCRIPTION: Description = Description {
        collection: &[BUSES, TYPES],
        noun: "event type",
        list: "List the event types of a bus, by name.",
        get: "Read an event type.",
        put: "Register or replace an event type. An empty body leaves an existing one as it is.",
        delete: "Delete an event type.",
    };

    fn check_name(name: &str) -> Result<(), Invalid> {
        EventType::check_name(name)
    }

    fn all(request: &Request) -> Result<impl Iterator<Item = Named<'_, Self>>, Problem> {
        Ok(request.bus()?.types.iter())
    }

    fn require(request: &Request, _: Option<&str>, operation: Endpoint) -> Result<(), Problem> {
        buses::require(&request.client, operation, request.bus()?)
    }

    async fn put(request: &Request, options: Options, spec: Value) -> Result<Response, Problem> {
        Self::require(request, None, Endpoint::StreamUpdate)?;
        let existing = request.bus()?.types.get(request.name());
        let change = Change::begin(request, existing)?;
        let spec = match existing {
            Some(existing) if request.only_creates(&spec) => existing.document.spec.clone(),
            _ => spec,
        };
        if let Some(schema) = convert::<Self>(&spec)?.schema {
            let new = Program::schema(&request.gateway.catalog.workers, request.client.account(), &schema);
            new.check().await.map_err(|failure| failure.in_field("schema"))?;
            let old = existing.and_then(|existing| existing.value.schema.as_ref());
            if let Some(old) = old.filter(|old| !options.force && **old != schema) {
                new.check_replaces(old).await.map_err(incompatible)?;
            }
        }
        let response = change.write(spec).await?;
        request.confirm_rules().await?;
        Ok(response)
    }
}

fn incompatible(failure: Failure) -> Problem {
    let Failure::Program(Invalid { pointer, detail }) = failure else { return failure.in_field("schema") };
    let detail = format!("{detail}; force the change to replace the schema anyway");
    Problem::conflict(Invalid { pointer, detail }.within("schema"))
}
