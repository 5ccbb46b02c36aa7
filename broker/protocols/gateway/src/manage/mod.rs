//! The routes that manage resources, and the steps that they share. Each works on a catalog that has caught up with the meta
//! leader, and writes with the revision that it read.

mod buses;
pub(crate) mod confirm;
mod description;
mod hooks;
pub(crate) mod kept;
pub mod over_nats;
mod resource;
mod schedules;
pub(crate) mod tokens;
pub(crate) mod triggers;
mod types;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use http::{HeaderMap, StatusCode, header};
use levee_auth::LoginRecord;
use levee_events::json;
use levee_events::resource::{HookSpec, SPEC_BYTES_MAX, Schedule, Trigger, TypeSpec, secrets};
use levee_meta::{audit, resources};
use levee_protocol::api::audit::Change as AuditedChange;
use levee_protocol::command::meta::ResourceChange;
use serde_json::{Map, Value};

use crate::access::author::TAKE_OVER;
use crate::access::{Client, Manager};
use crate::catalog::{self, BUSES, BusNode, Document, Entry, LiveBus, Snapshot};
use crate::gateway::Gateway;
use crate::keys::Key;
use crate::problem::Problem;
use crate::programs::Program;

/// The routes of all kinds of resources, which it adds to the OpenAPI document.
pub(crate) fn routes(document: &mut Value) -> Router<Arc<Gateway>> {
    resource::routes::<LiveBus>(document)
        .merge(resource::routes::<HookSpec>(document))
        .merge(resource::routes::<Trigger>(document))
        .merge(resource::routes::<TypeSpec>(document))
        .merge(resource::routes::<Schedule>(document))
}

type Parts = (State<Arc<Gateway>>, Manager, Path<Vec<String>>, HeaderMap);

/// A request for a resource, or for a collection of them.
struct Request {
    gateway: Arc<Gateway>,
    client: Arc<Client>,
    catalog: Arc<Snapshot>,
    /// As it is stored, such as `["buses", "orders", "types", "placed"]`.
    path: Vec<String>,
    headers: HeaderMap,
}

impl Request {
    /// Each parameter of the path follows a segment of `collection`.
    async fn new(collection: &[&str], parts: Parts) -> Result<Self, Problem> {
        let (State(gateway), Manager(client), Path(names), headers) = parts;
        let catalog = catalog::current(&gateway).await?;
        let (mut path, mut names) = (Vec::new(), names.into_iter());
        for &segment in collection {
            path.push(segment.to_owned());
            path.extend(names.next());
        }
        Ok(Self { gateway, client, catalog, path, headers })
    }

    /// The name of the resource.
    fn name(&self) -> &str {
        &self.path[self.path.len() - 1]
    }

    /// The bus in the path.
    fn bus(&self) -> Result<&Arc<BusNode>, Problem> {
        self.catalog.bus(self.client.account(), &self.path[1])
    }

    /// The stream of the bus that the resource is or belongs to, given the resource's spec.
    fn stream(&self, spec: &Value) -> Option<String> {
        let bus = if self.path[0] == BUSES { &self.path[1] } else { spec["bus"].as_str()? };
        // The request may have created or deleted the bus.
        let catalogs = [&self.catalog, &self.gateway.catalog.snapshot()];
        let node = catalogs.iter().find_map(|catalog| catalog.find_bus(self.client.account(), bus));
        node.map(|node| node.bus.value.rules.stream.clone())
    }

    /// Whether a `PUT` of this spec only asks for the resource to exist. With `If-Match`, it replaces what its sender has read.
    fn only_creates(&self, spec: &Value) -> bool {
        spec.as_object().is_some_and(Map::is_empty) && !self.headers.contains_key(header::IF_MATCH)
    }

    /// Returns when the bus in the path applies its current rules, if it has any.
    async fn confirm_rules(&self) -> Result<(), Problem> {
        let (catalog, account) = (self.gateway.catalog.snapshot(), self.client.account());
        match catalog.find_bus(account, &self.path[1]).map(|node| &node.bus.value.rules) {
            Some(bus) if bus.has_rules() => {
                confirm::rules(&self.gateway.jetstream, account, &bus.stream).await
            }
            _ => Ok(()),
        }
    }

    /// Fails if another site has the stream's resources. It precedes changes to the stream and its consumers.
    async fn check_writable(&self, stream: &str) -> Result<(), Problem> {
        Ok(resources::check_writable(&self.gateway.jetstream.resources, self.client.account(), stream)
            .await?)
    }
}

/// A change of one resource.
struct Change<'a, T> {
    request: &'a Request,
    existing: Option<&'a Entry<T>>,
    user: String,
    login: LoginRecord,
    has_separate_attempts: bool,
    seal_key: Option<Key>,
}

impl<'a, T> Change<'a, T> {
    /// Checks `If-Match` and `If-None-Match`.
    fn begin(request: &'a Request, existing: Option<&'a Arc<Entry<T>>>) -> Result<Self, Problem> {
        let current = existing.map(|entry| etag(entry.revision));
        let lists_current = |name| {
            let tags = request.headers.get(name)?.to_str().unwrap_or_default().split(',').map(str::trim);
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
            request,
            existing: existing.map(|entry| &**entry),
            user: request.client.identity.user.clone(),
            login: LoginRecord::Unrecorded,
            has_separate_attempts: false,
            seal_key: existing.and_then(|entry| entry.document.seal_key),
        })
    }

    /// Makes the caller the author of a resource that works in a user's name.
    fn with_author(self) -> Result<Self, Problem> {
        Ok(Self { login: self.request.gateway.settings().access.record(&self.request.client)?, ..self })
    }

    /// Leaves another user's resource with its author, unless the caller takes it over. Returns the response if nothing changes.
    ///
    /// Only a caller without restrictions may change it, because any other could borrow the author's permissions.
    fn keep_author(&mut self, keeps: Option<bool>, spec: &Value) -> Result<Option<Response>, Problem> {
        let caller = &self.request.client.identity;
        let Some(old) = self.existing.filter(|old| keeps != Some(false) && old.document.user != caller.user)
        else {
            return Ok(None);
        };
        let is_same = old.document.spec == *spec;
        if !is_same && (caller.permissions.is_some() || self.login.is_unrecorded()) {
            let detail = format!(
                "only a user without restrictions may change it in the name of its author {:?}; {TAKE_OVER}",
                old.document.user
            );
            return Err(Problem::new(StatusCode::FORBIDDEN, detail));
        }
        (self.user, self.login) = (old.document.user.clone(), old.document.login.clone());
        Ok(is_same.then(|| shown(old)))
    }

    /// The stored resource, if its author stays and is not the caller.
    fn of_other_author(&self) -> Option<&'a Entry<T>> {
        self.existing.filter(|_| self.user != self.request.client.identity.user)
    }

    /// Stores the resource, and responds with it.
    async fn write(self, spec: Value) -> Result<Response, Problem> {
        let Request { gateway, client, path, .. } = self.request;
        let is_bus = path.len() == 2 && path[0] == BUSES;
        let document = Document {
            spec,
            user: self.user.clone(),
            login: self.login.clone(),
            marks_streams: self.existing.map_or(is_bus, |old| old.document.marks_streams),
            has_separate_attempts: self.has_separate_attempts,
            seal_key: self.seal_key,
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
        self.commit(Some(&document)).await?;

        let revision = gateway
            .jetstream
            .nodes
            .meta()
            .read(|meta| meta.resource(client.account(), path).map_or(0, |one| one.revision));
        let status = if self.existing.is_some() { StatusCode::OK } else { StatusCode::CREATED };
        Ok((status, with_etag(revision, secrets::redacted(&document.spec))).into_response())
    }

    async fn delete(self) -> Result<Response, Problem> {
        self.commit(None).await?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn commit(&self, document: Option<&Document>) -> Result<(), Problem> {
        let Request { gateway, client, path, .. } = self.request;
        let revision = self.existing.map_or(0, |existing| existing.revision);
        let body = document.map(|document| serde_json::to_string(document).expect("JSON encodes"));
        let change = ResourceChange { account: client.account().clone(), path: path.clone(), revision, body };
        resources::change(&gateway.jetstream.nodes, change).await?;
        catalog::refreshed(gateway).await;
        let (server, audited) = (&gateway.jetstream.server, self.audited(document));
        let actor = audit::actor(server, client.streams.client());
        if document.is_none() {
            for child in self.children() {
                let deleted = AuditedChange { name: format!("{}/{child}", audited.name), ..audited.clone() };
                audit::record_later(server, client.account(), actor.clone(), deleted);
            }
        }
        audit::record(server, client.account(), actor, audited).await;
        Ok(())
    }

    /// The relative paths of the resources that are deleted with this one.
    fn children(&self) -> Vec<String> {
        let Request { catalog, client, path, .. } = self.request;
        let bus = match path.as_slice() {
            [kind, name] if kind == BUSES => catalog.find_bus(client.account(), name),
            _ => None,
        };
        let Some(bus) = bus else { return Vec::new() };
        let triggers = bus.triggers.keys().map(|name| format!("triggers/{name}"));
        let types = bus.types.keys().map(|name| format!("types/{name}"));
        triggers.chain(types).chain(bus.schedules.keys().map(|name| format!("schedules/{name}"))).collect()
    }

    /// The change for the audit log. It names the fields that differ, but not their values, which may be secrets.
    fn audited(&self, new: Option<&Document>) -> AuditedChange {
        let old = self.existing.map(|existing| &existing.document);
        let (action, detail) = match (old, new) {
            (_, None) => ("gateway.delete", String::new()),
            (None, Some(_)) => ("gateway.create", String::new()),
            (Some(old), Some(new)) => {
                let fields =
                    [old, new].into_iter().filter_map(|one| one.spec.as_object()).flat_map(Map::keys);
                let changed = fields.map(String::as_str).filter(|field| old.spec[field] != new.spec[field]);
                let changed: BTreeSet<&str> =
                    changed.chain((old.user != new.user).then_some("author")).collect();
                ("gateway.update", Vec::from_iter(changed).join(", "))
            }
        };
        let stream = new.or(old).and_then(|document| self.request.stream(&document.spec)).unwrap_or_default();
        AuditedChange { name: self.request.path.join("/"), detail, ..AuditedChange::new(action, &stream) }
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
