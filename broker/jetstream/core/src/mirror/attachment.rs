//! Reads an origin through a user-created consumer, and converts its deliveries into fetch responses.
//!
//! Attaching resets the consumer to its ack floor. From there, consumer sequences are contiguous, so a gap,
//! or a heartbeat with a higher sequence than was received, means that a delivery was lost, and the reader
//! attaches again. Duplicates are harmless, because the copying stream knows its position. The consumer is
//! acked through flow control replies, each sent when the messages before its request are stored.

use bytes::Bytes;
use levee_protocol::api::AckReply;
use levee_protocol::ids::Seq;
use levee_protocol::mirror::{FetchAnswer, Reader};
use levee_protocol::record::{BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};

use super::position::stored_of_delivered;
use super::pushed::{DISTANCE_HEADER, NEW_LEADER_HEADER, PENDING_HEADER, STORE_TIME_HEADER};
use super::server::{BYTES_MAX, MESSAGES_MAX};

/// How long deliveries from before the reset may still arrive.
const STRAY_DELIVERY_WINDOW: Nanos = Nanos::from_secs(1);
/// The heartbeat timeout. The consumer sends a heartbeat every second.
const HEARTBEAT_TIMEOUT: Nanos = Nanos::from_secs(10);
/// After a longer silence, the last heartbeat no longer shows that the reader is current.
const HEARTBEAT_LIFETIME: Nanos = Nanos::from_secs(2);
/// A shorter time hardly changes the window, and is not reported.
const STORE_TIME_MIN: Nanos = Nanos::from_millis(100);

/// The state of a reader that receives its messages from a consumer of the origin.
#[derive(Debug)]
pub struct Attachment {
    stream: String,
    consumer: String,
    /// The origin's incarnation and restored range, as reported by its leader.
    origin: FetchAnswer,
    attached: Timestamp,
    last_received: Timestamp,
    /// The consumer sequence of the last accepted delivery; 0 if there is none.
    consumer_seq: u64,
    /// The stream sequence of the last accepted delivery; initially the ack floor.
    stream_seq: Seq,
    pending: u64,
    /// As of the last delivery or heartbeat.
    hindrance: Option<Hindrance>,
    pending_reply: Option<PendingFlowReply>,
    buffered: BufferedMessages,
    /// The sequence at which the next response starts.
    next: u64,
    /// When the reader took the messages that it is storing.
    taken_at: Option<Timestamp>,
    store_time: Nanos,
    distance: Nanos,
}

/// Why a consumer's reader may lack messages, and is not getting them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Hindrance {
    /// Nothing arrives on the deliver subject.
    Silence,
    /// The consumer waits for a flow control reply.
    FlowControl,
    /// The consumer has messages, and keeps them for another reason.
    Withheld,
}

/// A message received from the consumer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delivered<'a> {
    /// The subject.
    pub subject: &'a [u8],
    /// The reply subject, for the ack or the flow control reply.
    pub reply: &'a [u8],
    /// The header block.
    pub header: &'a [u8],
    /// The payload.
    pub payload: &'a [u8],
}

/// A flow control reply.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FlowReply {
    /// The subject to publish to.
    pub to: Bytes,
    /// The header block, with the sequences up to which everything is stored.
    pub header: Vec<u8>,
}

/// A delivery was lost or the consumer was replaced, so the reader must attach again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AttachmentBroken;

#[derive(Debug)]
struct PendingFlowReply {
    to: Bytes,
    consumer_seq: u64,
    stream_seq: Seq,
}

#[derive(Debug)]
struct BufferedMessages {
    seqs: Vec<u64>,
    block: BlockBuilder,
}

impl BufferedMessages {
    fn empty() -> Self {
        Self { seqs: Vec::new(), block: BlockBuilder::timed(0) }
    }
}

impl Attachment {
    /// Attaches to a consumer of `stream`. `origin` is the response of the origin's leader.
    #[must_use]
    pub fn new(stream: &str, consumer: &str, origin: FetchAnswer, now: Timestamp) -> Self {
        Self {
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
            attached: now,
            last_received: now,
            consumer_seq: 0,
            stream_seq: Seq(origin.through),
            pending: origin.pending.unwrap_or(0),
            hindrance: Some(Hindrance::Silence),
            pending_reply: None,
            buffered: BufferedMessages::empty(),
            next: origin.from,
            taken_at: None,
            store_time: Nanos::ZERO,
            distance: Nanos::ZERO,
            origin,
        }
    }

    /// Whether the next response starts at `from`. It does not if the reader failed to store the previous
    /// one.
    #[must_use]
    pub fn continues(&self, from: u64) -> bool {
        from == self.next
    }

    /// The reader is ready for the next response.
    pub fn on_ready(&mut self, now: Timestamp) {
        if let Some(taken_at) = self.taken_at.take() {
            self.store_time = now.since(taken_at);
        }
    }

    /// Sets the round trip of the idle link, which the flow control replies report.
    pub fn set_distance(&mut self, distance: Nanos) {
        self.distance = distance;
    }

    /// Whether heartbeats have timed out: the consumer is deleted or delivers elsewhere, or they wait in a link's queue.
    #[must_use]
    pub fn has_timed_out(&self, now: Timestamp) -> bool {
        now.since(self.last_received) > HEARTBEAT_TIMEOUT
    }

    /// `None` while the reader is getting messages, or heartbeats show that it has them all.
    #[must_use]
    pub fn hindrance(&self, now: Timestamp) -> Option<Hindrance> {
        let is_silent = now.since(self.last_received) > HEARTBEAT_LIFETIME;
        self.hindrance.or_else(|| is_silent.then_some(Hindrance::Silence))
    }

    /// Handles a message or status from the consumer.
    pub fn on_delivered(&mut self, message: Delivered<'_>, now: Timestamp) -> Result<(), AttachmentBroken> {
        if message.payload.is_empty() && message.header.starts_with(b"NATS/1.0 100 ") {
            return self.on_status(message, now);
        }
        let Some(ack) = AckReply::parse(message.reply) else { return Ok(()) };
        if ack.stream != self.stream || ack.consumer != self.consumer {
            return Ok(());
        }
        let is_next = ack.consumer_seq == self.consumer_seq + 1 && ack.stream_seq > self.stream_seq;
        if !is_next || ack.attempt != 1 {
            return self.unexpected(now);
        }
        self.last_received = now;
        self.consumer_seq = ack.consumer_seq;
        self.stream_seq = ack.stream_seq;
        self.pending = ack.pending;
        self.hindrance = None;
        let Delivered { subject, header, payload, .. } = message;
        let record = RecordRef { timestamp: ack.timestamp, subject, header, payload };
        self.buffered.block.push_timed(RecordFlags::COPIED, &record);
        self.buffered.seqs.push(ack.stream_seq.0);
        Ok(())
    }

    fn on_status(&mut self, status: Delivered<'_>, now: Timestamp) -> Result<(), AttachmentBroken> {
        if !status.reply.is_empty() {
            self.last_received = now;
            self.on_flow_request(status.reply);
            return Ok(());
        }
        let header = HeaderBlock(status.header);
        if header.get(NEW_LEADER_HEADER).is_some() {
            return Err(AttachmentBroken);
        }
        let sent = header.get_str("Nats-Last-Consumer").and_then(|text| text.parse::<u64>().ok());
        if sent.is_some_and(|sent| sent > 0 && sent != self.consumer_seq) {
            return self.unexpected(now);
        }
        self.last_received = now;
        let stalled = header.get("Nats-Consumer-Stalled");
        let pending = header.get_str(PENDING_HEADER).and_then(|text| text.parse().ok());
        self.pending = pending.unwrap_or(self.pending);
        self.hindrance = match (stalled, pending) {
            (_, Some(0)) | (None, None) => None,
            (Some(_), _) => Some(Hindrance::FlowControl),
            (None, Some(_)) => Some(Hindrance::Withheld),
        };
        // The consumer waits for a reply that was lost, or that a previous reader owed.
        if let Some(stalled) = stalled
            && self.pending_reply.as_ref().is_none_or(|asked| asked.to != stalled)
        {
            self.on_flow_request(stalled);
        }
        Ok(())
    }

    fn on_flow_request(&mut self, to: &[u8]) {
        let to = Bytes::copy_from_slice(to);
        self.pending_reply =
            Some(PendingFlowReply { to, consumer_seq: self.consumer_seq, stream_seq: self.stream_seq });
    }

    /// Handles an out-of-order message. Shortly after the reset, strays before the first delivery are
    /// ignored.
    fn unexpected(&self, now: Timestamp) -> Result<(), AttachmentBroken> {
        let may_be_stray = self.consumer_seq == 0 && now.since(self.attached) <= STRAY_DELIVERY_WINDOW;
        if may_be_stray { Ok(()) } else { Err(AttachmentBroken) }
    }

    /// Returns the flow control reply if the reader has stored all messages before the request.
    pub fn flow_reply(&mut self, reader: &Reader) -> Option<FlowReply> {
        // This runs for each delivery, and locating a position allocates.
        self.pending_reply
            .as_ref()
            .filter(|asked| asked.consumer_seq == 0 || asked.stream_seq.0 <= reader.stored)?;
        let stored = stored_of_delivered(reader, &self.origin, self.stream_seq.0);
        let is_due = |asked: &mut PendingFlowReply| asked.consumer_seq == 0 || asked.stream_seq.0 <= stored;
        let asked = self.pending_reply.take_if(is_due)?;
        let mut header = HeaderBuilder::new();
        header.push_number("Nats-Last-Consumer", asked.consumer_seq);
        header.push_number("Nats-Last-Stream", asked.stream_seq.0);
        if self.store_time >= STORE_TIME_MIN {
            header.push_number(STORE_TIME_HEADER, self.store_time.0.unsigned_abs());
        }
        header.push_number(DISTANCE_HEADER, self.distance.0.unsigned_abs());
        Some(FlowReply { to: asked.to, header: header.finish() })
    }

    /// Whether the buffered messages fill a response.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.buffered.seqs.len() >= MESSAGES_MAX.get() || self.buffered.block.bytes() as u64 >= BYTES_MAX
    }

    /// Whether no messages are buffered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffered.seqs.is_empty()
    }

    /// Takes the buffered messages as a response. A full response indicates that there may be more.
    pub fn take(&mut self, now: Timestamp) -> FetchAnswer {
        let has_more = self.is_full();
        let BufferedMessages { seqs, block } =
            std::mem::replace(&mut self.buffered, BufferedMessages::empty());
        let from = self.next;
        let through = seqs.last().copied().unwrap_or(from - 1);
        self.next = through + 1;
        self.taken_at = (!seqs.is_empty()).then_some(now);
        FetchAnswer {
            from,
            through,
            last_seq: through + u64::from(has_more),
            pending: Some(self.pending),
            block: if seqs.is_empty() { Bytes::new() } else { block.finish(now).as_bytes().clone() },
            seqs,
            identity: self.origin.identity.clone(),
            born: self.origin.born,
            first_seq: self.origin.first_seq,
            restored_to: self.origin.restored_to,
            began_at: self.origin.began_at,
            lineage: self.origin.lineage.clone(),
            ..FetchAnswer::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::feed::Lineage;

    use super::*;

    const NOW: Timestamp = Timestamp(5_000_000_000);

    fn attached(floor: u64) -> Attachment {
        let origin = FetchAnswer {
            identity: "first".into(),
            from: floor + 1,
            through: floor,
            pending: Some(9),
            ..FetchAnswer::default()
        };
        Attachment::new("S", "C", origin, NOW)
    }

    fn reader(stored: u64) -> Reader {
        Reader { stored, identity: "first".into(), ..Reader::default() }
    }

    fn later(seconds: i64) -> Timestamp {
        NOW.plus(Nanos::from_secs(seconds))
    }

    impl Attachment {
        /// `attempt.stream seq.consumer seq`, as in ack subjects.
        fn message(&mut self, numbers: &str, now: Timestamp) -> Result<(), AttachmentBroken> {
            let reply = format!("$JS.ACK.S.C.{numbers}.77.4");
            let payload = b"body";
            self.on_delivered(Delivered { subject: b"a", reply: reply.as_bytes(), header: b"", payload }, now)
        }

        fn status(&mut self, header: &str, reply: &str, now: Timestamp) -> Result<(), AttachmentBroken> {
            let header = format!("NATS/1.0 100 {header}\r\n\r\n");
            let (header, reply) = (header.as_bytes(), reply.as_bytes());
            self.on_delivered(Delivered { header, reply, ..Delivered::default() }, now)
        }
    }

    #[test]
    fn deliveries_become_contiguous_responses() {
        let mut attached = attached(3);
        attached.message("1.5.1", NOW).unwrap();
        attached.message("1.8.2", NOW).unwrap();

        let answer = attached.take(NOW);
        assert_eq!((answer.from, answer.through, answer.last_seq, answer.pending), (4, 8, 8, Some(4)));
        let block = answer.messages().unwrap().unwrap();
        assert_eq!(
            (answer.seqs, block.record(1).timestamp, block.record(1).payload),
            (vec![5, 8], Timestamp(77), &b"body"[..])
        );
        assert!(attached.continues(9) && !attached.continues(8));

        let nothing = attached.take(NOW);
        assert_eq!((nothing.from, nothing.through, nothing.last_seq), (9, 8, 8));
        assert_eq!(nothing.messages(), Ok(None));
    }

    #[test]
    fn a_full_response_indicates_that_there_may_be_more() {
        let mut attached = attached(0);
        for seq in 1..=MESSAGES_MAX.get() {
            assert!(!attached.is_full());
            attached.message(&format!("1.{seq}.{seq}"), NOW).unwrap();
        }

        assert!(attached.is_full());
        let answer = attached.take(NOW);
        assert_eq!(answer.last_seq, answer.through + 1);
        assert!(!attached.is_full());
    }

    #[test]
    fn a_gap_and_a_repetition_are_noticed() {
        for next in ["1.9.3", "1.8.1", "2.9.2", "1.5.2"] {
            let mut attached = attached(3);
            attached.message("1.5.1", NOW).unwrap();

            assert_eq!(attached.message(next, NOW), Err(AttachmentBroken), "{next}");
        }
        let mut attached = attached(3);
        attached.message("1.5.1", NOW).unwrap();
        let heartbeat = |count| format!("Idle Heartbeat\r\nNats-Last-Consumer: {count}");
        assert_eq!(attached.status(&heartbeat(1), "", NOW), Ok(()));
        assert_eq!(attached.status(&heartbeat(2), "", NOW), Err(AttachmentBroken));
    }

    #[test]
    fn deliveries_from_before_the_reset_are_ignored_briefly() {
        let mut attached = attached(3);

        assert_eq!(attached.message("1.90.57", NOW), Ok(()));
        assert_eq!(attached.message("1.3.1", NOW), Ok(()), "acked");
        assert!(attached.is_empty());
        assert_eq!(attached.message("1.90.57", later(2)), Err(AttachmentBroken));
        assert_eq!(attached.message("1.5.1", later(2)), Ok(()));
        assert!(!attached.is_empty());
    }

    #[test]
    fn messages_of_others_on_the_same_subject_are_not_taken() {
        let mut attached = attached(0);
        for reply in ["", "$JS.ACK.S.D.1.1.1.77.4", "$JS.ACK.T.C.1.1.1.77.4"] {
            let message = Delivered { subject: b"a", reply: reply.as_bytes(), header: b"", payload: b"x" };
            assert_eq!(attached.on_delivered(message, NOW), Ok(()));
        }
        assert!(attached.is_empty());
    }

    #[test]
    fn flow_control_is_answered_when_earlier_messages_are_stored() {
        let mut attached = attached(3);
        attached.message("1.5.1", NOW).unwrap();
        attached.status("FlowControl Request", "fc", NOW).unwrap();
        attached.message("1.6.2", NOW).unwrap();

        assert_eq!(attached.flow_reply(&reader(4)), None);
        let of_another = Reader { identity: "other".into(), ..reader(100) };
        assert_eq!(attached.flow_reply(&of_another), None);
        let answer = attached.flow_reply(&reader(5)).unwrap();
        assert_eq!(answer.to, "fc");
        assert_eq!(
            answer.header,
            b"NATS/1.0\r\nNats-Last-Consumer: 1\r\nNats-Last-Stream: 5\r\nLevee-Distance: 0\r\n\r\n"
        );
        assert_eq!(attached.flow_reply(&reader(6)), None, "once");
    }

    #[test]
    fn flow_control_does_not_acknowledge_by_a_position_in_another_history() {
        let mut attached = attached(3);
        attached.origin.lineage = Some(Lineage::default());
        attached.message("1.5.1", NOW).unwrap();
        attached.status("FlowControl Request", "fc", NOW).unwrap();
        let in_epoch = |epoch: &str| Reader { identity: format!("first/{epoch}"), ..reader(9) };

        // The origin lacks epoch 2, which began after sequence 3.
        assert_eq!(attached.flow_reply(&in_epoch("2.100.3")), None);
        assert!(attached.flow_reply(&in_epoch("1.0.0")).is_some());
    }

    #[test]
    fn a_stalled_consumer_gets_the_reply_again() {
        let stalled = "Idle Heartbeat\r\nNats-Consumer-Stalled: fc";
        let mut attached = attached(3);
        attached.status(stalled, "", NOW).unwrap();
        assert_eq!(attached.flow_reply(&reader(0)).unwrap().to, "fc", "nothing was delivered yet");

        attached.message("1.5.1", NOW).unwrap();
        attached.status("FlowControl Request", "again", NOW).unwrap();
        attached.message("1.6.2", NOW).unwrap();
        attached.status("Idle Heartbeat\r\nNats-Consumer-Stalled: again", "", NOW).unwrap();
        assert!(attached.flow_reply(&reader(5)).is_some(), "it is the one that is known");
    }

    #[test]
    fn heartbeats_show_whether_the_reader_is_behind_and_why() {
        let mut attached = attached(3);
        assert_eq!(attached.hindrance(NOW), Some(Hindrance::Silence));

        for (lines, expected, pending) in [
            ("", None, 9),
            ("\r\nNats-Consumer-Stalled: fc", Some(Hindrance::FlowControl), 9),
            ("\r\nNats-Consumer-Stalled: fc\r\nLevee-Pending: 7", Some(Hindrance::FlowControl), 7),
            ("\r\nLevee-Pending: 8", Some(Hindrance::Withheld), 8),
            ("\r\nNats-Consumer-Stalled: fc\r\nLevee-Pending: 0", None, 0),
        ] {
            attached.status(&format!("Idle Heartbeat{lines}"), "", NOW).unwrap();
            assert_eq!(
                (attached.hindrance(NOW), attached.take(NOW).pending),
                (expected, Some(pending)),
                "{lines}"
            );
        }
        assert_eq!(attached.hindrance(later(3)), Some(Hindrance::Silence));
    }

    #[test]
    fn missing_heartbeats_end_the_attachment() {
        let mut attached = attached(3);
        assert!(!attached.has_timed_out(later(10)));
        assert!(attached.has_timed_out(later(11)));

        attached.status("Idle Heartbeat", "", later(11)).unwrap();
        assert!(!attached.has_timed_out(later(21)));
    }
}
