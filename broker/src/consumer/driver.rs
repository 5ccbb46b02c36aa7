//! Hot path: one consumer on the leader of its stream. What arrives (pull requests, acks, events of the stream)
//! goes into an inbox under one short lock; a task drains it, asks the rules for steps until they sleep, and hands
//! deliveries to the router in batches. One lock, one flush and one wakeup per batch of deliveries, not per message.

mod clients;
mod deliver_subject;
mod info;
mod news;
mod refusal;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use levee_broker_core::consumer::{
    Advisory, Attention, Closed, Confirm, Delivery, Dispatch, Notice, Step, Survey,
};
use levee_broker_core::stream::{Event, ReadFailed};
use levee_protocol::api::{AckKind, AckReply, ConsumerInfo, PullRequest};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{AccountName, ConsumerName, GroupId, Seq};
use levee_protocol::time::{Nanos, Timestamp};
use levee_storage::kind::INLINE;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::clients::interest;
use self::info::told;
use crate::advisory;
use crate::consumer::letters::{Letters, Outcome};
use crate::consumer::progress::{AckTicket, Collector, haste};
use crate::jetstream::JetStream;
use crate::nuid;
use crate::router::{Inbound, InboundItem, InterestWatcher, MessageRef, RouteBatch};
use crate::runtime::clock::{self, Clock};
use crate::stream::unanswered::no_responders;
use crate::stream::{Leader, Replica, lock};

/// Steps between two flushes: bounds how long a delivery waits and how much is staged.
const STEPS_PER_FLUSH: usize = 512;
/// The same for large messages; one may exceed it.
const BYTES_PER_FLUSH: usize = 1 << 20;
/// A consumer whose messages can't be read looks again after this long.
const READ_RETRY: Duration = Duration::from_secs(1);

/// A consumer that has nothing to do for this long has no task until it is used again, or until it is due.
const LINGER: Duration = Duration::from_secs(2);
/// A sleep that is not longer is slept by the task.
const NAP: Duration = Duration::from_millis(100);
/// A consumer with more open messages than this keeps its task: to hear of their removal, each would be noted for it.
const OPEN_MAX: usize = 1024;
/// Pull requests that may come until its task looks at them, which may have to count what is pending first.
const PULLS_MAX: usize = 1 << 14;
/// As long as those of nats-server.
const PIN_ID_CHARS: usize = 22;

/// Why a driver ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Ended {
    /// The consumer or its stream is deleted.
    Deleted,
    /// Another node leads now.
    LeadershipLost,
    /// This node leads nothing for now, and may go on.
    Interrupted,
    /// This node stops.
    Stopped,
}

/// One consumer, on the leader.
pub struct Driver {
    name: ConsumerName,
    account: AccountName,
    inbox: Mutex<Inbox>,
    wake: Notify,
    dispatch: Mutex<Dispatch>,
    /// The number of the first removal that `dispatch` was not told of.
    removals_known: AtomicU64,
    clock: Clock,
    /// It stands for the reader of a mirrored or sourced stream: nothing is delivered to it.
    stands_for_reader: bool,
    /// Whose task it is.
    leader: Weak<Leader>,
    /// Whether it has a task. One that has nothing to do for a while has none.
    is_running: AtomicBool,
    /// Whether it has ended.
    is_over: AtomicBool,
    /// The deliver subject whose subscribers the router tells of.
    watched: Mutex<Option<Bytes>>,
    /// Between which sequences its open messages are, for removals while it has a task. None are, if the first is behind
    /// the last.
    open: (AtomicU64, AtomicU64),
    /// Its info as of before the first delivery: what the answer to a create says. Watchers count on `num_pending`
    /// there being all that will come.
    first_info: Mutex<Option<Box<ConsumerInfo>>>,
}

/// What a driver is built after.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Beginning {
    /// The consumer was just created.
    Created,
    /// This node began to lead.
    TakenOver,
}

/// What comes of building a driver.
pub enum Built {
    /// It is there.
    Driver(Arc<Driver>),
    /// There is no such consumer any more.
    Gone,
    /// It takes long to count what is pending: it is to be built again when this is read.
    Unread(Survey),
}

#[derive(Default)]
struct Inbox {
    requests: Vec<Request>,
    /// How many of them are pull requests.
    pulls: usize,
    /// Present while there are acks among them.
    acks: Option<AckTicket>,
    stream_moved: bool,
    /// Something that may concern it was removed.
    removals: bool,
    /// The first message that concerns it since it last looked.
    first_match: Option<Seq>,
    ledger_changed: bool,
    interest_changed: bool,
    unpinned: bool,
    ended: bool,
}

impl Inbox {
    /// What came by now. That it has ended stays.
    fn take(&mut self) -> Self {
        let left = Self { ended: self.ended, ..Self::default() };
        std::mem::replace(self, left)
    }

    fn is_empty(&self) -> bool {
        !self.is_use() && !self.removals && !self.ended
    }

    /// Whether it is reason to expect more.
    fn is_use(&self) -> bool {
        let told = self.stream_moved || self.ledger_changed || self.interest_changed || self.unpinned;
        told || !self.requests.is_empty()
    }
}

/// Messages for one consumer, kept in the buffer they arrived in.
pub(crate) struct Request {
    pub(crate) kind: RequestKind,
    pub(crate) batch: Inbound,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum RequestKind {
    Pull,
    /// Acks and flow control answers.
    Ack,
}

impl Driver {
    /// Takes over from the ledger. `known` is what was read for it.
    pub fn build(
        jetstream: &JetStream,
        replica: &Replica,
        leader: &Arc<Leader>,
        name: &ConsumerName,
        beginning: Beginning,
        known: Option<Survey>,
    ) -> Result<Built, ReadFailed> {
        let (leader, clock) = (Arc::downgrade(leader), leader.clock().clone());
        let account = replica.assignment().account.clone();
        let begun = replica.read(|machine, view| -> Result<_, ReadFailed> {
            let Some(ledger) = machine.consumer(name) else { return Ok(Err(Built::Gone)) };
            let now = clock.now();
            let mut dispatch = Dispatch::taking_over(ledger, machine, now);
            dispatch.look_at_clocks(now, clock::ticks());
            let interest = interest(jetstream, &account, &dispatch);
            dispatch.bind(&interest, now);
            let info = match beginning {
                Beginning::Created => match told(&mut dispatch, known, (machine, view), now)? {
                    Ok(info) => Some(Box::new(info)),
                    Err(unread) => return Ok(Err(Built::Unread(unread))),
                },
                // What is pending is counted when somebody wants to know.
                Beginning::TakenOver => None,
            };
            let removals_known = replica.with_removals(|removals| removals.next());
            Ok(Ok((dispatch, info, ledger.config().sourcing, removals_known)))
        })?;
        let (dispatch, first_info, stands_for_reader, removals_known) = match begun {
            Ok(begun) => begun,
            Err(other) => return Ok(other),
        };
        Ok(Built::Driver(Arc::new(Self {
            name: name.clone(),
            account,
            inbox: Mutex::new(Inbox::default()),
            wake: Notify::new(),
            dispatch: Mutex::new(dispatch),
            removals_known: AtomicU64::new(removals_known),
            clock,
            stands_for_reader,
            leader,
            is_running: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            watched: Mutex::default(),
            open: (AtomicU64::new(u64::MAX), AtomicU64::new(0)),
            first_info: Mutex::new(first_info),
        })))
    }

    /// Begins: at once, if there is anything to do already, or when it is due.
    pub fn begin(self: &Arc<Self>, replica: &Replica) {
        if self.stands_for_reader {
            return;
        }
        let mut dispatch = lock(&self.dispatch);
        // One that pushes begins to watch who listens.
        let is_busy = dispatch.deliver_subject().is_some() || dispatch.has_news();
        let alarm = dispatch.next_timer(self.clock.now());
        if is_busy || !self.watch(replica, &dispatch) {
            drop(dispatch);
            return self.rouse();
        }
        drop(dispatch);
        if let Some(leader) = self.leader.upgrade() {
            leader.set_alarm(self, alarm);
        }
    }

    /// Has its task look at what is there, and gives it one if it has none.
    pub(crate) fn rouse(self: &Arc<Self>) {
        self.wake.notify_one();
        if !self.is_running.swap(true, Ordering::SeqCst)
            && let Some(leader) = self.leader.upgrade()
        {
            leader.run_driver(self);
        }
    }

    /// Gives up its task, until `alarm` at the latest. False if something came in between and there is no other task
    /// for it.
    fn rests(self: &Arc<Self>, replica: &Replica, alarm: Option<Timestamp>) -> bool {
        let mut dispatch = lock(&self.dispatch);
        if dispatch.has_news() || !self.watch(replica, &dispatch) {
            return false;
        }
        dispatch.rests();
        drop(dispatch);
        // Whoever is known to the leader as awake has a task, so it leaves first.
        self.leave();
        self.is_running.store(false, Ordering::SeqCst);
        // An alarm that rings while there is still a task would be lost with it.
        if let Some(leader) = self.leader.upgrade() {
            leader.set_alarm(self, alarm);
        }
        if self.inbox.lock().is_empty() || self.is_running.swap(true, Ordering::SeqCst) {
            return true;
        }
        if let Some(leader) = self.leader.upgrade() {
            leader.enter(self);
        }
        false
    }

    /// From here on it is told when one of its open messages is removed. False if one was since it looked at the stream, or
    /// if there are too many.
    fn watch(self: &Arc<Self>, replica: &Replica, dispatch: &Dispatch) -> bool {
        let Some(leader) = self.leader.upgrade() else { return true };
        // While nothing can be applied.
        replica.read(|machine, _| {
            if dispatch.num_open() > OPEN_MAX || !dispatch.open().all(|seq| machine.is_live(seq)) {
                return false;
            }
            leader.listeners().watch(&self.name, self, dispatch.open(), || self.is_over());
            true
        })
    }

    /// Whether nobody is to remember it: there may be another one of its name.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    fn leave(self: &Arc<Self>) {
        if let Some(leader) = self.leader.upgrade() {
            leader.leave(self);
        }
    }

    /// The consumer's name.
    pub fn name(&self) -> &ConsumerName {
        &self.name
    }

    /// Something arrived for this consumer. False if this is over: nobody would look at it.
    #[must_use]
    pub(crate) fn take(self: &Arc<Self>, request: Request) -> bool {
        if self.stands_for_reader {
            return true;
        }
        let mut inbox = self.inbox.lock();
        if inbox.ended {
            return false;
        }
        if request.kind == RequestKind::Pull {
            if inbox.pulls == PULLS_MAX {
                drop(inbox);
                self.refuse(&request.batch);
                return true;
            }
            inbox.pulls += 1;
        } else if inbox.acks.is_none() {
            inbox.acks = self.leader.upgrade().map(|leader| leader.progress.ticket());
        }
        inbox.requests.push(request);
        drop(inbox);
        self.rouse();
        true
    }

    /// Something happened that concerns it: the first message that matches, or the end of an open one.
    pub fn on_told(self: &Arc<Self>, first_match: Option<Seq>) {
        let mut inbox = self.inbox.lock();
        inbox.stream_moved = true;
        inbox.first_match = [inbox.first_match, first_match].into_iter().flatten().min();
        drop(inbox);
        self.rouse();
    }

    /// Messages left the stream while it has a task.
    pub fn on_removals(self: &Arc<Self>, events: &[Event]) {
        let (first_open, last_open) = &self.open;
        let (first_open, last_open) = (first_open.load(Ordering::SeqCst), last_open.load(Ordering::SeqCst));
        let concerns = |event: &Event| matches!(event, Event::Removed { first, last } if first.0 <= last_open && last.0 >= first_open);
        if events.iter().any(concerns) {
            self.inbox.lock().removals = true;
            self.rouse();
        }
    }

    /// The consumer was updated, paused or resumed.
    pub fn ledger_changed(self: &Arc<Self>) {
        self.inbox.lock().ledger_changed = true;
        self.rouse();
    }

    /// Releases the client that is pinned; the next one is pinned in the next turn.
    pub fn unpin(self: &Arc<Self>, group: &str) {
        lock(&self.dispatch).unpin(group);
        let mut inbox = self.inbox.lock();
        inbox.unpinned = true;
        drop(inbox);
        self.rouse();
    }

    /// It is over: whoever waits is told why, here and now, because the task may be gone before its next turn. That
    /// another one leads they are told when it does: before, there is nobody to ask.
    pub fn end(self: &Arc<Self>, jetstream: &JetStream, group: GroupId, why: Ended) {
        self.is_over.store(true, Ordering::SeqCst);
        if let Some(subject) = self.watched.lock().take() {
            let this: Weak<Self> = Arc::downgrade(self);
            let this: Weak<dyn InterestWatcher> = this;
            jetstream.router().watchers().remove(&self.account, &subject, &this);
        }
        let mut inbox = self.inbox.lock();
        inbox.ended = true;
        inbox.acks = None;
        let requests = std::mem::take(&mut inbox.requests);
        drop(inbox);
        let now = self.clock.now();
        let mut route = jetstream.router().batch();
        let mut dispatch = lock(&self.dispatch);
        for Request { kind, batch } in &requests {
            for item in &batch.items {
                match (kind, AckKind::parse(batch.payload(item))) {
                    (RequestKind::Pull, _) => self.pull(&mut dispatch, &mut route, batch, item, now),
                    // The ack is lost with this. Who asks for more with it waits like others.
                    (RequestKind::Ack, AckKind::Next(body)) if !batch.reply(item).is_empty() => {
                        self.request(&mut dispatch, &mut route, body, batch.reply(item), now);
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
        for notice in dispatch.close(closed) {
            match why {
                Ended::Deleted | Ended::Stopped => self.notify(&mut route, &notice),
                // Other nodes don't hear of a leader that goes on.
                Ended::Interrupted => jetstream.pulls().remember(&self.account, group, &notice.to),
                // Each node knows its own clients.
                Ended::LeadershipLost => {}
            }
        }
        drop(dispatch);
        route.flush();
        self.wake.notify_one();
    }

    /// Delivers until it is ended or dropped, or has had nothing to do for a while.
    pub async fn run(
        self: Arc<Self>,
        jetstream: Arc<JetStream>,
        replica: Arc<Replica>,
        progress: Arc<Collector>,
    ) {
        if self.stands_for_reader {
            return;
        }
        let mut route = jetstream.router().batch();
        let mut scratch = Vec::with_capacity(256);
        let mut letters = Letters::new(&jetstream, self.account.clone());
        let Some(leader) = self.leader.upgrade() else { return };
        leader.listeners().woke(&self.name, || self.is_over());
        drop(leader);
        let mut used_at = None;
        // What is pending is being counted, if there is one in here.
        let mut counts = FuturesUnordered::new();
        loop {
            while let Some(outcome) = letters.next_now() {
                self.letter_posted(&replica, &mut letters, &outcome);
            }
            let is_used = {
                let inbox = self.inbox.lock();
                if inbox.ended {
                    drop(inbox);
                    self.leave();
                    return;
                }
                inbox.is_use()
            };
            if is_used {
                used_at = Some(clock::monotonic());
            }
            let caught_up = self.after_commits(&replica, &mut route, &mut scratch, &letters);
            let is_counting = !counts.is_empty();
            let turn = self.turn(&jetstream, &replica, &progress, &mut route, &mut scratch, is_counting);
            let turn = caught_up.and(turn);
            // What it did may have been kept back, however the turn ended.
            let is_held_back = progress.is_full() || matches!(turn, Ok(Turn::HeldBack(_)));
            route.flush();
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
                Ok(Turn::Unread(unread)) => {
                    counts.extend(unread.map(|unread| self.count_pending(&replica, unread)));
                    None
                }
                Ok(Turn::Sleep(until) | Turn::HeldBack(until)) => {
                    let wait = until.map(|until| until.since(self.clock.now()).max(Nanos::ZERO).to_std());
                    let linger = used_at.map_or(Duration::ZERO, |at| LINGER.saturating_sub(at.elapsed()));
                    let is_long = wait.is_none_or(|wait| wait > linger.max(NAP));
                    may_rest = is_long
                        && !is_held_back
                        && letters.is_empty()
                        && lock(&self.dispatch).num_open() <= OPEN_MAX;
                    alarm = until;
                    if may_rest { Some(linger) } else { wait }
                }
                Err(error) => self.retries_reading(&replica, &error),
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = sleep(wait) => {
                    if may_rest && self.rests(&replica, alarm) {
                        return;
                    }
                }
                outcome = letters.next() => self.letter_posted(&replica, &mut letters, &outcome),
                Some(()) = counts.next() => {}
                () = progress.room(), if is_held_back => {}
            }
        }
    }

    /// Says that its messages can't be read. It looks again after this long.
    fn retries_reading(&self, replica: &Replica, error: &ReadFailed) -> Option<Duration> {
        let stream = &replica.assignment().config.name;
        tracing::error!("consumer '{}' of stream '{stream}' can't read: {error}", self.name);
        Some(READ_RETRY)
    }

    /// Sends what waited for the log: deliveries of a keyed consumer, and dead letters.
    fn after_commits(
        &self,
        replica: &Replica,
        route: &mut RouteBatch,
        scratch: &mut Vec<u8>,
        letters: &Letters,
    ) -> Result<(), ReadFailed> {
        let now = self.clock.now();
        let mut dispatch = lock(&self.dispatch);
        if !dispatch.waits_for_ledger(now) {
            return Ok(());
        }
        let stream = replica.assignment().config.name.clone();
        replica.read(|machine, view| {
            let Some(ledger) = machine.consumer(&self.name) else { return Ok(()) };
            while let Some(delivery) = dispatch.committed(ledger) {
                self.deliver(route, &stream, &delivery, scratch);
            }
            for letter in dispatch.dead_letters(ledger, machine, view, now)? {
                letters.send(letter);
            }
            Ok(())
        })
    }

    /// Has the consumer deleted, if it is still this one. What became of it comes as an event of the stream; it is asked
    /// again if nothing does.
    fn delete_inactive(&self, replica: &Replica) {
        let incarnation = Some(lock(&self.dispatch).incarnation());
        let command =
            StreamCommand::DeleteConsumer { now: self.clock.now(), name: self.name.clone(), incarnation };
        replica.group().propose_then(INLINE, command.encode().into_bytes(), Box::new(drop));
    }

    /// Hands in what arrived, then takes steps up to one flush; none while what is pending is being counted.
    fn turn(
        self: &Arc<Self>,
        jetstream: &JetStream,
        replica: &Replica,
        progress: &Collector,
        route: &mut RouteBatch,
        scratch: &mut Vec<u8>,
        is_counting: bool,
    ) -> Result<Turn, ReadFailed> {
        let (now, ticks) = (self.clock.now(), clock::ticks());
        let stream = replica.assignment().config.name.clone();
        let mut dispatch = lock(&self.dispatch);
        dispatch.look_at_clocks(now, ticks);
        // Whoever ends this looks for requests in the inbox, then in the dispatch: they are never between the two.
        let inbox = self.inbox.lock().take();
        let mut confirmations = Vec::new();
        // Streams may capture them, this one too, and then ask for the locks that are held here.
        let mut advisories = Vec::new();
        self.take_events(&mut dispatch, jetstream, replica, &inbox, now);
        if dispatch.is_full() && inbox.requests.iter().any(|request| request.kind == RequestKind::Pull) {
            // Requests of clients that are gone make place.
            let interest = interest(jetstream, &self.account, &dispatch);
            dispatch.look_for_interest(&interest, now);
        }
        if dispatch.wants_pin_id() {
            // One is enough: nobody is pinned and released within a turn.
            dispatch.supply_pin_id(nuid::draw(PIN_ID_CHARS));
        }
        for request in &inbox.requests {
            for item in &request.batch.items {
                match request.kind {
                    RequestKind::Pull => self.pull(&mut dispatch, route, &request.batch, item, now),
                    RequestKind::Ack => {
                        let told =
                            self.ack(&mut dispatch, route, &request.batch, item, now, &mut confirmations);
                        advisories.extend(told);
                    }
                }
            }
        }
        self.look_for_room(jetstream, &mut dispatch, route);
        let is_held_back = progress.is_full();
        dispatch.hold_back(is_held_back);
        let has_interest = interest(jetstream, &self.account, &dispatch);
        let turn = replica.read(|machine, view| {
            if is_counting {
                return Ok(Turn::Unread(None));
            }
            self.take_removals(&mut dispatch, replica);
            self.take_silence(&mut dispatch, machine);
            if let Some(unread) = dispatch.unread(machine, view, now)? {
                return Ok(Turn::Unread(Some(unread)));
            }
            let mut bytes = 0;
            for _ in 0..STEPS_PER_FLUSH {
                match dispatch.poll(machine, view, &has_interest, now)? {
                    Step::Deliver(delivery) => {
                        self.deliver(route, &stream, &delivery, scratch);
                        bytes += delivery.record.header.len() + delivery.record.payload.len();
                        if bytes >= BYTES_PER_FLUSH {
                            break;
                        }
                    }
                    Step::Notify(notice) => self.notify(route, &notice),
                    Step::Advisory(advice) => advisories.push(advice),
                    Step::Inactive => return Ok(Turn::Inactive),
                    Step::Sleep(_) if dispatch.searches_on() => return Ok(Turn::More),
                    Step::Sleep(until) => {
                        self.attend(&mut dispatch);
                        return Ok(if is_held_back { Turn::HeldBack(until) } else { Turn::Sleep(until) });
                    }
                }
            }
            Ok(Turn::More)
        });
        let haste = replica.read(|machine, _| haste(machine, &dispatch));
        // What clients still do while it is held back is folded into one report, unless somebody waits for it.
        let gathers = is_held_back && confirmations.is_empty();
        let report = if gathers { None } else { dispatch.take_progress() };
        progress.report(report, confirmations, haste);
        drop(inbox.acks);
        // Whoever asks next hears that these are not pending any more: they have to be on their way before that.
        route.flush();
        drop(dispatch);
        for advice in advisories {
            self.advise(jetstream, route, &stream, &advice);
        }
        turn
    }

    /// Says what it wants to hear of, in the moment in which it has looked at the stream.
    fn attend(self: &Arc<Self>, dispatch: &mut Dispatch) {
        let (first_open, last_open) = dispatch.open_between();
        self.open.0.store(first_open.0, Ordering::SeqCst);
        self.open.1.store(last_open.0, Ordering::SeqCst);
        let Some(leader) = self.leader.upgrade() else { return };
        match dispatch.attention() {
            Attention::All => {
                dispatch.listens();
                leader.listeners().listen(&self.name, self, dispatch.filters(), || self.is_over());
            }
            Attention::Removals | Attention::None => leader.listeners().ignore(&self.name, || self.is_over()),
        }
    }

    fn letter_posted(&self, replica: &Replica, letters: &mut Letters, outcome: &Outcome) {
        letters.note(&replica.assignment().config.name, &self.name, outcome);
        let mut dispatch = lock(&self.dispatch);
        dispatch.on_dead_letter(outcome.seq, outcome.incarnation, outcome.posted(), self.clock.now());
    }

    fn pull(
        &self,
        dispatch: &mut Dispatch,
        route: &mut RouteBatch,
        batch: &Inbound,
        item: &InboundItem,
        now: Timestamp,
    ) {
        self.request(dispatch, route, batch.payload(item), batch.reply(item), now);
    }

    fn request(
        &self,
        dispatch: &mut Dispatch,
        route: &mut RouteBatch,
        body: &[u8],
        reply: &[u8],
        now: Timestamp,
    ) {
        let reply = Bytes::copy_from_slice(reply);
        let notices = match PullRequest::parse(body) {
            Ok(request) => dispatch.on_pull(&request, reply, now),
            Err(malformed) => vec![Notice::malformed(reply, &malformed)],
        };
        for notice in notices {
            self.notify(route, &notice);
        }
    }

    fn ack(
        &self,
        dispatch: &mut Dispatch,
        route: &mut RouteBatch,
        batch: &Inbound,
        item: &InboundItem,
        now: Timestamp,
        confirmations: &mut Vec<Bytes>,
    ) -> Vec<Advisory> {
        let subject = batch.subject(item);
        let reply = batch.reply(item);
        let Some(ack) = AckReply::parse(subject) else {
            dispatch.on_flow_reply(subject, batch.header(item), now);
            return Vec::new();
        };
        let outcome = dispatch.on_ack(&ack, AckKind::parse(batch.payload(item)), now);
        if reply.is_empty() {
            return outcome.advisories;
        }
        match outcome.confirm {
            Confirm::No => {}
            Confirm::Nobody => no_responders(route, &self.account, reply, subject),
            Confirm::Now => {
                let empty = MessageRef { subject: reply, ..MessageRef::default() };
                route.send(&self.account, reply, empty);
            }
            Confirm::AfterProgress => confirmations.push(Bytes::copy_from_slice(reply)),
        }
        if let Some(next) = &outcome.next {
            self.request(dispatch, route, next, reply, now);
        }
        outcome.advisories
    }

    fn deliver(&self, route: &mut RouteBatch, stream: &str, delivery: &Delivery, ack_subject: &mut Vec<u8>) {
        let record = &delivery.record;
        ack_subject.clear();
        AckReply {
            stream,
            consumer: self.name.as_str(),
            attempt: delivery.attempt,
            stream_seq: record.seq,
            consumer_seq: delivery.consumer_seq,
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
        // Nobody there: the rules have asked about interest before, and redeliver what got lost in between.
        let _ = route.send(&self.account, &delivery.to, message);
    }

    fn notify(&self, route: &mut RouteBatch, notice: &Notice) {
        let message = MessageRef {
            subject: &notice.to,
            reply: notice.reply.as_deref().unwrap_or_default(),
            header: &notice.header,
            payload: &[],
        };
        let _ = route.send(&self.account, &notice.to, message);
    }

    fn advise(&self, jetstream: &JetStream, route: &mut RouteBatch, stream: &str, advice: &Advisory) {
        advisory::consumer(jetstream, route, &self.account, stream, &self.name, advice);
    }
}

enum Turn {
    /// The budget ran out before the work did.
    More,
    /// This has to be read first, which takes longer than a turn. `None` while it is.
    Unread(Option<Survey>),
    /// Nobody uses the consumer.
    Inactive,
    /// Nothing to do before this time.
    Sleep(Option<Timestamp>),
    /// The same, or before the log has caught up with what consumers did.
    HeldBack(Option<Timestamp>),
}

async fn sleep(wait: Option<Duration>) {
    match wait {
        Some(wait) => tokio::time::sleep(wait).await,
        None => std::future::pending().await,
    }
}
