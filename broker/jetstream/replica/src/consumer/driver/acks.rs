//! Hot path: passes acks and flow control responses to the dispatcher.

use bytes::Bytes;
use levee_broker_core::consumer::{AckOutcome, Advisory, Confirm};
use levee_protocol::api::{AckKind, AckReply};
use levee_protocol::time::Timestamp;
use levee_router::{Inbound, MessageRef, RouteBatch, no_responders};

use super::Driver;
use crate::consumer::host::{Dispatcher, Host, StreamReplica};
use crate::consumer::pulls::{WorkerReport, parse_worker};

impl<H: Host> Driver<H> {
    /// Adds to `confirmations` the reply subjects that must wait for the commit.
    pub(super) fn acks(
        &self,
        dispatch: &mut H::Dispatcher,
        replica: &H::Replica,
        route: &mut RouteBatch,
        batch: &Inbound,
        now: Timestamp,
        confirmations: &mut Vec<Bytes>,
    ) -> Vec<Advisory> {
        let was_promoted = replica.read(|machine, _| machine.site().was_promoted());
        let mut advisories = Vec::new();
        for item in &batch.items {
            let (subject, reply) = (batch.subject(item), batch.reply(item));
            let Some(ack) = AckReply::parse(subject) else {
                match WorkerReport::parse(subject, batch.header(item)) {
                    Some(WorkerReport::Closed(worker)) => dispatch.on_disconnect(worker, now),
                    Some(WorkerReport::SentAway(worker)) => dispatch.on_sent_away(worker, now),
                    Some(WorkerReport::Reconnected { worker, successor }) => {
                        dispatch.on_reconnect(worker, successor, now);
                    }
                    None => dispatch.on_flow_reply(subject, batch.header(item), now),
                }
                continue;
            };
            let kind = AckKind::parse(batch.payload(item));
            let is_of_lost_message = was_promoted
                && !dispatch.has_delivered(&ack)
                && replica
                    .read(|machine, view| machine.site().has_replaced(view, ack.stream_seq, ack.timestamp));
            let outcome = if is_of_lost_message {
                AckOutcome::of_stray(kind)
            } else {
                if let Some(worker) = parse_worker(batch.header(item)) {
                    dispatch.on_worker_ack(&ack, worker, now);
                    if matches!(kind, AckKind::InProgress) {
                        dispatch.on_worker_progress(&ack, worker, now);
                    }
                }
                dispatch.on_ack(&ack, kind, reply, now)
            };
            advisories.extend(outcome.advisories);
            if reply.is_empty() {
                continue;
            }
            match outcome.confirm {
                Confirm::No => {}
                Confirm::NoResponders => no_responders(route, &self.cx.account, reply, subject),
                Confirm::Now => {
                    let empty = MessageRef { subject: reply, ..MessageRef::default() };
                    route.send(&self.cx.account, reply, empty);
                }
                Confirm::AfterProgress => confirmations.push(Bytes::copy_from_slice(reply)),
            }
            if let Some(next) = &outcome.next {
                let is_part = replica.read(|machine, _| machine.span(&self.name).is_some());
                if !(is_part && self.cx.host.pull_from_partitions(&self.name, reply, next)) {
                    self.request(dispatch, route, next, reply, None, now);
                }
            }
        }
        advisories
    }
}
