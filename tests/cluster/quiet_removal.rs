//! Replicas that are removed or stopped while they append and read: routine operations log no error.

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use bytes::Bytes;
use futures::StreamExt as _;
use levee_tests::client::{api_ok, holders, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::moving::{holds, is_levee};

/// Concurrent publishes per stream, so that some append is always queued.
const IN_FLIGHT: usize = 16;

fn config(name: &str, replicas: usize) -> Value {
    json!({ "name": name, "num_replicas": replicas, "max_msgs": 2000, "allow_direct": true })
}

/// Creates a stream with publishers, a consumer and direct gets, which run until the result is dropped.
async fn busy_stream(client: &Client, name: &str, replicas: usize) -> Result<JoinSet<()>> {
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config(name, replicas)).await?;
    let inbox = client.new_inbox();
    let deliveries = client.subscribe(inbox.clone()).await?;
    let consumer =
        json!({ "stream_name": name, "config": { "deliver_subject": inbox, "ack_policy": "none" } });
    api_ok(client, &format!("CONSUMER.CREATE.{name}"), &consumer).await?;

    let mut load = JoinSet::new();
    load.spawn(deliveries.for_each(|_| std::future::ready(())));
    let publishes = std::iter::repeat_n((name.to_owned(), Bytes::from(vec![0; 4096])), IN_FLIGHT);
    for (subject, payload) in publishes.chain([(format!("$JS.API.DIRECT.GET.{name}.{name}"), Bytes::new())]) {
        let client = client.clone();
        load.spawn(async move {
            loop {
                // Requests fail once the stream is gone.
                let _ = client.request(subject.clone(), payload.clone()).await;
            }
        });
    }
    wait_until("messages arrive", PATIENCE, async || {
        let info = api_ok(client, &format!("STREAM.INFO.{name}"), &Value::Null).await?;
        Ok((info["state"]["last_seq"].as_u64() > Some(50)).then_some(()))
    })
    .await?;
    Ok(load)
}

async fn stop_without_errors(mut cluster: Cluster) -> Result<()> {
    for index in (0..cluster.nodes().len()).rev() {
        ensure!(cluster.stop(index).await?.success(), "node {index} failed");
        let log = cluster.node(index).log();
        let errors: Vec<&str> = log.lines().filter(|line| line.contains("[ERR]")).collect();
        ensure!(errors.is_empty(), "node {index} logged {errors:#?}");
    }
    Ok(())
}

#[tokio::test]
async fn deleting_streams_under_load_logs_no_error() -> Result<()> {
    if !is_levee("deleting_streams_under_load_logs_no_error")? {
        return Ok(());
    }
    let cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;

    // Several at once, so that one stream's appends are queued behind another's fsync.
    let churn = async |name: &str, replicas: usize| {
        for _ in 0..5 {
            let _load = busy_stream(&client, name, replicas).await?;
            api_ok(&client, &format!("STREAM.DELETE.{name}"), &Value::Null).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(churn("A", 1), churn("B", 3), churn("C", 3), churn("D", 3))?;

    for index in 0..3 {
        holds(&cluster, index, 0).await?;
    }
    stop_without_errors(cluster).await
}

#[tokio::test]
async fn moving_scaling_down_and_stopping_under_load_log_no_error() -> Result<()> {
    if !is_levee("moving_scaling_down_and_stopping_under_load_log_no_error")? {
        return Ok(());
    }
    let cluster = Cluster::with(Setup { nodes: 4, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    let _load = busy_stream(&client, "MOVED", 3).await?;

    for is_leader in [false, true] {
        replicas_current(&client, "MOVED", 3).await?;
        let led_by = leader(&client, "MOVED").await?;
        let names = holders(&client, "MOVED").await?;
        let peer = names.iter().find(|name| (**name == led_by) == is_leader).context("no such replica")?;
        api_ok(&client, "STREAM.PEER.REMOVE.MOVED", &json!({ "peer": peer })).await?;
        holds(&cluster, cluster.index_of(peer)?, 0).await?;
    }
    api_ok(&client, "STREAM.UPDATE.MOVED", &config("MOVED", 1)).await?;
    wait_until("one replica is left", PATIENCE, async || {
        let info = api_ok(&client, "STREAM.INFO.MOVED", &Value::Null).await?;
        Ok((info["cluster"]["replicas"].is_null() && info["cluster"]["desired"].is_null()).then_some(()))
    })
    .await?;
    // The new replicas are still catching up when the stream is deleted.
    api_ok(&client, "STREAM.UPDATE.MOVED", &config("MOVED", 3)).await?;
    api_ok(&client, "STREAM.DELETE.MOVED", &Value::Null).await?;

    let _load = busy_stream(&client, "STOPPED", 3).await?;
    stop_without_errors(cluster).await
}
