//! Clients that measure how long a stream keeps them waiting while a fault stays.

use std::time::{Duration, Instant};

use anyhow::Result;
use async_nats::{Client, HeaderMap, Request};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::Value;
use tokio::time::{interval, sleep, timeout};

/// The rate of [`load`].
pub const LOAD_BYTES_PER_SECOND: u32 = 1 << 20;
const LOAD_MESSAGE_BYTES: u32 = 64 << 10;
/// The pause after a PubAck.
const PAUSE: Duration = Duration::from_millis(100);
const RESEND_AFTER: Duration = Duration::from_millis(250);

/// The times from the first attempt to publish a message to its PubAck, or to the end of the measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    /// The longest of all.
    pub longest: Duration,
    /// The longest that reached into the last quarter of the measurement. It tells whether the stream has recovered.
    pub at_end: Duration,
}

/// Publishes one small message after another for `length`.
pub async fn measure(client: &Client, subject: &str, length: Duration) -> Waits {
    let (began, mut waits) = (Instant::now(), Waits::default());
    while let Some(left) = length.checked_sub(began.elapsed()) {
        let sent = Instant::now();
        // A message that is still unacknowledged at the end counts with its wait so far.
        let _ = timeout(left, store(client, subject)).await;
        let waited = sent.elapsed();
        waits.longest = waits.longest.max(waited);
        if began.elapsed() >= length * 3 / 4 {
            waits.at_end = waits.at_end.max(waited);
        }
        sleep(PAUSE).await;
    }
    waits
}

/// Resends a message until any attempt is acknowledged, so that the wait does not depend on a client's timeout.
async fn store(client: &Client, subject: &str) {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Msg-Id", client.new_inbox().as_str());
    let attempt = async || {
        let request = Request::new().headers(headers.clone()).payload("probe".into()).timeout(None);
        let response = client.send_request(subject.to_owned(), request).await.ok()?;
        let ack: Value = serde_json::from_slice(&response.payload).ok()?;
        ack["seq"].as_u64().filter(|_| ack["error"].is_null())
    };
    let (mut attempts, mut resend) = (FuturesUnordered::new(), interval(RESEND_AFTER));
    loop {
        tokio::select! {
            _ = resend.tick() => attempts.push(attempt()),
            Some(seq) = attempts.next() => if seq.is_some() { return },
        }
    }
}

/// Publishes at a fixed rate without waiting for PubAcks, which would adapt the load to the disk. Give it a connection of
/// its own, because a server may stop reading from it.
///
/// # Errors
/// When the client is closed. It does not return otherwise.
pub async fn load<T>(client: &Client, subject: &str) -> Result<T> {
    // No compression makes it smaller.
    let payload: Bytes = (0..LOAD_MESSAGE_BYTES).map(|_| rand::random::<u8>()).collect();
    let mut due = interval(Duration::from_secs(1) * LOAD_MESSAGE_BYTES / LOAD_BYTES_PER_SECOND);
    loop {
        due.tick().await;
        client.publish(subject.to_owned(), payload.clone()).await?;
    }
}
