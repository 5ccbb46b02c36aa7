//! The four routes of each kind of resource.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router, routing};
use levee_events::Invalid;
use levee_events::resource::{check_name, secrets};
use levee_protocol::api::endpoints::Endpoint;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use utoipa::{IntoParams, ToSchema};

use super::description::{Description, describe};
use super::{Change, Parts, Request, read_spec, with_etag};
use crate::access::Manager;
use crate::catalog::{BUSES, Entry};
use crate::gateway::Gateway;
use crate::problem::Problem;

/// A resource of a kind, after its name.
pub(super) type Named<'a, T> = (&'a String, &'a Arc<Entry<T>>);

/// A kind of resource. It is implemented by the form that the catalog has.
pub(super) trait Resource: Send + Sync + Sized + 'static {
    /// The body of a `PUT`.
    type Spec: ToSchema;
    /// The response to a `GET`.
    type Shown: ToSchema;
    /// The query of a `PUT`.
    type Query: DeserializeOwned + IntoParams + Send + 'static;

    const DESCRIPTION: Description;
    /// The operation that a deletion passes to [`Self::require`].
    const DELETION: Endpoint = Endpoint::StreamUpdate;

    fn check_name(name: &str) -> Result<(), Invalid> {
        check_name(name)
    }

    /// Those of the request's account or bus.
    fn all(request: &Request) -> Result<impl Iterator<Item = Named<'_, Self>>, Problem>;

    /// Fails unless the user may read or delete the one of this name, which may not exist. Without a name, it is about the list.
    fn require(request: &Request, name: Option<&str>, operation: Endpoint) -> Result<(), Problem>;

    /// By default, it has a status only if its program can not be used.
    fn status(_: &Request, entry: &Arc<Entry<Self>>) -> impl Future<Output = Option<Value>> + Send {
        async move {
            entry.failure().await.map(|failure| json!({"state": "failed", "reason": failure.to_string()}))
        }
    }

    /// Checks the permission and the spec, and writes it.
    fn put(
        request: &Request,
        query: Self::Query,
        spec: Value,
    ) -> impl Future<Output = Result<Response, Problem>> + Send;

    /// Deletes it with all that it owns.
    fn delete(change: Change<'_, Self>) -> impl Future<Output = Result<Response, Problem>> + Send {
        change.delete()
    }
}

pub(super) fn routes<R: Resource>(document: &mut Value) -> Router<Arc<Gateway>> {
    let (all, one) = describe::<R>(document);
    let of_one = routing::get(get::<R>).put(put::<R>).delete(delete::<R>);
    Router::new().route(&all, routing::get(list::<R>)).route(&one, of_one)
}

async fn list<R: Resource>(parts: Parts) -> Result<Response, Problem> {
    let request = Request::new(R::DESCRIPTION.collection, parts).await?;
    R::require(&request, None, Endpoint::StreamInfo)?;
    let members: Map<String, Value> = R::all(&request)?
        .filter(|(name, _)| R::require(&request, Some(name.as_str()), Endpoint::StreamInfo).is_ok())
        .map(|(name, entry)| (name.clone(), secrets::redacted(&entry.document.spec)))
        .collect();
    Ok(Json(members).into_response())
}

async fn get<R: Resource>(parts: Parts) -> Result<Response, Problem> {
    let request = Request::new(R::DESCRIPTION.collection, parts).await?;
    let entry = permitted::<R>(&request, Endpoint::StreamInfo)?;
    let mut body = secrets::redacted(&entry.document.spec);
    if let Some(status) = R::status(&request, entry).await {
        body["status"] = status;
    }
    Ok(with_etag(entry.revision, body))
}

async fn put<R: Resource>(parts: Parts, query: Query<R::Query>, body: Body) -> Result<Response, Problem> {
    let (State(gateway), Manager(client), Path(names), headers) = &parts;
    R::check_name(names.last().map_or("", String::as_str))?;
    let spec = read_spec(gateway, client, headers, body).await?;
    R::put(&Request::new(R::DESCRIPTION.collection, parts).await?, query.0, spec).await
}

async fn delete<R: Resource>(parts: Parts) -> Result<Response, Problem> {
    let request = Request::new(R::DESCRIPTION.collection, parts).await?;
    let entry = permitted::<R>(&request, R::DELETION)?;
    let change = Change::begin(&request, Some(entry))?;
    // The stream and its consumers are the other site's.
    if request.path[0] == BUSES && request.bus()?.has_as_conflict(entry) {
        return change.delete().await;
    }
    R::delete(change).await
}

/// The resource that the request names, if it exists and the user may do this to it.
fn permitted<R: Resource>(request: &Request, operation: Endpoint) -> Result<&Arc<Entry<R>>, Problem> {
    let name = request.name();
    R::require(request, Some(name), operation)?;
    let found = R::all(request)?.find(|(found, _)| *found == name);
    found.map(|(_, entry)| entry).ok_or_else(|| Problem::not_found(R::DESCRIPTION.noun, name))
}
