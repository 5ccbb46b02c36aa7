//! All clients of the soak. Each is rate limited, and each stream is bounded, so that the servers reach a steady state.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use async_nats::Client;
use levee_tests::client::api_ok;
use levee_tests::cluster::Cluster;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::flow::{FLOWS, Flow};
use crate::keys::Keys;
use crate::{churn, keys};

/// An operation that fails for this long is a failure of the cluster. Shorter than the duplicate window.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(90);
/// How long a client waits for a response before it tries again.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(2);
const BACKOFF: Duration = Duration::from_millis(100);

/// What the clients share.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    stop: AtomicBool,
    pub(crate) published: AtomicU64,
    pub(crate) delivered: AtomicU64,
    pub(crate) updates: AtomicU64,
    pub(crate) streams: AtomicU64,
    pub(crate) connections: AtomicU64,
}

impl Counters {
    /// Waits between two operations. False once the load is to end.
    pub(crate) async fn pace(&self, pause: Duration) -> bool {
        sleep(pause).await;
        !self.stop.load(Ordering::Relaxed)
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [published, delivered, updates, streams, connections] =
            [&self.published, &self.delivered, &self.updates, &self.streams, &self.connections]
                .map(|counter| counter.load(Ordering::Relaxed));
        write!(
            out,
            "{published} published, {delivered} delivered, {updates} key updates, {streams} temporary streams, \
             {connections} connections"
        )
    }
}

pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(crate) struct Load {
    counters: Arc<Counters>,
    flows: Vec<Arc<Flow>>,
    keys: Arc<Keys>,
    /// These end when the load is stopped, or with a violation.
    writers: JoinSet<Result<()>>,
    /// These end only with a violation.
    consumers: JoinSet<Result<()>>,
}

impl Load {
    pub(crate) async fn start(cluster: &Cluster, seed: u64) -> Result<Self> {
        let counters = Arc::<Counters>::default();
        let (mut writers, mut consumers, mut flows) = (JoinSet::new(), JoinSet::new(), Vec::new());
        for plan in &FLOWS {
            let client = cluster.any_client().await?;
            let flow = Arc::new(Flow::create(&client, plan).await?);
            consumers.spawn(Arc::clone(&flow).consume(client, Arc::clone(&counters)));
            for number in 0..plan.publishers {
                writers.spawn(Arc::clone(&flow).publish(
                    cluster.any_client().await?,
                    number,
                    Arc::clone(&counters),
                ));
            }
            flows.push(flow);
        }
        let keys = Arc::new(Keys::create(cluster.any_client().await?).await?);
        writers.spawn(Arc::clone(&keys).update(Arc::clone(&counters)));
        writers.spawn(churn::streams(cluster.any_client().await?, Arc::clone(&counters)));
        let addresses = cluster.nodes().iter().map(|node| node.address().to_owned()).collect();
        writers.spawn(churn::connections(addresses, seed, Arc::clone(&counters)));
        Ok(Self { counters, flows, keys, writers, consumers })
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Fails if a client has found a violation.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.writers.try_join_next().or_else(|| self.consumers.try_join_next()).unwrap_or(Ok(Ok(())))?
    }

    /// Stops the clients, checks every replica against what they saw, and disconnects. Returns lines for the summary.
    pub(crate) async fn finish(mut self, cluster: &Cluster) -> Result<Vec<String>> {
        self.counters.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.writers.join_next().await {
            ended??;
        }
        let client = cluster.any_client().await?;
        let mut lines = Vec::new();
        for flow in self.flows.clone() {
            let verified = flow.verify(cluster, &client).await;
            // A consumer's own violation explains why messages were not delivered.
            self.check()?;
            lines.push(verified.context(flow.name())?);
        }
        lines.push(self.keys.verify(cluster, &client).await.context(keys::STREAM)?);
        Ok(lines)
    }
}

/// The streams that exist for the whole run.
pub(crate) fn lasting_streams() -> impl Iterator<Item = &'static str> {
    FLOWS.iter().map(|plan| plan.name).chain([keys::STREAM])
}

/// Repeats an idempotent operation until it succeeds, for at most [`STALL_MAX`].
pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let begin = Instant::now();
    loop {
        match timeout(ATTEMPT, attempt()).await.context("no response").and_then(|result| result) {
            Ok(value) => return Ok(value),
            Err(error) if begin.elapsed() > STALL_MAX => {
                return Err(error.context(format!("{what} failed for {STALL_MAX:?}")));
            }
            Err(_) => sleep(BACKOFF).await,
        }
    }
}

/// Repeats an idempotent API request until it succeeds.
pub(crate) async fn request(client: &Client, endpoint: &str, body: &Value) -> Result<Value> {
    retry(endpoint, || api_ok(client, endpoint, body)).await
}

/// Publishes with a message id until a PubAck arrives, and returns its sequence.
pub(crate) async fn publish(client: &Client, subject: &str, id: &str, payload: bytes::Bytes) -> Result<u64> {
    retry(&format!("publishing {id}"), || async {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert(async_nats::header::NATS_MESSAGE_ID, id);
        let response = client.request_with_headers(subject.to_owned(), headers, payload.clone()).await?;
        let ack: Value = serde_json::from_slice(&response.payload)?;
        ack["seq"].as_u64().filter(|_| ack.get("error").is_none()).with_context(|| ack.to_string())
    })
    .await
}
