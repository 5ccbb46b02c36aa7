//! Messages as JSON, for scripts. Reading them needs the permission for `STREAM.MSG.GET`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use levee_events::resource::Start;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::record::Record;
use levee_protocol::subject::Filter;
use levee_protocol::wire::headers::HeaderBlock;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::page::Page;
use super::{parameter, source};
use crate::access::{Caller, Client, TIMEOUT};
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::shares::budget::Permit;

const LIMIT_MAX: usize = 1000;
/// A page ends after this many fetches, which bounds its size and the scan behind it.
const FETCHES_MAX: usize = 16;

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Options {
    /// `all` (the default), `last`, a sequence, or an RFC 3339 time.
    from: Option<String>,
    /// From 1 to 1000; by default 100.
    limit: Option<usize>,
    /// Only messages whose subject matches this filter.
    subject: Option<String>,
}

/// A stored message.
#[derive(Serialize, ToSchema)]
pub(crate) struct Message {
    seq: u64,
    /// When it was stored, in RFC 3339.
    time: String,
    subject: String,
    /// The values of a repeated header are joined by commas.
    headers: BTreeMap<String, String>,
    /// The payload, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
    /// Otherwise the payload in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    data_base64: Option<String>,
}

/// Consecutive messages. There are more while `next` is not above `last_seq`, even after a short page.
#[derive(Serialize, ToSchema)]
pub(crate) struct Messages {
    messages: Vec<Message>,
    /// The `from` of the next page.
    next: u64,
    /// The stream's last sequence.
    last_seq: u64,
}

/// Read a page of messages.
#[utoipa::path(get, path = "/v1/streams/{stream}/messages", tag = "read", operation_id = "list_messages",
    params(("stream" = String, Path), Options), responses(
    (status = 200, description = "The page", body = Messages),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn list(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path(stream): Path<String>,
    Query(options): Query<Options>,
) -> Result<Json<Messages>, Problem> {
    client.require_api(Endpoint::MessageGet, &[&stream])?;
    let start = parameter("from", Start::parse(options.from.as_deref().unwrap_or("all")))?;
    let limit = Some(options.limit.unwrap_or(100)).filter(|limit| (1..=LIMIT_MAX).contains(limit));
    let limit = parameter("limit", limit.ok_or_else(|| format!("expected 1 to {LIMIT_MAX}")))?;
    parameter("subject", options.subject.as_deref().map(Filter::parse).transpose())?;
    let source = source(&gateway, &client, stream).await?;
    let mut permit = reserve_page(&gateway, &client).await?;
    let mut found = Messages { messages: Vec::new(), next: source.resolve(start).await?, last_seq: 0 };
    for _ in 0..FETCHES_MAX {
        let filters = options.subject.iter().cloned().collect();
        let page = source
            .fetch_patiently(FetchRequest { from: found.next, filters, ..FetchRequest::default() })
            .await?;
        let records = page
            .entries
            .iter()
            .map(|entry| &entry.record)
            .filter(|record| !client.is_denied(&record.subject));
        found.messages.extend(records.take(limit - found.messages.len()).map(Message::of));
        let last_of_full_page = found.messages.get(limit - 1).map(|last| last.seq);
        (found.next, found.last_seq) =
            (found.next.max(last_of_full_page.unwrap_or(page.through) + 1), page.last_seq);
        if last_of_full_page.is_some() || found.next > found.last_seq || permit.try_grow(page.cost()).is_err()
        {
            break;
        }
    }
    Ok(Json(found))
}

/// Read one message.
#[utoipa::path(get, path = "/v1/streams/{stream}/messages/{seq}", tag = "read", operation_id = "get_message",
    params(("stream" = String, Path), ("seq" = u64, Path)), responses(
    (status = 200, description = "The message", body = Message),
    (status = "default", description = "Refused", body = Problem, content_type = "application/problem+json"),
))]
pub(crate) async fn get(
    State(gateway): State<Arc<Gateway>>,
    Caller(client): Caller,
    Path((stream, seq)): Path<(String, u64)>,
) -> Result<Json<Message>, Problem> {
    client.require_api(Endpoint::MessageGet, &[&stream])?;
    let source = source(&gateway, &client, stream).await?;
    let _permit = reserve_page(&gateway, &client).await?;
    let page =
        source.fetch_patiently(FetchRequest { from: seq, until: seq, ..FetchRequest::default() }).await?;
    let record = page.entries.first().map(|entry| &entry.record);
    let record = record.filter(|record| record.seq.0 == seq && !client.is_denied(&record.subject));
    record
        .map(|record| Json(Message::of(record)))
        .ok_or_else(|| Problem::not_found("message", &seq.to_string()))
}

/// Waits for the memory of one fetch.
pub(crate) async fn reserve_page(gateway: &Gateway, client: &Client) -> Result<Permit, Problem> {
    let (pages, cost) =
        (gateway.shares.pages.of(client.account()), Page::cost_max(gateway.sessions.limits().max_payload));
    let reserved = tokio::time::timeout(TIMEOUT, pages.take(cost)).await;
    reserved.map_err(|_| {
        Problem::unavailable("the account's other readers hold its share of this server's memory")
    })
}

impl Message {
    fn of(record: &Record) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let mut headers = BTreeMap::<String, String>::new();
        for (name, value) in HeaderBlock(&record.header).iter() {
            let joined = headers.entry(text(name)).or_default();
            joined.push_str(if joined.is_empty() { "" } else { ", " });
            joined.push_str(&text(value));
        }
        let data = std::str::from_utf8(&record.payload).ok().map(str::to_owned);
        let data_base64 = data.is_none().then(|| STANDARD.encode(&record.payload));
        Self {
            seq: record.seq.0,
            time: record.timestamp.to_string(),
            subject: text(&record.subject),
            headers,
            data,
            data_base64,
        }
    }
}
