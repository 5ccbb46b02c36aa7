//! Inbound webhooks. Managing one needs the permission to update the stream of its bus.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::Response;
use http::HeaderMap;
use levee_events::Invalid;
use levee_events::json::convert;
use levee_events::resource::{HookSpec, check_name, secrets};
use levee_protocol::api::endpoints::Endpoint;
use serde_json::json;

use super::kept::KeptAuthor;
use super::{Change, buses, listed, read_spec, with_etag};
use crate::access::{Caller, Client};
use crate::catalog::{self, Entry, HOOKS, Snapshot};
use crate::gateway::Gateway;
use crate::problem::Problem;

/// List the hooks that the user may see, by name.
#[utoipa::path(get, path = "/v1/hooks", tag = "hooks", operation_id = "list_hooks", responses(
    (status = 200, description = "The hooks", body = BTreeMap<String, HookSpec>),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let hooks = catalog.0.get(client.account()).into_iter().flat_map(|resources| &resources.hooks);
    Ok(listed(
        hooks.filter(|(_, hook)| require(&client, &catalog, Endpoint::StreamInfo, &hook.value).is_ok()),
    ))
}

/// Read a hook. Its secrets are redacted, and its `status` has the `state`, the `author`, and the `reason` of a suspension.
#[utoipa::path(get, path = "/v1/hooks/{name}", tag = "hooks", operation_id = "get_hook", params(("name" = String, Path)), responses(
    (status = 200, description = "The hook, with an ETag", body = HookSpec),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn get(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    let catalog = catalog::current(&gateway).await?;
    let hook = find(&catalog, &client, &name).ok_or_else(|| Problem::not_found("hook", &name))?;
    require(&client, &catalog, Endpoint::StreamInfo, &hook.value)?;
    let mut body = secrets::redacted(&hook.document.spec);
    let author = &hook.document.user;
    body["status"] = match gateway.settings().access.on_behalf_of(client.account(), hook).await {
        Ok(_) => json!({"state": "running", "author": author}),
        Err(problem) => json!({"state": "suspended", "author": author, "reason": problem.detail}),
    };
    Ok(with_etag(hook.revision, body))
}

/// Create or replace a hook.
#[utoipa::path(put, path = "/v1/hooks/{name}", tag = "hooks", operation_id = "put_hook", request_body = HookSpec,
    params(("name" = String, Path), ("If-Match" = Option<String>, Header), KeptAuthor), responses(
    (status = 201, description = "Created", body = HookSpec),
    (status = 200, description = "Replaced", body = HookSpec),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(name): Path<String>,
    Query(query): Query<KeptAuthor>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    check_name(&name)?;
    let mut spec = read_spec(&gateway, &client, &headers, body).await?;
    let catalog = catalog::current(&gateway).await?;
    let (path, existing) = ([HOOKS, &name], find(&catalog, &client, &name));
    existing
        .iter()
        .try_for_each(|existing| require(&client, &catalog, Endpoint::StreamUpdate, &existing.value))?;
    let change = Change::begin(&gateway, &client, &path, existing, &headers)?.with_author()?;
    secrets::restore(&mut spec, existing.map(|existing| &existing.document.spec))?;
    if let Some(same) = change.same_of_other_author(&spec).filter(|_| query.keep_author) {
        return Ok(same);
    }
    let hook = convert::<HookSpec>(&spec)?.validated()?;
    gateway.jetstream.nodes.meta().read(|meta| meta.require_level("this dialect", hook.dialect.level()))?;
    let node = catalog
        .find_bus(client.account(), &hook.bus)
        .ok_or_else(|| Invalid::at("bus", "there is no such bus"))?;
    buses::require(&client, Endpoint::StreamUpdate, node)?;
    change.write(spec).await
}

/// Delete a hook.
#[utoipa::path(delete, path = "/v1/hooks/{name}", tag = "hooks", operation_id = "delete_hook",
    params(("name" = String, Path), ("If-Match" = Option<String>, Header)), responses(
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
    let hook = find(&catalog, &client, &name).ok_or_else(|| Problem::not_found("hook", &name))?;
    require(&client, &catalog, Endpoint::StreamUpdate, &hook.value)?;
    Change::begin(&gateway, &client, &[HOOKS, &name], Some(hook), &headers)?.delete().await
}

fn find<'a>(catalog: &'a Snapshot, client: &Client, name: &str) -> Option<&'a Arc<Entry<HookSpec>>> {
    catalog.0.get(client.account())?.hooks.get(name)
}

/// A hook outlives its bus. Then the stream that such a bus would create decides.
fn require(client: &Client, catalog: &Snapshot, operation: Endpoint, hook: &HookSpec) -> Result<(), Problem> {
    match catalog.find_bus(client.account(), &hook.bus) {
        Some(node) => buses::require(client, operation, node),
        None => client.require_api(operation, &[&format!("BUS_{}", hook.bus)]),
    }
}
