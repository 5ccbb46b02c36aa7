//! One attempt to deliver an event, and what follows from it: a reply to the bus, a retry, a pause or a dead letter.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::StatusCode;
use levee_events::Event;
use levee_events::budget::Exhausted;
use levee_events::codec::stored::{ANNOTATIONS, HOPS};
use levee_events::delivery::{Next, Policy};
use levee_events::dispatch::{Cause, Refusal, Response, Turn};
use levee_events::sink::Sink;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;
use levee_runtime::clock;

use super::derivation::{self, Derivation};
use super::journal::{Journal, Mark};
use super::record::Record;
use super::status::Progress;
use super::webhook::Webhook;
use super::{REDRIVEN_TO, Route, consumer, returns, selection};
use crate::gateway::Gateway;
use crate::ingest::seal::Sealer;
use crate::ingest::store::{self, Carried, Stored};
use crate::ingest::{admit, standby_capturing};
use crate::problem::Problem;
use crate::trace::Ending;
use crate::{catalog, programs, shares};

/// How often an event and its causes may be published by triggers. It ends loops.
const HOPS_MAX: u32 = 16;
/// The least delay before a dead letter is tried again.
const DEAD_LETTER_RETRY_MIN: Duration = Duration::from_secs(1);
/// How long an attempt waits for a stream that is fenced or a standby. The streams of a switchover change their roles one
/// after the other, and that is no failure to report.
const SWITCHOVER_WAIT: Duration = Duration::from_secs(10);
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A last attempt that takes this long is recorded. Recording each before it starts would cost a trigger without retries a log
/// entry for every few events, and make dead letters of those that were recorded and never sent.
const RECORDED_AFTER: Duration = Duration::from_millis(100);
/// How much of a response or a reason goes into a dead letter.
const ERROR_DATA_BYTES_MAX: usize = 768;

/// An event that matched.
pub(super) struct Delivery {
    pub(super) seq: u64,
    /// Counted from 1.
    pub(super) attempt: u64,
    /// How the attempt before failed, if this dispatcher made it.
    pub(super) last_failure: Option<Arc<Failure>>,
    pub(super) time: Timestamp,
    pub(super) subject: String,
    pub(super) header: Bytes,
    pub(super) event: Event,
    /// The filter is too costly for the dispatcher, so it is not known yet whether the event matches.
    pub(super) needs_filter: bool,
}

/// What the consumer is told.
pub(super) enum Verdict {
    /// The sink or the dead-letter sink has the event.
    Done,
    /// The attempt counts, and the event comes again after this delay.
    Failed(Duration, Arc<Failure>),
    /// The event comes again after this delay, and has used up no attempt.
    Retry(Duration),
    /// The dispatcher keeps the event until the sink takes requests again. It has used up no attempt.
    Postponed(Box<Delivery>),
    /// The attempt has failed, and the dispatcher's queue decides how the event is retried.
    Refused(Box<Delivery>, Arc<Failure>),
    /// The consumer is paused, and keeps the event.
    Paused,
}

/// What has become of an event that was not refused.
pub(super) enum Outcome {
    Delivered,
    /// A webhook has responded with 2xx.
    Accepted {
        status: u16,
        /// The start of the response.
        body: Bytes,
        /// The error says why it is invalid.
        reply: Option<Result<Event, String>>,
    },
    /// The bus or stream had it already.
    Duplicate,
    /// A transform dropped it: the trigger's, or that of the bus that it was for.
    Dropped,
    /// The sink asked for a pause before the event was sent.
    Postponed,
}

impl Outcome {
    fn of(stored: Option<&Stored>) -> Self {
        match stored {
            Some(Stored { dropped: true, .. }) => Self::Dropped,
            Some(Stored { duplicate: true, .. }) => Self::Duplicate,
            _ => Self::Delivered,
        }
    }
}

/// A sink's refusal, or the failure to reach it.
pub(super) struct Failure {
    /// `None` without a response.
    pub(super) status: Option<u16>,
    pub(super) cause: Cause,
    pub(super) retry_after: Option<Duration>,
    pub(super) reason: String,
    /// The start of the response.
    pub(super) body: Bytes,
    /// It uses up no attempt, because the sink is a stream that accepts writes in another site, or its address is forbidden.
    pub(super) is_free: bool,
}

impl Failure {
    pub(super) fn without_response(reason: String) -> Self {
        let cause = Cause::Unavailable;
        Self { status: None, cause, retry_after: None, reason, body: Bytes::new(), is_free: false }
    }

    pub(super) fn refusal(&self, policy: &Policy) -> Refusal {
        Refusal {
            cause: self.cause,
            status: self.status,
            retry_after: policy.pause(self.status, self.retry_after),
        }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self {
            is_free: problem.is_elsewhere(),
            status: Some(problem.status),
            // A 503 of the gateway's own is not about the pace.
            cause: if problem.is_elsewhere() || problem.is(StatusCode::SERVICE_UNAVAILABLE) {
                Cause::Unavailable
            } else {
                Cause::of_status(problem.status)
            },
            retry_after: problem.retry_after,
            reason: problem.detail,
            body: Bytes::new(),
        }
    }
}

fn unprocessable(reason: impl std::fmt::Display) -> Failure {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, reason).into()
}

/// What the steps of an attempt share.
struct Attempt<'a> {
    gateway: &'a Arc<Gateway>,
    route: &'a Arc<Route>,
    progress: &'a Progress,
    journal: &'a Journal,
    delivery: &'a Delivery,
    carried: Carried,
    /// Whether a request to the sink has begun.
    is_sent: AtomicBool,
}

impl Delivery {
    /// Applies the filter if that is still to do, and removes the attributes that the event had as a dead letter.
    async fn select(
        &mut self,
        gateway: &Gateway,
        route: &Arc<Route>,
        progress: &Progress,
    ) -> Result<bool, Exhausted> {
        let mut is_match = if self.needs_filter {
            selection::matches(gateway, route, &self.event, &self.subject).await
        } else {
            Ok(true)
        };
        if HeaderBlock(&self.header).get(REDRIVEN_TO).is_some() {
            ANNOTATIONS.into_iter().filter(|name| *name != HOPS).for_each(|name| self.event.remove(name));
            // The filter may have matched with attributes of these names, or without them.
            if is_match == Ok(false) {
                is_match = selection::matches(gateway, route, &self.event, &self.subject).await;
                progress.metrics.dropped.increment(u64::from(is_match == Ok(false)));
            }
        }
        self.needs_filter = is_match.is_err();
        is_match
    }

    /// Makes the event a dead letter without an attempt, because a limit of its stream removes it. It goes to the bus's
    /// dead-letter stream unless `sink` takes it. The error is when it should come again.
    pub(super) async fn save(
        mut self,
        sink: Option<&Sink>,
        gateway: &Arc<Gateway>,
        route: &Arc<Route>,
        progress: &Progress,
        journal: &Journal,
    ) -> Result<(), Duration> {
        if self.select(gateway, route, progress).await == Ok(false) {
            return Ok(());
        }
        let reason = "the event was not delivered in time for a limit of its stream";
        let failure = Failure::without_response(reason.to_owned());
        let attempt = Attempt::new(gateway, route, progress, journal, &self);
        let record = Record::begin(gateway, route);
        if sink.is_none() || attempt.dead_letter_to(sink, &failure).await.is_err() {
            attempt.dead_letter_to(None, &failure).await.map_err(|second| attempt.keep(&failure, &second))?;
        }
        record.add(&self, record.end(Err(&failure)), Ending::Dead);
        Ok(())
    }

    /// Also returns what the attempt has shown about the sink.
    pub(super) async fn attempt(
        mut self,
        turn: &Turn,
        gateway: &Arc<Gateway>,
        route: &Arc<Route>,
        progress: &Progress,
        journal: &Journal,
    ) -> (Verdict, Response) {
        let is_match = self.select(gateway, route, progress).await;
        if is_match == Ok(false) {
            return (Verdict::Done, Response::None);
        }
        let attempt = Attempt::new(gateway, route, progress, journal, &self);
        let record = Record::begin(gateway, route);
        let dead_letter_failure = match attempt.spent() {
            Some(spent) => match Box::pin(attempt.dead_letter(&spent)).await {
                Ok(()) => {
                    record.add(&self, record.end(Err(&*spent)), Ending::Dead);
                    return (Verdict::Done, Response::None);
                }
                // The event may be what stopped the server, so it is not tried again.
                Err(second) if self.last_failure.is_none() => {
                    return (Verdict::Retry(attempt.keep(&spent, &second)), Response::None);
                }
                Err(second) => Some(second),
            },
            None => None,
        };
        let pauses = journal.sink.requests();
        let outcome = match is_match {
            Ok(_) => attempt.deliver_recorded().await,
            Err(exhausted) => Err(unprocessable(format_args!("trigger {}: {exhausted}", route.name()))),
        };
        let ended = record.end(outcome.as_ref());
        let is_dropped = matches!(outcome, Ok(Outcome::Dropped));
        let counter = match outcome {
            Ok(Outcome::Delivered | Outcome::Accepted { .. }) => &progress.metrics.delivered,
            Ok(Outcome::Duplicate) => &progress.metrics.duplicate,
            Ok(Outcome::Dropped) => &progress.metrics.dropped,
            Ok(Outcome::Postponed) => return (Verdict::Postponed(Box::new(self)), Response::None),
            Err(mut failure) => {
                let policy = &route.trigger.value.policy;
                let (refusal, counts) = (failure.refusal(policy), attempt.counts(&failure, pauses));
                let is_gone = policy.next(self.attempt, failure.status, None) == Next::Pause;
                if counts && (is_gone || turn.is_final(policy, self.attempt, refusal)) {
                    let verdict = attempt.give_up(failure, is_gone, dead_letter_failure).await;
                    let is_dead = matches!(verdict, Verdict::Done);
                    record.add(&self, ended, if is_dead { Ending::Dead } else { Ending::Failed });
                    return (verdict, Response::Refused(refusal));
                }
                progress.metrics.retried.increment(1);
                record.add(&self, ended, Ending::Failed);
                // Thousands of events may wait for a retry, and only the last response goes into a dead letter.
                failure.body = Bytes::new();
                let verdict = if counts {
                    Verdict::Refused(Box::new(self), Arc::new(failure))
                } else {
                    Verdict::Postponed(Box::new(self))
                };
                return (verdict, Response::Refused(refusal));
            }
        };
        counter.increment(1);
        record.add(&self, ended, if is_dropped { Ending::Dropped } else { Ending::Delivered });
        // An event that a transform drops says nothing about the sink.
        if is_dropped {
            return (Verdict::Done, Response::None);
        }
        progress.end_failures();
        (Verdict::Done, Response::Accepted)
    }
}

impl<'a> Attempt<'a> {
    fn new(
        gateway: &'a Arc<Gateway>,
        route: &'a Arc<Route>,
        progress: &'a Progress,
        journal: &'a Journal,
        delivery: &'a Delivery,
    ) -> Self {
        let carried = Carried::of_message(&delivery.header, &delivery.event);
        Self { gateway, route, progress, journal, delivery, carried, is_sent: AtomicBool::new(false) }
    }

    /// Why the event has used up its attempts, if that is certain. A trigger that holds events needs a new refusal in any case.
    fn spent(&self) -> Option<Arc<Failure>> {
        let Delivery { seq, attempt, last_failure, .. } = self.delivery;
        if self.route.holds || *attempt <= u64::from(self.route.trigger.value.policy.retry) + 1 {
            return None;
        }
        last_failure.clone().or_else(|| {
            let reason = "the last attempt did not end: its server stopped, or gave up the stream";
            (self.journal.mark_of(*seq) == Some(Mark::Begun))
                .then(|| Arc::new(Failure::without_response(reason.to_owned())))
        })
    }

    /// Delivers. An attempt without retries left is recorded, so that it counts even if it never ends.
    async fn deliver_recorded(&self) -> Result<Outcome, Failure> {
        let (Delivery { seq, attempt, last_failure, .. }, trigger) =
            (self.delivery, &self.route.trigger.value);
        let (mut work, last) = (std::pin::pin!(self.deliver()), u64::from(trigger.policy.retry) + 1);
        if self.route.holds || *attempt < last {
            return work.await;
        }
        if *attempt > last && last_failure.is_none() {
            // Nothing says whether the event was tried. It may stop the server sooner than an attempt is recorded.
            let mark = self.journal.mark_of(*seq).map_or(Mark::Announced, |_| Mark::Begun);
            self.journal.set_mark(*seq, Some(mark));
            self.journal.flush().await;
        }
        loop {
            if let Ok(outcome) = tokio::time::timeout(RECORDED_AFTER, &mut work).await {
                return outcome;
            }
            // Otherwise it waits for a connection, or for a stream as in a switchover, and repeating that is harmless.
            let is_sent = self.is_sent.load(Ordering::Relaxed);
            self.journal.set_mark(*seq, is_sent.then_some(Mark::Begun));
            if is_sent {
                return work.await;
            }
        }
    }

    /// Reports a failure, and pauses the sink if it asks for that. Returns whether the event may have used up an attempt.
    /// `pauses` is how often the sink had asked when the attempt began.
    fn counts(&self, failure: &Failure, pauses: u64) -> bool {
        let (trigger, attempt) = (&self.route.trigger.value, self.delivery.attempt);
        let is_webhook = matches!(trigger.sink, Sink::Url(_));
        // A sink that asks for a slower pace works.
        if failure.status != Some(429) {
            self.progress.count_failed_attempt();
        }
        // Every 503 of the gateway has a `Retry-After`, even if only this event is affected.
        let pause = trigger.policy.pause(failure.status, failure.retry_after);
        let Some(wait) = pause.filter(|_| is_webhook || failure.status == Some(429)) else {
            self.report(format!("attempt {attempt} failed: {}", failure.reason));
            return !failure.is_free;
        };
        // The other requests that were in flight fail for the same reason. A bus's rate limit says nothing about any event.
        let counts = is_webhook && self.journal.sink.requests() == pauses;
        self.journal.pause_sink(self.gateway.sessions.now(), wait);
        self.report(format!("attempt {attempt} failed: {}; the sink is paused for {wait:?}", failure.reason));
        counts
    }

    /// Makes the event a dead letter, or pauses the trigger if its sink is gone. `dead_letter_failure` is why the event did not become
    /// a dead letter before this attempt.
    async fn give_up(
        &self,
        failure: Failure,
        is_gone: bool,
        dead_letter_failure: Option<Failure>,
    ) -> Verdict {
        let route = self.route;
        let outcome = if is_gone {
            let client = route.settings.access.own_client(&route.account);
            let paused = consumer::pause(&client, &route.bus.value.rules.stream, &route.consumer).await;
            paused.map(|()| Verdict::Paused).map_err(Failure::from)
        } else if let Some(second) = dead_letter_failure {
            Err(second)
        } else {
            Box::pin(self.dead_letter(&failure)).await.map(|()| Verdict::Done)
        };
        outcome.unwrap_or_else(|second| Verdict::Failed(self.keep(&failure, &second), Arc::new(failure)))
    }

    /// The event is never dropped: it stays in the consumer. Returns when it should come again.
    fn keep(&self, failure: &Failure, second: &Failure) -> Duration {
        self.report(format!(
            "{}, and then the dead letter or the pause failed: {}",
            failure.reason, second.reason
        ));
        let backoff = self.route.trigger.value.policy.backoff(self.delivery.attempt);
        backoff.max(DEAD_LETTER_RETRY_MIN)
    }

    fn report(&self, error: String) {
        self.progress.fail(self.gateway.sessions.now(), Some(self.delivery.seq), error);
    }

    async fn deliver(&self) -> Result<Outcome, Failure> {
        if let Some(reply) = self.journal.replies.get(self.delivery.seq) {
            return self.publish_reply(reply).await.map(|()| Outcome::Delivered);
        }
        let (trigger, original) = (&self.route.trigger, &self.delivery.event);
        let mut transformed = None;
        if let Some(transform) = &trigger.program {
            let failed = |failure: programs::Failure| {
                failure.of_event(format_args!("the transform of the trigger {}", self.route.name()))
            };
            let size = |output: &Option<Event>| output.as_ref().map_or(0, shares::counted_bytes);
            let output =
                self.route.transformed.fit(|| transform.apply(original), size).await.map_err(failed)?;
            let (Some(event), permit) = output else { return Ok(Outcome::Dropped) };
            transformed = Some((event, permit));
        }
        let event = transformed.as_ref().map_or(original, |(event, _)| event);
        if self.journal.sink.remaining(self.gateway).is_some() {
            return Ok(Outcome::Postponed);
        }
        let is_changed = transformed.is_some() && !derivation::is_same(event, original);
        let how = if is_changed { Derivation::Transformed } else { Derivation::Unchanged };
        match self.send(&trigger.value.sink, self.route.webhook.as_ref(), event, how).await? {
            Outcome::Accepted { status, body, reply: Some(reply) } => {
                let reply =
                    reply.map_err(|why| unprocessable(format_args!("the reply is invalid: {why}")))?;
                self.publish_reply(reply).await?;
                Ok(Outcome::Accepted { status, body, reply: None })
            }
            outcome => Ok(outcome),
        }
    }

    /// The sink has done its work, so a reply that the bus refuses is kept for the next attempt.
    async fn publish_reply(&self, reply: Event) -> Result<(), Failure> {
        // The bus counts a reply that is a duplicate, or that its transform drops.
        let published =
            Box::pin(self.to_bus(&self.route.bus.value.name, reply.clone(), Derivation::Reply)).await;
        published.map(drop).map_err(|failure| {
            self.journal.replies.insert(self.delivery.seq, reply);
            Failure { reason: format!("the reply was not stored: {}", failure.reason), ..failure }
        })
    }

    async fn send(
        &self,
        sink: &Sink,
        webhook: Option<&Webhook>,
        event: &Event,
        how: Derivation,
    ) -> Result<Outcome, Failure> {
        match (sink, webhook) {
            (Sink::Bus(bus), _) => Box::pin(self.to_bus(bus, event.clone(), how)).await,
            (Sink::Subject(subject), _) => Box::pin(self.to_subject(subject, event.clone(), how)).await,
            (Sink::Url(_), Some(webhook)) => {
                let is_signed = !self.route.trigger.value.keys.is_empty();
                let carried =
                    self.carried.with_id(is_signed.then(|| how.webhook_id(self.route, self.delivery)));
                webhook
                    .send(
                        event,
                        &self.route.trigger.value,
                        &carried,
                        || self.may_send(how),
                        |error| self.report(error),
                    )
                    .await
            }
            (Sink::Url(_), None) => Err(Failure::without_response(format!("{sink} has no client"))),
        }
    }

    /// Called when a request has a connection, for which it may have waited.
    fn may_send(&self, how: Derivation) -> bool {
        if how == Derivation::DeadLetter {
            return self.journal.dead_letter_sink.remaining(self.gateway).is_none();
        }
        let may_send = self.journal.sink.remaining(self.gateway).is_none();
        self.is_sent.store(may_send, Ordering::Relaxed);
        may_send
    }

    /// Counts a hop on an event that this delivery causes.
    fn hop(&self, event: &mut Event, hops_max: u32) -> Result<(), Failure> {
        let hops = self
            .delivery
            .event
            .get(HOPS)
            .and_then(|hops| hops.parse::<u32>().ok())
            .unwrap_or(0)
            .saturating_add(1);
        if hops > hops_max {
            return Err(unprocessable(format_args!(
                "the event has passed {HOPS_MAX} triggers, which looks like a loop"
            )));
        }
        event.annotate(HOPS, &hops.to_string());
        Ok(())
    }

    async fn to_bus(&self, bus: &str, mut event: Event, how: Derivation) -> Result<Outcome, Failure> {
        let mark = returns::require_mark(self.gateway, self.route, self.delivery.seq)?;
        let Some(id) = how.id_on_bus(self.route, self.delivery, bus, &event, mark) else {
            self.route.bus.value.metrics.duplicate.increment(1);
            return Ok(Outcome::Duplicate);
        };
        let carried = self.carried.with_id(Some(id));
        self.hop(&mut event, hops_max(how))?;
        let client =
            self.route.settings.access.on_behalf_of(&self.route.account, &self.route.trigger).await?;
        let publish = || async {
            let bus = catalog::bus(self.gateway, &self.route.account, bus).await?;
            admit::publish(self.gateway, &client, &bus, vec![event.clone()], &carried, false).await
        };
        Ok(Outcome::of(across_switchover(publish).await?.first()))
    }

    /// A stream that captures the subject has to store the event. Otherwise a subscriber has to exist.
    async fn to_subject(&self, subject: &str, mut event: Event, how: Derivation) -> Result<Outcome, Failure> {
        self.hop(&mut event, hops_max(how))?;
        let account = &self.route.account;
        let client = self.route.settings.access.on_behalf_of(account, &self.route.trigger).await?;
        client.require(subject)?;
        let mark = returns::require_mark(self.gateway, self.route, self.delivery.seq)?;
        let mut draft =
            store::draft(subject.to_owned(), &event, &how.stored_id(self.route, self.delivery, mark));
        self.carried.add_to(&mut draft.header, false);
        let is_queued = super::devices::queue(self.gateway, self.route, subject, &mut draft).await?;
        let message = draft.finish();
        let publish = || async {
            let directory = self.gateway.jetstream.server.directory();
            // A trigger that came from another site has stored its events in the stream there. One of this site's own has not.
            let standby = standby_capturing(self.gateway, account, subject)
                .filter(|_| self.route.trigger.document.copy);
            if directory.capturing(account, subject.as_bytes()).is_some() {
                store::one(&client, message.clone()).await.map(|stored| Outcome::of(Some(&stored)))
            } else if let Some(problem) = standby {
                Err(problem)
            } else if is_queued || self.gateway.sessions.router().has_interest(account, subject.as_bytes()) {
                store::check_size(&client, &message)?;
                client.requester.publish(message.clone()).await;
                Ok(Outcome::Delivered)
            } else {
                Err(Problem::unavailable("the subject has no stream and no subscriber"))
            }
        };
        Ok(across_switchover(publish).await?)
    }

    async fn dead_letter(&self, failure: &Failure) -> Result<(), Failure> {
        self.dead_letter_to(self.route.trigger.value.dead_letter_sink.as_ref(), failure).await
    }

    /// Sends the event as it was stored, with Knative's error attributes.
    async fn dead_letter_to(&self, sink: Option<&Sink>, failure: &Failure) -> Result<(), Failure> {
        let (trigger, mut event) = (&self.route.trigger.value, self.delivery.event.clone());
        let data = if failure.body.is_empty() { failure.reason.as_bytes() } else { &failure.body };
        event.annotate("knativeerrordest", &trigger.sink.to_string());
        event.annotate("knativeerrorcode", &failure.status.unwrap_or(500).to_string());
        event.annotate("knativeerrordata", &STANDARD.encode(&data[..data.len().min(ERROR_DATA_BYTES_MAX)]));
        // Past twice the limit, dead letters are in a loop themselves.
        let is_looping = self.hop(&mut event.clone(), 2 * HOPS_MAX).is_err();
        let is_taken = match sink {
            // On its own bus, every trigger would take the event again.
            Some(Sink::Bus(bus)) if *bus == self.route.bus.value.name => false,
            Some(sink) if !is_looping => {
                !matches!(self.send_dead_letter(sink, &event).await?, Outcome::Dropped)
            }
            _ => false,
        };
        if !is_taken {
            self.store_dead_letter(&event).await?;
        }
        self.progress.count_dead_letter();
        Ok(())
    }

    /// A response that is an event is no reply here.
    async fn send_dead_letter(&self, sink: &Sink, event: &Event) -> Result<Outcome, Failure> {
        match self.send(sink, self.route.dead_letter_webhook.as_ref(), event, Derivation::DeadLetter).await {
            Ok(Outcome::Postponed) => {
                Err(Failure::without_response("the dead-letter sink has asked for a pause".to_owned()))
            }
            Ok(outcome) => Ok(outcome),
            Err(failure) => {
                if let Some(wait) = self.route.trigger.value.policy.pause(failure.status, failure.retry_after)
                {
                    self.journal.dead_letter_sink.extend(self.gateway.sessions.now(), wait);
                }
                Err(failure)
            }
        }
    }

    /// The headers are those of a consumer's dead letters, so that `levee redrive` takes it.
    async fn store_dead_letter(&self, event: &Event) -> Result<(), Failure> {
        let (route, bus) = (self.route, &self.route.bus.value.rules);
        let subject = format!("{}.{}", bus.dead_letter_prefix, route.name());
        let client = route.settings.access.own_client(&route.account);
        if self.gateway.jetstream.server.directory().capturing(&route.account, subject.as_bytes()).is_none() {
            consumer::provide_dead_letters(self.gateway, &client, &route.bus.value).await?;
        }
        let mark = returns::require_mark(self.gateway, route, self.delivery.seq)?;
        let id = Derivation::DeadLetter.id(route, self.delivery);
        // The letter of a returned event must not be a duplicate of the one before, which its redrive deletes.
        let id = if mark == 0 { id } else { format!("{id} {mark}") };
        let mut draft = store::draft(subject.clone(), event, &id);
        // A redrive may publish the letter, which has passed the rules of the bus already.
        if let Some(sealer) = Sealer::of(&self.gateway.jetstream.nodes, &route.account, &route.bus).await? {
            sealer.seal(&mut draft.header, &draft.payload);
        }
        draft.header.push(levee_stream_handle::redrive::RETURN, format!("{} {mark}", self.delivery.time));
        self.carried.add_to(&mut draft.header, false);
        draft.header.push(REDRIVEN_TO, &route.consumer).push("Levee-Dead-Consumer", &route.consumer);
        draft
            .header
            .push("Levee-Dead-Stream", route.stream())
            .push("Levee-Dead-Subject", &self.delivery.subject);
        draft
            .header
            .push_number("Levee-Dead-Sequence", self.delivery.seq)
            .push_number("Levee-Dead-Deliveries", self.delivery.attempt);
        let message = draft.finish();
        let publish = || async {
            standby_capturing(self.gateway, &route.account, &subject).map_or(Ok(()), Err)?;
            store::one(&client, message.clone()).await.map(drop)
        };
        Ok(across_switchover(publish).await?)
    }
}

/// A dead letter must get through, even that of a loop.
fn hops_max(how: Derivation) -> u32 {
    if how == Derivation::DeadLetter { u32::MAX } else { HOPS_MAX }
}

/// Repeats a publish for a while if its stream is fenced or a standby.
async fn across_switchover<T, F: Future<Output = Result<T, Problem>>>(
    publish: impl Fn() -> F,
) -> Result<T, Problem> {
    let until = clock::monotonic() + SWITCHOVER_WAIT;
    loop {
        match publish().await {
            Err(problem) if problem.is_elsewhere() && clock::monotonic() < until => {}
            outcome => return outcome,
        }
        tokio::time::sleep(SWITCHOVER_POLL_INTERVAL).await;
    }
}
