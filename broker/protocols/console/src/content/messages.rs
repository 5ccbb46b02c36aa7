//! `/messages` and `/message`. Pages are fetched as mirrors fetch them: without a consumer, so browsing changes nothing.
//! A search is a series of such pages. The server keeps nothing between them, so it ends when the browser stops asking.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use levee_events::resource::Start;
use levee_gateway::{Client, Page, Problem, Source};
use levee_protocol::ids::StreamName;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::subject::Filter;
use levee_runtime::clock;
use serde::{Deserialize, Serialize};

use super::criteria::{Criteria, Wanted};
use super::message::{Message, PREVIEW_BYTES};
use super::{FOLLOW_WAIT, source};
use crate::access::User;
use crate::console::Console;
use crate::input::{Limit, Params};

/// A page ends after this time, however few messages the scan has found.
const SCAN_TIME_MAX: Duration = Duration::from_secs(1);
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
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Direction {
    #[default]
    Forward,
    Backward,
}

#[derive(Deserialize)]
pub(crate) struct Position {
    stream: StreamName,
    seq: u64,
}

#[derive(Default, Serialize)]
pub(crate) struct Messages {
    messages: Vec<Message>,
    next: u64,
    first_seq: u64,
    last_seq: u64,
}

/// The search for one page.
struct Scan {
    source: Source,
    client: Arc<Client>,
    filters: Vec<String>,
    criteria: Option<Criteria>,
    limit: usize,
    found: Messages,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(browse): Params<Browse>,
    Params(wanted): Params<Wanted>,
) -> Result<Json<Messages>, Problem> {
    let start = match (browse.from.as_str(), browse.direction) {
        ("", Direction::Forward) => Start::All,
        ("", Direction::Backward) => Start::Last,
        (from, _) => Start::parse(from).map_err(|invalid| invalid.within("from"))?,
    };
    let filter = Some(browse.subject).filter(|subject| !subject.is_empty());
    let parsed = filter.as_deref().map(Filter::parse).transpose();
    parsed.map_err(|error| Problem::bad_request(format_args!("subject: {error}")))?;
    let criteria = Criteria::of(wanted)?;
    let source = source(&console, &client, &browse.stream)?;
    let _follower = browse.wait.then(|| console.follow()).transpose()?;
    let _search = criteria.is_some().then(|| console.searches.take(client.account())).transpose()?;

    let found = Messages { next: source.resolve(start).await?, ..Messages::default() };
    let (filters, limit) = (Vec::from_iter(filter), browse.limit.0);
    let mut scan = Scan { source, client, filters, criteria, limit, found };
    match browse.direction {
        Direction::Forward => {
            scan.forward(if browse.wait { FOLLOW_WAIT.as_millis() as u64 } else { 0 }).await?
        }
        Direction::Backward => scan.backward().await?,
    }
    Ok(Json(scan.found))
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    User(client): User,
    Params(Position { stream, seq }): Params<Position>,
) -> Result<Json<Message>, Problem> {
    let request = FetchRequest { from: seq, until: seq, bytes_max: 1, ..FetchRequest::default() };
    let page = source(&console, &client, &stream)?.fetch_patiently(request).await?;
    let record = page.entries.first().map(|entry| &entry.record);
    let record = record.filter(|record| record.seq.0 == seq && !client.is_denied(&record.subject));
    let record = record.ok_or_else(|| Problem::not_found("message", &seq.to_string()))?;
    Ok(Json(Message::of(record, PAYLOAD_BYTES_MAX)))
}

impl Scan {
    async fn forward(&mut self, mut wait_ms: u64) -> Result<(), Problem> {
        let deadline = clock::monotonic() + SCAN_TIME_MAX;
        loop {
            let page = self
                .fetch(FetchRequest { from: self.found.next, wait_ms, ..FetchRequest::default() })
                .await?;
            if let Some(last) = self.take(&page, Direction::Forward) {
                self.found.next = last + 1;
                return Ok(());
            }
            (self.found.next, wait_ms) = (self.found.next.max(page.through + 1), 0);
            if self.found.next > page.last_seq || clock::monotonic() >= deadline {
                return Ok(());
            }
        }
    }

    /// Streams are only read forward, so this reads ranges that end at the position. A range grows while one fetch covers it,
    /// and shrinks when it does not.
    async fn backward(&mut self) -> Result<(), Problem> {
        let deadline = clock::monotonic() + SCAN_TIME_MAX;
        let mut width = self.limit as u64;
        loop {
            let until = self.found.next.max(1);
            let from = until.saturating_sub(width - 1).max(self.found.first_seq).clamp(1, until);
            let page = self.fetch(FetchRequest { from, until, ..FetchRequest::default() }).await?;
            if until > page.last_seq {
                self.found.next = page.last_seq;
            } else if page.through < until {
                width = (width.min(until - from + 1) / 2).max(1);
            } else if let Some(last) = self.take(&page, Direction::Backward) {
                self.found.next = last - 1;
                return Ok(());
            } else {
                (self.found.next, width) = (from - 1, width.saturating_mul(2));
            }
            // Each page makes progress, so that a slow server cannot return the same position forever.
            let has_moved = self.found.next < until;
            if self.found.next < page.first_seq.max(1) || (has_moved && clock::monotonic() >= deadline) {
                return Ok(());
            }
        }
    }

    async fn fetch(&mut self, request: FetchRequest) -> Result<Page, Problem> {
        // A local fetch never waits, and a scan must not hold its thread for a second.
        tokio::task::yield_now().await;
        let page =
            self.source.fetch_patiently(FetchRequest { filters: self.filters.clone(), ..request }).await?;
        (self.found.first_seq, self.found.last_seq) = (page.first_seq, page.last_seq);
        Ok(page)
    }

    /// Adds the messages of a fetch. Returns the sequence of the last one if the page is now full.
    fn take(&mut self, page: &Page, direction: Direction) -> Option<u64> {
        let records = page.entries.iter().map(|entry| &entry.record);
        let mut records: Vec<_> = records.filter(|record| !self.client.is_denied(&record.subject)).collect();
        if let Some(criteria) = &mut self.criteria {
            records.retain(|record| criteria.matches(&record.header, &record.payload));
        }
        if direction == Direction::Backward {
            records.reverse();
        }
        let messages = &mut self.found.messages;
        records.truncate(self.limit - messages.len());
        messages.extend(records.into_iter().map(|record| Message::of(record, PREVIEW_BYTES)));
        messages.get(self.limit - 1).map(|last| last.seq)
    }
}
