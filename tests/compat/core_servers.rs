//! A cluster in which one server has no `jetstream` block.

use anyhow::{Result, ensure};
use levee_tests::client::{api_ok, holders};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip_without, tools};
use serde_json::json;

const CORE: usize = 2;

async fn start(program: Option<Program>) -> Result<Cluster> {
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, program, ..Setup::steady() }).await?;
    cluster.remove_jetstream_block(CORE)?;
    for index in 0..3 {
        cluster.start(index)?;
    }
    cluster.answers(0).await?;
    Ok(cluster)
}

/// Returns once a stream can have that many replicas.
async fn has_room(cluster: &Cluster, replicas: usize) -> Result<()> {
    let client = cluster.client(0).await?;
    let config = json!({ "name": "WIDE", "num_replicas": replicas });
    wait_until("the servers have joined", PATIENCE, async || {
        api_ok(&client, "STREAM.CREATE.WIDE", &config).await.map(Some)
    })
    .await
    .map(drop)
}

async fn streams_avoid_the_core_server(cluster: &Cluster) -> Result<()> {
    let client = cluster.client(0).await?;
    for (number, replicas) in [1, 1, 1, 2, 2, 1].into_iter().enumerate() {
        let name = format!("S{number}");
        api_ok(&client, &format!("STREAM.CREATE.{name}"), &json!({ "name": name, "num_replicas": replicas }))
            .await?;
        let holders = holders(&client, &name).await?;
        ensure!(!holders.contains(cluster.node(CORE).name()), "{name} is on {holders:?}");
    }
    Ok(())
}

#[tokio::test]
async fn streams_avoid_a_server_without_a_jetstream_block() -> Result<()> {
    skip_without!(nats_server);
    let (reference, subject) = tokio::try_join!(start(tools::nats_server()), start(None))?;
    tokio::try_join!(has_room(&reference, 2), has_room(&subject, 2))?;

    tokio::try_join!(streams_avoid_the_core_server(&reference), streams_avoid_the_core_server(&subject))?;

    let wide = json!({ "name": "THREE", "num_replicas": 3 });
    ensure!(api_ok(&subject.client(0).await?, "STREAM.CREATE.THREE", &wide).await.is_err());
    Ok(())
}
