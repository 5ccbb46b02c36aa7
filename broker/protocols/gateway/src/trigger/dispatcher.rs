//! The task of one trigger. It alternates between two states.
//!
//! *Active*, it keeps a pull open, acknowledges what does not match, and delivers the rest. After a second without a
//! match and with nothing unacknowledged, it *parks*: the stream's [`super::scanner`] then reads on its behalf, and the
//! consumer is moved to the next match in one step. So a trigger costs next to nothing for events that it does not want.
//!
//! When its stream gets another leader or its server stops, it *drains*: it finishes the running attempts, and returns the other events.

mod limits;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::StatusCode;
use levee_auth::users::Identity;
use levee_events::budget::Exhausted;
use levee_events::codec::stored;
use levee_events::dispatch::{Cause, Queue, Response, Retry, Turn};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{AckReply, ConsumerInfo};
use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use levee_router::MessageRef;
use levee_router::local_client::{LocalClient, Received};
use levee_runtime::rng::Rng;
use levee_runtime::tasks::Stop;
use levee_runtime::{clock, nuid};
use tokio::sync::watch;

use super::attempts::{Attempts, Slot};
use super::author::Mandate;
use super::deliver::{Delivery, Failure, Verdict};
use super::expiry::Expiry;
use super::pulls::{self, Pulls};
use super::status::Progress;
use super::untried::{self, Untried};
use super::{REDRIVEN_TO, Route, consumer, returns, scanner, selection};
use crate::access::local_user;
use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::shares::budget::Permit;

/// The pause after a request that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Events that go back during a pause outwait the open pull, which would bring them again at once.
const RETURN_DELAY: Duration = Duration::from_secs(2);
/// A parked trigger records its position at least this often, and notices if an operator moved its consumer.
pub(super) const PARKED_MAX: Duration = Duration::from_secs(30);
/// A task yields after 128 units of its budget, which makes 2 MiB of events.
const BYTES_PER_TASK_BUDGET: usize = 16 << 10;
/// The `max_bytes` of pulls keeps the inbox far below this.
const INBOX_BYTES_MAX: usize = 1 << 30;

pub(super) async fn run(
    gateway: Arc<Gateway>,
    mut routes: watch::Receiver<Arc<Route>>,
    progress: Arc<Progress>,
    drain: Stop,
) {
    // Even a suspended trigger parks, which applies its filter.
    let is_within_limits = async { routes.wait_for(|route| route.trigger.excess.is_none()).await.is_ok() };
    tokio::select! {
        true = is_within_limits => {}
        () = drain.stopped() => return,
    }
    let route = Arc::clone(&routes.borrow());
    let user = local_user(&gateway.sessions, &Identity::unrestricted(route.account.clone(), ""), 1024);
    let client = LocalClient::connect(gateway.sessions.router(), user, INBOX_BYTES_MAX);
    let (inbox, pulls) = (String::new(), Pulls::new(gateway.shares.events.of_trigger(&route.account)));
    let (held, waiting, in_flight) = (HashMap::new(), Queue::new(route.rules()), FuturesUnordered::new());
    let attempts = Attempts::new(&gateway, &routes, &progress);
    let mandate = Mandate::new(&gateway, &progress);
    let mut dispatcher = Dispatcher {
        gateway,
        routes,
        route,
        progress,
        mandate,
        client,
        inbox,
        pulls,
        held,
        waiting,
        wake_at: None,
        in_flight,
        inherited: BTreeSet::new(),
        expiry: Expiry::default(),
        pulls_to_save: false,
        is_paused: false,
        attempts,
        is_movable: true,
        ack_floor: 0,
        reached: 0,
    };
    // Cancel safe: the events and their attempts are fields of the dispatcher.
    tokio::select! {
        () = dispatcher.dispatch() => {}
        () = drain.stopped() => {}
    }
    dispatcher.drain().await;
}

/// Work on an event that has ended.
enum Ended {
    Attempt(Turn, (Verdict, Response)),
    /// The sequence, and the result of [`Delivery::save`].
    Saving(u64, Result<(), Duration>),
}

struct Dispatcher {
    gateway: Arc<Gateway>,
    routes: watch::Receiver<Arc<Route>>,
    route: Arc<Route>,
    progress: Arc<Progress>,
    mandate: Mandate,
    client: LocalClient,
    inbox: String,
    pulls: Pulls,
    /// The ack subjects of the events that wait or are in flight, by sequence.
    held: HashMap<u64, Bytes>,
    waiting: Queue<Delivery>,
    /// When the queue may start an attempt that it could not before, in the time of [`now`].
    wake_at: Option<Duration>,
    in_flight: FuturesUnordered<BoxFuture<'static, Ended>>,
    /// The events that the last dispatcher left in a backoff, until they come again.
    inherited: BTreeSet<u64>,
    expiry: Expiry,
    /// Whether a limit may wait for events that it does not have in memory, as of the last check.
    pulls_to_save: bool,
    /// Whether the consumer was paused at the last check, and has not resumed.
    is_paused: bool,
    attempts: Attempts,
    /// False once the consumer has refused a move, as one does that starts with a partition's new messages. The dispatcher then
    /// acknowledges each event that it skips.
    is_movable: bool,
    /// As of the last check.
    ack_floor: u64,
    /// The consumer has passed this sequence, so an event up to it may have been returned.
    reached: u64,
}

impl Dispatcher {
    /// Runs until dropped.
    async fn dispatch(&mut self) {
        loop {
            self.renew_inbox();
            if let Err(problem) = self.park_if_idle().await {
                self.report(&problem);
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            self.work().await;
        }
    }

    /// Finishes the running attempts, and returns the other events, so that the next dispatcher repeats none and waits for none.
    async fn drain(&mut self) {
        let mut progress_due = progress_interval();
        let (mut recorded, mut recording) = (Untried::new(), FuturesUnordered::new());
        loop {
            self.receive_arrived().await;
            for seq in self.waiting.seqs() {
                if let Some(ack) = self.held.get(&seq).and_then(|reply| AckReply::parse(reply)) {
                    self.attempts.note_return(seq, ack.attempt, ack.timestamp);
                }
            }
            let current = self.attempts.untried();
            if recording.is_empty() && current.iter().any(|(seq, count)| recorded.get(seq) != Some(count)) {
                recording.push(untried::record(Arc::clone(&self.route), current.clone()).boxed());
                recorded = current;
            }
            // The open pull would bring them back.
            let may_return = !self.pulls.is_open() && recording.is_empty();
            if may_return {
                self.pulls.pause(Duration::ZERO);
                self.return_waiting(Duration::ZERO);
            }
            self.pulls.release();
            drop(self.client.flush());
            if self.in_flight.is_empty() && may_return {
                return;
            }
            // Cancel safe: all only wait.
            tokio::select! {
                () = self.client.arrival() => {}
                Some(ended) = self.in_flight.next() => self.settle(ended),
                _ = progress_due.tick() => self.report_progress(),
                Some(outcome) = recording.next() => outcome.unwrap_or_else(|problem| self.report(&problem)),
                () = self.pulls.lost(), if self.pulls.is_open() => {}
            }
        }
    }

    /// Pulls and delivers, until a second has passed without a match and nothing is held.
    async fn work(&mut self) {
        let mut progress_due = progress_interval();
        let (mut has_matched, mut round_ends) = (true, clock::monotonic());
        loop {
            // Cancel safe: all only wait.
            tokio::select! {
                () = self.client.arrival() => {}
                Some(ended) = self.in_flight.next() => self.settle(ended),
                _ = progress_due.tick() => {
                    self.check_limits();
                    self.recall_expiring();
                    self.report_progress();
                }
                () = self.attempts.pause_end() => {}
                () = wake(self.wake_at) => {}
                () = self.mandate.changed() => {}
                // A reservation that has begun is finished and returned, or it would hold the account's memory.
                reserved = self.pulls.due(), if !self.pulls.is_paused() || self.may_pull() => {
                    if !self.may_pull() {
                        continue;
                    }
                    if clock::monotonic() >= round_ends && self.attempts.pause().is_none() {
                        if !std::mem::take(&mut has_matched) && self.held.is_empty() {
                            return self.pulls.release();
                        }
                        // A little early, so that a pull which expires ends the round.
                        round_ends = clock::monotonic() + pulls::EXPIRES * 9 / 10;
                    }
                    self.pull(reserved);
                }
            }
            self.update_route();
            while let Some(Some(ended)) = self.in_flight.next().now_or_never() {
                self.settle(ended);
            }
            has_matched |= self.receive_arrived().await;
            self.start_deliveries();
            self.pulls.release();
            // Acks and pulls are bounded by what the consumer delivered, so they need no backpressure.
            drop(self.client.flush());
        }
    }

    /// Empties the inbox. Returns whether an event matched.
    async fn receive_arrived(&mut self) -> bool {
        let mut has_matched = false;
        while let Some(message) = self.client.next() {
            if let Some(message) = self.pulls.receive(message) {
                has_matched |= self.receive(message);
            }
            tokio::task::coop::consume_budget().await;
        }
        has_matched
    }

    fn update_route(&mut self) {
        if self.routes.has_changed().unwrap_or(false) {
            let route = Arc::clone(&self.routes.borrow_and_update());
            self.adopt(route);
        }
    }

    /// A change of the trigger may have corrected its sink, so all events are retried now.
    fn adopt(&mut self, route: Arc<Route>) {
        let before = std::mem::replace(&mut self.route, route);
        if before.trigger.document.spec != self.route.trigger.document.spec {
            self.waiting.reconfigure(self.route.rules());
            self.end_backoff();
        }
    }

    /// Takes over the events that wait in the consumer. Those that the last dispatcher has shelved have no other way to come back soon.
    fn inherit(&mut self) {
        let delayed = consumer::delayed(&self.gateway, &self.route).unwrap_or_default();
        self.inherited = delayed.into_iter().map(|seq| seq.0).collect();
        if self.route.holds {
            self.end_backoff();
        }
    }

    fn end_backoff(&mut self) {
        let delayed = consumer::delayed(&self.gateway, &self.route).unwrap_or_default();
        let mut events: BTreeSet<u64> =
            self.attempts.returned().chain(delayed.iter().map(|seq| seq.0)).collect();
        events.extend(std::iter::from_fn(|| self.waiting.recall()));
        events.into_iter().for_each(|seq| self.recall(seq));
        drop(self.client.flush());
    }

    /// Has the consumer deliver an event now that went back with a delay.
    fn recall(&mut self, seq: u64) {
        if self.held.contains_key(&seq) {
            return;
        }
        let (stream, consumer, mut subject) = (self.route.stream(), self.route.consumer.as_str(), Vec::new());
        // A nak needs only the sequence.
        let (stream_seq, timestamp) = (Seq(seq), Timestamp::ZERO);
        AckReply { stream, consumer, stream_seq, attempt: 1, consumer_seq: 0, timestamp, pending: 0 }
            .encode(&mut subject);
        acknowledge(&mut self.client, &subject, b"-NAK");
    }

    /// A parked trigger does not read its inbox, so it gets a subject that no pull has revealed.
    fn renew_inbox(&mut self) {
        self.inbox = format!("_INBOX.{}", nuid::generate(22));
        self.client.listen(self.inbox.as_bytes());
    }

    fn may_pull(&self) -> bool {
        self.mandate.covers(&self.route)
            || (self.expiry.has_limits && self.mandate.may_only_save(&self.route))
    }

    fn pull(&mut self, reserved: Permit) {
        if let Some(wait) = self.attempts.pause().filter(|_| !self.pulls_to_save) {
            return self.pulls.pause(wait.min(RETRY_INTERVAL));
        }
        let payload = self.pulls.open(reserved, self.is_paused && self.expiry.has_limits);
        let subject = Endpoint::ConsumerNext.target(&[self.route.stream(), &self.route.consumer]).subject();
        let request = MessageRef {
            subject: subject.as_bytes(),
            reply: self.inbox.as_bytes(),
            header: b"",
            payload: payload.as_bytes(),
        };
        // The client is unrestricted, and a lost pull is repeated.
        let _ = self.client.publish(request);
    }

    /// Queues a message or acknowledges it. Returns whether it matched.
    fn receive(&mut self, message: Received) -> bool {
        let Some(ack) = AckReply::parse(&message.reply) else { return false };
        let (seq, deliveries, time) = (ack.stream_seq.0, ack.attempt, ack.timestamp);
        self.progress.metrics.lag.set(ack.pending + self.held.len() as u64);
        if let Some(reply) = self.held.get_mut(&seq) {
            // A redelivery of an event that is still being worked on.
            *reply = message.reply;
            return true;
        }
        let (route, subject) = (&self.route, String::from_utf8_lossy(&message.subject));
        let stored = stored::Message {
            stream: route.stream(),
            seq,
            time,
            subject: &subject,
            header: &message.header,
            payload: &message.payload,
        };
        let event = route.bus.value.event(&stored, route.partition);
        let is_match = match HeaderBlock(&message.header).get(REDRIVEN_TO) {
            Some(consumer) if consumer != route.consumer.as_bytes() => Ok(false),
            // The attempt decides, because it removes the attributes of the dead letter.
            Some(_) => Err(Exhausted),
            None => selection::matches_quickly(route, &event, &subject),
        };
        let is_wanted = is_match != Ok(false);
        if is_wanted {
            if self.expiry.awaited.is_some() && HeaderBlock(&message.header).get("Nats-TTL").is_some() {
                self.expiry.check_ttl(&self.gateway, route, seq);
            }
            // Most deliveries of a held event are no attempts, so only this dispatcher's own count is known.
            let untried = || {
                if route.holds {
                    deliveries
                } else {
                    untried::of_event(&self.gateway, route, seq).unwrap_or(0)
                }
            };
            let (attempt, last_failure) = self.attempts.next(seq, deliveries, untried);
            let failures = if last_failure.is_some() { attempt - 1 } else { 0 };
            let delivery = Delivery {
                seq,
                attempt,
                last_failure,
                time,
                subject: subject.into_owned(),
                header: message.header,
                event,
                needs_filter: is_match.is_err(),
            };
            self.waiting.push(seq, delivery, failures);
            self.held.insert(seq, message.reply);
        } else {
            if seq <= self.reached && returns::mark(&self.gateway, route, seq).is_some_and(|mark| mark > 0) {
                self.progress.metrics.dropped.increment(1);
            }
            if deliveries > 1 {
                self.forget(seq);
            }
            acknowledge(&mut self.client, &message.reply, b"+ACK");
        }
        self.inherited.remove(&seq);
        self.reached = self.reached.max(seq);
        is_wanted
    }

    fn start_deliveries(&mut self) {
        let now = now();
        self.attempts.check_pause(&self.gateway, &self.route);
        self.waiting.plan(now);
        while let Some(seq) = self.waiting.recall() {
            self.recall(seq);
        }
        self.is_paused = self.is_paused && consumer::is_paused(&self.gateway, &self.route) != Some(false);
        let may_deliver = !self.waiting.is_empty()
            && !self.is_paused
            && self.attempts.pause().is_none()
            && self.mandate.covers(&self.route);
        while may_deliver && let Some((turn, delivery)) = self.waiting.start(now) {
            if self.mandate.withholds(&delivery.subject) {
                self.progress.metrics.withheld.increment(1);
                self.settle_attempt(turn, Verdict::Done, Response::None);
                continue;
            }
            let (gateway, route, progress) =
                (Arc::clone(&self.gateway), Arc::clone(&self.route), Arc::clone(&self.progress));
            let journal = Arc::clone(&self.attempts.journal);
            let attempt = async move {
                // Encoding and signing take time in proportion to the data, so large events must let other tasks run.
                for _ in 0..delivery.event.data.len() / BYTES_PER_TASK_BUDGET {
                    tokio::task::coop::consume_budget().await;
                }
                Ended::Attempt(turn, delivery.attempt(&turn, &gateway, &route, &progress, &journal).await)
            };
            self.in_flight.push(attempt.boxed());
        }
        self.save_expiring();
        while !self.is_busy_saving()
            && let Some((seq, delay)) = self.waiting.shelve(now)
        {
            self.give_back(seq, delay, None, Slot::Extra);
            self.attempts.add_slots();
        }
        if self.attempts.is_paused_for_long() && !self.is_busy_saving() {
            self.return_waiting(RETURN_DELAY);
        }
        self.wake_at = self.waiting.wake_at(now);
        self.progress.is_holding.store(self.waiting.is_holding(), Ordering::Relaxed);
        self.progress.stuck.store(self.waiting.stuck().unwrap_or(0), Ordering::Relaxed);
        self.progress.set_in_flight(self.in_flight.len());
    }

    fn settle(&mut self, ended: Ended) {
        match ended {
            Ended::Attempt(turn, (verdict, response)) => self.settle_attempt(turn, verdict, response),
            Ended::Saving(seq, Ok(())) => self.finish(seq),
            Ended::Saving(seq, Err(delay)) => self.give_back(seq, delay, None, Slot::Kept),
        }
    }

    /// Acknowledges an event that needs no more work.
    fn finish(&mut self, seq: u64) {
        self.attempts.journal.set_mark(seq, None);
        self.forget(seq);
        self.progress.advance();
        if let Some(reply) = self.held.remove(&seq) {
            acknowledge(&mut self.client, &reply, b"+ACK");
        }
    }

    fn settle_attempt(&mut self, turn: Turn, verdict: Verdict, response: Response) {
        let (seq, now) = (turn.seq, now());
        self.waiting.finish(&turn, response, now);
        if matches!(verdict, Verdict::Postponed(_) | Verdict::Paused) {
            self.attempts.journal.set_mark(seq, None);
        }
        match verdict {
            Verdict::Done => self.finish(seq),
            Verdict::Refused(delivery, _) if self.expiry.is_last_chance(seq, delivery.time) => {
                self.save(*delivery)
            }
            Verdict::Refused(delivery, failure) => {
                let (attempt, slot) = (delivery.attempt, slot_after(&failure));
                let refusal = failure.refusal(&self.route.trigger.value.policy);
                match self.waiting.retry(&turn, *delivery, attempt, refusal, now) {
                    Retry::Counted(delay) => self.give_back(seq, delay, Some(failure), slot),
                    Retry::Free(delay) => self.give_back(seq, delay, None, slot),
                    Retry::Held => self.attempts.note_failure(seq, None, slot),
                }
            }
            Verdict::Failed(delay, failure) => {
                let slot = slot_after(&failure);
                self.give_back(seq, delay, Some(failure), slot);
            }
            Verdict::Retry(delay) => self.give_back(seq, delay, None, Slot::Kept),
            Verdict::Postponed(delivery) => {
                self.attempts.note_failure(seq, None, Slot::Kept);
                self.waiting.postpone(&turn, *delivery);
            }
            Verdict::Paused => {
                self.give_back(seq, Duration::ZERO, None, Slot::Extra);
                self.return_waiting(Duration::ZERO);
            }
        }
        if matches!(response, Response::Accepted) {
            self.attempts.add_slots();
        }
    }

    /// Gives an event back to the consumer for a while. With a failure, it has used up an attempt.
    fn give_back(&mut self, seq: u64, delay: Duration, counted: Option<Arc<Failure>>, slot: Slot) {
        let Some(reply) = self.held.remove(&seq) else { return };
        self.attempts.note_failure(seq, counted, slot);
        if let Some(ack) = AckReply::parse(&reply) {
            self.attempts.note_return(seq, ack.attempt, ack.timestamp);
        }
        acknowledge(&mut self.client, &reply, format!(r#"-NAK {{"delay":{}}}"#, delay.as_nanos()).as_bytes());
    }

    /// Gives the events that wait back to the consumer, untried.
    fn return_waiting(&mut self, delay: Duration) {
        while let Some((seq, _)) = self.waiting.pop_any() {
            self.give_back(seq, delay, None, Slot::Kept);
        }
    }

    fn forget(&mut self, seq: u64) {
        self.attempts.forget(seq);
        self.waiting.forget(seq);
    }

    /// Keeps the consumer from redelivering what is held.
    fn report_progress(&mut self) {
        for reply in self.held.values() {
            acknowledge(&mut self.client, reply, b"+WPI");
        }
    }

    /// Returns when there may be work.
    async fn park_if_idle(&mut self) -> Result<(), Problem> {
        // The position from which the scanner has read, and the first sequence that may match.
        let mut scanned: Option<(u64, scanner::Found)> = None;
        loop {
            self.update_route();
            let route = Arc::clone(&self.route);
            let client = route.settings.access.own_client(&route.account);
            let turn = route.bus.value.trigger_checks.acquire().await;
            let info = consumer::info(&client, route.stream(), &route.consumer).await?;
            if self.attempts.take_over(&self.gateway, &self.progress, &info) {
                self.inherit();
            }
            self.check_limits();
            self.attempts.observe(&info);
            if info.num_ack_pending == 0 {
                self.waiting.forget_failures();
                self.inherited.clear();
            }
            self.observe(&info).await;
            let (mut next, may_skip) =
                (next_seq(&info), self.is_movable && scanner::may_skip(&self.gateway, &route, &info));
            if info.num_ack_pending > 0 || (!may_skip && info.num_pending > 0) {
                return Ok(());
            }
            if info.config.as_ref().is_some_and(|config| !untried::recorded(config).is_empty()) {
                // Its events are done. If this fails, the next check removes them.
                drop(untried::record(Arc::clone(&route), Untried::new()).await);
            }
            if let Some((from, found)) = scanned.take() {
                if from == next && found.seq > next && may_skip {
                    self.is_movable =
                        consumer::skip_to(&client, route.stream(), &route.consumer, found.seq).await?;
                    if !self.is_movable {
                        return Ok(());
                    }
                    self.progress.advance();
                    next = found.seq;
                }
                if found.is_match {
                    return Ok(());
                }
            }
            drop(turn);
            // Triggers that have started together must not keep asking together.
            let timeout = Rng::new().jitter(PARKED_MAX, 0.7..1.0);
            self.progress.is_holding.store(false, Ordering::Relaxed);
            self.progress.stuck.store(0, Ordering::Relaxed);
            self.progress.metrics.lag.set(0);
            self.progress.is_parked.store(true, Ordering::Relaxed);
            // Cancel safe: the scanner drops a wait that is abandoned. A changed trigger starts over with its new filter.
            scanned = tokio::select! {
                found = scanner::wait(&self.gateway, &route, next, may_skip, timeout) => Some((next, found)),
                () = route.returned.notified() => Some((next, scanner::Found { seq: next, is_match: true })),
                Ok(()) = self.routes.changed() => {
                    self.progress.advance();
                    None
                }
            };
            let route = Arc::clone(&self.routes.borrow());
            self.adopt(route);
            self.progress.is_parked.store(false, Ordering::Relaxed);
            if scanned.as_ref().is_some_and(|(_, found)| found.is_match && (found.seq == next || !may_skip)) {
                return Ok(());
            }
        }
    }

    /// Waiting for a transaction is no failure of the trigger. The stream reports one that is open for too long.
    async fn observe(&mut self, info: &ConsumerInfo) {
        let (lag, floor) = (info.num_pending + info.num_ack_pending, info.ack_floor.stream_seq.0);
        self.progress.metrics.lag.set(lag);
        self.reached = info.delivered.stream_seq.0;
        if std::mem::replace(&mut self.ack_floor, floor) != floor
            || lag == 0
            || info.paused
            || (info.num_ack_pending == 0
                && scanner::is_held_back(&self.gateway, &self.route, next_seq(info)).await)
        {
            self.progress.advance();
        }
    }

    fn report(&self, problem: &Problem) {
        let error = if problem.is(StatusCode::NOT_FOUND) {
            format!("its consumer {} was deleted; PUT the trigger to create it again", self.route.consumer)
        } else {
            format!("its consumer is unavailable: {}", problem.detail)
        };
        self.progress.fail(self.gateway.sessions.now(), None, error);
    }
}

fn progress_interval() -> tokio::time::Interval {
    let mut progress_due = tokio::time::interval(consumer::ACK_WAIT / 3);
    progress_due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    progress_due
}

/// The first sequence that the consumer has not delivered.
fn next_seq(info: &ConsumerInfo) -> u64 {
    info.delivered.stream_seq.0 + 1
}

fn slot_after(failure: &Failure) -> Slot {
    if failure.cause == Cause::Throttled { Slot::Kept } else { Slot::Extra }
}

/// The time of the queue.
fn now() -> Duration {
    Duration::from_nanos(clock::ticks())
}

/// Resolves at a time of the queue, and never without one. Cancel safe.
async fn wake(at: Option<Duration>) {
    match at {
        Some(at) => tokio::time::sleep(at.saturating_sub(now())).await,
        None => std::future::pending().await,
    }
}

/// A lost ack causes a redelivery.
fn acknowledge(client: &mut LocalClient, subject: &[u8], payload: &[u8]) {
    let _ = client.publish(MessageRef { subject, payload, ..MessageRef::default() });
}
