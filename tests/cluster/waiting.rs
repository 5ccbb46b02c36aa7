//! Pull requests that are waiting when the consumer's leader changes or goes down.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, jetstream};
use levee_tests::client::{api_ok, lead, leader, replicas_current};
use levee_tests::cluster::Cluster;
use levee_tests::raw::{Message, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// A client with one inbox for the requests to one consumer.
pub(crate) struct Puller {
    raw: Raw,
    subject: String,
    inbox: String,
}

impl Puller {
    pub(crate) async fn on(cluster: &Cluster, node: usize, stream: &str, consumer: &str) -> Result<Self> {
        let mut raw = Raw::connect(cluster.node(node).address()).await?;
        raw.hello(&json!({})).await?;
        let inbox = format!("inbox.{node}.{stream}.{consumer}");
        raw.send(format!("SUB {inbox} 1\r\n").as_bytes()).await?;
        Ok(Self { raw, subject: format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"), inbox })
    }

    pub(crate) async fn pull(&mut self, request: &Value) -> Result<()> {
        self.raw.publish(&self.subject, &self.inbox, "", &request.to_string()).await
    }

    /// The next delivery or status.
    pub(crate) async fn next(&mut self) -> Result<Message> {
        self.raw.next_message(PATIENCE).await
    }

    /// The next message, which must be a delivery.
    pub(crate) async fn delivery(&mut self) -> Result<Message> {
        let message = self.next().await?;
        ensure!(message.status().is_empty(), "{message:?}");
        Ok(message)
    }

    /// Acks without a confirmation.
    pub(crate) async fn ack(&mut self, message: &Message, kind: &str) -> Result<()> {
        self.raw.send(format!("PUB {} {}\r\n{kind}\r\n", message.reply, kind.len()).as_bytes()).await
    }
}

/// A delivery's size, as it counts against `max_bytes`.
pub(crate) fn size(message: &Message) -> usize {
    message.subject.len() + message.reply.len() + message.header.len() + message.payload.len()
}

/// Waits until a number in a consumer's info, such as `num_waiting`, has this value.
pub(crate) async fn info_shows(client: &Client, consumer: &str, field: &str, value: u64) -> Result<()> {
    wait_until(&format!("{field} of {consumer} is {value}"), PATIENCE, async || {
        let info = api_ok(client, &format!("CONSUMER.INFO.{consumer}"), &Value::Null).await?;
        ensure!(info[field] == value, "{info}");
        Ok(Some(()))
    })
    .await
}

/// Creates a stream, and for each node a consumer and a client there.
async fn work(cluster: &Cluster, replicas: usize) -> Result<Vec<(usize, Puller)>> {
    let client = cluster.client(0).await?;
    let stream = json!({ "name": "WORK", "subjects": ["work"], "num_replicas": replicas });
    api_ok(&client, "STREAM.CREATE.WORK", &stream).await?;
    let mut pullers = Vec::new();
    for node in 0..replicas {
        let name = format!("c{node}");
        let config =
            json!({ "durable_name": name, "ack_policy": "explicit", "ack_wait": 600_000_000_000_u64 });
        let consumer = json!({ "stream_name": "WORK", "config": config });
        api_ok(&client, &format!("CONSUMER.CREATE.WORK.{name}"), &consumer).await?;
        pullers.push((node, Puller::on(cluster, node, "WORK", &name).await?));
    }
    Ok(pullers)
}

/// Stores the message with this sequence, once.
async fn publish(client: &Client, seq: u64) -> Result<()> {
    wait_until("a message is stored", PATIENCE, async || {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Msg-Id", seq.to_string().as_str());
        let js = jetstream::new(client.clone());
        js.publish_with_headers("work", headers, "a message".into()).await?.await?;
        Ok(Some(()))
    })
    .await
}

/// Receives the first delivery of the message with this sequence, which is also its consumer sequence.
async fn receive(puller: &mut Puller, seq: u64) -> Result<Message> {
    let message = puller.delivery().await?;
    let numbers = message.reply.splitn(5, '.').nth(4).context("an ack subject")?;
    ensure!(numbers.starts_with(&format!("1.{seq}.{seq}.")), "expected {seq}, got {message:?}");
    Ok(message)
}

async fn step_down(cluster: &Cluster, client: &Client) -> Result<()> {
    let leading = cluster.index_of(&leader(client, "WORK").await?)?;
    lead(client, "WORK", cluster.node((leading + 1) % 3).name()).await
}

#[tokio::test]
async fn a_request_continues_with_what_is_left_after_a_step_down_a_stop_and_a_crash() -> Result<()> {
    const MAX_BYTES: usize = 10_000;
    let mut cluster = Cluster::three_steady().await?;
    let mut pullers = work(&cluster, 3).await?;
    let client = cluster.client(0).await?;
    let mut bytes = [0; 3];
    let mut all_receive = async |pullers: &mut Vec<(usize, Puller)>, seq: u64| -> Result<()> {
        publish(&client, seq).await?;
        for (node, puller) in pullers {
            let message = receive(puller, seq).await?;
            bytes[*node] += size(&message);
            // The confirmation says that the delivery is committed.
            client.request(message.reply, "+ACK".into()).await?;
        }
        Ok(())
    };
    for (_, puller) in &mut pullers {
        puller.pull(&json!({ "batch": 4, "max_bytes": MAX_BYTES })).await?;
    }
    all_receive(&mut pullers, 1).await?;

    step_down(&cluster, &client).await?;
    all_receive(&mut pullers, 2).await?;

    lead(&client, "WORK", cluster.node(1).name()).await?;
    cluster.stop(1).await?;
    pullers.remove(1);
    cluster.start(1)?;
    cluster.answers(1).await?;
    replicas_current(&client, "WORK", 3).await?;
    all_receive(&mut pullers, 3).await?;

    lead(&client, "WORK", cluster.node(1).name()).await?;
    info_shows(&client, "WORK.c0", "num_waiting", 1).await?;
    cluster.kill(1)?;
    all_receive(&mut pullers, 4).await?;

    for (node, puller) in &mut pullers {
        let end = puller.next().await?;
        let left =
            format!("Nats-Pending-Messages: 0\r\nNats-Pending-Bytes: {}\r\n", MAX_BYTES - bytes[*node]);
        ensure!(end.status() == "409 Batch Completed" && end.header.contains(&left), "{end:?}");
    }
    Ok(())
}

#[tokio::test]
async fn step_downs_under_load_repeat_no_delivery_lose_no_ack_and_keep_the_expiry() -> Result<()> {
    let cluster = Cluster::three_steady().await?;
    let mut pullers = work(&cluster, 3).await?;
    let client = cluster.client(0).await?;
    let is_done = std::cell::Cell::new(false);

    let transfers = async {
        for _ in 0..4 {
            step_down(&cluster, &client).await?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    let load = async {
        let mut seq = 0;
        while !is_done.get() {
            seq += 1;
            publish(&client, seq).await?;
            for (_, puller) in &mut pullers {
                puller.pull(&json!({ "batch": 1, "no_wait": true })).await?;
                let message = receive(puller, seq).await?;
                puller.ack(&message, "+ACK").await?;
            }
        }
        anyhow::Ok(())
    };
    tokio::try_join!(transfers, load)?;

    let expires = Duration::from_secs(2).as_nanos() as u64;
    for (node, puller) in &mut pullers {
        info_shows(&client, &format!("WORK.c{node}"), "num_ack_pending", 0).await?;
        puller.pull(&json!({ "batch": 7, "expires": expires })).await?;
    }
    step_down(&cluster, &client).await?;
    for (_, puller) in &mut pullers {
        let end = puller.next().await?;
        let is_whole = end.header.contains("Nats-Pending-Messages: 7\r\n");
        ensure!(end.status() == "408 Request Timeout" && is_whole, "{end:?}");
    }
    Ok(())
}

#[tokio::test]
async fn waiting_clients_are_notified_that_the_server_stops() -> Result<()> {
    let mut cluster = Cluster::one().await?;
    let (_, mut puller) = work(&cluster, 1).await?.remove(0);
    puller.pull(&json!({ "batch": 1 })).await?;
    info_shows(&cluster.client(0).await?, "WORK.c0", "num_waiting", 1).await?;

    cluster.stop(0).await?;

    assert_eq!(puller.next().await?.status(), "409 Server Shutdown");
    Ok(())
}
