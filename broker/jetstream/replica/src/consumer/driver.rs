//! Hot path: runs one consumer on the leader of its stream. Inputs (pull requests, acks, stream events) go
//! into an inbox under one short lock. A task drains the inbox, polls the dispatcher until it sleeps, and
//! passes deliveries to the router in batches. That costs one lock, one flush and one wakeup per batch of
//! deliveries, not per message.

mod acks;
mod clients;
mod deliver_subject;
mod events;
mod info;
mod lanes;
mod output;
mod overload;
mod read_errors;
mod reports;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use levee_broker_core::consumer::{Closed, Dispatch, Notice, PendingScan, Step, Tracking, WakeOn};
use levee_broker_core::mirror::pushed::represents_reader;
use levee_broker_core::stream::{Event, ReadFailed};
use levee_broker_core::threshold::Threshold;
use levee_protocol::api::{AckKind, ConsumerInfo, PullRequest};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_router::{Inbound, InterestWatcher, RouteBatch};
use levee_runtime::blocking::lock;
use levee_runtime::{clock, nuid};
use levee_storage::kind::INLINE;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::clients::interest;
use self::info::info_or_scan;
use self::read_errors::TierWait;
use crate::consumer::dead_letters::{DeadLetterPublisher, Outcome};
use crate::consumer::host::{Dispatcher, Host, StreamReplica};
use crate::consumer::progress::{AckTicket, Collector, haste};
use crate::consumer::removals::Removals;
use crate::consumer::{Consumers, Context};

/// How long deliveries wait for a full stream that captures them. Acks and requests wait meanwhile.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(5);
/// Steps between two flushes: bounds how long a delivery waits and how much is staged.
const STEPS_PER_FLUSH: usize = 512;
/// Bytes between two flushes, for large messages; one message may exceed it.
const BYTES_PER_FLUSH: usize = 1 << 20;

/// After this idle time, a consumer's task exits until the consumer is used again or a timer expires.
const LINGER: Duration = Duration::from_secs(2);
/// The task stays alive for sleeps up to this long.
const SHORT_SLEEP_MAX: Duration = Duration::from_millis(100);
/// A consumer with more open messages keeps its task, because each would need a removal watch.
const OPEN_MAX: usize = 1024;
/// Maximum number of pull requests in the inbox. The task may have to count pending messages first.
const PULLS_MAX: usize = 1 << 14;
/// Deliveries wait for a count of up to this many outlines, which takes about as long as a consumer create may wait.
const AWAITED_OUTLINES_MAX: Threshold<u64> =
    Threshold::new("count.awaited", if cfg!(test) { 65_000 } else { 10_000_000 }, 4);
/// The length of nats-server's pin ids.
const PIN_ID_CHARS: usize = 22;

/// The reason why a driver ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Ended {
    /// The consumer or its stream is deleted.
    Deleted,
    /// Another node leads now.
    LeadershipLost,
    /// The stream has no leader, or this node resumes leading with rebuilt drivers.
    Interrupted,
    /// This node is shutting down.
    Stopped,
}

/// Runs one consumer on the leader.
pub struct Driver<H: Host> {
    name: ConsumerName,
    cx: Arc<Context<H>>,
    inbox: Mutex<Inbox>,
    wake: Notify,
    dispatch: Mutex<H::Dispatcher>,
    /// The stream's recent removals.
    removals: Arc<Mutex<Removals>>,
    /// The index of the first removal not yet reported to `dispatch`.
    removals_known: AtomicU64,
    /// Whether the consumer represents a mirror's or source's reader. Nothing is delivered to it.
    represents_reader: bool,
    /// The owner of the driver and its task.
    consumers: Weak<Consumers<H>>,
    /// Whether the driver has a task. An idle driver has none.
    is_running: AtomicBool,
    /// Whether the driver has ended.
    has_ended: AtomicBool,
    /// The deliver subject whose interest changes the router reports.
    watched: Mutex<Option<Bytes>>,
    /// The sequence range of the open messages, for filtering removals while the task runs. It is empty if
    /// the first is greater than the last.
    open: (AtomicU64, AtomicU64),
    /// The consumer info before the first delivery, for the create response. KV watchers rely on its
    /// `num_pending` covering all initial messages.
    first_info: Mutex<Option<Box<ConsumerInfo>>>,
}

/// The event that causes a driver to be built.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StartReason {
    /// The consumer was just created. The caller is the task that applies entries.
    Created,
    /// The consumer is new, and a task of its own builds the driver.
    Deferred,
    /// This node became the leader.
    TakenOver,
}

/// The result of building a driver.
pub(crate) enum Built<H: Host> {
    /// The driver is ready.
    Driver(Arc<Driver<H>>),
    /// The consumer no longer exists.
    Gone,
    /// Counting the pending messages needs this scan. Complete it and build again.
    NeedsScan(PendingScan),
    /// Counting them has to wait for the disk. Build again on another task.
    NeedsDisk,
}

#[derive(Default)]
struct Inbox {
    requests: Vec<Request>,
    /// The number of pull requests in `requests`.
    pulls: usize,
    /// Present while `requests` contains acks.
    acks: Option<AckTicket>,
    stream_moved: bool,
    /// An open message may have been removed.
    removals: bool,
    /// The first matching message since the last poll.
    first_match: Option<Seq>,
    ledger_changed: bool,
    interest_changed: bool,
    unpinned: bool,
    ended: bool,
}

impl Inbox {
    /// Takes the contents. The `ended` flag stays set.
    fn take(&mut self) -> Self {
        let left = Self { ended: self.ended, ..Self::default() };
        std::mem::replace(self, left)
    }

    fn is_empty(&self) -> bool {
        !self.has_activity() && !self.removals && !self.ended
    }

    /// Whether the contents count as activity, so that more is likely to follow.
    fn has_activity(&self) -> bool {
        let is_signaled = self.stream_moved || self.ledger_changed || self.interest_changed || self.unpinned;
        is_signaled || !self.requests.is_empty()
    }
}

/// Messages for one consumer, kept in the buffer they arrived in.
pub struct Request {
    /// The kind of all the messages.
    pub kind: RequestKind,
    /// The messages.
    pub batch: Inbound,
    /// Set for a pull request whose owner wants reports. It is the only message then.
    pub tracking: Option<Tracking>,
}

impl Request {
    /// Messages whose sender wants no reports.
    #[must_use]
    pub fn new(kind: RequestKind, batch: Inbound) -> Self {
        Self { kind, batch, tracking: None }
    }
}

/// The kinds of messages that clients send to a consumer.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum RequestKind {
    /// Pull requests.
    Pull,
    /// Acks and flow control replies.
    Ack,
}

impl<H: Host> Driver<H> {
    /// Takes over from the ledger. `known` is the completed scan from a previous attempt.
    pub(crate) fn build(
        consumers: &Arc<Consumers<H>>,
        replica: &H::Replica,
        name: &ConsumerName,
        beginning: StartReason,
        mut known: Option<PendingScan>,
    ) -> Result<Built<H>, ReadFailed> {
        let cx = &consumers.cx;
        let begun = replica.try_read_messages(|machine, view| -> Result<_, ReadFailed> {
            let Some(ledger) = machine.consumer(name) else { return Ok(Err(Built::Gone)) };
            let now = cx.clock.now();
            let mut dispatch = cx.host.take_over(ledger, machine, now);
            if let Some(pins) = consumers.inherited_pins.get() {
                pins.apply(name, &mut dispatch, now);
            }
            dispatch.check_clocks(now, clock::ticks());
            let interest = interest(cx, &dispatch);
            dispatch.bind(&interest, now);
            let info = match beginning {
                StartReason::Created | StartReason::Deferred => {
                    match info_or_scan(&mut dispatch, &mut known, machine, view, now) {
                        Ok(Ok(info)) => Some(Box::new(info)),
                        Ok(Err(unread)) => {
                            if !dispatch.begin_estimate(&unread, AWAITED_OUTLINES_MAX.get(), machine, view) {
                                return Ok(Err(Built::NeedsScan(unread)));
                            }
                            Some(Box::new(dispatch.info(machine, view, now)?))
                        }
                        Err(error) if error.is_uncached() && beginning == StartReason::Created => {
                            return Ok(Err(Built::NeedsDisk));
                        }
                        Err(error) => return Err(error),
                    }
                }
                // Pending messages are counted on demand.
                StartReason::TakenOver => None,
            };
            let removals_known = consumers.removals.lock().next();
            Ok(Ok((dispatch, info, represents_reader(ledger.config()), removals_known)))
        })?;
        let (dispatch, first_info, represents_reader, removals_known) = match begun {
            Ok(begun) => begun,
            Err(other) => return Ok(other),
        };
        Ok(Built::Driver(Arc::new(Self {
            name: name.clone(),
            cx: Arc::clone(cx),
            inbox: Mutex::new(Inbox::default()),
            wake: Notify::new(),
            dispatch: Mutex::new(dispatch),
            removals: Arc::clone(&consumers.removals),
            removals_known: AtomicU64::new(removals_known),
            represents_reader,
            consumers: Arc::downgrade(consumers),
            is_running: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            watched: Mutex::default(),
            open: (AtomicU64::new(u64::MAX), AtomicU64::new(0)),
            first_info: Mutex::new(first_info),
        })))
    }

    /// Whether the consumer was deleted, reset or updated since this driver was built.
    pub(super) fn is_outdated(&self, replica: &H::Replica) -> bool {
        let dispatch = lock(&self.dispatch);
        replica
            .read(|machine, _| machine.consumer(&self.name).is_none_or(|ledger| !dispatch.is_current(ledger)))
    }

    /// Starts the task if there is work already; otherwise sets the driver's timer.
    pub(super) fn begin(self: &Arc<Self>, replica: &H::Replica) {
        if self.represents_reader {
            return;
        }
        let mut dispatch = lock(&self.dispatch);
        // A push consumer needs its task to start watching the deliver subject.
        let is_busy =
            dispatch.deliver_subject().is_some() || dispatch.has_output() || dispatch.is_estimated();
        let alarm = dispatch.next_timer(self.cx.clock.now());
        if is_busy || !self.watch(replica, &dispatch) {
            drop(dispatch);
            return self.wake();
        }
        drop(dispatch);
        if let Some(consumers) = self.consumers.upgrade() {
            consumers.set_timer(self, alarm);
        }
    }

    /// Wakes the driver's task, and spawns one if there is none.
    pub(crate) fn wake(self: &Arc<Self>) {
        self.wake.notify_one();
        if !self.is_running.swap(true, Ordering::SeqCst)
            && let Some(consumers) = self.consumers.upgrade()
        {
            consumers.run_driver(self);
        }
    }

    /// Parks the driver, so that its task can exit, until `alarm` at the latest. Returns false if new work
    /// arrived and no other task has taken it.
    fn park(self: &Arc<Self>, replica: &H::Replica, alarm: Option<Timestamp>) -> bool {
        let mut dispatch = lock(&self.dispatch);
        if dispatch.has_output() || !self.watch(replica, &dispatch) {
            return false;
        }
        dispatch.release_read_ahead();
        drop(dispatch);
        // Every driver in the running set must have a task, so leave the set first.
        self.leave();
        self.is_running.store(false, Ordering::SeqCst);
        // Set the timer last: a wakeup that fires while this task counts as running would be lost.
        if let Some(consumers) = self.consumers.upgrade() {
            consumers.set_timer(self, alarm);
        }
        if self.inbox.lock().is_empty() || self.is_running.swap(true, Ordering::SeqCst) {
            return true;
        }
        if let Some(consumers) = self.consumers.upgrade() {
            consumers.enter(self);
        }
        false
    }

    /// Registers removal watches for the open messages. Returns false if one was removed since the last poll,
    /// or if there are too many.
    fn watch(self: &Arc<Self>, replica: &H::Replica, dispatch: &Dispatch) -> bool {
        let Some(consumers) = self.consumers.upgrade() else { return true };
        // The read lock keeps entries from being applied meanwhile.
        replica.read(|machine, _| {
            if dispatch.num_open() > OPEN_MAX || !dispatch.open().all(|seq| machine.stored().contains(seq)) {
                return false;
            }
            consumers.listeners.watch(&self.name, self, dispatch.open(), || self.has_ended());
            true
        })
    }

    /// Whether the driver has ended. It must not be registered then, because its name may be reused.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    fn leave(self: &Arc<Self>) {
        if let Some(consumers) = self.consumers.upgrade() {
            consumers.leave(self);
        }
    }

    /// The consumer's name.
    pub fn name(&self) -> &ConsumerName {
        &self.name
    }

    /// Whether a dead letter could not be stored, and is being retried.
    pub fn retries_dead_letters(&self) -> bool {
        lock(&self.dispatch).retries_dead_letters()
    }

    /// Queues requests or acks for this consumer. Returns false if the driver has ended or serves no clients.
    #[must_use]
    pub(crate) fn take(self: &Arc<Self>, request: Request) -> bool {
        if self.represents_reader {
            return request.kind == RequestKind::Ack;
        }
        let mut inbox = self.inbox.lock();
        if inbox.ended {
            return false;
        }
        if request.kind == RequestKind::Pull {
            if inbox.pulls == PULLS_MAX {
                drop(inbox);
                self.reject_pulls(&request);
                return true;
            }
            inbox.pulls += 1;
        } else if inbox.acks.is_none() {
            inbox.acks = self.consumers.upgrade().map(|consumers| consumers.progress().ticket());
        }
        inbox.requests.push(request);
        drop(inbox);
        self.wake();
        true
    }

    /// Notifies the driver of the first matching message, or of the removal of an open message.
    pub(super) fn on_notified(self: &Arc<Self>, first_match: Option<Seq>) {
        let mut inbox = self.inbox.lock();
        inbox.stream_moved = true;
        inbox.first_match = [inbox.first_match, first_match].into_iter().flatten().min();
        drop(inbox);
        self.wake();
    }

    /// Notifies a running driver of removed messages.
    pub(super) fn on_removals(self: &Arc<Self>, events: &[Event]) {
        let (first_open, last_open) = &self.open;
        let (first_open, last_open) = (first_open.load(Ordering::SeqCst), last_open.load(Ordering::SeqCst));
        let concerns = |event: &Event| matches!(event, Event::Removed { first, last } if first.0 <= last_open && last.0 >= first_open);
        if events.iter().any(concerns) {
            self.inbox.lock().removals = true;
            self.wake();
        }
    }

    /// Notifies the driver that the consumer was updated, paused or resumed.
    pub(super) fn ledger_changed(self: &Arc<Self>) {
        self.inbox.lock().ledger_changed = true;
        self.wake();
    }

    /// Releases the pinned client. The next turn pins another one.
    pub fn unpin(self: &Arc<Self>, group: &str) {
        lock(&self.dispatch).unpin(group);
        let mut inbox = self.inbox.lock();
        inbox.unpinned = true;
        drop(inbox);
        self.wake();
    }

    /// Ends the driver. Waiting requests are ended or returned to their owners here, because the task may not run again.
    pub(super) fn end(self: &Arc<Self>, why: Ended) {
        self.has_ended.store(true, Ordering::SeqCst);
        if let Some(subject) = self.watched.lock().take() {
            let this: Weak<Self> = Arc::downgrade(self);
            let this: Weak<dyn InterestWatcher> = this;
            self.cx.router.watchers().remove(&self.cx.account, &subject, &this);
        }
        let mut inbox = self.inbox.lock();
        inbox.ended = true;
        inbox.acks = None;
        let requests = std::mem::take(&mut inbox.requests);
        drop(inbox);
        let now = self.cx.clock.now();
        let mut route = self.cx.router.batch();
        let mut dispatch = lock(&self.dispatch);
        for Request { kind, batch, tracking } in &requests {
            if *kind == RequestKind::Ack && why != Ended::Deleted {
                self.cx.host.hold_acks(batch);
            }
            for item in &batch.items {
                match (kind, AckKind::parse(batch.payload(item))) {
                    (RequestKind::Pull, _) => {
                        let (body, reply) = (batch.payload(item), batch.reply(item));
                        self.request(&mut dispatch, &mut route, body, reply, *tracking, now);
                    }
                    // The pull request in `+NXT` is treated like any other.
                    (RequestKind::Ack, AckKind::Next(body)) if !batch.reply(item).is_empty() => {
                        self.request(&mut dispatch, &mut route, body, batch.reply(item), None, now);
                    }
                    (RequestKind::Ack, _) => {}
                }
            }
        }
        let closed = match why {
            Ended::Deleted => Closed::Deleted,
            Ended::LeadershipLost | Ended::Interrupted => Closed::LeadershipChange,
            Ended::Stopped => Closed::Shutdown,
        };
        if closed != Closed::Deleted {
            for notice in dispatch.orphan_notices(&|owner, age| self.cx.host.is_owner_gone(owner, age), now) {
                self.notify(&mut route, &notice);
            }
        }
        for notice in dispatch.close(closed) {
            match why {
                Ended::Deleted | Ended::Stopped => self.notify(&mut route, &notice),
                // Other nodes are not notified if the same leader resumes.
                Ended::Interrupted => self.cx.host.track_pull(&notice.to),
                // Each node notifies its own clients.
                Ended::LeadershipLost => {}
            }
        }
        self.flush(&mut dispatch, &mut route);
        drop(dispatch);
        self.wake.notify_one();
    }

    /// Delivers until the driver ends, is dropped, or has been idle for a while.
    pub(super) async fn run(self: Arc<Self>, replica: Arc<H::Replica>, progress: Arc<Collector>) {
        if self.represents_reader {
            return;
        }
        let mut route = self.cx.router.batch();
        let mut scratch = Vec::with_capacity(256);
        let mut letters = DeadLetterPublisher::new(Arc::clone(&self.cx));
        let Some(consumers) = self.consumers.upgrade() else { return };
        consumers.listeners.unwatch(&self.name, || self.has_ended());
        drop(consumers);
        let mut used_at = None;
        // Holds the scan of pending messages while one is running.
        let mut counts = FuturesUnordered::new();
        let mut tier = TierWait::default();
        loop {
            while let Some(outcome) = letters.next_now() {
                self.on_dead_letter_outcome(&replica, &mut letters, &outcome);
            }
            let is_used = {
                let inbox = self.inbox.lock();
                if inbox.ended {
                    drop(inbox);
                    self.leave();
                    return;
                }
                inbox.has_activity()
            };
            if is_used {
                used_at = Some(clock::monotonic());
            }
            let caught_up = self.after_commits(&replica, &mut route, &mut scratch, &letters);
            let is_counting = !counts.is_empty();
            let turn = self.turn(&replica, &progress, &mut route, &mut scratch, is_counting);
            let turn = caught_up.and(turn);
            tier.after_turn(turn.as_ref().err());
            // The turn may have withheld its progress report, whatever it returned.
            let is_held_back = progress.is_full() || matches!(turn, Ok(Turn::Throttled(_)));
            route.flush();
            route.flush_streams();
            if let Some(room) = route.capacity() {
                // After the timeout, deliveries continue although the stream is still full.
                let _ = tokio::time::timeout(CAPACITY_TIMEOUT, room).await;
            }
            let pressure = route.pressure();
            let mut may_rest = false;
            let mut alarm = None;
            let wait = match turn {
                Ok(Turn::More) => {
                    if pressure {
                        route.wait().await;
                    }
                    tokio::task::yield_now().await;
                    continue;
                }
                Ok(Turn::Inactive) => {
                    self.delete_inactive(&replica);
                    continue;
                }
                Ok(Turn::NeedsScan(unread)) => {
                    counts.extend(unread.map(|unread| self.count_pending(&replica, unread)));
                    None
                }
                Ok(Turn::Sleep(until) | Turn::Throttled(until)) => {
                    let wait = until.map(|until| until.since(self.cx.clock.now()).max(Nanos::ZERO).to_std());
                    let linger = used_at.map_or(Duration::ZERO, |at| LINGER.saturating_sub(at.elapsed()));
                    let is_long = wait.is_none_or(|wait| wait > linger.max(SHORT_SLEEP_MAX));
                    may_rest = is_long
                        && !is_held_back
                        && letters.is_empty()
                        && counts.is_empty()
                        && lock(&self.dispatch).num_open() <= OPEN_MAX;
                    alarm = until;
                    if may_rest { Some(linger) } else { wait }
                }
                Err(error) => self.on_read_error(&replica, &error),
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = sleep(wait) => {
                    if may_rest && self.park(&replica, alarm) {
                        return;
                    }
                }
                outcome = letters.next() => self.on_dead_letter_outcome(&replica, &mut letters, &outcome),
                Some(()) = counts.next() => {}
                () = tier.fetched(&*replica) => {}
                () = progress.wait_for_capacity(), if is_held_back => {}
            }
        }
    }

    /// Proposes deleting this incarnation of the consumer. The result arrives as a stream event; the
    /// dispatcher retries if none does.
    fn delete_inactive(&self, replica: &H::Replica) {
        if replica.read(|machine, _| machine.span(&self.name).is_some()) {
            return self.cx.host.on_inactive_part(&self.name);
        }
        let incarnation = Some(lock(&self.dispatch).incarnation());
        let command =
            StreamCommand::DeleteConsumer { now: self.cx.clock.now(), name: self.name.clone(), incarnation };
        replica.group().propose_then(INLINE, command.encode().into_bytes(), Box::new(drop));
    }

    /// Processes the inbox, then runs steps up to one flush. Runs no steps during a pending scan, unless that is long.
    fn turn(
        self: &Arc<Self>,
        replica: &H::Replica,
        progress: &Collector,
        route: &mut RouteBatch,
        scratch: &mut Vec<u8>,
        is_counting: bool,
    ) -> Result<Turn, ReadFailed> {
        let (now, ticks) = (self.cx.clock.now(), clock::ticks());
        let stream = replica.stream_name();
        let mut dispatch = lock(&self.dispatch);
        dispatch.check_clocks(now, ticks);
        // Taken under the dispatch lock: `end` checks the inbox, then the dispatcher, and must miss no
        // request.
        let inbox = self.inbox.lock().take();
        let mut confirmations = Vec::new();
        // Published after unlocking: streams, including this one, may capture them and need these locks.
        let mut advisories = Vec::new();
        self.take_events(&mut dispatch, replica, &inbox, now);
        if dispatch.is_full() && inbox.requests.iter().any(|request| request.kind == RequestKind::Pull) {
            // Free the slots of requests whose clients have left.
            let interest = interest(&self.cx, &dispatch);
            dispatch.check_interest(&interest, now);
        }
        if (dispatch.wants_pin_id() || dispatch.tracks_workers())
            && let Some(consumers) = self.consumers.upgrade()
        {
            consumers.may_have_pins.store(true, Ordering::SeqCst);
        }
        if dispatch.wants_pin_id() {
            // One id suffices: no client is pinned and released within one turn.
            dispatch.supply_pin_id(nuid::generate(PIN_ID_CHARS));
        }
        for request in &inbox.requests {
            let batch = &request.batch;
            match request.kind {
                RequestKind::Pull => {
                    clients::set_worker(&mut dispatch, request);
                    for item in &batch.items {
                        let (body, reply) = (batch.payload(item), batch.reply(item));
                        self.request(&mut dispatch, route, body, reply, request.tracking, now);
                    }
                }
                RequestKind::Ack => {
                    advisories.extend(self.acks(
                        &mut dispatch,
                        replica,
                        route,
                        batch,
                        now,
                        &mut confirmations,
                    ));
                }
            }
        }
        self.check_capacity(&mut dispatch, route);
        dispatch.check_reply_route(|to, reply| {
            self.cx.router.account(&self.cx.account).lacks_reply_import(to, reply)
        });
        let is_held_back = progress.is_full();
        dispatch.set_throttled(is_held_back);
        dispatch.set_suspended(self.consumers.upgrade().is_some_and(|consumers| consumers.is_suspended()));
        let (has_interest, is_push) = (interest(&self.cx, &dispatch), dispatch.deliver_subject().is_some());
        let (mut steps, mut bytes) = (0, 0);
        let turn = replica.try_read_messages(|machine, view| {
            // `end` waits for the dispatcher on the task that applies entries, so no further load may delay it.
            if view.first_bounds().is_some() && self.has_ended() {
                return Ok(Turn::More);
            }
            if !is_counting {
                dispatch.end_estimate();
            } else if !dispatch.is_estimated() {
                return Ok(Turn::NeedsScan(None));
            }
            self.take_removals(&mut dispatch);
            self.skip_unmatched(&mut dispatch, machine);
            if let Some(unread) = dispatch.required_scan(machine, view, now)? {
                if dispatch.begin_estimate(&unread, AWAITED_OUTLINES_MAX.get(), machine, view) {
                    self.wake.notify_one();
                }
                return Ok(Turn::NeedsScan(Some(unread)));
            }
            while steps < STEPS_PER_FLUSH {
                self.flush_if_full(&mut dispatch, route);
                match dispatch.poll(machine, view, &has_interest, now)? {
                    Step::Deliver(delivery) => {
                        self.deliver(route, &stream, is_push, &delivery, scratch);
                        bytes += delivery.record.header.len() + delivery.record.payload.len();
                        if bytes >= BYTES_PER_FLUSH {
                            break;
                        }
                    }
                    Step::Notify(notice) => self.notify(route, &notice),
                    Step::Advisory(advice) => advisories.push(advice),
                    Step::Inactive => return Ok(Turn::Inactive),
                    Step::Sleep(_) if dispatch.has_yielded() => return Ok(Turn::More),
                    Step::Sleep(until) => {
                        self.register_wakeups(&mut dispatch);
                        return Ok(if is_held_back { Turn::Throttled(until) } else { Turn::Sleep(until) });
                    }
                }
                steps += 1;
            }
            Ok(Turn::More)
        });
        let (haste, deferrable) =
            replica.read(|machine, _| (haste(machine, &dispatch), dispatch.deferrable_events(machine)));
        // While throttled, progress accumulates into one report, unless an ack awaits confirmation.
        let gathers = is_held_back && confirmations.is_empty();
        let report = if gathers { None } else { dispatch.take_progress() };
        match (report, deferrable) {
            (Some(report), Some(events)) if confirmations.is_empty() => {
                progress.defer(report, events, dispatch.is_disposable());
            }
            (report, _) => progress.report(report, confirmations, haste),
        }
        drop(inbox.acks);
        // Flush before unlocking: the next info request no longer counts these deliveries as pending.
        self.flush(&mut dispatch, route);
        let reconnects = dispatch.take_reconnects();
        drop(dispatch);
        reconnects.into_iter().for_each(|workers| self.cx.host.on_reconnect(&self.name, workers));
        for advice in advisories {
            self.cx.host.advise(route, &stream, &self.name, &advice);
        }
        turn
    }

    /// Registers the driver's wakeup conditions. Call it under the same stream lock as the last poll.
    fn register_wakeups(self: &Arc<Self>, dispatch: &mut Dispatch) {
        let (first_open, last_open) = dispatch.open_between();
        self.open.0.store(first_open.0, Ordering::SeqCst);
        self.open.1.store(last_open.0, Ordering::SeqCst);
        let Some(consumers) = self.consumers.upgrade() else { return };
        match dispatch.wake_on() {
            WakeOn::All => {
                dispatch.start_listening();
                consumers.listeners.listen(&self.name, self, dispatch.filters(), || self.has_ended());
                if dispatch.is_held_back() {
                    consumers.listeners.await_release(&self.name);
                }
            }
            WakeOn::Removals | WakeOn::None => consumers.listeners.ignore(&self.name, || self.has_ended()),
        }
    }

    fn on_dead_letter_outcome(
        &self,
        replica: &H::Replica,
        letters: &mut DeadLetterPublisher<H>,
        outcome: &Outcome,
    ) {
        letters.record_outcome(&replica.stream_name(), &self.name, outcome);
        let mut dispatch = lock(&self.dispatch);
        dispatch.on_dead_letter(outcome.seq, outcome.incarnation, outcome.status(), self.cx.clock.now());
    }

    fn request(
        &self,
        dispatch: &mut Dispatch,
        route: &mut RouteBatch,
        body: &[u8],
        reply: &[u8],
        tracking: Option<Tracking>,
        now: Timestamp,
    ) {
        let reply = Bytes::copy_from_slice(reply);
        match PullRequest::parse(body) {
            Ok(request) => {
                let notices = dispatch.on_tracked_pull(&request, reply, tracking, now);
                notices.iter().for_each(|notice| self.notify(route, notice));
            }
            Err(malformed) => {
                self.notify(route, &Notice::malformed(reply, &malformed));
                self.report_refused(route, tracking);
            }
        }
    }
}

enum Turn {
    /// The budget ran out before the work did.
    More,
    /// This scan must complete first, and takes longer than a turn. `None` while it is running.
    NeedsScan(Option<PendingScan>),
    /// The consumer has reached its inactive threshold.
    Inactive,
    /// Nothing to do before this time.
    Sleep(Option<Timestamp>),
    /// Nothing to do before this time, or until the log has caught up with the consumers' progress.
    Throttled(Option<Timestamp>),
}

async fn sleep(wait: Option<Duration>) {
    match wait {
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
