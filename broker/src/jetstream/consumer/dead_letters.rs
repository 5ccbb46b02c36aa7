//! Publishes dead letters like client messages, and reports each outcome to the consumer.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use levee_broker_core::consumer::{DeadLetter, DeadLetterResult};
use levee_protocol::ids::{AccountName, ConsumerName, Seq};
use tokio::time::Instant;

use crate::jetstream::JetStream;
use crate::jetstream::stream::ingest::internal_publish::{self, NotStored, Published};
use crate::router::MessageRef;
use crate::runtime::clock;
use crate::runtime::metric_names::DEAD_LETTERS;

/// Minimum interval between a consumer's warnings about dead letters that cannot be stored.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The in-flight dead letters of one consumer.
pub(super) struct DeadLetterPublisher {
    jetstream: Weak<JetStream>,
    account: AccountName,
    in_flight: FuturesUnordered<BoxFuture<'static, Outcome>>,
    last_warning: Option<Instant>,
}

/// The outcome of publishing one dead letter.
pub(super) struct Outcome {
    pub(super) seq: Seq,
    pub(super) incarnation: u64,
    subject: String,
    result: Result<Published, NotStored>,
}

impl Outcome {
    pub(super) fn status(&self) -> DeadLetterResult {
        if self.result.is_ok() { DeadLetterResult::Stored } else { DeadLetterResult::Failed }
    }
}

impl DeadLetterPublisher {
    pub(super) fn new(jetstream: &Arc<JetStream>, account: AccountName) -> Self {
        let jetstream = Arc::downgrade(jetstream);
        Self { jetstream, account, in_flight: FuturesUnordered::new(), last_warning: None }
    }

    /// Starts publishing a dead letter.
    pub(super) fn send(&self, letter: DeadLetter) {
        let (jetstream, account) = (self.jetstream.clone(), self.account.clone());
        self.in_flight.push(Box::pin(async move {
            let result = match jetstream.upgrade() {
                Some(jetstream) => publish(&jetstream, &account, &letter).await,
                None => Err(NotStored::stopping()),
            };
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

/// Stores the dead letter, then sends it to the subject's subscribers.
async fn publish(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    letter: &DeadLetter,
) -> Result<Published, NotStored> {
    let (subject, header, payload) = (&letter.subject[..], &letter.header[..], &letter.payload[..]);
    let message = MessageRef { subject, reply: &[], header, payload };
    let published = internal_publish::publish(jetstream, account, message).await?;
    if published == Published::Stored {
        jetstream.router().send_one(account, subject, message);
    }
    Ok(published)
}
