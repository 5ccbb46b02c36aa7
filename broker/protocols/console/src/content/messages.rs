//! `/messages` and `/message`. Pages are fetched as mirrors fetch them: without a consumer, so browsing changes nothing.
//! A search is a series of such pages. The server keeps nothing between them, so it ends when the browser stops asking.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use levee_events::resource::Start;
use levee_gateway::{Problem, Source};
use levee_protocol::ids::StreamName;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::subject::Filter;
use levee_protocol::topic::KeyRule;
use serde::Deserialize;

use super::criteria::{Criteria, Wanted};
use super::message::{Message, Topic};
use super::partitioned::Partitioned;
use super::scan::{Direction, Messages, SCAN_TIME_MAX, Scan};
use super::{FOLLOW_WAIT, permitted_source, source};
use crate::access::User;
use crate::console::Console;
use crate::input::{Limit, Params};

const PAYLOAD_BYTES_MAX: usize = 8 << 20;

#[derive(Deserialize)]
pub(crate) struct Browse {
    stream: StreamName,
    #[serde(default)]
    from: String,
    #[serde(default)]
    subject: String,
    #[serde(default)]
    limit: Limit,
    #[serde(default)]
    direction: Direction,
    #[serde(default)]
    wait: bool,
    #[serde(default)]
    keys: bool,
}

#[derive(Deserialize)]
pub(crate) struct Position {
    stream: StreamName,
    seq: u64,
    #[serde(default)]
    keys: bool,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(browse): Params<Browse>,
    Params(wanted): Params<Wanted>,
) -> Result<Response, Problem> {
    let filter = Some(browse.subject).filter(|subject| !subject.is_empty());
    let parsed = filter.as_deref().map(Filter::parse).transpose();
    parsed.map_err(|error| Problem::bad_request(format_args!("subject: {error}")))?;
    let criteria = Criteria::of(wanted)?;
    let source = permitted_source(&console, &client, &browse.stream)?;
    let _follower = browse.wait.then(|| console.follow()).transpose()?;
    let _search = criteria.is_some().then(|| console.searches.take(client.account())).transpose()?;
    let (filters, limit, found) = (Vec::from_iter(filter), browse.limit.0, Messages::default());
    let topic = browse.keys.then(|| topic_of(&source, &browse.stream));
    let mut scan = Scan { source, topic, client, filters, criteria, limit, time_max: SCAN_TIME_MAX, found };
    if let Some(partitioned) = Partitioned::of(&scan.source) {
        return Ok(Json(partitioned.page(&scan, &browse.from, browse.direction).await?).into_response());
    }

    let start = match (browse.from.as_str(), browse.direction) {
        ("", Direction::Forward) => Start::All,
        ("", Direction::Backward) => Start::Last,
        (from, _) => Start::parse(from).map_err(|invalid| invalid.within("from"))?,
    };
    if !scan.source.exists() {
        return Err(Problem::not_found("stream", browse.stream.as_str()));
    }
    scan.found.next = scan.source.resolve(start).await?;
    match browse.direction {
        Direction::Forward => {
            scan.forward(if browse.wait { FOLLOW_WAIT.as_millis() as u64 } else { 0 }).await?
        }
        Direction::Backward => scan.backward().await?,
    }
    Ok(Json(scan.found).into_response())
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(Position { stream, seq, keys }): Params<Position>,
) -> Result<Json<Message>, Problem> {
    let request = FetchRequest { from: seq, until: seq, bytes_max: 1, ..FetchRequest::default() };
    let source = source(&console, &client, &stream)?;
    let topic = keys.then(|| topic_of(&source, &stream));
    let page = source.fetch_patiently(request).await?;
    let record = page.entries.first().map(|entry| &entry.record);
    let record = record.filter(|record| record.seq.0 == seq && !client.is_denied(&record.subject));
    let record = record.ok_or_else(|| Problem::not_found("message", &seq.to_string()))?;
    Ok(Json(Message::of(record, PAYLOAD_BYTES_MAX).within(topic.as_ref(), record)))
}

fn topic_of(Source { jetstream, account, .. }: &Source, stream: &StreamName) -> Topic {
    let key =
        jetstream.nodes.meta().read(|meta| meta.stream(account, stream).map(|one| KeyRule::of(&one.config)));
    Topic { partition: None, key: key.unwrap_or_default() }
}
