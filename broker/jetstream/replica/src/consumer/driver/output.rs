//! Hot path: stages a driver's deliveries and statuses in the router.

use levee_broker_core::consumer::{Delivery, Notice};
use levee_broker_core::stream::ReadFailed;
use levee_protocol::api::AckReply;
use levee_router::{MessageRef, RouteBatch};
use levee_runtime::blocking::lock;

use super::Driver;
use crate::consumer::dead_letters::{DeadLetterPublisher, report_lost};
use crate::consumer::host::{Dispatcher, Host, StreamReplica};
use crate::spans;

impl<H: Host> Driver<H> {
    /// Sends the output that waited for a commit: held deliveries and dead letters.
    pub(super) fn after_commits(
        &self,
        replica: &H::Replica,
        route: &mut RouteBatch,
        scratch: &mut Vec<u8>,
        letters: &DeadLetterPublisher<H>,
    ) -> Result<(), ReadFailed> {
        let now = self.cx.clock.now();
        let mut dispatch = lock(&self.dispatch);
        if !dispatch.waits_for_ledger(now) {
            return Ok(());
        }
        let (stream, is_push) = (replica.stream_name(), dispatch.deliver_subject().is_some());
        report_lost(&stream, &self.name, &dispatch.take_lost_dead_letters());
        replica.try_read_messages(|machine, view| {
            let Some(ledger) = machine.consumer(&self.name) else { return Ok(()) };
            // The ledger of a replaced leader counts its successor's deliveries, which may be of the same messages.
            let leads = replica.group().leadership().borrow().leading;
            while leads && let Some(delivery) = dispatch.committed(ledger, machine) {
                self.deliver(route, &stream, is_push, &delivery, scratch);
                self.flush_if_full(&mut dispatch, route);
            }
            self.flush(&mut dispatch, route);
            for letter in dispatch.dead_letters(ledger, machine, view, now)? {
                letters.send(letter);
            }
            Ok(())
        })
    }

    pub(super) fn deliver(
        &self,
        route: &mut RouteBatch,
        stream: &str,
        is_push: bool,
        delivery: &Delivery,
        ack_subject: &mut Vec<u8>,
    ) {
        let (record, traced_since) = (&delivery.record, spans::now());
        ack_subject.clear();
        AckReply {
            stream,
            consumer: self.name.as_str(),
            attempt: delivery.attempt,
            stream_seq: record.seq,
            consumer_seq: if delivery.is_numbered { delivery.consumer_seq } else { 0 },
            timestamp: record.timestamp,
            pending: delivery.pending,
        }
        .encode(ack_subject);
        let message = MessageRef {
            subject: &record.subject,
            reply: ack_subject,
            header: &record.header,
            payload: &record.payload,
        };
        // Ignore a missing subscriber: the dispatcher checked interest, and redelivers what is lost since.
        let send = if is_push { RouteBatch::push } else { RouteBatch::send };
        send(route, &self.cx.account, &delivery.to, message);
        if let Some(start) = traced_since {
            spans::delivered(start, &self.cx.account, stream, self.name.as_str(), delivery);
        }
    }

    pub(super) fn notify(&self, route: &mut RouteBatch, notice: &Notice) {
        let message = MessageRef {
            subject: &notice.to,
            reply: notice.reply.as_deref().unwrap_or_default(),
            header: &notice.header,
            payload: &[],
        };
        let _ = route.send(&self.cx.account, &notice.to, message);
    }
}
