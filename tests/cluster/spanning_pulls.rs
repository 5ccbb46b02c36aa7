//! Pull requests for a consumer that spans the partitions of a stream. Levee only.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, jetstream};
use levee_tests::client::{api_ok, leader};
use levee_tests::cluster::Cluster;
use levee_tests::raw::Message;
use levee_tests::skip;
use levee_tests::wait::PATIENCE;
use serde_json::{Value, json};

use crate::waiting::{Puller, info_shows, size};

const PARTITIONS: usize = 6;
const KEYS: usize = 60;
const MILLISECOND: u64 = 1_000_000;

/// Stores numbered messages. The number modulo [`KEYS`] is the key.
async fn publish(client: &Client, numbers: Range<usize>) -> Result<()> {
    let js = jetstream::new(client.clone());
    let mut acks = Vec::new();
    for number in numbers {
        acks.push(js.publish(format!("s.{}", number % KEYS), number.to_string().into()).await?);
    }
    for ack in acks {
        ack.await?;
    }
    Ok(())
}

/// Creates a consumer, and a client for it on the first node.
async fn consumer(cluster: &Cluster, name: &str, mut config: Value) -> Result<Puller> {
    config["durable_name"] = name.into();
    config["ack_policy"] = "explicit".into();
    config["ack_wait"] = (600_000 * MILLISECOND).into();
    let request = json!({ "stream_name": "S", "config": config });
    api_ok(&cluster.client(0).await?, &format!("CONSUMER.CREATE.S.{name}"), &request).await?;
    Puller::on(cluster, 0, "S", name).await
}

fn partition(message: &Message) -> String {
    message.reply.split('.').nth(2).unwrap_or_default().to_owned()
}

/// The deliveries up to the next status, and that status.
async fn until_status(puller: &mut Puller) -> Result<(Vec<Message>, Message)> {
    let mut deliveries = Vec::new();
    loop {
        let message = puller.next().await?;
        if !message.status().is_empty() {
            return Ok((deliveries, message));
        }
        deliveries.push(message);
    }
}

#[tokio::test]
async fn a_request_is_served_by_all_partitions_within_its_limits() -> Result<()> {
    let mut cluster = Cluster::three_steady().await?;
    if !cluster.program().is_levee() {
        skip::not_claimed("a_request_is_served_by_all_partitions_within_its_limits", "it is Levee's own");
        return Ok(());
    }
    let client = cluster.client(0).await?;
    let metadata = json!({ "levee.partitions": PARTITIONS.to_string(), "levee.key": "token:2" });
    let config = json!({ "name": "S", "subjects": ["s.*"], "num_replicas": 1, "metadata": metadata });
    api_ok(&client, "STREAM.CREATE.S", &config).await?;
    publish(&client, 0..10 * KEYS).await?;

    all_partitions_serve_and_keys_stay_in_order(&cluster).await.context("turns")?;
    bytes_and_limits_hold_for_the_whole_request(&cluster).await.context("limits")?;
    a_waiting_request_has_heartbeats_and_one_end(&cluster).await.context("waiting")?;
    keyed_deliveries_wait_for_acks_and_naks(&cluster).await.context("keys")?;
    a_partition_without_a_leader_stops_no_other(&mut cluster).await.context("failure")
}

async fn all_partitions_serve_and_keys_stay_in_order(cluster: &Cluster) -> Result<()> {
    let mut puller = consumer(cluster, "turns", json!({})).await?;
    let (mut received, mut partitions) = (Vec::new(), BTreeSet::new());
    while partitions.len() < PARTITIONS {
        puller.pull(&json!({ "batch": 1 })).await?;
        let message = puller.delivery().await?;
        partitions.insert(partition(&message));
        received.push(message);
    }

    puller.pull(&json!({ "batch": 1000, "no_wait": true })).await?;
    let (rest, end) = until_status(&mut puller).await?;
    received.extend(rest);
    ensure!(received.len() == 10 * KEYS && end.status() == "404 No Messages", "{}, {end:?}", received.len());
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for message in &received {
        let count = counts.entry(message.subject.as_str()).or_default();
        ensure!(message.payload.parse::<usize>()? / KEYS == *count, "out of order: {message:?}");
        *count += 1;
        puller.ack(message, "+ACK").await?;
    }
    info_shows(&cluster.client(0).await?, "S.turns", "num_ack_pending", 0).await
}

async fn bytes_and_limits_hold_for_the_whole_request(cluster: &Cluster) -> Result<()> {
    const MAX_BYTES: usize = 20_000;
    let mut puller = consumer(cluster, "limits", json!({ "max_batch": 550 })).await?;

    puller.pull(&json!({ "batch": 551 })).await?;
    ensure!(puller.next().await?.status() == "409 Exceeded MaxRequestBatch of 550");

    puller.pull(&json!({ "batch": 550, "max_bytes": MAX_BYTES })).await?;
    let mut left = (550, MAX_BYTES);
    // Bytes that are used up exactly end a request without a status.
    while left.1 > 0 {
        let message = puller.next().await?;
        if !message.status().is_empty() {
            let pending = format!("Nats-Pending-Messages: {}\r\nNats-Pending-Bytes: {}\r\n", left.0, left.1);
            let is_full = message.status() == "409 Message Size Exceeds MaxBytes" && left.1 < 100;
            ensure!(is_full && message.header.contains(&pending), "{message:?} with {left:?} left");
            break;
        }
        left = (left.0 - 1, left.1.checked_sub(size(&message)).context("too many bytes")?);
    }

    puller.pull(&json!({ "batch": 150, "max_bytes": 1_000_000 })).await?;
    let (deliveries, end) = until_status(&mut puller).await?;
    ensure!(
        deliveries.len() == 150 && end.status() == "409 Batch Completed",
        "{}, {end:?}",
        deliveries.len()
    );

    let mut stranger = Puller::on(cluster, 1, "S", "nobody").await?;
    stranger.pull(&json!({ "batch": 1 })).await?;
    ensure!(stranger.next().await?.status() == "503");
    Ok(())
}

async fn a_waiting_request_has_heartbeats_and_one_end(cluster: &Cluster) -> Result<()> {
    let client = cluster.client(0).await?;
    let mut puller = consumer(cluster, "waits", json!({ "deliver_policy": "new" })).await?;

    puller
        .pull(&json!({ "batch": 5, "expires": 2000 * MILLISECOND, "idle_heartbeat": 400 * MILLISECOND }))
        .await?;
    let mut heartbeats = 0;
    let end = loop {
        let message = puller.next().await?;
        if message.status() != "100 Idle Heartbeat" {
            break message;
        }
        heartbeats += 1;
    };
    ensure!((1..=5).contains(&heartbeats), "{heartbeats} heartbeats");
    ensure!(end.status() == "408 Request Timeout" && end.header.contains("Messages: 5\r\n"), "{end:?}");

    puller.pull(&json!({ "batch": KEYS + 1 })).await?;
    for number in 10 * KEYS..11 * KEYS {
        publish(&client, number..number + 1).await?;
        let message = puller.delivery().await?;
        ensure!(message.payload == number.to_string(), "{message:?}");
    }
    api_ok(&client, "CONSUMER.DELETE.S.waits", &Value::Null).await?;
    ensure!(puller.next().await?.status() == "409 Consumer Deleted");
    Ok(())
}

async fn keyed_deliveries_wait_for_acks_and_naks(cluster: &Cluster) -> Result<()> {
    let mut puller = consumer(cluster, "keyed", json!({ "metadata": { "levee.key": "token:2" } })).await?;
    puller.pull(&json!({ "batch": KEYS + 2 })).await?;
    let mut firsts = BTreeMap::new();
    for _ in 0..KEYS {
        let message = puller.delivery().await?;
        firsts.insert(message.payload.parse::<usize>()?, message);
    }
    ensure!(firsts.keys().copied().eq(0..KEYS), "{:?}", firsts.keys());

    puller.ack(&firsts[&3], "-NAK").await?;
    ensure!(puller.delivery().await?.payload == "3");
    puller.ack(&firsts[&4], "+ACK").await?;
    ensure!(puller.delivery().await?.payload == (KEYS + 4).to_string());
    Ok(())
}

/// The partitions have one replica each, so those of a dead node stay without a leader.
async fn a_partition_without_a_leader_stops_no_other(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.client(0).await?;
    let mut puller = consumer(cluster, "survives", json!({})).await?;
    let (mut reachable, mut lost) = (0, 0);
    for index in 0..PARTITIONS {
        let name = format!("S~{index}");
        let info = api_ok(&client, &format!("STREAM.INFO.{name}"), &Value::Null).await?;
        let messages = info["state"]["messages"].as_u64().context("a count")?;
        if leader(&client, &name).await? == cluster.node(2).name() {
            lost += messages;
        } else {
            reachable += messages;
        }
    }
    ensure!(reachable > 0 && lost > 0, "the partitions are spread over the nodes");

    cluster.kill(2)?;
    puller.pull(&json!({ "batch": reachable + lost, "expires": 4 * PATIENCE.as_nanos() as u64 })).await?;
    for _ in 0..reachable {
        puller.delivery().await?;
    }
    cluster.start(2)?;
    for _ in 0..lost {
        puller.delivery().await?;
    }
    Ok(())
}
