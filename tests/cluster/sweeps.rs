//! Removals that take several log entries: whoever gets the response sees the finished result.

use anyhow::{Context as _, Result, ensure};
use async_nats::{Client, HeaderMap, Request};
use bytes::Bytes;
use levee_tests::cluster::Cluster;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

const NO_MESSAGE_FOUND: u64 = 10037;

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
async fn a_limit_that_is_lowered_during_a_purge_does_not_count_the_purged_messages() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.any_client().await?;
    let mut config = json!({ "name": "S", "subjects": ["s.*"] });
    api(&client, "STREAM.CREATE.S", &config).await?;
    fill(&client, "s.kept", 1).await?;
    fill(&client, "s.purged", 300).await?;
    config["max_msgs"] = json!(900);

    let purge = json!({ "filter": "s.purged" });
    let update = async {
        purge_has_begun(&client, "s.purged").await?;
        let update = async || Ok(api(&client, "STREAM.UPDATE.S", &config).await.ok());
        wait_until("the update is confirmed", PATIENCE, update).await
    };
    let (purged, info) = tokio::try_join!(api(&client, "STREAM.PURGE.S", &purge), update)?;

    assert_eq!(purged["purged"], 300_000);
    assert_eq!(info["config"]["max_msgs"], 900);
    assert_eq!(info["state"]["first_seq"], 101);
    Ok(())
}

/// Returns when a get no longer finds the last message of a subject.
async fn purge_has_begun(client: &Client, subject: &str) -> Result<()> {
    let get = json!({ "last_by_subj": subject });
    wait_until("the purge has begun", PATIENCE, async || {
        let response = levee_tests::client::api(client, "STREAM.MSG.GET.S", &get).await?;
        Ok((response["error"]["err_code"] == NO_MESSAGE_FOUND).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_counter_that_is_purged_among_increments_starts_again() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.any_client().await?;
    api(&client, "STREAM.CREATE.S", &json!({ "name": "S", "subjects": ["s.*"], "allow_msg_counter": true }))
        .await?;
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Incr", "+1");
    let increment = async || -> Result<u64> {
        let ack = send(&client, "s.hits".into(), Request::new().headers(headers.clone())).await?;
        Ok(ack["val"].as_str().context("a sum")?.parse()?)
    };
    for _ in 0..40 {
        for _ in 1..1000 {
            client.publish_with_headers("s.hits", headers.clone(), Bytes::new()).await?;
        }
        increment().await?;
    }

    let purger = client.clone();
    let purge =
        tokio::spawn(async move { api(&purger, "STREAM.PURGE.S", &json!({ "filter": "s.hits" })).await });
    let mut sent = 1;
    while !purge.is_finished() {
        increment().await?;
        sent += 1;
    }

    let (purged, sum) = (purge.await??["purged"].as_u64().context("a count")?, increment().await?);
    assert!(sum <= sent, "it stands at {sum} after {sent} increments");
    assert_eq!(purged + sum, 40_000 + sent);
    Ok(())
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
    let first = api(&client, "STREAM.MSG.GET.S", &json!({ "seq": 1, "next_by_subj": "s.rolled" })).await?;
    assert_eq!(first["message"]["seq"], 150_001);
    let are_exact = async || Ok((messages(&client).await? == 80_001).then_some(()));
    wait_until("the counts have followed", PATIENCE, are_exact).await?;

    let purged = api(&client, "STREAM.PURGE.S", &json!({ "filter": "s.purged", "keep": 10 })).await?;
    assert_eq!(purged["purged"], 19_990);

    config["max_msgs_per_subject"] = json!(20_000);
    let update = async || Ok(api(&client, "STREAM.UPDATE.S", &config).await.ok());
    assert_eq!(wait_until("the update is confirmed", PATIENCE, update).await?["state"]["messages"], 20_011);

    api(&client, "CONSUMER.DELETE.S.C", &Value::Null).await?;
    assert_eq!(messages(&client).await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_begins_after_a_purge_has_ended() -> Result<()> {
    let cluster = Cluster::one().await?;
    let client = cluster.any_client().await?;
    api(&client, "STREAM.CREATE.S", &json!({ "name": "S", "subjects": ["s.*"] })).await?;
    fill(&client, "s.kept", 1).await?;
    fill(&client, "s.purged", 300).await?;

    let purge = json!({ "filter": "s.purged" });
    let archive = async {
        purge_has_begun(&client, "s.purged").await?;
        api(&client, "STREAM.SNAPSHOT.S", &json!({ "deliver_subject": "archive" })).await
    };
    let (_, begun) = tokio::try_join!(api(&client, "STREAM.PURGE.S", &purge), archive)?;

    assert_eq!(begun["state"]["messages"], 1000);
    Ok(())
}
