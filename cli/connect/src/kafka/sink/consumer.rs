//! The sink's durable consumer, and its position in the bucket, which says what history the consumer refers to.
//!
//! A consumer redelivers unacknowledged messages behind newer ones, so every run begins by resetting it to its ack floor, and a
//! missing or repeated delivery ends the run.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use async_nats::{Client, Subject};
use bytes::Bytes;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::InfoRequest;
use levee_protocol::api::{
    AckPolicy, AckReply, ConsumerConfig, ConsumerCreateRequest, DeliverPolicy, PullRequest, call,
};
use levee_protocol::feed::Lineage;
use levee_protocol::history::{History, Verdict};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBlock;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Spec;
use crate::bucket::Key;
use crate::context::Context;
use crate::gap::Gap;
use crate::raw::{Inbox, ParsingInbox, Received};
use crate::writer::{ACK_TIMEOUT, BATCH_BYTES_MAX};

const BATCH_MESSAGES_MAX: usize = 1000;
/// The options that the consumer turns off, because a stream's defaults would otherwise reorder its messages.
const IN_STREAM_ORDER: [&str; 2] = ["levee.fair", "levee.priority"];
const PULL_TIMEOUT: Nanos = Nanos::from_secs(1);
/// A request that the user may not make gets no response.
const LINEAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A message of the stream.
pub(super) struct Delivery {
    pub(super) sequence: u64,
    pub(super) time: Timestamp,
    pub(super) subject: Bytes,
    pub(super) header: Bytes,
    pub(super) payload: Bytes,
    reply: Subject,
}

#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
struct Position {
    stream: String,
    consumer: String,
    /// When the consumer was created. A promotion keeps that.
    created: Timestamp,
    /// The highest sequence and the latest time of the messages that Kafka may have.
    sent: Option<(u64, Timestamp)>,
    /// The history of that sequence. `None` with nats-server, and for a user who may not read the stream's lineage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<History>,
}

impl Position {
    /// A batch that was pulled around a fork may be of either history, so the run ends and the next one locates the position.
    async fn check_history(&self, api: &levee_client::Client) -> anyhow::Result<()> {
        let Self { stream, history: Some(history), .. } = self else { return Ok(()) };
        let present = lineage_of(api, stream).await?.map(|lineage| lineage.history());
        ensure!(present.as_ref() == Some(history), "stream {stream} has begun another history");
        Ok(())
    }

    fn gap(&self, reason: String) -> Gap {
        let remedy = "send what the stream has now, whose Nats-Sequence may go back";
        Gap::new(reason, remedy, &Self { sent: None, ..self.clone() })
    }
}

pub(super) struct Consumer<'a> {
    api: levee_client::Client,
    client: Client,
    inbox: Box<dyn Inbox>,
    inbox_prefix: String,
    next_subject: String,
    /// Each pull request has its own reply subject, so that a late status can not end the next one.
    requests: u64,
    delivered: u64,
    key: &'a mut Key,
    saved: Option<Position>,
    position: Position,
}

impl<'a> Consumer<'a> {
    pub(super) async fn open(cx: &Context<'_>, spec: &Spec, key: &'a mut Key) -> anyhow::Result<Self> {
        let stream = &spec.stream.value;
        let name = spec.consumer.as_ref().map_or(&cx.connector.name, |name| &name.value);
        let what = || format!("consumer {name} of stream {stream}");
        let config = ConsumerConfig {
            durable_name: name.clone(),
            deliver_policy: spec
                .start_sequence
                .map_or(DeliverPolicy::All, |_| DeliverPolicy::ByStartSequence),
            opt_start_seq: spec.start_sequence.map_or(0, u64::from),
            ack_policy: AckPolicy::Explicit,
            filter_subjects: spec.filter_subjects.iter().map(|filter| filter.value.clone()).collect(),
            // Without a limit of its own it would take the stream's default, and could skip messages while Kafka is down.
            max_deliver: i32::MAX.into(),
            max_ack_pending: BATCH_MESSAGES_MAX as i64,
            ..ConsumerConfig::default()
        };
        let mut request = ConsumerCreateRequest { stream_name: stream.clone(), config, ..Default::default() };
        request.config.metadata = IN_STREAM_ORDER.map(|key| (key.to_owned(), "none".to_owned())).into();
        cx.client.call(call::consumer_create(&request)).await.with_context(what)?;
        cx.ensure_lease()?;
        let created = cx.client.call(call::consumer_reset(stream, name, 0)).await.with_context(what)?.created;
        let saved =
            key.read::<Position>().await?.filter(|saved| saved.stream == *stream && saved.consumer == *name);
        let sent = saved.as_ref().and_then(|saved| saved.sent);
        let lineage = if saved.as_ref().is_some_and(|saved| saved.history.is_some()) {
            // Going on without it would overwrite the saved history, so the run fails and is retried.
            lineage_of(&cx.client, stream).await?
        } else {
            lineage_of(&cx.client.with_timeout(LINEAGE_TIMEOUT), stream).await.unwrap_or_else(|error| {
                tracing::warn!(
                    "connector {}: only timestamps will show a restore or a promotion: {error:#}",
                    cx.connector.name
                );
                None
            })
        };
        let history = lineage.as_ref().map(Lineage::history);
        let position = Position { stream: stream.clone(), consumer: name.clone(), created, sent, history };
        if let Some((saved, lineage)) = saved.as_ref().zip(lineage)
            && let Some((history, (sent, _))) = saved.history.clone().zip(sent)
            && let Verdict::GoBack { seq, .. } = lineage.locate(&history.at(sent))
        {
            let reason = format!(
                "stream {stream} was restored, recovered or promoted, and uses the sequences after {seq} again; Kafka has \
                 messages up to {sent}"
            );
            return Err(position.gap(reason).into());
        }

        let client = cx.client.nats().clone();
        let inbox_prefix = client.new_inbox();
        let subject = format!("{inbox_prefix}.*");
        let inbox = match cx.open_inbox {
            Some(open) => {
                let name = format!("levee connect {} (deliveries)", cx.connector.name);
                open(name, subject).await.context("connect to NATS")?
            }
            None => Box::new(ParsingInbox::open(client.clone(), subject).await?),
        };
        Ok(Self {
            api: cx.client.clone(),
            client,
            inbox,
            inbox_prefix,
            next_subject: cx.client.subject(&Endpoint::ConsumerNext.target(&[stream, name])),
            requests: 0,
            delivered: 0,
            key,
            saved,
            position,
        })
    }

    /// The messages that are available, or else the next one.
    pub(super) async fn pull(&mut self) -> anyhow::Result<Vec<Delivery>> {
        let (mut batch, bytes_max) = (Vec::new(), BATCH_BYTES_MAX + self.client.max_payload());
        // Reaching `max_bytes` has a status too. Any other recurs in the next request.
        let available = PullRequest {
            batch: BATCH_MESSAGES_MAX as i64,
            no_wait: true,
            max_bytes: bytes_max as i64,
            ..PullRequest::default()
        };
        self.request(&available, &mut batch).await?;
        let next = PullRequest { batch: 1, expires: PULL_TIMEOUT, ..PullRequest::default() };
        if batch.is_empty()
            && let Some(status) = self.request(&next, &mut batch).await?
            && !matches!(HeaderBlock(&status).status(), Some((404 | 408, _)))
        {
            bail!("the pull request ended with {}", status.trim_ascii().escape_ascii());
        }
        if !batch.is_empty() {
            self.position.check_history(&self.api).await?;
        }
        self.check_messages(&batch)?;
        for delivery in &batch {
            let (sequence, time) = self.position.sent.unwrap_or_default();
            self.position.sent = Some((sequence.max(delivery.sequence), time.max(delivery.time)));
        }
        Ok(batch)
    }

    /// Adds the messages of one pull request to an empty batch. Returns the status that ended it, if any.
    async fn request(
        &mut self,
        request: &PullRequest,
        batch: &mut Vec<Delivery>,
    ) -> anyhow::Result<Option<Bytes>> {
        self.requests += 1;
        let own = format!("{}.{}", self.inbox_prefix, self.requests);
        self.inbox
            .request(self.next_subject.clone(), own.clone(), String::from_utf8(request.encode())?)
            .await
            .context("pull from NATS")?;
        let mut bytes = 0;
        while (batch.len() as i64) < request.batch && (request.max_bytes == 0 || bytes < request.max_bytes) {
            let received = timeout(ACK_TIMEOUT, self.inbox.receive())
                .await
                .ok()
                .context("the consumer does not respond")?;
            let Received { subject, reply, header, payload } = received.context("pull from NATS")?;
            let Some(info) = AckReply::parse(&reply) else {
                if subject == own {
                    return Ok(Some(header));
                }
                continue;
            };
            self.delivered += 1;
            ensure!(
                info.consumer_seq == self.delivered && info.attempt == 1,
                "the consumer delivered out of order, so it is reset to its ack floor"
            );
            bytes += (subject.len() + reply.len() + header.len() + payload.len()) as i64;
            let (sequence, time) = (info.stream_seq.0, info.timestamp);
            let reply = String::from_utf8_lossy(&reply).into_owned().into();
            batch.push(Delivery { sequence, time, subject, header, payload, reply });
        }
        Ok(None)
    }

    /// Finds the changes that no lineage records, such as a store that was replaced by a copy, or an archive that brings the same
    /// messages back under another identity. A message that has taken another's sequence is newer than all that were sent.
    fn check_messages(&self, batch: &[Delivery]) -> Result<(), Gap> {
        let Position { stream, consumer, created, sent, .. } = &self.position;
        let is_old = |delivery: &Delivery| sent.is_some_and(|(_, time)| delivery.time <= time);
        let reuses_sequence = |delivery: &Delivery| {
            !is_old(delivery) && sent.is_some_and(|(sequence, _)| delivery.sequence <= sequence)
        };
        // A new consumer that begins with a message that was sent before skips nothing.
        let reason = if self.saved.as_ref().is_some_and(|saved| saved.created != *created)
            && !batch.first().is_some_and(is_old)
        {
            format!(
                "stream {stream} or its consumer {consumer} was created again, and unsent messages, if any, are lost"
            )
        } else if batch.iter().any(reuses_sequence) {
            format!(
                "stream {stream} reuses sequences that Kafka already has, as after a restore or a promotion"
            )
        } else {
            return Ok(());
        };
        Err(self.position.gap(reason))
    }

    /// Notes in the bucket what has been pulled.
    pub(super) async fn save(&mut self) -> anyhow::Result<()> {
        if self.saved.as_ref() != Some(&self.position) {
            self.key.write(&self.position).await?;
            self.saved = Some(self.position.clone());
        }
        Ok(())
    }

    /// Returns when the server has confirmed the last ack.
    pub(super) async fn acknowledge(&mut self, batch: &[Delivery]) -> anyhow::Result<()> {
        let Some((last, others)) = batch.split_last() else { return Ok(()) };
        for delivery in others {
            self.client.publish(delivery.reply.clone(), Bytes::new()).await.context("acknowledge")?;
        }
        let confirmed = timeout(ACK_TIMEOUT, self.client.request(last.reply.clone(), Bytes::new())).await;
        confirmed.context("acknowledge")?.map(drop).context("acknowledge")
    }
}

async fn lineage_of(api: &levee_client::Client, stream: &str) -> anyhow::Result<Option<Lineage>> {
    let info = api.call(call::site_info(stream, &InfoRequest::default())).await;
    Ok(info.with_context(|| format!("read the lineage of stream {stream}"))?.lineage)
}
