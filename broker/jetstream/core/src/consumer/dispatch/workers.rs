//! Hot path: which connection has each unacked message, for `levee.disconnect_grace`. Without that option, the maps stay empty.
//!
//! The connections are not in the log. A leader learns them from pulls, from acks, and from its predecessor in a planned
//! change. The shortened ack wait is in the ledger, like the delay of a nak.
//!
//! A client that reconnects is another worker, the *successor*. It is recognized when it acks a message of the first one, or pulls
//! with the same inbox. It takes over all messages of that one, since it cannot ack those that its library buffers. That waits
//! until the first connection has closed, because an application may also pull on one connection and ack on another.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::AckReply;
use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};
use siphasher::sip::SipHasher13;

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
    /// The workers that have a message.
    holders: BTreeMap<u64, Holder>,
    /// The holders by their [`WorkerState::inbox`].
    by_inbox: BTreeMap<u64, u64>,
    /// When the ack wait began for each message of a closed connection. A grace period replaces that time in the ledger.
    waits_began: BTreeMap<Seq, Timestamp>,
    /// The requests whose connections have closed, and when.
    closed: BTreeMap<Ticket, Timestamp>,
    /// The workers and their successors that were recognized since the driver last asked.
    recognized: Vec<(u64, u64)>,
}

#[derive(Debug, Default)]
struct Holder {
    messages: BTreeSet<Seq>,
    state: WorkerState,
}

/// What a leader knows about a worker that has messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkerState {
    /// The hash of the inbox of its last pull or delivery.
    pub inbox: Option<u64>,
    /// The worker that gets its messages when it closes.
    pub successor: Option<u64>,
    /// Whether its connection has closed.
    pub is_closed: bool,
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

    /// Records that no known worker has the message. Returns the one that had it.
    pub(super) fn release(&mut self, seq: Seq) -> Option<u64> {
        let worker = self.by_message.remove(&seq)?;
        self.waits_began.remove(&seq);
        let holder = self.holders.get_mut(&worker)?;
        holder.messages.remove(&seq);
        if holder.messages.is_empty() {
            self.set_inbox(worker, None);
            self.holders.remove(&worker);
        }
        Some(worker)
    }

    pub(super) fn release_all(&mut self) {
        self.by_message.clear();
        self.waits_began.clear();
        self.holders.clear();
        self.by_inbox.clear();
    }

    pub(super) fn remove_ended(&mut self, reports: &[Report]) {
        for report in reports.iter().filter(|report| report.end.is_some()) {
            self.by_request.remove(&report.ticket);
            self.closed.remove(&report.ticket);
        }
    }

    /// Records who has a message. Returns who had it before.
    fn assign(&mut self, seq: Seq, worker: u64) -> Option<u64> {
        if self.by_message.get(&seq) == Some(&worker) {
            return Some(worker);
        }
        let earlier = self.release(seq);
        self.by_message.insert(seq, worker);
        self.holders.entry(worker).or_default().messages.insert(seq);
        earlier
    }

    fn messages_of(&self, worker: u64) -> Vec<Seq> {
        self.holders.get(&worker).into_iter().flat_map(|holder| &holder.messages).copied().collect()
    }

    fn set_inbox(&mut self, worker: u64, inbox: Option<u64>) {
        let Some(holder) = self.holders.get_mut(&worker) else { return };
        if let Some(earlier) = std::mem::replace(&mut holder.state.inbox, inbox)
            && Some(earlier) != inbox
            && self.by_inbox.get(&earlier) == Some(&worker)
        {
            self.by_inbox.remove(&earlier);
        }
        self.by_inbox.extend(inbox.map(|inbox| (inbox, worker)));
    }

    /// Records that a connection has closed, and returns its successor. That one also succeeds those that it has succeeded.
    fn close(&mut self, worker: u64) -> Option<u64> {
        let successor = self.holders.get_mut(&worker).and_then(|holder| {
            holder.state.is_closed = true;
            holder.state.successor.take()
        });
        for (other, holder) in self.holders.iter_mut().filter(|(_, it)| it.state.successor == Some(worker)) {
            holder.state.successor = successor.filter(|successor| successor != other);
        }
        successor
    }
}

impl Dispatch {
    /// Whether the consumer acts on its workers' disconnects.
    #[must_use]
    pub fn tracks_workers(&self) -> bool {
        self.workers.grace.is_some()
    }

    /// Names the worker of the request that is passed to [`on_tracked_pull`](Self::on_tracked_pull) next.
    pub fn set_worker(&mut self, ticket: Ticket, worker: u64) {
        self.workers.by_request.insert(ticket, worker);
    }

    /// Names the sender of the ack of any kind that is passed to [`on_ack`](Self::on_ack) next.
    pub fn on_worker_ack(&mut self, ack: &AckReply<'_>, worker: u64, now: Timestamp) {
        if let Some(&holder) = self.workers.by_message.get(&ack.stream_seq)
            && self.is_current_attempt(ack.stream_seq, ack.attempt)
        {
            self.recognize(holder, worker, now);
        }
    }

    /// Names the sender of a progress ack, which may have reconnected or got the message from another leader.
    pub fn on_worker_progress(&mut self, ack: &AckReply<'_>, worker: u64, now: Timestamp) {
        if let Some(earlier) = self.set_holder(ack.stream_seq, ack.attempt, worker) {
            self.pass_pin(earlier, worker, now);
        }
    }

    /// Shortens a worker's pin and the ack wait of its messages to the grace period. A successor restores both.
    pub fn on_disconnect(&mut self, worker: u64, now: Timestamp) {
        let Workers { grace: Some(grace), by_request, closed, .. } = &mut self.workers else {
            return;
        };
        self.priority.shorten_pin(worker, now.plus(*grace));
        closed.extend(
            by_request.iter().filter(|(_, known)| **known == worker).map(|(ticket, _)| (*ticket, now)),
        );
        self.on_sent_away(worker, now);
        for seq in self.workers.messages_of(worker) {
            self.start_grace(seq, now);
        }
    }

    /// Handles a disconnect that says nothing about the worker's health, because its server stops. No grace period begins.
    pub fn on_sent_away(&mut self, worker: u64, now: Timestamp) {
        for seq in self.workers.messages_of(worker) {
            self.remember_wait(seq);
        }
        if let Some(successor) = self.workers.close(worker) {
            self.pass_messages(worker, successor, now);
        }
    }

    /// Records that a worker's client has reconnected as `successor`. Returns whether that is news.
    pub fn on_reconnect(&mut self, worker: u64, successor: u64, now: Timestamp) -> bool {
        let holders = &mut self.workers.holders;
        if worker == successor || holders.get(&successor).is_some_and(|it| it.state.is_closed) {
            return false;
        }
        let Some(Holder { state, .. }) = holders.get_mut(&worker) else { return false };
        if !state.is_closed {
            return state.successor.replace(successor) != Some(successor);
        }
        self.pass_messages(worker, successor, now);
        true
    }

    /// Takes the workers whose successors this dispatcher has recognized itself, each with its successor.
    pub fn take_reconnects(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.workers.recognized)
    }

    /// For the next leader: the pinned worker, and each message that a worker has, with its attempt and that worker.
    pub fn carried_workers(&self) -> (Option<u64>, impl Iterator<Item = (Seq, u32, u64)>) {
        let held = self
            .workers
            .by_message
            .iter()
            .filter_map(|(seq, worker)| Some((*seq, self.ack_state.unacked.get(seq)?.attempt, *worker)));
        (self.priority.pinned_worker(), held)
    }

    /// For the next leader: the state of each worker that has a message.
    pub fn worker_states(&self) -> impl Iterator<Item = (u64, WorkerState)> {
        self.workers.holders.iter().map(|(worker, holder)| (*worker, holder.state))
    }

    /// Takes over the previous leader's [`carried_workers`](Self::carried_workers), after its pin.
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

    /// Takes over one of the previous leader's [`worker_states`](Self::worker_states), after its workers.
    pub fn inherit_worker_state(&mut self, worker: u64, state: WorkerState) {
        self.workers.set_inbox(worker, state.inbox);
        if let Some(holder) = self.workers.holders.get_mut(&worker) {
            holder.state = state;
        }
    }

    /// Looks for a worker that has used the inbox of a client's request before.
    pub(super) fn on_worker_pull(&mut self, ticket: Option<Ticket>, inbox: &[u8], now: Timestamp) {
        let Some(worker) = self.workers.of_request(ticket) else { return };
        let inbox = inbox_hash(inbox);
        if let Some(&holder) = self.workers.by_inbox.get(&inbox) {
            self.recognize(holder, worker, now);
        }
        self.workers.set_inbox(worker, Some(inbox));
    }

    /// Records who gets a delivery. If a client is pinned, it is that one.
    pub(super) fn record_worker(&mut self, seq: Seq, ticket: Option<Ticket>, inbox: &[u8], now: Timestamp) {
        let Some(grace) = self.workers.grace else { return };
        let closed_at = ticket.and_then(|ticket| self.workers.closed.get(&ticket)).copied();
        let is_current = closed_at.is_none_or(|at| now.since(at) < STALE_INTEREST_MAX);
        let Some(worker) = self.workers.of_request(ticket).filter(|_| is_current) else {
            self.workers.release(seq);
            return;
        };
        self.workers.assign(seq, worker);
        self.workers.set_inbox(worker, Some(inbox_hash(inbox)));
        self.priority.set_pinned_worker(worker, now);
        if closed_at.is_some() {
            self.priority.shorten_pin(worker, now.plus(grace));
            self.remember_wait(seq);
            self.start_grace(seq, now);
            self.on_sent_away(worker, now);
        }
    }

    fn recognize(&mut self, worker: u64, successor: u64, now: Timestamp) {
        if self.on_reconnect(worker, successor, now) {
            self.workers.recognized.push((worker, successor));
        }
    }

    fn remember_wait(&mut self, seq: Seq) {
        if let Some(unacked) = self.ack_state.unacked.get(&seq) {
            self.workers.waits_began.entry(seq).or_insert(unacked.at);
        }
    }

    /// Gives the worker's messages to the successor, with the ack waits that they had before the disconnect. If those started
    /// again, a message that a client has dropped would never come back while that client keeps reconnecting.
    fn pass_messages(&mut self, worker: u64, successor: u64, now: Timestamp) {
        let inbox_of = |worker| self.workers.holders.get(&worker)?.state.inbox;
        let inbox = inbox_of(successor).or_else(|| inbox_of(worker));
        for seq in self.workers.messages_of(worker) {
            // An earlier leader's times are unknown.
            let began = self.workers.waits_began.remove(&seq).unwrap_or(now);
            self.workers.assign(seq, successor);
            self.slots.remove(seq);
            self.wait_from(seq, began);
        }
        self.workers.set_inbox(successor, inbox);
        self.pass_pin(worker, successor, now);
    }

    fn pass_pin(&mut self, worker: u64, successor: u64, now: Timestamp) {
        if self.priority.pinned_worker() == Some(worker) {
            self.priority.set_pinned_worker(successor, now);
        }
    }

    /// Records who has a message, unless that attempt is over. Returns who had it before.
    fn set_holder(&mut self, seq: Seq, attempt: u64, worker: u64) -> Option<u64> {
        let is_current = self.tracks_workers() && self.is_current_attempt(seq, attempt);
        if is_current { self.workers.assign(seq, worker) } else { None }
    }

    fn is_current_attempt(&self, seq: Seq, attempt: u64) -> bool {
        self.ack_state.unacked.get(&seq).is_some_and(|unacked| u64::from(unacked.attempt) == attempt)
    }

    fn start_grace(&mut self, seq: Seq, now: Timestamp) {
        let Some((grace, unacked)) = self.workers.grace.zip(self.ack_state.unacked.get(&seq)) else { return };
        let from = now.plus(Nanos(grace.0 - wait_after(&self.config, unacked.attempt).0));
        if from < unacked.at {
            self.wait_from(seq, from);
        }
    }
}

/// The same on all servers, because it is carried to the next leader.
fn inbox_hash(inbox: &[u8]) -> u64 {
    SipHasher13::new().hash(inbox)
}
