//! A page of a partitioned stream. Its partitions are scanned side by side, and their messages are merged by time.

use std::cmp::Ordering;
use std::fmt;
use std::time::Duration;

use futures::StreamExt as _;
use http::StatusCode;
use levee_events::resource::Start;
use levee_gateway::{Problem, Source};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::mirror::FetchRequest;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::{KeyRule, partition_name};
use levee_runtime::clock;
use serde::Serialize;
use tokio::time::Instant;

use super::message::{Message, Topic};
use super::scan::{Direction, SCAN_TIME_MAX, Scan};

/// The partitions that one request reads at a time.
const CONCURRENCY: u32 = 8;
/// How long a page waits for partitions that have no leader, however many they are.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
/// With these errors of a partition, the others are still shown.
const LEFT_OUT: [StatusCode; 3] =
    [StatusCode::SERVICE_UNAVAILABLE, StatusCode::NOT_FOUND, StatusCode::FORBIDDEN];

pub(super) struct Partitioned {
    count: u32,
    key: KeyRule,
}

/// The point just before a message, in the order of time, partition and sequence. Forward pages start with that message,
/// and backward pages with the one before it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Cursor {
    time: i64,
    partition: u32,
    /// 0 if it is not known.
    seq: u64,
}

#[derive(Default, Serialize)]
pub(super) struct MergedPage {
    messages: Vec<Message>,
    partitions: u32,
    /// The cursor of this page, if there are messages on its other side.
    start: Option<String>,
    /// The cursor of the next page, if there is one.
    next: Option<String>,
    /// The sequences between the start of this page and the end in its direction.
    remaining: u64,
    /// The partitions that are left out, because they do not respond or the user may not read them.
    unavailable: Vec<u32>,
}

/// What the scan of one partition has found.
struct Part {
    messages: Vec<Message>,
    /// Where it has stopped, unless it has reached the end.
    stop: Option<Cursor>,
    remaining: u64,
    has_others: bool,
}

impl Partitioned {
    /// `None` unless the source is a partitioned stream.
    pub(super) fn of(Source { jetstream, account, stream }: &Source) -> Option<Self> {
        let is_served = jetstream.server.accounts().may_have_streams(account);
        jetstream.nodes.meta().read(|meta| {
            let record = meta.partitioned(account, stream).filter(|_| is_served)?;
            Some(Self { count: record.count(), key: KeyRule::of(&record.config) })
        })
    }

    /// Reads each partition like `whole`, which names their stream.
    pub(super) async fn page(
        &self,
        whole: &Scan,
        from: &str,
        direction: Direction,
    ) -> Result<MergedPage, Problem> {
        let start = Cursor::parse(from)?;
        let order = |one: &Cursor, other: &Cursor| {
            if direction == Direction::Forward { one.cmp(other) } else { other.cmp(one) }
        };
        let deadline = clock::monotonic() + ELECTION_WAIT;
        let mut parts = futures::stream::iter(0..self.count)
            .map(|index| async move {
                tokio::select! {
                    part = self.read(whole, index, start, direction) => (index, part),
                    problem = leaderless(&whole.source, index, deadline) => (index, Err(problem)),
                }
            })
            .buffer_unordered(CONCURRENCY as usize);
        let (mut page, mut stops) =
            (MergedPage { partitions: self.count, ..MergedPage::default() }, Vec::new());
        while let Some((index, part)) = parts.next().await {
            let mut part = match part {
                Ok(part) => part,
                Err(problem) if LEFT_OUT.iter().any(|status| problem.is(*status)) => {
                    page.unavailable.push(index);
                    continue;
                }
                Err(problem) => return Err(problem),
            };
            stops.extend(part.stop);
            page.remaining += part.remaining;
            if part.has_others {
                page.start = start.map(|start| start.to_string());
            }
            // Only one page is kept, however many partitions there are.
            page.messages.append(&mut part.messages);
            page.messages.sort_by(|one, other| order(&Cursor::before(one), &Cursor::before(other)));
            if page.messages.len() > whole.limit {
                page.messages.truncate(whole.limit);
                stops.extend(page.messages.last().map(|last| Cursor::behind(last, direction)));
            }
        }
        // The next page starts at the earliest stop, so what lies beyond it is left to that page.
        if let Some(next) = stops.into_iter().min_by(order) {
            page.messages.retain(|message| order(&Cursor::behind(message, direction), &next).is_le());
            page.next = Some(next.to_string());
        }
        page.unavailable.sort_unstable();
        Ok(page)
    }

    async fn read(
        &self,
        whole: &Scan,
        index: u32,
        start: Option<Cursor>,
        direction: Direction,
    ) -> Result<Part, Problem> {
        let mut scan = whole.clone();
        scan.source.stream = partition_name(&whole.source.stream, index);
        scan.topic = Some(Topic { partition: Some(index), key: self.key.clone() });
        scan.time_max = SCAN_TIME_MAX / self.count.div_ceil(CONCURRENCY);
        // A rule may deny one partition.
        whole.client.require_api(Endpoint::MessageGet, &[&scan.source.stream])?;
        let boundary = match start {
            Some(cursor) => cursor.start_in(index),
            None if direction == Direction::Forward => Start::All,
            None => Start::New,
        };
        let boundary = match boundary {
            Start::Sequence(seq) => seq,
            other => scan.source.resolve(other).await?,
        };
        scan.found.next = if direction == Direction::Forward { boundary } else { boundary.saturating_sub(1) };
        let stop = scan_to_stop(&mut scan, index, boundary, direction).await?;
        let (first, last) = (scan.found.first_seq.max(1), scan.found.last_seq);
        let (before, after) =
            (boundary.saturating_sub(first), (last + 1).saturating_sub(boundary.max(first)));
        let (remaining, others) =
            if direction == Direction::Forward { (after, before) } else { (before, after) };
        Ok(Part { messages: scan.found.messages, stop, remaining, has_others: others > 0 })
    }
}

/// Returns only if the partition has no leader after the deadline. Its scan only reads, so it can then be dropped.
async fn leaderless(whole: &Source, index: u32, deadline: Instant) -> Problem {
    tokio::time::sleep_until(deadline).await;
    let directory = whole.jetstream.server.directory();
    let group = directory.group(&whole.account, &partition_name(&whole.stream, index));
    if group.and_then(|group| directory.ready_leader(group)).is_some() {
        std::future::pending::<()>().await;
    }
    Problem::unavailable("the partition has no leader")
}

/// Scans from the point before `boundary`. Returns where it has stopped, unless it has reached the end.
async fn scan_to_stop(
    scan: &mut Scan,
    partition: u32,
    boundary: u64,
    direction: Direction,
) -> Result<Option<Cursor>, Problem> {
    if direction == Direction::Backward && scan.found.next == 0 {
        let page =
            scan.source.fetch_patiently(FetchRequest { bytes_max: 1, ..FetchRequest::default() }).await?;
        (scan.found.first_seq, scan.found.last_seq) = (page.first_seq, page.last_seq);
        return Ok(None);
    }
    loop {
        match direction {
            Direction::Forward => scan.forward(0).await?,
            Direction::Backward => scan.backward().await?,
        }
        let found = &scan.found;
        if !(found.first_seq.max(1)..=found.last_seq).contains(&found.next) {
            return Ok(None);
        }
        if let Some(last) = found.messages.get(scan.limit - 1) {
            return Ok(Some(Cursor::behind(last, direction)));
        }
        // It has run out of time. A cursor needs the time of the message after the point that it has reached.
        let from = found.next + u64::from(direction == Direction::Backward);
        let page = scan
            .source
            .fetch_patiently(FetchRequest { from, bytes_max: 1, ..FetchRequest::default() })
            .await?;
        let next = page.entries.first().map(|entry| &entry.record);
        // Otherwise it has passed only a gap, and that cursor would not advance.
        if let Some(record) = next.filter(|record| direction == Direction::Forward || record.seq.0 < boundary)
        {
            return Ok(Some(Cursor { time: record.timestamp.0, partition, seq: record.seq.0 }));
        }
    }
}

impl Cursor {
    /// `None` stands for the first or the last message, depending on the direction.
    fn parse(from: &str) -> Result<Option<Self>, Problem> {
        if from.is_empty() || from == "all" {
            return Ok(None);
        }
        let of_page = || {
            let mut numbers = from.splitn(3, '_');
            Some(Self {
                time: numbers.next()?.parse().ok()?,
                partition: numbers.next()?.parse().ok()?,
                seq: numbers.next()?.parse().ok()?,
            })
        };
        let of_time = || Timestamp::parse(from).ok().map(|time| Self { time: time.0, partition: 0, seq: 0 });
        of_page().or_else(of_time).map(Some).ok_or_else(|| {
            Problem::bad_request("from: each partition has its own sequences; expected all, an RFC 3339 time or a page's cursor")
        })
    }

    fn before(message: &Message) -> Self {
        Self { time: message.time.0, partition: message.partition.unwrap_or(0), seq: message.seq }
    }

    /// Where a page continues that ends with this message.
    fn behind(message: &Message, direction: Direction) -> Self {
        Self { seq: message.seq + u64::from(direction == Direction::Forward), ..Self::before(message) }
    }

    /// The first message of a partition that is not before the cursor.
    fn start_in(self, partition: u32) -> Start {
        match partition.cmp(&self.partition) {
            Ordering::Equal if self.seq > 0 => Start::Sequence(self.seq),
            Ordering::Less => Start::Time(Timestamp(self.time.saturating_add(1))),
            Ordering::Equal | Ordering::Greater => Start::Time(Timestamp(self.time)),
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}_{}_{}", self.time, self.partition, self.seq)
    }
}
