//! A recovered or copied cluster and the original delete nothing that the other refers to, until the operator decides.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::{api, lead, leader, replicas_current};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::place::Dir;
use levee_tests::tier::{GRACE_PERIOD, ObjectStore};
use levee_tests::tools;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{Stream, Tiered};
use crate::manifest::{levee, run};

const ADOPT: [&str; 4] = ["tier", "adopt", "--yes", "--force"];

/// Waits until a server has checked the object store for several grace periods, so that it would have deleted its garbage.
async fn outlast_grace_period(cluster: &Cluster, node: usize) -> Result<()> {
    let requests = async || {
        let text = cluster.node(node).metrics().await?;
        let line =
            text.lines().find(|line| line.starts_with("levee_tier_requests_total{operation=\"check\"}"));
        anyhow::Ok(line.and_then(|line| line.rsplit(' ').next()).context("no checks")?.parse::<f64>()?)
    };
    let before = requests().await?;
    wait_until("many checks have passed", PATIENCE, async || {
        Ok((requests().await? > before + 40.0).then_some(()))
    })
    .await
}

async fn copy_files(from: &Path, to: &Path) -> Result<()> {
    tools::output(Command::new("cp").arg("-R").arg(from.join(".")).arg(to)).await.map(drop)
}

#[tokio::test]
async fn a_recovered_cluster_keeps_the_objects_of_the_lost_servers_until_it_adopts_them() -> Result<()> {
    let mut tiered = Tiered::start(ObjectStore::directory()?, 3).await?;
    tiered.client = tiered.cluster.client(0).await?;
    tiered.stream("S").create(3).await?;
    lead(&tiered.client, "S", "n1").await?;
    tiered.stream("S").publish(1..=50).await?;
    tiered.stream("S").turn_on_tiering().await?;
    replicas_current(&tiered.client, "S", 3).await?;
    tiered.cluster.stop(2).await?;
    leader(&tiered.client, "S").await?;
    tiered.stream("S").publish(51..=100).await?;
    tiered.stream("S").uploaded().await?;
    tiered.cluster.kill_together(&[0, 1], || {})?;
    let objects = tiered.store.objects()?;

    tiered.cluster.start(2)?;
    let plan = wait_until("the cluster recovers", PATIENCE, async || {
        let (status, output) = run(&tiered.cluster, 2, &["recover", "--yes"]).await?;
        ensure!(status == 0, "{output}");
        Ok(Some(output))
    })
    .await?;
    tiered.client = tiered.cluster.client(2).await?;
    let stream = tiered.stream("S");
    stream.reports("recovered from a lost quorum").await?;
    stream.api("PURGE", Value::Null).await?;
    outlast_grace_period(&tiered.cluster, 2).await?;

    ensure!(plan.contains("Stream '$G > S' may have later messages in the object store"), "{plan}");
    ensure!(plan.contains("levee tier adopt"), "{plan}");
    let left = tiered.store.objects()?;
    ensure!(objects.keys().all(|name| left.contains_key(name)), "{objects:?} became {left:?}");
    let [old, config] = [tiered.cluster.node(0).store().to_owned(), tiered.cluster.dir().join("n1.conf")];
    let verify =
        ["store", "verify", &old.to_string_lossy(), "--config", &config.to_string_lossy()].map(str::to_owned);
    let (status, output) = levee(&tiered.cluster, &verify.each_ref().map(String::as_str)).await?;
    ensure!(status == 0 && output.contains("100 messages"), "{output}");

    let (status, output) = run(&tiered.cluster, 2, &ADOPT[..3]).await?;
    ensure!(status == 1 && output.contains("in the last three minutes"), "{output}");
    adopt(&tiered.cluster, 2).await?;
    ensure!(tiered.settled_objects(stream).await?.is_empty());
    Ok(())
}

/// An adoption is refused while a loaded machine is slow to check the object store.
async fn adopt(cluster: &Cluster, node: usize) -> Result<()> {
    wait_until("the cluster adopts its objects", PATIENCE, async || {
        let (status, output) = run(cluster, node, &ADOPT).await?;
        ensure!(status == 0, "{output}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test]
async fn a_copied_store_and_its_original_both_stop_deleting_on_s3() -> Result<()> {
    let Some(store) = ObjectStore::s3("a_copied_store_and_its_original_both_stop_deleting")? else {
        return Ok(());
    };
    let mut original = Tiered::start(store, 1).await?;
    for name in ["S", "T"] {
        original.stream(name).fill_briefly().await?;
    }
    original.cluster.stop(0).await?;
    let copied = Dir::new("copy")?;
    copy_files(original.cluster.node(0).store(), copied.path()).await?;
    let objects = original.store.objects()?;

    let setup =
        Setup { extra: original.store.config(), stores: vec![copied.path().to_owned()], ..Setup::default() };
    let copy = Cluster::with(setup).await?;
    let client = copy.client(0).await?;
    let [s, t] = ["S", "T"].map(|name| Stream { client: &client, name });
    s.reports("store directory is a copy").await?;
    s.api("DELETE", Value::Null).await?;
    original.restart(0).await?;
    original.stream("T").reports("with a copy of this server's store").await?;
    original.stream("T").api("MSG.DELETE", json!({ "seq": 1 })).await?;
    original.stream("T").update("max_msgs", json!(1)).await?;
    tokio::try_join!(outlast_grace_period(&copy, 0), outlast_grace_period(&original.cluster, 0))?;

    let left = original.store.objects()?;
    ensure!(objects.keys().all(|name| left.contains_key(name)), "{objects:?} became {left:?}");
    original.stream("S").check_replay(1..=50).await?;
    t.check_replay(1..=50).await?;

    adopt(&original.cluster, 0).await?;
    t.reports("another cluster has adopted").await?;
    t.publish(51..=100).await?;
    t.reports("may not write to the object store").await?;
    original.settled_objects(original.stream("S")).await?;
    original.stream("S").check_replay(1..=50).await
}

/// As after the restore of a disk's snapshot, the directory is the same and its contents are older.
#[tokio::test]
async fn a_store_that_went_back_in_time_keeps_the_later_objects() -> Result<()> {
    let mut tiered = Tiered::start(ObjectStore::directory()?, 1).await?;
    tiered.stream("S").fill_briefly().await?;
    let (data, snapshot) = (tiered.cluster.node(0).store().join("jetstream"), Dir::new("snapshot")?);
    tiered.cluster.stop(0).await?;
    copy_files(&data, snapshot.path()).await?;
    tiered.restart(0).await?;
    tiered.stream("S").publish(51..=100).await?;
    tiered.stream("S").uploaded().await?;
    tiered.cluster.stop(0).await?;
    let objects = tiered.store.objects()?;

    tools::output(Command::new("find").arg(&data).args(["-mindepth", "1", "-delete"])).await?;
    copy_files(snapshot.path(), &data).await?;
    tiered.restart(0).await?;

    tiered.stream("S").reports("or with a later state of it").await?;
    tiered.stream("S").api("DELETE", Value::Null).await?;
    outlast_grace_period(&tiered.cluster, 0).await?;
    ensure!(tiered.store.objects()? == objects);
    Ok(())
}

#[tokio::test]
async fn the_owner_keeps_garbage_for_the_grace_period() -> Result<()> {
    let store = ObjectStore::directory()?;
    let extra = store.config().replace(GRACE_PERIOD, "1h");
    let mut tiered = Tiered::with(Setup { extra, ..Setup::default() }, store).await?;
    tiered.stream("S").fill_briefly().await?;
    let objects = tiered.store.objects()?;

    tiered.stream("S").api("PURGE", Value::Null).await?;
    // For an owner, an adoption only checks the object store.
    for _ in 0..3 {
        adopt(&tiered.cluster, 0).await?;
    }
    ensure!(tiered.store.objects()? == objects && tiered.stream("S").tier().await?["error"].is_null());

    tiered.cluster.kill(0)?;
    tiered.cluster.reword(0, &[("\"1h\"", &format!("\"{GRACE_PERIOD}\""))])?;
    tiered.restart(0).await?;
    ensure!(tiered.settled_objects(tiered.stream("S")).await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn a_server_with_another_object_store_is_reported_and_does_not_lead() -> Result<()> {
    let (mut tiered, other) = (Tiered::start(ObjectStore::directory()?, 3).await?, ObjectStore::directory()?);
    tiered.client = tiered.cluster.client(1).await?;
    tiered.stream("S").create(3).await?;
    tiered.stream("S").publish(1..=50).await?;
    tiered.stream("S").turn_on_tiering().await?;

    let (right, wrong) = (tiered.store.config(), other.config());
    let changes = [
        (&*right, &*wrong, "server n1 uses another object store"),
        (&*wrong, "", "server n1 has no levee.tiering"),
    ];
    for (round, (old, new, text)) in changes.into_iter().enumerate() {
        tiered.cluster.stop(0).await?;
        tiered.cluster.reword(0, &[(old, new)])?;
        tiered.cluster.start(0)?;

        tiered.stream("S").reports(text).await?;
        let (status, output) = run(&tiered.cluster, 1, &["tier", "status"]).await?;
        ensure!(status == 3 && output.contains("n1"), "{output}");
        wait_until("n1 is refused as the leader", PATIENCE, async || {
            ensure!(
                tiered.cluster.node(0).log().matches("leaves their leadership to others").count() > round
            );
            let request = json!({ "placement": { "preferred": "n1" } });
            let response = api(&tiered.client, "STREAM.LEADER.STEPDOWN.S", &request).await?;
            ensure!(
                response["error"].is_object() && leader(&tiered.client, "S").await? != "n1",
                "{response}"
            );
            Ok(Some(()))
        })
        .await?;
        tiered.stream("S").check_replay(1..=50).await?;
    }
    ensure!(other.objects()?.is_empty());
    Ok(())
}
