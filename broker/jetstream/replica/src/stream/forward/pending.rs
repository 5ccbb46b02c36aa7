//! The batches of one stream that this node has accepted and no leader has answered yet, and when each is sent. No I/O:
//! the caller passes the time and the current leader, and does the sending.
//!
//! Order follows from one rule: batches are in flight to one leader at a time, and after a batch comes back nothing is sent
//! until all that were in flight with it are settled.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use levee_cluster::Connection;
use levee_protocol::ids::{AccountName, NodeId};
use levee_router::Inbound;
use levee_runtime::budget::Share;
use tokio::time::Instant;

use crate::stream::forward::receipt::{Fate, Ticket};
use crate::stream::ingest::stored_bytes;

/// How long publishes wait for a leader. Clients wait five seconds for an ack.
const HOLD_MAX: Duration = Duration::from_secs(4);
/// The pause before a leader that returned a batch is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A receipt that has not come after this long was dropped by an overflowing link.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Publishers' sockets are not read while this much is pending, or the stream's share of the server's budget.
const FULL: Size = Size { bytes: 32 << 20, messages: 100_000 };
/// Publishes are refused while this much is held. Only publishers that ignore backpressure get here.
const HELD_MAX: Size = Size { bytes: 4 * FULL.bytes, messages: 4 * FULL.messages };
/// Less than the default duplicate window, because a publisher's retry may have caused another copy meanwhile.
const PARK_MAX: Duration = Duration::from_secs(60);
/// Further batches are dropped: a stream without a leader must not slow down those that republish into it.
const PARKED_MAX: Size = Size { bytes: FULL.bytes / 4, messages: FULL.messages / 4 };

/// A stream's unanswered batches.
#[derive(Default)]
pub(crate) struct Pending {
    /// Not sent yet, in order.
    held: VecDeque<Batch>,
    /// In flight to `destination`, by token.
    sent: BTreeMap<u64, Batch>,
    /// Back from `destination`, by token. They go in front of `held` when `sent` is empty.
    returned: BTreeMap<u64, (Batch, Fate)>,
    /// Unattended batches that have outlasted the hold time. They are sent first, and cause no backpressure.
    parked: VecDeque<Batch>,
    /// When parked batches last left. They may be older than the receipt timeout, so it starts again then.
    unparked_at: Option<Instant>,
    destination: Option<Destination>,
    last_token: u64,
    retry_at: Option<Instant>,
    stall: Stall,
    size: Size,
    /// Counts the batches of `size` by their messages, because many streams may share one chunk.
    share: Share,
    held_size: Size,
    parked_size: Size,
    /// The batches of `size` that have plain publishes.
    plain: BTreeSet<PlainBatch>,
    last_plain: u64,
}

/// Identifies a client's batch with plain publishes, which are those without a reply subject.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct PlainBatch {
    cid: u64,
    number: u64,
}

/// The publishes of one read chunk.
pub(crate) struct Batch {
    /// The publisher's account.
    pub(crate) account: AccountName,
    /// The publishes, in order.
    pub(crate) messages: Inbound,
    /// When this node took them.
    pub(crate) accepted_at: Instant,
    /// An earlier attempt may have stored it.
    pub(crate) is_in_doubt: bool,
    /// No publisher would learn of its failure and retry, as with republished copies.
    pub(crate) is_unattended: bool,
    /// Set if its client's later requests wait for it.
    pub(crate) plain: Option<PlainBatch>,
}

/// A leader, and the connection to it. If either changes, batches in flight have gone to a former destination.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Destination {
    /// The leader.
    pub(crate) node: NodeId,
    /// The term in which it leads.
    pub(crate) raft_term: u64,
    /// `None` for this node.
    pub(crate) connection: Option<Connection>,
}

/// The result of an attempt to send a batch.
pub(crate) enum Sent {
    /// A receipt will come.
    Tracked,
    /// None will come, and none is needed.
    Finished,
    /// The leader did not get it.
    Refused,
}

/// The effects of [`Pending::advance`].
pub(crate) trait Effects {
    /// A token that is higher than all before it.
    fn token(&mut self) -> u64;
    /// Sends a batch to the current leader.
    fn send(&mut self, batch: &Batch, ticket: Ticket) -> Sent;
    /// Answers the messages that must not be resent after an unknown outcome, and removes them from the batch.
    fn keep_resendable(&mut self, batch: &mut Batch);
    /// Answers a batch that is not sent again.
    fn fail(&mut self, batch: Batch);
}

#[derive(Clone, Copy, Default)]
enum Stall {
    #[default]
    None,
    /// Batches have been waiting since then, and no leader has answered one.
    Since(Instant),
    /// The hold time ran out, and a batch failed last at that time. Batches that can't be sent fail at once, so that a stream
    /// without a quorum does not stall its publishers' connections, and their retries get an answer in time.
    Expired(Instant),
}

#[derive(Clone, Copy, Default)]
struct Size {
    bytes: usize,
    messages: usize,
}

impl Pending {
    pub(crate) fn with_share(share: Share) -> Self {
        Self { share, ..Self::default() }
    }

    /// Adds a batch behind all others. Returns it if too much is held already.
    pub(crate) fn push(&mut self, batch: Batch) -> Result<(), Batch> {
        if self.held_size.reaches(HELD_MAX) {
            return Err(batch);
        }
        self.count(&batch);
        self.held_size.add(&batch);
        self.held.push_back(batch);
        Ok(())
    }

    /// Applies a receipt. Ignores an abandoned token.
    pub(crate) fn settle(&mut self, token: u64, fate: Fate) {
        let Some(batch) = self.sent.remove(&token) else { return };
        if fate == Fate::Answered {
            self.discount(&batch);
            self.stall = Stall::None;
        } else {
            self.returned.insert(token, (batch, fate));
        }
    }

    /// Stops waiting for receipts: the outcome of everything in flight is unknown.
    pub(crate) fn abandon_sent(&mut self) {
        let sent = std::mem::take(&mut self.sent);
        self.returned.extend(sent.into_iter().map(|(token, batch)| (token, (batch, Fate::Unknown))));
    }

    /// Ends the hold time, because no leader will come. Receipts that are due are still awaited.
    pub(crate) fn give_up(&mut self, now: Instant) {
        if self.sent.is_empty() && self.is_holding() {
            self.stall = Stall::Expired(now);
        }
    }

    /// Sends what can be sent to `leader`, and fails what has waited too long.
    pub(crate) fn advance(&mut self, now: Instant, leader: Option<Destination>, effects: &mut impl Effects) {
        match self.stall {
            Stall::Since(since) if now >= since + HOLD_MAX => self.stall = Stall::Expired(now),
            Stall::Expired(failed_at) if now >= failed_at + HOLD_MAX => self.stall = Stall::None,
            Stall::None | Stall::Since(_) | Stall::Expired(_) => {}
        }
        while self.parked.front().is_some_and(|batch| now >= batch.accepted_at + PARK_MAX)
            && let Some(batch) = self.parked.pop_front()
        {
            self.parked_size.remove(&batch);
            effects.fail(batch);
        }
        let is_expired = matches!(self.stall, Stall::Expired(_));
        if is_expired && leader != self.destination {
            self.abandon_sent();
        }
        if self.sent.is_empty() && !self.returned.is_empty() {
            self.requeue(now, effects);
            self.retry_at = Some(now + RETRY_INTERVAL);
        } else if let Some(leader) = leader {
            self.send_held(now, leader, effects);
        }
        if is_expired && !self.held.is_empty() {
            self.stall = Stall::Expired(now);
            while let Some(batch) = self.pop_held() {
                self.discount(&batch);
                self.park_or_fail(batch, effects);
            }
        }
        let is_stalled = self.is_holding() || (!self.sent.is_empty() && leader != self.destination);
        match self.stall {
            Stall::None if is_stalled => self.stall = Stall::Since(now),
            Stall::Since(_) if self.is_empty() => self.stall = Stall::None,
            Stall::None | Stall::Since(_) | Stall::Expired(_) => {}
        }
    }

    /// Fails batches whose receipt is overdue. Later batches may be stored by now, so they are not resent.
    pub(crate) fn expire_sent(&mut self, now: Instant, effects: &mut impl Effects) {
        if self.unparked_at.is_some_and(|at| now < at + RECEIPT_TIMEOUT) {
            return;
        }
        while let Some(first) = self.sent.first_entry()
            && now >= first.get().accepted_at + RECEIPT_TIMEOUT
        {
            let batch = first.remove();
            self.discount(&batch);
            effects.fail(Batch { is_in_doubt: true, ..batch });
        }
    }

    fn requeue(&mut self, now: Instant, effects: &mut impl Effects) {
        while let Some((_, (mut batch, fate))) = self.returned.pop_last() {
            if fate == Fate::Unknown {
                self.discount(&batch);
                batch.is_in_doubt = true;
                effects.keep_resendable(&mut batch);
                if batch.messages.items.is_empty() {
                    continue;
                }
                self.count(&batch);
                // A leader takes a while to notice that it has no quorum, and the client has been waiting meanwhile.
                let since = now - (now - batch.accepted_at).min(HOLD_MAX / 2);
                self.stall = match self.stall {
                    Stall::None => Stall::Since(since),
                    Stall::Since(known) => Stall::Since(known.min(since)),
                    expired @ Stall::Expired(_) => expired,
                };
            }
            self.held_size.add(&batch);
            self.held.push_front(batch);
        }
    }

    fn send_held(&mut self, now: Instant, leader: Destination, effects: &mut impl Effects) {
        if self.destination != Some(leader) {
            if !self.sent.is_empty() {
                return;
            }
            (self.destination, self.retry_at) = (Some(leader), None);
        }
        if !self.returned.is_empty() || self.retry_at.is_some_and(|at| now < at) {
            return;
        }
        self.unpark(now, effects);
        // After a stall one batch probes the leader, so that retries do not send everything that is held each time.
        while (self.sent.is_empty() || !matches!(self.stall, Stall::Since(_)))
            && let Some(batch) = self.pop_held()
        {
            let previous = (!self.sent.is_empty()).then_some(self.last_token);
            let ticket = Ticket { token: effects.token(), previous, raft_term: leader.raft_term };
            match effects.send(&batch, ticket) {
                Sent::Tracked => {
                    self.sent.insert(ticket.token, batch);
                }
                Sent::Finished => {
                    self.discount(&batch);
                    self.stall = Stall::None;
                }
                Sent::Refused => {
                    self.held_size.add(&batch);
                    self.held.push_front(batch);
                    self.retry_at = Some(now + RETRY_INTERVAL);
                    return;
                }
            }
            self.last_token = ticket.token;
        }
    }

    fn park_or_fail(&mut self, batch: Batch, effects: &mut impl Effects) {
        if !batch.is_unattended || self.parked_size.reaches(PARKED_MAX) {
            return effects.fail(batch);
        }
        self.parked_size.add(&batch);
        // A batch that a leader has returned is older than those that were parked while it was in flight.
        let position = self.parked.partition_point(|parked| parked.accepted_at <= batch.accepted_at);
        self.parked.insert(position, batch);
    }

    fn unpark(&mut self, now: Instant, effects: &mut impl Effects) {
        while let Some(mut batch) = self.parked.pop_back() {
            self.unparked_at = Some(now);
            self.parked_size.remove(&batch);
            if batch.is_in_doubt {
                // Its ids may have left the duplicate window.
                effects.keep_resendable(&mut batch);
            }
            if !batch.messages.items.is_empty() {
                self.count(&batch);
                self.held_size.add(&batch);
                self.held.push_front(batch);
            }
        }
    }

    fn count(&mut self, batch: &Batch) {
        self.size.add(batch);
        self.share.add(stored_bytes(&batch.messages));
        self.plain.extend(batch.plain);
    }

    fn discount(&mut self, batch: &Batch) {
        self.size.remove(batch);
        self.share.remove(stored_bytes(&batch.messages));
        if let Some(plain) = &batch.plain {
            self.plain.remove(plain);
        }
    }

    fn pop_held(&mut self) -> Option<Batch> {
        let batch = self.held.pop_front()?;
        self.held_size.remove(&batch);
        Some(batch)
    }

    /// Identifies the next batch with plain publishes of a connection.
    pub(crate) fn next_plain(&mut self, cid: u64) -> PlainBatch {
        self.last_plain += 1;
        PlainBatch { cid, number: self.last_plain }
    }

    /// The last unanswered batch with plain publishes of a connection.
    pub(crate) fn newest_plain(&self, cid: u64) -> Option<PlainBatch> {
        self.plain_through(PlainBatch { cid, number: u64::MAX })
    }

    /// The same among `last` and the earlier batches of its connection.
    pub(crate) fn plain_through(&self, last: PlainBatch) -> Option<PlainBatch> {
        self.plain.range(..=last).next_back().copied().filter(|batch| batch.cid == last.cid)
    }

    /// Where batches are in flight to, if any are.
    pub(crate) fn in_flight_to(&self) -> Option<Destination> {
        self.destination.filter(|_| !self.sent.is_empty())
    }

    /// Whether batches wait to be sent, or sent again.
    pub(crate) fn is_holding(&self) -> bool {
        !self.held.is_empty() || !self.returned.is_empty()
    }

    /// Whether batches are held or parked.
    pub(crate) fn has_unsent(&self) -> bool {
        self.is_holding() || !self.parked.is_empty()
    }

    /// When the oldest unanswered batch was accepted.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        let returned = self.returned.values().next().map(|(batch, _)| batch);
        let firsts = [self.parked.front(), self.sent.values().next(), returned, self.held.front()];
        firsts.into_iter().flatten().map(|batch| batch.accepted_at).min()
    }

    /// Whether every batch is answered or parked.
    pub(crate) fn is_empty(&self) -> bool {
        self.sent.is_empty() && !self.is_holding()
    }

    /// Whether there is no state worth keeping.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_empty() && self.parked.is_empty() && !matches!(self.stall, Stall::Expired(_))
    }

    /// Whether a publisher has to wait. The node itself waits only for held batches: streams that republish into each
    /// other would deadlock on what is in flight between them.
    pub(crate) fn is_full(&self, by_node: bool) -> bool {
        if by_node {
            self.held_size.reaches(FULL)
        } else {
            self.size.reaches(FULL) || self.share.is_used_up()
        }
    }
}

impl Size {
    fn add(&mut self, batch: &Batch) {
        self.bytes += batch.messages.chunk.len();
        self.messages += batch.messages.items.len();
    }

    fn remove(&mut self, batch: &Batch) {
        self.bytes -= batch.messages.chunk.len();
        self.messages -= batch.messages.items.len();
    }

    fn reaches(self, limit: Self) -> bool {
        self.bytes >= limit.bytes || self.messages >= limit.messages
    }
}

#[cfg(test)]
mod tests {
    use levee_router::MessageRef;
    use levee_runtime::clock;

    use super::*;

    const OLD: Option<Destination> = Some(Destination { node: NodeId(1), raft_term: 1, connection: None });
    const NEW: Option<Destination> = Some(Destination { node: NodeId(2), raft_term: 2, connection: None });

    /// Records effects. A batch is one message, named by a letter; capital ones may be resent, and `x` to `z` are unattended.
    #[derive(Default)]
    struct Log {
        last_token: u64,
        tokens: BTreeMap<char, u64>,
        events: Vec<String>,
    }

    fn name(batch: &Batch) -> char {
        char::from(batch.messages.chunk[0])
    }

    impl Effects for Log {
        fn token(&mut self) -> u64 {
            self.last_token += 1;
            self.last_token
        }

        fn send(&mut self, batch: &Batch, ticket: Ticket) -> Sent {
            self.tokens.insert(name(batch), ticket.token);
            self.events.push(format!("{}>{}", name(batch), ticket.raft_term));
            Sent::Tracked
        }

        fn keep_resendable(&mut self, batch: &mut Batch) {
            if name(batch).is_lowercase() {
                self.events.push(format!("{}?", name(batch)));
                batch.messages.items.clear();
            }
        }

        fn fail(&mut self, batch: Batch) {
            self.events.push(format!("{}{}", name(&batch), if batch.is_in_doubt { '?' } else { '!' }));
        }
    }

    struct Scene {
        pending: Pending,
        log: Log,
        now: Instant,
    }

    impl Scene {
        fn new() -> Self {
            Self { pending: Pending::default(), log: Log::default(), now: clock::monotonic() }
        }

        fn batch(&self, subject: &[u8]) -> Batch {
            let messages = Inbound::one(MessageRef { subject, ..MessageRef::default() });
            Batch {
                account: AccountName::global(),
                messages,
                accepted_at: self.now,
                is_in_doubt: false,
                is_unattended: subject.first() >= Some(&b'x'),
                plain: None,
            }
        }

        /// Publishes batches, and returns the effects: `a>1` is sent in term 1, `a!` not stored, `a?` unknown.
        fn publish(&mut self, names: &str, leader: Option<Destination>) -> String {
            for name in names.bytes() {
                assert!(self.pending.push(self.batch(&[name])).is_ok());
                self.pending.advance(self.now, leader, &mut self.log);
            }
            self.advance(Duration::ZERO, leader)
        }

        fn advance(&mut self, by: Duration, leader: Option<Destination>) -> String {
            self.now += by;
            self.pending.expire_sent(self.now, &mut self.log);
            // One step requeues, the next sends.
            (0..2).for_each(|_| self.pending.advance(self.now, leader, &mut self.log));
            std::mem::take(&mut self.log.events).join(" ")
        }

        fn settle(&mut self, names: &str, fate: Fate) {
            names.chars().for_each(|name| self.pending.settle(self.log.tokens[&name], fate));
        }
    }

    #[test]
    fn the_new_leader_gets_nothing_until_the_old_one_has_settled_everything() {
        let mut scene = Scene::new();
        assert_eq!(scene.publish("abc", OLD), "a>1 b>1 c>1");

        scene.settle("cb", Fate::Returned);
        assert_eq!(scene.publish("d", NEW), "");
        scene.settle("a", Fate::Answered);

        assert_eq!(scene.advance(Duration::ZERO, NEW), "b>2");
        scene.settle("b", Fate::Answered);
        assert_eq!(scene.advance(Duration::ZERO, NEW), "c>2 d>2");
        scene.settle("cd", Fate::Answered);
        assert!(scene.pending.is_idle());
        assert_eq!((scene.pending.size.bytes, scene.pending.held_size.messages), (0, 0));
    }

    #[test]
    fn a_leader_that_returns_a_batch_is_probed_with_one_after_a_pause() {
        let mut scene = Scene::new();
        scene.publish("ab", OLD);
        scene.settle("ab", Fate::Returned);

        assert_eq!(scene.publish("c", OLD), "");
        assert_eq!(scene.advance(RETRY_INTERVAL, OLD), "a>1");
        scene.settle("a", Fate::Answered);
        assert_eq!(scene.advance(Duration::ZERO, OLD), "b>1 c>1");
    }

    #[test]
    fn after_a_crash_only_what_is_safe_is_resent() {
        let mut scene = Scene::new();
        scene.publish("AbC", OLD);
        assert_eq!(scene.publish("d", None), "");

        scene.pending.abandon_sent();

        assert_eq!(scene.advance(Duration::ZERO, None), "b?");
        assert_eq!(scene.advance(Duration::ZERO, NEW), "A>2");
        scene.settle("A", Fate::Answered);
        assert_eq!(scene.advance(Duration::ZERO, NEW), "C>2 d>2");
    }

    #[test]
    fn without_a_leader_batches_fail_after_the_hold_time_and_then_at_once() {
        let mut scene = Scene::new();
        scene.publish("A", OLD);
        assert_eq!(scene.publish("b", None), "");
        assert_eq!(scene.advance(HOLD_MAX / 2, None), "");

        assert_eq!(scene.advance(HOLD_MAX / 2, None), "A? b!");
        assert_eq!(scene.publish("c", None), "c!");

        assert_eq!(scene.publish("de", NEW), "d>2 e>2");
        scene.settle("de", Fate::Answered);
        assert_eq!(scene.publish("f", None), "", "the next outage has its own hold time");
    }

    #[test]
    fn unattended_batches_wait_for_a_leader_beyond_the_hold_time() {
        let mut scene = Scene::new();
        scene.publish("xa", None);

        assert_eq!(scene.advance(HOLD_MAX, None), "a!");
        assert_eq!(scene.publish("ybz", None), "b!");
        assert_eq!(scene.advance(PARK_MAX - HOLD_MAX, None), "x!");
        assert!(!scene.pending.is_idle());
        assert_eq!(scene.publish("c", NEW), "y>2 z>2 c>2");
    }

    #[test]
    fn a_leader_that_returns_everything_does_not_extend_the_hold_time() {
        let mut scene = Scene::new();
        scene.publish("a", OLD);

        let retries = HOLD_MAX.div_duration_f64(RETRY_INTERVAL) as usize;
        let failed = (0..retries + 3).any(|_| {
            scene.settle("a", Fate::Returned);
            scene.advance(RETRY_INTERVAL, OLD) == "a!"
        });

        assert!(failed);
    }

    #[test]
    fn a_batch_whose_receipt_was_lost_is_not_kept_for_ever() {
        let mut scene = Scene::new();
        scene.publish("AB", OLD);
        scene.settle("B", Fate::Answered);

        assert_eq!(scene.advance(RECEIPT_TIMEOUT, OLD), "A?");
        assert!(scene.pending.is_idle());
    }

    #[test]
    fn held_bytes_first_apply_backpressure_and_then_are_refused() {
        let mut scene = Scene::new();
        let large = scene.batch(&vec![b'a'; FULL.bytes]).messages;
        let mut push = || {
            let batch = Batch { messages: large.clone(), ..scene.batch(b"") };
            (scene.pending.is_full(true), scene.pending.push(batch).is_ok())
        };

        assert_eq!(
            [(); 5].map(|()| push()),
            [(false, true), (true, true), (true, true), (true, true), (true, false)]
        );
    }
}
