//! Writers that overwrite the keys of a bucket, and notice when a site has lost a value.
//!
//! The next overwrite would hide a loss from a check at the end. So each key has one writer, and each write
//! expects the revision of the last acknowledged one.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::{self, kv};
use futures::future::try_join_all;

use super::Route;

const BUCKET: &str = "state";
const KEYS: usize = 8;
/// Leaves the servers time for replication on a machine with two cores.
const PAUSE: Duration = Duration::from_millis(20);

/// A bucket with three replicas and a history of one, and its writers.
#[derive(Debug, Default)]
pub struct Overwrites {
    /// For each key, the number of acknowledged writes.
    written: [Cell<u64>; KEYS],
}

impl Overwrites {
    /// The stream of the bucket.
    pub const STREAM: &str = "KV_state";

    /// Creates the bucket in the active site.
    ///
    /// # Errors
    /// When it can not be created.
    pub async fn create(route: &Route) -> Result<Self> {
        let config = kv::Config { bucket: BUCKET.into(), history: 1, num_replicas: 3, ..Default::default() };
        jetstream::new(route.client(route.active()).clone()).create_key_value(config).await?;
        Ok(Self::default())
    }

    /// The number of acknowledged writes of the slowest writer.
    #[must_use]
    pub fn progress(&self) -> u64 {
        self.written.iter().map(Cell::get).min().unwrap_or(0)
    }

    /// Overwrites every key until `is_stopped`, and then reads it back.
    ///
    /// # Errors
    /// When a key does not have its last acknowledged value, or no site accepts a write.
    pub async fn run(&self, route: &Route, is_stopped: &Cell<bool>) -> Result<()> {
        try_join_all((0..KEYS).map(|key| self.overwrite(route, key, is_stopped))).await.map(drop)
    }

    async fn overwrite(&self, route: &Route, key: usize, is_stopped: &Cell<bool>) -> Result<()> {
        let (written, subject, mut revision) = (&self.written[key], format!("$KV.{BUCKET}.{key}"), 0);
        let value = |number: u64| format!("value-{key}-{number}");
        while !is_stopped.get() {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Expected-Last-Subject-Sequence", revision.to_string());
            let stored = route.publish(&subject, &value(written.get() + 1), headers).await;
            revision = stored.with_context(|| format!("overwrite revision {revision} of key {key}"))?;
            written.set(written.get() + 1);
            tokio::time::sleep(PAUSE).await;
        }
        let stream = jetstream::new(route.client(route.active()).clone()).get_stream(Self::STREAM).await?;
        let last = stream.get_last_raw_message_by_subject(&subject).await.context(subject)?;
        ensure!(
            last.sequence == revision && last.payload == value(written.get()),
            "key {key} was acknowledged at revision {revision}, and is {last:?}"
        );
        Ok(())
    }
}
