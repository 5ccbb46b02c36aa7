//! One reader's position in a stream. It replays by its own fetches, and then follows the shared tail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use levee_events::cesql::Expression;
use levee_events::codec::stored;
use levee_protocol::subject::Filter;
use levee_protocol::wire::headers::HeaderBlock;
use tokio::sync::broadcast::{self, error::RecvError};

use super::page::{Entry, Page, RETRY_INTERVAL, Source, json_of};
use crate::access::Client;
use crate::catalog::BusNode;
use crate::gateway::Gateway;
use crate::trigger::REDRIVEN_TO;

/// What a reader is sent.
pub(super) enum Item {
    Event {
        seq: u64,
        json: Bytes,
    },
    /// The messages from `requested` to before `first` no longer exist.
    Gap {
        requested: u64,
        first: u64,
    },
}

/// Which messages a reader gets.
pub(super) struct Selection {
    pub(super) client: Arc<Client>,
    pub(super) bus: Option<Arc<BusNode>>,
    /// All must match.
    pub(super) subjects: Vec<Filter>,
    pub(super) cesql: Option<Expression>,
}

pub(super) struct Cursor {
    gateway: Arc<Gateway>,
    source: Source,
    selection: Selection,
    /// The first sequence that the reader has not been offered.
    pub(super) next: u64,
    identity: Option<String>,
    tail: Option<broadcast::Receiver<Arc<Page>>>,
    is_behind: bool,
}

impl Cursor {
    pub(super) fn new(gateway: Arc<Gateway>, source: Source, selection: Selection, next: u64) -> Self {
        Self { gateway, source, selection, next, identity: None, tail: None, is_behind: true }
    }

    pub(super) fn stream(&self) -> &str {
        &self.source.stream
    }

    /// Waits for the next items. The error says why there will be none. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Vec<Item>, String> {
        loop {
            let Some(page) = self.page().await? else { continue };
            if *self.identity.get_or_insert_with(|| page.identity.clone()) != page.identity {
                return Err("the stream was deleted and created again".to_owned());
            }
            let mut items = Vec::new();
            if self.next < page.first_seq {
                items.push(Item::Gap { requested: self.next, first: page.first_seq });
            }
            let unread = page.entries.iter().filter(|entry| entry.record.seq.0 >= self.next);
            items.extend(unread.filter_map(|entry| self.selection.item(entry, &self.source.stream)));
            self.next = self.next.max(page.through + 1).max(page.first_seq);
            if !items.is_empty() {
                return Ok(items);
            }
            // A filter may pass over a long stream without ever waiting.
            tokio::task::yield_now().await;
        }
    }

    /// A page that starts at or before the position; `None` to try again.
    async fn page(&mut self) -> Result<Option<Arc<Page>>, String> {
        if let Some(tail) = self.tail.as_mut().filter(|_| !self.is_behind) {
            match tail.recv().await {
                Ok(page) if page.from <= self.next => return Ok(Some(page)),
                Ok(_) => {}
                Err(RecvError::Lagged(_) | RecvError::Closed) => self.tail = None,
            }
            self.is_behind = true;
        }
        match self.source.page(self.next, Duration::ZERO).await {
            Ok(page) => {
                let is_last = page.through >= page.last_seq;
                // One more fetch after subscribing covers what the tail sent just before.
                self.is_behind = !is_last || self.tail.is_none();
                if is_last && self.tail.is_none() {
                    self.tail = Some(self.gateway.tails.subscribe(&self.source, page.through + 1));
                }
                Ok(Some(Arc::new(page)))
            }
            Err(problem) if problem.is(StatusCode::SERVICE_UNAVAILABLE) && problem.err_code.is_none() => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                Ok(None)
            }
            Err(problem) => Err(problem.detail),
        }
    }
}

impl Selection {
    fn item(&self, entry: &Entry, stream: &str) -> Option<Item> {
        let (subject, header) = (&entry.record.subject, &entry.record.header);
        if !self.subjects.iter().all(|filter| filter.matches(subject)) || self.client.is_denied(subject) {
            return None;
        }
        // A redriven dead letter is a second copy, meant for one trigger.
        if self.bus.is_some() && HeaderBlock(header).get(REDRIVEN_TO).is_some() {
            return None;
        }
        let wrap_as = self.bus.as_ref().and_then(|node| node.bus.value.rules.wrap_as());
        let is_wrapped = || entry.event(stream).kind() == stored::WRAPPED_TYPE;
        let rewrapped =
            wrap_as.filter(|_| is_wrapped()).map(|wrap_as| entry.message(stream).to_event(Some(wrap_as)));
        let event = rewrapped.as_ref().unwrap_or_else(|| entry.event(stream));
        if self.cesql.as_ref().is_some_and(|cesql| !cesql.matches(event)) {
            return None;
        }
        Some(Item::Event {
            seq: entry.record.seq.0,
            json: rewrapped.as_ref().map_or_else(|| entry.json(stream), json_of),
        })
    }
}
