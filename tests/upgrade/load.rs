//! Clients that keep working through an upgrade, and the check that nothing was lost or duplicated.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use async_nats::jetstream::consumer::PullConsumer;
use levee_tests::checker::{Stored, check};
use levee_tests::client::{api_ok, lead, read_replica, replicas_current, take_within};
use levee_tests::cluster::Cluster;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::Workload;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

/// Streams with publishers, and their storage.
const STREAMS: [(&str, &str); 2] = [("FILE", "file"), ("MEMORY", "memory")];
/// The stream that is also mirrored and consumed.
const CONSUMED: &str = "FILE";

/// By stream sequence, whether the server has confirmed the ack.
type Deliveries = Arc<Mutex<BTreeMap<u64, bool>>>;

pub(crate) struct Load {
    publishers: Vec<Workload>,
    deliveries: Deliveries,
    /// Ends only with an error: a message was redelivered after its ack was confirmed.
    consumer: JoinHandle<anyhow::Error>,
}

impl Load {
    pub(crate) async fn start(cluster: &Cluster) -> Result<Self> {
        let client = cluster.any_client().await?;
        let mut publishers = Vec::new();
        for (name, storage) in STREAMS {
            let config = json!({
                "name": name, "subjects": [format!("{name}.>")], "storage": storage, "num_replicas": 3
            });
            api_ok(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
            publishers
                .push(Workload::start(vec![cluster.any_client().await?, cluster.any_client().await?], name));
        }
        let mirror = json!({ "name": "MIRROR", "mirror": { "name": CONSUMED }, "num_replicas": 3 });
        api_ok(&client, "STREAM.CREATE.MIRROR", &mirror).await?;
        let config =
            json!({ "durable_name": "worker", "ack_policy": "explicit", "ack_wait": 2_000_000_000_u64 });
        let request = json!({ "stream_name": CONSUMED, "config": config });
        api_ok(&client, &format!("CONSUMER.CREATE.{CONSUMED}.worker"), &request).await?;
        let worker = async_nats::jetstream::new(client).get_consumer_from_stream("worker", CONSUMED).await?;
        let deliveries = Deliveries::default();
        let consumer = tokio::spawn(consume(worker, Arc::clone(&deliveries)));
        Ok(Self { publishers, deliveries, consumer })
    }

    /// Moves the leadership of the loaded streams to `node`, and waits until each has stored more messages
    /// there.
    pub(crate) async fn lead_on(&self, client: &Client, node: &str) -> Result<()> {
        for stream in STREAMS.map(|(name, _)| name).into_iter().chain(["MIRROR"]) {
            lead(client, stream, node).await?;
            let mut first = None;
            wait_until(&format!("{stream} grows on {node}"), PATIENCE, async || {
                let last = last_sequence(client, stream).await?;
                Ok((last >= *first.get_or_insert(last) + 20).then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Every replica holds each acknowledged message once and in order, the mirror equals its origin, and the
    /// consumer got every message.
    pub(crate) async fn finish_and_verify(self, cluster: &Cluster) -> Result<()> {
        let client = cluster.any_client().await?;
        let mut acknowledged = BTreeMap::new();
        for ((stream, _), publishers) in STREAMS.into_iter().zip(self.publishers) {
            let messages: Vec<Stored> =
                publishers.finish().await?.into_iter().map(|one| one.message).collect();
            println!("{stream}: {} messages acknowledged", messages.len());
            acknowledged.insert(stream, messages);
        }
        let count = acknowledged[CONSUMED].len();
        wait_until("the mirror and the consumer have every message", PATIENCE, async || {
            let delivered = self.deliveries.lock().expect("no panic").len();
            let copied = last_sequence(&client, "MIRROR").await?;
            ensure!(
                self.consumer.is_finished() || (delivered, copied) == (count, count as u64),
                "{delivered}, {copied} of {count}"
            );
            Ok(Some(()))
        })
        .await?;
        self.consumer.abort();
        if let Ok(error) = self.consumer.await {
            return Err(error);
        }

        acknowledged.insert("MIRROR", acknowledged[CONSUMED].clone());
        for (stream, expected) in acknowledged {
            replicas_current(&client, stream, 3).await?;
            for node in cluster.nodes() {
                let read = read_replica(&client, stream, node.name()).await?;
                check(&expected, &read).with_context(|| format!("{stream} on {}", node.name()))?;
                ensure!(
                    read.len() == expected.len(),
                    "{stream} on {} has {} messages",
                    node.name(),
                    read.len()
                );
            }
        }
        Ok(())
    }
}

async fn last_sequence(client: &Client, stream: &str) -> Result<u64> {
    let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
    info["state"]["last_seq"].as_u64().context("last sequence")
}

async fn consume(worker: PullConsumer, deliveries: Deliveries) -> anyhow::Error {
    loop {
        // A pull fails while its server restarts; the next one goes to another server.
        let messages = take_within(&worker, 100, Duration::from_millis(200)).await.unwrap_or_default();
        let mut sequences = Vec::new();
        for message in &messages {
            let seq = message.info().expect("a JetStream message").stream_sequence;
            if *deliveries.lock().expect("no panic").entry(seq).or_default() {
                return anyhow::anyhow!("message {seq} was redelivered after its ack was confirmed");
            }
            sequences.push(seq);
        }
        let acks = futures::future::join_all(messages.iter().map(|message| message.double_ack())).await;
        let confirmed = sequences.into_iter().zip(acks).filter(|(_, ack)| ack.is_ok());
        deliveries.lock().expect("no panic").extend(confirmed.map(|(seq, _)| (seq, true)));
    }
}
