//! The queue in front of a stream's log: batching into blocks, backpressure, and barriers.

use std::collections::{BTreeMap, VecDeque};

use levee_protocol::ids::{AccountName, NodeId};
use levee_protocol::time::Timestamp;
use levee_router::{Arrival, Inbound};
use tokio::sync::oneshot;

use crate::spans;
use crate::stream::forward::receipt::{Origin, Ticket};
use crate::stream::ingest::checking::{Content, Judged};
use crate::stream::ingest::in_flight::BLOCK_BYTES_MAX;

/// Limit on a stream's proposals awaiting fsync and quorum; those in flight together are synced and sent
/// together. With four, three replicas took 500k to 700k messages of 128 B a second, with twelve 890k to
/// 1.03M.
const IN_FLIGHT_MAX: usize = 12;
/// Beyond this many in flight, a small block waits for more messages: each proposal has a fixed cost.
const SMALL_IN_FLIGHT_MAX: usize = 2;
/// The same for the end of one publisher's burst. A slow disk runs this many syncs at once.
const BURST_IN_FLIGHT_MAX: usize = 3;
/// A block of this size is no longer small.
const SMALL_MESSAGES: usize = 256;
const SMALL_BYTES: usize = 128 * 1024;
/// A larger chunk is from a pipelining publisher, whose next chunk should be read while this one is written.
const LONE_BYTES_MAX: usize = 32 * 1024;
/// A block is closed when it holds this many messages.
const BLOCK_MESSAGES_MAX: usize = 2048;
/// Publishers' sockets are not read while this much from local clients is queued.
const QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Forwarded publishes are rejected while this much of them is queued, as in nats-server. Their senders' budgets
/// normally keep them far below it.
const FORWARDED_BYTES_MAX: usize = 128 * 1024 * 1024;
const QUEUE_MESSAGES_MAX: usize = 100_000;

/// Queued batches, proposals in flight, and progress counters.
#[derive(Default)]
pub(crate) struct Queue {
    waiting: VecDeque<Arrived>,
    messages: usize,
    bytes: usize,
    /// The forwarded share of `messages` and `bytes`.
    forwarded_messages: usize,
    forwarded_bytes: usize,
    /// The number of messages in each proposal that is in flight.
    in_flight: VecDeque<usize>,
    /// A publisher's task is building a block, which nothing may overtake.
    pub(crate) proposing: bool,
    /// The connection of the last local publisher, and whether it also sent the chunk before.
    last_publisher: Option<u64>,
    is_same_publisher: bool,
    /// The waiting batches end a burst of that publisher.
    has_burst_ended: bool,
    /// The stream has rules, so a batch leaves the queue only with their verdicts.
    pub(super) needs_check: bool,
    /// The leader is gone.
    closed: bool,
    /// Handovers in progress. During one, only what was put back is proposed.
    pub(crate) pauses: usize,
    /// The token of the last batch that was accepted from each node.
    last_tokens: BTreeMap<NodeId, u64>,
    /// Read chunks received, and how many of them are answered.
    received: u64,
    answered: u64,
    /// Barriers, each with the `answered` count it waits for.
    barriers: VecDeque<(u64, oneshot::Sender<()>)>,
}

/// A read chunk's publishes.
pub(crate) struct Arrived {
    pub(crate) account: AccountName,
    pub(crate) batch: Inbound,
    pub(crate) origin: Origin,
    /// When it was queued, if tracing is on.
    pub(crate) at: Option<Timestamp>,
    arrival: Arrival,
    /// Identifies it while it is being checked.
    pub(super) number: u64,
    pub(super) content: Content,
}

impl Queue {
    /// The number of messages that wait, and of those in proposals that are in flight.
    pub(crate) fn depth(&self) -> (usize, usize) {
        (self.messages, self.in_flight.iter().sum())
    }

    /// Closes the queue and returns the batches that were not proposed.
    pub(crate) fn close(&mut self) -> VecDeque<Arrived> {
        let closed = Self { closed: true, pauses: self.pauses, ..Self::default() };
        std::mem::replace(self, closed).waiting
    }

    /// Whether the queue is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Removes all waiting batches because an earlier one missed the log: storing them would break their publishers'
    /// order. Batches that are still in transit behind them fail [`Self::follows`].
    pub(crate) fn take_all_waiting(&mut self) -> VecDeque<Arrived> {
        self.last_tokens.clear();
        (self.messages, self.bytes, self.forwarded_messages, self.forwarded_bytes) = (0, 0, 0, 0);
        self.mark_answered(self.waiting.len());
        std::mem::take(&mut self.waiting)
    }

    /// Whether a batch is the next one of its node. If so, it is the one that the next has to follow.
    pub(crate) fn follows(&mut self, node: NodeId, ticket: Ticket) -> bool {
        let follows = ticket.previous.is_none_or(|token| self.last_tokens.get(&node) == Some(&token));
        if follows {
            self.last_tokens.insert(node, ticket.token);
        }
        follows
    }

    /// Appends a read chunk's publishes.
    pub(crate) fn push(&mut self, account: &AccountName, batch: Inbound, arrival: Arrival, origin: Origin) {
        if self.closed || batch.items.is_empty() {
            return;
        }
        self.received += 1;
        self.messages += batch.items.len();
        self.bytes += batch.chunk.len();
        if arrival == Arrival::Forwarded {
            self.forwarded_messages += batch.items.len();
            self.forwarded_bytes += batch.chunk.len();
        }
        self.waiting.push_back(Arrived {
            account: account.clone(),
            batch,
            origin,
            at: spans::now(),
            arrival,
            number: self.received,
            content: Content::Unchecked,
        });
    }

    /// Records which client sent the last chunk. Returns [`Self::has_lone_publisher`].
    pub(crate) fn note_publisher(&mut self, client: Option<u64>) -> bool {
        self.is_same_publisher = client.is_some() && client == self.last_publisher;
        self.last_publisher = client;
        self.has_lone_publisher()
    }

    /// Whether the only work is one small chunk from the client that also sent the previous one. Waiting for other
    /// publishers would then not make a larger block.
    pub(crate) fn has_lone_publisher(&self) -> bool {
        self.is_same_publisher && self.is_idle() && self.waiting.len() == 1 && self.bytes <= LONE_BYTES_MAX
    }

    /// Requeues a batch at the front. It is answered a second time, and pending barriers wait for that too.
    pub(crate) fn put_back(&mut self, account: AccountName, batch: Inbound) {
        if self.closed {
            return;
        }
        self.received += 1;
        for (came, _) in &mut self.barriers {
            *came += 1;
        }
        self.messages += batch.items.len();
        self.bytes += batch.chunk.len();
        self.waiting.push_front(Arrived {
            account,
            batch,
            origin: Origin::PutBack,
            at: None,
            arrival: Arrival::Client,
            number: self.received,
            content: Content::Unchecked,
        });
    }

    /// Dequeues batches up to the size of a block.
    pub(crate) fn take(&mut self, block_bytes: usize) -> Option<Vec<Arrived>> {
        let (mut messages, mut bytes) = (0, 0);
        let mut taken = Vec::new();
        while messages < BLOCK_MESSAGES_MAX
            && bytes < block_bytes
            && self.is_next_ready()
            && let Some(arrived) = self.waiting.pop_front()
        {
            messages += arrived.batch.items.len();
            bytes += arrived.batch.chunk.len();
            if arrived.arrival == Arrival::Forwarded {
                self.forwarded_messages -= arrived.batch.items.len();
                self.forwarded_bytes -= arrived.batch.chunk.len();
            }
            taken.push(arrived);
        }
        self.messages -= messages;
        self.bytes -= bytes;
        if taken.is_empty() {
            return None;
        }
        self.has_burst_ended = false;
        self.in_flight.push_back(messages);
        Some(taken)
    }

    /// Whether the first waiting batch may be proposed. What was put back can't return to the node that sent it, so
    /// this leader finishes it before a handover.
    fn has_next(&self) -> bool {
        self.waiting.front().is_some_and(|next| self.pauses == 0 || next.origin == Origin::PutBack)
    }

    fn is_next_ready(&self) -> bool {
        self.has_next() && !(self.needs_check && self.waiting.front().is_some_and(Arrived::is_unchecked))
    }

    /// The first batches, up to the size of a block, if they wait for the stream's rules. They stay in the queue meanwhile.
    pub(super) fn to_check(&self) -> impl Iterator<Item = &Arrived> {
        let (mut messages, mut bytes) = (0, 0);
        self.waiting.iter().take_while(move |arrived| {
            let has_room = messages < BLOCK_MESSAGES_MAX && bytes < BLOCK_BYTES_MAX;
            messages += arrived.batch.items.len();
            bytes += arrived.batch.chunk.len();
            self.needs_check && has_room && arrived.is_unchecked()
        })
    }

    /// Gives batches their verdicts, by their numbers. Those that were returned meanwhile are checked again when they come back.
    pub(super) fn set_judged(&mut self, mut judged: BTreeMap<u64, Judged>) {
        for arrived in &mut self.waiting {
            if judged.is_empty() {
                break;
            }
            if let Some(judged) = judged.remove(&arrived.number) {
                arrived.content = Content::Judged(Box::new(judged));
            }
        }
    }

    /// Whether everything is answered, except the batches that a pause keeps out of the log.
    pub(crate) fn is_drained(&self) -> bool {
        self.closed || (!self.has_next() && self.answered + self.waiting.len() as u64 >= self.received)
    }

    /// Whether enough waits for a block of the largest size, which takes about a millisecond to build.
    pub(crate) fn has_largest_block(&self) -> bool {
        self.bytes >= BLOCK_BYTES_MAX
    }

    /// Nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Nothing waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether local clients get backpressure. Forwarded publishes do not count: they cannot be throttled and
    /// would starve local ones.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes - self.forwarded_bytes >= QUEUE_BYTES_MAX
            || self.messages - self.forwarded_messages >= QUEUE_MESSAGES_MAX
    }

    /// Whether even publishers that may exceed a full queue must wait.
    pub(crate) fn is_overfull(&self) -> bool {
        self.bytes - self.forwarded_bytes >= 4 * QUEUE_BYTES_MAX
            || self.messages - self.forwarded_messages >= 4 * QUEUE_MESSAGES_MAX
    }

    /// Whether forwarded publishes are rejected.
    pub(crate) fn is_full_of_forwarded(&self) -> bool {
        self.forwarded_bytes >= FORWARDED_BYTES_MAX || self.forwarded_messages >= QUEUE_MESSAGES_MAX
    }

    /// A barrier that completes when everything received so far is answered.
    pub(crate) fn barrier(&mut self) -> oneshot::Receiver<()> {
        let (notify, passed) = oneshot::channel();
        if self.answered < self.received {
            self.barriers.push_back((self.received, notify));
        } else {
            let _ = notify.send(());
        }
        passed
    }

    /// Counts read chunks as answered. They are answered in arrival order, except those of atomic batches,
    /// which count once buffered.
    pub(crate) fn mark_answered(&mut self, batches: usize) {
        self.answered += batches as u64;
        while self.barriers.front().is_some_and(|(came, _)| *came <= self.answered)
            && let Some((_, notify)) = self.barriers.pop_front()
        {
            let _ = notify.send(());
        }
    }

    /// Removes the oldest proposal in flight. Those from before the queue closed are not tracked.
    pub(crate) fn finish_proposal(&mut self) {
        self.in_flight.pop_front();
    }

    /// Whether a proposal may start. A small block waits until it has as many messages as are in flight:
    /// otherwise, with many synchronous publishers, the first to publish again would get an fsync to itself
    /// while all others wait. It does not wait once its [burst has ended](Self::end_burst).
    pub(crate) fn may_propose(&self) -> bool {
        let in_flight = self.in_flight.len();
        let is_small = self.messages < SMALL_MESSAGES && self.bytes < SMALL_BYTES && !self.has_burst_ended;
        let has_room = if is_small {
            let under_way = self.in_flight.iter().sum();
            in_flight < SMALL_IN_FLIGHT_MAX && self.messages >= under_way
        } else {
            in_flight < IN_FLIGHT_MAX
        };
        self.is_next_ready() && !self.proposing && has_room
    }

    /// Whether a small block waits for more from the publisher that also sent the chunk before.
    pub(crate) fn is_in_burst(&self) -> bool {
        self.is_same_publisher
            && !self.has_burst_ended
            && self.is_next_ready()
            && (1..BURST_IN_FLIGHT_MAX).contains(&self.in_flight.len())
    }

    /// Records that the publisher has paused. It probably waits for all its acks, so its last messages would wait in vain.
    pub(crate) fn end_burst(&mut self) {
        self.has_burst_ended |= self.is_in_burst();
    }
}

#[cfg(test)]
mod tests {
    use levee_router::InboundItem;

    use super::*;

    const SENDER: Origin = Origin::Tracked { node: NodeId(1), token: 1 };

    #[test]
    fn a_publisher_is_alone_if_it_also_sent_the_previous_chunk_and_nothing_else_is_pending() {
        let mut queue = Queue::default();
        let mut publish = |client, bytes, is_finished| {
            let batch = Inbound { chunk: vec![0; bytes].into(), items: vec![InboundItem::default()] };
            queue.push(&AccountName::parse("A").unwrap(), batch, Arrival::Client, SENDER);
            let is_alone = queue.note_publisher(client);
            queue.take(usize::MAX);
            if is_finished {
                queue.finish_proposal();
            }
            is_alone
        };

        assert!(!publish(Some(1), 100, true));
        assert!(publish(Some(1), 100, true));
        assert!(!publish(Some(1), 2 * LONE_BYTES_MAX, true));
        assert!(!publish(None, 100, true) && !publish(None, 100, true));
        assert!(!publish(Some(2), 100, false));
        assert!(!publish(Some(2), 100, true), "the previous chunk is in flight");
    }

    #[test]
    fn the_end_of_a_burst_does_not_wait_for_the_blocks_in_flight() {
        let is_proposed_after_a_pause = |clients: &[u64]| {
            let mut queue = Queue::default();
            for client in clients {
                queue.take(usize::MAX);
                let (account, batch) = arrived();
                queue.push(&account, batch, Arrival::Client, SENDER);
                queue.note_publisher(Some(*client));
            }
            assert!(!queue.may_propose());
            queue.end_burst();
            queue.may_propose()
        };

        assert!(is_proposed_after_a_pause(&[1, 1, 1]));
        assert!(!is_proposed_after_a_pause(&[1, 2, 3]), "others may publish at any moment");
        assert!(!is_proposed_after_a_pause(&[1, 1, 1, 1]), "it would wait for the disk anyway");
    }

    fn arrived() -> (AccountName, Inbound) {
        let items = vec![InboundItem::default()];
        (AccountName::parse("A").unwrap(), Inbound { items, ..Inbound::default() })
    }

    fn queue(chunks: usize) -> Queue {
        let mut queue = Queue::default();
        for (account, batch) in (0..chunks).map(|_| arrived()) {
            queue.push(&account, batch, Arrival::Client, SENDER);
        }
        queue
    }

    #[test]
    fn clients_of_other_nodes_have_a_bound_of_their_own() {
        let (account, mut batch) = arrived();
        batch.chunk = vec![0_u8; 16 * 1024 * 1024].into();
        let mut queue = Queue::default();

        for _ in 0..8 {
            assert!(!queue.is_full_of_forwarded());
            queue.push(&account, batch.clone(), Arrival::Forwarded, SENDER);
        }
        assert!(queue.is_full_of_forwarded() && !queue.is_full());

        queue.push(&account, batch.clone(), Arrival::Client, SENDER);
        assert!(!queue.is_full());
        queue.push(&account, batch.clone(), Arrival::Client, SENDER);
        assert!(queue.is_full());

        while queue.take(usize::MAX).is_some() {}
        assert!(!queue.is_full_of_forwarded() && !queue.is_full());
        assert_eq!((queue.bytes, queue.forwarded_bytes), (0, 0));

        batch = Inbound { items: vec![InboundItem::default(); QUEUE_MESSAGES_MAX], ..Inbound::default() };
        queue.push(&account, batch.clone(), Arrival::Client, SENDER);
        assert!(queue.is_full() && !queue.is_full_of_forwarded());
        while queue.take(usize::MAX).is_some() {}
        queue.push(&account, batch, Arrival::Forwarded, SENDER);
        assert!(!queue.is_full() && queue.is_full_of_forwarded());
    }

    #[test]
    fn a_barrier_completes_when_earlier_batches_are_answered() {
        let mut queue = queue(2);
        let mut passed = queue.barrier();
        let (account, batch) = arrived();
        queue.push(&account, batch, Arrival::Client, SENDER);

        queue.mark_answered(1);
        assert!(passed.try_recv().is_err());
        queue.mark_answered(1);
        assert_eq!(passed.try_recv(), Ok(()));
        queue.mark_answered(1);
        assert_eq!(queue.barrier().try_recv(), Ok(()), "nothing is left");
    }

    #[test]
    fn a_barrier_waits_for_requeued_batches() {
        let mut queue = queue(2);
        let mut passed = queue.barrier();

        // Both came back, one of them to be proposed again.
        assert_eq!(queue.take(usize::MAX).unwrap().len(), 2);
        let (account, batch) = arrived();
        queue.put_back(account, batch);
        queue.mark_answered(2);
        queue.finish_proposal();
        let mut late = queue.barrier();
        assert!(passed.try_recv().is_err() && late.try_recv().is_err());

        assert_eq!(queue.take(usize::MAX).unwrap().len(), 1);
        queue.mark_answered(1);
        assert_eq!((passed.try_recv(), late.try_recv()), (Ok(()), Ok(())));
    }

    #[test]
    fn a_batch_is_refused_unless_the_one_before_it_was_accepted() {
        let (mut queue, node) = (Queue::default(), NodeId(2));
        let ticket = |token, previous| Ticket { token, previous, raft_term: 1 };

        assert!(!queue.follows(node, ticket(2, Some(1))), "an earlier leader got the first");
        assert!(!queue.follows(node, ticket(3, Some(2))));
        assert!(queue.follows(node, ticket(4, None)) && queue.follows(node, ticket(5, Some(4))));
        assert!(!queue.follows(NodeId(3), ticket(6, Some(5))));

        queue.take_all_waiting();
        assert!(!queue.follows(node, ticket(6, Some(5))));
    }

    #[test]
    fn a_pause_finishes_what_was_begun_and_begins_nothing() {
        let mut queue = queue(1);
        assert!(queue.take(usize::MAX).is_some());
        let (account, batch) = arrived();
        queue.push(&account, batch.clone(), Arrival::Client, SENDER);

        queue.pauses += 1;
        assert!(queue.take(usize::MAX).is_none() && !queue.is_drained());
        queue.put_back(account, batch);
        queue.finish_proposal();
        queue.mark_answered(1);
        assert!(!queue.is_drained());
        assert_eq!(queue.take(usize::MAX).unwrap().len(), 1, "only what was put back");
        queue.finish_proposal();
        queue.mark_answered(1);

        assert!(queue.is_drained() && !queue.may_propose());
        queue.pauses -= 1;
        assert!(queue.may_propose());
    }

    #[test]
    fn a_pause_outlasts_the_leader() {
        let mut queue = Queue { pauses: 1, ..queue(1) };

        queue.close();

        assert!(queue.pauses == 1 && queue.is_drained());
    }

    #[test]
    fn a_closed_queue_accepts_nothing() {
        let mut queue = queue(3);
        assert!(queue.take(usize::MAX).is_some());
        let (account, batch) = arrived();
        queue.push(&account, batch.clone(), Arrival::Client, SENDER);

        assert_eq!(queue.close().len(), 1, "what is in no proposal");
        assert!(queue.is_closed());
        queue.push(&account, batch.clone(), Arrival::Client, SENDER);
        queue.put_back(account, batch);

        assert!(queue.is_empty() && queue.take(usize::MAX).is_none());
        assert_eq!(queue.barrier().try_recv(), Ok(()));
    }
}
