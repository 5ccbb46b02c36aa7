//! A stream with publishers and one durable consumer.
//!
//! The streams drop old messages, so the consumer's deliveries are the record of what was stored. They are compared with
//! the PubAcks, and so is whatever each replica still holds at the end.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::Client;
use async_nats::jetstream::Message;
use async_nats::jetstream::consumer::PullConsumer;
use levee_tests::checker::{Stored, check};
use levee_tests::client::{read_replica, take_within};
use levee_tests::cluster::Cluster;
use levee_tests::wait::wait_until;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::load::{self, ATTEMPT, Counters, STALL_MAX, count, request};

const CONSUMER: &str = "worker";
const PULL_TIME: Duration = Duration::from_millis(250);
const SECOND_NS: u64 = 1_000_000_000;

pub(crate) struct Plan {
    pub(crate) name: &'static str,
    pub(crate) publishers: usize,
    retention: &'static str,
    storage: &'static str,
    /// The pause between two messages of a publisher.
    pause: Duration,
    /// The size of every fifth message. Those of ORDERS keep the value log's garbage collection busy.
    large_bytes: usize,
}

pub(crate) static FLOWS: [Plan; 3] = [
    Plan {
        name: "ORDERS",
        publishers: 2,
        retention: "limits",
        storage: "file",
        pause: Duration::from_millis(60),
        large_bytes: 64 << 10,
    },
    Plan {
        name: "JOBS",
        publishers: 1,
        retention: "workqueue",
        storage: "file",
        pause: Duration::from_millis(80),
        large_bytes: 2 << 10,
    },
    Plan {
        name: "EVENTS",
        publishers: 1,
        retention: "interest",
        storage: "memory",
        pause: Duration::from_millis(120),
        large_bytes: 2 << 10,
    },
];

/// More than the publishers of a stream send in [`STALL_MAX`], so that no message is dropped before its delivery.
const MESSAGES_MAX: u64 = 4000;

pub(crate) struct Flow {
    plan: &'static Plan,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    acknowledged: Vec<Stored>,
    /// By sequence, each delivered message and whether the server confirmed its ack.
    delivered: BTreeMap<u64, (Stored, bool)>,
    redeliveries: u64,
}

impl Flow {
    pub(crate) async fn create(client: &Client, plan: &'static Plan) -> Result<Self> {
        let name = plan.name;
        let config = json!({
            "name": name, "subjects": [format!("{name}.>")], "num_replicas": 3, "retention": plan.retention,
            "storage": plan.storage, "max_msgs": MESSAGES_MAX, "duplicate_window": 120 * SECOND_NS,
        });
        request(client, &format!("STREAM.CREATE.{name}"), &config).await?;
        let config = json!({ "durable_name": CONSUMER, "ack_policy": "explicit", "ack_wait": 3 * SECOND_NS });
        let consumer = json!({ "stream_name": name, "config": config });
        request(client, &format!("CONSUMER.CREATE.{name}.{CONSUMER}"), &consumer).await?;
        Ok(Self { plan, history: Mutex::default() })
    }

    pub(crate) fn name(&self) -> &'static str {
        self.plan.name
    }

    /// Publishes one message at a time, until the load is stopped.
    pub(crate) async fn publish(
        self: Arc<Self>,
        client: Client,
        publisher: usize,
        counters: Arc<Counters>,
    ) -> Result<()> {
        let subject = format!("{}.{publisher}", self.plan.name);
        let mut number = 0;
        while counters.pace(self.plan.pause).await {
            number += 1;
            let id = format!("{subject}-{number}");
            let seq = load::publish(&client, &subject, &id, self.payload(number).into()).await?;
            let message = Stored { seq, subject: subject.clone(), id, body: number.to_string() };
            self.history().acknowledged.push(message);
            count(&counters.published);
        }
        Ok(())
    }

    /// The message's number, repeated up to its size.
    fn payload(&self, number: u64) -> String {
        let word = format!("{number} ");
        word.repeat(if number.is_multiple_of(5) { self.plan.large_bytes } else { 200 } / word.len())
    }

    /// Checks a message's payload, and reduces it to its number.
    fn checked(&self, message: Stored) -> Result<Stored> {
        let number = message.body.split(' ').next().and_then(|number| number.parse().ok());
        let number = number.filter(|number| message.body == self.payload(*number));
        let number = number
            .with_context(|| format!("message {} ({}) has a wrong payload", message.seq, message.id))?;
        Ok(Stored { body: number.to_string(), ..message })
    }

    /// Pulls and acks until a delivery violates a guarantee.
    pub(crate) async fn consume(self: Arc<Self>, client: Client, counters: Arc<Counters>) -> Result<()> {
        let jetstream = async_nats::jetstream::new(client);
        let worker: PullConsumer = jetstream.get_consumer_from_stream(CONSUMER, self.plan.name).await?;
        loop {
            let Ok(Ok(messages)) = timeout(ATTEMPT, take_within(&worker, 100, PULL_TIME)).await else {
                sleep(PULL_TIME).await;
                continue;
            };
            let sequences = messages.iter().map(|message| self.record_delivery(message));
            let sequences: Vec<u64> = sequences.collect::<Result<_>>().context(self.plan.name)?;
            let acks = messages.iter().map(|message| timeout(ATTEMPT, message.double_ack()));
            for (seq, ack) in sequences.into_iter().zip(futures::future::join_all(acks).await) {
                count(&counters.delivered);
                if matches!(ack, Ok(Ok(()))) {
                    self.history().delivered.entry(seq).and_modify(|(_, is_confirmed)| *is_confirmed = true);
                }
            }
        }
    }

    fn record_delivery(&self, message: &Message) -> Result<u64> {
        let seq = message.info().map_err(|error| anyhow!("{error}"))?.stream_sequence;
        let id =
            message.headers.as_ref().and_then(|headers| headers.get(async_nats::header::NATS_MESSAGE_ID));
        let stored = self.checked(Stored {
            seq,
            subject: message.subject.to_string(),
            id: id.map(ToString::to_string).unwrap_or_default(),
            body: String::from_utf8_lossy(&message.payload).into_owned(),
        })?;
        let mut history = self.history();
        if let Some((before, is_confirmed)) = history.delivered.insert(seq, (stored.clone(), false)) {
            ensure!(before == stored, "{before:?} was delivered again as {stored:?}");
            ensure!(!is_confirmed, "message {seq} was delivered again after its ack was confirmed");
            history.redeliveries += 1;
        }
        Ok(seq)
    }

    /// Call it once the publishers have stopped. Returns a line for the summary.
    pub(crate) async fn verify(&self, cluster: &Cluster, client: &Client) -> Result<String> {
        let name = self.plan.name;
        let acknowledged = self.history().acknowledged.clone();
        ensure!(!acknowledged.is_empty(), "nothing was published");
        wait_until("the consumer has settled every message", STALL_MAX, async || {
            let info = request(client, &format!("CONSUMER.INFO.{name}.{CONSUMER}"), &Value::Null).await?;
            ensure!(info["num_pending"] == 0 && info["num_ack_pending"] == 0, "{info}");
            Ok(Some(()))
        })
        .await?;
        let delivered: Vec<Stored> = self.history().delivered.values().map(|(one, _)| one.clone()).collect();
        check(&acknowledged, &delivered).context("among the deliveries")?;
        ensure!(delivered.len() == acknowledged.len(), "more messages were delivered than published");

        let retained = if self.plan.retention == "limits" { MESSAGES_MAX as usize } else { 0 };
        let expected = &delivered[delivered.len().saturating_sub(retained)..];
        for node in cluster.nodes() {
            let read = read_replica(client, name, node.name()).await.context(node.name().to_owned())?;
            let read: Vec<Stored> = read.into_iter().map(|one| self.checked(one)).collect::<Result<_>>()?;
            check(expected, &read).context(node.name().to_owned())?;
            ensure!(
                read.len() == expected.len(),
                "{} has {} messages, not {}",
                node.name(),
                read.len(),
                expected.len()
            );
        }
        Ok(format!(
            "{name}: {} messages acknowledged and delivered, {} redeliveries; {} retained on every replica",
            acknowledged.len(),
            self.history().redeliveries,
            expected.len()
        ))
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
