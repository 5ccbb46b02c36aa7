//! Counters in a key-value bucket, each raised by compare-and-set.
//!
//! A read must return at least the last acknowledged value, and at most the last one that was sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use async_nats::jetstream::kv::{Config, Store};
use levee_tests::client::lead;
use levee_tests::cluster::Cluster;
use tokio::time::timeout;

use crate::load::{ATTEMPT, Counters, count, retry};

pub(crate) const STREAM: &str = "KV_counters";
const KEYS: usize = 50;
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Keys {
    bucket: Store,
    bounds: Vec<Bounds>,
}

#[derive(Default)]
struct Bounds {
    /// The highest value that was acknowledged or read.
    known: AtomicU64,
    sent: AtomicU64,
}

impl Keys {
    pub(crate) async fn create(client: Client) -> Result<Self> {
        let config = Config { bucket: "counters".into(), history: 3, num_replicas: 3, ..Config::default() };
        let bucket = async_nats::jetstream::new(client).create_key_value(config).await?;
        Ok(Self { bucket, bounds: (0..KEYS).map(|_| Bounds::default()).collect() })
    }

    /// Raises one key after another, until the load is stopped.
    pub(crate) async fn update(self: Arc<Self>, counters: Arc<Counters>) -> Result<()> {
        let mut key = 0;
        while counters.pace(PAUSE).await {
            key = (key + 1) % KEYS;
            let (value, revision) = self.read(key).await?;
            self.bounds[key].sent.store(value + 1, Ordering::Relaxed);
            let update = self.bucket.update(key.to_string(), (value + 1).to_string().into(), revision);
            // After a failure the outcome is unknown, and the next read finds either value.
            if let Ok(Ok(_)) = timeout(ATTEMPT, update).await {
                self.bounds[key].known.store(value + 1, Ordering::Relaxed);
                count(&counters.updates);
            }
        }
        Ok(())
    }

    /// The checked value of a key, and its revision.
    async fn read(&self, key: usize) -> Result<(u64, u64)> {
        let entry =
            retry("reading a key", || async { Ok(self.bucket.entry(key.to_string()).await?) }).await?;
        let (value, revision) = match entry {
            Some(entry) => (std::str::from_utf8(&entry.value)?.parse()?, entry.revision),
            None => (0, 0),
        };
        let Bounds { known, sent } = &self.bounds[key];
        let allowed = known.fetch_max(value, Ordering::Relaxed)..=sent.load(Ordering::Relaxed);
        ensure!(allowed.contains(&value), "key {key} is {value}, and must be in {allowed:?}");
        Ok((value, revision))
    }

    /// Reads every key from every replica. Returns a line for the summary.
    pub(crate) async fn verify(&self, cluster: &Cluster, client: &Client) -> Result<String> {
        for node in cluster.nodes() {
            lead(client, STREAM, node.name()).await?;
            for key in 0..KEYS {
                self.read(key).await.context(node.name().to_owned())?;
            }
        }
        let updates: u64 = self.bounds.iter().map(|bounds| bounds.known.load(Ordering::Relaxed)).sum();
        ensure!(updates > 0, "no key was updated");
        Ok(format!("{STREAM}: every replica has all {updates} updates of {KEYS} keys"))
    }
}
