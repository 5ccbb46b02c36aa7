//! How batches leave an ingest: receipts for their senders, the pause before a handover, and the end of leadership.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_cluster::kinds::Forward;
use levee_protocol::api::ApiError;
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::Inbound;
use levee_runtime::clock::monotonic;

use crate::stream::forward::receipt::{self, Fate, Origin};
use crate::stream::ingest::deferred_acks::DeferredAcks;
use crate::stream::ingest::queue::Arrived;
use crate::stream::ingest::{BlockSource, Ingest, Refused};

/// A handover goes ahead after this long even if proposals are still in flight. Their outcome is then unknown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Keeps an ingest from proposing until it is dropped.
#[must_use]
pub struct Paused(Arc<Ingest>);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.queue.lock().pauses -= 1;
        self.0.ready.notify_one();
    }
}

/// Batches whose acks wait for other streams. Their receipt is sent when this is dropped.
struct Deferred {
    ingest: Arc<Ingest>,
    batches: Vec<Arrived>,
    fate: Fate,
}

impl Deferred {
    fn answered(mut self) {
        self.fate = Fate::Answered;
    }
}

impl Drop for Deferred {
    fn drop(&mut self) {
        self.ingest.release(&self.batches, self.fate);
        self.ingest.deferred.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Ingest {
    /// Stops proposing, and returns when every proposal is answered. Batches keep queueing: they are returned to their
    /// senders when leadership ends, or proposed if the handover fails.
    pub async fn pause(self: &Arc<Self>) -> Paused {
        let paused = self.pause_now();
        let deadline = monotonic() + DRAIN_TIMEOUT;
        while !self.is_drained() && monotonic() < deadline {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        paused
    }

    /// Stops proposing, without waiting for the proposals in flight.
    pub fn pause_now(self: &Arc<Self>) -> Paused {
        self.queue.lock().pauses += 1;
        Paused(Arc::clone(self))
    }

    fn is_drained(&self) -> bool {
        // Check in this order: a block counts as deferred before the queue counts it as answered.
        self.queue.lock().is_drained() && self.deferred.load(Ordering::SeqCst) == 0
    }

    /// Stops accepting batches, returns the queued ones to their senders, and ends backpressure.
    pub fn close(&self) {
        let mut left = self.queue.lock().close();
        self.room.notify_waiters();
        self.answer_without_task();
        self.release(left.make_contiguous(), Fate::Returned);
    }

    /// Returns the queued batches to their senders, because a proposal before them failed.
    pub(super) fn return_queued(&self) {
        let mut left = self.queue.lock().take_all_waiting();
        self.room.notify_waiters();
        self.release(left.make_contiguous(), Fate::Returned);
    }

    /// Answers the blocks that were left to the ingest's task, which ends with the leader.
    pub(super) fn answer_without_task(&self) {
        let mut answering = self.answering.lock();
        self.abandon_unconfirmed(&mut answering);
        while let Some((asked, outcome)) = answering.known.pop_front() {
            self.unanswered.fetch_sub(asked.bytes(), Ordering::Relaxed);
            match (asked, outcome) {
                (BlockSource::Plain(batches), outcome) => self.answer(&mut answering, &batches, outcome),
                (BlockSource::Composed { batches, is_partial: false, .. }, Err(Refused::NotLeader)) => {
                    self.release(&batches, Fate::Returned);
                }
                // Only the composer could write the acks and republish the messages.
                (BlockSource::Composed { batches, .. }, _) => self.release(&batches, Fate::Unknown),
            }
        }
    }

    /// Sends the receipt for answered batches, behind their acks.
    pub(super) fn release_after(self: &Arc<Self>, acks: &mut DeferredAcks, batches: Vec<Arrived>) {
        if acks.is_empty() {
            return self.release(&batches, Fate::Answered);
        }
        self.deferred.fetch_add(1, Ordering::SeqCst);
        let deferred = Deferred { ingest: Arc::clone(self), batches, fate: Fate::Unknown };
        acks.after_all(move || deferred.answered());
    }

    /// Reports the fate of batches to the nodes that sent them, or to their publishers if no node keeps a copy. Must not
    /// be called with the queue locked.
    pub(super) fn release(&self, batches: &[Arrived], fate: Fate) {
        let Some(host) = self.host.upgrade() else { return };
        let (forwarder, here) = (host.forwarder(), host.nodes.node());
        let mut remote: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
        let mut has_local = false;
        for Arrived { account, batch, origin, .. } in batches {
            match (*origin, fate) {
                (Origin::Tracked { node, .. }, _) if node == here => has_local = true,
                (Origin::Tracked { node, token }, _) => remote.entry(node).or_default().push(token),
                (Origin::PutBack, Fate::Answered) => {}
                // The batch that a put-back message came in may be resent as a whole.
                (Origin::PutBack, Fate::Returned | Fate::Unknown) => {
                    forwarder.answer_error(account, self.group, batch, &ApiError::publish_outcome_unknown());
                }
            }
        }
        for (node, tokens) in remote {
            // The peer notices a broken link itself.
            let _ =
                host.nodes.peers().forward(node, Forward::Receipt, receipt::encode(self.group, fate, tokens));
        }
        if has_local {
            let tokens = batches.iter().filter_map(|arrived| match arrived.origin {
                Origin::Tracked { node, token } if node == here => Some(token),
                Origin::Tracked { .. } | Origin::PutBack => None,
            });
            forwarder.settle(self.group, fate, tokens);
        }
    }

    /// Answers messages that were to be proposed again when the leader ended.
    pub(super) fn abandon(&self, again: &VecDeque<(AccountName, Inbound)>) {
        let Some(host) = self.host.upgrade() else { return };
        for (account, batch) in again {
            host.forwarder().answer_error(account, self.group, batch, &ApiError::publish_outcome_unknown());
        }
    }
}
