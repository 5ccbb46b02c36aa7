//! A flipped bit in a table file of one stream stops neither the server nor its other streams.

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{api_ok, lead, replicas_current};
use levee_tests::cluster::{Cluster, Node};
use levee_tests::disk::{files, flip};
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{base64, skip};
use serde_json::{Value, json};

/// Together more than one block of a table file, and too little to be moved to the value log.
const MESSAGES: u64 = 24;

fn payload(stream: &str, seq: u64) -> String {
    format!("{stream} number {seq:03} ").repeat(if stream == "A" { 70 } else { 1 })
}

async fn publish(client: &Client, stream: &str, seq: u64) -> Result<()> {
    wait_until(&format!("{stream} stores message {seq}"), PATIENCE, async || {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Msg-Id", seq.to_string());
        let ack =
            client.request_with_headers(stream.to_owned(), headers, payload(stream, seq).into()).await?;
        let ack: Value = serde_json::from_slice(&ack.payload)?;
        ensure!(ack["seq"] == seq, "{ack}");
        Ok(Some(()))
    })
    .await
}

async fn assert_stored(client: &Client, stream: &str, seq: u64) -> Result<()> {
    let request = json!({ "seq": seq });
    let read = async || api_ok(client, &format!("STREAM.MSG.GET.{stream}"), &request).await.map(Some);
    let found = wait_until(&format!("{stream} returns message {seq}"), PATIENCE, read).await?;
    assert_eq!(base64::decoded(&found["message"]["data"])?, payload(stream, seq));
    Ok(())
}

/// A secure delete flushes and compacts the table of small messages, which all streams share.
async fn compact_by_writing_to_b(client: &Client, seq: u64) -> Result<()> {
    publish(client, "B", seq).await?;
    api_ok(client, "STREAM.MSG.DELETE.B", &json!({ "seq": seq })).await.map(drop)
}

async fn compacted(cluster: &Cluster, times: usize) -> Result<()> {
    wait_until("the table is compacted", PATIENCE, async || {
        let is_done =
            |node: &Node| node.log().matches("overwrote securely deleted messages").count() >= times;
        Ok(cluster.nodes().iter().all(is_done).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_compaction_that_meets_a_flipped_bit_on_two_servers_stops_neither() -> Result<()> {
    if !Program::subject()?.is_levee() {
        skip::not_claimed("a flipped bit in a table file", "the files are Levee's");
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(2).await?;
    for name in ["A", "B"] {
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &json!({ "name": name, "num_replicas": 3 }))
            .await?;
    }
    // One on each server.
    let singles = ["S0", "S1", "S2"];
    for name in singles {
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &json!({ "name": name })).await?;
        publish(&client, name, 1).await?;
    }
    // A new store moves everything from the table to the value log once, which is over before this compaction.
    compact_by_writing_to_b(&client, 1).await?;
    compacted(&cluster, 1).await?;
    for seq in 1..=MESSAGES {
        publish(&client, "A", seq).await?;
    }
    replicas_current(&client, "A", 3).await?;
    compact_by_writing_to_b(&client, 2).await?;
    compacted(&cluster, 2).await?;
    for node in &cluster.nodes()[..2] {
        let wanted = payload("A", 2);
        let find = |(path, _): (std::path::PathBuf, u64)| {
            let content =
                std::fs::read(&path).ok().filter(|_| path.extension().is_some_and(|end| end == "sst"))?;
            Some((path, content.windows(wanted.len()).position(|bytes| bytes == wanted.as_bytes())? as u64))
        };
        let (table, offset) = files(node.store())?.into_iter().find_map(find).context("no table has it")?;
        flip(&table, offset, 0)?;
    }

    compact_by_writing_to_b(&client, 3).await?;

    let mut last = 3;
    wait_until("both stores are salvaged", PATIENCE, async || {
        publish(&client, "B", last + 1).await?;
        last += 1;
        Ok(cluster.nodes()[..2].iter().all(|node| node.log().contains("salvaged the store")).then_some(()))
    })
    .await?;
    assert_stored(&client, "B", last).await?;
    publish(&client, "A", MESSAGES + 1).await?;
    cluster.stop(0).await?;
    cluster.start(0)?;
    cluster.ready().await?;
    replicas_current(&client, "A", 3).await?;
    for node in &cluster.nodes()[..2] {
        lead(&client, "A", node.name()).await?;
        for seq in 1..=MESSAGES + 1 {
            assert_stored(&client, "A", seq).await?;
        }
    }
    for name in singles {
        assert_stored(&client, name, 1).await?;
    }
    Ok(())
}
