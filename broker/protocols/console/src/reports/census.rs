//! Counts that no stream's state has, because they depend on headers: the dead letters of each consumer, and the deleted keys of a
//! bucket. They take a bounded read of the stream, which all viewers share until the stream changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use levee_gateway::Source;
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::mirror::FetchRequest;
use levee_protocol::record::Record;
use levee_protocol::wire::headers::HeaderBlock;
use levee_reports::view::{Key, Stream};
use levee_runtime::clock;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::console::Console;
use crate::content::keys::Operation;

/// How long one request reads streams. Later requests reach the others.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How much of one stream is read.
const BYTES_MAX: u64 = 8 << 20;
/// The census of a stream that has changed is reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 20;
/// A census without viewers is evicted after this time.
const UNUSED_MAX: Duration = Duration::from_secs(60);

/// A number, or only a bound if not all messages could be read.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Count {
    pub(super) count: u64,
    pub(super) is_exact: bool,
}

/// By stream and subject filter.
#[derive(Default)]
pub(crate) struct Censuses(Mutex<BTreeMap<(Key, Option<String>), Cached>>);

struct Cached {
    census: Arc<Census>,
    version: Version,
    expires: Instant,
    used: Instant,
}

/// A stream's creation, last sequence and messages. Every change of its contents changes one of them.
type Version = (String, Seq, u64);

#[derive(Default)]
struct Census {
    /// By the stream or partition, and the consumer, that they came from.
    dead_letters: BTreeMap<(String, String), u64>,
    /// The subjects whose newest message deletes a key. It is 0 unless the census is complete.
    deleted_keys: u64,
    is_complete: bool,
    /// The bytes that were read.
    bytes: u64,
}

/// Counts for one request.
pub(super) struct Counter<'a> {
    console: &'a Console,
    deadline: Instant,
}

impl<'a> Counter<'a> {
    pub(super) fn new(console: &'a Console) -> Self {
        let now = clock::monotonic();
        console.censuses.0.lock().retain(|_, cached| now - cached.used < UNUSED_MAX);
        Self { console, deadline: now + TIMEOUT }
    }

    /// The dead letters that a stream or partition has of a consumer in these streams or partitions. The bound is a lower one.
    pub(super) async fn dead_letters(
        &self,
        group: &Stream,
        subject: Option<&str>,
        origins: &[&str],
        consumer: &str,
    ) -> Count {
        let census = self.census(group, subject).await;
        let of = |origin: &&str| census.dead_letters.get(&((*origin).to_owned(), consumer.to_owned()));
        Count { count: origins.iter().filter_map(of).sum(), is_exact: census.is_complete }
    }

    /// The keys of a bucket that have a value. The bound is an upper one.
    pub(super) async fn keys(&self, bucket: &Stream) -> Option<Count> {
        let state = bucket.state.as_ref()?;
        let census = if state.bytes <= BYTES_MAX { self.census(bucket, None).await } else { Arc::default() };
        Some(Count {
            count: state.num_subjects.saturating_sub(census.deleted_keys),
            is_exact: census.is_complete,
        })
    }

    async fn census(&self, group: &Stream, filter: Option<&str>) -> Arc<Census> {
        let Some(state) = group.state.as_ref().filter(|_| group.is_current) else { return Arc::default() };
        if state.messages == 0 {
            return Arc::new(Census { is_complete: true, ..Census::default() });
        }
        let (key, began) = ((group.key(), filter.map(str::to_owned)), clock::monotonic());
        let version = (group.created.clone(), state.last_seq, state.messages);
        if let Some(cached) = self.console.censuses.0.lock().get_mut(&key) {
            cached.used = began;
            if cached.serves(&version, began) {
                return Arc::clone(&cached.census);
            }
        }
        if began >= self.deadline {
            return Arc::default();
        }
        let mut census = Census::default();
        let read = tokio::time::timeout_at(self.deadline, self.read(group, filter, &mut census)).await;
        census.is_complete = read == Ok(Some(()));
        let (census, used) = (Arc::new(census), clock::monotonic());
        let expires = used + (used - began) * REUSE_FACTOR;
        self.console
            .censuses
            .0
            .lock()
            .insert(key, Cached { census: Arc::clone(&census), version, expires, used });
        census
    }

    /// `None` unless it has reached the end.
    async fn read(&self, group: &Stream, filter: Option<&str>, census: &mut Census) -> Option<()> {
        let source = source_of(self.console, group)?;
        let (mut from, mut deleted) = (0, BTreeSet::new());
        while census.bytes <= BYTES_MAX {
            let filters = filter.map(str::to_owned).into_iter().collect();
            let page = source
                .fetch_patiently(FetchRequest { from, filters, ..FetchRequest::default() })
                .await
                .ok()?;
            for record in page.entries.iter().map(|entry| &entry.record) {
                census.bytes += (record.subject.len() + record.header.len() + record.payload.len()) as u64;
                census.count_dead_letter(record);
                if Operation::of(record) == Operation::Put {
                    deleted.remove(&record.subject);
                } else {
                    deleted.insert(record.subject.clone());
                }
            }
            if page.through >= page.last_seq {
                census.deleted_keys = deleted.len() as u64;
                return Some(());
            }
            from = page.through + 1;
            // A local fetch never waits, and the timeout needs a chance to end the read.
            tokio::task::yield_now().await;
        }
        None
    }
}

impl Cached {
    /// Another read of an unchanged stream gets further only if the last one failed or ran out of time.
    fn serves(&self, version: &Version, now: Instant) -> bool {
        let is_final = self.census.is_complete || self.census.bytes > BYTES_MAX;
        now < self.expires || (self.version == *version && is_final)
    }
}

impl Census {
    fn count_dead_letter(&mut self, record: &Record) {
        let headers = HeaderBlock(&record.header);
        if let Some((stream, consumer)) =
            headers.get_str("Levee-Dead-Stream").zip(headers.get_str("Levee-Dead-Consumer"))
        {
            *self.dead_letters.entry((stream.to_owned(), consumer.to_owned())).or_default() += 1;
        }
    }
}

/// Reads a stream or partition of the view, as no user.
pub(super) fn source_of(console: &Console, group: &Stream) -> Option<Source> {
    Some(Source {
        jetstream: Arc::clone(console.monitor.jetstream.as_ref()?),
        account: AccountName::parse(&group.account).ok()?,
        stream: group.name.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_is_too_large_is_not_read_again_until_it_changes() {
        let now = clock::monotonic();
        let version = |last_seq: u64| (String::new(), Seq(last_seq), 1);
        let cut_short = |bytes: u64| Cached {
            census: Arc::new(Census { bytes, ..Census::default() }),
            version: version(1),
            expires: now,
            used: now,
        };

        assert!(cut_short(BYTES_MAX + 1).serves(&version(1), now));
        assert!(!cut_short(BYTES_MAX + 1).serves(&version(2), now));
        assert!(!cut_short(BYTES_MAX).serves(&version(1), now));
    }
}
