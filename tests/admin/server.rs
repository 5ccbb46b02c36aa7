//! `levee server drain` and `levee server remove`.

use anyhow::{Result, ensure};
use levee_tests::client::{holders, leader, read_all, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::json;

use crate::command::{PROBLEMS, create_stream, levee, select_context};

#[tokio::test]
async fn a_drain_moves_what_can_move_and_reports_the_rest() -> Result<()> {
    let cluster = Cluster::three().await?;
    let (client, dir) = (cluster.client(0).await?, cluster.dir());
    select_context(dir, &json!({"url": cluster.node(0).url()}))?;
    create_stream(&client, "ONE", 1).await?;
    let first = leader(&client, "ONE").await?;

    levee(dir, &["server", "drain", "n9", "--yes"]).await?.refused(r#"no server "n9"; it has n1, n2, n3"#)?;
    levee(dir, &["server", "drain", &first]).await?.refused("pass --yes")?;
    let planned = levee(dir, &["server", "drain", &first, "--dry-run", "--json"]).await?.json(0)?;
    ensure!(planned["replicas"] == 1 && holders(&client, "ONE").await?.contains(&first), "{planned}");

    let drained = levee(dir, &["server", "drain", &first, "--yes", "--json"]).await?.json(0)?;
    ensure!(drained["remaining_replicas"] == 0, "{drained}");
    ensure!(!holders(&client, "ONE").await?.contains(&first) && read_all(&client, "ONE").await?.len() == 1);

    let refused = create_stream(&client, "THREE", 3).await.expect_err("a drained server gets no replica");
    ensure!(format!("{refused:#}").contains("a server is drained"), "{refused:#}");
    levee(dir, &["server", "drain", &first, "--undo", "--json"]).await?.json(0)?;
    create_stream(&client, "THREE", 3).await?;
    levee(dir, &["server", "drain", &first, "--yes"])
        .await?
        .ended(PROBLEMS, &format!("{first} keeps 1 replica"))
}

#[tokio::test]
async fn a_running_server_is_removed_through_itself_and_a_lost_one_through_another() -> Result<()> {
    let mut cluster = Cluster::with(Setup { nodes: 5, ..Setup::default() }).await?;
    let dir = cluster.dir().to_owned();
    create_stream(&cluster.client(0).await?, "ORDERS", 3).await?;
    let held = Vec::from_iter(holders(&cluster.client(0).await?, "ORDERS").await?);
    let [running, lost, staying] = [0, 1, 2].map(|at| cluster.index_of(&held[at]));
    let (running, lost, staying) = (running?, lost?, staying?);
    let client = cluster.client(staying).await?;

    let url = cluster.node(running).url();
    let removed = levee(&dir, &["server", "remove", &held[0], "--yes", "-s", &url]).await?;
    ensure!(removed.code == 0 && removed.stdout.contains("is online and holds 1 replica"), "{removed:?}");
    ensure!(cluster.ended(running).await?.success());
    replicas_current(&client, "ORDERS", 3).await?;

    cluster.kill(lost)?;
    let url = cluster.node(staying).url();
    // The server may have been the meta leader.
    wait_until("the lost server is listed", PATIENCE, async || {
        let planned = levee(&dir, &["server", "remove", &held[1], "--dry-run", "--json", "-s", &url]).await?;
        Ok((planned.json(0)?["online"] == false).then_some(()))
    })
    .await?;
    levee(&dir, &["server", "remove", &held[1], "--yes", "--json", "-s", &url]).await?.json(0)?;

    let now = holders(&client, "ORDERS").await?;
    ensure!(now.len() == 3 && !now.contains(&held[0]) && !now.contains(&held[1]), "{now:?}");
    ensure!(read_all(&client, "ORDERS").await?.len() == 1);
    Ok(())
}
