//! Publishes dead letters like client messages, and reports each outcome to the consumer.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use levee_broker_core::consumer::{DeadLetter, Posted};
use levee_protocol::ids::{AccountName, ConsumerName, Seq};
use tokio::time::Instant;

use crate::jetstream::JetStream;
use crate::metrics::DEAD_LETTERS;
use crate::router::MessageRef;
use crate::runtime::clock;
use crate::stream::single::{self, NotStored, Published};

/// Minimum interval between a consumer's warnings about dead letters that cannot be stored.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(10);

/// The in-flight dead letters of one consumer.
pub(super) struct Letters {
    jetstream: Weak<JetStream>,
    account: AccountName,
    under_way: FuturesUnordered<BoxFuture<'static, Outcome>>,
    complained: Option<Instant>,
}

/// The outcome of publishing one dead letter.
pub(super) struct Outcome {
    pub(super) seq: Seq,
    pub(super) incarnation: u64,
    subject: String,
    result: Result<Published, NotStored>,
}

impl Outcome {
    pub(super) fn posted(&self) -> Posted {
        if self.result.is_ok() { Posted::Stored } else { Posted::Failed }
    }
}

impl Letters {
    pub(super) fn new(jetstream: &Arc<JetStream>, account: AccountName) -> Self {
        let jetstream = Arc::downgrade(jetstream);
        Self { jetstream, account, under_way: FuturesUnordered::new(), complained: None }
    }

    /// Starts publishing a dead letter.
    pub(super) fn send(&self, letter: DeadLetter) {
        let (jetstream, account) = (self.jetstream.clone(), self.account.clone());
        self.under_way.push(Box::pin(async move {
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
        self.under_way.is_empty()
    }

    /// Waits for the next outcome, forever if no dead letter is in flight. Cancel safe.
    pub(super) async fn next(&mut self) -> Outcome {
        match self.under_way.next().await {
            Some(outcome) => outcome,
            None => std::future::pending().await,
        }
    }

    /// Returns the next outcome if one is ready.
    pub(super) fn next_now(&mut self) -> Option<Outcome> {
        self.next().now_or_never()
    }

    /// Counts a stored dead letter, or logs a rate-limited warning for a failed one.
    pub(super) fn note(&mut self, stream: &str, consumer: &ConsumerName, outcome: &Outcome) {
        let Err(error) = &outcome.result else {
            self.complained = None;
            metrics::counter!(DEAD_LETTERS).increment(1);
            return;
        };
        let now = clock::monotonic();
        if self.complained.is_none_or(|at| now.duration_since(at) >= COMPLAINT_INTERVAL) {
            self.complained = Some(now);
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
    let published = single::publish(jetstream, account, message).await?;
    if published == Published::Stored {
        jetstream.router().send_one(account, subject, message);
    }
    Ok(published)
}
