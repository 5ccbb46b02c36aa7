//! Kafka topics to subjects.
//!
//! The lease holder assigns all partitions to itself and does not join the consumer group, so a takeover waits for no
//! rebalance. Its position is in the bucket. It also commits the offsets to the group, for Kafka's lag monitoring and as the
//! start of a connector that has no position.

mod position;
mod reader;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rdkafka::ClientConfig;
use serde::Deserialize;
use serde_saphyr::Spanned;
use tokio::sync::{mpsc, watch};

use self::position::Position;
use self::reader::{Fetched, Reader};
use super::{Cluster, Sasl};
use crate::bucket::Key;
use crate::config::{Start, Tls, check};
use crate::context::Context;
use crate::history::History;
use crate::mapping::Mapping;
use crate::writer::{Batch, Writer};

const HEADER_FIELD: &str = "header:";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    brokers: Spanned<Vec<String>>,
    topics: Spanned<Vec<String>>,
    group: Option<String>,
    #[serde(default)]
    start: Start,
    tls: Option<Spanned<Tls>>,
    sasl: Option<Sasl>,
    #[serde(default)]
    properties: BTreeMap<String, Spanned<String>>,
}

impl Spec {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        check(&self.topics, |topics| {
            ensure!(!topics.is_empty(), "there are no topics");
            topics.iter().try_for_each(|topic| super::check_topic(topic))
        })?;
        self.config().map(drop)
    }

    pub(crate) fn accepts_expiry(&self) -> bool {
        self.properties.get("auto.offset.reset").is_some_and(|reset| reset.value != "error")
    }

    /// One number for a topic and a partition.
    fn partition_id(&self, topic: &str, partition: i32) -> u64 {
        let index = self.topics.value.iter().position(|known| known == topic).unwrap_or_default();
        ((index as u64) << 32) | u64::from(partition.cast_unsigned())
    }

    fn partition_of(&self, id: u64) -> (&str, i32) {
        (&self.topics.value[(id >> 32) as usize], id as i32)
    }

    fn config(&self) -> anyhow::Result<ClientConfig> {
        let Self { brokers, tls, sasl, properties, .. } = self;
        Cluster { brokers, tls: tls.as_ref(), sasl: sasl.as_ref(), properties }.config(&[
            ("enable.auto.commit", "false"),
            // Records that retention deleted before they were read must not be skipped silently.
            ("auto.offset.reset", "error"),
            // By default, a full prefetch queue pauses fetching for a second.
            ("fetch.queue.backoff.ms", "10"),
        ])
    }
}

pub(crate) fn check_field(name: &str) -> anyhow::Result<()> {
    ensure!(
        matches!(name, "topic" | "partition" | "key") || name.starts_with(HEADER_FIELD),
        "unknown field {{{name}}}; a Kafka record has {{topic}}, {{partition}}, {{key}} and {{header:NAME}}"
    );
    Ok(())
}

pub(crate) async fn run(
    cx: &Context<'_>,
    spec: &Arc<Spec>,
    mapping: &Mapping,
    key: &mut Key,
) -> anyhow::Result<()> {
    let saved = key.read().await?;
    let saved = Arc::new(saved.unwrap_or_else(|| Position::new(History::without_position(key))));
    let mut config = spec.config()?;
    config.set(
        "group.id",
        spec.group.clone().unwrap_or_else(|| format!("levee-connect-{}", cx.connector.name)),
    );
    let (stored, to_commit) = watch::channel(saved);
    let mut reader = Reader::new(Arc::clone(spec), mapping.clone(), to_commit);
    // The reader waits while the writer has a batch and another is queued. It ends when the receiver is dropped.
    let (sender, mut batches) = mpsc::channel(1);
    let reading = tokio::task::spawn_blocking(move || reader.run(&config, &sender));
    let mut writer = Writer::new(cx).await?;
    while !cx.is_stopping() {
        let Fetched { messages, position } = batches.recv().await.context("the Kafka reader stopped")??;
        let mut batch = Batch::new(messages);
        while let Some(next_messages) = writer.store(&mut batch).await? {
            // A witness must precede the next offset.
            let mut partial =
                Position { offsets: position.offsets.clone(), evidence: stored.borrow().evidence.clone() };
            for (id, next) in next_messages {
                let (topic, partition) = spec.partition_of(id);
                partial.set_next(topic, partition, Some(next));
            }
            key.write(&partial).await?;
            stored.send_replace(Arc::new(partial));
        }
        if position != *stored.borrow() {
            key.write(&*position).await?;
            stored.send_replace(position);
        }
        cx.status.running();
    }
    drop(batches);
    Ok(reading.await?)
}
