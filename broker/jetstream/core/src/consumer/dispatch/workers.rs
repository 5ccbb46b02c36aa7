//! Hot path: which connection has each unacked message, for `levee.disconnect_grace`. Without that option, both maps stay empty.
//!
//! Only this leader knows the connections. The shortened ack wait is in the ledger, like the delay of a nak.

use std::collections::BTreeMap;

use levee_protocol::ids::Seq;
use levee_protocol::time::{Nanos, Timestamp};

use super::Dispatch;
use crate::consumer::backoff::wait_after;
use crate::consumer::tracking::{Report, Ticket};

/// A worker is a number that identifies a connection in the cluster.
#[derive(Debug, Default)]
pub(super) struct Workers {
    grace: Option<Nanos>,
    by_request: BTreeMap<Ticket, u64>,
    by_message: BTreeMap<Seq, u64>,
}

impl Workers {
    pub(super) fn configure(&mut self, grace: Option<Nanos>) {
        if grace.is_none() {
            *self = Self::default();
        }
        self.grace = grace;
    }

    pub(super) fn delivered(&mut self, seq: Seq, ticket: Option<Ticket>) {
        if let Some(worker) = ticket.and_then(|ticket| self.by_request.get(&ticket)) {
            self.by_message.insert(seq, *worker);
        } else {
            self.release(seq);
        }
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

    /// Shortens the ack wait of a worker's messages to the grace period. A progress ack restores all of it.
    #[doc(hidden)]
    pub fn on_disconnect(&mut self, worker: u64, now: Timestamp) {
        let Some(grace) = self.workers.grace else { return };
        // A client that reconnects subscribes to the same inbox, so what these requests still get may have a live worker.
        self.workers.by_request.retain(|_, known| *known != worker);
        let own = self.workers.by_message.iter().filter(|(_, known)| **known == worker);
        let own: Vec<Seq> = own.map(|(seq, _)| *seq).collect();
        for seq in own {
            self.workers.release(seq);
            let Some(unacked) = self.ack_state.unacked.get(&seq) else { continue };
            let from = now.plus(Nanos(grace.0 - wait_after(&self.config, unacked.attempt).0));
            if from < unacked.at {
                self.wait_from(seq, from);
            }
        }
    }
}
