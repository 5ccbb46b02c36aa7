//! `/consumers`: consumers with their lag. Its age takes a read of the stream, so it is found only for the requested page.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use levee_gateway::Problem;
use levee_protocol::api::ConsumerInfo;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::PartitionName;
use levee_reports::jsz;
use levee_reports::view::{Losses, Stream, View, is_part};
use serde::{Deserialize, Serialize};

use super::census::{self, Counter};
use super::dead_letters::{self, DeadLetters};
use super::inventory::{self, Detail};
use super::{Incomplete, Report, Scope, workers};
use crate::console::Console;
use crate::input::{Listing, Paging, Params};

/// How long a page searches for the oldest messages of its consumers.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Options {
    stream: String,
    account: String,
    sort: String,
}

/// The query that names one consumer. Its account defaults to the viewer's own.
#[derive(Deserialize)]
pub(crate) struct Name {
    stream: String,
    consumer: String,
    #[serde(default)]
    account: String,
}

/// A consumer as the API shows it.
#[derive(Serialize)]
pub(crate) struct Consumer {
    #[serde(flatten)]
    info: jsz::Consumer,
    account: String,
    /// Whether it is the sum of its parts in all partitions, so that its sequences are sums too.
    spanning: bool,
    /// Messages that are undelivered or unacknowledged. `None` if that is not known.
    lag: Option<u64>,
    /// The age of the oldest of them, if it was found.
    lag_seconds: Option<f64>,
    oldest_unacked: Option<Position>,
    losses: Option<Losses>,
    /// Messages that have reached `max_deliver`, and stay in a work queue or an interest stream.
    exhausted: u64,
    #[serde(flatten)]
    dead_letters: DeadLetters,
    /// `None` if that is not known.
    has_worker: Option<bool>,
}

#[derive(Clone, Copy, Serialize)]
struct Position {
    seq: u64,
    time: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<u32>,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(options): Params<Options>,
    Params(paging): Params<Paging>,
) -> Result<Json<Incomplete<Consumer>>, Problem> {
    let sort = if options.sort.is_empty() { "-lag" } else { &options.sort };
    let key: fn(&ConsumerInfo) -> u64 = match sort.trim_start_matches('-') {
        "lag" => |consumer| consumer.num_pending + consumer.num_ack_pending,
        "name" => |_| 0,
        "redelivered" => |consumer| consumer.num_redelivered,
        _ => return Err(Problem::bad_request("sort: expected lag, name or redelivered")),
    };
    let (inventory, search) =
        (inventory::get(&console, scope.reach(), Detail::Consumers).await?, paging.search());
    let view = &inventory.view;
    let selected = || view.streams.values().filter(|stream| options.includes(stream));
    let mut consumers: Vec<(&Stream, &ConsumerInfo)> = Vec::new();
    for stream in selected() {
        let is_wanted = |consumer: &&ConsumerInfo| {
            // Direct consumers serve mirrors and sources, and the API does not list them.
            !consumer.config.as_ref().is_some_and(|config| config.direct)
                // The whole stream has the sum of such parts.
                && (!is_part(consumer) || options.stream == stream.name)
                && scope.shows_consumer(&stream.account, &stream.name, &consumer.name)
                && (search.matches(&consumer.name)
                    || (options.stream.is_empty() && search.matches(&stream.name)))
        };
        consumers.extend(stream.consumers.iter().filter(is_wanted).map(|consumer| (stream, consumer)));
    }
    consumers.sort_by(|(_, one), (_, other)| one.name.cmp(&other.name));
    match sort {
        "-name" => consumers.reverse(),
        _ if sort.starts_with('-') => consumers.sort_by_key(|(_, consumer)| std::cmp::Reverse(key(consumer))),
        _ => consumers.sort_by_key(|(_, consumer)| key(consumer)),
    }
    let Listing { total, items } = paging.page(consumers);
    let mut documents = Vec::new();
    for (stream, consumer) in &items {
        documents.push(document(&console, &scope, view, stream, consumer));
    }
    let count_dead_letters = async {
        let (counter, mut counts) = (Counter::new(&console), Vec::new());
        for (stream, consumer) in &items {
            counts.push(dead_letters::of(&counter, &scope, view, stream, consumer).await.unwrap_or_default());
        }
        counts
    };
    let (documents, presences, counts) =
        tokio::join!(join_all(documents), workers::presences(&console, &items), count_dead_letters);
    let items = documents
        .into_iter()
        .zip(presences?)
        .zip(counts)
        .map(|((one, has_worker), dead_letters)| Consumer { dead_letters, has_worker, ..one })
        .collect();
    let is_unknown = |stream: &&Stream| {
        !stream.is_current && (stream.partition_of.is_none() || options.stream == stream.name)
    };
    let report = Report { scope: scope.reach(), listing: Listing { total, items } };
    Ok(Json(Incomplete { report, unavailable: scope.first_names(selected().filter(is_unknown)) }))
}

/// One consumer that the viewer sees, with its stream.
pub(super) fn find<'a>(
    scope: &Scope,
    view: &'a View,
    Name { stream, consumer: name, account }: Name,
) -> Result<(&'a Stream, &'a ConsumerInfo), Problem> {
    let stream = view.stream(&scope.account_or_own(account), &stream);
    let stream = stream.filter(|stream| scope.shows_consumer(&stream.account, &stream.name, &name));
    let stream = stream.ok_or_else(|| Problem::not_found("consumer", &name))?;
    match stream.consumers.iter().find(|consumer| consumer.name == name) {
        Some(consumer) => Ok((stream, consumer)),
        None if stream.is_current => Err(Problem::not_found("consumer", &name)),
        None => Err(Problem::unavailable("the stream is unavailable, so its consumers are unknown")),
    }
}

impl Options {
    fn includes(&self, stream: &Stream) -> bool {
        (self.stream.is_empty()
            || self.stream == stream.name
            || Some(&self.stream) == stream.partition_of.as_ref())
            && (self.account.is_empty() || self.account == stream.account)
    }
}

async fn document(
    console: &Console,
    scope: &Scope,
    view: &View,
    stream: &Stream,
    consumer: &ConsumerInfo,
) -> Consumer {
    let (lag, mut behind) = (stream.lag(consumer), vec![(stream, consumer)]);
    if !stream.partitions.is_empty() {
        let parts = view.partitions(stream).filter_map(|(_, partition)| {
            Some((partition, partition.consumers.iter().find(|part| part.name == consumer.name)?))
        });
        behind = parts.collect();
    }
    // `/metrics` shows the age only for the streams that this server leads.
    behind.retain(|(stream, part)| {
        lag.is_some() && stream.lag(part) > Some(0) && (stream.is_leader || !matches!(scope, Scope::Server))
    });
    let search = async {
        let mut found = Vec::new();
        for (stream, part) in behind {
            found.extend(
                oldest_message(console, stream, part).await.map(|oldest| (oldest, part.num_ack_pending > 0)),
            );
        }
        found
    };
    let found = tokio::time::timeout(SEARCH_TIMEOUT, search).await.unwrap_or_default();
    let oldest = found.iter().map(|(oldest, _)| *oldest).min_by_key(|oldest| oldest.time);
    let unacked = found.iter().filter(|(_, is_unacked)| *is_unacked).map(|(oldest, _)| *oldest);
    let age = oldest.map(|oldest| consumer.ts.since(oldest.time).to_std().as_secs_f64());
    Consumer {
        info: jsz::Consumer { info: consumer.clone(), is_counted: lag.is_some() },
        account: stream.account.clone(),
        spanning: !stream.partitions.is_empty(),
        lag,
        lag_seconds: if lag == Some(0) { Some(0.0) } else { age },
        losses: stream.extras.losses.get(&consumer.name).copied(),
        exhausted: stream.extras.exhausted.get(&consumer.name).copied().unwrap_or(0),
        dead_letters: DeadLetters::default(),
        has_worker: None,
        oldest_unacked: unacked.min_by_key(|oldest| oldest.time),
    }
}

/// The first message that is unacknowledged, or else undelivered.
async fn oldest_message(console: &Console, stream: &Stream, consumer: &ConsumerInfo) -> Option<Position> {
    let source = census::source_of(console, stream)?;
    let filters: Vec<String> = consumer.config.as_ref()?.filters().map(str::to_owned).collect();
    let has_open = consumer.num_ack_pending > 0 || consumer.num_deferred > 0;
    let done = if has_open { &consumer.ack_floor } else { &consumer.delivered };
    let mut from = done.stream_seq.0 + 1;
    loop {
        let request =
            FetchRequest { from, filters: filters.clone(), bytes_max: 1, ..FetchRequest::default() };
        let page = source.fetch_patiently(request).await.ok()?;
        if let Some(entry) = page.entries.first() {
            let partition = stream
                .partition_of
                .as_ref()
                .and_then(|_| PartitionName::parse(&stream.name))
                .map(|name| name.index);
            return Some(Position { seq: entry.record.seq.0, time: entry.record.timestamp, partition });
        }
        if page.through >= page.last_seq {
            return None;
        }
        from = page.through + 1;
        // A local fetch never waits, and the timeout needs a chance to end the search.
        tokio::task::yield_now().await;
    }
}
