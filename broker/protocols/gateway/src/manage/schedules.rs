//! The schedules of a bus. Managing one needs the permission to update the bus's stream.

use std::sync::Arc;

use axum::response::Response;
use levee_events::resource::Schedule;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{PurgeRequest, call};
use serde_json::{Value, json};

use super::description::Description;
use super::kept::KeptAuthor;
use super::resource::{Named, Resource};
use super::{Change, Request, buses};
use crate::catalog::{BUSES, Entry, SCHEDULES};
use crate::problem::Problem;
use crate::schedule;

impl Resource for Schedule {
    type Spec = Self;
    type Shown = Self;
    type Query = KeptAuthor;

    const DESCRIPTION: Description = Description {
        collection: &[BUSES, SCHEDULES],
        noun: "schedule",
        list: "List the schedules of a bus, by name.",
        get: "Read a schedule. While it is suspended, it has a `status` with the `state`, the `author` and the `reason`.",
        put: "Create or replace a schedule, also one that an earlier release stored in the bus's stream. One that exists keeps its author.",
        delete: "Delete a schedule.",
    };

    fn all(request: &Request) -> Result<impl Iterator<Item = Named<'_, Self>>, Problem> {
        Ok(request.bus()?.schedules.iter())
    }

    fn require(request: &Request, _: Option<&str>, operation: Endpoint) -> Result<(), Problem> {
        buses::require(&request.client, operation, request.bus()?)
    }

    async fn status(request: &Request, entry: &Arc<Entry<Self>>) -> Option<Value> {
        let (account, bus) = (request.client.account(), &request.bus().ok()?.bus.value);
        let reason = schedule::suspension(&request.gateway, account, bus, request.name(), entry).await?;
        Some(json!({"state": "suspended", "author": entry.document.user, "reason": reason}))
    }

    async fn put(request: &Request, query: KeptAuthor, spec: Value) -> Result<Response, Problem> {
        let (Request { gateway, client, .. }, name) = (request, request.name());
        let spec = Self::parse(&spec)?;
        let node = request.bus()?;
        let (live, existing) = (&node.bus.value, node.schedules.get(name));
        schedule::require(client, live, name)?;
        let change = Change::begin(request, existing)?;
        // A request through an import has no user that could be checked later.
        let is_imported =
            client.identity.user.is_empty() && gateway.settings().access.record(client).is_err();
        let mut change = if is_imported { change } else { change.with_author()? };
        request.check_writable(&live.rules.stream).await?;
        if let Some(same) = change.keep_author(query.keep_author, &json!(spec))? {
            return Ok(same);
        }
        let own = request.client.privileged();
        if existing.is_none() {
            schedule::provide(&own, live, name, &spec, gateway.sessions.now()).await?;
        }
        let response = change.write(json!(spec)).await?;
        if schedule::is_in_stream(gateway, &own, live, name).await? {
            let request = PurgeRequest { filter: Self::subject(&live.name, name), ..PurgeRequest::default() };
            own.streams.call(&call::stream_purge(&live.rules.stream, &request)).await?;
        }
        Ok(response)
    }

    async fn delete(change: Change<'_, Self>) -> Result<Response, Problem> {
        let request = change.request;
        let response = change.delete().await?;
        // The consumer goes last, because a running schedule would create it again.
        schedule::delete_consumer(&request.client.privileged(), &request.bus()?.bus.value, request.name())
            .await?;
        Ok(response)
    }
}
