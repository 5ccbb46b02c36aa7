//! `/streams` and `/stream`.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use levee_gateway::Problem;
use levee_protocol::api::consumer_policy::{DEAD_LETTER, DEFAULT_DEAD_LETTER};
use levee_protocol::api::{BucketKind, StreamState};
use levee_protocol::subject;
use levee_reports::problemz::condition::Condition;
use levee_reports::view::{Stream, View};
use serde::Deserialize;

use super::census::Counter;
use super::inventory::{self, Detail, Inventory};
use super::stream_document::StreamDocument;
use super::{Report, Scope};
use crate::console::Console;
use crate::input::{Listing, Paging, Params};

/// The dead-letter stream of a bus has this and the name of the bus.
pub(super) const DEAD_PREFIX: &str = "DEAD_";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Options {
    kind: Kind,
    server: String,
    sort: String,
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Kind {
    #[default]
    All,
    /// Neither kind of bucket.
    Stream,
    Kv,
    Object,
    Dead,
    Tiered,
}

#[derive(Deserialize)]
pub(crate) struct Name {
    name: String,
    #[serde(default)]
    account: String,
}

pub(crate) async fn list(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(Options { kind, server, sort }): Params<Options>,
    Params(paging): Params<Paging>,
) -> Result<Json<Report<StreamDocument>>, Problem> {
    let key: fn(&Stream, &Inventory) -> f64 = match sort.trim_start_matches('-') {
        // The worst come first. Of the working streams, those with a warning do.
        "" => |stream, inventory| {
            let mut with_partitions = inventory.view.partitions(stream).map(|(_, part)| part).chain([stream]);
            match stream.condition {
                Condition::Down => 0.0,
                Condition::AtRisk => 1.0,
                Condition::Working if with_partitions.any(|one| !one.problems.is_empty()) => 2.0,
                Condition::Working => 3.0,
            }
        },
        "name" => |_, _| 0.0,
        "messages" => |stream, _| of_state(stream, |state| state.messages),
        "bytes" => |stream, _| of_state(stream, |state| state.bytes),
        "consumers" => |stream, _| of_state(stream, |state| state.consumer_count),
        "rate" => |stream, inventory| inventory.rate(stream).unwrap_or(0.0),
        _ => return Err(Problem::bad_request("sort: expected name, messages, bytes, consumers or rate")),
    };
    let detail = if kind == Kind::Dead { Detail::Consumers } else { Detail::Streams };
    let inventory = inventory::get(&console, scope.reach(), detail).await?;
    let (search, dead_letters) = (paging.search(), dead_letter_subjects(&inventory.view));
    let is_wanted = |stream: &&Stream| {
        scope.shows_stream(&stream.account, &stream.name)
            && kind.includes(stream, &dead_letters)
            && (server.is_empty() || stream.servers.contains(&server))
            && (search.matches(&stream.name) || subjects(stream).any(|subject| search.matches(subject)))
    };
    let mut streams: Vec<_> = inventory
        .view
        .whole_streams()
        .filter(is_wanted)
        .map(|stream| (key(stream, &inventory), stream))
        .collect();
    let directed = |order: Ordering| if sort.starts_with('-') { order.reverse() } else { order };
    streams.sort_by(|(one_key, one), (other_key, other)| {
        // Among equals, internal streams come last in both directions.
        directed(one_key.total_cmp(other_key))
            .then_with(|| one.name.starts_with('$').cmp(&other.name.starts_with('$')))
            .then_with(|| directed(one.name.cmp(&other.name)))
    });
    let Listing { total, items } = paging.page(streams);
    let (counter, mut documents) = (Counter::new(&console), Vec::new());
    for (_, stream) in items {
        let mut document = StreamDocument::of(stream, &inventory);
        if kind == Kind::Kv {
            document.keys = counter.keys(stream).await;
        }
        documents.push(document);
    }
    Ok(Json(Report { scope: scope.reach(), listing: Listing { total, items: documents } }))
}

pub(crate) async fn get(
    State(console): State<Arc<Console>>,
    scope: Scope,
    Params(Name { name, account }): Params<Name>,
) -> Result<Json<StreamDocument>, Problem> {
    let account = scope.account_or_own(account);
    let inventory = inventory::get(&console, scope.reach(), Detail::Streams).await?;
    let stream = inventory.view.stream(&account, &name);
    let stream = stream.filter(|stream| scope.shows_stream(&stream.account, &stream.name));
    stream
        .map(|stream| Json(StreamDocument::with_partitions(stream, &inventory)))
        .ok_or_else(|| Problem::not_found("stream", &name))
}

impl Kind {
    fn includes(self, stream: &Stream, dead_letters: &BTreeSet<(&str, &str)>) -> bool {
        let bucket = BucketKind::of_name(&stream.name);
        match self {
            Self::All => true,
            Self::Stream => bucket.is_none(),
            Self::Kv => bucket == Some(BucketKind::KeyValue),
            Self::Object => bucket == Some(BucketKind::ObjectStore),
            Self::Tiered => stream.extras.tier.is_some(),
            Self::Dead => {
                let mut targets = dead_letters.iter().filter(|(account, _)| *account == stream.account);
                stream.name.starts_with(DEAD_PREFIX) || targets.any(|(_, target)| captures(stream, target))
            }
        }
    }
}

fn of_state(stream: &Stream, field: fn(&StreamState) -> u64) -> f64 {
    stream.state.as_ref().map_or(0, field) as f64
}

/// The stream or partitioned stream that stores messages with this subject.
pub(super) fn capturing<'a>(view: &'a View, account: &str, target: &str) -> Option<&'a Stream> {
    view.whole_streams().find(|stream| stream.account == account && captures(stream, target))
}

fn captures(stream: &Stream, target: &str) -> bool {
    subjects(stream).any(|own| subject::matches(own.as_bytes(), target.as_bytes()))
}

fn subjects(stream: &Stream) -> impl Iterator<Item = &str> {
    stream.config.iter().flat_map(|config| &config.subjects).map(String::as_str)
}

/// The subjects to which consumers send dead letters, with their accounts.
fn dead_letter_subjects(view: &View) -> BTreeSet<(&str, &str)> {
    let targets = view.streams.values().flat_map(|stream| {
        let configs = stream.consumers.iter().filter_map(|consumer| consumer.config.as_ref());
        let default = stream.config.as_ref().and_then(|config| config.metadata.get(DEFAULT_DEAD_LETTER));
        let subjects = configs.filter_map(|config| config.metadata.get(DEAD_LETTER)).chain(default);
        subjects.map(|subject| (stream.account.as_str(), subject.as_str()))
    });
    targets.collect()
}
