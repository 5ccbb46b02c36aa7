//! When a server with a member's name and an empty directory must not take that member's place. `kubernetes` has the case in
//! which it does.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use levee_tests::client::{api, api_ok, read_all, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::{Value, json};

use crate::lost_quorum::{create, plan, recover};
use crate::meta_voters::{is_healthy, voters_are};
use crate::moving::is_levee;

/// Waits until a node's health check and its log give this reason.
async fn is_refused(cluster: &Cluster, node: usize, reason: &str) -> Result<()> {
    wait_until(reason, PATIENCE, async || {
        let health = cluster.node(node).monitoring("/healthz").await?;
        let error = health["error"].as_str().unwrap_or_default();
        ensure!(error.contains(reason) && error.contains("`levee server remove n3`"), "{health}");
        Ok(cluster.node(node).log().contains(reason).then_some(()))
    })
    .await
}

#[tokio::test]
async fn the_only_replica_of_a_file_stream_is_given_up_only_by_the_operator() -> Result<()> {
    if !is_levee("the only replica of a file stream")? {
        return Ok(());
    }
    let single = ["", "", "server_tags: [third]"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::with(Setup { nodes: 3, single, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    create(&client, "ORDERS", 3, Value::Null).await?;
    create(&client, "SINGLE", 1, json!({ "placement": { "tags": ["third"] } })).await?;
    let (store, unmounted) = (cluster.node(2).store().to_owned(), cluster.dir().join("unmounted"));

    cluster.kill(2)?;
    std::fs::rename(&store, &unmounted)?;
    cluster.start(2)?;
    is_refused(&cluster, 2, "no quorum for the stream '$G > SINGLE'").await?;

    cluster.kill(2)?;
    std::fs::remove_dir_all(&store)?;
    std::fs::rename(&unmounted, &store)?;
    cluster.start(2)?;
    is_healthy(&cluster, 2).await?;
    assert_eq!(read_all(&client, "SINGLE").await?.len(), 20);

    cluster.stop(2).await?;
    std::fs::remove_dir_all(&store)?;
    cluster.start(2)?;
    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": "n3", "lose_streams": true })).await?;
    is_healthy(&cluster, 2).await?;
    assert_eq!(read_replica(&client, "ORDERS", "n3").await?.len(), 20);
    let again = api(&client, "STREAM.CREATE.SINGLE", &json!({ "name": "SINGLE" })).await?;
    assert_eq!(again["error"]["err_code"], 10058, "the loss is not hidden: {again}");
    Ok(())
}

#[tokio::test]
async fn a_second_server_with_a_members_name_neither_replaces_it_nor_keeps_it_out() -> Result<()> {
    /// More than the meta leader allows for delayed frames.
    const OVERLAP: Duration = Duration::from_secs(4);
    if !is_levee("two servers with one name")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 4, started: 3, ..Setup::default() }).await?;
    let client = cluster.client(0).await?;
    cluster.reword(3, &[("server_name: n4", "server_name: n3")])?;
    cluster.start(3)?;
    cluster.node(3).logs("it is refused", PATIENCE, "names must be unique").await?;
    let refused_at = Instant::now();
    create(&client, "ORDERS", 3, Value::Null).await?;
    tokio::time::sleep(OVERLAP.saturating_sub(refused_at.elapsed())).await;
    // Its answer shows that the first server has heard from it since.
    read_replica(&client, "ORDERS", "n3").await?;

    cluster.stop(2).await?;
    is_refused(&cluster, 3, "was still running after the new server had started").await?;
    cluster.start(2)?;

    is_healthy(&cluster, 2).await?;
    fill(&client, "ORDERS", 1).await?;
    replicas_current(&client, "ORDERS", 3).await
}

#[tokio::test]
async fn two_of_three_that_lose_their_stores_wait_for_a_recovery() -> Result<()> {
    if !is_levee("two lost stores")? {
        return Ok(());
    }
    let mut cluster = Cluster::three().await?;
    let client = cluster.client(0).await?;
    create(&client, "ORDERS", 3, Value::Null).await?;
    read_replica(&client, "ORDERS", "n1").await?;

    cluster.kill_together(&[1, 2], || {})?;
    for node in [1, 2] {
        std::fs::remove_dir_all(cluster.node(node).store())?;
        cluster.start(node)?;
    }
    for node in [1, 2] {
        cluster.node(node).logs("it says what to do", PATIENCE, "run `levee recover`").await?;
    }
    plan(&cluster, 0, &[], 2).await?;
    recover(&cluster, 0, &["--yes"]).await?;

    voters_are(&cluster, 0, &["n1", "n2", "n3"]).await?;
    replicas_current(&client, "ORDERS", 3).await?;
    assert_eq!(read_replica(&client, "ORDERS", "n3").await?.len(), 20);
    Ok(())
}
