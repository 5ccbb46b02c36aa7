//! Hot path: in-flight proposals. One short critical section per proposal, which is a batch of messages;
//! nothing per message.
//!
//! openraft resolves a proposal when it is applied or discarded. A partitioned leader does neither, so the
//! callbacks are kept here, where they can be failed at once with "outcome unknown".

use std::any::Any;
use std::collections::HashMap;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use levee_protocol::ids::NodeId;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::ProposeError;
use crate::machine::Reply;
use crate::metrics;
use crate::types::TypeConfig;

/// The outcome of a proposal: its log index and the machine's reply.
pub type Outcome = Result<(u64, Reply), ProposeError>;

/// A callback that is called once with a proposal's outcome.
pub type ProposalCallback = Box<dyn FnOnce(Outcome) + Send>;

/// An in-flight proposal. Dropping it does not cancel it.
#[derive(Debug)]
pub struct Proposal(oneshot::Receiver<Outcome>);

impl Proposal {
    /// Creates a callback and the future that it resolves.
    pub(crate) fn new() -> (ProposalCallback, Self) {
        let (sender, receiver) = oneshot::channel();
        let then = move |outcome| {
            let _ = sender.send(outcome);
        };
        (Box::new(then), Self(receiver))
    }
}

impl Future for Proposal {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        // The sender is dropped without a result only when the whole group is dropped.
        Pin::new(&mut self.0).poll(context).map(|outcome| outcome.unwrap_or(Err(ProposeError::Stopped)))
    }
}

/// The pending proposals of one group.
#[derive(Default)]
pub(crate) struct PendingProposals(Mutex<Tickets>);

#[derive(Default)]
struct Tickets {
    last: u64,
    open: HashMap<u64, Open>,
}

struct Open {
    callback: ProposalCallback,
    stage: ProposalStage,
    proposed_at: Instant,
    /// Notified if it is applied, and otherwise dropped.
    watchers: Vec<oneshot::Sender<()>>,
}

/// The progress of a proposal.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ProposalStage {
    /// The caller is still trying to queue it.
    Offered,
    /// It was dropped before being queued; the caller knows why.
    Dropped,
    /// openraft has it.
    Queued,
}

impl PendingProposals {
    /// Registers a proposal, and returns the responder for openraft and a ticket.
    pub(crate) fn register<T>(self: &Arc<Self>, then: ProposalCallback) -> (ProposalResponder<T>, u64) {
        let open = Open {
            callback: then,
            stage: ProposalStage::Offered,
            proposed_at: Instant::now(),
            watchers: Vec::new(),
        };
        let mut tickets = self.0.lock();
        tickets.last += 1;
        let ticket = tickets.last;
        tickets.open.insert(ticket, open);
        drop(tickets);
        (ProposalResponder { waiting: Some(Arc::clone(self)), ticket, result: PhantomData }, ticket)
    }

    /// Whether no proposal is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().open.is_empty()
    }

    /// Returns a receiver that succeeds when the newest pending proposal is applied. `None` if none is pending.
    pub(crate) fn watch_newest(&self) -> Option<oneshot::Receiver<()>> {
        let mut tickets = self.0.lock();
        let (_, newest) = tickets.open.iter_mut().max_by_key(|(ticket, _)| **ticket)?;
        let (watcher, applied) = oneshot::channel();
        newest.watchers.push(watcher);
        Some(applied)
    }

    /// Fails all pending proposals with "outcome unknown".
    pub(crate) fn release_all(&self, leader: Option<NodeId>) {
        let open = std::mem::take(&mut self.0.lock().open);
        metrics::proposals_failed(open.len());
        for Open { callback: then, .. } in open.into_values() {
            then(Err(ProposeError::Unknown { leader }));
        }
    }

    /// Records that openraft accepted the proposal. From now on it is dropped only with the group.
    pub(crate) fn queued(&self, ticket: u64) {
        let mut tickets = self.0.lock();
        let Some(open) = tickets.open.get_mut(&ticket) else { return };
        let was_dropped = open.stage == ProposalStage::Dropped;
        open.stage = ProposalStage::Queued;
        drop(tickets);
        if was_dropped {
            self.resolve(ticket, Err(ProposeError::Stopped));
        }
    }

    fn dropped(&self, ticket: u64) {
        let mut tickets = self.0.lock();
        let Some(open) = tickets.open.get_mut(&ticket) else { return };
        if open.stage == ProposalStage::Offered {
            open.stage = ProposalStage::Dropped;
            return;
        }
        drop(tickets);
        self.resolve(ticket, Err(ProposeError::Stopped));
    }

    /// Resolves a proposal if it is still pending.
    pub(crate) fn resolve(&self, ticket: u64, outcome: Outcome) {
        let open = self.0.lock().open.remove(&ticket);
        if let Some(Open { callback: then, proposed_at, watchers, .. }) = open {
            match outcome {
                Ok(_) => {
                    metrics::committed(proposed_at);
                    // A watcher may have given up.
                    watchers.into_iter().for_each(|watcher| _ = watcher.send(()));
                }
                Err(_) => metrics::proposals_failed(1),
            }
            then(outcome);
        }
    }
}

/// openraft's responder for a proposal.
pub(crate) struct ProposalResponder<T> {
    waiting: Option<Arc<PendingProposals>>,
    ticket: u64,
    result: PhantomData<fn(T)>,
}

impl<T: Send + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_complete(mut self, result: T) {
        let Some(waiting) = self.waiting.take() else { return };
        // The trait is generic over the result, but it is only used for client writes here.
        let mut result = Some(result);
        let Some(written) =
            (&mut result as &mut dyn Any).downcast_mut::<Option<ClientWriteResult<TypeConfig>>>()
        else {
            debug_assert!(false, "a responder for something else than a client write");
            return waiting.resolve(self.ticket, Err(ProposeError::Stopped));
        };
        let Some(written) = written.take() else { return };
        waiting.resolve(self.ticket, outcome(written));
    }
}

impl<T> Drop for ProposalResponder<T> {
    fn drop(&mut self) {
        if let Some(waiting) = self.waiting.take() {
            waiting.dropped(self.ticket);
        }
    }
}

fn outcome(written: ClientWriteResult<TypeConfig>) -> Outcome {
    match written {
        Ok(response) => Ok((response.log_id.index, response.data.0)),
        Err(ClientWriteError::ForwardToLeader(to)) => Err(ProposeError::NotLeader { leader: to.leader_id }),
        Err(ClientWriteError::LogEntryDiscarded(to)) => Err(ProposeError::Unknown { leader: to.leader_id }),
        // Neither membership nor preconditions are part of a plain write.
        Err(ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)) => {
            Err(ProposeError::Unknown { leader: None })
        }
    }
}
