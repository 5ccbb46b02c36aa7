//! Publishers that behave like careful clients: message ids, one message at a time, retried until
//! acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use async_nats::Client;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, Context, ContextBuilder};
use tokio::task::JoinHandle;

use crate::checker::Stored;
use crate::wait::{PATIENCE, wait_until};

/// How long a publisher waits for an acknowledgement before it sends the message again.
const RETRY: Duration = Duration::from_millis(300);
/// How long a publisher retries one message.
const GIVE_UP: Duration = Duration::from_secs(180);

/// Running publishers.
#[derive(Debug)]
pub struct Workload {
    stop: Arc<AtomicBool>,
    publishers: Vec<JoinHandle<Result<Vec<Acknowledged>>>>,
}

/// A message that was acknowledged.
#[derive(Clone, Debug)]
pub struct Acknowledged {
    /// The message and its sequence.
    pub message: Stored,
    /// The time of the acknowledgement.
    pub at: Instant,
    /// Whether the server reported a duplicate, which means that an earlier attempt was stored.
    pub duplicate: bool,
}

impl Workload {
    /// Starts one publisher for each client, on `subject.<number>`.
    #[must_use]
    pub fn start(clients: Vec<Client>, subject: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let publishers = clients
            .into_iter()
            .enumerate()
            .map(|(number, client)| {
                tokio::spawn(publish(client, format!("{subject}.{number}"), Arc::clone(&stop)))
            })
            .collect();
        Self { stop, publishers }
    }

    /// Stops each publisher once its current message is acknowledged, and returns the acknowledged messages.
    ///
    /// # Errors
    /// When a publisher gave up.
    pub async fn finish(self) -> Result<Vec<Acknowledged>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = Vec::new();
        for publisher in self.publishers {
            acknowledged.extend(publisher.await.context("publisher")??);
        }
        acknowledged.sort_by_key(|one| one.at);
        Ok(acknowledged)
    }
}

/// The longest gap between two acknowledgements around `moment`: how long publishing was unavailable.
#[must_use]
pub fn gap_around(acknowledged: &[Acknowledged], moment: Instant) -> Option<Duration> {
    let after = acknowledged.iter().find(|one| one.at > moment)?;
    Some(after.at - moment)
}

async fn publish(client: Client, subject: String, stop: Arc<AtomicBool>) -> Result<Vec<Acknowledged>> {
    let mut publisher = Publisher::new(client, subject);
    let mut acknowledged = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        acknowledged.push(publisher.publish(Instant::now() + GIVE_UP).await?);
    }
    Ok(acknowledged)
}

/// Publishes `1`, `2`, .. up to `count`. Retries each until acknowledged, because the stream may be changing
/// leaders.
///
/// # Errors
/// When one is not acknowledged.
pub async fn fill(client: &Client, subject: &str, count: u64) -> Result<()> {
    let js = jetstream::new(client.clone());
    // Unique ids, because the subject may have been filled before.
    let run: u64 = rand::random();
    for number in 1..=count {
        let id = format!("{run}-{number}");
        wait_until("a message is acknowledged", PATIENCE, async || {
            let message = PublishMessage::build().payload(number.to_string().into()).message_id(&id);
            Ok(Some(js.send_publish(subject.to_owned(), message).await?.await?))
        })
        .await?;
    }
    Ok(())
}

/// A publisher that tolerates periods without a stream leader. It must be the only publisher on its subject.
#[derive(Debug)]
pub struct Publisher {
    jetstream: Context,
    subject: String,
    count: u64,
}

impl Publisher {
    /// Creates a publisher without publishing.
    #[must_use]
    pub fn new(client: Client, subject: String) -> Self {
        let jetstream = ContextBuilder::new().timeout(RETRY).ack_timeout(RETRY).build(client);
        Self { jetstream, subject, count: 0 }
    }

    /// Publishes the next message, and retries with the same id until it is acknowledged.
    ///
    /// # Errors
    /// When it is not acknowledged by `give_up`.
    pub async fn publish(&mut self, give_up: Instant) -> Result<Acknowledged> {
        self.count += 1;
        let id = format!("{}-{}", self.subject, self.count);
        let body = self.count.to_string();
        let ack = loop {
            let message = PublishMessage::build().payload(body.clone().into()).message_id(&id);
            let sent = self.jetstream.send_publish(self.subject.clone(), message).await;
            let answer = match sent {
                Ok(ack) => ack.await.map_err(anyhow::Error::from),
                Err(error) => Err(error.into()),
            };
            match answer {
                Ok(ack) => break ack,
                Err(error) if Instant::now() > give_up => {
                    return Err(error.context(format!("{id} was never acknowledged")));
                }
                // No leader, or the node is down: back off and retry.
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        let message = Stored { seq: ack.sequence, subject: self.subject.clone(), id, body };
        Ok(Acknowledged { message, at: Instant::now(), duplicate: ack.duplicate })
    }
}
