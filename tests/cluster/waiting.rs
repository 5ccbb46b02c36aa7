//! Pull requests that are waiting when the consumer's leader goes down.

use std::time::Duration;

use anyhow::Result;
use levee_tests::client::{api_ok, lead, leader};
use levee_tests::cluster::Cluster;
use levee_tests::raw::{Message, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

/// Creates a stream with one consumer per node. A client that gets an extra leader-change status pulls twice,
/// and must not take another client's message.
async fn work(cluster: &Cluster, replicas: usize) -> Result<()> {
    let client = cluster.client(0).await?;
    let stream = json!({ "name": "WORK", "subjects": ["work"], "num_replicas": replicas });
    api_ok(&client, "STREAM.CREATE.WORK", &stream).await?;
    for node in 0..replicas {
        let name = worker(node);
        let config = json!({ "durable_name": name, "ack_policy": "none" });
        let consumer = json!({ "stream_name": "WORK", "config": config });
        api_ok(&client, &format!("CONSUMER.CREATE.WORK.{name}"), &consumer).await?;
    }
    Ok(())
}

fn worker(node: usize) -> String {
    format!("worker-{node}")
}

/// A client that waits for a message.
struct Waiting(Raw);

impl Waiting {
    async fn on(cluster: &Cluster, node: usize) -> Result<Self> {
        let mut raw = Raw::connect(cluster.node(node).address()).await?;
        raw.hello(&json!({})).await?;
        raw.send(format!("SUB waiting.{node} 1\r\n").as_bytes()).await?;
        let mut waiting = Self(raw);
        waiting.wait(node).await?;
        Ok(waiting)
    }

    /// Sends a pull request while the stream is empty, and returns once the node has registered it.
    async fn wait(&mut self, node: usize) -> Result<()> {
        self.ask(node).await?;
        self.0.until_pong().await?;
        Ok(())
    }

    async fn ask(&mut self, node: usize) -> Result<()> {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.WORK.{}", worker(node));
        let inbox = format!("waiting.{node}");
        self.0.publish(&subject, &inbox, "", r#"{"batch":1,"expires":60000000000}"#).await
    }

    /// The message that finally arrives. Repeats the request after every leader-change status.
    async fn outcome(&mut self, node: usize) -> Result<Message> {
        loop {
            let message = self.0.next_message(PATIENCE).await?;
            if message.status() != "409 Leadership Change" {
                return Ok(message);
            }
            self.ask(node).await?;
        }
    }
}

/// Stores a message and checks that each waiting client receives it.
async fn all_are_served(cluster: &Cluster, waiting: &mut [(usize, Waiting)]) -> Result<()> {
    let client = cluster.any_client().await?;
    wait_until("a message is stored", PATIENCE, async || {
        let js = async_nats::jetstream::new(client.clone());
        js.publish("work", "a message".into()).await?.await?;
        Ok(Some(()))
    })
    .await?;
    for (node, waiting) in waiting {
        let message = waiting.outcome(*node).await?;
        assert_eq!((message.status(), &*message.payload), ("", "a message"), "on node {node}");
    }
    Ok(())
}

#[tokio::test]
async fn waiting_clients_are_served_by_the_next_leader() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    work(&cluster, 3).await?;
    let client = cluster.any_client().await?;
    let mut waiting = Vec::new();
    for node in 0..3 {
        waiting.push((node, Waiting::on(&cluster, node).await?));
    }

    let leading = cluster.index_of(&leader(&client, "WORK").await?)?;
    lead(&client, "WORK", cluster.node((leading + 1) % 3).name()).await?;
    all_are_served(&cluster, &mut waiting).await?;

    for (node, waiting) in &mut waiting {
        waiting.wait(*node).await?;
    }
    let leading = cluster.index_of(&leader(&client, "WORK").await?)?;
    cluster.kill(leading)?;
    waiting.retain(|(node, _)| *node != leading);
    all_are_served(&cluster, &mut waiting).await
}

#[tokio::test]
async fn waiting_clients_are_notified_that_the_server_stops() -> Result<()> {
    let mut cluster = Cluster::one().await?;
    work(&cluster, 1).await?;
    let mut waiting = Waiting::on(&cluster, 0).await?;

    cluster.stop(0).await?;

    assert_eq!(waiting.0.next_message(PATIENCE).await?.status(), "409 Server Shutdown");
    Ok(())
}

#[tokio::test]
async fn a_step_down_ends_waiting_requests_and_not_those_that_were_served() -> Result<()> {
    let cluster = Cluster::three().await?;
    work(&cluster, 3).await?;
    let client = cluster.any_client().await?;
    let mut waiting = Vec::new();
    for node in 0..3 {
        waiting.push((node, Waiting::on(&cluster, node).await?));
    }
    all_are_served(&cluster, &mut waiting).await?;
    for (node, Waiting(raw)) in &mut waiting {
        raw.send(format!("SUB second.{node} 2\r\n").as_bytes()).await?;
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.WORK.{}", worker(*node));
        raw.publish(&subject, &format!("second.{node}"), "", "1").await?;
        raw.until_pong().await?;
    }

    let leading = cluster.index_of(&leader(&client, "WORK").await?)?;
    lead(&client, "WORK", cluster.node((leading + 1) % 3).name()).await?;

    for (node, Waiting(raw)) in &mut waiting {
        // A server sends all its statuses at once.
        let statuses = raw.messages(1, Duration::from_millis(50)).await?;
        let is_for_second =
            |message: &Message| message.sid == "2" && message.status() == "409 Leadership Change";
        assert!(statuses.iter().all(is_for_second), "on node {node}: {statuses:?}");
    }
    Ok(())
}
