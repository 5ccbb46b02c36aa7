//! Finds the events of an id. A stream has no index of ids, so recorded attempts name the event, or else the bus is read
//! from its end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use levee_events::Event;
use levee_events::resource::Start;
use levee_protocol::mirror::FetchRequest;
use levee_runtime::clock;
use serde_json::json;

use super::{Line, Position, bucket, stream_of};
use crate::access::Client;
use crate::catalog::LiveBus;
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::read::page::{Entry, Source};
use crate::{bus_streams, owned_streams};

/// For each of the two streams. A request over NATS must not time out.
const TIME_MAX: Duration = Duration::from_secs(2);
/// The sequences that are read before the next older ones.
const WINDOW: u64 = 4096;
/// A search keeps the newest attempts.
const LINES_MAX: usize = 1000;
pub(super) const EVENTS_MAX: usize = 16;

/// The events of a bus, as far as a user may read them.
pub(super) struct Search<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) client: &'a Client,
    pub(super) bus: &'a LiveBus,
}

pub(super) struct Wanted<'a> {
    pub(super) id: &'a str,
    pub(super) source: Option<&'a str>,
}

impl Wanted<'_> {
    fn is(&self, id: &str, source: &str) -> bool {
        id == self.id && self.source.is_none_or(|wanted| wanted == source)
    }
}

/// What is left to read of a stream or partition.
struct Range {
    partition: Option<u32>,
    source: Source,
    first: u64,
    /// Exclusive.
    end: u64,
    window: u64,
}

impl Search<'_> {
    /// The recorded attempts, oldest first, and whether those are all.
    pub(super) async fn attempts(&self, wanted: &Wanted<'_>) -> Result<(Vec<Line<'static>>, bool), Problem> {
        let (name, mut lines) = (&self.bus.name, Vec::<Line<'static>>::new());
        if !owned_streams::has_attempts(self.gateway, self.client.account(), name) {
            return Ok((lines, true));
        }
        let range = self.range(bus_streams::attempts_name(name), None, Start::New).await?;
        let filters = vec![bus_streams::attempts_subject(name, bucket(wanted.id))];
        let (start, partitions) = (format!("{{\"id\":{},", json!(wanted.id)), self.partitions());
        let is_complete = read_backwards([range].into(), filters, &mut |_, entry| {
            for text in entry.record.payload.split(|byte| *byte == b'\n') {
                if text.starts_with(start.as_bytes())
                    && let Ok(mut line) = serde_json::from_slice::<Line<'static>>(text)
                    && wanted.is(&line.id, &line.source)
                    && !self.client.is_denied(line.subject.as_bytes())
                {
                    // A stream that has got partitions since has its earlier messages in the first.
                    line.position.partition = line.position.partition.or(partitions[0]);
                    lines.push(line);
                }
            }
            if lines.len() >= 2 * LINES_MAX {
                keep_newest(&mut lines);
            }
            false
        })
        .await?;
        keep_newest(&mut lines);
        let is_complete = is_complete && lines.len() < LINES_MAX;
        Ok((lines, is_complete))
    }

    /// The newest matches before `end`, and whether the time was enough.
    pub(super) async fn positions(
        &self,
        wanted: &Wanted<'_>,
        end: Start,
    ) -> Result<(BTreeSet<Position>, bool), Problem> {
        let (mut ranges, mut found) = (VecDeque::new(), BTreeSet::new());
        for partition in self.partitions() {
            ranges.push_back(self.range(stream_of(self.bus, partition), partition, end).await?);
        }
        let is_complete = read_backwards(ranges, self.bus.subjects.clone(), &mut |range, entry| {
            let event = self.event_of(entry, &range.source.stream, range.partition);
            if event.is_some_and(|event| wanted.is(event.id(), event.source())) {
                let (time, seq) = (entry.record.timestamp, entry.record.seq.0);
                found.insert(Position { time, partition: range.partition, seq });
            }
            if found.len() > EVENTS_MAX {
                found.pop_first();
            }
            !found.is_empty()
        })
        .await?;
        Ok((found, is_complete))
    }

    /// An event with its subject, if it is still stored.
    pub(super) async fn event_at(&self, position: Position) -> Result<Option<(Event, String)>, Problem> {
        let Position { time, partition, seq } = position;
        let source = self.source(stream_of(self.bus, partition));
        let request = FetchRequest {
            from: seq,
            until: seq,
            filters: self.bus.subjects.clone(),
            ..FetchRequest::default()
        };
        let page = source.fetch_patiently(request).await?;
        let entry =
            page.entries.first().filter(|entry| (entry.record.seq.0, entry.record.timestamp) == (seq, time));
        Ok(entry.and_then(|entry| {
            Some((self.event_of(entry, &source.stream, partition)?, entry.subject().to_owned()))
        }))
    }

    fn event_of(&self, entry: &Entry, stream: &str, partition: Option<u32>) -> Option<Event> {
        let message = entry.message(stream);
        (!self.client.is_denied(&entry.record.subject)).then(|| self.bus.event(&message, partition))
    }

    /// Never empty.
    fn partitions(&self) -> Vec<Option<u32>> {
        match self
            .gateway
            .jetstream
            .server
            .directory()
            .partitions(self.client.account(), &self.bus.rules.stream)
        {
            Some(all) => (0..).take(all.groups.len().max(1)).map(Some).collect(),
            None => vec![None],
        }
    }

    async fn range(&self, stream: String, partition: Option<u32>, end: Start) -> Result<Range, Problem> {
        let source = self.source(stream);
        let (first, end) = (source.resolve(Start::All).await?.max(1), source.resolve(end).await?);
        Ok(Range { partition, source, first, end, window: WINDOW })
    }

    fn source(&self, stream: String) -> Source {
        Source {
            jetstream: Arc::clone(&self.gateway.jetstream),
            account: self.client.account().clone(),
            stream,
        }
    }
}

fn keep_newest(lines: &mut Vec<Line<'static>>) {
    lines.sort_by(|one, other| (one.attempt.time, &one.trigger).cmp(&(other.attempt.time, &other.trigger)));
    lines.dedup_by(|one, other| {
        one.position == other.position && one.trigger == other.trigger && one.attempt == other.attempt
    });
    lines.drain(..lines.len().saturating_sub(LINES_MAX));
}

/// Reads a window of each range in turn, from their ends. Once `visit` returns true, each range gets at most one more turn.
/// Returns false if the time is up.
async fn read_backwards(
    mut ranges: VecDeque<Range>,
    filters: Vec<String>,
    visit: &mut (dyn FnMut(&Range, &Entry) -> bool + Send),
) -> Result<bool, Problem> {
    let (deadline, mut is_found) = (clock::monotonic() + TIME_MAX, false);
    while let Some(mut range) = ranges.pop_front() {
        let start = range.end.saturating_sub(range.window).max(range.first);
        let (mut from, mut is_empty) = (start, true);
        while from < range.end {
            if clock::monotonic() >= deadline {
                return Ok(false);
            }
            let request = FetchRequest {
                from,
                until: range.end - 1,
                filters: filters.clone(),
                ..FetchRequest::default()
            };
            let page = range.source.fetch_patiently(request).await?;
            for entry in &page.entries {
                is_found |= visit(&range, entry);
                is_empty = false;
            }
            // An open transaction holds back the rest.
            from = if page.through < from { range.end } else { page.through + 1 };
            tokio::task::yield_now().await;
        }
        // A promotion can leave billions of sequences unused.
        (range.end, range.window) = (start, if is_empty { range.window.saturating_mul(2) } else { WINDOW });
        if start > range.first && !is_found {
            ranges.push_back(range);
        }
    }
    Ok(true)
}
