//! The retained messages that a subscription brings.
//!
//! A publisher stores a retained message before it routes it. So a subscriber misses none if it reads them after every server
//! knows its subscription.
//!
//! It could then get a message both ways, and an older one after the stored one. So the stream's last sequence at that moment, the
//! subscription's *start*, divides them: it gets the messages up to there from the stream, and only later ones from their publishers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::try_join_all;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::subject;
use levee_router::local_client::Received;
use levee_runtime::clock;
use levee_stream_handle::Page;
use tokio::time::Instant;

use super::Connection;
use super::deliver::Origin;
use crate::headers::{Flags, Position};
use crate::store::{RETAINED, Store, StoreError};

/// The next pages are read when less than this is queued.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// Pages that are read at once, which share a round of the quorum.
const CONCURRENCY: usize = 16;
/// How long earlier messages may arrive. A start must not be kept for good, because a restore reuses sequences.
const START_AGE_MAX: Duration = Duration::from_secs(10);

/// The retained messages that are still to be read.
#[derive(Default)]
pub(super) struct RetainedReads {
    reads: VecDeque<Read>,
    /// Those of the recent subscriptions, by their number, each with when it expires.
    starts: BTreeMap<u64, (Position, Instant)>,
}

impl RetainedReads {
    /// Whether a published message precedes the start of a subscription, which gets it or a newer one from the stream.
    #[inline]
    pub(super) fn covers(&self, number: u64, flags: &Flags<'_>) -> bool {
        flags.position.is_some_and(|position| {
            let start = self.starts.get(&number).filter(|(_, expires)| clock::monotonic() < *expires);
            start.is_some_and(|(start, _)| position.stream == start.stream && position.seq <= start.seq)
        })
    }

    pub(super) fn forget(&mut self, number: u64) {
        self.starts.remove(&number);
    }

    pub(super) fn shrink(&mut self) {
        let now = clock::monotonic();
        self.starts.retain(|_, (_, expires)| now < *expires);
    }
}

struct Read {
    /// That of the subscription.
    number: u64,
    /// In the stream.
    filter: String,
    from: Seq,
    /// The start of the subscription.
    last: Seq,
}

impl Read {
    async fn page(&self, store: &Store) -> Result<Page, StoreError> {
        if subject::has_wildcard(self.filter.as_bytes()) {
            return store.latest(&RETAINED, &self.filter, self.from).await;
        }
        Ok(Page { records: Vec::from_iter(store.last(&RETAINED, &self.filter).await?), next: None })
    }
}

impl Connection {
    /// Takes the numbers of subscriptions, each with whether it replaces one.
    pub(super) async fn request_retained(&mut self, wanted: Vec<(u64, bool)>) -> Result<(), StoreError> {
        if wanted.is_empty() {
            return Ok(());
        }
        let store = &self.account.store;
        store.flush_subscriptions().await;
        // The stream's info could come from a deposed leader.
        let last = store.last(&RETAINED, ">").await?.map_or(Seq::NONE, |record| record.seq);
        let start = (store.retained_position(last.0), clock::monotonic() + START_AGE_MAX);
        let replaced: BTreeSet<u64> =
            wanted.iter().filter(|(_, replaces)| *replaces).map(|(number, _)| *number).collect();
        if !replaced.is_empty() {
            // The rest of an earlier read would repeat what the new one brings.
            self.retained.reads.retain(|read| !replaced.contains(&read.number));
        }
        for (number, replaces) in wanted {
            let Some(subscription) = self.subscriptions.get(number) else { continue };
            let read = |subject| Read {
                number,
                filter: format!("{}{subject}", RETAINED.prefix),
                from: Seq(1),
                last,
            };
            self.retained.reads.extend(subscription.subjects().map(read));
            // A subscription that is repeated must not lose its queued messages.
            if !(replaces && subscription.is_queued()) {
                self.retained.starts.insert(number, start);
            }
        }
        if let Some(feed) = &mut self.feed {
            feed.mark_backlog(&self.window);
        }
        Ok(())
    }

    /// The messages that were queued for the session come first, because they may be older states.
    pub(super) fn wants_retained(&self) -> bool {
        self.has_retained_reads()
            && self.queue.bytes() < QUEUED_BYTES_MAX
            && !self.feed.as_ref().is_some_and(|feed| feed.has_marked_backlog())
    }

    pub(super) fn has_retained_reads(&self) -> bool {
        !self.retained.reads.is_empty()
    }

    /// Queues the next pages.
    pub(super) async fn read_retained(&mut self) -> Result<(), StoreError> {
        let (store, reads) = (&self.account.store, &mut self.retained.reads);
        let waiting = std::iter::from_fn(|| reads.pop_front());
        let begun: Vec<Read> =
            waiting.filter(|read| self.subscriptions.get(read.number).is_some()).take(CONCURRENCY).collect();
        let pages: Vec<_> = begun.iter().map(|read| read.page(store)).collect();
        let pages = try_join_all(pages).await?;
        for (read, page) in begun.into_iter().zip(pages) {
            for Record { seq, subject, header, payload, .. } in page.records {
                // The copy of a Sparkplug birth message is only stored.
                let is_published = seq > read.last && Flags::parse(&header).retain;
                if !is_published && !payload.is_empty() && subject.starts_with(RETAINED.prefix.as_bytes()) {
                    let subject = subject.slice(RETAINED.prefix.len()..);
                    let message = Received { subject, header, payload, ..Received::default() };
                    self.queue.push(Origin::Retained(read.number), message);
                }
            }
            if let Some(from) = page.next {
                reads.push_front(Read { from, ..read });
            }
        }
        if reads.is_empty() {
            reads.shrink_to_fit();
        }
        Ok(())
    }
}
