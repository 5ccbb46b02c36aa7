//! Route passwords: a node with the password joins the cluster, and one without receives nothing.

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::stream::Config;
use levee_tests::client::{api_ok, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::PATIENCE;
use levee_tests::workload::fill;
use serde_json::Value;

#[tokio::test]
async fn a_node_with_a_wrong_password_is_rejected_and_gets_no_stream_data() -> Result<()> {
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, ..Setup::default() }).await?;
    for node in 0..3 {
        let asks = "cluster {\n  authorization { user: node, password: right-one, timeout: 2 }";
        cluster.reword(node, &[("cluster {", asks), ("nats://", "nats://node:right-one@")])?;
        cluster.start(node)?;
    }
    cluster.ready().await?;
    let client = cluster.client(0).await?;
    let config =
        Config { name: "S".into(), subjects: vec!["s.*".into()], num_replicas: 3, ..Default::default() };
    jetstream::new(client.clone()).create_stream(config).await?;
    fill(&client, "s.early", 10).await?;
    replicas_current(&client, "S", 3).await?;

    cluster.kill(2)?;
    fill(&client, "s.late", 5).await?;
    cluster.reword(2, &[("right-one", "wrong-one")])?;
    cluster.start(2)?;
    let stranger = cluster.node(2);
    stranger.logs("it is refused", PATIENCE, "Authorization Violation").await?;
    ensure!(!stranger.log().contains("wrong-one"), "its log has the password");
    fill(&client, "s.later", 5).await?;

    let info = api_ok(&client, "STREAM.INFO.S", &Value::Null).await?;
    let replicas = info["cluster"]["replicas"].as_array().context("no replicas")?;
    let missing: Vec<&Value> = replicas.iter().filter(|one| one["current"] != true).collect();
    ensure!(missing.len() == 1 && missing[0]["name"] == stranger.name(), "{}", info["cluster"]);

    cluster.kill(2)?;
    cluster.reword(2, &[("wrong-one", "right-one")])?;
    cluster.start(2)?;
    replicas_current(&client, "S", 3).await?;
    ensure!(read_replica(&client, "S", cluster.node(2).name()).await?.len() == 20);
    Ok(())
}

#[tokio::test]
async fn a_password_is_changed_while_all_nodes_run() -> Result<()> {
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, ..Setup::default() }).await?;
    for node in 0..3 {
        let asks = "cluster {\n  authorization { user: node, password: old-one }";
        cluster.reword(node, &[("cluster {", asks)])?;
        cluster.start(node)?;
    }
    cluster.ready().await?;

    for node in 0..3 {
        cluster.reload(node, &[("old-one", "new-one")], "Reloaded: cluster").await?;
    }
    cluster.kill(2)?;
    cluster.start(2)?;

    // A stream can have a replica on each of them.
    cluster.ready().await
}
