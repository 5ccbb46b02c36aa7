//! Inbound webhooks. Managing one needs the permission to update the stream of its bus.

use std::sync::Arc;

use axum::response::Response;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{HookSpec, secrets};
use levee_protocol::api::endpoints::Endpoint;
use serde_json::{Value, json};

use super::description::Description;
use super::kept::KeptAuthor;
use super::resource::{Named, Resource};
use super::{Change, Request, buses};
use crate::catalog::{Entry, HOOKS};
use crate::problem::Problem;

impl Resource for HookSpec {
    type Spec = Self;
    type Shown = Self;
    type Query = KeptAuthor;

    const DESCRIPTION: Description = Description {
        collection: &[HOOKS],
        noun: "hook",
        list: "List the hooks that the user may see, by name.",
        get: "Read a hook. Its secrets are redacted, and its `status` has the `state`, the `author`, and the `reason` of a suspension.",
        put: "Create or replace a hook. One that exists keeps its author.",
        delete: "Delete a hook.",
    };

    fn all(request: &Request) -> Result<impl Iterator<Item = Named<'_, Self>>, Problem> {
        let resources = request.catalog.0.get(request.client.account()).into_iter();
        Ok(resources.flat_map(|resources| &resources.hooks))
    }

    /// A hook outlives its bus. Then the stream that such a bus would create decides.
    fn require(request: &Request, name: Option<&str>, operation: Endpoint) -> Result<(), Problem> {
        let Some(hook) = name.and_then(|name| find(request, name)) else { return Ok(()) };
        let (client, bus) = (&request.client, &hook.value.bus);
        match request.catalog.find_bus(client.account(), bus) {
            Some(node) => buses::require(client, operation, node),
            None => client.require_api(operation, &[&format!("BUS_{bus}")]),
        }
    }

    async fn status(request: &Request, hook: &Arc<Entry<Self>>) -> Option<Value> {
        let author = &hook.document.user;
        Some(match request.gateway.settings().access.on_behalf_of(request.client.account(), hook).await {
            Ok(_) => json!({"state": "running", "author": author}),
            Err(problem) => json!({"state": "suspended", "author": author, "reason": problem.detail}),
        })
    }

    async fn put(request: &Request, query: KeptAuthor, mut spec: Value) -> Result<Response, Problem> {
        let (Request { client, catalog, .. }, name) = (request, request.name());
        Self::require(request, Some(name), Endpoint::StreamUpdate)?;
        let existing = find(request, name);
        let mut change = Change::begin(request, existing)?.with_author()?;
        secrets::restore(&mut spec, existing.map(|existing| &existing.document.spec))?;
        if let Some(same) = change.keep_author(query.keep_author, &spec)? {
            return Ok(same);
        }
        let hook = convert::<Self>(&spec)?.validated()?;
        let node = catalog
            .find_bus(client.account(), &hook.bus)
            .ok_or_else(|| Invalid::at("bus", "there is no such bus"))?;
        buses::require(client, Endpoint::StreamUpdate, node)?;
        change.write(spec).await
    }
}

fn find<'a>(request: &'a Request, name: &str) -> Option<&'a Arc<Entry<HookSpec>>> {
    request.catalog.0.get(request.client.account())?.hooks.get(name)
}
