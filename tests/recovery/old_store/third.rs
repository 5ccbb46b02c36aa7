//! A store that the third release (commit d180bf75) wrote before it was killed, and a backup that it made. The store has the
//! contents of the [second](super::second) at feature level 3. It adds compressed and partitioned streams, a Kafka producer and
//! group, a tiered stream with a source, confirmed republishing, overlapping filters, a history of epochs, a newer hook dialect,
//! and changes of an MQTT session. `third.py` wrote both and recorded the responses.

use anyhow::{Result, ensure};
use levee_tests::client::http_request;
use levee_tests::mqtt::{Connection, PUBACK, PUBLISH};
use levee_tests::ports::Port;
use levee_tests::release;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::connect;
use super::second::{HOOK_SECRET, OldStore, address, next_message};

const ARCHIVE: &[u8] = include_bytes!("third.tar.gz");
const ANSWERS: &str = include_str!("third.json");
const BACKUP_KEY: &str = "the key of the backup in the test fixture";

#[tokio::test]
async fn a_store_of_the_third_release_opens_whole_and_keeps_working() -> Result<()> {
    let test = "a_store_of_the_third_release_opens_whole";
    let Some(mut old) = OldStore::unpack(test, ARCHIVE, ANSWERS).await? else { return Ok(()) };
    let kafka = add_kafka_port(&mut old)?;

    old.restart().await?;
    read_everything(&old, &kafka).await?;
    // Repeat, from the checkpoints that this build wrote over the old ones.
    old.sites.west.cluster.stop(0).await?;
    old.restart().await?;
    read_everything(&old, &kafka).await?;
    replay_kafka(&old, &kafka, "kafka_writes").await?;
    old.continue_work().await?;
    call_hook(&old).await?;
    reach_last_filter(&old).await?;

    old.has_level(release::LEVEL).await
}

#[tokio::test]
async fn partitions_of_the_third_release_are_one_stream_after_the_upgrade_is_finalized() -> Result<()> {
    let test = "partitions_of_the_third_release_are_one_stream";
    let Some(mut old) = OldStore::unpack(test, ARCHIVE, ANSWERS).await? else { return Ok(()) };
    let kafka = add_kafka_port(&mut old)?;
    old.restart().await?;

    old.finalize().await?;
    old.sites.west.kill()?;
    old.restart().await?;

    set_max_msgs(&old, "sales", 2000).await?;
    assert_eq!(max_msgs(&old).await?, [2000; 3]);
    set_max_msgs(&old, "sales~1", -1).await?;
    assert_eq!(max_msgs(&old).await?, [-1; 3]);
    read_everything(&old, &kafka).await?;
    replay_kafka(&old, &kafka, "kafka_writes").await?;
    old.continue_work().await
}

#[tokio::test]
async fn a_backup_of_the_third_release_is_restored() -> Result<()> {
    let test = "a_backup_of_the_third_release_is_restored";
    let Some(mut old) = OldStore::unpack(test, ARCHIVE, ANSWERS).await? else { return Ok(()) };
    lose_store(&old)?;
    old.restart().await?;

    restore(&old, &["--no-gap"]).await?;

    old.replay("restored").await
}

/// Leaves only the backups.
pub(super) fn lose_store(old: &OldStore) -> Result<()> {
    let dir = old.sites.west.cluster.node(0).store();
    for lost in ["jetstream", "tier"] {
        std::fs::remove_dir_all(dir.join(lost))?;
    }
    Ok(std::fs::create_dir(dir.join("tier"))?)
}

/// Restores the latest backup, and returns the report.
pub(super) async fn restore(old: &OldStore, flags: &[&str]) -> Result<String> {
    restore_from(old, "backups", flags).await
}

/// Like [`restore`], from any directory of the archive.
pub(super) async fn restore_from(old: &OldStore, backups: &str, flags: &[&str]) -> Result<String> {
    let dir = old.sites.west.cluster.node(0).store();
    let [backups, key] = [backups, "key"].map(|name| dir.join(name).display().to_string());
    std::fs::write(&key, BACKUP_KEY)?;
    old.sites
        .west
        .levee(&[&["backup", "restore", "--from", &backups, "--key-file", &key], flags].concat())
        .await?
        .success()
}

pub(super) fn add_kafka_port(old: &mut OldStore) -> Result<Port> {
    let kafka = Port::take()?;
    let block = format!("levee {{\n  kafka {{ listen: \"{}\" }}\n", address(&kafka));
    old.sites.west.cluster.reword(0, &[("levee {\n", &block)])?;
    Ok(kafka)
}

pub(super) async fn read_everything(old: &OldStore, kafka: &Port) -> Result<()> {
    old.replay("opened").await?;
    wait_until("the topic and its group", PATIENCE, async || {
        replay_kafka(old, kafka, "kafka_reads").await.map(Some)
    })
    .await
}

/// Repeats a request of the account SHOP until it succeeds.
async fn request(old: &OldStore, endpoint: &str, body: &str) -> Result<Value> {
    wait_until(endpoint, PATIENCE, async || {
        let mut shop = connect(&old.sites.west.cluster, "shop").await?;
        let response = shop.request_json(&format!("$JS.API.{endpoint}"), body).await?;
        ensure!(response["error"].is_null(), "{response}");
        Ok(Some(response))
    })
    .await
}

async fn set_max_msgs(old: &OldStore, stream: &str, max_msgs: i64) -> Result<()> {
    let mut config = request(old, &format!("STREAM.INFO.{stream}"), "").await?["config"].take();
    config["max_msgs"] = max_msgs.into();
    request(old, &format!("STREAM.UPDATE.{stream}"), &config.to_string()).await.map(drop)
}

/// The limits of the topic and of its partitions.
async fn max_msgs(old: &OldStore) -> Result<Vec<i64>> {
    let mut limits = Vec::new();
    for stream in ["sales", "sales~0", "sales~1"] {
        limits
            .extend(request(old, &format!("STREAM.INFO.{stream}"), "").await?["config"]["max_msgs"].as_i64());
    }
    Ok(limits)
}

/// Sends the recorded frames to the Kafka port, and compares the responses byte for byte.
pub(super) async fn replay_kafka(old: &OldStore, port: &Port, part: &str) -> Result<()> {
    let mut socket = TcpStream::connect(address(port)).await?;
    for step in old.steps(part)? {
        let request: Vec<u8> = serde_json::from_value(step["request"].clone())?;
        let expected: Vec<u8> = serde_json::from_value(step["response"].clone())?;
        socket.write_u32(request.len().try_into()?).await?;
        socket.write_all(&request).await?;
        let mut response = vec![0; socket.read_u32().await?.try_into()?];
        socket.read_exact(&mut response).await?;
        ensure!(response == expected, "to {request:?}\nexpected {expected:?}\n     got {response:?}");
    }
    Ok(())
}

/// The hook has kept its dialect and its secret.
pub(super) async fn call_hook(old: &OldStore) -> Result<()> {
    for (secret, expected) in [("wrong", 401), (HOOK_SECRET, 202)] {
        let headers = format!("X-Gitlab-Token: {secret}\r\nContent-Type: application/json\r\n");
        let body = r#"{"object_kind": "push"}"#;
        let (status, response) =
            http_request(address(&old.gateway), "POST /v1/hooks/code", &headers, body).await?;
        ensure!(status == expected, "{status} {response}");
    }
    Ok(())
}

/// The session has the filter that was stored as a change.
pub(super) async fn reach_last_filter(old: &OldStore) -> Result<()> {
    const QOS_1: u8 = 0x02;
    let mut panel = Connection::open(address(&old.mqtt), "panel").await?;
    let mut switch = Connection::open(address(&old.mqtt), "switch").await?;
    switch.send(PUBLISH | QOS_1, &[&[0, 12], b"light/garden", &[0, 1], b"on"]).await?;
    switch.expect(PUBACK).await?;
    assert_eq!(next_message(&mut panel).await?.payload, "on");
    Ok(())
}
