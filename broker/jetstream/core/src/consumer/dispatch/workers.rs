//! Hot path: which connection has each unacked message, for `levee.disconnect_grace`. Without that option, the maps stay empty.
//!
//! The connections are not in the log. A leader learns them from pulls, from progress acks, and from its predecessor in a planned
//! change. The shortened ack wait is in the ledger, like the delay of a nak.

use std::collections::BTreeMap;

use levee_protocol::api::AckReply;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::Dispatch;
use crate::consumer::backoff::wait_after;
use crate::consumer::tracking::{Report, Ticket};

/// For this long after a disconnect, the worker's subscription may still be known here. Later deliveries to its requests have reached
/// a new connection: an owner of level 5 does not take them back.
const STALE_INTEREST_MAX: Nanos = Nanos::from_millis(100);

/// A worker is a number that identifies a connection in the cluster.
#[derive(Debug, Default)]
pub(super) struct Workers {
    grace: Option<Nanos>,
    by_request: BTreeMap<Ticket, u64>,
    by_message: BTreeMap<Seq, u64>,
    /// The requests whose connections have closed, and when.
    closed: BTreeMap<Ticket, Timestamp>,
}

impl Workers {
    pub(super) fn configure(&mut self, grace: Option<Nanos>) {
        if grace.is_none() {
            *self = Self::default();
        }
        self.grace = grace;
    }

    pub(super) fn of_request(&self, ticket: Option<Ticket>) -> Option<u64> {
        self.by_request.get(&ticket?).copied()
    }

    /// Records that no known worker has the message.
    pub(super) fn release(&mut self, seq: Seq) {
        self.by_message.remove(&seq);
    }

    pub(super) fn release_all(&mut self) {
        self.by_message.clear();
    }

    pub(super) fn remove_ended(&mut self, reports: &[Report]) {
        for report in reports.iter().filter(|report| report.end.is_some()) {
            self.by_request.remove(&report.ticket);
            self.closed.remove(&report.ticket);
        }
    }
}

impl Dispatch {
    /// Whether the consumer acts on its workers' disconnects.
    #[doc(hidden)]
    #[must_use]
    pub fn tracks_workers(&self) -> bool {
        self.workers.grace.is_some()
    }

    /// Names the worker of the request that is passed to [`on_tracked_pull`](Self::on_tracked_pull) next.
    #[doc(hidden)]
    pub fn set_worker(&mut self, ticket: Ticket, worker: u64) {
        self.workers.by_request.insert(ticket, worker);
    }

    /// Names the sender of a progress ack, which may have reconnected or got the message from another leader.
    #[doc(hidden)]
    pub fn on_worker_progress(&mut self, ack: &AckReply<'_>, worker: u64, now: Timestamp) {
        if let Some(earlier) = self.set_holder(ack.stream_seq, ack.attempt, worker)
            && self.priority.pinned_worker() == Some(earlier)
        {
            self.priority.set_pinned_worker(worker, now);
        }
    }

    /// Shortens a worker's pin and the ack wait of its messages to the grace period. A progress ack restores both.
    #[doc(hidden)]
    pub fn on_disconnect(&mut self, worker: u64, now: Timestamp) {
        let Workers { grace: Some(grace), by_request, by_message, closed } = &mut self.workers else {
            return;
        };
        self.priority.shorten_pin(worker, now.plus(*grace));
        closed.extend(
            by_request.iter().filter(|(_, known)| **known == worker).map(|(ticket, _)| (*ticket, now)),
        );
        let own: Vec<Seq> =
            by_message.iter().filter(|(_, known)| **known == worker).map(|(seq, _)| *seq).collect();
        for seq in own {
            self.start_grace(seq, now);
        }
    }

    /// For the next leader: the pinned worker, and each message that a worker has, with its attempt and that worker.
    #[doc(hidden)]
    pub fn carried_workers(&self) -> (Option<u64>, impl Iterator<Item = (Seq, u32, u64)>) {
        let held = self
            .workers
            .by_message
            .iter()
            .filter_map(|(seq, worker)| Some((*seq, self.ack_state.unacked.get(seq)?.attempt, *worker)));
        (self.priority.pinned_worker(), held)
    }

    /// Takes over the previous leader's [`carried_workers`](Self::carried_workers), after its pin.
    #[doc(hidden)]
    pub fn inherit_workers(
        &mut self,
        pinned: Option<u64>,
        held: impl Iterator<Item = (Seq, u32, u64)>,
        now: Timestamp,
    ) {
        if let Some(worker) = pinned {
            self.priority.set_pinned_worker(worker, now);
        }
        for (seq, attempt, worker) in held {
            self.set_holder(seq, attempt.into(), worker);
        }
    }

    /// Records who gets a delivery. If a client is pinned, it is that one.
    pub(super) fn record_worker(&mut self, seq: Seq, ticket: Option<Ticket>, now: Timestamp) {
        let Some(grace) = self.workers.grace else { return };
        let closed_at = ticket.and_then(|ticket| self.workers.closed.get(&ticket)).copied();
        let is_current = closed_at.is_none_or(|at| now.since(at) < STALE_INTEREST_MAX);
        let Some(worker) = self.workers.of_request(ticket).filter(|_| is_current) else {
            return self.workers.release(seq);
        };
        self.workers.by_message.insert(seq, worker);
        self.priority.set_pinned_worker(worker, now);
        if closed_at.is_some() {
            self.priority.shorten_pin(worker, now.plus(grace));
            self.start_grace(seq, now);
        }
    }

    /// Records who has a message, unless that attempt is over. Returns who had it before.
    fn set_holder(&mut self, seq: Seq, attempt: u64, worker: u64) -> Option<u64> {
        let is_current =
            self.tracks_workers() && u64::from(self.ack_state.unacked.get(&seq)?.attempt) == attempt;
        if is_current { self.workers.by_message.insert(seq, worker) } else { None }
    }

    fn start_grace(&mut self, seq: Seq, now: Timestamp) {
        let Some((grace, unacked)) = self.workers.grace.zip(self.ack_state.unacked.get(&seq)) else { return };
        let from = now.plus(Nanos(grace.0 - wait_after(&self.config, unacked.attempt).0));
        if from < unacked.at {
            self.wait_from(seq, from);
        }
    }
}
