//! The key-value bucket of leases and positions. Every write is a compare-and-set.

use anyhow::{Context as _, bail};
use async_nats::jetstream::{self, kv, stream};
use bytes::Bytes;
use levee_client::Client;
use levee_protocol::api::bucket::{CONNECTORS_DESCRIPTION, CONNECTORS_KEY};
use levee_protocol::api::endpoints::Endpoint;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::Settings;

const WRITE_ATTEMPTS: usize = 3;

/// Opens the bucket, and creates it if it does not exist.
pub(crate) async fn open(client: &Client, settings: &Settings) -> anyhow::Result<kv::Store> {
    if let Ok(store) = open_existing(client, &settings.bucket).await {
        return Ok(store);
    }
    let (jetstream, bucket) = (context(client), &settings.bucket);
    // The client's own way to create a bucket takes no metadata.
    let config = stream::Config {
        name: format!("KV_{bucket}"),
        description: Some(CONNECTORS_DESCRIPTION.to_owned()),
        metadata: [(CONNECTORS_KEY.to_owned(), "true".to_owned())].into(),
        subjects: vec![format!("$KV.{bucket}.>")],
        max_messages_per_subject: 1,
        allow_rollup: true,
        deny_delete: true,
        allow_direct: true,
        discard: stream::DiscardPolicy::New,
        num_replicas: settings.replicas.unwrap_or(0),
        ..stream::Config::default()
    };
    let create = subject(client, Endpoint::StreamCreate, bucket);
    let created = client.denials().guard(&[create.as_str()], jetstream.create_stream(config)).await?;
    // Another instance may have created it meanwhile.
    let opened = open_existing(client, bucket).await;
    if opened.is_err() {
        created.with_context(|| format!("open bucket {bucket}"))?;
    }
    opened
}

pub(crate) async fn open_existing(client: &Client, bucket: &str) -> anyhow::Result<kv::Store> {
    let (jetstream, info) = (context(client), subject(client, Endpoint::StreamInfo, bucket));
    let store = client.denials().guard(&[info.as_str()], jetstream.get_key_value(bucket)).await?;
    store.with_context(|| format!("open bucket {bucket}"))
}

fn subject(client: &Client, endpoint: Endpoint, bucket: &str) -> String {
    client.subject(&endpoint.target(&[format!("KV_{bucket}").as_str()]))
}

fn context(client: &Client) -> jetstream::Context {
    jetstream::with_prefix(client.nats().clone(), client.prefix())
}

/// A key with a JSON value, and the revision that this instance last read or wrote.
pub(crate) struct Key {
    store: kv::Store,
    name: String,
    revision: u64,
}

impl Key {
    pub(crate) fn new(store: kv::Store, name: String) -> Self {
        Self { store, name, revision: 0 }
    }

    /// The key of a connector's position.
    pub(crate) fn position(store: kv::Store, connector: &str) -> Self {
        Self::new(store, format!("position.{connector}"))
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// The value, or `None` if there is none or it was deleted.
    pub(crate) async fn read<T: DeserializeOwned>(&mut self) -> anyhow::Result<Option<T>> {
        let entry = self.entry().await?;
        self.revision = entry.as_ref().map_or(0, |entry| entry.revision);
        let value = entry.filter(|entry| entry.operation == kv::Operation::Put);
        value.map(|entry| serde_json::from_slice(&entry.value)).transpose().with_context(|| {
            format!(
                "key {} of bucket {} was not written by this kind of connector",
                self.name, self.store.name
            )
        })
    }

    /// Writes the value. Returns false if another client has written the key since this instance last did or read it.
    pub(crate) async fn try_write(&mut self, value: &(impl Serialize + Sync)) -> anyhow::Result<bool> {
        let value = Bytes::from(serde_json::to_vec(value)?);
        let mut attempts = 0;
        loop {
            let error = match self.store.update(&self.name, value.clone(), self.revision).await {
                Ok(revision) => {
                    self.revision = revision;
                    return Ok(true);
                }
                Err(error) => error,
            };
            // After a leader change or a timeout, the write may have succeeded.
            match self.entry().await? {
                Some(entry) if entry.revision == self.revision => {}
                Some(entry) if entry.value == value => {
                    self.revision = entry.revision;
                    return Ok(true);
                }
                None if self.revision == 0 => {}
                Some(_) | None => return Ok(false),
            }
            attempts += 1;
            if attempts == WRITE_ATTEMPTS {
                return Err(error).with_context(|| format!("write key {}", self.name));
            }
        }
    }

    pub(crate) async fn write(&mut self, value: &(impl Serialize + Sync)) -> anyhow::Result<()> {
        if !self.try_write(value).await? {
            bail!("another client changed key {} of bucket {}", self.name, self.store.name);
        }
        Ok(())
    }

    async fn entry(&self) -> anyhow::Result<Option<kv::Entry>> {
        self.store.entry(self.name.clone()).await.with_context(|| format!("read key {}", self.name))
    }
}
