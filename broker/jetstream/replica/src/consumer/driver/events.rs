//! Passes stream and consumer changes since the last turn to the dispatcher.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use levee_broker_core::consumer::Dispatch;
use levee_broker_core::stream::StreamMachine;
use levee_protocol::time::Timestamp;

use super::{Driver, Inbox};
use crate::consumer::host::{Dispatcher, Host, StreamReplica};

impl<H: Host> Driver<H> {
    /// Reports the stream's removals. Call it under the stream lock, right before the dispatcher reads the
    /// stream.
    pub(super) fn take_removals(&self, dispatch: &mut Dispatch) {
        let removals = self.removals.lock();
        for (first, last) in removals.since(self.removals_known.load(Ordering::Relaxed)) {
            dispatch.on_removed(first, last);
        }
        self.removals_known.store(removals.next(), Ordering::Relaxed);
    }

    /// Lets the dispatcher skip the messages appended since it began to listen, if none matched. Call it
    /// under the stream lock, like `take_removals`.
    pub(super) fn skip_unmatched(&self, dispatch: &mut Dispatch, machine: &StreamMachine) {
        if !dispatch.filters().is_empty()
            && !self.has_ended()
            && self.consumers.upgrade().is_some_and(|consumers| consumers.listeners.is_armed(&self.name))
        {
            dispatch.on_match(machine.last_seq().next());
        }
    }

    pub(super) fn take_events(
        self: &Arc<Self>,
        dispatch: &mut H::Dispatcher,
        replica: &H::Replica,
        inbox: &Inbox,
        now: Timestamp,
    ) {
        if let Some(first) = inbox.first_match {
            dispatch.on_match(first);
        }
        if inbox.ledger_changed {
            replica.read(|machine, _| {
                if let Some(ledger) = machine.consumer(&self.name) {
                    dispatch.on_configured(ledger, now);
                }
            });
        }
        let is_new = self.watch_interest(dispatch);
        if inbox.interest_changed || is_new {
            dispatch.on_interest_changed();
        }
    }
}
