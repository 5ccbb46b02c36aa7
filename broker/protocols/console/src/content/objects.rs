//! `/objects` and `/object`: object stores, in the layout of the NATS clients (ADR-20). An object is chunks on
//! `$O.<bucket>.C.<nuid>`, and then its info on `$O.<bucket>.M.<name in Base64>`.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, StatusCode, header};
use levee_gateway::{Client, Problem, Source};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{MessageSelector, PurgeRequest, call};
use levee_protocol::ids::StreamName;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::record::Record;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBuilder;
use levee_runtime::{nuid, tasks};
use levee_stream_handle::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::keys::Bucket;
use super::publish::store;
use super::source;
use super::subjects::{Names, Subjects};
use crate::access::{Actor, User};
use crate::console::{Console, forbidden};
use crate::input::{self, Paging, Params};

/// The default of the NATS clients.
const CHUNK_BYTES: usize = 128 << 10;
const UPLOAD_BYTES_MAX: usize = 256 << 20;
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
const NAME_BYTES_MAX: usize = 1024;
const DIGEST_PREFIX: &str = "SHA-256=";

#[derive(Deserialize)]
pub(crate) struct Object {
    bucket: StreamName,
    name: String,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Info {
    name: String,
    bucket: String,
    nuid: String,
    size: u64,
    chunks: u64,
    digest: String,
    mtime: Timestamp,
    deleted: bool,
    /// The description, headers, metadata and options.
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// The position of a download.
struct Download {
    source: Source,
    subject: String,
    next: u64,
    remaining: u64,
    digest: Sha256,
    expected_digest: String,
}

pub(crate) async fn list(
    User(client): User,
    Params(Bucket { bucket }): Params<Bucket>,
    Params(paging): Params<Paging>,
) -> Result<Json<Names<Info>>, Problem> {
    let subjects = Subjects {
        stream: format!("OBJ_{bucket}"),
        filter: format!("$O.{bucket}.M.>"),
        search: paging.search(),
        name_of: |subject| {
            let encoded = subject.rsplit('.').next()?.trim_end_matches('=');
            String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
        },
    };
    subjects.list(&client, &paging, |_, newest| Info::of(newest)).await.map(Json)
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(object): Params<Object>,
) -> Result<Response, Problem> {
    let info = object.existing(&client).await?;
    if info.other.get("options").is_some_and(|options| options["link"].is_object()) {
        return Err(Problem::bad_request("this object is a link; download its target"));
    }
    let subject = object.chunk_subject(&info.nuid)?;
    if client.is_denied(subject.as_bytes()) {
        return Err(forbidden("the user's subscribe permissions deny the chunks of this object"));
    }
    let stream = StreamName::parse(&object.stream()).map_err(Problem::bad_request)?;
    let download = Download {
        source: source(&console, &client, &stream)?,
        subject,
        next: 1,
        remaining: info.size,
        digest: Sha256::new(),
        expected_digest: info.digest,
    };
    // An error closes the connection before the announced length, so the browser gets no damaged file.
    let parts = stream::try_unfold(download, Download::next_part).map_err(|problem| problem.detail);
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, "attachment".to_owned()),
        (header::CONTENT_LENGTH, info.size.to_string()),
    ];
    Ok((headers, Body::from_stream(parts)).into_response())
}

pub(crate) async fn put(
    State(console): State<Arc<Console>>,
    actor: Actor,
    Params(object): Params<Object>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Info>, Problem> {
    let length =
        headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > UPLOAD_BYTES_MAX as u64) {
        return Err(input::too_large("the object", UPLOAD_BYTES_MAX));
    }
    actor.log(format_args!("put object {:?} of bucket {:?}", object.name, object.bucket.as_str()));
    let client = actor.client;
    // In a task, so that the chunks of an upload that the browser abandons are still removed.
    let upload = tasks::spawn("console upload", async move { object.replace(&console, &client, body).await });
    let outcome = upload.await.ok().flatten();
    outcome.ok_or_else(|| Problem::unavailable("the upload was interrupted"))?.map(Json)
}

pub(crate) async fn delete(
    State(console): State<Arc<Console>>,
    actor: Actor,
    Params(object): Params<Object>,
) -> Result<StatusCode, Problem> {
    actor.log(format_args!("delete object {:?} of bucket {:?}", object.name, object.bucket.as_str()));
    let client = actor.client;
    let info = object.existing(&client).await?;
    object.require_purge(&client)?;
    let mtime = console.monitor.clock.now();
    let info = Info { deleted: true, size: 0, chunks: 0, digest: String::new(), mtime, ..info };
    object.store_info(&client, &info).await?;
    object.purge_chunks(&client, &info.nuid).await?;
    Ok(StatusCode::NO_CONTENT)
}

impl Info {
    fn of(record: &Record) -> Option<Self> {
        Some(Self { mtime: record.timestamp, ..serde_json::from_slice(&record.payload).ok()? })
    }
}

impl Object {
    fn stream(&self) -> String {
        format!("OBJ_{}", self.bucket)
    }

    fn info_subject(&self) -> Result<String, Problem> {
        if !(1..=NAME_BYTES_MAX).contains(&self.name.len()) {
            return Err(Problem::bad_request(format_args!(
                "an object's name has 1 to {NAME_BYTES_MAX} bytes"
            )));
        }
        Ok(format!("$O.{}.M.{}", self.bucket, URL_SAFE.encode(&self.name)))
    }

    /// Any client of the bucket may have written the id. With a wildcard in it, a purge would remove other objects.
    fn chunk_subject(&self, nuid: &str) -> Result<String, Problem> {
        let token = StreamName::parse(nuid)
            .map_err(|_| Problem::new(StatusCode::CONFLICT, "the object's info has an invalid nuid"))?;
        Ok(format!("$O.{}.C.{token}", self.bucket))
    }

    async fn info(&self, client: &Client) -> Result<Option<Info>, Problem> {
        let newest = client.streams.get(&self.stream(), MessageSelector::Last(&self.info_subject()?)).await?;
        Ok(newest.as_ref().and_then(Info::of).filter(|info| !info.deleted))
    }

    async fn existing(&self, client: &Client) -> Result<Info, Problem> {
        self.info(client).await?.ok_or_else(|| Problem::not_found("object", &self.name))
    }

    /// Checked before a change, which would otherwise leave chunks behind.
    fn require_purge(&self, client: &Client) -> Result<(), Problem> {
        client.require_api(Endpoint::StreamPurge, &[&self.stream()])
    }

    async fn replace(&self, console: &Console, client: &Client, body: Body) -> Result<Info, Problem> {
        let before = self.info(client).await?;
        client.require(&self.info_subject()?)?;
        self.require_purge(client)?;
        let (name, bucket) = (self.name.clone(), self.bucket.to_string());
        let mut info = Info { name, bucket, nuid: nuid::generate(22), ..Info::default() };
        let stored = tokio::time::timeout(UPLOAD_TIMEOUT, self.store_chunks(client, &mut info, body)).await;
        if let Err(problem) = stored.unwrap_or_else(|_| Err(input::too_slow(UPLOAD_TIMEOUT))) {
            let _ = self.purge_chunks(client, &info.nuid).await;
            return Err(problem);
        }
        info.mtime = console.monitor.clock.now();
        if let Err(problem) = self.store_info(client, &info).await {
            // After a timeout the info may have been stored, and then it needs its chunks.
            if !problem.is(StatusCode::SERVICE_UNAVAILABLE) {
                let _ = self.purge_chunks(client, &info.nuid).await;
            }
            return Err(problem);
        }
        if let Some(before) = before.filter(|before| before.chunks > 0) {
            self.purge_chunks(client, &before.nuid).await?;
        }
        Ok(info)
    }

    /// Stores the body, and records its size and digest in `info`.
    async fn store_chunks(&self, client: &Client, info: &mut Info, body: Body) -> Result<(), Problem> {
        let (subject, chunk_bytes) =
            (self.chunk_subject(&info.nuid)?, CHUNK_BYTES.min(client.max_payload).max(1));
        let (mut parts, mut buffer, mut digest) = (body.into_data_stream(), BytesMut::new(), Sha256::new());
        let mut has_ended = false;
        while !has_ended || !buffer.is_empty() {
            if !has_ended && buffer.len() < chunk_bytes {
                match parts.next().await {
                    Some(part) => buffer.extend_from_slice(&part.map_err(Problem::bad_request)?),
                    None => has_ended = true,
                }
                continue;
            }
            let payload = buffer.split_to(buffer.len().min(chunk_bytes)).freeze();
            (info.size, info.chunks) = (info.size + payload.len() as u64, info.chunks + 1);
            if info.size > UPLOAD_BYTES_MAX as u64 {
                return Err(input::too_large("the object", UPLOAD_BYTES_MAX));
            }
            digest.update(&payload);
            store(client, Message { subject: subject.clone().into(), payload, ..Message::default() }).await?;
        }
        info.digest = format!("{DIGEST_PREFIX}{}", URL_SAFE.encode(digest.finalize()));
        info.other.insert("options".to_owned(), json!({ "max_chunk_size": chunk_bytes }));
        Ok(())
    }

    async fn store_info(&self, client: &Client, info: &Info) -> Result<(), Problem> {
        let mut header = HeaderBuilder::new();
        header.push("Nats-Rollup", "sub");
        let (subject, payload) = (self.info_subject()?.into(), json!(info).to_string().into());
        store(client, Message { subject, header: header.finish().into(), payload }).await.map(drop)
    }

    async fn purge_chunks(&self, client: &Client, nuid: &str) -> Result<(), Problem> {
        // A link has no chunks.
        if nuid.is_empty() {
            return Ok(());
        }
        let purge = PurgeRequest { filter: self.chunk_subject(nuid)?, ..PurgeRequest::default() };
        client.streams.call(&call::stream_purge(&self.stream(), &purge)).await?;
        Ok(())
    }
}

impl Download {
    /// The next chunks. The last ones are returned only if the whole object has the right digest.
    async fn next_part(mut self) -> Result<Option<(Bytes, Self)>, Problem> {
        let damaged = || Problem::unavailable("the object's chunks do not match its info");
        let mut part = BytesMut::new();
        while self.remaining > 0 && part.is_empty() {
            let request = FetchRequest {
                from: self.next,
                filters: vec![self.subject.clone()],
                ..FetchRequest::default()
            };
            let page = self.source.fetch_patiently(request).await?;
            page.entries.iter().for_each(|entry| part.extend_from_slice(&entry.record.payload));
            if part.is_empty() && page.through >= page.last_seq {
                return Err(damaged());
            }
            self.next = page.through + 1;
        }
        if part.is_empty() {
            return Ok(None);
        }
        self.remaining = self.remaining.checked_sub(part.len() as u64).ok_or_else(damaged)?;
        self.digest.update(&part);
        if self.remaining == 0
            && let Some(expected) = self.expected_digest.strip_prefix(DIGEST_PREFIX)
            && expected.trim_end_matches('=') != URL_SAFE_NO_PAD.encode(self.digest.finalize_reset())
        {
            return Err(damaged());
        }
        Ok(Some((part.freeze(), self)))
    }
}
