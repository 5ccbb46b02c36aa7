//! Another account's JetStream through imports, and streams that capture imported, mapped or pushed messages.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::{self, consumer, kv};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::client::{api, api_ok, interest_spread, lead};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::fixture::{JETSTREAM, client, create_stream, holds, raw, start, store};

#[tokio::test]
async fn an_importer_publishes_pulls_acks_and_uses_keys_on_any_server() -> Result<()> {
    let cluster = start(3, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 1, "b").await?);
    let mut imported = jetstream::with_prefix(b.clone(), "JS.a.API");
    imported.set_timeout(PATIENCE);

    let (name, subjects) = ("ORDERS".to_owned(), vec!["orders.>".to_owned()]);
    let config = jetstream::stream::Config { name, subjects, num_replicas: 3, ..Default::default() };
    let stream = imported.create_stream(config).await?;
    lead(&a, "ORDERS", cluster.node(2).name()).await?;
    store(&b, "a.orders.new", 0..500, 1).await?;

    holds(&a, "ORDERS", 500).await?;
    ensure!(api(&b, "STREAM.INFO.ORDERS", &Value::Null).await?["error"]["err_code"] == 10059);
    let first = api_ok(&a, "STREAM.MSG.GET.ORDERS", &json!({ "seq": 1 })).await?["message"].take();
    ensure!(first["subject"] == "orders.new" && first["hdrs"].is_null(), "{first}");

    let config = consumer::pull::Config { durable_name: Some("PULL".to_owned()), ..Default::default() };
    let mut pull = stream.create_consumer(config).await?;
    let mut messages = pull.messages().await?;
    for number in 0..500 {
        let message = timeout(PATIENCE, messages.try_next()).await??.context("a message")?;
        ensure!(message.subject.as_str() == "orders.new" && message.payload == number.to_string());
        let acked = if number == 499 { message.double_ack().await } else { message.ack().await };
        acked.map_err(anyhow::Error::from_boxed)?;
    }
    ensure!(pull.info().await?.ack_floor.stream_sequence == 500);

    let bucket = kv::Config { bucket: "CONFIG".to_owned(), num_replicas: 3, ..Default::default() };
    let keys = imported.create_key_value(bucket).await?;
    wait_until("the bucket takes keys", PATIENCE, async || Ok(keys.put("color", "red".into()).await.ok()))
        .await?;
    ensure!(keys.get("color").await?.context("the key")? == "red");
    let own = jetstream::new(a).get_key_value("CONFIG").await?;
    ensure!(own.get("color").await?.context("the key")? == "red");
    Ok(())
}

#[tokio::test]
async fn a_push_consumer_waits_for_an_importer_and_obeys_its_flow_control() -> Result<()> {
    const MESSAGES: usize = 600;
    let cluster = start(3, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 1, "b").await?);
    create_stream(&a, json!({ "name": "ORDERS", "subjects": ["orders.>"], "num_replicas": 3 })).await?;
    lead(&a, "ORDERS", cluster.node(2).name()).await?;
    // More than the largest flow control window.
    for part in 0..6 {
        store(&a, "orders.new", part * 100..(part + 1) * 100, 60_000).await?;
    }
    let stream = jetstream::with_prefix(b, "JS.a.API").get_stream("ORDERS").await?;
    let config = consumer::push::Config {
        durable_name: Some("PUSH".to_owned()),
        deliver_subject: "to.b.push".to_owned(),
        ack_policy: consumer::AckPolicy::None,
        flow_control: true,
        idle_heartbeat: std::time::Duration::from_secs(10),
        ..Default::default()
    };
    let mut push = stream.create_consumer(config).await?;
    ensure!(push.info().await?.num_pending == MESSAGES as u64);

    let mut messages = push.messages().await?.take(MESSAGES).enumerate();

    while let Some((number, message)) = timeout(PATIENCE, messages.next()).await? {
        let message = message?;
        ensure!(message.subject.as_str() == "orders.new");
        ensure!(message.payload.trim_ascii() == number.to_string().as_bytes());
    }
    Ok(())
}

#[tokio::test]
async fn a_stream_stores_imported_and_mapped_messages_in_their_order() -> Result<()> {
    let cluster = start(1, JETSTREAM).await?;
    let b = client(&cluster, 0, "b").await?;
    create_stream(&b, json!({ "name": "ALL", "subjects": ["a.events.>", "new.*"] })).await?;

    raw(&cluster, 0, "b", "PUB new.1 0\r\n\r\nPUB old.2 0\r\n\r\nPUB new.3 0\r\n\r\n").await?;
    holds(&b, "ALL", 3).await?;
    raw(&cluster, 0, "a", "PUB events.4 0\r\n\r\nPUB new.5 0\r\n\r\n").await?;

    holds(&b, "ALL", 4).await?;
    for (seq, subject) in (1..).zip(["new.1", "new.2", "new.3", "a.events.4"]) {
        let stored = api_ok(&b, "STREAM.MSG.GET.ALL", &json!({ "seq": seq })).await?;
        ensure!(stored["message"]["subject"] == subject, "{stored}");
    }
    Ok(())
}

#[tokio::test]
async fn a_push_consumer_delivers_into_a_stream_that_lists_its_subject() -> Result<()> {
    let cluster = start(3, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 1, "b").await?);
    interest_spread(&[a.clone(), client(&cluster, 2, "a").await?]).await?;
    create_stream(&a, json!({ "name": "ORDERS", "subjects": ["orders.>"] })).await?;
    store(&a, "orders.new", 0..300, 1).await?;
    for (name, subject) in [("OWN", "copy"), ("OTHER", "to.b.copy")] {
        let config = json!({ "durable_name": name, "deliver_subject": subject, "ack_policy": "none" });
        let request = json!({ "stream_name": "ORDERS", "config": config });
        api_ok(&a, &format!("CONSUMER.CREATE.ORDERS.{name}"), &request).await?;
    }

    // The streams come after the consumers, which wait for them.
    create_stream(&a, json!({ "name": "COPY", "subjects": ["copy"], "num_replicas": 3 })).await?;
    create_stream(&b, json!({ "name": "COPY", "subjects": ["to.b.copy"] })).await?;
    store(&a, "orders.new", 300..400, 1).await?;

    for client in [&a, &b] {
        holds(client, "COPY", 400).await?;
        let last = api_ok(client, "STREAM.MSG.GET.COPY", &json!({ "seq": 400 })).await?["message"].take();
        ensure!(last["subject"] == "orders.new" && last["data"] == "Mzk5", "{last}");
    }
    Ok(())
}
