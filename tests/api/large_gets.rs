//! Batched direct gets that are as large as a client's outbound buffer.

use anyhow::{Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::raw::Raw;
use levee_tests::wait::PATIENCE;
use serde_json::json;

const STORED: usize = 70;

/// Reads until this many batches have ended. Returns the messages that arrived, and those that the batches left.
async fn read_batches(raw: &mut Raw, mut batches: usize) -> Result<(usize, usize)> {
    let (mut messages, mut left) = (0, 0);
    while batches > 0 {
        let message = raw.next_message(PATIENCE).await?;
        if message.status().is_empty() {
            messages += 1;
            continue;
        }
        ensure!(message.status() == "204 EOB", "{message:?}");
        let pending = message.header.lines().find_map(|line| line.strip_prefix("Nats-Num-Pending: "));
        left += pending.unwrap_or_default().parse::<usize>()?;
        batches -= 1;
    }
    Ok((messages, left))
}

#[tokio::test]
async fn a_batch_ends_at_64_mib_and_waits_for_its_client() -> Result<()> {
    let cluster = Cluster::one().await?;
    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({})).await?;
    let config = json!({ "name": "S", "subjects": ["s.*"], "storage": "memory", "allow_direct": true });
    raw.request_json("$JS.API.STREAM.CREATE.S", &config.to_string()).await?;
    let payload = "x".repeat(1_000_000);
    for seq in 1..=STORED {
        ensure!(raw.request_json(&format!("s.{seq}"), &payload).await?["seq"] == seq);
    }
    raw.send(b"SUB inbox 1\r\n").await?;
    let requests = [r#"{"seq":1,"batch":100}"#, r#"{"multi_last":["s.*"]}"#];

    raw.publish("$JS.API.DIRECT.GET.S", "inbox", "", requests[0]).await?;
    assert_eq!(read_batches(&mut raw, 1).await?, (68, 2));

    // Together they are twice `max_pending`.
    for request in requests {
        raw.publish("$JS.API.DIRECT.GET.S", "inbox", "", request).await?;
    }
    let (messages, left) = read_batches(&mut raw, 2).await?;
    assert_eq!(messages + left, 2 * STORED);
    Ok(())
}
