//! Hot path: what a pull request's owner and a leader exchange about it (broker/design/consumers.md).
//!
//! The owner is the node whose client sent the request. It assigns the request to a leader with a [`Tracking`], and the leader
//! sends a [`Report`] along with each flush of deliveries. So the owner always knows what is left, and can assign that again.

use levee_protocol::api::PullRequest;
use levee_protocol::ids::NodeId;
use levee_protocol::time::Nanos;

use crate::consumer::notice::Unfilled;

/// How many of the latest reports are searched for one of the same request.
const MERGE_WINDOW: usize = 8;

/// Identifies one assignment of a request.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Ticket {
    /// The node that gets the reports.
    pub owner: NodeId,
    /// Unique among the owner's tickets of this scope.
    pub id: u64,
    /// How much of the request the leader serves.
    pub scope: PullScope,
}

/// How much of a request a leader serves.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum PullScope {
    /// All of it, with its heartbeats.
    Whole,
    /// What one partition can deliver now. The owner sends the heartbeats.
    Slice,
    /// Nothing: it has no client, and ends as soon as the partition could deliver a message.
    Probe,
}

/// The state of a request when it is assigned to a leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Tracking {
    /// Goes into the reports.
    pub ticket: Ticket,
    /// What the client has received so far.
    pub served: Served,
    /// How long the owner has had the request. Zero if it is assigned on arrival.
    pub age: Nanos,
    /// Of a slice: the most messages that it takes.
    pub messages_max: u64,
    /// Of a request's first slice: how many others wait at the owner, for `max_waiting`.
    pub queued: u64,
}

impl Tracking {
    /// The state of a request that has just arrived.
    #[must_use]
    pub fn new(ticket: Ticket) -> Self {
        Self { ticket, served: Served::default(), age: Nanos::ZERO, messages_max: u64::MAX, queued: 0 }
    }

    /// Takes a request back. A leader replaces a request by one with the same ticket, and ends that without a status if nothing is
    /// left of it.
    #[must_use]
    pub fn recall(ticket: Ticket) -> Self {
        Self { served: Served { messages: u64::MAX, bytes: u64::MAX }, age: Nanos(1), ..Self::new(ticket) }
    }
}

/// Deliveries to one request.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Served {
    /// Their number.
    pub messages: u64,
    /// Their size, as it counts against `max_bytes`.
    pub bytes: u64,
}

impl Served {
    /// Adds later deliveries.
    pub fn add(&mut self, more: Self) {
        self.messages = self.messages.saturating_add(more.messages);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }

    /// Whether these deliveries end a request without a status. A full batch with bytes left gets one from a leader.
    #[must_use]
    pub fn fills(self, request: &PullRequest) -> bool {
        let left = self.left_of(request);
        if request.max_bytes > 0 { left.bytes == 0 } else { left.messages == 0 }
    }

    /// What these deliveries leave of a request.
    #[must_use]
    pub fn left_of(self, request: &PullRequest) -> Unfilled {
        let left = |limit: i64, used| u64::try_from(limit).unwrap_or(0).saturating_sub(used);
        Unfilled { messages: left(request.batch, self.messages), bytes: left(request.max_bytes, self.bytes) }
    }
}

/// Why a leader no longer has a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PullEnd {
    /// The client expects nothing more.
    Finished,
    /// A slice has taken its share, or a probe has found a message. The partition may have more.
    Passed,
    /// The partition can deliver nothing now.
    Drained,
    /// The node does not lead the stream, or knows no subscriber of the reply subject.
    Returned,
    /// The partition has no such consumer.
    Missing,
}

/// What happened to a request since the last report.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Report {
    /// The assignment.
    pub ticket: Ticket,
    /// The new deliveries.
    pub served: Served,
    /// Set in the last report.
    pub end: Option<PullEnd>,
    /// In the last report: the consumer's undelivered messages, or 0 if they were not counted.
    pub pending: u64,
}

impl Report {
    /// The only report of a request that no dispatcher has taken.
    #[must_use]
    pub fn ended(ticket: Ticket, end: PullEnd) -> Self {
        Self { ticket, served: Served::default(), end: Some(end), pending: 0 }
    }
}

/// A dispatcher's reports since the last flush.
#[derive(Debug, Default)]
pub(crate) struct Reports(pub(crate) Vec<Report>);

impl Reports {
    pub(crate) fn delivered(&mut self, ticket: Option<Ticket>, bytes: u64) {
        if let Some(ticket) = ticket {
            self.entry(ticket).served.add(Served { messages: 1, bytes });
        }
    }

    pub(crate) fn ended(&mut self, ticket: Option<Ticket>, end: PullEnd, pending: u64) {
        if let Some(ticket) = ticket {
            let report = self.entry(ticket);
            (report.end, report.pending) = (Some(end), pending);
        }
    }

    fn entry(&mut self, ticket: Ticket) -> &mut Report {
        let reports = &mut self.0;
        let behind = reports.iter().rev().take(MERGE_WINDOW).position(|report| report.ticket == ticket);
        if behind.is_none() {
            reports.push(Report { ticket, served: Served::default(), end: None, pending: 0 });
        }
        let at = reports.len() - 1 - behind.unwrap_or(0);
        &mut reports[at]
    }
}
