//! The flow control ack policy: the client acks through flow control replies, each of which names the last
//! message that it has stored durably. A request is sent when `max_ack_pending` is reached and when the
//! consumer is idle.
//!
//! There is no redelivery on timeout: a client that misses a message resets the consumer.

use levee_protocol::api::AckPolicy;
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;

use super::{Dispatch, Step};
use crate::consumer::push::AckCapacity;
use crate::mirror::pushed::delivers_to_reader;

impl Dispatch {
    /// For a consumer that an earlier leader created or last reset: asks a mirror or source to attach again.
    pub fn announce_leader(&mut self) {
        if let Some(push) = &mut self.push {
            push.announces_leader = delivers_to_reader(&self.config);
        }
    }

    /// Widens the first window of a mirror or source that cannot answer flow control. `cannot_reply` gets the deliver subject and
    /// a flow control subject, once for each subscriber.
    pub fn check_reply_route(&mut self, cannot_reply: impl FnOnce(&[u8], &[u8]) -> bool) {
        if let Some(push) = &mut self.push {
            push.check_reply_route(cannot_reply);
        }
    }

    /// Handles a flow control reply that was published to `subject`.
    pub fn on_flow_reply(&mut self, subject: &[u8], header: &[u8], now: Timestamp) {
        self.used_at = now;
        let is_answer = self.push.as_mut().is_some_and(|push| push.on_flow_reply(subject, header, now));
        if !is_answer || self.config.ack_policy != AckPolicy::FlowControl {
            return;
        }
        let stored = HeaderBlock(header).get_str("Nats-Last-Stream").and_then(|text| text.parse().ok());
        // The client can be ahead after a reset or a leader change. The rest is delivered again, because the ledger
        // applies later deliveries first, and a work queue would then keep the skipped messages forever.
        let last = self.last_known();
        if let Some(seq) = stored.map(Seq).filter(|seq| *seq <= last) {
            self.settle_through(seq.min(self.ack_state.delivered.stream), now);
        }
    }

    /// Whether more messages may follow the next one before a flow control reply.
    pub(super) fn ack_capacity_after_next(&self) -> AckCapacity {
        let max = u64::try_from(self.config.max_ack_pending).unwrap_or(0);
        let is_last = max > 0 && self.ack_state.num_unacked() + 1 >= max;
        if is_last && self.config.ack_policy == AckPolicy::FlowControl {
            AckCapacity::None
        } else {
            AckCapacity::Available
        }
    }

    /// Sends a flow control request for the unacked messages when the consumer is idle.
    pub(super) fn request_flow_when_idle(&mut self) {
        if self.config.ack_policy == AckPolicy::FlowControl && self.ack_state.num_unacked() > 0 {
            let request = self.push.as_mut().and_then(|push| push.request_flow());
            self.outbox.extend(request.map(Step::Notify));
        }
    }
}
