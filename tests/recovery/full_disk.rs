//! On a full disk the server rejects publishes with an error, keeps its data, and accepts publishes again
//! once space is freed, externally or by a purge.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api_ok, lead, leader, read_all, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::disk::SmallDisk;
use levee_tests::program::Program;
use levee_tests::raw::Raw;
use levee_tests::skip;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

/// A node whose store is on its own small disk, with one stream. `None` if the test is skipped.
async fn start(test: &str) -> Result<Option<(SmallDisk, Cluster, Raw)>> {
    start_with(test, 512).await
}

async fn start_with(test: &str, mebibytes: usize) -> Result<Option<(SmallDisk, Cluster, Raw)>> {
    if !Program::subject()?.is_levee() {
        let why = "nats-server disables JetStream when its disk is full, until it is restarted";
        skip::not_claimed(test, why);
        return Ok(None);
    }
    let disk = match SmallDisk::mount(mebibytes) {
        Ok(disk) => disk,
        Err(error) => return skip::unprivileged(test, &format!("{error:#}")).map(|()| None),
    };
    let stores = vec![disk.path().join("store")];
    let cluster = Cluster::with(Setup { stores, ..Setup::default() }).await?;
    let mut raw = Raw::connect(cluster.node(0).address()).await?;
    raw.hello(&json!({})).await?;
    let config = json!({ "name": "FULL", "subjects": ["full.>"], "allow_direct": true });
    let made = raw.request_json("$JS.API.STREAM.CREATE.FULL", &config.to_string()).await?;
    ensure!(made.get("error").is_none(), "{made}");
    Ok(Some((disk, cluster, raw)))
}

#[tokio::test]
async fn a_full_disk_refuses_publishes_and_takes_them_again_when_there_is_space() -> Result<()> {
    let test = "a_full_disk_refuses_publishes_and_takes_them_again_when_there_is_space";
    let Some((disk, mut cluster, mut raw)) = start(test).await? else { return Ok(()) };
    let payload = "x".repeat(64 * 1024);
    for number in 1..=10 {
        let ack = raw.request_json("full.a", &payload).await?;
        assert_eq!(ack["seq"], number, "{ack}");
    }

    let filler = disk.fill(1024 * 1024)?;
    let mut stored = 10;
    let refusal = wait_until("a publish is refused", PATIENCE, async || {
        let ack = raw.request_json("full.a", &payload).await?;
        if ack.get("error").is_some() {
            return Ok(Some(ack));
        }
        stored = ack["seq"].as_u64().context("sequence")?;
        Ok(None)
    })
    .await?;
    // Insufficient resources, or the store's own failure.
    ensure!(matches!(refusal["error"]["code"].as_u64(), Some(500 | 503)), "{refusal}");
    let again = raw.request_json("full.a", &payload).await?;
    ensure!(again.get("error").is_some(), "the disk is still full, and it answered {again}");
    // The stream is still readable, and the node logs the problem.
    let info = raw.request_json("$JS.API.STREAM.INFO.FULL", "").await?;
    assert_eq!(info["state"]["messages"], stored, "{info}");
    cluster
        .node(0)
        .logs("the node says that its disk is full", PATIENCE, "(?i)disk is (nearly )?full")
        .await?;

    std::fs::remove_file(&filler)?;
    let ack: Value = wait_until("there is space again", PATIENCE, async || {
        let ack = raw.request_json("full.a", "small").await?;
        ensure!(ack.get("error").is_none(), "{ack}");
        Ok(Some(ack))
    })
    .await?;
    assert_eq!(ack["seq"], stored + 1, "a refused publish takes no sequence");

    // Everything survives a crash.
    cluster.kill(0)?;
    cluster.start(0)?;
    cluster.ready().await?;
    let client = cluster.client(0).await?;
    let read =
        wait_until("the stream is back", PATIENCE, async || Ok(Some(read_all(&client, "FULL").await?)))
            .await?;
    assert_eq!(read.len() as u64, stored + 1);
    Ok(())
}

#[tokio::test]
async fn a_purge_makes_room_on_a_disk_that_messages_filled() -> Result<()> {
    let test = "a_purge_makes_room_on_a_disk_that_messages_filled";
    let Some((_disk, _cluster, mut raw)) = start(test).await? else { return Ok(()) };
    for _ in 0..2 {
        fill_and_purge(&mut raw, 256 * 1024, 512 * MIB).await?;
    }
    Ok(())
}

#[tokio::test]
async fn purging_a_fifth_of_each_file_makes_room_and_keeps_the_rest() -> Result<()> {
    let test = "purging_a_fifth_of_each_file_makes_room_and_keeps_the_rest";
    let Some((_disk, mut cluster, mut raw)) = start_with(test, 384).await? else { return Ok(()) };
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.SHORT", &json!({ "name": "SHORT" })).await?;
    let payload = "x".repeat(MIB / 4);
    let mut stored = 0;
    for subject in ["full.a", "full.a", "full.a", "full.a", "SHORT"].iter().cycle() {
        if raw.request_json(subject, &payload).await?.get("error").is_some() {
            break;
        }
        stored += 1;
    }
    let problems = cluster.node(0).monitoring("/problemz").await?.to_string();
    ensure!(problems.contains("MiB of removed messages can be reclaimed"), "{problems}");

    api_ok(&client, "STREAM.PURGE.SHORT", &Value::Null).await?;

    for _ in 0..stored / 5 * 3 / 4 {
        publish_when_there_is_room(&mut raw, "SHORT", &payload).await?;
    }
    cluster.kill(0)?;
    cluster.start(0)?;
    let read = wait_until("the stream is back", PATIENCE, async || {
        Ok(Some(read_all(&cluster.client(0).await?, "FULL").await?))
    })
    .await?;
    assert_eq!(read.iter().filter(|message| message.body == payload).count(), stored - stored / 5);
    Ok(())
}

#[tokio::test]
async fn streams_of_different_retention_fill_85_percent_of_a_disk() -> Result<()> {
    const DISK_MIB: usize = 4096;
    let test = "streams_of_different_retention_fill_85_percent_of_a_disk";
    let Some((_disk, cluster, mut raw)) = start_with(test, DISK_MIB).await? else { return Ok(()) };
    let client = cluster.client(0).await?;
    let streams = [("LONG", 70), ("MEDIUM", 12), ("SHORT", 3)]
        .map(|(name, percent)| (name, (DISK_MIB * 4 * percent).div_ceil(100)));
    for (name, messages) in streams {
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &json!({ "name": name, "max_msgs": messages }))
            .await?;
    }
    let payload = "x".repeat(MIB / 4);

    for _ in 0..streams[0].1 * 5 / 4 {
        for (name, _) in streams {
            publish_when_there_is_room(&mut raw, name, &payload).await?;
        }
    }

    for (name, messages) in streams {
        let info = api_ok(&client, &format!("STREAM.INFO.{name}"), &Value::Null).await?;
        assert_eq!(info["state"]["messages"], messages);
    }
    ensure!(cluster.node(0).metric("levee_storage_reclaimable_bytes").await? > 0.0);
    Ok(())
}

#[tokio::test]
async fn small_messages_may_fill_more_than_half_of_the_space_above_the_reserve() -> Result<()> {
    let test = "small_messages_may_fill_more_than_half_of_the_space_above_the_reserve";
    let Some((_disk, _cluster, mut raw)) = start(test).await? else { return Ok(()) };
    // A new store begins to move small messages within a second. What arrives earlier needs room for a
    // compaction until it has moved, and this disk is fast enough to run into that refusal.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let stored = fill_and_purge(&mut raw, 15 * 1024, (512 - 256) * MIB).await?;
    ensure!(stored > (512 - 256) / 2 * MIB, "only {stored} bytes were taken");
    Ok(())
}

#[tokio::test]
async fn a_leader_whose_disk_is_full_steps_down_and_is_reported_unhealthy() -> Result<()> {
    let test = "a_leader_whose_disk_is_full_steps_down_and_is_reported_unhealthy";
    if !Program::subject()?.is_levee() {
        skip::not_claimed(
            test,
            "nats-server disables JetStream when its disk is full, until it is restarted",
        );
        return Ok(());
    }
    let disk = match SmallDisk::mount(512) {
        Ok(disk) => disk,
        Err(error) => return skip::unprivileged(test, &format!("{error:#}")),
    };
    let stores = vec![disk.path().join("store")];
    let cluster = Cluster::with(Setup { nodes: 3, stores, ..Setup::default() }).await?;
    let (full, client) = (cluster.node(0), cluster.client(0).await?);
    let config = json!({ "name": "FULL", "subjects": ["full.>"], "num_replicas": 3 });
    api_ok(&client, "STREAM.CREATE.FULL", &config).await?;
    lead(&client, "FULL", full.name()).await?;

    let filler = disk.fill(1024 * 1024)?;

    wait_until("another server leads", PATIENCE, async || {
        Ok((leader(&client, "FULL").await? != full.name()).then_some(()))
    })
    .await?;
    wait_until("a publish is acknowledged", PATIENCE, async || {
        let ack: Value = serde_json::from_slice(&client.request("full.a", "x".into()).await?.payload)?;
        ensure!(ack.get("error").is_none(), "{ack}");
        Ok(Some(()))
    })
    .await?;
    let health = full.monitoring("/healthz").await?;
    ensure!(health["error"].as_str().is_some_and(|error| error.contains("disk is nearly full")), "{health}");
    assert_eq!(full.monitoring("/healthz?js-enabled-only=true").await?["status"], "ok");

    std::fs::remove_file(&filler)?;
    replicas_current(&client, "FULL", 3).await?;
    wait_until("it is healthy again", PATIENCE, async || {
        Ok((full.monitoring("/healthz").await?["status"] == "ok").then_some(()))
    })
    .await?;
    lead(&client, "FULL", full.name()).await
}

async fn publish_when_there_is_room(raw: &mut Raw, subject: &str, payload: &str) -> Result<()> {
    wait_until("there is room", PATIENCE * 2, async || {
        let ack = raw.request_json(subject, payload).await?;
        ensure!(ack.get("error").is_none(), "{ack}");
        Ok(Some(()))
    })
    .await
}

/// Publishes until rejected, which must happen below `most` bytes; then purges and waits for a publish to
/// succeed. Returns the bytes that were stored.
async fn fill_and_purge(raw: &mut Raw, payload: usize, most: usize) -> Result<usize> {
    let payload = "x".repeat(payload);
    let mut stored = 0;
    while raw.request_json("full.a", &payload).await?.get("error").is_none() {
        stored += payload.len();
        ensure!(stored < most, "{stored} bytes were taken");
    }
    ensure!(stored > 0, "nothing fits");
    let purged = raw.request_json("$JS.API.STREAM.PURGE.FULL", "").await?;
    ensure!(purged["success"] == true, "{purged}");
    // The newest 64 MiB of a log are kept for followers until the stream quiesces, and this disk is small.
    wait_until("there is room again", PATIENCE * 2, async || {
        let ack = raw.request_json("full.a", &payload).await?;
        Ok(ack.get("error").is_none().then_some(stored))
    })
    .await
}
