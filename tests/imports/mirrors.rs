//! Mirrors and sources of another account's streams, and of work queues that have workers.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use futures::StreamExt as _;
use levee_tests::archive::{backup, restore};
use levee_tests::client::{api_ok, lead, take_within};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::fixture::{JETSTREAM, client, create_stream, holds, start, store};

fn external(name: &str) -> Value {
    json!({ "name": name, "external": { "api": "JS.a.API", "deliver": "to.b" } })
}

async fn has_consumers(client: &Client, stream: &str, count: usize) -> Result<()> {
    wait_until(&format!("{stream} has {count} consumers"), PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await?;
        Ok((info["state"]["consumer_count"] == count).then_some(()))
    })
    .await
}

/// The numbers in a stream's messages.
async fn numbers(client: &Client, stream: &str) -> Result<Vec<usize>> {
    let stream = async_nats::jetstream::new(client.clone()).get_stream(stream).await?;
    let reader =
        stream.create_consumer(pull::Config { ack_policy: AckPolicy::None, ..Default::default() }).await?;
    let messages =
        take_within(&reader, usize::try_from(stream.cached_info().state.messages)?, PATIENCE).await?;
    messages.iter().map(|message| Ok(std::str::from_utf8(&message.payload)?.trim().parse()?)).collect()
}

#[tokio::test]
async fn a_mirror_and_a_source_copy_once_and_in_order_through_leader_changes_and_a_cut() -> Result<()> {
    let cluster = start(3, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 1, "b").await?);
    create_stream(&a, json!({ "name": "O", "subjects": ["orders.>"], "num_replicas": 3 })).await?;
    store(&a, "orders.eu.1", 0..200, 20_000).await?;
    for seq in [1, 50] {
        api_ok(&a, "STREAM.MSG.DELETE.O", &json!({ "seq": seq, "no_erase": true })).await?;
    }
    let mut filtered = external("O");
    filtered["filter_subject"] = json!("orders.eu.*");
    create_stream(&b, json!({ "name": "M", "mirror": external("O"), "num_replicas": 3 })).await?;
    create_stream(&b, json!({ "name": "S", "sources": [filtered], "num_replicas": 3 })).await?;

    for round in 0..3 {
        store(&a, "orders.eu.1", 200 + round * 100..300 + round * 100, 1).await?;
        let (client, stream) = [(&a, "O"), (&b, "M"), (&b, "S")][round];
        for node in [0, 2] {
            lead(client, stream, cluster.node(node).name()).await?;
        }
    }
    holds(&b, "M", 498).await?;
    holds(&b, "S", 498).await?;
    // Deliveries are lost while one server lacks the import, and the heartbeats reveal the gap.
    let import = r#"{ stream { account: A, subject: "to.b.>" } }"#;
    let other = r#"{ stream { account: A, subject: "to.b.>" }, prefix: elsewhere }"#;
    // A push consumer delivers only to a subscription of its own subject, which its heartbeats show.
    let (mut heartbeats, mut subjects) = (a.subscribe("to.b.>").await?, BTreeSet::new());
    let mut lost = futures::stream::SelectAll::new();
    while subjects.len() < 2 {
        let subject = tokio::time::timeout(PATIENCE, heartbeats.next()).await?.context("closed")?.subject;
        if subjects.insert(subject.to_string()) {
            lost.push(b.subscribe(format!("elsewhere.{subject}")).await?);
        }
    }
    for (from, to, numbers) in [(import, other, 500..550), (other, import, 550..600)] {
        for node in 0..3 {
            cluster.reload(node, &[(from, to)], "Reloaded server configuration").await?;
        }
        store(&a, "orders.eu.1", numbers, 1).await?;
    }
    ensure!(tokio::time::timeout(PATIENCE, lost.next()).await?.is_some());
    store(&a, "orders.us.1", 600..601, 1).await?;

    let state = holds(&b, "M", 599).await?["state"].take();
    ensure!(state["first_seq"] == 2 && state["last_seq"] == 601, "{state}");
    holds(&b, "S", 598).await?;
    let expected: Vec<usize> = (1..601).filter(|number| *number != 49).collect();
    ensure!(numbers(&b, "M").await? == expected && numbers(&b, "S").await? == expected[..598]);
    Ok(())
}

#[tokio::test]
async fn a_source_empties_another_accounts_work_queue_and_follows_its_recreation() -> Result<()> {
    let cluster = start(1, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 0, "b").await?);
    let queue = json!({ "name": "Q", "subjects": ["orders.>"], "retention": "workqueue" });
    create_stream(&a, queue.clone()).await?;
    store(&a, "orders.new", 0..2500, 1).await?;

    create_stream(&b, json!({ "name": "S", "sources": [external("Q")] })).await?;
    holds(&b, "S", 2500).await?;
    holds(&a, "Q", 0).await?;
    api_ok(&a, "STREAM.DELETE.Q", &Value::Null).await?;
    create_stream(&a, queue).await?;
    store(&a, "orders.new", 2500..2503, 1).await?;

    holds(&b, "S", 2503).await?;
    ensure!(numbers(&b, "S").await? == Vec::from_iter(0..2503));
    has_consumers(&a, "Q", 1).await?;
    api_ok(&b, "STREAM.DELETE.S", &Value::Null).await?;
    has_consumers(&a, "Q", 0).await
}

#[tokio::test]
async fn readers_notice_an_origin_that_is_restored_from_an_archive() -> Result<()> {
    let cluster = start(1, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 0, "b").await?);
    create_stream(&a, json!({ "name": "O", "subjects": ["orders.>"] })).await?;
    create_stream(&b, json!({ "name": "S", "sources": [external("O")] })).await?;
    create_stream(&b, json!({ "name": "M", "mirror": external("O") })).await?;
    store(&a, "orders.new", 0..2, 1).await?;
    let saved = backup(&a, "O", &json!({})).await?;
    store(&a, "orders.new", 2..5, 1).await?;
    holds(&b, "S", 5).await?;
    holds(&b, "M", 5).await?;

    api_ok(&a, "STREAM.DELETE.O", &Value::Null).await?;
    restore(&a, &json!({ "config": saved.config, "state": saved.state }), &saved.archive, 1000).await?;
    store(&a, "orders.new", 5..6, 1).await?;

    holds(&b, "S", 6).await?;
    ensure!(numbers(&b, "S").await? == Vec::from_iter(0..6));

    // The mirror stays stopped although the origin has passed it.
    store(&a, "orders.new", 6..9, 1).await?;
    holds(&b, "S", 9).await?;
    wait_until("the mirror has stopped", PATIENCE, async || {
        let info = api_ok(&b, "STREAM.INFO.M", &Value::Null).await?;
        Ok(info["mirror"]["error"].to_string().contains("sequences after 2 again").then_some(()))
    })
    .await?;
    ensure!(numbers(&b, "M").await? == Vec::from_iter(0..5));
    Ok(())
}

#[tokio::test]
async fn a_source_reads_through_a_consumer_that_the_other_account_created() -> Result<()> {
    let cluster = start(1, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 0, "b").await?);
    let config = json!({
        "durable_name": "FOR_B", "deliver_subject": "to.b.q", "ack_policy": "flow_control",
        "flow_control": true, "idle_heartbeat": 1_000_000_000,
    });
    let create_queue = async |numbers| {
        create_stream(&a, json!({ "name": "Q", "subjects": ["orders.>"], "retention": "workqueue" })).await?;
        api_ok(&a, "CONSUMER.CREATE.Q.FOR_B", &json!({ "stream_name": "Q", "config": config })).await?;
        store(&a, "orders.new", numbers, 1).await
    };
    create_queue(0..100).await?;
    let mut source = external("Q");
    source["consumer"] = json!({ "name": "FOR_B", "deliver_subject": "to.b.q" });

    create_stream(&b, json!({ "name": "S", "sources": [source] })).await?;

    holds(&a, "Q", 0).await?;
    // The new queue uses the same sequences.
    api_ok(&a, "STREAM.DELETE.Q", &Value::Null).await?;
    create_queue(100..103).await?;
    holds(&a, "Q", 0).await?;
    ensure!(numbers(&b, "S").await? == Vec::from_iter(0..103));
    Ok(())
}

#[tokio::test]
async fn a_mirror_without_an_import_says_so_and_copies_nothing() -> Result<()> {
    let cluster = start(1, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 0, "b").await?);
    create_stream(&b, json!({ "name": "O", "subjects": ["secret"] })).await?;
    store(&b, "secret", 0..1, 1).await?;

    create_stream(&a, json!({ "name": "M", "mirror": external("O") })).await?;

    let info = wait_until("the mirror reports an error", PATIENCE, async || {
        let info = api_ok(&a, "STREAM.INFO.M", &Value::Null).await?;
        Ok(info["mirror"]["error"].is_object().then_some(info))
    })
    .await?;
    let error = info["mirror"]["error"]["description"].as_str().context("a description")?;
    ensure!(
        error.contains("no responders on JS.a.API.CONSUMER.>") && info["state"]["messages"] == 0,
        "{info}"
    );
    Ok(())
}

#[tokio::test]
async fn a_work_queue_keeps_a_message_until_its_worker_and_all_sources_have_it() -> Result<()> {
    let cluster = start(1, JETSTREAM).await?;
    let (a, b) = (client(&cluster, 0, "a").await?, client(&cluster, 0, "b").await?);
    create_stream(&a, json!({ "name": "Q", "subjects": ["orders.>"], "retention": "workqueue" })).await?;
    let config = json!({ "durable_name": "WORKER", "ack_policy": "explicit" });
    api_ok(&a, "CONSUMER.CREATE.Q.WORKER", &json!({ "stream_name": "Q", "config": config })).await?;
    let jetstream = async_nats::jetstream::new(a.clone());
    let worker: PullConsumer = jetstream.get_consumer_from_stream("WORKER", "Q").await?;
    let work = async |count: usize| {
        let messages = take_within(&worker, count, PATIENCE).await?;
        for message in &messages {
            message.double_ack().await.map_err(anyhow::Error::from_boxed)?;
        }
        anyhow::Ok(messages.len())
    };
    create_stream(&b, json!({ "name": "FAR", "sources": [external("Q")] })).await?;
    let full = json!({ "name": "FULL", "sources": [{ "name": "Q" }], "max_msgs": 6, "discard": "new" });
    create_stream(&a, full).await?;
    has_consumers(&a, "Q", 3).await?;
    store(&a, "orders.new", 0..10, 1).await?;

    holds(&b, "FAR", 10).await?;
    holds(&a, "FULL", 6).await?;
    holds(&a, "Q", 10).await?;
    ensure!(work(8).await? == 8);
    // The source that is full still needs the last four.
    holds(&a, "Q", 4).await?;
    api_ok(&a, "STREAM.DELETE.FULL", &Value::Null).await?;
    holds(&a, "Q", 2).await?;
    ensure!(work(2).await? == 2);
    holds(&a, "Q", 0).await.map(drop)
}
