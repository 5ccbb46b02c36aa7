//! Stores 1000 orders, each once, and then bills them until it is stopped.

use std::error::Error as _;
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::context::{PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, Context, stream};
use async_nats::{Client, ConnectOptions, Error};
use futures::{StreamExt, TryStreamExt};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let servers = std::env::var("NATS_URL").unwrap_or_else(|_| "nats://127.0.0.1:4222".into());
    let options = ConnectOptions::new().ping_interval(Duration::from_secs(2));
    let client = options.connect(servers.split(',').collect::<Vec<_>>()).await?;
    let js = jetstream::new(client.clone());
    let orders = stream::Config {
        name: "ORDERS".into(),
        subjects: vec!["orders.>".into()],
        num_replicas: 3,
        ..Default::default()
    };
    let billing = pull::Config {
        durable_name: Some("billing".into()),
        ack_policy: AckPolicy::Explicit,
        ack_wait: Duration::from_secs(5),
        ..Default::default()
    };
    let billing = js.create_stream(orders).await?.create_consumer(billing).await?;

    let publishes = futures::stream::iter(1..=1000).map(|order| publish(&js, order));
    publishes.buffer_unordered(100).try_collect::<()>().await?; // Publishes in flight share a sync.
    println!("stored 1000 orders");

    loop {
        if let Err(error) = bill_batch(&client, &billing).await {
            eprintln!("fetching again: {error}");
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}

async fn publish(js: &Context, order: u32) -> Result<(), PublishError> {
    let (id, body) = (format!("order-{order}"), format!("order {order}"));
    let deadline = Instant::now() + Duration::from_secs(60); // Within the duplicate window.
    loop {
        let message = PublishMessage::build().message_id(&id).payload(body.clone().into());
        // The first await sends the message, and the second waits for its PubAck.
        match async { js.send_publish("orders.new", message).await?.await }.await {
            Err(error) if is_temporary(&error) && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
            outcome => return outcome.map(drop),
        }
    }
}

fn is_temporary(error: &PublishError) -> bool {
    use PublishErrorKind::{BrokenPipe, StreamNotFound, TimedOut};
    match error.source().and_then(|source| source.downcast_ref::<jetstream::Error>()) {
        Some(refusal) => refusal.code() == 503, // Includes 60002.
        None => matches!(error.kind(), StreamNotFound | TimedOut | BrokenPipe),
    }
}

async fn bill_batch(client: &Client, billing: &PullConsumer) -> Result<(), Error> {
    let batch = billing.batch().max_messages(100).expires(Duration::from_secs(1)).messages().await?;
    let bill = |message: jetstream::Message| async move {
        println!("billed {}", String::from_utf8_lossy(&message.payload)); // Your work, which may be repeated.
        // `double_ack` would take "no responders" for a confirmation.
        let reply = message.reply.clone().ok_or("a delivery without a reply subject")?;
        let ack = async_nats::Request::new().payload("+ACK".into()).timeout(Some(Duration::from_secs(5)));
        client.send_request(reply, ack).await?;
        Ok::<(), Error>(())
    };
    batch.try_for_each_concurrent(None, bill).await
}
