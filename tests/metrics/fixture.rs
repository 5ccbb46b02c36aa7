//! Streams and consumers with known contents, and the files under test.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, Message};
use futures::StreamExt as _;
use levee_tests::client::{api_ok, leader};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

/// A valid name of a stream or consumer that would end a label or a series if it were not escaped.
pub(crate) const ODD_NAME: &str = "a\"b}{=,注文";
pub(crate) const ODD_DESCRIPTION: &str = "one\\\"}\ninjected_total 1\nзаказы";

/// A path below `deploy`.
pub(crate) fn deployed(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(path)
}

/// Creates a stream with the subjects `<name>.*`.
pub(crate) async fn create_stream(client: &Client, name: &str, replicas: usize) -> Result<()> {
    let config = json!({ "name": name, "subjects": [format!("{name}.*")], "num_replicas": replicas });
    create_stream_with(client, &config).await
}

pub(crate) async fn create_stream_with(client: &Client, config: &Value) -> Result<()> {
    let name = config["name"].as_str().context("a stream has a name")?;
    api_ok(client, &format!("STREAM.CREATE.{name}"), config).await?;
    leader(client, name).await.map(drop)
}

/// Creates a durable pull consumer that does not redeliver during a test. `more` overrides its settings.
pub(crate) async fn create_consumer(client: &Client, stream: &str, name: &str, more: Value) -> Result<()> {
    let mut config =
        json!({ "name": name, "durable_name": name, "ack_policy": "explicit", "ack_wait": HOUR });
    for (key, value) in more.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    let request = json!({ "stream_name": stream, "config": config });
    api_ok(client, &format!("CONSUMER.CREATE.{stream}.{name}"), &request).await.map(drop)
}

/// Publishes one message and waits for its PubAck.
pub(crate) async fn publish(client: &Client, subject: &str) -> Result<()> {
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Msg-Id", client.new_inbox());
    wait_until("a publish is acknowledged", PATIENCE, async || {
        let ack = client.request_with_headers(subject.to_owned(), headers.clone(), "x".into()).await?;
        let ack: Value = serde_json::from_slice(&ack.payload)?;
        ensure!(ack["seq"].as_u64() > Some(0), "{ack}");
        Ok(Some(()))
    })
    .await
}

/// Takes one message from a consumer.
pub(crate) async fn fetch(client: &Client, stream: &str, consumer: &str) -> Result<Message> {
    // Not `request`, which expects the reply on its inbox subject: a delivery keeps the message's subject.
    let inbox = client.new_inbox();
    let mut deliveries = client.subscribe(inbox.clone()).await?;
    client
        .publish_with_reply(format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"), inbox, "1".into())
        .await?;
    let message = tokio::time::timeout(PATIENCE, deliveries.next()).await?.context("the client is closed")?;
    ensure!(message.reply.is_some(), "{message:?}");
    Ok(message)
}

/// Acks a message and waits for the confirmation.
pub(crate) async fn ack(client: &Client, message: &Message) -> Result<()> {
    client.request(message.reply.clone().context("no ack subject")?, "+ACK".into()).await?;
    Ok(())
}

/// In nanoseconds.
pub(crate) const HOUR: u64 = 3_600_000_000_000;
