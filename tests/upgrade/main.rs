//! The rolling upgrade of `deploy/docs/operate/upgrade.md`, from a real build of the latest release, under load.
//!
//! `deploy/test --upgrade` builds the release and names its directory in `LEVEE_RELEASES`.

mod auto_finalize;
mod load;
mod mqtt;
mod sites;
mod tiering;
mod transactions;

use anyhow::{Context as _, Result, ensure};
use async_nats::Client;
use levee_tests::client::{api_ok, lead, read_all, read_replica, replicas_current};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::program::Program;
use levee_tests::release;
use levee_tests::upgrade::{self, LATEST_LEVEL};
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::workload::fill;
use serde_json::json;

use crate::load::Load;

/// Enough log entries for the first ones to be purged, so that a new replica needs a snapshot.
const PURGED_LOG_ENTRIES: u64 = 2500;

/// Stops a server gracefully, restarts it from `program`, and waits until the next restart is safe.
async fn replace(cluster: &mut Cluster, index: usize, program: &Program) -> Result<()> {
    ensure!(cluster.stop(index).await?.success(), "an orderly stop");
    cluster.start_as(index, program)?;
    upgrade::wait_until_restart_is_safe(&cluster.node(index).url()).await
}

async fn lead_meta(client: &Client, node: &Node) -> Result<()> {
    let preferred = json!({ "placement": { "preferred": node.name() } });
    wait_until("the meta leader moves", PATIENCE, async || {
        if node.monitoring("/jsz").await?["meta_cluster"]["leader"] == node.name() {
            return Ok(Some(()));
        }
        api_ok(client, "META.LEADER.STEPDOWN", &preferred).await.map(|_| None)
    })
    .await
}

/// Gives each server in turn the leadership of the meta group and of the loaded streams, and has it create a
/// stream that the other two then copy.
async fn exercise(cluster: &Cluster, load: &Load, stage: &str) -> Result<()> {
    let client = cluster.any_client().await?;
    for node in cluster.nodes() {
        load.lead_on(&client, node.name()).await?;
        lead_meta(&client, node).await?;

        let name = format!("{stage}-{}", node.name());
        for (verb, replicas) in [("CREATE", 1), ("UPDATE", 3)] {
            let config = json!({ "name": name, "num_replicas": replicas });
            let endpoint = format!("STREAM.{verb}.{name}");
            wait_until(&endpoint, PATIENCE, async || api_ok(&client, &endpoint, &config).await.map(Some))
                .await?;
            fill(&client, &name, 10).await?;
        }
        replicas_current(&client, &name, 3).await?;
        lead(&client, &name, node.name()).await?;
        ensure!(read_all(&client, &name).await?.len() == 20, "{name}");
    }
    Ok(())
}

async fn level(cluster: &Cluster, index: usize) -> Result<u64> {
    upgrade::status(&cluster.node(index).url()).await?["level"].as_u64().context("a level")
}

async fn finalize_is_refused(cluster: &Cluster, index: usize, reason: &str) -> Result<()> {
    let refused = upgrade::run(&cluster.node(index).url(), &["finalize"]).await;
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains(reason)), "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_servers_are_upgraded_rolled_back_and_finalized() -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    let mut cluster =
        Cluster::with(Setup { nodes: 3, program: Some(old.clone()), ..Setup::default() }).await?;
    let load = Load::start(&cluster).await?;

    for index in 0..3 {
        replace(&mut cluster, index, &new).await?;
        exercise(&cluster, &load, &format!("upgraded{index}")).await?;
        ensure!(level(&cluster, 2).await? == release::LEVEL, "the level waits for finalizing");
    }

    replace(&mut cluster, 1, &old).await?;
    exercise(&cluster, &load, "rolled-back").await?;
    // The old server knows nothing of the new level, and must not be taken at its word.
    let reason = format!("server n2 still runs version {}", release::VERSION);
    for index in 0..3 {
        finalize_is_refused(&cluster, index, &reason).await?;
    }

    replace(&mut cluster, 1, &new).await?;
    upgrade::finalize(&cluster.node(0).url()).await?;
    for index in 0..3 {
        ensure!(
            level(&cluster, index).await? == LATEST_LEVEL,
            "every server has the new level when the command returns"
        );
    }
    let records = api_ok(&cluster.client(0).await?, "LEVEE.AUDIT", &json!({})).await?["records"].take();
    ensure!(records[0]["action"] == "cluster.finalize", "{records}");
    exercise(&cluster, &load, "finalized").await?;

    cluster.stop(1).await?;
    cluster.start_as(1, &old)?;
    ensure!(!cluster.ended(1).await?.success(), "the release refuses a finalized store");
    cluster.node(1).logs("the reason", PATIENCE, "format version").await?;
    cluster.start_as(1, &new)?;
    upgrade::wait_until_restart_is_safe(&cluster.node(1).url()).await?;
    ensure!(level(&cluster, 1).await? == LATEST_LEVEL);

    load.finish_and_verify(&cluster).await
}

#[tokio::test]
async fn snapshots_pass_to_and_from_the_release() -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    for (others, joining) in [(&old, &new), (&new, &old)] {
        let setup = Setup { nodes: 4, started: 3, program: Some(old.clone()), ..Setup::default() };
        let mut cluster = Cluster::with(setup).await?;
        let client = cluster.any_client().await?;
        let config = json!({ "name": "BIG", "num_replicas": 3 });
        wait_until("the stream", PATIENCE, async || {
            api_ok(&client, "STREAM.CREATE.BIG", &config).await.map(Some)
        })
        .await?;
        fill(&client, "BIG", PURGED_LOG_ENTRIES).await?;
        for index in 0..3 {
            cluster.stop(index).await?;
            cluster.start_as(index, others)?;
            cluster.answers(index).await?;
            replicas_current(&client, "BIG", 3).await?;
        }

        cluster.start_as(3, joining)?;
        let config = json!({ "name": "BIG", "num_replicas": 4 });
        wait_until("a fourth replica", PATIENCE, async || {
            api_ok(&client, "STREAM.UPDATE.BIG", &config).await.map(Some)
        })
        .await?;
        replicas_current(&client, "BIG", 4).await?;

        ensure!(cluster.node(3).log().contains("a snapshot replaced the state"));
        ensure!(read_replica(&client, "BIG", "n4").await?.len() as u64 == PURGED_LOG_ENTRIES);
    }
    Ok(())
}

#[tokio::test]
async fn the_release_cannot_join_a_new_cluster() -> Result<()> {
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 2, ..Setup::default() }).await?;
    upgrade::wait_until_restart_is_safe(&cluster.node(0).url()).await?;

    cluster.start_as(2, &release::program()?)?;

    let refusal = format!("the cluster is at level {LATEST_LEVEL}; upgrade that server");
    cluster.node(2).logs("the refusal", PATIENCE, &refusal).await
}
