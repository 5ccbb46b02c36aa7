//! Which servers vote in the meta group.

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api, api_ok};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::moving::{is_levee, meta_members};

async fn meta(cluster: &Cluster, node: usize) -> Result<Value> {
    Ok(cluster.node(node).monitoring("/jsz").await?["meta_cluster"].take())
}

/// Waits until a node reports exactly these voters.
pub(crate) async fn voters_are(cluster: &Cluster, node: usize, names: &[&str]) -> Result<()> {
    wait_until(&format!("the meta voters are {names:?}"), PATIENCE, async || {
        let meta = meta(cluster, node).await?;
        ensure!(meta["voters"] == json!(names), "{meta}");
        Ok(Some(()))
    })
    .await
}

pub(crate) async fn is_healthy(cluster: &Cluster, node: usize) -> Result<()> {
    wait_until("the node is healthy", PATIENCE, async || {
        let health = cluster.node(node).monitoring("/healthz").await?;
        ensure!(health["status"] == "ok", "{health}");
        Ok(Some(()))
    })
    .await
}

async fn creates_streams(cluster: &Cluster, node: usize) -> Result<()> {
    let client = cluster.client(node).await?;
    wait_until("the meta group commits", PATIENCE, async || {
        api_ok(&client, "STREAM.CREATE.AFTER", &json!({ "name": "AFTER" })).await.map(|_| Some(()))
    })
    .await
}

#[tokio::test]
async fn three_strays_that_join_and_disappear_cost_neither_the_quorum_nor_its_margin() -> Result<()> {
    if !is_levee("three_strays_that_join_and_disappear")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 6, started: 0, ..Setup::default() }).await?;
    let strays = [3, 4, 5].map(|stray| format!("nats://{}\n", cluster.node(stray).cluster_address()));
    for node in 0..6 {
        cluster.reword(node, &strays.each_ref().map(|route| (route.as_str(), "\n")))?;
    }
    (0..3).try_for_each(|node| cluster.start(node))?;
    cluster.ready().await?;
    voters_are(&cluster, 0, &["n1", "n2", "n3"]).await?;

    (3..6).try_for_each(|stray| cluster.start(stray))?;
    meta_members(&cluster, 6).await?;
    for stray in 3..6 {
        is_healthy(&cluster, stray).await?;
    }
    cluster.kill_together(&[2, 3, 4, 5], || {})?;

    creates_streams(&cluster, 0).await?;
    voters_are(&cluster, 0, &["n1", "n2", "n3"]).await
}

#[tokio::test]
async fn four_voters_become_three_and_the_learner_takes_a_seat_when_it_is_needed() -> Result<()> {
    if !is_levee("four_voters_become_three")? {
        return Ok(());
    }
    let mut cluster = Cluster::with(Setup { nodes: 4, ..Setup::default() }).await?;
    let learner = async |cluster: &Cluster| {
        wait_until("three of four vote", PATIENCE, async || {
            let meta = meta(cluster, 0).await?;
            let voters =
                meta["voters"].as_array().filter(|voters| voters.len() == 3).context(meta.to_string())?;
            ensure!(meta["quorum_needed"] == 2 && meta["cluster_size"] == 4, "{meta}");
            Ok((0..4).find(|node| !voters.contains(&json!(cluster.node(*node).name()))))
        })
        .await
    };
    let first = learner(&cluster).await?;
    let (client, name) = (cluster.client(first).await?, cluster.node(first).name().to_owned());

    wait_until("the learner leads on request", PATIENCE, async || {
        api(&client, "META.LEADER.STEPDOWN", &json!({ "placement": { "preferred": name } })).await?;
        Ok((meta(&cluster, 0).await?["leader"] == name).then_some(()))
    })
    .await?;
    let second = learner(&cluster).await?;
    let voters: Vec<usize> = (0..4).filter(|node| ![first, second].contains(node)).collect();
    cluster.kill(voters[0])?;
    api_ok(&client, "SERVER.REMOVE", &json!({ "peer": cluster.node(voters[0]).name() })).await?;

    let left: Vec<&str> = cluster.running().map(|node| cluster.node(node).name()).collect();
    voters_are(&cluster, second, &left).await?;
    cluster.kill(first)?;
    creates_streams(&cluster, second).await
}
