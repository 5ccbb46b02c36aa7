//! Health and monitoring of a node in a degraded cluster, and of one that is shutting down.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use levee_tests::client::{api_ok, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::raw::{Frame, Raw};
use levee_tests::wait::{PATIENCE, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// Enough that catching up takes a while.
const MESSAGES: usize = 160;
const MESSAGE_BYTES: usize = 200_000;

async fn create(cluster: &Cluster) -> Result<()> {
    let client = cluster.client(0).await?;
    let stream = json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 });
    api_ok(&client, "STREAM.CREATE.S", &stream).await?;
    let consumer = json!({ "stream_name": "S", "config": { "durable_name": "c", "ack_policy": "explicit" } });
    api_ok(&client, "CONSUMER.DURABLE.CREATE.S.c", &consumer).await?;
    Ok(())
}

/// The stream's entry in a node's `/jsz`.
async fn shown(cluster: &Cluster, index: usize) -> Result<Value> {
    let streams = cluster.node(index).monitoring("/jsz?consumers=true").await?;
    let stream = streams["account_details"][0]["stream_detail"][0].clone();
    ensure!(stream["name"] == "S", "{streams}");
    Ok(stream)
}

async fn healthy(cluster: &Cluster, index: usize) -> Result<()> {
    wait_until(&format!("{} is healthy", cluster.node(index).name()), PATIENCE, async || {
        let health = cluster.node(index).monitoring("/healthz").await?;
        ensure!(health["status"] == "ok", "{health}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn every_replica_shows_the_leader_of_a_stream_and_its_consumers() -> Result<()> {
    let cluster = Cluster::three().await?;
    create(&cluster).await?;
    let client = cluster.client(0).await?;

    for index in 0..3 {
        wait_until("the stream and its consumer are shown", PATIENCE, async || {
            let leads = leader(&client, "S").await?;
            let stream = shown(&cluster, index).await?;
            let consumer = &stream["consumer_detail"][0];
            let leaders = [&stream["cluster"]["leader"], &consumer["cluster"]["leader"]];
            ensure!(leaders.iter().all(|leader| **leader == leads), "{stream}");
            ensure!(stream["cluster"]["replicas"].as_array().map(Vec::len) == Some(2), "{stream}");
            Ok((consumer["name"] == "c").then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_node_without_a_quorum_is_not_healthy_and_serves_clients() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    create(&cluster).await?;
    for index in 0..3 {
        healthy(&cluster, index).await?;
    }

    for index in 0..3 {
        cluster.stop(index).await?;
    }
    cluster.start(0)?;
    wait_until("the node lets clients in", PATIENCE, async || {
        Raw::connect(cluster.node(0).address()).await?.hello(&json!({})).await?;
        Ok(Some(()))
    })
    .await?;

    let health = cluster.node(0).monitoring("/healthz").await?;
    ensure!(health["status"] == "unavailable", "{health}");
    let server_only = cluster.node(0).monitoring("/healthz?js-server-only=true").await?;
    ensure!(server_only["status"] == "ok", "{server_only}");
    let streams = cluster.node(0).monitoring("/jsz").await?;
    ensure!(streams["meta_cluster"]["leader"].as_str().is_none_or(str::is_empty), "{streams}");

    cluster.start(1)?;
    cluster.start(2)?;
    for index in 0..3 {
        healthy(&cluster, index).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restarted_node_is_healthy_once_its_replicas_have_caught_up() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    create(&cluster).await?;
    let leads = cluster.index_of(&leader(&cluster.client(0).await?, "S").await?)?;
    let away = cluster.other_than(leads)?;
    cluster.kill(away)?;
    let client = cluster.client(leads).await?;
    // A few at a time, so that each is acknowledged within the client's timeout.
    let published = (0..MESSAGES).map(|_| client.request("s", vec![b'x'; MESSAGE_BYTES].into()));
    let mut answers = futures::stream::iter(published).buffer_unordered(8);
    while let Some(answer) = answers.next().await {
        let answer: Value = serde_json::from_slice(&answer?.payload)?;
        ensure!(answer.get("error").is_none(), "{answer}");
    }

    cluster.start(away)?;
    healthy(&cluster, away).await?;

    let stored = shown(&cluster, away).await?["state"]["last_seq"].as_u64().context("last_seq")?;
    ensure!(stored == MESSAGES as u64, "healthy with {stored} of {MESSAGES} messages");
    replicas_current(&client, "S", 3).await
}

/// Systemd and the kubelet send SIGTERM as soon as the command that requested lame duck mode exits.
#[tokio::test]
async fn a_lame_duck_is_not_healthy_and_keeps_its_grace_period_after_sigterm() -> Result<()> {
    const GRACE: Duration = Duration::from_secs(3);
    let dir = Dir::new("lame-duck")?;
    let pid_file = dir.path().join("pid");
    let extra = format!("pid_file: \"{}\"\nlame_duck_grace_period: 3s", pid_file.display());
    let mut cluster = Cluster::with(Setup { extra, ..Setup::default() }).await?;
    let pid: i32 = std::fs::read_to_string(&pid_file)?.trim().parse()?;
    let pid = Pid::from_raw(pid).context("a process id")?;
    let mut client = Raw::connect(cluster.node(0).address()).await?;
    client.hello(&json!({})).await?;

    let asked = Instant::now();
    kill_process(pid, Signal::USR2)?;
    wait_until("the node is not healthy", PATIENCE, async || {
        let health = cluster.node(0).monitoring("/healthz?js-server-only=true").await?;
        Ok((health["status"] == "error").then_some(()))
    })
    .await?;
    kill_process(pid, Signal::TERM)?;

    wait_until("the client is sent away", PATIENCE, async || {
        Ok(matches!(client.next(PATIENCE).await?, Some(Frame::Closed)).then_some(()))
    })
    .await?;
    ensure!(asked.elapsed() >= GRACE, "after {:?}", asked.elapsed());
    ensure!(cluster.ended(0).await?.success());
    Ok(())
}

#[tokio::test]
async fn the_storage_limit_does_not_shrink_with_free_disk_space() -> Result<()> {
    // -1 is the default: a share of the space that is free at startup.
    let cluster = Cluster::with(Setup { jetstream: "max_file: -1".to_owned(), ..Setup::default() }).await?;
    let before = cluster.node(0).monitoring("/jsz").await?["config"]["max_storage"].clone();

    std::fs::write(cluster.dir().join("filler"), vec![1; 64 << 20])?;

    let after = cluster.node(0).monitoring("/jsz").await?["config"]["max_storage"].clone();
    ensure!(before == after && before.as_u64() > Some(0), "{before}, then {after}");
    Ok(())
}
