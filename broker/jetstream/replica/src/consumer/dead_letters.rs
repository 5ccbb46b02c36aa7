//! Publishes dead letters like client messages, and reports each outcome to the consumer.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use levee_broker_core::consumer::{DeadLetter, DeadLetterResult};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_router::MessageRef;
use levee_runtime::clock;
use levee_runtime::metric_names::{COPIES_DROPPED, DEAD_LETTERS};
use tokio::time::Instant;

use crate::consumer::Context;
use crate::consumer::host::{Host, Published};

/// Minimum interval between a consumer's warnings about dead letters that cannot be stored.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The in-flight dead letters of one consumer.
pub(super) struct DeadLetterPublisher<H> {
    cx: Arc<Context<H>>,
    in_flight: FuturesUnordered<BoxFuture<'static, Outcome>>,
    last_warning: Option<Instant>,
}

/// The outcome of publishing one dead letter.
pub(super) struct Outcome {
    pub(super) seq: Seq,
    pub(super) incarnation: u64,
    subject: String,
    result: Result<Published, String>,
}

impl Outcome {
    pub(super) fn status(&self) -> DeadLetterResult {
        if self.result.is_ok() { DeadLetterResult::Stored } else { DeadLetterResult::Failed }
    }
}

impl<H: Host> DeadLetterPublisher<H> {
    pub(super) fn new(cx: Arc<Context<H>>) -> Self {
        Self { cx, in_flight: FuturesUnordered::new(), last_warning: None }
    }

    /// Starts publishing a dead letter.
    pub(super) fn send(&self, letter: DeadLetter) {
        let cx = Arc::clone(&self.cx);
        self.in_flight.push(Box::pin(async move {
            let result = publish(&cx, &letter).await;
            let subject = String::from_utf8_lossy(&letter.subject).into_owned();
            Outcome { seq: letter.seq, incarnation: letter.incarnation, subject, result }
        }));
    }

    /// Whether no dead letter is in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Waits for the next outcome, forever if no dead letter is in flight. Cancel safe.
    pub(super) async fn next(&mut self) -> Outcome {
        match self.in_flight.next().await {
            Some(outcome) => outcome,
            None => std::future::pending().await,
        }
    }

    /// Returns the next outcome if one is ready.
    pub(super) fn next_now(&mut self) -> Option<Outcome> {
        self.next().now_or_never()
    }

    /// Counts a stored dead letter, or logs a rate-limited warning for a failed one.
    pub(super) fn record_outcome(&mut self, stream: &str, consumer: &ConsumerName, outcome: &Outcome) {
        let Err(error) = &outcome.result else {
            self.last_warning = None;
            metrics::counter!(DEAD_LETTERS).increment(1);
            return;
        };
        let now = clock::monotonic();
        if self.last_warning.is_none_or(|at| now.duration_since(at) >= WARNING_INTERVAL) {
            self.last_warning = Some(now);
            tracing::warn!(
                "consumer '{consumer}' of stream '{stream}' failed to store a dead letter on '{}'; retrying: {error}",
                outcome.subject
            );
        }
    }
}

/// Raises the alert for the messages that were removed before their dead letters were stored.
pub(super) fn report_lost(stream: &str, consumer: &ConsumerName, lost: &[Seq]) {
    let Some((first, last)) = lost.iter().min().zip(lost.iter().max()) else { return };
    metrics::counter!(COPIES_DROPPED).increment(lost.len() as u64);
    tracing::error!(
        "consumer '{consumer}' of stream '{stream}' has lost {} dead letters: their messages, between the sequences {first} \
         and {last}, were removed while they waited",
        lost.len()
    );
}

/// Stores the dead letter, then sends it to the subject's subscribers.
async fn publish<H: Host>(cx: &Context<H>, letter: &DeadLetter) -> Result<Published, String> {
    let published = cx.host.store_dead_letter(letter).await?;
    if published == Published::Stored {
        let (subject, header, payload) = (&letter.subject[..], &letter.header[..], &letter.payload[..]);
        cx.router.send_one(&cx.account, subject, MessageRef { subject, reply: &[], header, payload });
    }
    Ok(published)
}
