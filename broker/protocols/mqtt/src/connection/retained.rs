//! The retained messages that a subscription brings.
//!
//! A publisher stores a retained message before it routes it. So a subscriber misses none if it reads them after every server
//! knows its subscription.

use std::collections::{BTreeSet, VecDeque};

use futures::future::try_join_all;
use levee_protocol::ids::Seq;
use levee_protocol::record::Record;
use levee_protocol::subject;
use levee_router::local_client::Received;
use levee_stream_handle::Page;

use super::Connection;
use super::deliver::Origin;
use crate::store::{RETAINED, Store, StoreError};
use crate::subscriptions::Subscription;

/// The next pages are read when less than this is queued.
const QUEUED_BYTES_MAX: usize = 256 << 10;
/// Pages that are read at once, which share a round of the quorum.
const CONCURRENCY: usize = 16;

/// The retained messages that are still to be read.
#[derive(Default)]
pub(super) struct RetainedReads {
    reads: VecDeque<Read>,
    /// Whether some are for subscriptions that the other servers may not know yet.
    needs_flush: bool,
}

struct Read {
    /// That of the subscription.
    number: u64,
    /// In the stream.
    filter: String,
    from: Seq,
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
    pub(super) fn request_retained(&mut self, wanted: Vec<(u64, bool)>) {
        let replaced: BTreeSet<u64> =
            wanted.iter().filter(|(_, replaces)| *replaces).map(|(number, _)| *number).collect();
        if !replaced.is_empty() {
            // The rest of an earlier read would repeat what the new one brings.
            self.retained.reads.retain(|read| !replaced.contains(&read.number));
        }
        for (number, _) in wanted {
            let subjects = self.subscriptions.get(number).into_iter().flat_map(Subscription::subjects);
            let read =
                |subject| Read { number, filter: format!("{}{subject}", RETAINED.prefix), from: Seq(1) };
            self.retained.reads.extend(subjects.map(read));
            self.retained.needs_flush = true;
        }
    }

    pub(super) fn wants_retained(&self) -> bool {
        self.has_retained_reads() && self.queue.bytes() < QUEUED_BYTES_MAX
    }

    pub(super) fn has_retained_reads(&self) -> bool {
        !self.retained.reads.is_empty()
    }

    /// Queues the next pages.
    pub(super) async fn read_retained(&mut self) -> Result<(), StoreError> {
        let (store, RetainedReads { reads, needs_flush }) = (&self.account.store, &mut self.retained);
        if std::mem::take(needs_flush) {
            store.flush_subscriptions().await;
        }
        let waiting = std::iter::from_fn(|| reads.pop_front());
        let begun: Vec<Read> =
            waiting.filter(|read| self.subscriptions.get(read.number).is_some()).take(CONCURRENCY).collect();
        let pages: Vec<_> = begun.iter().map(|read| read.page(store)).collect();
        let pages = try_join_all(pages).await?;
        for (read, page) in begun.into_iter().zip(pages) {
            for Record { subject, header, payload, .. } in page.records {
                if !payload.is_empty() && subject.starts_with(RETAINED.prefix.as_bytes()) {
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
