//! A temporary pull consumer without acks, on a connection of its own: the fast way to read a stream with limits retention.

use std::collections::VecDeque;
use std::rc::Rc;

use anyhow::{Context as _, bail, ensure};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{
    AckPolicy, AckReply, ConsumerConfig, ConsumerCreateRequest, DeliverPolicy, PullRequest, StreamInfo, call,
};
use levee_protocol::record::Record;
use levee_protocol::time::Nanos;
use levee_protocol::wire::headers::HeaderBlock;

use super::reader::Batch;
use super::side::{CLIENT_NAME, Side};
use crate::connection::raw::{RawClient, RawMessage};

/// The start of the names of these consumers.
pub(super) const NAME_PREFIX: &str = "levee-migrate-";
/// The server deletes the consumer of a command that was killed after this time.
const INACTIVE_THRESHOLD: Nanos = Nanos::from_secs(30);
const PULL_MESSAGES: u64 = 16_384;
const PULL_BYTES: usize = 4 << 20;
/// Room for the subjects of a message, which count against the bytes of a pull request.
const SUBJECT_BYTES: usize = 64 << 10;

/// A consumer and its connection.
pub(super) struct Pull {
    client: RawClient,
    stream: String,
    name: String,
    next_subject: String,
    inbox: String,
    bytes_max: usize,
    /// Pull requests sent. Each has its own reply subject, so that a late status cannot end the next one.
    requests: u64,
    /// Messages received, to detect a lost one.
    delivered: u64,
    /// Messages from this sequence on are in `received` or still to be delivered.
    position: u64,
    received: VecDeque<Record>,
    _counted: Rc<()>,
}

impl Pull {
    /// Creates a consumer that starts at `from`.
    pub(super) async fn open(side: &Side, info: &StreamInfo, from: u64) -> anyhow::Result<Self> {
        let mut client =
            RawClient::connect(&side.connection, CLIENT_NAME).await.context("a second connection")?;
        let inbox = side.client.nats().new_inbox();
        client.subscribe(&format!("{inbox}.*")).await?;
        let stream = &info.config.name;
        let name = format!("{NAME_PREFIX}{}", inbox.rsplit('.').next().unwrap_or_default());
        let threshold = match info.config.consumer_limits.inactive_threshold {
            Nanos::ZERO => INACTIVE_THRESHOLD,
            limit => limit.min(INACTIVE_THRESHOLD),
        };
        let config = ConsumerConfig {
            name: name.clone(),
            deliver_policy: DeliverPolicy::ByStartSequence,
            opt_start_seq: from,
            ack_policy: AckPolicy::None,
            inactive_threshold: threshold,
            mem_storage: true,
            num_replicas: 1,
            ..ConsumerConfig::default()
        };
        let request = ConsumerCreateRequest { stream_name: stream.clone(), config, ..Default::default() };
        side.call(call::consumer_create(&request)).await?;
        Ok(Self {
            client,
            next_subject: side.client.subject(&Endpoint::ConsumerNext.target(&[stream, &name])),
            stream: stream.clone(),
            name,
            inbox,
            bytes_max: PULL_BYTES.max(side.client.nats().max_payload() + SUBJECT_BYTES),
            requests: 0,
            delivered: 0,
            position: from,
            received: VecDeque::new(),
            _counted: Rc::clone(&side.pulls),
        })
    }

    /// Whether the consumer is at `from`, or so little before it that skipping is cheaper than a new consumer.
    pub(super) fn can_read(&self, from: u64) -> bool {
        from.checked_sub(self.position).is_some_and(|distance| distance <= PULL_MESSAGES)
    }

    /// The next messages from `from` up to `last`. `None` if the consumer has none now.
    pub(super) async fn read(&mut self, from: u64, last: u64) -> anyhow::Result<Option<Batch>> {
        self.position = from;
        loop {
            self.received.drain(..self.received.partition_point(|message| message.seq.0 < from));
            if let Some(newest) = self.received.back() {
                let through = newest.seq.0.min(last);
                let count = self.received.partition_point(|message| message.seq.0 <= through);
                self.position = through + 1;
                return Ok(Some(Batch { messages: self.received.drain(..count).collect(), through }));
            }
            self.fetch().await?;
            if self.received.is_empty() {
                return Ok(None);
            }
        }
    }

    /// Deletes the consumer. If that fails, it expires.
    pub(super) async fn close(self, side: &Side) {
        let _ = side.call(call::consumer_delete(&self.stream, &self.name)).await;
    }

    /// Sends one pull request and receives all of its messages, so that the server never waits for this client.
    async fn fetch(&mut self) -> anyhow::Result<()> {
        self.requests += 1;
        let inbox = format!("{}.{}", self.inbox, self.requests);
        let request = PullRequest {
            batch: PULL_MESSAGES as i64,
            max_bytes: self.bytes_max as i64,
            no_wait: true,
            ..PullRequest::default()
        };
        self.client.publish(&self.next_subject, &inbox, &request.encode()).await?;
        let (mut count, mut bytes) = (0, 0);
        while count < PULL_MESSAGES && bytes < self.bytes_max {
            let RawMessage { subject, reply, header, payload } = self.client.next().await?;
            let Some(delivery) = AckReply::parse(&reply) else {
                match HeaderBlock(&header).status() {
                    _ if subject != inbox => continue,
                    Some((404 | 408, _)) => break,
                    Some((409, _)) if count > 0 => break,
                    _ => bail!("the pull request ended with {}", header.trim_ascii().escape_ascii()),
                }
            };
            self.delivered += 1;
            ensure!(delivery.consumer_seq == self.delivered, "a delivery was lost");
            count += 1;
            bytes += subject.len() + reply.len() + header.len() + payload.len();
            let (seq, timestamp) = (delivery.stream_seq, delivery.timestamp);
            ensure!(
                self.received.back().is_none_or(|before| before.seq < seq),
                "deliveries are out of order"
            );
            self.received.push_back(Record { seq, timestamp, subject, header, payload });
        }
        Ok(())
    }
}
