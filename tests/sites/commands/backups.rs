//! Backups and restores that meet standbys and failovers.

use anyhow::{Context as _, Result, ensure};
use levee_tests::sites::{Output, Plan, Site, Sites};
use rand::Rng as _;
use serde_json::{Value, json};

use super::{assert_row, failed, results, shows};
use crate::stream::Stream;

/// Runs `levee backup <command>` on the backups of this site.
async fn backup(at: &Site, command: &str) -> Result<Output> {
    let [key, url] = ["key", "backups"].map(|name| at.cluster.dir().join(name).display().to_string());
    std::fs::write(&key, "the key of this test, which is long enough")?;
    let flags = [if command.starts_with("create") { "--to" } else { "--from" }, &url, "--key-file", &key];
    at.levee(&["backup"].into_iter().chain(command.split(' ')).chain(flags).collect::<Vec<_>>()).await
}

async fn leaves_out(at: &Site, command: &str, reason: &str) -> Result<()> {
    let output = backup(at, command).await?;
    ensure!(output.code == Some(3) && output.stdout.contains(reason), "{output:?}");
    Ok(())
}

/// Publishes messages of 64 KiB that do not compress.
async fn fill(stream: &Stream, count: usize) -> Result<()> {
    for _ in 0..count {
        let mut payload = vec![0; 64 << 10];
        rand::rng().fill_bytes(&mut payload);
        stream.client.request(format!("{}.bulk", stream.name), payload.into()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_waits_for_a_standby_that_is_behind_and_leaves_out_one_that_cannot_catch_up() -> Result<()> {
    let mut plan = Plan::new(1, 1);
    plan.site("east").remote("west").extra = "max_bandwidth: 1MB".to_owned();
    let mut sites = Sites::with(plan).await?;
    sites.wait_for_link().await?;
    let origin = Stream::origin(&sites.east.client().await?, "S", json!({})).await?;
    results(&sites.west, "protect --from east --stream S").await?;
    let saved = async |at: &Site| anyhow::Ok(backup(at, "create --json").await?.json()?["messages"].take());

    fill(&origin, 32).await?;
    assert_eq!(saved(&sites.west).await?, 32);
    origin.api("STREAM.PURGE", json!({ "keep": 1 })).await?;
    assert_eq!(saved(&sites.west).await?, 1);
    origin.api("STREAM.DELETE", Value::Null).await?;
    assert_eq!(saved(&sites.west).await?, 1, "the standby has the last state of its origin");

    Stream::origin(&origin.client, "S", json!({})).await?.fill("a", 1..=2).await?;
    leaves_out(&sites.west, "create", "a standby that has stopped").await?;
    assert_row(
        &failed(&sites.west, "switchover --from east --all --yes").await?,
        "S",
        "failed",
        "levee site rejoin",
    );
    results(&sites.west, "rejoin --from east --stream S --yes").await?;
    assert_eq!(saved(&sites.west).await?, 3, "with the message that was set aside");

    sites.east.cluster.stop(0).await?;
    leaves_out(&sites.west, "create --wait 1ms", "has not caught up").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_restore_stops_a_switchover_and_yields_to_a_promotion() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "S", json!({})).await?;
    // In several segments, because the limit does not delay the first.
    for _ in 0..3 {
        fill(&origin, 8).await?;
        backup(&sites.east, "create").await?.success()?;
    }
    results(&sites.west, "protect --from east --stream S").await?;
    let fail_over = async {
        Stream::named(&origin.client, "RESTORING_S").info().await?;
        let report = failed(&sites.west, "switchover --from east --all --yes").await?;
        Stream::named(&sites.west.client().await?, "S").promote("east").await?;
        anyhow::Ok(report)
    };

    let restore = leaves_out(
        &sites.east,
        "restore --overwrite --yes --bandwidth 128KB",
        "its origin is in site west now",
    );
    let (report, ()) = tokio::try_join!(fail_over, restore)?;

    assert_row(&report, "S", "failed", "a restore in east is about to replace it");
    shows(&sites.east, "S", "role", "fenced").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_a_time_asks_only_if_a_source_was_switched_over_before_that_time() -> Result<()> {
    let sites = Sites::linked(1, 1).await?;
    let origin = Stream::origin(&sites.east.client().await?, "S", json!({})).await?;
    let reader = Stream::create(&origin.client, "READER", json!({ "sources": [{ "name": "S" }] })).await?;
    let store = async |id: u64| {
        origin.fill("a", [id]).await?;
        reader.holds(id).await?;
        reader.info().await?["ts"].as_str().map(str::to_owned).context("no time")
    };
    results(&sites.west, "protect --from east --all").await?;
    store(1).await?;
    backup(&sites.east, "create").await?.success()?;
    let before = store(2).await?;
    results(&sites.west, "switchover --from east --all --yes").await?;
    results(&sites.east, "switchover --from west --all --yes").await?;
    let after = store(3).await?;
    backup(&sites.east, "create").await?.success()?;

    let asked = backup(&sites.east, &format!("restore --overwrite --until {after}")).await?;
    ensure!(asked.code == Some(1) && asked.stdout.contains("its source S was switched over"), "{asked:?}");
    reader.holds(3).await?;
    let text =
        backup(&sites.east, &format!("restore --overwrite --yes --until {before}")).await?.success()?;
    assert!(text.contains("run there: levee site rejoin --stream READER"), "{text}");
    reader.holds(2).await?;
    Ok(())
}
