//! Hot path: how batches enter an ingest, from this node's forwarder and from peers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_cluster::kinds::Forward;
use levee_protocol::api::ApiError;
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::{Arrival, Inbound};

use crate::stream::StreamHost;
use crate::stream::forward::receipt::{self, Fate, Origin, Ticket};
use crate::stream::forward::{self, Malformed};
use crate::stream::ingest::Ingest;
use crate::stream::ingest::republishing::Sender;

/// What an ingest did with a tracked batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Admission {
    /// A receipt follows.
    Queued,
    /// All its messages were rejected at once.
    Answered,
    /// It is out of order, or the leader is gone or not ready. Nothing was done with it.
    Returned,
}

/// Handles a peer's [`Forward::TrackedPublish`].
pub fn take_tracked(host: &StreamHost, node: NodeId, mut frame: Bytes) -> Result<(), Malformed> {
    let ticket = Ticket::split_from(&mut frame)?;
    let (account, group, batch) = forward::decode(frame)?;
    let admission = host.local_leader(group).map_or(Admission::Returned, |led| {
        let ingest = &led.leader.ingest;
        let admission = ingest.enqueue(&account, batch, node, ticket, Arrival::Forwarded);
        ingest.propose_or_wake(ingest.queue.lock());
        admission
    });
    let fate = match admission {
        Admission::Queued => return Ok(()),
        Admission::Answered => Fate::Answered,
        Admission::Returned => Fate::Returned,
    };
    // The peer notices a broken link itself.
    let _ = host.nodes.peers().forward(node, Forward::Receipt, receipt::encode(group, fate, [ticket.token]));
    Ok(())
}

impl Ingest {
    /// The term in which this node leads.
    pub(crate) fn raft_term(&self) -> u64 {
        self.raft_term
    }

    /// Queues a tracked batch. Sends no receipt and proposes nothing, so the forwarder may call it under its lock, and
    /// [`Self::proceed`] afterwards.
    pub(crate) fn enqueue(
        &self,
        account: &AccountName,
        batch: Inbound,
        node: NodeId,
        ticket: Ticket,
        arrival: Arrival,
    ) -> Admission {
        if !self.is_configured() || self.is_held() {
            return Admission::Returned;
        }
        let batch = self.without_refused_batches(account, batch);
        let mut queue = self.queue.lock();
        if queue.is_closed() || ticket.raft_term < self.raft_term || !queue.follows(node, ticket) {
            return Admission::Returned;
        }
        if batch.items.is_empty() {
            return Admission::Answered;
        }
        if arrival == Arrival::Forwarded && queue.is_full_of_forwarded() {
            drop(queue);
            self.refuse_overflow(account, &batch);
            return Admission::Answered;
        }
        queue.push(account, batch, arrival, Origin::Tracked { node, token: ticket.token });
        Admission::Queued
    }

    /// Takes no message until [`Self::open`]. Forwarders keep theirs and retry, as they do without a leader.
    pub fn hold(&self) {
        self.is_held.store(true, Ordering::Release);
    }

    /// Ends a [`Self::hold`].
    pub fn open(&self) {
        self.is_held.store(false, Ordering::Release);
    }

    /// Whether a [`Self::hold`] is in effect.
    pub fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Acquire)
    }

    /// The first leader of a new stream serves before it has adopted the configuration. A publish would then fail
    /// with "stream not found", and a push consumer that delivers into the stream would not retry.
    fn is_configured(&self) -> bool {
        if self.is_configured.load(Ordering::Relaxed) {
            return true;
        }
        // The forwarder's lock is held, so do not wait for the stream's.
        let replica = self.replica.upgrade();
        let is_configured = replica.is_some_and(|replica| {
            replica.machine.try_read().is_some_and(|machine| machine.config().is_some())
        });
        self.is_configured.fetch_or(is_configured, Ordering::Relaxed);
        is_configured
    }

    /// Proposes what this node has queued. A future comes back when the queue is full: the publisher's socket is not read
    /// until it completes. `client` is the publisher's connection, or `None` if the node itself publishes.
    pub(crate) fn proceed(self: &Arc<Self>, client: Option<u64>) -> Option<BoxFuture<'static, ()>> {
        let mut queue = self.queue.lock();
        let full = queue.is_full();
        if queue.note_publisher(client) {
            drop(queue);
            self.propose_for_lone_publisher();
        } else {
            self.propose_or_wake(queue);
        }
        full.then(|| self.wait_for_capacity(client.is_none()))
    }

    /// Leaves the batch to the ingest task if that can take the fast path. The task runs next on this thread, and
    /// a slow write there does not block the publisher's session.
    fn propose_for_lone_publisher(self: &Arc<Self>) {
        if self.replica.upgrade().is_some_and(|replica| replica.group().has_fast_path()) {
            self.ready.notify_one();
        } else {
            self.propose_or_wake(self.queue.lock());
        }
    }

    /// A peer's link can't be stopped for one stream, so what exceeds the queue's bound is rejected.
    fn refuse_overflow(&self, account: &AccountName, batch: &Inbound) {
        metrics::counter!(levee_runtime::metric_names::FORWARDS_REFUSED).increment(batch.items.len() as u64);
        if batch.items.iter().any(|item| Sender::of(batch.header(item)) == Sender::Republisher) {
            self.republishing.note_refusal(&ApiError::too_many_requests());
        }
        if let Some(replica) = self.replica.upgrade() {
            replica.note_refused(batch.items.len() as u64, &ApiError::too_many_requests().description);
        }
        if let Some(host) = self.host.upgrade() {
            host.forwarder().answer_error(account, self.group, batch, &ApiError::too_many_requests());
        }
    }
}
