//! The routes that manage resources, and the steps that they share. Each works on a catalog that has caught up with the meta
//! leader, and writes with the revision that it read.

pub(crate) mod buses;
pub(crate) mod hooks;
pub(crate) mod kept;
pub(crate) mod level;
pub mod over_nats;
pub(crate) mod schedules;
pub(crate) mod tokens;
pub(crate) mod triggers;
pub(crate) mod types;

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, StatusCode, header};
use levee_auth::LoginRecord;
use levee_events::json;
use levee_events::resource::{SPEC_BYTES_MAX, secrets};
use levee_meta::resources;
use levee_protocol::command::meta::ResourceChange;
use serde_json::{Map, Value};

use crate::access::Client;
use crate::catalog::{self, BUSES, Document, Entry};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::programs::Program;

/// A request to change one resource.
struct Change<'a, T> {
    gateway: &'a Arc<Gateway>,
    client: &'a Client,
    path: &'a [&'a str],
    existing: Option<&'a Entry<T>>,
    login: LoginRecord,
    has_separate_attempts: bool,
}

impl<'a, T> Change<'a, T> {
    /// Checks `If-Match` and `If-None-Match`.
    fn begin(
        gateway: &'a Arc<Gateway>,
        client: &'a Client,
        path: &'a [&'a str],
        existing: Option<&'a Arc<Entry<T>>>,
        headers: &HeaderMap,
    ) -> Result<Self, Problem> {
        resources::require_level(&gateway.jetstream.nodes)?;
        let current = existing.map(|entry| etag(entry.revision));
        let lists_current = |name| {
            let tags = headers.get(name)?.to_str().unwrap_or_default().split(',').map(str::trim);
            Some(
                current
                    .as_ref()
                    .is_some_and(|current| tags.into_iter().any(|tag| tag == "*" || tag == current)),
            )
        };
        if lists_current(header::IF_MATCH) == Some(false)
            || lists_current(header::IF_NONE_MATCH) == Some(true)
        {
            let detail = current
                .map_or_else(|| "it does not exist".to_owned(), |current| format!("its ETag is {current}"));
            return Err(Problem::new(StatusCode::PRECONDITION_FAILED, detail));
        }
        Ok(Self {
            gateway,
            client,
            path,
            existing: existing.map(|entry| &**entry),
            login: LoginRecord::Unrecorded,
            has_separate_attempts: false,
        })
    }

    /// Makes the caller the author of a resource that works in a user's name.
    fn with_author(self) -> Result<Self, Problem> {
        Ok(Self { login: self.gateway.settings().access.record(self.client)?, ..self })
    }

    /// The response for a resource that another user has written just like this, and whose author the caller would become.
    fn same_of_other_author(&self, spec: &Value) -> Option<Response> {
        let same = self.existing.filter(|old| old.document.spec == *spec)?;
        (same.document.user != self.client.identity.user).then(|| shown(same))
    }

    /// Fails if another site has the stream's resources. It precedes changes to the stream and its consumers.
    async fn check_writable(&self, stream: &str) -> Result<(), Problem> {
        Ok(resources::check_writable(&self.gateway.jetstream.resources, self.client.account(), stream)
            .await?)
    }

    /// Stores the resource, and responds with it.
    async fn write(self, spec: Value) -> Result<Response, Problem> {
        let is_bus = matches!(self.path, [BUSES, _]);
        let document = Document {
            spec,
            user: self.client.identity.user.clone(),
            login: self.login.clone(),
            marks_streams: self.existing.map_or(is_bus, |old| old.document.marks_streams),
            has_separate_attempts: self.has_separate_attempts,
            copy: false,
        };
        let is_unchanged = |old: &&Entry<T>| {
            let old = &old.document;
            let has_author = !document.login.is_unrecorded();
            old.spec == document.spec
                && (old.has_separate_attempts || !document.has_separate_attempts)
                && (!has_author || (&old.user, &old.login) == (&document.user, &document.login))
        };
        if let Some(unchanged) = self.existing.filter(is_unchanged) {
            return Ok(shown(unchanged));
        }
        self.commit(Some(serde_json::to_string(&document).expect("JSON encodes"))).await?;

        let revision = self.gateway.jetstream.nodes.meta().read(|meta| {
            meta.resources()
                .find(|one| one.account == *self.client.account() && one.path == self.path)
                .map_or(0, |one| one.revision)
        });
        let status = if self.existing.is_some() { StatusCode::OK } else { StatusCode::CREATED };
        Ok((status, with_etag(revision, secrets::redacted(&document.spec))).into_response())
    }

    async fn delete(self) -> Result<Response, Problem> {
        self.commit(None).await?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn commit(&self, body: Option<String>) -> Result<(), Problem> {
        let path = self.path.iter().map(|&part| part.to_owned()).collect();
        let revision = self.existing.map_or(0, |existing| existing.revision);
        let change = ResourceChange { account: self.client.account().clone(), path, revision, body };
        resources::change(&self.gateway.jetstream.nodes, change).await?;
        catalog::refreshed(self.gateway).await;
        Ok(())
    }
}

/// Reads the JSON of a resource. An empty body is `{}`. The `status` that `GET` adds is ignored.
pub(crate) async fn read_spec(
    gateway: &Gateway,
    client: &Client,
    headers: &HeaderMap,
    body: Body,
) -> Result<Value, Problem> {
    let body = crate::body::read(&gateway.shares, client.account(), body, SPEC_BYTES_MAX)
        .await?
        .decoded(headers, SPEC_BYTES_MAX)?;
    let mut spec = if body.bytes.is_empty() { Value::Object(Map::new()) } else { json::parse(&body.bytes)? };
    let members = spec.as_object_mut().ok_or_else(|| Problem::bad_request("a resource is a JSON object"))?;
    members.shift_remove("status");
    Ok(spec)
}

/// Refuses a transform that does not compile.
async fn check_transform(gateway: &Gateway, client: &Client, text: Option<&str>) -> Result<(), Problem> {
    let Some(text) = text else { return Ok(()) };
    let program = Program::transform(&gateway.catalog.workers, client.account(), text);
    program.check().await.map_err(|failure| failure.in_field("transform"))
}

fn etag(revision: u64) -> String {
    format!("\"{revision}\"")
}

fn with_etag(revision: u64, body: Value) -> Response {
    ([(header::ETAG, etag(revision))], Json(body)).into_response()
}

fn shown<T>(entry: &Entry<T>) -> Response {
    with_etag(entry.revision, secrets::redacted(&entry.document.spec))
}

/// A bus or an event type. It has a `status` only if its program can not be used.
async fn shown_with_failure<T>(entry: &Entry<T>) -> Response {
    let mut body = secrets::redacted(&entry.document.spec);
    if let Some(failure) = entry.failure().await {
        body["status"] = serde_json::json!({"state": "failed", "reason": failure.to_string()});
    }
    with_etag(entry.revision, body)
}

/// An object of resources by name.
fn listed<'a, T: 'a>(entries: impl Iterator<Item = (&'a String, &'a Arc<Entry<T>>)>) -> Response {
    let members = entries.map(|(name, entry)| (name.clone(), secrets::redacted(&entry.document.spec)));
    Json(members.collect::<Map<String, Value>>()).into_response()
}
