//! The log that servers keep for an absent replica, and release when no replica needs it.

use anyhow::{Result, ensure};
use async_nats::Client;
use bytes::Bytes;
use levee_tests::client::{api_ok, lead, leader, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::moving::is_levee;

const MIB: u64 = 1 << 20;
const MESSAGE_BYTES: usize = 512 << 10;
const SNAPSHOT: &str = "a snapshot replaced the state";

/// Creates a stream on the subject of its name.
async fn create(client: &Client, name: &str, mut config: Value) -> Result<()> {
    config["name"] = name.into();
    config["num_replicas"] = 3.into();
    api_ok(client, &format!("STREAM.CREATE.{name}"), &config).await?;
    replicas_current(client, name, 3).await
}

async fn publish(client: &Client, stream: &str, mib: u64) -> Result<()> {
    let mut js = async_nats::jetstream::new(client.clone());
    js.set_timeout(PATIENCE);
    let payload = Bytes::from(vec![7; MESSAGE_BYTES]);
    for _ in 0..mib * MIB / MESSAGE_BYTES as u64 {
        js.publish(stream.to_owned(), payload.clone()).await?.await?;
    }
    Ok(())
}

/// Waits until the server keeps an amount of log for other replicas that is in this range of MiB.
async fn keeps(node: &Node, mib: std::ops::Range<u64>) -> Result<()> {
    wait_until(&format!("{} keeps {mib:?} MiB", node.name()), PATIENCE, async || {
        let kept = node.metric("levee_raft_catch_up_log_bytes").await? as u64 / MIB;
        ensure!(mib.contains(&kept), "it keeps {kept} MiB");
        Ok(Some(()))
    })
    .await
}

async fn start(options: &str) -> Result<Cluster> {
    let extra = format!("levee {{ {options} }}");
    Cluster::with(Setup { nodes: 3, extra, ..Setup::steady() }).await
}

#[tokio::test]
async fn a_returning_server_receives_what_it_missed_from_a_new_leader_within_the_budget() -> Result<()> {
    if !is_levee("a_returning_server_receives_what_it_missed_from_a_new_leader_within_the_budget")? {
        return Ok(());
    }
    let mut cluster = start("catch_up_log_size: 16MB").await?;
    let client = cluster.client(0).await?;
    let streams = [
        ("FILE", json!({}), 24),
        ("MEMORY", json!({ "storage": "memory" }), 16),
        ("BUCKET", json!({ "max_msgs_per_subject": 1 }), 8),
    ];
    for (name, config, _) in &streams {
        create(&client, name, config.clone()).await?;
        lead(&client, name, "n1").await?;
    }

    // Only the bucket's 8 MiB count against the budget, because the other messages are live.
    cluster.stop(2).await?;
    for (name, _, mib) in &streams {
        publish(&client, name, *mib).await?;
    }
    for index in 0..2 {
        keeps(cluster.node(index), 46..49).await?;
    }
    for (name, ..) in &streams {
        lead(&client, name, "n2").await?;
    }
    cluster.start(2)?;
    for (name, ..) in &streams {
        replicas_current(&client, name, 3).await?;
    }
    ensure!(!cluster.node(2).log().contains(SNAPSHOT), "{}", cluster.node(2).log());
    for index in 0..2 {
        keeps(cluster.node(index), 0..1).await?;
    }

    // Beyond the budget, the bucket's log is given up, and the stream's is not.
    cluster.stop(2).await?;
    publish(&client, "FILE", 4).await?;
    publish(&client, "BUCKET", 40).await?;
    cluster.node(1).logs("the log is given up", PATIENCE, "the log is no longer kept").await?;
    keeps(cluster.node(1), 3..5).await?;
    cluster.start(2)?;
    for (name, messages) in [("FILE", 56), ("BUCKET", 1)] {
        replicas_current(&client, name, 3).await?;
        ensure!(read_replica(&client, name, "n3").await?.len() == messages);
    }
    ensure!(cluster.node(2).log().matches(SNAPSHOT).count() == 1, "{}", cluster.node(2).log());
    let id = regex::Regex::new("ing a snapshot .*[0-9a-f]{16}")?;
    for node in cluster.nodes() {
        ensure!(!id.is_match(&node.log()), "a server is not named: {}", node.log());
    }
    Ok(())
}

#[tokio::test]
async fn the_leader_reports_the_snapshot_of_a_replica_that_lacks_only_a_few_entries() -> Result<()> {
    if !is_levee("the_leader_reports_the_snapshot_of_a_replica_that_lacks_only_a_few_entries")? {
        return Ok(());
    }
    let mut cluster = start("catch_up_log_age: 1s, catch_up_snapshot_rate: 1MB").await?;
    let client = cluster.client(0).await?;
    create(&client, "FILE", json!({})).await?;
    lead(&client, "FILE", "n1").await?;

    cluster.stop(2).await?;
    publish(&client, "FILE", 24).await?;
    // A secure delete purges the log up to its message.
    api_ok(&client, "STREAM.MSG.DELETE.FILE", &json!({ "seq": 48 })).await?;
    for index in 0..2 {
        cluster.node(index).logs("the log is purged", PATIENCE, "overwriting securely deleted").await?;
    }
    cluster.start(2)?;

    wait_until("the leader reports the progress", PATIENCE, async || {
        let index = cluster.index_of(&leader(&client, "FILE").await?)?;
        let problemz = cluster.node(index).monitoring("/problemz").await?.to_string();
        ensure!(problemz.contains("% of a snapshot"), "{problemz}");
        Ok(Some(()))
    })
    .await
}

/// Waits until the value log of each running server is smaller than this.
async fn values_shrink(cluster: &Cluster, mib: u64) -> Result<()> {
    for node in cluster.running().map(|index| cluster.node(index)) {
        // On a slow disk, the store pauses for long between two passes of cleaning.
        wait_until(&format!("{} reclaims the space", node.name()), 4 * PATIENCE, async || {
            let mut bytes = 0;
            for file in std::fs::read_dir(node.store().join("jetstream/values"))? {
                bytes += file?.metadata()?.len();
            }
            ensure!(bytes < mib * MIB, "it has {} MiB", bytes / MIB);
            Ok(Some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_logs_of_many_buckets_are_released_although_a_server_never_returns() -> Result<()> {
    if !is_levee("the_logs_of_many_buckets_are_released_although_a_server_never_returns")? {
        return Ok(());
    }
    let mut cluster = start("catch_up_log_age: 1s").await?;
    let client = cluster.client(0).await?;
    let names: Vec<String> = (0..16).map(|number| format!("BUCKET{number}")).collect();
    for name in &names {
        create(&client, name, json!({ "max_msgs_per_subject": 1 })).await?;
    }

    // No bucket has much log by itself, and none quiesces while a member is away.
    cluster.stop(2).await?;
    for name in &names {
        leader(&client, name).await?;
        publish(&client, name, 10).await?;
    }

    values_shrink(&cluster, 120).await
}
