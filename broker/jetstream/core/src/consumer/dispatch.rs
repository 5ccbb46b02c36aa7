//! The leader's half of a consumer: decides what to deliver next, or when to poll again.
//!
//! Hot path: `poll` for a message in the read-ahead buffer costs a few comparisons, one insertion into the
//! unacked map and no allocation.
//!
//! All decisions depend only on the inputs; time is passed as an argument.

mod acks;
mod activity;
mod backpressure;
mod committed;
mod deliver;
mod estimate;
mod flow;
mod loss;
mod policy;
mod pulls;
mod removed;
mod report;
pub(super) mod sorting;
mod step;
mod workers;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerInfo, Extensions, ReplayPolicy};
use levee_protocol::command::ConsumerProgress;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::subject::Filters;
use levee_protocol::time::{Nanos, Timestamp};

use self::acks::{Samples, is_last};
use self::backpressure::CAPACITY_POLL_INTERVAL;
pub use self::committed::DeadLetterResult;
use self::committed::{HeldDelivery, queue_after_held};
use self::deliver::{Next, Replay};
use self::policy::Policy;
use self::removed::Unchecked;
use self::sorting::Sorter;
pub use self::step::{AckOutcome, Advisory, Confirm, Delivery, Step, UnpinReason};
pub use self::workers::WorkerState;
use self::workers::Workers;
use crate::consumer::backlog::{Backlog, ReadContext};
use crate::consumer::backoff::{Deadlines, wait_after};
use crate::consumer::dead_letter::DeadLetterSchedule;
use crate::consumer::ledger::Ledger;
use crate::consumer::notice::Notice;
use crate::consumer::pending_scan::PendingScan;
use crate::consumer::priority::Priority;
use crate::consumer::progress_batch::ProgressBatch;
use crate::consumer::push::Push;
use crate::consumer::recent_deliveries::RecentDeliveries;
use crate::consumer::settle::{AckState, Run};
use crate::consumer::slots::Slots;
use crate::consumer::tracking::Reports;
use crate::consumer::waiting::{Waiter, Waiting};
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// How long after a takeover acks for the previous leader's deliveries are accepted.
const INHERITED_ACK_WINDOW: Nanos = Nanos::from_secs(60);
/// How long stray acks may arrive from before a reset, or for an earlier consumer of the same name. They are
/// indistinguishable from acks for the previous leader's deliveries.
const STRAY_ACK_WINDOW: Nanos = INHERITED_ACK_WINDOW;
/// A consumer younger than this is assumed to have had no previous leader.
const NEW_CONSUMER_AGE_MAX: Nanos = Nanos::from_secs(1);

/// The leader's half of one consumer.
#[derive(Debug)]
pub struct Dispatch {
    name: ConsumerName,
    stream_name: String,
    incarnation: u64,
    created: Timestamp,
    /// The configuration in effect.
    config: ConsumerConfig,
    policy: Policy,
    extensions: Extensions,
    filters: Filters,
    /// A working copy of the ledger's ack state that runs ahead of the log.
    ack_state: AckState,
    progress: ProgressBatch,
    backlog: Backlog,
    /// Messages to redeliver.
    ready: BTreeSet<Seq>,
    slots: Slots,
    workers: Workers,
    sorter: Option<Box<Sorter>>,
    unchecked: Unchecked,
    /// Deliveries that are held until they are committed.
    held: VecDeque<HeldDelivery>,
    /// Total size of `held`.
    held_bytes: u64,
    dead_letters: DeadLetterSchedule,
    deadlines: Deadlines,
    /// Pull requests that `poll` has not processed yet.
    arrived: VecDeque<Waiter>,
    waiting: Waiting,
    priority: Priority,
    push: Option<Push>,
    replay: Option<Replay>,
    samples: Samples,
    /// Empty in the stream's first epoch.
    recent: RecentDeliveries,
    outbox: VecDeque<Step>,
    reports: Reports,
    /// The last `poll` yielded in the middle of a search.
    has_yielded: bool,
    /// A client that waits for messages is under backpressure.
    has_backpressure: bool,
    /// Delivery is throttled because the log is far behind.
    is_throttled: bool,
    /// Delivery is suspended for a leadership transfer.
    is_suspended: bool,
    /// Length of the constant part of an ack subject, for computing message sizes.
    ack_subject_base: usize,
    interest_changed: bool,
    /// Until this time, an ack of an undelivered message is attributed to the previous leader's deliveries.
    /// Otherwise it is a stray, perhaps for an earlier consumer of the same name.
    inherits_until: Timestamp,
    used_at: Timestamp,
    /// Whether this dispatcher has seen a pull request, or a subscriber of the deliver subject.
    has_had_client: bool,
    inactive_at: Option<Timestamp>,
    /// The last readings of the wall clock and the monotonic clock.
    last_clock_check: Option<(Timestamp, u64)>,
    /// The end of the pause last announced by an advisory. The resume is announced too.
    announced_pause: Option<Timestamp>,
    /// The stream's last sequence when this leader took over.
    began_at: Seq,
    /// Until this time, pull requests wait although the next message is lost.
    loss_reported_until: Timestamp,
}

/// The stream changes that must wake a consumer. It discovers the others at its next poll.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[repr(u8)]
pub enum WakeOn {
    /// No changes: no client is waiting.
    None,
    /// Removals, because some messages are unacked.
    Removals,
    /// All changes: a client is waiting for messages.
    All,
}

impl Dispatch {
    /// Takes over from the ledger. Unacked messages are redelivered when their ack wait expires.
    /// [`poll`](Self::poll) sorts the open messages into their lanes incrementally.
    #[must_use]
    pub fn taking_over(ledger: &Ledger, stream: &StreamMachine, now: Timestamp) -> Self {
        let stream_name = stream.config().map(|config| config.name.clone()).unwrap_or_default();
        let mut dispatch = Self {
            name: ledger.name.clone(),
            ack_subject_base: "$JS.ACK.......".len() + stream_name.len() + ledger.name.as_str().len(),
            stream_name,
            incarnation: ledger.incarnation,
            created: ledger.created,
            config: ConsumerConfig::default(),
            policy: Policy::of(stream),
            extensions: Extensions::default(),
            filters: Filters::default(),
            ack_state: ledger.ack_state.clone(),
            progress: ProgressBatch::default(),
            backlog: Backlog::default(),
            ready: BTreeSet::new(),
            slots: Slots::default(),
            workers: Workers::default(),
            sorter: None,
            unchecked: Unchecked::default(),
            held: VecDeque::new(),
            held_bytes: 0,
            dead_letters: DeadLetterSchedule::default(),
            deadlines: Deadlines::default(),
            arrived: VecDeque::new(),
            waiting: Waiting::default(),
            priority: Priority::default(),
            push: None,
            replay: None,
            samples: Samples::default(),
            recent: RecentDeliveries::default(),
            outbox: VecDeque::new(),
            reports: Reports::default(),
            has_yielded: false,
            has_backpressure: false,
            is_throttled: false,
            is_suspended: false,
            interest_changed: true,
            inherits_until: if now.since(ledger.began) > STRAY_ACK_WINDOW {
                now.plus(INHERITED_ACK_WINDOW)
            } else {
                Timestamp::ZERO
            },
            used_at: now,
            has_had_client: false,
            inactive_at: None,
            last_clock_check: None,
            loss_reported_until: Timestamp::ZERO,
            // The previous leader has already announced an existing pause.
            began_at: stream.last_seq(),
            announced_pause: if now.since(ledger.created) > NEW_CONSUMER_AGE_MAX {
                ledger.paused_until(now)
            } else {
                None
            },
        };
        if ledger.config.replay_policy == ReplayPolicy::Original {
            dispatch.replay = Some(Replay { until: stream.last_seq(), before: None });
        }
        dispatch.configure(ledger, now);
        dispatch.drop_removed(stream);
        dispatch.free_delayed_slots(now);
        for seq in dispatch.ack_state.dead.keys() {
            dispatch.dead_letters.add(*seq, now);
        }
        dispatch
    }

    /// Records that the caller will call [`on_match`](Self::on_match) when a stored message matches the
    /// [`filters`](Self::filters). The stream must not have changed since the last `poll`.
    pub fn start_listening(&mut self) {
        self.backlog.start_listening();
    }

    /// Reports the first message that matched since `start_listening`.
    pub fn on_match(&mut self, first: Seq) {
        self.backlog.on_first_match(first);
    }

    /// Whether the consumer must be polled again when the stream [releases](crate::stream::Event::Released) messages.
    #[must_use]
    pub fn is_held_back(&self) -> bool {
        self.backlog.is_held_back()
    }

    /// Frees the read-ahead buffer before the consumer goes idle. The records are read again later.
    pub fn release_read_ahead(&mut self) {
        self.backlog.release_read_ahead();
    }

    /// The consumer's filters. An empty set matches every message.
    #[must_use]
    pub fn filters(&self) -> &Filters {
        &self.filters
    }

    /// The open messages, whose removal must be reported: those unacked or deferred.
    pub fn open(&self) -> impl Iterator<Item = Seq> {
        self.ack_state.unacked.keys().copied().chain(self.ack_state.deferred.iter())
    }

    /// The first and last open message. If there is none, the first is greater than the last.
    #[must_use]
    pub fn open_between(&self) -> (Seq, Seq) {
        let AckState { unacked, deferred: passed, .. } = &self.ack_state;
        let firsts = [unacked.keys().next().copied(), passed.first()].into_iter().flatten();
        let lasts = [unacked.keys().next_back().copied(), passed.last()].into_iter().flatten();
        (firsts.min().unwrap_or(Seq(u64::MAX)), lasts.max().unwrap_or(Seq::NONE))
    }

    /// The number of open messages.
    #[must_use]
    pub fn num_open(&self) -> usize {
        self.ack_state.unacked.len() + self.ack_state.deferred.len()
    }

    /// Reports removed messages. Call it before the next `poll` that could see the removal; a late report
    /// only costs a recount of the pending messages.
    pub fn on_removed(&mut self, first: Seq, last: Seq) {
        self.backlog.removed(Run { first, last });
    }

    /// Applies an update, pause, resume or reset of the consumer.
    pub fn on_configured(&mut self, ledger: &Ledger, now: Timestamp) {
        self.configure(ledger, now);
    }

    /// Reports a subscription change. The next `poll` rechecks inboxes and the deliver subject.
    pub fn on_interest_changed(&mut self) {
        self.interest_changed = true;
    }

    /// The deliver subject and queue group of a push consumer that has a queue group.
    #[must_use]
    pub fn deliver_group(&self) -> Option<(&str, &str)> {
        let Self { config, push, .. } = self;
        (push.is_some() && !config.deliver_group.is_empty())
            .then_some((&config.deliver_subject, &config.deliver_group))
    }

    /// Checks whether the deliver subject has a subscriber.
    pub fn bind(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        if let Some(push) = &mut self.push {
            let was_bound = push.bound;
            push.bind(interest(&push.subject), now);
            self.has_had_client |= push.bound;
            if was_bound && !push.bound {
                self.used_at = now;
            }
        }
    }

    /// Releases the pinned client, if any, and queues an advisory for this group.
    pub fn unpin(&mut self, group: &str) {
        let advisory = self.priority.unpin(group);
        self.outbox.push_back(Step::Advisory(advisory));
    }

    /// Whether `supply_pin_id` must be called before `poll`, so that a client can be pinned.
    #[must_use]
    pub fn wants_pin_id(&self) -> bool {
        self.priority.wants_id()
    }

    /// Supplies the next pin id. It must be random, so that no other leader issues the same id.
    pub fn supply_pin_id(&mut self, id: String) {
        self.priority.supply_id(id);
    }

    /// The incarnation of the consumer that this dispatcher serves.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Drops requests whose inbox has no subscriber, and checks the deliver subject for one.
    pub fn check_interest(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        self.interest_changed = true;
        self.check_interest_if_changed(interest, now);
    }

    /// The stream changes that require a `poll`.
    #[must_use]
    pub fn wake_on(&self) -> WakeOn {
        let is_waited_for = self.push.as_ref().is_some_and(|push| push.bound)
            || !self.waiting.is_empty()
            || !self.arrived.is_empty()
            || !self.held.is_empty()
            || !self.outbox.is_empty();
        if is_waited_for {
            WakeOn::All
        } else if self.num_open() > 0 {
            WakeOn::Removals
        } else {
            WakeOn::None
        }
    }

    /// The subject whose subscription changes must be reported to
    /// [`on_interest_changed`](Self::on_interest_changed). Request inboxes are checked when there is
    /// something to send to them.
    #[must_use]
    pub fn deliver_subject(&self) -> Option<&Bytes> {
        self.push.as_ref().map(|push| &push.subject)
    }

    /// Whether `poll` or `take_progress` has queued output.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.outbox.is_empty() || self.progress.events() > 0
    }

    /// The time of the next timer that requires a `poll`, if any.
    pub fn next_timer(&mut self, now: Timestamp) -> Option<Timestamp> {
        let timers = [
            self.next_deadline(),
            self.next_commit_poll(now),
            self.dead_letters.next(),
            self.waiting.wake(),
            self.priority.wake(),
            self.push.as_ref().and_then(Push::next_timer),
            self.inactive_at,
            self.announced_pause,
            self.has_backpressure.then(|| now.plus(CAPACITY_POLL_INTERVAL)),
        ];
        timers.into_iter().flatten().min()
    }

    /// Whether the dispatcher has this ledger's configuration and has not missed a reset or a returned message.
    #[must_use]
    pub fn is_current(&self, ledger: &Ledger) -> bool {
        *self.stored_config() == ledger.config
            && self.incarnation == ledger.incarnation
            && self.ack_state.last_return == ledger.ack_state.last_return
    }

    /// Returns the next step. Call it until it returns `Sleep`. `interest` reports whether a subject has a
    /// subscriber.
    pub fn poll(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        interest: &dyn Fn(&[u8]) -> bool,
        now: Timestamp,
    ) -> Result<Step, ReadFailed> {
        if let Some(step) = self.next_queued() {
            return Ok(step);
        }
        // A reader must see the gap before the first message of a new history, and the event for it may still be on its way.
        if (self.config.sourcing || self.config.ack_policy == AckPolicy::FlowControl)
            && let Some(ledger) = stream.consumer(&self.name).filter(|it| it.incarnation != self.incarnation)
        {
            self.configure(ledger, now);
        }
        self.follow_defaults(stream, now);
        self.sync(stream, view, now)?;
        self.expire_acks(now);
        self.check_interest_if_changed(interest, now);
        self.admit(interest, now);
        self.run_timers(interest, now);
        if let Some(step) = self.next_queued() {
            return Ok(step);
        }
        self.has_yielded = false;
        let resume_at = loop {
            match self.next_delivery(stream, view, interest, now) {
                Ok(Next::Deliver(delivery)) => return Ok(Step::Deliver(delivery)),
                Ok(Next::Held) => {}
                Ok(Next::Nothing { retry_at: look_again }) => break look_again,
                Err(_) if self.backlog.was_interrupted() => {
                    self.has_yielded = true;
                    break Some(now);
                }
                Err(error) => return self.report_loss(&error, now).ok_or(error),
            }
        };
        if !self.has_yielded && !self.is_suspended {
            let Self { waiting, held, outbox, .. } = self;
            waiting.drain_slices(|notice| outbox.extend(queue_after_held(held, notice).map(Step::Notify)));
        }
        if let Some(step) = self.next_queued() {
            return Ok(step);
        }
        self.note_remaining(stream);
        if self.drop_removed_deferred(stream, now) {
            self.has_yielded = true;
            return Ok(Step::Sleep(Some(now)));
        }
        Ok(Step::Sleep([resume_at, self.next_timer(now)].into_iter().flatten().min()))
    }

    /// Whether the last `Sleep` was only a yield: the scan budget ran out, and there may be more to deliver.
    /// Poll again after other tasks have had access to the stream.
    #[must_use]
    pub fn has_yielded(&self) -> bool {
        self.has_yielded
    }

    /// Takes the progress since the last call, for the caller to propose; `None` if there is none.
    pub fn take_progress(&mut self) -> Option<ConsumerProgress> {
        self.progress.take(&self.name, self.incarnation)
    }

    /// Returns a scan if counting the pending messages exceeds the scan budget. Call it right before
    /// [`poll`](Self::poll) and [`info`](Self::info), which would read everything at once. Pass the completed
    /// scan to [`set_pending_scan`](Self::set_pending_scan).
    pub fn required_scan(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<Option<PendingScan>, ReadFailed> {
        if self.filters.is_empty() {
            return Ok(None);
        }
        let portion = view.budgeted(0);
        let synced = self.sync(stream, &portion, now);
        if portion.resume_at().is_some() {
            return Ok(Some(self.backlog.required_scan(&self.filters, stream)));
        }
        synced.map(|()| None)
    }

    /// Accepts a completed scan.
    pub fn set_pending_scan(&mut self, survey: PendingScan) {
        self.backlog.set_pending_scan(survey);
    }

    /// Takes back a completed scan after a failed read, for the next attempt.
    pub fn take_pending_scan(&mut self) -> Option<PendingScan> {
        self.backlog.take_pending_scan()
    }

    /// The current number of matching messages that are not delivered yet.
    pub fn num_pending(&mut self, stream: &StreamMachine, view: &dyn MessageView) -> Result<u64, ReadFailed> {
        let reading = ReadContext { stream, view, filters: &self.filters };
        self.backlog.sync(reading, &self.ack_state)?;
        Ok(self.count_undelivered(stream))
    }

    /// The number of waiting pull requests.
    #[must_use]
    pub fn num_waiting(&self) -> u64 {
        (self.waiting.len() + self.arrived.len()) as u64
    }

    /// The number of messages that are delivered and not settled.
    #[must_use]
    pub fn num_ack_pending(&self) -> u64 {
        self.ack_state.num_unacked()
    }

    /// The consumer's current info. The caller adds the stream's leader and the display-only metadata.
    pub fn info(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<ConsumerInfo, ReadFailed> {
        self.sync(stream, view, now)?;
        self.note_remaining(stream);
        Ok(self.info_with(self.backlog.undelivered(), stream, now))
    }

    /// Like [`info`](Self::info), but with an upper bound for `num_pending` if the count exceeds the scan budget. The bound
    /// is 0 only if nothing is pending, which watchers rely on.
    pub fn info_at_once(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<ConsumerInfo, ReadFailed> {
        if self.required_scan(stream, view, now)?.is_none() {
            return self.info(stream, view, now);
        }
        let undelivered =
            stream.count_matching_max(&self.filters, self.ack_state.delivered.stream.next(), view)?;
        Ok(self.info_with(undelivered, stream, now))
    }

    /// `ahead` counts the pending messages after the delivered position.
    fn info_with(&self, ahead: u64, stream: &StreamMachine, now: Timestamp) -> ConsumerInfo {
        let (paused_until, num_deferred) = (self.paused_until(now), self.count_deferred(stream));
        ConsumerInfo {
            stream_name: self.stream_name.clone(),
            name: self.name.to_string(),
            created: self.created,
            config: Some(self.stored_config().clone()),
            num_waiting: self.num_waiting(),
            num_pending: ahead + num_deferred,
            num_deferred,
            push_bound: self.push.as_ref().is_some_and(|push| push.bound),
            paused: paused_until.is_some(),
            pause_remaining: paused_until.map_or(Nanos::ZERO, |until| until.since(now)),
            ts: now,
            priority_groups: self.priority.state(),
            ..self.ack_state.info()
        }
    }

    /// Messages that were settled before this leader delivered them.
    #[cfg(test)]
    pub(crate) fn settled_early(&self) -> Vec<Seq> {
        self.ack_state.settled_early.iter().copied().collect()
    }

    /// The messages that reached `max_deliver` and that this leader still tracks.
    #[cfg(test)]
    pub(crate) fn exhausted(&self) -> Vec<Seq> {
        self.ack_state.exhausted.keys().copied().collect()
    }

    /// Discards the delivery state after a reset. Pull requests keep waiting.
    fn restart(&mut self, ledger: &Ledger) {
        self.incarnation = ledger.incarnation;
        self.ack_state = ledger.ack_state.clone();
        self.progress = ProgressBatch::default();
        self.backlog.reset();
        self.ready.clear();
        self.slots.clear();
        self.workers.release_all();
        self.drop_all_held();
        self.dead_letters = DeadLetterSchedule::default();
        self.sorter = None;
        self.deadlines.clear();
        if let Some(push) = &mut self.push {
            push.reset_flow();
        }
        // Acks from before the reset refer to deliveries that no longer count.
        self.inherits_until = Timestamp::ZERO;
    }

    fn configure(&mut self, ledger: &Ledger, now: Timestamp) {
        if self.incarnation != ledger.incarnation {
            self.restart(ledger);
            self.push.iter_mut().for_each(|push| push.announces_leader = false);
        }
        self.take_returned(ledger);
        let released = self.priority.configure(&ledger.config);
        self.outbox.extend(released.map(Step::Advisory));
        let filters_changed = self.filters != ledger.filters;
        let old = std::mem::replace(&mut self.config, self.policy.resolve(&ledger.config));
        self.announce_pause(now);
        let config = &self.config;
        // The configuration was validated when the consumer was created.
        self.extensions = config.extensions().unwrap_or_default();
        self.workers.configure(config.disconnect_grace());
        self.slots.extra = config.extra_slots();
        self.filters = ledger.filters.clone();
        if filters_changed {
            let known = ledger.ack_state.delivered.stream;
            self.ack_state.advance(known);
            if self.ack_state.delivered.stream > known {
                self.progress.through(self.ack_state.delivered.stream);
            }
            self.backlog.reset();
        }
        self.configure_lanes(filters_changed);
        if !self.delays_free_slots() {
            self.ready.append(&mut self.slots.clear());
        }
        let config = &self.config;
        if config.is_push() && old.is_push() && old.deliver_subject != config.deliver_subject {
            // Redeliver, because no client reads the old subject any more. Messages on their last attempt
            // keep waiting for an ack: a client may be processing them.
            let unacked =
                self.ack_state.unacked.iter().filter(|(_, unacked)| !is_last(config, unacked.attempt));
            let open = unacked.map(|(seq, _)| *seq).filter(|seq| !self.ack_state.dead.contains_key(seq));
            self.ready.extend(open);
            for HeldDelivery { delivery, .. } in &mut self.held {
                // A held delivery was never sent, so it needs no redelivery.
                self.ready.remove(&delivery.record.seq);
                delivery.to = Bytes::copy_from_slice(config.deliver_subject.as_bytes());
            }
        }
        if !config.is_push() {
            self.push = None;
        } else if self.push.is_none()
            || old.deliver_subject != config.deliver_subject
            || old.deliver_group != config.deliver_group
            || old.rate_limit_bps != config.rate_limit_bps
            || old.span().is_some() != config.span().is_some()
        {
            let reply_prefix = format!("$JS.FC.{}.{}.", self.stream_name, self.name);
            self.push = Some(Push::new(config, &reply_prefix, now));
            self.interest_changed = true;
        }
        if old.sample_freq != config.sample_freq {
            self.samples = Samples::parse(&config.sample_freq);
        }
        if old.inactive_threshold != config.inactive_threshold {
            let threshold = config.inactive_threshold;
            self.used_at = now;
            self.inactive_at = (threshold > Nanos::ZERO).then(|| now.plus(threshold));
        }
        if old.ack_wait != config.ack_wait || old.backoff != config.backoff {
            self.deadlines.clear();
            for (seq, unacked) in &self.ack_state.unacked {
                self.deadlines.add(unacked.at.plus(wait_after(&self.config, unacked.attempt)), *seq);
            }
        }
        if old.max_deliver != self.config.max_deliver {
            self.enforce_max_deliver(now);
        }
    }

    /// Queues an advisory when a pause starts, changes or ends.
    fn announce_pause(&mut self, now: Timestamp) {
        let paused = self.paused_until(now);
        if paused == self.announced_pause {
            return;
        }
        let before = std::mem::replace(&mut self.announced_pause, paused);
        let ended = before.filter(|until| *until <= now).unwrap_or(Timestamp::ZERO);
        let advisory = Advisory::Paused { paused: paused.is_some(), until: paused.unwrap_or(ended) };
        self.outbox.push_back(Step::Advisory(advisory));
    }

    fn paused_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.config.pause_until.filter(|until| *until > now)
    }

    /// Synchronizes the backlog and the ack state with the stream.
    fn sync(
        &mut self,
        stream: &StreamMachine,
        view: &dyn MessageView,
        now: Timestamp,
    ) -> Result<(), ReadFailed> {
        let gone = self.backlog.gone(stream);
        let reading = ReadContext { stream, view, filters: &self.filters };
        self.backlog.sync(reading, &self.ack_state)?;
        if !self.ack_state.exhausted.is_empty() {
            let retention = stream.config().map(|config| config.retention).unwrap_or_default();
            self.ack_state.evict_exhausted(stream.first_seq(), retention);
        }
        for run in &gone {
            self.drop_unacked(*run, stream, now);
            self.note_removed(*run);
        }
        if !gone.is_empty() {
            self.drop_removed_deferred(stream, now);
        }
        Ok(())
    }

    /// Only filtered consumers need this: without filters, a recount reads nothing.
    fn note_remaining(&mut self, stream: &StreamMachine) {
        if !self.filters.is_empty() {
            self.backlog.note_remaining(stream, self.ack_state.delivered.stream);
        }
    }

    /// The number of matching messages that are not delivered yet, including deferred ones.
    fn undelivered(&self) -> u64 {
        self.backlog.undelivered() + self.ack_state.deferred.len() as u64
    }

    /// Like `undelivered`, but exact even while deferred messages are being dropped.
    fn count_undelivered(&self, stream: &StreamMachine) -> u64 {
        self.backlog.undelivered() + self.count_deferred(stream)
    }

    /// Queues a status. One that ends a request is sent after that request's held deliveries.
    fn notify(&mut self, notice: Notice) {
        self.outbox.extend(queue_after_held(&mut self.held, notice).map(Step::Notify));
    }

    fn check_interest_if_changed(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        if !std::mem::take(&mut self.interest_changed) {
            return;
        }
        self.bind(interest, now);
        self.check_requests(interest, now);
    }

    /// Sends heartbeats, and ends requests that have expired or lost their subscriber.
    fn check_requests(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        let Self { waiting, ack_state: marks, held, outbox, used_at, .. } = self;
        waiting.due(marks.delivered, Some(interest), now, |notice| {
            if notice.has_status() {
                // The client has used the consumer until now, and may pull again.
                *used_at = now;
            }
            outbox.extend(queue_after_held(held, notice).map(Step::Notify));
        });
    }

    fn run_timers(&mut self, interest: &dyn Fn(&[u8]) -> bool, now: Timestamp) {
        let last = self.ack_state.delivered;
        if self.waiting.wake().is_some_and(|at| at <= now) {
            self.check_requests(interest, now);
        }
        self.outbox.extend(self.priority.expire(now).map(Step::Advisory));
        if self.announced_pause.is_some_and(|until| until <= now) {
            self.announce_pause(now);
        }
        // A reader is not behind while it waits for the end of a transaction.
        let pending = (!self.backlog.is_held_back()).then(|| self.undelivered());
        if let Some(notice) = self.push.as_mut().and_then(|push| push.due(last, pending, now)) {
            self.bind(interest, now);
            if self.push.as_ref().is_some_and(|push| push.bound) {
                self.outbox.push_back(Step::Notify(notice));
                self.request_flow_when_idle();
            }
        }
        if self.inactive_at.is_some_and(|at| at <= now) {
            self.check_activity(interest, now);
        }
    }
}
