//! One reader's position in a stream. It replays by its own fetches, and then follows the shared tail.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use levee_auth::Rejection;
use levee_events::budget::{Budget, Exhausted};
use levee_events::cesql::Expression;
use levee_events::codec::stored;
use levee_protocol::feed::Lineage;
use levee_protocol::history::Verdict;
use levee_protocol::subject::Filter;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::closing::CloseReason;
use tokio::sync::broadcast::{self, error::RecvError};

use super::page::{Entry, Page, RETRY_INTERVAL, Source, json_of};
use crate::access::Client;
use crate::catalog::BusNode;
use crate::filters::Evaluation;
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::shares::UNCOUNTED_BYTES_MAX;
use crate::shares::budget::{Permit, Share};
use crate::trigger::REDRIVEN_TO;

/// Why a reader gets no more items. The reader is sent the text.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("the stream was deleted and created again")]
    Recreated,
    #[error("event {seq}: {cause}")]
    Filter { seq: u64, cause: Exhausted },
    #[error("{}", .0.detail)]
    Unreadable(Box<Problem>),
    #[error("the server is stopping")]
    Stopping,
    #[error("users or permissions have changed")]
    Reloaded,
    #[error(transparent)]
    Revoked(Rejection),
    #[error("{}", .0.text())]
    Closed(CloseReason),
    #[error("this socket is read-only; POST events to a bus")]
    ReadOnly,
}

/// What a reader is sent.
pub(super) enum Item {
    Event {
        seq: u64,
        json: Bytes,
    },
    /// The messages from `requested` to before `first` no longer exist. If `first` is lower, the stream has gone back to it.
    Gap {
        requested: u64,
        first: u64,
    },
}

impl Item {
    /// The size of its JSON.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Event { json, .. } => json.len(),
            Self::Gap { .. } => 0,
        }
    }
}

/// Items, and the memory for a copy of them on its way to the reader.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) items: Vec<Item>,
    pub(super) permit: Option<Permit>,
}

/// Which messages a reader gets.
pub(super) struct Selection {
    pub(super) client: Arc<Client>,
    pub(super) bus: Option<Arc<BusNode>>,
    /// The filters of the bus, one of which must match.
    pub(super) of_bus: Option<Vec<String>>,
    /// Permissions and tokens name it, so it applies to the stored subject.
    pub(super) subject: Option<Filter>,
    pub(super) cesql: Option<Expression>,
}

pub(super) struct Cursor {
    gateway: Arc<Gateway>,
    source: Source,
    selection: Arc<Selection>,
    /// The page that is being filtered. It is kept here so that a cancelled call does not lose the work.
    selecting: Option<BoxFuture<'static, (Selected, Result<(), Exhausted>)>>,
    /// The first sequence that the reader has not been offered.
    pub(super) next: u64,
    identity: Option<String>,
    /// The lineage whose present history `next` refers to, once that is known.
    pub(super) lineage: Option<Lineage>,
    tail: Option<broadcast::Receiver<Arc<Page>>>,
    is_behind: bool,
    pages: Share,
}

impl Cursor {
    pub(super) fn new(
        gateway: Arc<Gateway>,
        source: Source,
        selection: Selection,
        next: u64,
        lineage: Option<Lineage>,
    ) -> Self {
        let pages = gateway.shares.pages.of(&source.account);
        Self {
            pages,
            gateway,
            source,
            selection: Arc::new(selection),
            selecting: None,
            next,
            identity: lineage.as_ref().map(|lineage| lineage.identity.clone()),
            lineage,
            tail: None,
            is_behind: true,
        }
    }

    pub(super) fn stream(&self) -> &str {
        &self.source.stream
    }

    /// Waits for the next items. The error says why there will be none. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Batch, Ended> {
        loop {
            let Some(selecting) = &mut self.selecting else {
                let Some(page) = self.page().await? else { continue };
                if *self.identity.get_or_insert_with(|| page.identity.clone()) != page.identity {
                    return Err(Ended::Recreated);
                }
                if let Some(gap) = self.follow_history(&page) {
                    return Ok(Batch { items: vec![gap], permit: None });
                }
                self.select(page);
                continue;
            };
            let (Selected { page, next, items, permit, .. }, outcome) = selecting.await;
            self.selecting = None;
            let is_stuck = std::mem::replace(&mut self.next, next) == next;
            match outcome {
                Ok(()) => {}
                Err(exhausted) if is_stuck => return Err(Ended::Filter { seq: next, cause: exhausted }),
                Err(_) => self.select(page),
            }
            if !items.is_empty() {
                return Ok(Batch { items, permit });
            }
            // A filter may pass over a long stream without ever waiting.
            tokio::task::yield_now().await;
        }
    }

    /// Moves the position to the page's history. If it has to go back for that, the page is of no use.
    fn follow_history(&mut self, page: &Page) -> Option<Item> {
        let present = page.lineage.as_ref().filter(|_| page.lineage != self.lineage)?;
        let position = self.lineage.replace(present.clone())?.position(self.next - 1);
        let Verdict::GoBack { seq, .. } = present.locate(&position) else { return None };
        let requested = std::mem::replace(&mut self.next, seq + 1);
        self.is_behind = true;
        Some(Item::Gap { requested, first: self.next })
    }

    /// Begins to filter a page from the position on, and to wait for the memory to send the result.
    fn select(&mut self, page: Arc<Page>) {
        let (gateway, account) = (Arc::clone(&self.gateway), self.source.account.clone());
        let (selection, stream) = (Arc::clone(&self.selection), self.source.stream.clone());
        let gap =
            (self.next < page.first_seq).then_some(Item::Gap { requested: self.next, first: page.first_seq });
        let selected = Selected {
            next: self.next.max(page.first_seq),
            items: Vec::from_iter(gap),
            permit: None,
            selection,
            stream,
            page,
        };
        let selecting = async move {
            let (mut selected, outcome) = gateway.filters.run(&account, selected).await;
            let bytes: usize = selected.items.iter().map(Item::bytes).sum();
            if bytes > UNCOUNTED_BYTES_MAX {
                selected.permit = Some(gateway.shares.responses.of(&account).take(bytes).await);
            }
            (selected, outcome)
        };
        self.selecting = Some(selecting.boxed());
    }

    /// A page that starts at or before the position; `None` to try again.
    async fn page(&mut self) -> Result<Option<Arc<Page>>, Ended> {
        if let Some(tail) = self.tail.as_mut().filter(|_| !self.is_behind) {
            match tail.recv().await {
                // The tail may still have pages of an earlier history, so only the reader's own fetch brings another.
                Ok(page) if page.from <= self.next && page.lineage == self.lineage => return Ok(Some(page)),
                Ok(_) => {}
                Err(RecvError::Lagged(_) | RecvError::Closed) => self.tail = None,
            }
            self.is_behind = true;
        }
        let reserved = self.reserve_page().await;
        match self.source.page(self.next, Duration::ZERO).await {
            Ok(page) => {
                let is_last = page.through >= page.last_seq;
                // One more fetch after subscribing covers what the tail sent just before.
                self.is_behind = !is_last || self.tail.is_none();
                if is_last && self.tail.is_none() {
                    self.tail =
                        Some(self.gateway.tails.subscribe(&self.source, page.through + 1, &self.pages));
                }
                Ok(Some(Arc::new(page.counted(reserved))))
            }
            Err(problem) if problem.is(StatusCode::SERVICE_UNAVAILABLE) && problem.err_code.is_none() => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                Ok(None)
            }
            Err(problem) => Err(Ended::Unreadable(Box::new(problem))),
        }
    }

    /// Cancel safe.
    async fn reserve_page(&mut self) -> Permit {
        let cost = Page::cost_max(self.gateway.sessions.limits().max_payload);
        if let Ok(permit) = self.pages.try_take(cost) {
            return permit;
        }
        // The pages that the tail keeps for this reader may be what it waits for.
        self.tail = None;
        self.pages.take(cost).await
    }
}

/// The items of a page, up to `next`.
struct Selected {
    selection: Arc<Selection>,
    stream: String,
    page: Arc<Page>,
    next: u64,
    items: Vec<Item>,
    permit: Option<Permit>,
}

impl Evaluation for Selected {
    fn resume(&mut self, budget: &Budget) -> Result<(), Exhausted> {
        let first = self.page.entries.partition_point(|entry| entry.record.seq.0 < self.next);
        for entry in &self.page.entries[first..] {
            self.next = entry.record.seq.0;
            self.items.extend(self.selection.item(entry, &self.stream, budget)?);
        }
        self.next = self.next.max(self.page.through + 1);
        Ok(())
    }

    fn data_bytes(&self) -> usize {
        self.page.data_bytes_max()
    }
}

impl Selection {
    fn item(&self, entry: &Entry, stream: &str, budget: &Budget) -> Result<Option<Item>, Exhausted> {
        let (subject, header) = (&entry.record.subject, &entry.record.header);
        let matches = |filter: &String| levee_protocol::subject::matches(filter.as_bytes(), subject);
        let is_selected = self.subject.as_ref().is_none_or(|filter| filter.matches(subject))
            && self.of_bus.as_ref().is_none_or(|filters| filters.iter().any(matches));
        if !is_selected || self.client.is_denied(subject) {
            return Ok(None);
        }
        // A redriven dead letter is a second copy, meant for one trigger.
        if self.bus.is_some() && HeaderBlock(header).get(REDRIVEN_TO).is_some() {
            return Ok(None);
        }
        let bus = self.bus.as_ref().map(|node| &node.bus.value);
        let is_wrapped = || entry.event(stream).kind() == stored::WRAPPED_TYPE;
        let rewrapped = bus
            .filter(|bus| bus.rules.spec.bindings || (bus.rules.wrap_as().is_some() && is_wrapped()))
            .map(|bus| bus.event(&entry.message(stream), None));
        let event = rewrapped.as_ref().unwrap_or_else(|| entry.event(stream));
        if let Some(cesql) = &self.cesql
            && !cesql.matches_within(event, budget)?
        {
            return Ok(None);
        }
        Ok(Some(Item::Event {
            seq: entry.record.seq.0,
            json: rewrapped.as_ref().map_or_else(|| entry.json(stream), json_of),
        }))
    }
}
