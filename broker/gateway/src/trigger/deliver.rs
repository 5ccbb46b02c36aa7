//! One attempt to deliver an event, and what follows from it: a reply to the bus, a retry, a pause or a dead letter.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::StatusCode;
use levee_broker::runtime::clock;
use levee_events::Event;
use levee_events::codec::stored::{ANNOTATIONS, HOPS};
use levee_events::delivery::Next;
use levee_events::sink::Sink;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::HeaderBlock;

use super::status::Progress;
use super::webhook::Webhook;
use super::{REDRIVEN_TO, Route, consumer, selection};
use crate::gateway::Gateway;
use crate::ingest::store::{self, Carried, Draft};
use crate::ingest::{admit, standby_capturing};
use crate::problem::Problem;
use crate::{catalog, programs, shares};

/// How often an event and its causes may be published by triggers. It ends loops.
const HOPS_MAX: u32 = 16;
/// The least delay before a dead letter is tried again.
const DEAD_LETTER_RETRY_MIN: Duration = Duration::from_secs(1);
/// How long an attempt waits for a stream that is fenced or a standby. The streams of a switchover change their roles one
/// after the other, and that must not use up retries.
const SWITCHOVER_WAIT: Duration = Duration::from_secs(10);
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An event that matched.
pub(super) struct Delivery {
    pub(super) seq: u64,
    /// Counted from 1.
    pub(super) attempt: u64,
    pub(super) time: Timestamp,
    pub(super) subject: String,
    pub(super) header: Bytes,
    pub(super) event: Event,
    /// The filter is too costly for the dispatcher, so it is not known yet whether the event matches.
    pub(super) needs_filter: bool,
}

/// What the consumer is told.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    /// The sink or the dead-letter sink has the event.
    Done,
    Retry(Duration),
    /// The consumer is paused, and keeps the event.
    Paused,
}

/// A sink's refusal, or the failure to reach it.
pub(super) struct Failure {
    /// `None` without a response.
    pub(super) status: Option<u16>,
    pub(super) retry_after: Option<Duration>,
    pub(super) reason: String,
    /// The start of the response.
    pub(super) body: Bytes,
    /// The sink is a stream that accepts writes in another site.
    pub(super) is_elsewhere: bool,
}

impl Failure {
    pub(super) fn without_response(reason: String) -> Self {
        Self { status: None, retry_after: None, reason, body: Bytes::new(), is_elsewhere: false }
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self {
            is_elsewhere: problem.is_elsewhere(),
            status: Some(problem.status),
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
    delivery: &'a Delivery,
    carried: Carried,
}

impl Delivery {
    pub(super) async fn attempt(
        mut self,
        gateway: &Arc<Gateway>,
        route: &Arc<Route>,
        progress: &Progress,
    ) -> Verdict {
        let is_match = if self.needs_filter {
            selection::matches(gateway, route, &self.event, &self.subject).await
        } else {
            Ok(true)
        };
        if is_match == Ok(false) {
            return Verdict::Done;
        }
        if HeaderBlock(&self.header).get(REDRIVEN_TO).is_some() {
            ANNOTATIONS.into_iter().filter(|name| *name != HOPS).for_each(|name| self.event.remove(name));
        }
        let attempt = Attempt {
            gateway,
            route,
            delivery: &self,
            carried: Carried::of_message(&self.header, &self.event),
        };
        let outcome = match is_match {
            Ok(_) => attempt.deliver().await,
            Err(exhausted) => Err(unprocessable(format_args!("trigger {}: {exhausted}", route.name()))),
        };
        let Err(failure) = outcome else {
            progress.metrics.delivered.increment(1);
            return Verdict::Done;
        };
        let policy = &route.trigger.value.policy;
        let report = |error: String| progress.fail(gateway.sessions.now(), Some(self.seq), error);
        report(format!("attempt {} failed: {}", self.attempt, failure.reason));
        if failure.is_elsewhere {
            // Nothing is wrong with the event, so it never becomes a dead letter for this.
            progress.metrics.retried.increment(1);
            return Verdict::Retry(SWITCHOVER_POLL_INTERVAL);
        }
        let done = match policy.next(self.attempt, failure.status, failure.retry_after) {
            Next::Acknowledge => Ok(Verdict::Done),
            Next::Retry(delay) => {
                progress.metrics.retried.increment(1);
                Ok(Verdict::Retry(delay))
            }
            Next::Pause => {
                let client = route.settings.access.own_client(&route.account);
                consumer::pause(&client, route.stream(), &route.consumer)
                    .await
                    .map(|()| Verdict::Paused)
                    .map_err(Failure::from)
            }
            Next::DeadLetter => Box::pin(attempt.dead_letter(&failure)).await.map(|()| {
                progress.metrics.dead_lettered.increment(1);
                Verdict::Done
            }),
        };
        // The event is never dropped: it stays in the consumer, and the sink gets another chance.
        done.unwrap_or_else(|second| {
            report(format!(
                "{}, and then the dead letter or the pause failed: {}",
                failure.reason, second.reason
            ));
            Verdict::Retry(policy.backoff(self.attempt).max(DEAD_LETTER_RETRY_MIN))
        })
    }
}

impl Attempt<'_> {
    async fn deliver(&self) -> Result<(), Failure> {
        let (trigger, original) = (&self.route.trigger, &self.delivery.event);
        let mut transformed = None;
        if let Some(transform) = &trigger.program {
            let failed = |failure: programs::Failure| {
                failure.of_event(format_args!("the transform of the trigger {}", self.route.name()))
            };
            let size = |output: &Option<Event>| output.as_ref().map_or(0, shares::counted_bytes);
            let output =
                self.route.transformed.fit(|| transform.apply(original), size).await.map_err(failed)?;
            let (Some(event), permit) = output else { return Ok(()) };
            transformed = Some((event, permit));
        }
        let event = transformed.as_ref().map_or(original, |(event, _)| event);
        let Some(reply) =
            self.send(&trigger.value.sink, self.route.webhook.as_ref(), event, HOPS_MAX).await?
        else {
            return Ok(());
        };
        let published = Box::pin(self.to_bus(&self.route.bus.value.name, reply, HOPS_MAX)).await;
        published.map_err(|failure| Failure {
            reason: format!("the reply was not stored: {}", failure.reason),
            ..failure
        })
    }

    /// Returns a webhook's reply.
    async fn send(
        &self,
        sink: &Sink,
        webhook: Option<&Webhook>,
        event: &Event,
        hops_max: u32,
    ) -> Result<Option<Event>, Failure> {
        match (sink, webhook) {
            (Sink::Bus(bus), _) => Box::pin(self.to_bus(bus, event.clone(), hops_max)).await.map(|()| None),
            (Sink::Subject(subject), _) => {
                Box::pin(self.to_subject(subject, event.clone(), hops_max)).await.map(|()| None)
            }
            (Sink::Url(_), Some(webhook)) => {
                let reply_bytes_max = self.gateway.sessions.limits().max_payload;
                webhook
                    .send(
                        event,
                        &self.route.trigger.value,
                        &self.carried,
                        self.gateway.sessions.now(),
                        reply_bytes_max,
                    )
                    .await
            }
            (Sink::Url(url), None) => Err(Failure::without_response(format!("{url} has no client"))),
        }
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

    async fn to_bus(&self, bus: &str, mut event: Event, hops_max: u32) -> Result<(), Failure> {
        self.hop(&mut event, hops_max)?;
        let client = self
            .route
            .settings
            .access
            .on_behalf_of(&self.route.account, &self.route.trigger.document.user)?;
        let publish = || async {
            let bus = catalog::bus(self.gateway, &self.route.account, bus).await?;
            admit::publish(&self.gateway.shares, &client, &bus, vec![event.clone()], &self.carried, false)
                .await
                .map(drop)
        };
        Ok(across_switchover(publish).await?)
    }

    /// A stream that captures the subject has to store the event. Otherwise a subscriber has to exist.
    async fn to_subject(&self, subject: &str, mut event: Event, hops_max: u32) -> Result<(), Failure> {
        self.hop(&mut event, hops_max)?;
        let account = &self.route.account;
        let client = self.route.settings.access.on_behalf_of(account, &self.route.trigger.document.user)?;
        client.require(subject)?;
        let mut draft = Draft::of_event(subject.to_owned(), &event, &self.message_id());
        self.carried.add_to(&mut draft.header, false);
        let message = draft.finish();
        let publish = || async {
            let directory = self.gateway.jetstream.directory();
            // A trigger that came from another site has stored its events in the stream there. One of this site's own has not.
            let standby = standby_capturing(self.gateway, account, subject)
                .filter(|_| self.route.trigger.document.copy);
            if directory.capturing(account, subject.as_bytes()).is_some() {
                store::one(&client, message.clone()).await.map(drop)
            } else if let Some(problem) = standby {
                Err(problem)
            } else if self.gateway.sessions.router().has_interest(account, subject.as_bytes()) {
                store::check_size(&client, &message)?;
                client.requester.publish(message.clone()).await;
                Ok(())
            } else {
                Err(Problem::unavailable("the subject has no stream and no subscriber"))
            }
        };
        Ok(across_switchover(publish).await?)
    }

    /// The same for each attempt of this trigger on this message, and different for any other.
    fn message_id(&self) -> String {
        format!("{} {} {}", self.route.consumer, self.delivery.seq, self.delivery.time.0)
    }

    /// Sends the event as it was stored, with Knative's error attributes.
    async fn dead_letter(&self, failure: &Failure) -> Result<(), Failure> {
        let (trigger, mut event) = (&self.route.trigger.value, self.delivery.event.clone());
        let data = if failure.body.is_empty() { failure.reason.as_bytes() } else { &failure.body };
        event.annotate("knativeerrordest", &trigger.sink.to_string());
        event.annotate("knativeerrorcode", &failure.status.unwrap_or(500).to_string());
        event.annotate("knativeerrordata", &STANDARD.encode(&data[..data.len().min(768)]));
        // Past twice the limit, dead letters are in a loop themselves.
        let is_looping = self.hop(&mut event.clone(), 2 * HOPS_MAX).is_err();
        match &trigger.dead_letter_sink {
            // Its bus would drop it as a duplicate of the original.
            Some(Sink::Bus(bus)) if *bus == self.route.bus.value.name => self.store_dead_letter(&event).await,
            Some(sink) if !is_looping => {
                self.send(sink, self.route.dead_letter_webhook.as_ref(), &event, u32::MAX).await.map(drop)
            }
            _ => self.store_dead_letter(&event).await,
        }
    }

    /// The headers are those of a consumer's dead letters, so that `levee redrive` takes it.
    async fn store_dead_letter(&self, event: &Event) -> Result<(), Failure> {
        let (route, bus) = (self.route, &self.route.bus.value.rules);
        let subject = format!("{}.{}", bus.dead_letter_prefix, route.name());
        let client = route.settings.access.own_client(&route.account);
        if self.gateway.jetstream.directory().capturing(&route.account, subject.as_bytes()).is_none() {
            consumer::provide_dead_letters(&client, bus).await?;
        }
        let mut draft = Draft::of_event(subject.clone(), event, &self.message_id());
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

/// Repeats a publish for a while if its stream is fenced or a standby.
async fn across_switchover<F: Future<Output = Result<(), Problem>>>(
    publish: impl Fn() -> F,
) -> Result<(), Problem> {
    let until = clock::monotonic() + SWITCHOVER_WAIT;
    loop {
        match publish().await {
            Err(problem) if problem.is_elsewhere() && clock::monotonic() < until => {}
            outcome => return outcome,
        }
        tokio::time::sleep(SWITCHOVER_POLL_INTERVAL).await;
    }
}
