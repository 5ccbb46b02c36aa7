//! Kafka topics to subjects.
//!
//! The lease holder assigns all partitions to itself and does not join the consumer group, so a takeover waits for no
//! rebalance. Its position is in the bucket. It also commits the offsets to the group, for Kafka's lag monitoring and as the
//! start of a connector that has no position.
//!
//! Hot path: a thread reads and maps the next batch while the writer stores the previous one. A payload is copied once.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use async_nats::{HeaderMap, HeaderName};
use bytes::Bytes;
use levee_events::codec::binary;
use levee_protocol::time::Timestamp;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Headers as _};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use serde::Deserialize;
use serde_saphyr::Spanned;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{ATTRIBUTE_PREFIX, Cluster, KEY, LastError, PROBE_INTERVAL, REQUEST_TIMEOUT, Sasl, TOMBSTONE};
use crate::bucket::Key;
use crate::config::{Start, Tls, check};
use crate::context::Context;
use crate::headers;
use crate::mapping::{Mapping, Message, Record};
use crate::writer::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, Batch, Writer};

const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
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

/// The next offset of each partition of each topic. `None` is the partition's beginning.
type Offsets = BTreeMap<String, BTreeMap<i32, Option<i64>>>;

struct Fetched {
    messages: Vec<Message>,
    /// The position after these messages.
    offsets: Offsets,
}

pub(crate) async fn run(
    cx: &Context<'_>,
    spec: &Arc<Spec>,
    mapping: &Mapping,
    mut position: Key,
) -> anyhow::Result<()> {
    let offsets: Offsets = position.read().await?.unwrap_or_default();
    let mut config = spec.config()?;
    config.set(
        "group.id",
        spec.group.clone().unwrap_or_else(|| format!("levee-connect-{}", cx.connector.name)),
    );
    let (stored, to_commit) = watch::channel(offsets.clone());
    let mut reader = Reader {
        spec: Arc::clone(spec),
        mapping: mapping.clone(),
        offsets,
        assigned: BTreeSet::new(),
        stored: to_commit,
    };
    // The reader waits while the writer has a batch and another is queued. It ends when the receiver is dropped.
    let (sender, mut batches) = mpsc::channel(1);
    let reading = tokio::task::spawn_blocking(move || reader.run(&config, &sender));
    let mut writer = Writer::new(cx).await?;
    while !cx.is_stopping() {
        let Fetched { messages, offsets } = batches.recv().await.context("the Kafka reader stopped")??;
        let mut batch = Batch::new(messages);
        while let Some(next_messages) = writer.store(&mut batch).await? {
            let mut partial = offsets.clone();
            for (id, next) in next_messages {
                let (topic, partition) = spec.partition_of(id);
                advance(&mut partial, topic, partition, next);
            }
            position.write(&partial).await?;
            stored.send_replace(partial);
        }
        if offsets != *stored.borrow() {
            position.write(&offsets).await?;
            stored.send_replace(offsets);
        }
        cx.status.running();
    }
    drop(batches);
    Ok(reading.await?)
}

struct Reader {
    spec: Arc<Spec>,
    mapping: Mapping,
    /// The position after the last message that was read.
    offsets: Offsets,
    assigned: BTreeSet<(String, i32)>,
    /// The position after the last message that was stored.
    stored: watch::Receiver<Offsets>,
}

type Consumer = BaseConsumer<LastError>;

impl Reader {
    fn run(&mut self, config: &ClientConfig, batches: &mpsc::Sender<anyhow::Result<Fetched>>) {
        let consumer: Consumer = match config.create_with_context(LastError::default()) {
            Ok(consumer) => consumer,
            Err(error) => return drop(batches.blocking_send(Err(super::without_value(error)))),
        };
        match self.read(&consumer, batches) {
            Ok(()) => self.commit(&consumer),
            Err(error) => {
                // librdkafka reports the cause through the queue.
                let deadline = Instant::now() + POLL_TIMEOUT;
                while Instant::now() < deadline && !matches!(consumer.poll(POLL_TIMEOUT), Some(Ok(_))) {}
                let _ = batches.blocking_send(Err(consumer.context().explain(error)));
            }
        }
    }

    fn read(
        &mut self,
        consumer: &Consumer,
        batches: &mpsc::Sender<anyhow::Result<Fetched>>,
    ) -> anyhow::Result<()> {
        let (mut next_probe, mut next_commit) = (Instant::now(), Instant::now());
        loop {
            if Instant::now() >= next_probe {
                self.assign_new_partitions(consumer)?;
                self.skip_transaction_markers(consumer)?;
                consumer.context().take();
                next_probe = Instant::now() + PROBE_INTERVAL;
            }
            if Instant::now() >= next_commit && self.stored.has_changed().unwrap_or(false) {
                self.commit(consumer);
                next_commit = Instant::now() + COMMIT_INTERVAL;
            }
            let messages = self.poll(consumer)?;
            if batches.blocking_send(Ok(Fetched { messages, offsets: self.offsets.clone() })).is_err() {
                return Ok(());
            }
        }
    }

    fn assign_new_partitions(&mut self, consumer: &Consumer) -> anyhow::Result<()> {
        let mut new = TopicPartitionList::new();
        for topic in &self.spec.topics.value {
            let partitions = super::partitions(consumer.client(), topic)?;
            if !self.offsets.contains_key(topic) {
                let offsets = first_offsets(consumer, topic, &partitions, self.spec.start)?;
                self.offsets.insert(topic.clone(), offsets);
            }
            for partition in partitions {
                if self.assigned.insert((topic.clone(), partition)) {
                    // A partition that was added later is read from its beginning.
                    let next = self.offsets[topic].get(&partition).copied().flatten();
                    new.add_partition_offset(
                        topic,
                        partition,
                        next.map_or(Offset::Beginning, Offset::Offset),
                    )?;
                }
            }
        }
        if new.count() > 0 {
            consumer.incremental_assign(&new).context("assign Kafka partitions")?;
        }
        Ok(())
    }

    /// Markers have offsets but are not delivered. A position in front of one would be out of range once it has expired.
    fn skip_transaction_markers(&mut self, consumer: &Consumer) -> anyhow::Result<()> {
        for element in consumer.position()?.elements() {
            if let Offset::Offset(next) = element.offset() {
                advance(&mut self.offsets, element.topic(), element.partition(), next);
            }
        }
        Ok(())
    }

    /// Waits for one message, and adds those that are already fetched.
    fn poll(&mut self, consumer: &Consumer) -> anyhow::Result<Vec<Message>> {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        while messages.len() < BATCH_MESSAGES_MAX && bytes < BATCH_BYTES_MAX {
            match consumer.poll(if messages.is_empty() { POLL_TIMEOUT } else { Duration::ZERO }) {
                None => break,
                Some(Ok(record)) => {
                    let message = self.message(&record);
                    bytes += message.payload.len() + headers::block_bytes(&message.headers);
                    messages.push(message);
                    advance(&mut self.offsets, record.topic(), record.partition(), record.offset() + 1);
                }
                // One broker is unreachable, and librdkafka turns to the partitions' next leaders.
                Some(Err(KafkaError::MessageConsumption(
                    RDKafkaErrorCode::BrokerTransportFailure | RDKafkaErrorCode::Resolve,
                ))) => break,
                Some(Err(KafkaError::MessageConsumption(RDKafkaErrorCode::AutoOffsetReset))) => {
                    return Err(anyhow!(
                        "Kafka no longer has the next record (to continue without it, set the property \
                         auto.offset.reset to earliest)"
                    ));
                }
                Some(Err(error)) => return Err(anyhow!("read from Kafka: {error}")),
            }
        }
        Ok(messages)
    }

    fn message(&self, source: &BorrowedMessage<'_>) -> Message {
        let (topic, partition) = (source.topic(), source.partition());
        let millis = source.timestamp().to_millis();
        let mut record = Record {
            id: format!("{topic}:{partition}:{}", source.offset()),
            partition: self.spec.partition_id(topic, partition),
            offset: source.offset(),
            time: millis.and_then(|millis| millis.checked_mul(1_000_000)).map(Timestamp),
            payload: Bytes::copy_from_slice(source.payload().unwrap_or_default()),
            ..Record::default()
        };
        // rdkafka panics on a header name that is not UTF-8.
        let all = || source.headers().map(|all| all.iter().collect::<Vec<_>>()).unwrap_or_default();
        let foreign = catch_unwind(AssertUnwindSafe(all)).unwrap_or_else(|_| {
            record.defect = Some("the name of a header is not UTF-8".to_owned());
            Vec::new()
        });
        for header in &foreign {
            append_header(&mut record.headers, header.key, header.value.unwrap_or_default());
        }
        if let Some(key) = source.key() {
            record.headers.insert(const { HeaderName::from_static(KEY) }, headers::encode_value(key));
        }
        if let Some(millis) = millis {
            record.headers.insert(const { HeaderName::from_static("Kafka-Timestamp") }, millis.to_string());
        }
        if source.payload().is_none() {
            record.headers.insert(TOMBSTONE, "true");
        }
        self.mapping.message(record, &|field| match field {
            "topic" => Some(Cow::Borrowed(topic)),
            "partition" => Some(partition.to_string().into()),
            "key" => source.key().map(String::from_utf8_lossy),
            _ => {
                let name = field.strip_prefix(HEADER_FIELD)?;
                foreign.iter().find(|header| header.key == name)?.value.map(String::from_utf8_lossy)
            }
        })
    }

    /// The position in the bucket is authoritative, so a failed commit is only logged.
    fn commit(&mut self, consumer: &Consumer) {
        let mut list = TopicPartitionList::new();
        let stored = self.stored.borrow_and_update().clone();
        for (topic, partition) in &self.assigned {
            if let Some(Some(next)) = stored.get(topic).and_then(|offsets| offsets.get(partition)) {
                let _ = list.add_partition_offset(topic, *partition, Offset::Offset(*next));
            }
        }
        if list.count() > 0
            && let Err(error) = consumer.commit(&list, CommitMode::Async)
        {
            tracing::warn!(
                "connector {}: failed to commit offsets to Kafka: {error}",
                self.mapping.connector
            );
        }
    }
}

fn advance(offsets: &mut Offsets, topic: &str, partition: i32, next: i64) {
    if let Some(partitions) = offsets.get_mut(topic) {
        partitions.insert(partition, Some(next));
    }
}

/// Where a topic without a position begins: at the group's offsets, or else as configured.
fn first_offsets(
    consumer: &Consumer,
    topic: &str,
    partitions: &[i32],
    start: Start,
) -> anyhow::Result<BTreeMap<i32, Option<i64>>> {
    let mut list = TopicPartitionList::new();
    for partition in partitions {
        list.add_partition(topic, *partition);
    }
    let committed = consumer.committed_offsets(list, REQUEST_TIMEOUT).context("read the group's offsets")?;
    let mut offsets = BTreeMap::new();
    for element in committed.elements() {
        element.error().context("read the group's offsets")?;
        let next = match (element.offset(), start) {
            (Offset::Offset(next), _) => Some(next),
            (_, Start::Earliest) => None,
            (_, Start::Latest) => {
                Some(consumer.fetch_watermarks(topic, element.partition(), REQUEST_TIMEOUT)?.1)
            }
        };
        offsets.insert(element.partition(), next);
    }
    Ok(offsets)
}

/// Adds a Kafka header. A CloudEvents attribute is translated to the NATS binding.
fn append_header(all: &mut HeaderMap, name: &str, value: &[u8]) {
    match (name.strip_prefix(ATTRIBUTE_PREFIX), std::str::from_utf8(value)) {
        (Some(attribute), Ok(value)) => {
            let name = [binary::PREFIX, attribute].concat();
            headers::append_foreign(all, name.as_bytes(), binary::encode_value(value).as_bytes());
        }
        _ => headers::append_foreign(all, name.as_bytes(), value),
    }
}
