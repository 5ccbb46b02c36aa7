//! The search of one stream or partition for a page of messages.

use std::sync::Arc;
use std::time::Duration;

use levee_gateway::{Client, Page, Problem, Source};
use levee_protocol::mirror::FetchRequest;
use levee_runtime::clock;
use serde::{Deserialize, Serialize};

use super::criteria::Criteria;
use super::message::{Message, PREVIEW_BYTES, Topic};

/// A page ends after this time, however few messages the scan has found.
pub(super) const SCAN_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
pub(super) enum Direction {
    #[default]
    Forward,
    Backward,
}

#[derive(Clone, Default, Serialize)]
pub(super) struct Messages {
    pub(super) messages: Vec<Message>,
    pub(super) next: u64,
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
}

#[derive(Clone)]
pub(super) struct Scan {
    pub(super) source: Source,
    pub(super) topic: Option<Topic>,
    pub(super) client: Arc<Client>,
    pub(super) filters: Vec<String>,
    pub(super) criteria: Option<Criteria>,
    pub(super) limit: usize,
    pub(super) time_max: Duration,
    pub(super) found: Messages,
}

impl Scan {
    pub(super) async fn forward(&mut self, mut wait_ms: u64) -> Result<(), Problem> {
        let deadline = clock::monotonic() + self.time_max;
        loop {
            let page = self
                .fetch(FetchRequest { from: self.found.next, wait_ms, ..FetchRequest::default() })
                .await?;
            if let Some(last) = self.take(&page, Direction::Forward)? {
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
    pub(super) async fn backward(&mut self) -> Result<(), Problem> {
        let deadline = clock::monotonic() + self.time_max;
        let mut width = self.limit as u64;
        loop {
            let until = self.found.next.max(1);
            let from = until.saturating_sub(width - 1).max(self.found.first_seq).clamp(1, until);
            let page = self.fetch(FetchRequest { from, until, ..FetchRequest::default() }).await?;
            if until > page.last_seq {
                self.found.next = page.last_seq;
            } else if page.through < until {
                width = (width.min(until - from + 1) / 2).max(1);
            } else if let Some(last) = self.take(&page, Direction::Backward)? {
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
    fn take(&mut self, page: &Page, direction: Direction) -> Result<Option<u64>, Problem> {
        let records = page.entries.iter().map(|entry| &entry.record);
        let mut records: Vec<_> = records.filter(|record| !self.client.is_denied(&record.subject)).collect();
        if let Some(criteria) = &mut self.criteria {
            records = criteria.select(&self.source.stream, records)?;
        }
        if direction == Direction::Backward {
            records.reverse();
        }
        let messages = &mut self.found.messages;
        records.truncate(self.limit - messages.len());
        messages.extend(
            records
                .into_iter()
                .map(|record| Message::of(record, PREVIEW_BYTES).within(self.topic.as_ref(), record)),
        );
        Ok(messages.get(self.limit - 1).map(|last| last.seq))
    }
}
