//! A durable consumer to a Kafka topic: at least once, and in order for each key.
//!
//! A message is acknowledged after Kafka has it. A consumer redelivers unacknowledged messages behind newer ones, so every run
//! begins by resetting it to its ack floor, and a missing or repeated delivery ends the run.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::Message;
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use futures::StreamExt as _;
use levee_events::codec::binary;
use levee_events::event::CONTENT_TYPE;
use levee_protocol::ids::StreamName;
use levee_protocol::subject::is_valid_filter;
use percent_encoding::percent_decode_str;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{DeliveryFuture, FutureProducer, FutureRecord, Producer as _};
use serde::Deserialize;
use serde_saphyr::Spanned;
use tokio::time::{Instant, timeout};

use super::{ATTRIBUTE_PREFIX, Cluster, KEY, LastError, PROBE_INTERVAL, REQUEST_TIMEOUT, Sasl, TOMBSTONE};
use crate::config::{Tls, check, check_name, check_optional};
use crate::context::Context;
use crate::writer::{ACK_TIMEOUT, BATCH_BYTES_MAX};
use crate::{dead_letters, headers, mapping};

const BATCH_MESSAGES_MAX: usize = 1000;
const PULL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    stream: Spanned<String>,
    consumer: Option<Spanned<String>>,
    #[serde(default)]
    filter_subjects: Vec<Spanned<String>>,
    brokers: Spanned<Vec<String>>,
    topic: Spanned<String>,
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
            // The Java client's partition for each key.
            ("partitioner", "murmur2_random"),
        ])
    }
}

pub(crate) async fn run(cx: &Context<'_>, spec: &Spec) -> anyhow::Result<()> {
    let mut producer = Producer::new(spec)?;
    producer.probe().await?;
    let mut next_probe = Instant::now() + PROBE_INTERVAL;
    let consumer = open_consumer(cx, spec).await?;
    let bytes_max = BATCH_BYTES_MAX + cx.jetstream.client().max_payload();
    let mut delivered = 0;
    while !cx.is_stopping() {
        let batch = timeout(ACK_TIMEOUT, pull(&consumer, bytes_max)).await;
        let batch = batch
            .ok()
            .context("the consumer does not respond, or a message has headers that are not UTF-8")??;
        for message in &batch {
            let info = message.info().map_err(anyhow::Error::from_boxed)?;
            delivered += 1;
            ensure!(
                info.consumer_sequence == delivered && info.delivered == 1,
                "the consumer delivered out of order, so it is reset to its ack floor"
            );
        }
        produce(cx, &mut producer, &batch).await?;
        if let Some((last, others)) = batch.split_last() {
            for message in others {
                message.ack().await.map_err(anyhow::Error::from_boxed).context("acknowledge")?;
            }
            let confirmed = timeout(ACK_TIMEOUT, last.double_ack()).await.context("acknowledge")?;
            confirmed.map_err(anyhow::Error::from_boxed).context("acknowledge")?;
        } else if Instant::now() >= next_probe {
            producer.probe().await?;
            next_probe = Instant::now() + PROBE_INTERVAL;
        }
        cx.status.running();
    }
    Ok(())
}

async fn open_consumer(cx: &Context<'_>, spec: &Spec) -> anyhow::Result<PullConsumer> {
    let name = spec.consumer.as_ref().map_or(&cx.connector.name, |name| &name.value);
    let what = || format!("consumer {name} of stream {}", spec.stream.value);
    let config = pull::Config {
        durable_name: Some(name.clone()),
        ack_policy: AckPolicy::Explicit,
        filter_subjects: spec.filter_subjects.iter().map(|filter| filter.value.clone()).collect(),
        max_ack_pending: BATCH_MESSAGES_MAX as i64,
        ..pull::Config::default()
    };
    let mut consumer =
        cx.jetstream.create_consumer_on_stream(config, &spec.stream.value).await.with_context(what)?;
    cx.ensure_lease()?;
    consumer.reset(None).await.with_context(what)?;
    Ok(consumer)
}

/// The messages that are available, or else the next one.
async fn pull(consumer: &PullConsumer, bytes_max: usize) -> anyhow::Result<Vec<Message>> {
    let mut batch = Vec::new();
    let mut available =
        consumer.fetch().max_messages(BATCH_MESSAGES_MAX).max_bytes(bytes_max).messages().await?;
    // Reaching `max_bytes` is an error too. Any other recurs in the next request.
    while let Some(Ok(message)) = available.next().await {
        batch.push(message);
    }
    if batch.is_empty() {
        let mut next = consumer.batch().max_messages(1).expires(PULL_TIMEOUT).messages().await?;
        batch.extend(next.next().await.transpose().map_err(anyhow::Error::from_boxed)?);
    }
    Ok(batch)
}

/// Returns once every message is in Kafka or is a dead letter. Kafka rejects a request as a whole, so the record that is at
/// fault is found by bisection.
async fn produce(cx: &Context<'_>, producer: &mut Producer<'_>, batch: &[Message]) -> anyhow::Result<()> {
    let mut waiting: VecDeque<&Message> = batch.iter().collect();
    let mut attempt_len_max = batch.len();
    while !waiting.is_empty() {
        let attempt: Vec<&Message> = waiting.drain(..attempt_len_max.min(waiting.len())).collect();
        let failed = producer.send(cx, &attempt).await?;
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
            dead_letter(cx, message, error).await?;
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

async fn dead_letter(cx: &Context<'_>, message: &Message, error: &KafkaError) -> anyhow::Result<()> {
    let info = message.info().map_err(anyhow::Error::from_boxed)?;
    let letter = mapping::Message {
        id: format!("{}:{}:{}", cx.connector.name, info.stream, info.stream_sequence),
        partition: 0,
        offset: 0,
        subject: Some(message.subject.clone()),
        headers: message.headers.clone().unwrap_or_default(),
        payload: message.payload.clone(),
        defect: None,
    };
    dead_letters::store(cx, &letter, &error.to_string()).await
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
        partitions.map_err(|error| self.errors.explain(error))?;
        self.errors.take();
        Ok(())
    }

    /// Waits for as long as Kafka is unavailable. Returns the messages that failed, in order.
    async fn send<'m>(
        &self,
        cx: &Context<'_>,
        messages: &[&'m Message],
    ) -> anyhow::Result<Vec<(&'m Message, KafkaError)>> {
        cx.ensure_lease()?;
        let (mut deliveries, mut refused) = (Vec::with_capacity(messages.len()), Vec::new());
        for (index, message) in messages.iter().enumerate() {
            match self.enqueue(message)? {
                Ok(delivery) => deliveries.push((*message, delivery)),
                Err(error) if is_about_record(&error) => dead_letter(cx, message, &error).await?,
                Err(error) => {
                    refused.extend(messages[index..].iter().map(|message| (*message, error.clone())));
                    break;
                }
            }
        }
        let mut failed = Vec::new();
        for (message, mut delivery) in deliveries {
            loop {
                match timeout(REQUEST_TIMEOUT, &mut delivery).await {
                    Ok(Ok(Ok(_))) => break cx.status.records.increment(1),
                    Ok(Ok(Err((error, _)))) => break failed.push((message, error)),
                    Ok(Err(_)) => bail!("the Kafka producer stopped"),
                    Err(_) => cx.status.fail(&self.errors.explain(anyhow!("Kafka does not acknowledge"))),
                }
            }
        }
        failed.extend(refused);
        Ok(failed)
    }

    fn enqueue(&self, message: &Message) -> anyhow::Result<Result<DeliveryFuture, KafkaError>> {
        let none = HeaderMap::new();
        let all = message.headers.as_ref().unwrap_or(&none);
        let key = self.key(all).unwrap_or_else(|| message.subject.as_bytes().into());
        let info = message.info().map_err(anyhow::Error::from_boxed)?;
        let sequence = info.stream_sequence.to_string();
        let origin =
            [("Nats-Stream", info.stream), ("Nats-Sequence", &sequence), ("Nats-Subject", &message.subject)];
        let own =
            origin.into_iter().map(|(name, value)| (Cow::Borrowed(name), Cow::Borrowed(value.as_bytes())));
        let mut kafka_headers = OwnedHeaders::new();
        for (name, value) in headers::pairs(all).filter_map(kafka_header).chain(own) {
            kafka_headers = kafka_headers.insert(Header { key: &name, value: Some(&*value) });
        }
        let mut record =
            FutureRecord::<[u8], [u8]>::to(&self.spec.topic.value).key(&key).headers(kafka_headers);
        if !message.payload.is_empty() || all.get(TOMBSTONE).is_none() {
            record = record.payload(&message.payload);
        }
        Ok(self.client.send_result(record).map_err(|(error, _)| error))
    }

    fn key<'h>(&self, all: &'h HeaderMap) -> Option<Cow<'h, [u8]>> {
        let names = [self.spec.key_header.as_deref(), Some(KEY), Some("ce-partitionkey")];
        names.into_iter().flatten().find_map(|name| Some(kafka_value(name, headers::find(all, name)?)))
    }
}

/// A NATS header in Kafka. A CloudEvents attribute is translated to the Kafka binding.
fn kafka_header<'h>((name, value): (&'h str, &'h str)) -> Option<(Cow<'h, str>, Cow<'h, [u8]>)> {
    let is_for_server = headers::strip_prefix(name, "nats-").is_some_and(|rest| rest != "Msg-Id");
    if is_for_server || name == KEY || name == TOMBSTONE {
        return None;
    }
    let kafka_name = match headers::strip_prefix(name, binary::PREFIX) {
        Some(CONTENT_TYPE) => "content-type".into(),
        Some(attribute) => [ATTRIBUTE_PREFIX, attribute].concat().to_ascii_lowercase().into(),
        None if name.eq_ignore_ascii_case("content-type") => "content-type".into(),
        None => name.into(),
    };
    Some((kafka_name, kafka_value(name, value)))
}

fn kafka_value<'h>(name: &str, value: &'h str) -> Cow<'h, [u8]> {
    match headers::strip_prefix(name, binary::PREFIX) {
        Some(_) => percent_decode_str(value).into(),
        None => headers::decode_value(value),
    }
}
