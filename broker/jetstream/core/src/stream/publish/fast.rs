//! The leader's state for open fast batches: the progress of each batch and the responses to its publisher.
//!
//! Messages of a fast batch are stored as they arrive, like any others; this module only tracks the batch.
//! The state is not replicated. After a leader change the publisher gets an unknown-batch error and knows
//! from the acks what was stored. Flow control and the conditions that end a batch otherwise match
//! nats-server, with one more exception: if gaps are allowed, a rejected message is acked like any other,
//! because the publisher might wait for that ack forever.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::ApiError;
use levee_protocol::api::fast_batch::{FastReply, Gap, Op};
use levee_protocol::ids::Seq;

use crate::stream::PublishReply;

/// The most messages between two acks for a single publisher. Concurrent publishers share this budget.
const FLOW_MAX: u16 = 500;

/// The open fast batches of one stream. Each holds an opaque permit `P` until it ends.
///
/// Times are durations since an arbitrary instant that precedes them all.
#[derive(Debug)]
pub struct FastBatches<P> {
    open: BTreeMap<String, FastBatch<P>>,
    open_max: usize,
    idle_max: Duration,
}

#[derive(Debug)]
struct FastBatch<P> {
    gap: Gap,
    /// The largest ack interval that the client allows, in messages.
    flow_max: u16,
    /// The current ack interval, in messages.
    flow: u16,
    /// The last batch sequence that counts toward the batch.
    last: u64,
    /// The outcome of all messages up to this batch sequence is known.
    settled: u64,
    /// The batch sequence of the last ack.
    acked: u64,
    /// The stream sequence of the batch's last stored message.
    stored: Seq,
    /// The number of messages whose outcome is unknown.
    pending: usize,
    /// Pending messages that must be rewritten, each with its ticket until it is offered again. Later
    /// messages are not acked before these are stored.
    rewrites: BTreeMap<u64, Option<Ticket>>,
    /// The batch accepts no more messages.
    committing: bool,
    /// The reply subject of the message that ended the batch, while earlier messages are still in flight.
    final_reply: Option<Bytes>,
    touched: Duration,
    _permit: P,
}

/// Tracks a batch message that is in flight through the log.
#[derive(Clone, Debug)]
pub struct Ticket {
    id: String,
    seq: u64,
    commits: bool,
    /// Whether the message may be stored only if all earlier ones were.
    pub is_chained: bool,
}

impl Ticket {
    /// The batch id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }
}

/// A response to the publisher of a fast batch.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FastResponse {
    /// A flow-control ack: all messages up to `seq` are stored, except those reported otherwise.
    Ack {
        /// The batch sequence.
        seq: u64,
        /// The number of messages until the next ack.
        msgs: u16,
    },
    /// Messages are missing or were repeated.
    Gap {
        /// The expected batch sequence.
        expected: u64,
        /// The received batch sequence.
        seq: u64,
    },
    /// A message was not stored.
    Error {
        /// Its batch sequence.
        seq: u64,
        /// The reason.
        error: ApiError,
    },
    /// The batch has ended.
    Ended {
        /// The stream sequence of the batch's last stored message.
        seq: Seq,
        /// The last batch sequence that counts toward the batch.
        count: u64,
        /// Whether the batch's only message was a duplicate.
        duplicate: bool,
    },
    /// The batch was rejected, is unknown or no longer exists.
    Refused(ApiError),
}

impl<P> FastBatches<P> {
    /// Creates an empty set that allows `open_max` open batches and expires those idle for `idle_max`.
    #[must_use]
    pub fn new(open_max: usize, idle_max: Duration) -> Self {
        Self { open: BTreeMap::new(), open_max, idle_max }
    }

    /// Changes the limits. Open batches stay open, however many they are.
    pub fn set_limits(&mut self, open_max: usize, idle_max: Duration) {
        (self.open_max, self.idle_max) = (open_max, idle_max);
    }

    /// Accepts a message. The first message of a batch needs a permit from `place`. Returns a ticket if the
    /// message is to be stored. In either case, the caller sends the responses in `responses` to the publisher.
    pub fn offer(
        &mut self,
        fast: &FastReply<'_>,
        place: impl FnOnce() -> Option<P>,
        now: Duration,
        responses: &mut Vec<FastResponse>,
    ) -> Option<Ticket> {
        if !self.open.contains_key(fast.id)
            && let Err(error) = self.begin(fast, place, now)
        {
            responses.push(FastResponse::Refused(error));
            return None;
        }
        let batch = self.open.get_mut(fast.id)?;
        batch.touched = now;
        if fast.op == Op::Ping {
            self.ping(fast, responses);
            return None;
        }
        if let Some(ticket) = batch.rewrites.get_mut(&fast.seq).and_then(Option::take) {
            if ticket.seq <= batch.last {
                return Some(ticket);
            }
            // An earlier message was rejected in the meantime.
            self.settle(&ticket, &PublishReply::Skipped, responses);
            return None;
        }
        let batch = if batch.rewrites.is_empty() {
            batch
        } else {
            self.skip_lost_rewrites(fast.id, responses);
            self.open.get_mut(fast.id)?
        };
        // The batch is ending because of an error, which will be reported to the publisher.
        if batch.committing {
            return None;
        }
        let expected = batch.last + 1;
        if fast.seq != expected {
            responses.push(FastResponse::Gap { expected, seq: fast.seq });
            if batch.gap == Gap::Fail || fast.seq < expected {
                batch.committing = true;
                self.finish(fast.id, responses);
                return None;
            }
        }
        batch.last = fast.seq;
        match fast.op {
            Op::CommitExclusive => {
                batch.last = fast.seq - 1;
                batch.committing = true;
                self.finish(fast.id, responses);
                return None;
            }
            Op::Commit => batch.committing = true,
            Op::Start | Op::Append | Op::Ping if fast.seq == 1 => {
                responses.push(FastResponse::Ack { seq: 0, msgs: batch.flow });
            }
            Op::Start | Op::Append | Op::Ping => {}
        }
        batch.pending += 1;
        Some(Ticket {
            id: fast.id.to_owned(),
            seq: fast.seq,
            commits: fast.op == Op::Commit,
            is_chained: batch.gap == Gap::Fail,
        })
    }

    /// Skips messages that await a rewrite. They are offered before all others, so if another message arrives
    /// first, they were rejected.
    fn skip_lost_rewrites(&mut self, id: &str, responses: &mut Vec<FastResponse>) {
        while let Some(batch) = self.open.get_mut(id)
            && let Some(ticket) = batch.rewrites.values_mut().find_map(Option::take)
        {
            self.settle(&ticket, &PublishReply::Skipped, responses);
        }
    }

    fn begin(
        &mut self,
        fast: &FastReply<'_>,
        place: impl FnOnce() -> Option<P>,
        now: Duration,
    ) -> Result<(), ApiError> {
        if fast.seq != 1 || fast.op == Op::Ping {
            return Err(ApiError::batch_id_unknown());
        }
        if self.open.len() >= self.open_max {
            return Err(ApiError::batch_too_many_inflight());
        }
        let _place = place().ok_or_else(ApiError::batch_too_many_inflight)?;
        // A single batch gets the ack interval it requests; concurrent batches use slow start.
        let flow = if self.open.is_empty() { fast.flow.min(FLOW_MAX) } else { 1 };
        let batch = FastBatch {
            gap: fast.gap,
            flow_max: fast.flow,
            flow,
            last: 0,
            settled: 0,
            acked: 0,
            stored: Seq::NONE,
            pending: 0,
            rewrites: BTreeMap::new(),
            committing: false,
            final_reply: None,
            touched: now,
            _permit: _place,
        };
        self.open.insert(fast.id.to_owned(), batch);
        Ok(())
    }

    fn ping(&mut self, fast: &FastReply<'_>, responses: &mut Vec<FastResponse>) {
        let open = self.open.len();
        let Some(batch) = self.open.get_mut(fast.id) else { return };
        if fast.seq > batch.last {
            responses.push(FastResponse::Gap { expected: batch.last + 1, seq: fast.seq + 1 });
            if batch.gap == Gap::Ok {
                batch.last = fast.seq;
                if batch.pending == 0 {
                    batch.settled = batch.last;
                }
                if batch.flow_ack(open, responses) {
                    return;
                }
            } else {
                batch.committing = true;
                if self.finish(fast.id, responses) {
                    return;
                }
            }
        }
        if let Some(batch) = self.open.get(fast.id) {
            responses.push(FastResponse::Ack { seq: batch.acked, msgs: batch.flow });
        }
    }

    /// Marks a message for rewriting. The caller must offer it again ahead of all messages that it has not
    /// offered yet.
    pub fn mark_for_rewrite(&mut self, ticket: &Ticket, now: Duration) {
        if let Some(batch) = self.open.get_mut(&ticket.id) {
            batch.touched = now;
            batch.rewrites.insert(ticket.seq, Some(ticket.clone()));
        }
    }

    /// Records the reply subject of the message that was just offered or settled, if that message ended its
    /// batch. Clients wait for the final ack on that subject, whichever message is settled last.
    pub fn note_reply(&mut self, id: &str, reply: &Bytes) {
        if let Some(batch) = self.open.get_mut(id).filter(|batch| batch.committing) {
            batch.final_reply.get_or_insert_with(|| reply.clone());
        }
    }

    /// Records the outcome of a message. Returns the subject for [`FastResponse::Ended`] if another message ended the
    /// batch.
    pub fn settle(
        &mut self,
        ticket: &Ticket,
        reply: &PublishReply,
        responses: &mut Vec<FastResponse>,
    ) -> Option<Bytes> {
        let open = self.open.len();
        let batch = self.open.get_mut(&ticket.id)?;
        batch.pending = batch.pending.saturating_sub(1);
        batch.rewrites.remove(&ticket.seq);
        let ends_with_it = batch.gap == Gap::Fail && ticket.seq == 1;
        match reply {
            PublishReply::Stored { seq, .. } => {
                batch.stored = *seq;
                if batch.rewrites.is_empty() {
                    batch.settled = ticket.seq;
                }
            }
            PublishReply::Duplicate { seq } => {
                // A duplicate is acked even if it ends the batch.
                if batch.pending == 0 {
                    batch.settled = batch.last;
                    batch.flow_ack(open, responses);
                }
                if ends_with_it && ticket.commits {
                    responses.push(FastResponse::Ended { seq: *seq, count: 1, duplicate: true });
                    self.open.remove(&ticket.id);
                    return None;
                }
            }
            // An earlier message was rejected.
            PublishReply::Skipped => batch.skip(ticket),
            PublishReply::Rejected(_) | PublishReply::Outdated => {
                let error = match reply {
                    PublishReply::Rejected(error) => error.clone(),
                    // A rewrite would not be stored either.
                    _ => ApiError::not_available(),
                };
                if ends_with_it {
                    responses.push(FastResponse::Refused(error));
                    self.open.remove(&ticket.id);
                    return None;
                }
                responses.push(FastResponse::Error { seq: ticket.seq, error });
                batch.skip(ticket);
            }
        }
        let final_reply = batch.final_reply.clone();
        if self.finish(&ticket.id, responses) {
            return final_reply;
        }
        self.open.get_mut(&ticket.id)?.flow_ack(open, responses);
        None
    }

    /// Ends a committing batch once all outcomes are known. Returns whether it ended.
    fn finish(&mut self, id: &str, responses: &mut Vec<FastResponse>) -> bool {
        let Some(batch) = self.open.get_mut(id) else { return false };
        if batch.pending == 0 {
            batch.settled = batch.last;
        }
        if !batch.committing || batch.pending > 0 {
            return false;
        }
        responses.push(FastResponse::Ended { seq: batch.stored, count: batch.last, duplicate: false });
        self.open.remove(id);
        true
    }

    /// Drops all batches without a response, for when the outcomes of in-flight messages will not be
    /// reported. Their publishers start over.
    pub fn abandon(&mut self) {
        self.open.clear();
    }

    /// Drops one batch, whose publisher gets an error instead of further responses.
    pub fn abort(&mut self, id: &str) {
        self.open.remove(id);
    }

    /// Whether chained messages are in flight. If so, only one block may be in flight at a time.
    #[must_use]
    pub fn is_chained(&self) -> bool {
        self.open.values().any(|batch| batch.gap == Gap::Fail && batch.in_flight() > 0)
    }

    /// Drops batches that have been idle for too long, without notifying their publishers.
    pub fn expire(&mut self, now: Duration) {
        let idle_max = self.idle_max;
        self.open.retain(|_, batch| batch.in_flight() > 0 || now.saturating_sub(batch.touched) < idle_max);
    }

    /// When the next idle batch expires, unless it receives a message first.
    #[must_use]
    pub fn next_expiry(&self) -> Option<Duration> {
        let idle = self.open.values().filter(|batch| batch.in_flight() == 0);
        idle.map(|batch| batch.touched + self.idle_max).min()
    }
}

impl<P> FastBatch<P> {
    /// The number of messages that are in a block in flight.
    fn in_flight(&self) -> usize {
        self.pending.saturating_sub(self.rewrites.values().flatten().count())
    }

    /// Handles a message that was not stored. This ends the batch if it forbids gaps or the message was its
    /// commit.
    fn skip(&mut self, ticket: &Ticket) {
        if self.gap == Gap::Fail || ticket.commits {
            if ticket.seq <= self.last {
                // This message ends the batch, even if a later one has already committed it.
                (self.last, self.final_reply) = (ticket.seq - 1, None);
            }
            self.committing = true;
        }
    }

    /// Acks the settled messages if an ack is due. Returns whether it was.
    fn flow_ack(&mut self, open: usize, responses: &mut Vec<FastResponse>) -> bool {
        let flow = u64::from(self.flow);
        if self.settled < self.acked + flow {
            return false;
        }
        self.acked += (self.settled - self.acked) / flow * flow;
        let share = u16::try_from(usize::from(FLOW_MAX) / open.max(1)).unwrap_or(FLOW_MAX);
        let share = share.max(1).min(self.flow_max);
        self.flow = if self.flow < share {
            self.flow.saturating_mul(2).min(share)
        } else {
            (self.flow / 2).max(share).min(self.flow)
        };
        responses.push(FastResponse::Ack { seq: self.acked, msgs: self.flow });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE_MAX: Duration = Duration::from_secs(10);

    struct Bench(FastBatches<()>);

    impl Bench {
        fn new(open_max: usize) -> Self {
            Self(FastBatches::new(open_max, IDLE_MAX))
        }

        /// Offers a message and returns its ticket, if any, and the responses.
        fn send(&mut self, id: &str, flow: u16, mode: &str, seq: u64, op: u8) -> (Option<Ticket>, String) {
            let reply = format!("i.{id}.{flow}.{mode}.{seq}.{op}.$FI");
            let fast = FastReply::parse(reply.as_bytes()).unwrap();
            let mut responses = Vec::new();
            let ticket = self.0.offer(&fast, || Some(()), Duration::ZERO, &mut responses);
            (ticket, text(&responses))
        }

        fn settle(&mut self, ticket: Option<Ticket>, reply: PublishReply) -> String {
            let mut responses = Vec::new();
            self.0.settle(&ticket.expect("the message was accepted"), &reply, &mut responses);
            text(&responses)
        }
    }

    fn text(responses: &[FastResponse]) -> String {
        let line = |response: &FastResponse| match response {
            FastResponse::Ack { seq, msgs } => format!("ack {seq} every {msgs}"),
            FastResponse::Gap { expected, seq } => format!("gap {expected} to {seq}"),
            FastResponse::Error { seq, error } => format!("error {seq} {}", error.err_code),
            FastResponse::Ended { seq, count, .. } => format!("end {count} at {seq}"),
            FastResponse::Refused(error) => format!("refused {}", error.err_code),
        };
        responses.iter().map(line).collect::<Vec<_>>().join(", ")
    }

    fn stored(seq: u64) -> PublishReply {
        PublishReply::Stored { seq: Seq(seq), before: None }
    }

    fn refused() -> PublishReply {
        PublishReply::Rejected(ApiError::bad_request())
    }

    #[test]
    fn acks_come_every_so_many_messages_and_the_last_ends_the_batch() {
        let mut bench = Bench::new(10);
        let (first, responses) = bench.send("b", 2, "fail", 1, 0);
        assert_eq!(responses, "ack 0 every 2");
        assert_eq!(bench.settle(first, stored(5)), "");
        let (second, _) = bench.send("b", 2, "fail", 2, 1);
        assert_eq!(bench.settle(second, stored(6)), "ack 2 every 2");
        let (third, responses) = bench.send("b", 2, "fail", 3, 2);
        assert_eq!(responses, "");
        assert_eq!(bench.settle(third, stored(7)), "end 3 at 7");
        assert_eq!(bench.send("b", 2, "fail", 4, 1).1, "refused 10208");
    }

    #[test]
    fn a_commit_without_a_message_ends_at_the_one_before() {
        let mut bench = Bench::new(10);
        let (first, _) = bench.send("b", 9, "ok", 1, 0);
        let (none, responses) = bench.send("b", 9, "ok", 2, 3);
        assert!(none.is_none() && responses.is_empty(), "the first is in flight");
        assert_eq!(bench.settle(first, stored(5)), "end 1 at 5");
    }

    #[test]
    fn the_final_ack_goes_to_the_message_that_ended_the_batch() {
        // All are offered before the first is settled. `!` marks a message that the stream rejects.
        let cases: [(&[&str], &str); 6] = [
            (&["1.0", "2.1", "3.2"], "3.2"),
            (&["1.0", "2.1", "3.3"], "3.3"),
            (&["1.0", "2.1", "4.1", "5.3"], "4.1"),
            (&["1.0", "2.1", "9.4"], "9.4"),
            (&["1.0", "2.1!", "3.3"], "2.1"),
            (&["1.0", "2.1!", "3.1", "4.3"], "2.1"),
        ];
        for (messages, expected) in cases {
            let mut batches = Bench::new(1).0;
            let (mut responses, mut in_flight) = (Vec::new(), Vec::new());
            for message in messages {
                let subject = Bytes::from(format!("i.b.9.fail.{}.$FI", message.trim_end_matches('!')));
                let fast = FastReply::parse(&subject).unwrap();
                let ticket = batches.offer(&fast, || Some(()), Duration::ZERO, &mut responses);
                batches.note_reply("b", &subject);
                in_flight.extend(ticket.map(|ticket| (ticket, subject, message.ends_with('!'))));
            }

            let (mut to, mut is_cut) = (Bytes::new(), false);
            for (ticket, subject, is_refused) in in_flight {
                let reply = match (is_refused, is_cut) {
                    (true, _) => refused(),
                    (false, true) => PublishReply::Skipped,
                    (false, false) => stored(1),
                };
                is_cut |= is_refused;
                to = batches.settle(&ticket, &reply, &mut responses).unwrap_or_else(|| subject.clone());
                batches.note_reply("b", &subject);
            }

            assert!(
                matches!(responses.last(), Some(FastResponse::Ended { .. })),
                "{messages:?}: {responses:?}"
            );
            assert_eq!(to, format!("i.b.9.fail.{expected}.$FI"), "{messages:?}");
        }
    }

    #[test]
    fn a_gap_is_reported_and_ends_a_batch_that_forbids_gaps() {
        let mut bench = Bench::new(10);
        for mode in ["ok", "fail"] {
            let (first, _) = bench.send(mode, 9, mode, 1, 0);
            bench.settle(first, stored(1));
        }
        let (fourth, responses) = bench.send("ok", 9, "ok", 4, 1);
        assert_eq!(responses, "gap 2 to 4");
        bench.settle(fourth, stored(2));
        let (commit, _) = bench.send("ok", 9, "ok", 5, 2);
        assert_eq!(bench.settle(commit, stored(3)), "end 5 at 3");
        assert_eq!(bench.send("fail", 9, "fail", 4, 1).1, "gap 2 to 4, end 1 at 1");
    }

    #[test]
    fn a_rejected_message_ends_a_batch_that_forbids_gaps() {
        let mut bench = Bench::new(10);
        let tickets: Vec<_> =
            (1..=3).map(|seq| bench.send("b", 9, "fail", seq, u8::from(seq > 1)).0).collect();
        assert!(bench.0.is_chained());
        let mut tickets = tickets.into_iter();
        assert_eq!(bench.settle(tickets.next().unwrap(), stored(1)), "");
        assert_eq!(bench.settle(tickets.next().unwrap(), refused()), "error 2 10003");
        assert_eq!(bench.send("b", 9, "fail", 4, 1).1, "", "no more messages are accepted");
        assert_eq!(bench.settle(tickets.next().unwrap(), PublishReply::Skipped), "end 1 at 1");

        let (only, _) = bench.send("c", 9, "fail", 1, 2);
        assert_eq!(bench.settle(only, refused()), "refused 10003");
        let (first, _) = bench.send("d", 9, "ok", 1, 0);
        assert_eq!(bench.settle(first, refused()), "error 1 10003");
        let (second, _) = bench.send("d", 9, "ok", 2, 2);
        assert_eq!(bench.settle(second, stored(2)), "end 2 at 2");
    }

    #[test]
    fn rejected_messages_are_acked_if_gaps_are_allowed() {
        let mut bench = Bench::new(10);
        let tickets: Vec<_> = (1..=3).map(|seq| bench.send("b", 1, "ok", seq, u8::from(seq > 1)).0).collect();
        let mut tickets = tickets.into_iter();

        assert_eq!(bench.settle(tickets.next().unwrap(), stored(1)), "ack 1 every 1");
        assert_eq!(bench.settle(tickets.next().unwrap(), refused()), "error 2 10003");
        assert_eq!(bench.settle(tickets.next().unwrap(), refused()), "error 3 10003, ack 3 every 1");
        assert_eq!(bench.send("b", 1, "ok", 3, 4).1, "ack 3 every 1");
    }

    #[test]
    fn later_messages_are_acked_only_after_a_rewritten_one() {
        let mut bench = Bench::new(10);
        let [first, second, third] = [1, 2, 3].map(|seq| bench.send("b", 1, "ok", seq, u8::from(seq > 1)).0);

        assert_eq!(bench.settle(first, stored(1)), "ack 1 every 1");
        bench.0.mark_for_rewrite(&second.unwrap(), Duration::ZERO);
        assert_eq!(bench.settle(third, stored(2)), "");
        let (second, responses) = bench.send("b", 1, "ok", 2, 1);
        assert_eq!(responses, "");
        assert_eq!(bench.settle(second, stored(3)), "ack 3 every 1");
    }

    #[test]
    fn rewritten_messages_are_stored_up_to_the_first_rejection() {
        let mut bench = Bench::new(10);
        let [first, second, third] =
            [1, 2, 3].map(|seq| bench.send("b", 9, "fail", seq, u8::from(seq > 1)).0);

        bench.settle(first, stored(1));
        assert!(bench.0.is_chained());
        for ticket in [second, third] {
            bench.0.mark_for_rewrite(&ticket.unwrap(), Duration::ZERO);
        }
        assert!(!bench.0.is_chained(), "the next block has to take them");
        let (second, _) = bench.send("b", 9, "fail", 2, 1);
        assert!(bench.0.is_chained());
        assert_eq!(bench.settle(second, refused()), "error 2 10003");
        let (third, responses) = bench.send("b", 9, "fail", 3, 1);
        assert!(third.is_none());
        assert_eq!(responses, "end 1 at 1");
    }

    #[test]
    fn a_message_rejected_before_its_rewrite_leaves_a_gap() {
        let mut bench = Bench::new(10);
        let [first, second] = [1, 2].map(|seq| bench.send("b", 9, "fail", seq, u8::from(seq > 1)).0);

        bench.settle(first, stored(1));
        bench.0.mark_for_rewrite(&second.unwrap(), Duration::ZERO);

        let (third, responses) = bench.send("b", 9, "fail", 3, 1);
        assert!(third.is_none());
        assert_eq!(responses, "end 1 at 1");
    }

    #[test]
    fn a_duplicate_is_acked_before_it_ends_its_batch() {
        let mut bench = Bench::new(10);

        for (mode, end) in [("fail", "end 1 at 5"), ("ok", "end 1 at 0")] {
            let (only, _) = bench.send("b", 1, mode, 1, 2);
            let responses = bench.settle(only, PublishReply::Duplicate { seq: Seq(5) });
            assert_eq!(responses, format!("ack 1 every 1, {end}"));
        }
    }

    #[test]
    fn a_ping_repeats_the_last_ack_and_reports_gaps() {
        let mut bench = Bench::new(10);
        assert_eq!(bench.send("b", 1, "ok", 1, 4).1, "refused 10208");
        let (first, _) = bench.send("b", 1, "ok", 1, 0);
        bench.settle(first, stored(1));
        assert_eq!(bench.send("b", 1, "ok", 1, 4).1, "ack 1 every 1");
        assert_eq!(bench.send("b", 1, "ok", 3, 4).1, "gap 2 to 4, ack 3 every 1");
    }

    #[test]
    fn open_batches_are_limited_and_idle_ones_expire() {
        let mut bench = Bench::new(2);
        bench.send("a", 9, "ok", 1, 0);
        let (second, responses) = bench.send("b", 9, "ok", 1, 0);
        assert_eq!(responses, "ack 0 every 1", "concurrent batches use slow start");
        assert_eq!(bench.send("c", 9, "ok", 1, 0).1, "refused 10211");
        assert_eq!(bench.settle(second, stored(1)), "ack 1 every 2");
        assert_eq!(bench.0.next_expiry(), Some(IDLE_MAX));
        bench.0.expire(IDLE_MAX);
        assert_eq!(bench.send("b", 9, "ok", 2, 1).1, "refused 10208");
        assert!(bench.send("a", 9, "ok", 2, 1).0.is_some(), "one that waits for the log is not idle");
    }

    #[test]
    fn a_batch_begins_only_with_a_permit() {
        let mut bench = Bench::new(2);
        let fast = FastReply::parse(b"i.b.9.ok.1.0.$FI").unwrap();
        let mut responses = Vec::new();

        assert!(bench.0.offer(&fast, || None, Duration::ZERO, &mut responses).is_none());

        assert_eq!(text(&responses), "refused 10211");
    }
}
