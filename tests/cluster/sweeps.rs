//! Removals that take several log entries: whoever gets the response sees the finished result.

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::{Client, HeaderMap, Request};
use bytes::Bytes;
use futures::StreamExt as _;
use levee_tests::cluster::Cluster;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::time::timeout;

/// The messages that one log entry removes.
const SWEEP_STEP: u64 = 16 << 10;

async fn send(client: &Client, subject: String, request: Request) -> Result<Value> {
    let response = client.send_request(subject, request.timeout(Some(PATIENCE))).await?;
    let response: Value = serde_json::from_slice(&response.payload)?;
    ensure!(response["error"].is_null(), "{response}");
    Ok(response)
}

async fn api(client: &Client, endpoint: &str, body: &Value) -> Result<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    send(client, format!("$JS.API.{endpoint}"), Request::new().payload(body.into())).await
}

async fn fill(client: &Client, subject: &'static str, thousands: u64) -> Result<()> {
    for _ in 0..thousands {
        for _ in 1..1000 {
            client.publish(subject, Bytes::new()).await?;
        }
        send(client, subject.into(), Request::new()).await?;
    }
    Ok(())
}

async fn messages(client: &Client) -> Result<Value> {
    Ok(api(client, "STREAM.INFO.S", &Value::Null).await?["state"]["messages"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_that_is_lowered_during_a_purge_takes_effect_after_it() -> Result<()> {
    // Nothing can hold a sweep back. So a purge that ends too early proves nothing, and a longer one follows.
    for thousands in [150, 300, 600, 1200] {
        if lower_limit_during_purge(thousands).await? > 3 * SWEEP_STEP {
            return Ok(());
        }
    }
    bail!("each purge was almost over before the update was decided")
}

/// Returns how many messages the purge had yet to remove once the update was decided.
async fn lower_limit_during_purge(thousands: u64) -> Result<u64> {
    let cluster = Cluster::one().await?;
    let client = cluster.any_client().await?;
    let mut config = json!({ "name": "S", "subjects": ["s.*"] });
    api(&client, "STREAM.CREATE.S", &config).await?;
    fill(&client, "s.kept", 1).await?;
    fill(&client, "s.purged", thousands).await?;
    config["max_msgs"] = json!(900);
    let mut decisions = client.subscribe("$JS.EVENT.ADVISORY.STREAM.UPDATED.S").await?;

    let purge = json!({ "filter": "s.purged" });
    let update = async {
        let has_begun = async || Ok((messages(&client).await? != 1000 * (1 + thousands)).then_some(()));
        wait_until("the purge has begun", PATIENCE, has_begun).await?;
        let update = async || Ok(api(&client, "STREAM.UPDATE.S", &config).await.ok());
        wait_until("the update is confirmed", PATIENCE, update).await
    };
    let watch = async {
        timeout(PATIENCE, decisions.next()).await?;
        timeout(PATIENCE, unpurged_under_the_old_limit(&client)).await?
    };
    let (purged, info, left) = tokio::try_join!(api(&client, "STREAM.PURGE.S", &purge), update, watch)?;

    assert_eq!(purged["purged"], 1000 * thousands);
    assert_eq!(info["config"]["max_msgs"], 900);
    assert_eq!(info["state"]["first_seq"], 101);
    Ok(left)
}

/// Requires that the stream has no limit and evicts nothing until the purge ends. Returns how many messages that had left at first.
async fn unpurged_under_the_old_limit(client: &Client) -> Result<u64> {
    let mut most = 0;
    loop {
        let info = api(client, "STREAM.INFO.S", &Value::Null).await?;
        let left = info["state"]["messages"].as_u64().context("a count")?.saturating_sub(1000);
        if left == 0 {
            return Ok(most);
        }
        ensure!(info["config"]["max_msgs"] == -1 && info["state"]["first_seq"] == 1, "{info}");
        most = most.max(left);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_removal_has_ended_for_the_client_that_got_its_response() -> Result<()> {
    // A request that another server passes on has a timeout, which a busy machine would reach.
    let cluster = Cluster::one().await?;
    let client = cluster.any_client().await?;
    let mut config = json!({
        "name": "S", "subjects": ["s.*"], "retention": "interest", "allow_rollup_hdrs": true,
    });
    api(&client, "STREAM.CREATE.S", &config).await?;
    let consumer = json!({ "stream_name": "S", "config": { "durable_name": "C", "ack_policy": "explicit" } });
    api(&client, "CONSUMER.CREATE.S.C", &consumer).await?;
    for (subject, thousands) in [("s.rolled", 70), ("s.purged", 20), ("s.limited", 60)] {
        fill(&client, subject, thousands).await?;
    }

    let mut rollup = HeaderMap::new();
    rollup.insert("Nats-Rollup", "sub");
    send(&client, "s.rolled".into(), Request::new().headers(rollup)).await?;
    assert_eq!(messages(&client).await?, 80_001);

    let purged = api(&client, "STREAM.PURGE.S", &json!({ "filter": "s.purged", "keep": 10 })).await?;
    assert_eq!(purged["purged"], 19_990);

    config["max_msgs_per_subject"] = json!(20_000);
    let update = async || Ok(api(&client, "STREAM.UPDATE.S", &config).await.ok());
    assert_eq!(wait_until("the update is confirmed", PATIENCE, update).await?["state"]["messages"], 20_011);

    api(&client, "CONSUMER.DELETE.S.C", &Value::Null).await?;
    assert_eq!(messages(&client).await?, 0);
    Ok(())
}
