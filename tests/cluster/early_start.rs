//! Servers that were started once before they got their `cluster` block.

use anyhow::{Result, ensure};
use levee_tests::client::{api_ok, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::{Value, json};

use crate::moving::{is_levee, meta_members};

/// Unlike `Cluster::one`, it creates no stream to see that the server is ready.
async fn single() -> Result<Cluster> {
    let mut single = Cluster::with(Setup { started: 0, ..Setup::default() }).await?;
    single.start(0)?;
    single.answers(0).await?;
    Ok(single)
}

/// Kills the single servers, so that their checkpoints lack their last changes, and configures a cluster on their stores.
async fn clustered(singles: &mut [Cluster]) -> Result<Cluster> {
    singles.iter_mut().try_for_each(|single| single.kill(0).map(drop))?;
    let stores = singles.iter().map(|single| single.node(0).store().to_owned()).collect();
    Cluster::with(Setup { nodes: singles.len(), started: 0, stores, ..Setup::steady() }).await
}

async fn create(cluster: &Cluster, replicas: usize) -> Result<()> {
    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.S", &json!({ "name": "S", "num_replicas": replicas })).await?;
    fill(&client, "S", 5).await
}

async fn messages(cluster: &Cluster, node: usize) -> Result<u64> {
    let client = cluster.client(node).await?;
    wait_until("the stream is served", PATIENCE, async || {
        Ok(api_ok(&client, "STREAM.INFO.S", &Value::Null).await?["state"]["messages"].as_u64())
    })
    .await
}

#[tokio::test]
async fn unused_stores_form_one_cluster_that_outlasts_a_restart() -> Result<()> {
    if !is_levee("unused_stores_form_one_cluster_that_outlasts_a_restart")? {
        return Ok(());
    }
    let mut singles = [single().await?, single().await?, single().await?];
    ensure!(create(&singles[0], 3).await.is_err(), "one server has no three replicas");
    let mut cluster = clustered(&mut singles).await?;

    (0..3).try_for_each(|node| cluster.start(node))?;
    cluster.ready().await?;

    meta_members(&cluster, 3).await?;
    create(&cluster, 3).await?;
    cluster.kill_all(|| ())?;
    (0..3).try_for_each(|node| cluster.start(node))?;
    cluster.ready().await?;
    replicas_current(&cluster.client(2).await?, "S", 3).await?;
    assert_eq!(messages(&cluster, 2).await?, 5);
    Ok(())
}

#[tokio::test]
async fn an_unused_store_joins_a_used_one_and_a_second_used_one_is_reported() -> Result<()> {
    if !is_levee("an_unused_store_joins_a_used_one_and_a_second_used_one_is_reported")? {
        return Ok(());
    }
    let mut singles = [single().await?, single().await?, single().await?];
    create(&singles[0], 1).await?;
    create(&singles[2], 1).await?;
    api_ok(&singles[2].client(0).await?, "STREAM.DELETE.S", &Value::Null).await?;
    let mut cluster = clustered(&mut singles).await?;

    (0..2).try_for_each(|node| cluster.start(node))?;
    cluster.ready().await?;
    assert_eq!(messages(&cluster, 1).await?, 5);
    cluster.start(2)?;

    for node in cluster.nodes() {
        let problem = wait_until("the refusal is listed", PATIENCE, async || {
            let report = node.monitoring("/problemz").await?;
            let mut problems = report["problems"].as_array().into_iter().flatten();
            Ok(problems.find(|problem| problem["kind"] == "peer_refused").cloned())
        })
        .await?;
        ensure!(problem["severity"] == "error" && problem.to_string().contains("empty store"), "{problem}");
    }
    Ok(())
}
