//! A durable consumer to a Kafka topic: at least once, and in order for each key.
//!
//! A message is acknowledged after Kafka has it.

mod consumer;
mod record;

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use levee_protocol::ids::StreamName;
use levee_protocol::subject::is_valid_filter;
use levee_protocol::wire::headers::HeaderBlock;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer as _, PurgeConfig};
use serde::Deserialize;
use serde_saphyr::Spanned;
use tokio::time::{Instant, timeout};

use self::consumer::{Consumer, Delivery};
use self::record::{Record, Time};
use super::{Cluster, LastError, PROBE_INTERVAL, REQUEST_TIMEOUT, Sasl};
use crate::bucket::Key;
use crate::config::{Tls, check, check_name, check_optional};
use crate::context::Context;
use crate::headers::{self, Headers};
use crate::{dead_letters, mapping};

const PURGE_INTERVAL: Duration = Duration::from_millis(100);
/// A message above librdkafka's default batch size is sent alone, because many topics refuse it.
const LARGE_BYTES: usize = 1_000_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    stream: Spanned<String>,
    consumer: Option<Spanned<String>>,
    #[serde(default)]
    filter_subjects: Vec<Spanned<String>>,
    start_sequence: Option<NonZeroU64>,
    brokers: Spanned<Vec<String>>,
    topic: Spanned<String>,
    partition: Option<u16>,
    key_header: Option<String>,
    tls: Option<Spanned<Tls>>,
    sasl: Option<Sasl>,
    #[serde(default)]
    properties: BTreeMap<String, Spanned<String>>,
}

impl Spec {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        check(&self.stream, |name| StreamName::parse(name).map(drop).map_err(|error| anyhow!("{error}")))?;
        check_optional(self.consumer.as_ref(), |name| check_name(name))?;
        for filter in &self.filter_subjects {
            check(filter, |filter| {
                ensure!(is_valid_filter(filter.as_bytes()), "{filter:?} is not a subject");
                Ok(())
            })?;
        }
        check(&self.topic, |topic| super::check_topic(topic))?;
        self.config().map(drop)
    }

    fn config(&self) -> anyhow::Result<ClientConfig> {
        let Self { brokers, tls, sasl, properties, .. } = self;
        Cluster { brokers, tls: tls.as_ref(), sasl: sasl.as_ref(), properties }.config(&[
            ("enable.idempotence", "true"),
            // No record may overtake one that failed. A broker accepts any first sequence from a new producer, so it
            // would not detect that with several requests in flight.
            ("enable.gapless.guarantee", "true"),
            ("max.in.flight", "1"),
            // This producer's retries are deduplicated by Kafka, and those of its successor are not.
            ("message.timeout.ms", "0"),
            // The highest value, so that the topic decides what is too large. `batch.size` still limits batches.
            ("message.max.bytes", "1000000000"),
            // The Java client's partition for each key.
            ("partitioner", "murmur2_random"),
        ])
    }
}

pub(crate) async fn run(cx: &Context<'_>, spec: &Spec, key: &mut Key) -> anyhow::Result<()> {
    let mut producer = Producer::new(spec)?;
    producer.probe().await?;
    let mut next_probe = Instant::now() + PROBE_INTERVAL;
    let mut consumer = Consumer::open(cx, spec, key).await?;
    while !cx.is_stopping() {
        let batch = consumer.pull().await?;
        // A failed save must not cancel the batch, which would then be written twice.
        let (saved, produced) = tokio::join!(consumer.save(), produce(cx, &mut producer, &batch));
        produced?;
        consumer.acknowledge(&batch).await?;
        saved?;
        if batch.is_empty() && Instant::now() >= next_probe {
            producer.probe().await?;
            next_probe = Instant::now() + PROBE_INTERVAL;
        }
        cx.status.running();
    }
    Ok(())
}

/// Returns once every message is in Kafka or is a dead letter. Kafka rejects a request as a whole, so the record that is at
/// fault is found by bisection.
async fn produce(cx: &Context<'_>, producer: &mut Producer<'_>, batch: &[Delivery]) -> anyhow::Result<()> {
    let mut waiting: VecDeque<&Delivery> = batch.iter().collect();
    let mut attempt_len_max = batch.len();
    while !waiting.is_empty() {
        let is_small = |message: &&&Delivery| message.header.len() + message.payload.len() <= LARGE_BYTES;
        let attempt_len = waiting.iter().take(attempt_len_max).take_while(is_small).count().max(1);
        let attempt: Vec<&Delivery> = waiting.drain(..attempt_len).collect();
        let mut failed = producer.send(cx, &attempt, Time::Original).await?;
        if failed
            .iter()
            .any(|(_, error)| error.rdkafka_error_code() == Some(RDKafkaErrorCode::InvalidTimestamp))
        {
            let again: Vec<&Delivery> = failed.iter().map(|(message, _)| *message).collect();
            let (name, count) = (&cx.connector.name, again.len());
            tracing::warn!(
                "connector {name}: the topic rejected a timestamp, so {count} records get the current time"
            );
            *producer = Producer::new(producer.spec)?;
            failed = producer.send(cx, &again, Time::Now).await?;
        }
        let Some((_, first_error)) = failed.first() else {
            attempt_len_max = (attempt_len_max * 2).min(batch.len());
            continue;
        };
        let Some((message, error)) = failed.iter().find(|(_, error)| is_about_record(error)) else {
            return Err(producer.errors.explain(anyhow!("write to Kafka: {first_error}")));
        };
        // After a gap, a producer accepts no more records.
        *producer = Producer::new(producer.spec)?;
        if attempt.len() == 1 {
            dead_letter(cx, producer.spec, message, error).await?;
        } else {
            attempt_len_max = attempt.len() / 2;
            for (message, _) in failed.into_iter().rev() {
                waiting.push_front(message);
            }
        }
    }
    Ok(())
}

fn is_about_record(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{InvalidRecord, MessageBatchTooLarge, MessageSizeTooLarge};
    matches!(error.rdkafka_error_code(), Some(InvalidRecord | MessageBatchTooLarge | MessageSizeTooLarge))
}

async fn dead_letter(
    cx: &Context<'_>,
    spec: &Spec,
    message: &Delivery,
    error: &KafkaError,
) -> anyhow::Result<()> {
    let mut all = Headers::default();
    for (name, value) in HeaderBlock(&message.header).iter() {
        let line = std::str::from_utf8(value).ok().filter(|text| !text.contains(['\r', '\n']));
        all.append(
            &headers::encode_name(name),
            &line.map_or_else(|| headers::encode_value(value), Into::into),
        );
    }
    let subject =
        std::str::from_utf8(&message.subject).ok().filter(|subject| !subject.contains(['\r', '\n']));
    let letter = mapping::Message {
        id: format!("{}:{}:{}", cx.connector.name, spec.stream.value, message.sequence),
        partition: 0,
        offset: 0,
        subject: subject.map(|subject| subject.to_owned().into()),
        headers: all,
        payload: message.payload.clone(),
        defect: None,
        row: None,
    };
    // Another history of the stream has the same sequences.
    let unique_id = format!("{}@{}", letter.id, message.time.0);
    dead_letters::store(cx, &letter, &unique_id, &error.to_string()).await
}

struct Producer<'a> {
    spec: &'a Spec,
    client: FutureProducer<LastError>,
    errors: LastError,
}

impl<'a> Producer<'a> {
    fn new(spec: &'a Spec) -> anyhow::Result<Self> {
        let errors = LastError::default();
        let client = spec.config()?.create_with_context(errors.clone()).map_err(super::without_value)?;
        Ok(Self { spec, client, errors })
    }

    async fn probe(&self) -> anyhow::Result<()> {
        let (client, topic) = (self.client.clone(), self.spec.topic.value.clone());
        let partitions =
            tokio::task::spawn_blocking(move || super::partitions(client.client(), &topic)).await?;
        let partitions = partitions.map_err(|error| self.errors.explain(error))?;
        if let Some(wanted) = self.spec.partition {
            ensure!(
                partitions.contains(&wanted.into()),
                "topic {} has no partition {wanted}",
                self.spec.topic.value
            );
        }
        self.errors.take();
        Ok(())
    }

    /// Waits for as long as Kafka is unavailable. Returns the messages that failed, in order.
    async fn send<'m>(
        &self,
        cx: &Context<'_>,
        messages: &[&'m Delivery],
        time: Time,
    ) -> anyhow::Result<Vec<(&'m Delivery, KafkaError)>> {
        cx.ensure_lease()?;
        let (mut deliveries, mut refused) = (Vec::with_capacity(messages.len()), Vec::new());
        for (index, message) in messages.iter().enumerate() {
            match self.enqueue(message, time) {
                Ok(delivery) => deliveries.push((*message, delivery)),
                Err(error) if is_about_record(&error) => dead_letter(cx, self.spec, message, &error).await?,
                Err(error) => {
                    refused.extend(messages[index..].iter().map(|message| (*message, error.clone())));
                    break;
                }
            }
        }
        let mut failed = Vec::new();
        for (message, mut delivery) in deliveries {
            let mut next_report = Instant::now() + REQUEST_TIMEOUT;
            loop {
                match timeout(PURGE_INTERVAL, &mut delivery).await {
                    Ok(Ok(Ok(_))) => break cx.status.records.increment(1),
                    Ok(Ok(Err((error, _)))) => break failed.push((message, error)),
                    Ok(Err(_)) => bail!("the Kafka producer stopped"),
                    // librdkafka purges its queue once at a fatal error. A record that was in flight may return to the
                    // queue after that, and would wait for ever.
                    Err(_) if self.client.client().fatal_error().is_some() => {
                        self.client.purge(PurgeConfig::default().queue().non_blocking());
                    }
                    Err(_) if Instant::now() < next_report => {}
                    Err(_) => {
                        cx.status
                            .fail(&self.errors.explain(anyhow!("Kafka has not acknowledged the records")));
                        next_report += REQUEST_TIMEOUT;
                    }
                }
            }
        }
        failed.extend(refused);
        Ok(failed)
    }

    fn enqueue(&self, message: &Delivery, time: Time) -> Result<DeliveryFuture, KafkaError> {
        let Record { key, value, timestamp_ms, headers } = Record::new(message, self.spec, time);
        let mut record = FutureRecord::<[u8], [u8]>::to(&self.spec.topic.value).headers(headers);
        (record.key, record.partition) = (key.as_deref(), self.spec.partition.map(i32::from));
        (record.payload, record.timestamp) = (value, timestamp_ms);
        self.client.send_result(record).map_err(|(error, _)| error)
    }
}
